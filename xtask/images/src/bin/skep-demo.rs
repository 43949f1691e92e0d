//! The program of the demo image.

use std::io::{self, Write as _};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::Path;
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use skep_images::args::{Args, address};
use skep_images::crowd::{self, Datagrams};
use skep_images::load::{self, Plan, Transport};
use skep_images::reach::{self, Target};
use skep_images::serve::{self, State};
use skep_images::{report, resolve, shell};

const USAGE: &str = "\
skep-demo: a server that responds with the name of its pod, and clients for tests

  skep-demo serve [--port 8080] [--ready true] [--drain-ms 0]     HTTP and UDP server; paths: /, /healthz, /readyz, /ready/on, /ready/off, /counts, /peer, /whence
                                                                  after SIGTERM, it answers open requests for at most --drain-ms, and ends
  skep-demo load HOST:PORT [--udp] [--unconnected] [--keep] [--path /] [--requests 100] [--concurrency 4] [--rate 0] [--timeout-ms 5000]
                 [--stay-ms 0]                                    send requests, each on a new socket (with --keep on one per client); prints a line of JSON
  skep-demo lookups NAME [options of load]                        the same with DNS lookups instead of requests
  skep-demo reach HOST:PORT[/udp]... [--keep] [--every-ms 0] [--timeout-ms 1000]
                                                                  send a request to each target and print who responds; with --every-ms
                                                                  again and again, and only what changes
  skep-demo get HOST:PORT [PATH]                                  send a GET request and print the body
  skep-demo resolve NAME... [--every-ms 0]                        print the addresses of names; with --every-ms repeatedly
  skep-demo log [--count 10] [--every-ms 100]                     print numbered lines
  skep-demo shell                                                 run a few commands interactively
  skep-demo fill FILE [--mib 10]                                  write a file of this size in MiB
  skep-demo hold DIRECTORY [--mib 0] [--files 0] [--threads 0]    use space and inodes there, and process ids, until SIGTERM
  skep-demo crowd SERVER:PORT IP... [--ports 1] [--streams 1] [--strays 0]
                                                                  keep UDP streams to the ports from 1001 of Services, and send stray packets to their server
  skep-demo dial IP... [--ports 1] [--count 1]                    keep opening TCP connections to these ports, where nothing answers
  skep-demo report [WORD]...                                      print what the container sees, by the steps in the variable STEPS
  skep-demo sleep                                                 wait for SIGTERM
  skep-demo exit [CODE]                                           exit at once
";

fn main() -> ExitCode {
    let mut words = std::env::args().skip(1);
    let mode = words.next().unwrap_or_default();
    let result = match mode.as_str() {
        // It takes any arguments, and handles SIGTERM itself.
        "report" => report::run().map(ExitCode::from).map_err(text),
        _ => Args::parse(words).and_then(|args| run(&mode, &args)),
    };
    match result {
        Ok(code) => code,
        Err(error) => {
            eprintln!("skep-demo: {error}");
            ExitCode::from(2)
        }
    }
}

fn text(error: io::Error) -> String {
    error.to_string()
}

fn run(mode: &str, args: &Args) -> Result<ExitCode, String> {
    // The first process of a container has no default signal handlers.
    let mut signals = Signals::new([SIGINT, SIGTERM]).map_err(text)?;
    let name = std::env::var("POD_NAME").unwrap_or_else(|_| shell::hostname());
    let state = State::new(name.clone(), args.get("ready", true)?);
    let (server, drain) = (state.clone(), Duration::from_millis(args.get("drain-ms", 0)?));
    let ended = thread::spawn(move || {
        signals.forever().next();
        server.drain(drain);
        std::process::exit(0);
    });
    match mode {
        "serve" => {
            let (tcp, udp) = serve::bind(args.get("port", 8080)?).map_err(text)?;
            println!("{name} serves on {}", tcp.local_addr().map_err(text)?);
            serve::run(&state, &tcp, udp).map_err(text)?;
        }
        "load" | "lookups" => {
            let outcome = load::run(&plan(args, mode == "lookups")?);
            println!("{}", serde_json::to_string(&outcome).map_err(|error| error.to_string())?);
            thread::sleep(Duration::from_millis(args.get("stay-ms", 0)?));
            return Ok(if outcome.failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE });
        }
        "reach" => {
            let (keep, timeout) = (args.has("keep"), Duration::from_millis(args.get("timeout-ms", 1000)?));
            let targets = args.words.iter().map(|word| Target::parse(word, keep, timeout));
            reach::run(targets.collect::<Result<_, _>>()?, Duration::from_millis(args.get("every-ms", 0)?));
        }
        "get" => {
            let path = args.words.get(1).map_or("/", String::as_str);
            let timeout = Duration::from_millis(args.get("timeout-ms", 5000)?);
            let response = load::get(target(args)?, path, timeout).map_err(text)?;
            print!("{}", response.body);
            return Ok(if response.status < 400 { ExitCode::SUCCESS } else { ExitCode::FAILURE });
        }
        "resolve" => {
            let every = Duration::from_millis(args.get("every-ms", 0)?);
            loop {
                args.words.iter().for_each(|name| println!("{}", resolve::line(name)));
                if every.is_zero() {
                    break;
                }
                thread::sleep(every);
            }
        }
        "log" => {
            for number in 0..args.get("count", 10u64)? {
                println!("line {number}");
                thread::sleep(Duration::from_millis(args.get("every-ms", 100)?));
            }
        }
        "shell" => {
            let code = shell::run(&mut io::stdin().lock(), &mut io::stdout().lock()).map_err(text)?;
            return Ok(ExitCode::from(code));
        }
        "fill" => {
            let path = args.words.first().ok_or("the argument FILE is missing")?;
            fill(Path::new(path), args.get("mib", 10)?).map_err(text)?;
        }
        "hold" => {
            hold(args)?;
            println!("holding");
            let _ = ended.join();
        }
        "crowd" => {
            let (server, services) = args.words.split_first().ok_or("the argument SERVER:PORT is missing")?;
            let server = server.parse().map_err(|error| format!("{server}: {error}"))?;
            let (streams, strays) = (args.get("streams", 1)?, args.get("strays", 0)?);
            Datagrams { server, front_ends: front_ends(services, args)?, streams, strays }
                .run()
                .map_err(text)?;
        }
        "dial" => crowd::dial(&front_ends(&args.words, args)?, args.get("count", 1)?).map_err(text)?,
        "sleep" => {
            let _ = ended.join();
        }
        "exit" => {
            return Ok(ExitCode::from(args.words.first().and_then(|code| code.parse().ok()).unwrap_or(0)));
        }
        _ => {
            eprint!("{USAGE}");
            return Ok(ExitCode::from(2));
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn fill(path: &Path, mebibytes: u32) -> io::Result<()> {
    let mut file = std::fs::File::create(path)?;
    let mebibyte = vec![1u8; 1 << 20];
    for _ in 0..mebibytes {
        file.write_all(&mebibyte)?;
    }
    file.sync_all()
}

/// Takes resources of the node, which the process keeps until it ends.
fn hold(args: &Args) -> Result<(), String> {
    let directory = Path::new(args.words.first().ok_or("the argument DIRECTORY is missing")?);
    fill(&directory.join("data"), args.get("mib", 0)?).map_err(text)?;
    for number in 0..args.get("files", 0u32)? {
        std::fs::write(directory.join(number.to_string()), "").map_err(text)?;
    }
    for _ in 0..args.get("threads", 0u32)? {
        thread::Builder::new().stack_size(64 << 10).spawn(|| thread::sleep(Duration::MAX)).map_err(text)?;
    }
    Ok(())
}

/// The first `--ports` ports of each address.
fn front_ends(addresses: &[String], args: &Args) -> Result<Vec<SocketAddrV4>, String> {
    let (mut all, ports) = (Vec::new(), args.get("ports", 1)?);
    for address in addresses {
        let ip = address.parse().map_err(|error| format!("{address}: {error}"))?;
        all.extend((crowd::FIRST_PORT..).take(ports).map(|port| SocketAddrV4::new(ip, port)));
    }
    Ok(all)
}

fn target(args: &Args) -> Result<std::net::SocketAddr, String> {
    address(args.words.first().ok_or("the argument HOST:PORT is missing")?)
}

fn plan(args: &Args, lookups: bool) -> Result<Plan, String> {
    let transport = match (args.has("udp"), args.has("unconnected")) {
        _ if lookups => Transport::Name,
        (false, _) => Transport::Tcp,
        (true, false) => Transport::Udp,
        (true, true) => Transport::UdpUnconnected,
    };
    let name = args.words.first().cloned().unwrap_or_default();
    Ok(Plan {
        target: if lookups { (Ipv4Addr::UNSPECIFIED, 0).into() } else { target(args)? },
        name,
        path: args.get("path", "/".to_owned())?,
        keep: args.has("keep"),
        transport,
        requests: args.get("requests", 100)?,
        concurrency: args.get("concurrency", 4)?,
        rate: args.get("rate", 0)?,
        timeout: Duration::from_millis(args.get("timeout-ms", 5000)?),
    })
}
