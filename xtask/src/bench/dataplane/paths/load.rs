//! The programs that send and receive: wrk and nginx for requests, iperf3 for bulk. All are in one image.

use std::io::{self, BufRead as _, BufReader};
use std::path::PathBuf;
use std::process::Stdio;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;
use nix::sys::signal::Signal;
use serde::Deserialize;
use serde_json::Value;

use super::routes::Route;
use crate::api::elements;
use crate::conformance::images::{self, Content};
use crate::layout::Layout;
use crate::proc::Process;
use crate::run::command;

/// Reference of the image.
pub(super) const IMAGE: &str = "localhost/skep-bench-dataplane:1";
/// The servers in the image, each with its name and its command line.
pub(super) const SERVERS: [(&str, &[&str]); 2] =
    [("nginx", &["/bin/nginx", "-e", "stderr"]), ("iperf3", &["/bin/iperf3", "--server", "--interval", "0"])];
/// Their ports.
pub(super) const PORTS: [u16; 2] = [80, 5201];
/// When wrk gets SIGINT. It looks for that every 100 ms, so a sample takes 200 ms; its own option has whole seconds.
const WINDOW: Duration = Duration::from_millis(150);
/// Size of a sample of bulk.
const BULK: &str = "384M";

const PACKAGES: &[&str] = &["iperf3", "libiperf0", "libluajit-5.1-2", "libsctp1", "nginx", "wrk"];
const CONTENT: &[Content] = &[
    Content::Package("usr/bin/iperf3", "/bin/iperf3"),
    Content::Package("usr/bin/wrk", "/bin/wrk"),
    Content::Package("usr/sbin/nginx", "/bin/nginx"),
    Content::Text("/etc/nginx/nginx.conf", NGINX_CONF),
    Content::Text("/etc/passwd", "nobody:x:65534:65534::/:\n"),
    Content::Text("/etc/group", "nogroup:x:65534:\n"),
    Content::Text("/report.lua", REPORT),
    Content::Empty("/tmp"),
    Content::Empty("/var/lib/nginx"),
];
const NGINX_CONF: &str = r#"daemon off; user nobody nogroup; worker_processes 1; pid /tmp/nginx.pid; error_log stderr;
events {}
http { access_log off; keepalive_requests 1000000000; server { listen 80; return 200 "ok\n"; } }
"#;
/// Has wrk print a line when it begins, and a [`Report`] as its last one.
const REPORT: &str = r#"function init() print("begun") io.flush() end
function done(all)
  local e = all.errors
  local form = '{"requests":%d,"micros":%d,"errors":{"connect":%d,"read":%d,"write":%d,"status":%d,"timeout":%d}}'
  print(form:format(all.requests, all.duration, e.connect, e.read, e.write, e.status, e.timeout))
end
"#;

/// Builds the image, and returns its archive.
pub(super) fn image(layout: &Layout) -> Result<PathBuf> {
    images::from_packages(IMAGE, PACKAGES, CONTENT, &layout.target.join("bench-dataplane/image"))
}

/// What a client sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(in crate::bench::dataplane) enum Load {
    /// Requests on one connection.
    #[value(name = "requests-1")]
    Requests1,
    /// Requests on 32 connections.
    #[value(name = "requests-32")]
    Requests32,
    /// A new connection for each request, 32 at a time.
    Connections,
    /// One stream.
    Bulk,
}

/// How many requests or megabytes arrived in which time.
#[derive(Debug, PartialEq)]
pub(super) struct Sample {
    pub(super) count: f64,
    seconds: f64,
}

impl Sample {
    pub(super) fn rate(&self) -> f64 {
        self.count / self.seconds
    }
}

impl Load {
    pub(super) const ALL: [Self; 4] = [Self::Requests1, Self::Requests32, Self::Connections, Self::Bulk];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Requests1 => "requests x1",
            Self::Requests32 => "requests x32",
            Self::Connections => "connections",
            Self::Bulk => "bulk",
        }
    }

    pub(super) const fn unit(self) -> &'static str {
        if matches!(self, Self::Bulk) { "MB/s" } else { "1/s" }
    }

    /// Takes a sample. Any failed request is an error.
    pub(super) fn sample(self, route: &Route) -> Result<Sample> {
        match self {
            Self::Requests1 => wrk(route, &["--connections=1"]),
            Self::Requests32 => wrk(route, &["--connections=32"]),
            Self::Connections => wrk(route, &["--connections=32", "--header=Connection: close"]),
            Self::Bulk => iperf3(route, BULK),
        }
    }
}

fn wrk(route: &Route, options: &[&str]) -> Result<Sample> {
    let url = format!("http://{}:{}/", route.to.address, route.to.ports[0]);
    let mut wrk =
        route.from.command(&["/bin/wrk", "--threads=1", "--duration=1", "--script=/report.lua", &url]);
    let mut child =
        wrk.args(options).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let mut output = BufReader::new(child.stdout.take().context("wrk has no standard output")?);
    output.read_line(&mut String::new())?;
    thread::sleep(WINDOW);
    Process::now(i32::try_from(child.id())?).inspect(|process| process.signal(Signal::SIGINT));
    let printed = io::read_to_string(output)?;
    let ended = child.wait_with_output()?;
    ensure!(ended.status.success(), "wrk failed: {}", String::from_utf8_lossy(&ended.stderr).trim());
    requests(&printed)
}

/// The last line of wrk.
#[derive(Deserialize)]
struct Report {
    requests: f64,
    micros: f64,
    errors: serde_json::Map<String, Value>,
}

fn requests(printed: &str) -> Result<Sample> {
    let last = printed.lines().last().unwrap_or_default();
    let report: Report = serde_json::from_str(last).with_context(|| format!("wrk printed {printed:?}"))?;
    ensure!(
        report.requests > 0.0 && report.errors.values().all(|count| count == 0),
        "requests failed: {last}"
    );
    Ok(Sample { count: report.requests, seconds: report.micros / 1e6 })
}

/// Sends a number of bytes, such as `1M`.
pub(super) fn iperf3(route: &Route, bytes: &str) -> Result<Sample> {
    let (address, port) = (&route.to.address, route.to.ports[1].to_string());
    let mut client =
        route.from.command(&["/bin/iperf3", "--client", address, "--port", &port, "--bytes", bytes]);
    client.args(["--json", "--connect-timeout", "500"]);
    let run = || -> Result<Value> {
        let mut limited = command("timeout");
        let ended = limited
            .args(["--signal=KILL", "30"])
            .arg(client.get_program())
            .args(client.get_args())
            .output()?;
        let cause =
            || format!("iperf3 failed ({}): {}", ended.status, String::from_utf8_lossy(&ended.stderr));
        serde_json::from_slice(&ended.stdout).with_context(cause)
    };
    let mut report = run()?;
    // After each client, the server does not listen for a moment.
    if elements(&report["start"]["connected"]).is_empty() {
        thread::sleep(WINDOW);
        report = run()?;
    }
    megabytes(&report)
}

/// What the server has received, by the report of iperf3.
fn megabytes(report: &Value) -> Result<Sample> {
    let received = &report["end"]["sum_received"];
    match (report["error"].as_str(), received["bytes"].as_f64(), received["seconds"].as_f64()) {
        (None, Some(bytes), Some(seconds)) => Ok(Sample { count: bytes / 1e6, seconds }),
        (error, ..) => bail!("iperf3 failed: {}", error.unwrap_or("its report has no result")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn samples_with_failures_are_errors() {
        let wrk = |count: u32, read: u32| {
            let report =
                json!({"requests": count, "micros": 200_000, "errors": {"connect": 0, "read": read}});
            requests(&format!("Requests/sec: 5\n{report}\n")).map(|sample| sample.rate())
        };
        assert_eq!(wrk(1000, 0).unwrap(), 5000.0);
        assert!(wrk(1000, 1).unwrap_err().to_string().contains(r#""read":1"#));
        assert!(wrk(0, 0).is_err() && requests("").is_err());

        let mut report = json!({"end": {"sum_received": {"bytes": 3_000_000, "seconds": 0.5}}});
        assert_eq!(megabytes(&report).unwrap().rate(), 6.0);
        report["error"] = "the server has terminated".into();
        assert!(megabytes(&report).unwrap_err().to_string().contains("terminated"));
        assert!(megabytes(&json!({})).is_err());
    }
}
