//! The server's side: the host's firewall, ingress policies, and the server's socket.

use super::client::interface_name;
use super::firewall::Interfaces;
use super::policy::{self, Subject};
use super::request::Request;
use super::route;
use super::sockets::{self, Port};
use super::{Endpoint, Tracer, lasting, protocol_name, text};
use skep_dataplane::trace::{Direction, FirstPacket, LiveMaps, PodConnection};
use skep_reports::{TraceReport, TraceStep};
use std::net::{IpAddr, SocketAddr};

/// Maximum number of open ports that a remedy offers.
const MAX_PORTS: usize = 5;

impl Tracer {
    /// Adds what this node does with packets to a server at `address`, which come from `from`.
    pub(super) fn trace_server(
        &self,
        maps: &LiveMaps,
        request: &Request,
        endpoint: &Endpoint,
        [address, from]: [IpAddr; 2],
        report: &mut TraceReport,
    ) -> Result<(), String> {
        let destination = SocketAddr::new(address, request.port);
        let packet = FirstPacket { source: from, destination, protocol: request.protocol };
        report.destination = Some(destination);
        if endpoint.pod.is_none() && self.is_pod_address(address) && !maps.is_node(address).map_err(text)? {
            report.steps.push(route::missing_pod(&self.flags.node_name, address));
            return Ok(());
        }
        let interface = match endpoint.pod {
            Some(_) => self.interface(maps, address)?,
            None => None,
        };
        let is_remote =
            maps.interface_of(from).map_err(text)?.is_none() && !maps.is_node(from).map_err(text)?;
        let mut uplink = self.uplinks.borrow().main_name();
        let tunnel = maps.tunnel().map_err(text)?;
        if is_remote
            && tokio::runtime::Handle::current().block_on(route::find(from))?
                == route::Route::Interface(tunnel)
        {
            report.steps.extend(self.tunnel_step());
            uplink = interface_name(tunnel);
        }
        // Without the pod's interface, the rules for the node itself would be evaluated.
        if let (true, Some(input)) = (is_remote && (endpoint.pod.is_none() || interface.is_some()), &uplink) {
            let output = interface.as_ref().and_then(|interface| interface_name(interface.ifindex));
            let interfaces = Interfaces { input, output: output.as_deref() };
            report.steps.extend(self.firewall_step(maps, &packet, interfaces)?);
        }
        if let Some(pod) = endpoint.pod_name() {
            let connection = PodConnection {
                pod: address,
                peer: from,
                port: request.port,
                protocol: request.protocol,
                direction: Direction::Ingress,
            };
            let subject = Subject { node: &self.flags.node_name, pod: &pod, connection };
            report.steps.push(self.policy_step(maps, &subject, interface.as_ref())?);
            // Packets of a pod to itself do not arrive from outside, as the test packet would.
            if let Some(interface) = interface.as_ref().filter(|_| from != address)
                && let Some(mut programs) = self.dry_run()
            {
                report.tested = true;
                let ifindex = interface.ifindex;
                let contradiction = lasting(|| {
                    let ruling = maps.ruling(ifindex, &connection).map_err(text)?;
                    let verdict = programs.to_pod(ifindex, &packet).map_err(text)?;
                    Ok(policy::contradiction(&subject, ifindex, ruling, &verdict))
                });
                report.contradictions.extend(contradiction?);
            }
        }
        report.steps.extend(self.socket_step(endpoint, &packet));
        Ok(())
    }

    /// Whether the server's port is open; `None` if that cannot be seen.
    fn socket_step(&self, endpoint: &Endpoint, packet: &FirstPacket) -> Option<TraceStep> {
        let namespace = match &endpoint.pod {
            None => None,
            Some((namespace, name)) => {
                let network = self.network.as_ref()?;
                Some(tokio::runtime::Handle::current().block_on(network.netns(namespace, name))?)
            }
        };
        let (to, protocol) = (packet.destination, packet.protocol);
        let found = sockets::find(namespace.as_deref(), protocol, to.ip(), to.port());
        let found = found.inspect_err(|error| tracing::debug!(%error, "cannot read the sockets of a server"));
        let server = match endpoint.pod_name() {
            Some(pod) => format!("pod {pod}"),
            None => format!("node {}", self.flags.node_name),
        };
        Some(explain(&server, packet, &found.ok()??))
    }
}

fn explain(server: &str, packet: &FirstPacket, port: &Port) -> TraceStep {
    const STAGE: &str = "server";
    let name = format!("{} port {}", protocol_name(packet.protocol), packet.destination.port());
    match port {
        Port::Open => TraceStep::pass(STAGE, format!("a process of {server} listens on {name}")),
        Port::Elsewhere(addresses) => {
            let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
            TraceStep::fail(
                STAGE,
                format!("{server} listens on {name} only at {}", addresses.join(", ")),
                "configure the server to listen on all addresses (0.0.0.0 or ::)",
            )
        }
        Port::Closed(open) => {
            let ports = Vec::from_iter(open.iter().map(u16::to_string));
            let remedy = match ports.len() {
                0 => "start the server, or configure it to listen on that port".to_owned(),
                1..=MAX_PORTS => {
                    format!("use an open port ({}); in a Service, as its targetPort", ports.join(", "))
                }
                _ => "use the port of the server's process; in a Service, as its targetPort".to_owned(),
            };
            TraceStep::fail(STAGE, format!("nothing listens on {name} in {server}"), remedy)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_dataplane::Protocol;
    use skep_reports::TraceOutcome;
    use std::collections::BTreeSet;

    #[test]
    fn closed_ports_are_explained() {
        let packet = FirstPacket {
            source: IpAddr::from([10, 244, 0, 5]),
            destination: "10.244.1.6:8080".parse().unwrap(),
            protocol: Protocol::Tcp,
        };
        let step = |port: &Port| explain("pod default/web", &packet, port);
        assert_eq!(step(&Port::Open).outcome, TraceOutcome::Pass);
        let closed = step(&Port::Closed([80, 443].into()));
        assert!(closed.remedy.starts_with("use an open port (80, 443)"), "{closed:?}");
        assert!(step(&Port::Closed(BTreeSet::new())).remedy.starts_with("start the server"));
        assert_eq!(closed.finding, "nothing listens on TCP port 8080 in pod default/web");
        let loopback = step(&Port::Elsewhere(BTreeSet::from([IpAddr::from([127, 0, 0, 1])])));
        assert!(loopback.finding.ends_with("only at 127.0.0.1") && loopback.remedy.contains("0.0.0.0"));
    }
}
