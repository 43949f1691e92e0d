//! Rates from a pod to a server outside the cluster: with plain SNAT, and with an egress address on the same node and on another.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nix::libc::linger;
use nix::sys::socket::{setsockopt, sockopt::Linger};

use super::lab::pod;
use crate::api::{Api, condition};
use crate::bench::failover::nodes::{PODS, await_object};
use crate::bench::{Figure, Goal, median};
use crate::cluster::{Config, Node};
use crate::kernel;

/// The duration of a sample.
const WINDOW: Duration = Duration::from_millis(100);
/// The share of the rate with plain SNAT that a holder on the same node must keep.
const GOAL: f64 = 0.95;
/// The bytes of a write in a transfer.
const CHUNK: usize = 1 << 18;

#[derive(Clone, Copy, PartialEq)]
enum Metric {
    Bulk,
    Requests,
    Connections,
}

/// Starts a pod, and returns its network namespace.
fn start(config: &Config, api: &Api, name: &str, node: &Node, egress: &str) -> Result<PathBuf> {
    let word = format!("{}-{name}", config.name);
    api.create(PODS, &pod(name, node, egress, &[format!("sleep {word}")]))?.success()?;
    await_object(api, &format!("{PODS}/{name}"), |pod| condition(pod, "Ready") == Some("True"))?;
    let has_word = |process: &PathBuf| {
        let line = File::open(process.join("cmdline")).and_then(io::read_to_string);
        line.is_ok_and(|line| line.split('\0').any(|one| one == word))
    };
    let process = std::fs::read_dir("/proc")?.flatten().map(|entry| entry.path()).find(has_word);
    Ok(process.with_context(|| format!("the pod {name} has no process"))?.join("ns/net"))
}

/// Serves one connection after the other, and answers each read if `echoes`.
fn serve(netns: &Path, address: IpAddr, echoes: bool) -> Result<SocketAddr> {
    let listener = kernel::in_netns(Some(netns), || TcpListener::bind((address, 0)))??;
    let (target, mut buffer) = (listener.local_addr()?, vec![0; CHUNK]);
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            while matches!(stream.read(&mut buffer), Ok(1..)) && (!echoes || stream.write_all(b"x").is_ok()) {
            }
        }
    });
    Ok(target)
}

fn connect(target: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&target, Duration::from_secs(5))?;
    // A reset frees the ports at once.
    setsockopt(&stream, Linger, &linger { l_onoff: 1, l_linger: 0 })?;
    Ok(stream)
}

fn ask(mut stream: &TcpStream) -> io::Result<()> {
    stream.write_all(b"x")?;
    stream.read_exact(&mut [0])
}

/// Operations or gigabits per second.
fn sample(metric: Metric, target: SocketAddr) -> io::Result<f64> {
    let (kept, chunk) =
        ((metric != Metric::Connections).then(|| connect(target)).transpose()?, vec![0; CHUNK]);
    let (began, mut count) = (Instant::now(), 0.0);
    while began.elapsed() < WINDOW {
        match kept.as_ref() {
            Some(mut stream) if metric == Metric::Bulk => stream.write_all(&chunk)?,
            Some(stream) => ask(stream)?,
            None => ask(&connect(target)?)?,
        }
        count += if metric == Metric::Bulk { CHUNK as f64 * 8e-9 } else { 1.0 };
    }
    Ok(count / began.elapsed().as_secs_f64())
}

/// Measures the rates to an address in a network namespace. The three pods take turns.
pub(super) fn measure(
    (config, api): (&Config, &Api),
    holder: &Node,
    (netns, address): (&Path, IpAddr),
    rounds: usize,
) -> Result<Vec<Figure>> {
    let other = config.nodes.iter().find(|node| node.name != holder.name).context("only one node")?;
    let (family, mut figures) = (if address.is_ipv4() { "IPv4" } else { "IPv6" }, Vec::new());
    let start = |name: &str, node, egress| {
        start(config, api, &format!("{name}-{family}").to_lowercase(), node, egress)
    };
    let pods =
        [start("plain", holder, "plain")?, start("here", holder, "fixed")?, start("there", other, "fixed")?];
    for (metric, name, unit) in [
        (Metric::Bulk, "transfer", "Gbit/s"),
        (Metric::Requests, "requests", "1/s"),
        (Metric::Connections, "connections", "1/s"),
    ] {
        let (target, mut rates) = (serve(netns, address, metric != Metric::Bulk)?, [const { Vec::new() }; 3]);
        for turn in 0..3 * rounds {
            let at = (turn + turn / 3) % 3;
            rates[at].push(kernel::in_netns(Some(&pods[at]), || sample(metric, target))??);
        }
        let name = format!("{name}, {family}");
        figures.push(Figure::new(&format!("{name}: plain SNAT"), median(rates[0].clone()), unit, Goal::None));
        for (at, place, goal) in [(1, "same node", Goal::AtLeast(GOAL)), (2, "another node", Goal::None)] {
            let ratios = rates[at].iter().zip(&rates[0]).map(|(fixed, plain)| fixed / plain).collect();
            figures.push(Figure::ratio(&format!("{name}: {place} / plain"), ratios).with_goal(goal));
        }
    }
    Ok(figures)
}
