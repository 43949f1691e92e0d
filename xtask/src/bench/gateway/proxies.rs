//! The proxies that are compared, their backend, and the clients.
//!
//! Each proxy has a worker for each CPU, keeps its connections to the backend, sets the `X-Forwarded-` headers and writes no access log.
//! The backend and the clients share these CPUs, so the result is the number of requests for each second of the proxy's CPU time.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::layout::Layout;
use crate::proc::{self, Process};
use crate::run::{command, text};
use crate::{apt, gate};

/// An address of the loopback interface that EndpointSlices may have.
pub(super) const BACKEND: &str = "10.99.0.1";
pub(super) const BACKEND_PORT: u16 = 9000;
/// The clients' name for the proxies.
pub(super) const HOST: &str = "localhost";
const CONNECTIONS: &str = "64";
const SECONDS: &str = "3";

/// The programs of other projects.
pub(super) struct Tools {
    debian: PathBuf,
    traefik: PathBuf,
}

/// What a client has measured.
pub(super) struct Run {
    pub(super) requests: f64,
    /// In milliseconds.
    pub(super) p99: Option<f64>,
}

/// The CPU time of a process and its descendants so far, in seconds.
pub(super) fn cpu_time(process: Process) -> f64 {
    let all = proc::all();
    let family = proc::with_descendants(&BTreeSet::from([process.pid]), &all);
    family.iter().filter_map(|pid| all.get(pid)).map(|stat| stat.ticks as f64 / 100.0).sum()
}

impl Tools {
    pub(super) fn ensure(layout: &Layout) -> Result<Self> {
        let debian = layout.tools().join("proxies");
        for package in ["haproxy", "nghttp2-client", "nginx", "wrk"] {
            apt::unpack_with_libraries(package, &debian.join(package))?;
        }
        let traefik = gate::ecosystem::Programs::ensure(layout)?.bin.join("traefik");
        Ok(Tools { debian, traefik })
    }

    fn debian(&self, package: &str, program: &str) -> Result<Command> {
        let root = self.debian.join(package);
        let multiarch = format!("lib/{}-linux-gnu", std::env::consts::ARCH);
        let mut program = command(root.join(program));
        program.env(
            "LD_LIBRARY_PATH",
            std::env::join_paths([root.join("usr").join(&multiarch), root.join(multiarch)])?,
        );
        Ok(program)
    }

    fn nginx(&self, dir: &Path, name: &str, workers: &str, http: &str) -> Result<Command> {
        let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
            .map(|kind| format!("{kind}_temp_path {name}-tmp;"));
        let config = format!(
            "daemon off; user root; worker_processes {workers}; pid {name}.pid; events {{ worker_connections 4096; }}
             http {{ access_log off; keepalive_requests 100000000; {} {http} }}",
            temporary.concat()
        );
        let file = dir.join(format!("{name}.conf"));
        fs::write(&file, config)?;
        let mut nginx = self.debian("nginx", "usr/sbin/nginx")?;
        nginx.args(["-e", "stderr", "-p"]).arg(dir).arg("-c").arg(file);
        Ok(nginx)
    }

    /// A server that answers each request with 1 KiB.
    pub(super) fn backend(&self, dir: &Path) -> Result<Command> {
        let server =
            format!("server {{ listen {BACKEND}:{BACKEND_PORT}; return 200 {}; }}", "x".repeat(1024));
        self.nginx(dir, "backend", "1", &server)
    }

    /// Name, port and command of the other proxies. `dir` has `tls.crt` and `tls.key`.
    pub(super) fn peers(&self, dir: &Path) -> Result<[(&'static str, u16, Command); 3]> {
        let (at, backend) = (dir.display(), format!("{BACKEND}:{BACKEND_PORT}"));
        let nginx = format!(
            "upstream web {{ server {backend}; keepalive 512; keepalive_requests 100000000; }}
             server {{ listen 9001 ssl http2; server_name {HOST}; ssl_protocols TLSv1.2 TLSv1.3; ssl_certificate tls.crt; ssl_certificate_key tls.key;
             location / {{ proxy_pass http://web; proxy_http_version 1.1; proxy_set_header Connection \"\"; proxy_set_header Host $http_host;
             proxy_set_header X-Forwarded-For $remote_addr; proxy_set_header X-Real-IP $remote_addr; proxy_set_header X-Forwarded-Host $http_host;
             proxy_set_header X-Forwarded-Port $server_port; proxy_set_header X-Forwarded-Proto $scheme; }} }}"
        );

        fs::write(
            dir.join("both.pem"),
            [fs::read(dir.join("tls.crt"))?, fs::read(dir.join("tls.key"))?].concat(),
        )?;
        let headers = [
            ("Forwarded-For", "%[src]"),
            ("Real-IP", "%[src]"),
            ("Forwarded-Host", "%[req.hdr(host)]"),
            ("Forwarded-Port", "443"),
            ("Forwarded-Proto", "https"),
        ];
        let headers =
            headers.map(|(name, value)| format!(" http-request set-header X-{name} {value}\n")).concat();
        let config = format!(
            "global\n maxconn 1000\ndefaults\n mode http\n timeout connect 5s\n timeout client 60s\n timeout server 60s\n\
             frontend site\n bind :9002 ssl crt {at}/both.pem alpn h2,http/1.1\n{headers} use_backend web if {{ req.hdr(host),field(1,:) -i {HOST} }}\n\
             backend web\n http-reuse always\n server one {backend}\n"
        );
        fs::write(dir.join("haproxy.cfg"), config)?;
        let mut haproxy = self.debian("haproxy", "usr/sbin/haproxy")?;
        haproxy.args(["-db", "-f"]).arg(dir.join("haproxy.cfg"));

        let config = serde_json::json!({
            "http": {
                "routers": {"site": {"rule": format!("Host(`{HOST}`)"), "service": "web", "tls": {}}},
                "services": {"web": {"loadBalancer": {"servers": [{"url": format!("http://{backend}")}]}}},
            },
            "tls": {"certificates": [{"certFile": dir.join("tls.crt"), "keyFile": dir.join("tls.key")}]},
        });
        fs::write(dir.join("routes.yaml"), config.to_string())?;
        let mut traefik = command(&self.traefik);
        traefik.args([
            "--entrypoints.site.address=:9003",
            "--global.checknewversion=false",
            "--serverstransport.maxidleconnsperhost=512",
        ]);
        traefik.arg(format!("--providers.file.filename={at}/routes.yaml"));
        Ok([
            ("nginx", 9001, self.nginx(dir, "nginx", "auto", &nginx)?),
            ("HAProxy", 9002, haproxy),
            ("Traefik", 9003, traefik),
        ])
    }

    /// Loads a proxy with wrk, or for HTTP/2 with h2load. Any failed request is an error.
    pub(super) fn load(&self, port: u16, is_http2: bool) -> Result<Run> {
        let mut client = match is_http2 {
            true => self.debian("nghttp2-client", "usr/bin/h2load")?,
            false => self.debian("wrk", "usr/bin/wrk")?,
        };
        match is_http2 {
            true => client.args(["--clients=8", "--max-concurrent-streams=8", "--duration", SECONDS]),
            false => {
                client.args(["--threads=1", "--latency", "--connections", CONNECTIONS, "--duration", SECONDS])
            }
        };
        let output = text(client.arg(format!("https://{HOST}:{port}/")))?;
        let run = if is_http2 { of_h2load(&output) } else { of_wrk(&output) };
        run.filter(|run| run.requests > 0.0)
            .with_context(|| format!("requests to port {port} failed:\n{output}"))
    }
}

/// The word before some others.
fn before<'a>(output: &'a str, words: &str) -> Option<&'a str> {
    output.split_once(words)?.0.split_whitespace().next_back()
}

fn of_wrk(output: &str) -> Option<Run> {
    let p99 = output.split_once(" 99% ")?.1.split_whitespace().next()?;
    let units = [("us", 0.001), ("ms", 1.0), ("s", 1000.0)];
    let p99 =
        units.iter().find_map(|(unit, factor)| Some(p99.strip_suffix(unit)?.parse::<f64>().ok()? * factor));
    let requests = before(output, " requests in ")?.parse().ok()?;
    (!output.contains("Non-2xx") && !output.contains("Socket errors")).then_some(Run { requests, p99 })
}

fn of_h2load(output: &str) -> Option<Run> {
    let is_sound = output.contains("Application protocol: h2") && before(output, " failed,")? == "0";
    is_sound.then_some(Run { requests: before(output, " succeeded,")?.parse().ok()?, p99: None })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_with_failed_requests_have_no_result() {
        let wrk = "     90%    2.10ms\n     99%  950.00us\n  81234 requests in 3.01s, 91.2MB read\n";
        assert_eq!(
            of_wrk(wrk).map(|run| (run.requests, run.p99.map(|p99| (p99 * 100.0).round()))),
            Some((81234.0, Some(95.0)))
        );
        assert!(of_wrk(&format!("{wrk}  Non-2xx or 3xx responses: 1\n")).is_none());
        let h2load = "Application protocol: h2\nrequests: 9 total, 9 started, 9 done, 9 succeeded, 0 failed, 0 errored";
        assert_eq!(of_h2load(h2load).map(|run| run.requests), Some(9.0));
        assert!(of_h2load(&h2load.replace("0 failed", "1 failed")).is_none());
        assert!(of_h2load(&h2load.replace("h2", "http/1.1")).is_none());
    }
}
