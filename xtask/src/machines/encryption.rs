//! Two dual-stack nodes, whose pod traffic is captured on the network: through the VXLAN tunnel, through WireGuard, and through the tunnel
//! again. The packets of a pod for an egress address reach its holder through WireGuard, too.

use std::path::Path;
use std::process::Stdio;
use std::thread;

use anyhow::{Context, Result, bail, ensure};

use super::image::Image;
use super::machine::Machine;
use super::multi_node::{IMAGES, INSTALL, JOIN_COMMAND, NETWORK, join_arguments, joined, on_one_network};
use super::network::Network;
use super::{Check, check, run};
use crate::layout::Layout;
use crate::run::captured;

/// What the pod on the second machine answers.
const ANSWER: &str = "answer-in-plain-text";
/// The node port of that pod's Service, on the first machine.
const NODE_PORTS: [&str; 2] = ["192.0.2.11:30080", "[2001:db8::11]:30080"];
/// The addresses of the second machine.
const SECOND: [&str; 2] = ["192.0.2.12", "[2001:db8::12]"];

const HOST_SERVER: Check = check("host_server", "a server in the network of the machine", 30);
const HOST_REQUESTS: Check =
    check("host_requests", "the pod reaches the other machine and its node port", 120);
const DUAL_STACK: Check = check("dual_stack", "an IPv6 address", 60);
const INIT: Check = check("init", "skep init", 360);
const JOIN: Check = check("join", "skep join", 360);
const PODS: Check = check("two_pods", "a pod on each node", 360);
const SINK: Check = check("sink", "a receiver in the pod", 30);
const PLAIN: Check = check("plain", "the VXLAN tunnel", 180);
const ENCRYPTED: Check = check("encrypted", "pod-encryption, with DSR and XDP", 180);
const REQUESTS: Check = check("requests", "pod and node reach a remote pod and its Service", 120);
const EGRESS: Check = check("egress", "the pod has an egress address of the other machine", 180);
const THROUGHPUT: Check = check("throughput", "measuring the throughput", 120);
const STREAM: Check = check("stream_begin", "opening a connection between the pods", 30);
const KILL: Check = check("kill_agent", "killing the agent", 180);
const ROTATE: Check = check("rotate", "a new key on request", 120);
const STREAM_END: Check = check("stream_end", "the connection has survived", 120);

/// Starts the machines and tests them.
pub(super) fn test(layout: &Layout, image: &Image, files: &Path) -> Result<()> {
    let demo = layout.bin().join("skep-demo");
    on_one_network(layout, &[image; 2], files, |network, machines| {
        let [first, second] = machines else { bail!("expected two machines") };
        network.add_addresses(&["192.0.2.2/24", "2001:db8::2/64"])?;
        let targets = install(first, second)?;
        Nodes { network, demo: &demo, first, second, targets: targets.split(' ').collect() }.scenario()
    })
}

/// Creates the cluster and its pods. Returns [`Nodes::targets`].
fn install(first: &mut Machine, second: &mut Machine) -> Result<String> {
    let prepare = |machine: &mut Machine, number: &str| {
        run(machine, &NETWORK, &[number])?;
        run(machine, &INSTALL, &[])?;
        run(machine, &IMAGES, &[])?;
        run(machine, &DUAL_STACK, &[number])
    };
    let output = thread::scope(|scope| {
        let other = scope.spawn(|| prepare(second, "2"));
        prepare(first, "1")?;
        run(first, &INIT, &[])?;
        joined(other)?;
        run(first, &JOIN_COMMAND, &[])
    })?;
    run(second, &JOIN, &join_arguments(&output)?)?;
    let targets = last_line(&run(first, &PODS, &[ANSWER])?);
    run(second, &SINK, &[])?;
    run(second, &HOST_SERVER, &[ANSWER])?;
    Ok(targets)
}

fn last_line(output: &str) -> String {
    output.lines().last().unwrap_or_default().to_owned()
}

struct Nodes<'a> {
    network: &'a Network,
    demo: &'a Path,
    first: &'a mut Machine,
    second: &'a mut Machine,
    /// The addresses of the pod on the second machine and of its Service, IPv4 first.
    targets: Vec<&'a str>,
}

impl Nodes<'_> {
    fn scenario(&mut self) -> Result<()> {
        let pod = *self.targets.first().context("the pod has no address")?;
        self.switch(&PLAIN, true)?;
        let plain = last_line(&run(self.first, &THROUGHPUT, &[pod])?);
        self.switch(&ENCRYPTED, false)?;
        let encrypted = last_line(&run(self.first, &THROUGHPUT, &[pod])?);

        run(self.first, &STREAM, &[pod, ANSWER])?;
        run(self.second, &KILL, &[])?;
        run(self.first, &ROTATE, &["machine2"])?;
        let longest = last_line(&run(self.first, &STREAM_END, &[])?);
        self.check_capture(false)?;
        self.check_egress()?;

        self.switch(&PLAIN, true)?;
        println!("Between pods, under emulation: {plain} by VXLAN, {encrypted} by WireGuard.");
        println!("Slowest answer over a killed agent and a new key: {longest}.");
        Ok(())
    }

    /// Changes the settings of both nodes, and checks what the network sees then.
    fn switch(&mut self, settings: &Check, is_plain: bool) -> Result<()> {
        let Self { first, second, .. } = self;
        thread::scope(|scope| {
            let other = scope.spawn(|| run(second, settings, &[]));
            run(first, settings, &[])?;
            joined(other)
        })?;
        self.check_capture(is_plain)
    }

    /// The first machine's network card does not see what its pod sends to a server on the network.
    fn check_egress(&mut self) -> Result<()> {
        const MARKER: &str = "/peer?pod-to-partner";
        let mut server = self.network.command(self.demo).arg("serve").stdout(Stdio::null()).spawn()?;
        let capture = self.first.begin_capture().and_then(|()| {
            run(self.first, &EGRESS, &[MARKER])?;
            self.first.end_capture()
        });
        server.kill()?;
        server.wait()?;
        ensure!(!String::from_utf8_lossy(&capture?).contains(MARKER), "the capture shows {MARKER}");
        Ok(())
    }

    /// Sends a marked request on each path. The second machine's network card sees all markers and the answer, or none of them.
    fn check_capture(&mut self, is_plain: bool) -> Result<()> {
        let mut markers = vec![ANSWER.to_owned()];
        for client in ["pod", "node"] {
            markers.extend(self.targets.iter().map(|target| format!("/?{client}-to-{target}")));
        }
        self.second.begin_capture()?;
        run(self.first, &REQUESTS, &self.targets)?;
        let ports = SECOND.iter().flat_map(|address| [8080, 30080].map(|port| format!("{address}:{port}")));
        let ports: Vec<String> = ports.collect();
        run(self.first, &HOST_REQUESTS, &ports.iter().map(String::as_str).collect::<Vec<_>>())?;
        markers.extend(ports.iter().map(|port| format!("/?pod-to-{port}")));
        for port in NODE_PORTS {
            let marker = format!("/?outside-to-{port}");
            captured(self.network.command(self.demo).args(["get", port, &marker, "--timeout-ms", "60000"]))?;
            markers.push(marker);
        }
        let capture = self.second.end_capture()?;
        let capture = String::from_utf8_lossy(&capture);
        let wrong: Vec<&String> =
            markers.iter().filter(|marker| capture.contains(*marker) != is_plain).collect();
        ensure!(wrong.is_empty(), "the capture {} {wrong:?}", if is_plain { "lacks" } else { "shows" });
        Ok(())
    }
}
