//! The gateway beside nginx, HAProxy and Traefik, and with thousands of routes from a real server. All runs in one network namespace
//! without a way out.

mod proxies;

use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base64::Engine;
use serde_json::{Value, json};

use super::scratch::{Scratch, kill_at_end};
use super::{BenchContext, Figure, Goal, median, p99};
use crate::api::Api;
use crate::at_end::AtEnd;
use crate::cluster::{Config, servers, status};
use crate::layout::Layout;
use crate::proc::{self, Process, until};
use crate::run::{captured, command};
use crate::ui::Step;
use crate::{kernel, prereq};
use proxies::{BACKEND, BACKEND_PORT, HOST, Tools, cpu_time};

/// The gateway's ports for Ingresses.
const HTTP: u16 = 8080;
const HTTPS: u16 = 8443;
const ROUNDS: usize = 6;
/// New routes whose delay is measured.
const SAMPLES: usize = 100;
const TIMEOUT: Duration = Duration::from_secs(30);
const INGRESSES: &str = "/apis/networking.k8s.io/v1/namespaces/default/ingresses";

pub(super) fn run(context: &BenchContext<'_>, figures: &mut Vec<Figure>) -> Result<()> {
    prereq::ensure(&[prereq::BUILD, prereq::CERTIFICATES])?;
    context.selection.build_binaries(context.layout)?;
    let tools = Tools::ensure(context.layout)?;
    let scratch = Scratch::new(context.layout, "gateway")?;
    // No namespace is mounted there, so the thread gets an empty one.
    kernel::in_netns(Some(&scratch.dir), || measure(context.layout, &tools, &scratch.dir, figures))?
}

fn measure(layout: &Layout, tools: &Tools, dir: &Path, figures: &mut Vec<Figure>) -> Result<()> {
    captured(command("ip").args(["link", "set", "lo", "up"]))?;
    captured(command("ip").args(["address", "add", BACKEND, "dev", "lo"]))?;
    let config = Config { name: "bench".into(), server_ip: Ipv4Addr::LOCALHOST, ..Config::new(dir)? };
    for folder in ["logs", "pids"] {
        fs::create_dir_all(dir.join(folder))?;
    }
    let server = servers::launch(&config, &config.server(1), layout)?;
    let _server = kill_at_end(server)?;
    servers::await_ready(&config, &config.server(1), server)?;
    let api = Api::open(&config.kubeconfig())?;
    create_site(&api, dir)?;
    let _backend = start(&config, "backend", &tools.backend(dir)?, (BACKEND, BACKEND_PORT))?;
    let gateway = || {
        let mut gateway = command(layout.bin().join("skep-gateway"));
        gateway.arg("--kubeconfig").arg(config.kubeconfig());
        gateway
    };

    let mut running = Vec::new();
    for (name, port, program) in [("Skep", HTTPS, gateway())].into_iter().chain(tools.peers(dir)?) {
        let (process, end) = start(&config, name, &program, (HOST, port))?;
        running.push(Proxy { name, port, process, _end: end });
    }
    // Traefik listens before it has read its routes.
    running.iter().for_each(|proxy| _ = tools.load(proxy.port, false));
    for is_http2 in [false, true] {
        figures.extend(compare(tools, &running, is_http2)?);
    }
    drop(running);

    let (process, end) = start(&config, "gateway", &gateway(), (HOST, HTTP))?;
    let step = Step::begin("creating 5,000 routes");
    fill(&api, 0..3000)?;
    let delays =
        (3000..3000 + SAMPLES).map(|number| fill(&api, number..number + 1)).collect::<Result<Vec<_>>>()?;
    figures.push(Figure::new(
        "new route among 3,000 works, median",
        median(delays.clone()),
        "ms",
        Goal::None,
    ));
    figures.push(Figure::new("new route among 3,000 works, p99", p99(delays), "ms", Goal::None));
    fill(&api, 3000 + SAMPLES..5000)?;
    step.done("");
    figures.push(memory("memory with 5,000 routes", process)?);
    drop(end);
    ensure!(process.wait_gone(TIMEOUT), "the gateway does not exit");
    let began = Instant::now();
    let (process, _end) = start(&config, "gateway", &gateway(), (HOST, HTTP))?;
    figures.push(Figure::new(
        "start with 5,000 routes",
        began.elapsed().as_secs_f64() * 1000.0,
        "ms",
        Goal::None,
    ));
    figures.push(memory("memory after that start", process)?);
    Ok(())
}

/// Starts a program, and waits until it listens.
fn start(config: &Config, name: &str, program: &Command, address: (&str, u16)) -> Result<(Process, AtEnd)> {
    let process = proc::daemon(program, &config.log(name))?;
    let end = AtEnd::new(move || process.kill_with_descendants())?;
    let _ = until(TIMEOUT, || TcpStream::connect(address).is_ok() || !process.alive());
    ensure!(
        TcpStream::connect(address).is_ok(),
        "{name} does not listen: {}",
        proc::last_message(&config.log(name))
    );
    Ok((process, end))
}

struct Proxy {
    name: &'static str,
    port: u16,
    process: Process,
    _end: AtEnd,
}

/// The first proxy is Skep's, and the last one Traefik. They take turns, so that a noisy minute affects all.
fn compare(tools: &Tools, proxies: &[Proxy], is_http2: bool) -> Result<Vec<Figure>> {
    let protocol = if is_http2 { "HTTP/2" } else { "HTTP/1.1" };
    let step = Step::begin(format!("loading the proxies with {protocol} over TLS"));
    let (mut rates, mut tails) = (vec![Vec::new(); proxies.len()], vec![Vec::new(); proxies.len()]);
    for round in 0..ROUNDS {
        step.note(&format!("{} of {ROUNDS}", round + 1));
        for at in (0..proxies.len()).map(|turn| (turn + round) % proxies.len()) {
            let before = cpu_time(proxies[at].process);
            let run = tools.load(proxies[at].port, is_http2).context(proxies[at].name)?;
            rates[at].push(run.requests / (cpu_time(proxies[at].process) - before));
            tails[at].extend(run.p99);
        }
    }
    step.done("");
    let mut figures = Vec::new();
    for ((proxy, rates), tails) in proxies.iter().zip(&rates).zip(tails) {
        let name = format!("{protocol}, {}", proxy.name);
        figures.push(Figure::new(
            &format!("{name}: requests per CPU second"),
            median(rates.clone()),
            "",
            Goal::None,
        ));
        figures.extend(
            (!tails.is_empty())
                .then(|| Figure::new(&format!("{name}: p99"), median(tails), "ms", Goal::None)),
        );
    }
    let speed = |at: &usize| median(rates[*at].clone());
    let fastest = (1..proxies.len()).max_by(|one, other| speed(one).total_cmp(&speed(other))).unwrap_or(0);
    for other in [fastest, proxies.len() - 1] {
        let ratios = rates[0].iter().zip(&rates[other]).map(|(own, other)| own / other).collect();
        figures.push(Figure::ratio(&format!("{protocol}: Skep / {}", proxies[other].name), ratios));
    }
    Ok(figures)
}

fn ingress(name: &str, host: &str) -> Value {
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let paths = json!([{"path": "/", "pathType": "Prefix", "backend": backend}]);
    json!({"metadata": {"name": name}, "spec": {"ingressClassName": "skep", "rules": [{"host": host, "http": {"paths": paths}}]}})
}

/// Creates a certificate in `dir`, and an Ingress with all that it needs.
fn create_site(api: &Api, dir: &Path) -> Result<()> {
    let request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout tls.key -out tls.crt -subj /CN=bench -addext";
    captured(
        command("openssl")
            .current_dir(dir)
            .args(request.split(' '))
            .arg(format!("subjectAltName=DNS:{HOST}")),
    )?;
    let encoded =
        |name| fs::read(dir.join(name)).map(|bytes| base64::engine::general_purpose::STANDARD.encode(bytes));
    let data = json!({"tls.crt": encoded("tls.crt")?, "tls.key": encoded("tls.key")?});
    let named = json!({"name": "web", "labels": {"kubernetes.io/service-name": "web"}});
    let mut site = ingress("site", HOST);
    site["spec"]["tls"] = json!([{"hosts": [HOST], "secretName": "web"}]);
    site["metadata"]["annotations"] = json!({"gateway.skep.dev/https-redirect": "false"});
    for (collection, object) in [
        (
            "/apis/networking.k8s.io/v1/ingressclasses",
            json!({"metadata": {"name": "skep"}, "spec": {"controller": "skep.dev/gateway"}}),
        ),
        (
            "/api/v1/namespaces/default/secrets",
            json!({"metadata": named, "type": "kubernetes.io/tls", "data": data}),
        ),
        (
            "/api/v1/namespaces/default/services",
            json!({"metadata": named, "spec": {"ports": [{"port": 80}]}}),
        ),
        (
            "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices",
            json!({"metadata": named, "addressType": "IPv4", "ports": [{"name": "", "port": BACKEND_PORT}], "endpoints": [{"addresses": [BACKEND]}]}),
        ),
        (INGRESSES, site),
    ] {
        api.create(collection, &object)?.success()?;
    }
    Ok(())
}

/// Whether the route with this number answers.
fn works(number: usize) -> Result<bool> {
    let (mut stream, mut response) = (TcpStream::connect((Ipv4Addr::LOCALHOST, HTTP))?, String::new());
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(
        format!("GET / HTTP/1.1\r\nHost: site-{number}.example\r\nConnection: close\r\n\r\n").as_bytes(),
    )?;
    stream.read_to_string(&mut response)?;
    Ok(response.starts_with("HTTP/1.1 200"))
}

/// Creates Ingresses with a host each, and returns the milliseconds from the first request to the API until the last one works.
fn fill(api: &Api, numbers: std::ops::Range<usize>) -> Result<f64> {
    let (began, last) = (Instant::now(), numbers.end - 1);
    for number in numbers {
        api.create(INGRESSES, &ingress(&format!("site-{number}"), &format!("site-{number}.example")))?
            .success()?;
    }
    let created = Instant::now();
    while !works(last)? {
        ensure!(created.elapsed() < TIMEOUT, "a new route does not work after {} s", TIMEOUT.as_secs());
        std::thread::sleep(Duration::from_micros(500));
    }
    Ok(began.elapsed().as_secs_f64() * 1000.0)
}

/// The resident memory of the gateway after a request to each route.
fn memory(name: &str, gateway: Process) -> Result<Figure> {
    for number in 0..5000 {
        ensure!(works(number)?, "route {number} does not work");
    }
    let resident = status::resident(gateway.pid).context("the gateway has exited")?;
    Ok(Figure::new(name, resident as f64 / f64::from(1 << 20), "MiB", Goal::None))
}
