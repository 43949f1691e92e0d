//! The client's side: translation of the address, egress policies, and the way to the server.

use super::firewall::Interfaces;
use super::policy::{self, Subject};
use super::request::Request;
use super::route::{self, PeerNode, Reachability, Route};
use super::translation::{self, Target};
use super::{Endpoint, Tracer, lasting, text};
use crate::addresses::{NodeIps, subnet};
use crate::role::Role;
use skep_dataplane::EgressPath;
use skep_dataplane::trace::{
    Client, Direction, DryRun, FirstPacket, LiveMaps, PodConnection, planned_backends,
};
use skep_dataplane::{PodAttachment, Protocol};
use skep_object::Object;
use skep_reports::{TraceReport, TraceStep};
use skep_settings::pod_network::NetworkMode;
use skep_views::{NodeDetails, View as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

/// The remedy for a step that another CNI plugin decides.
const ASK_PLUGIN: &str = "check that step with the tools of the plugin";

impl Tracer {
    /// Adds what this node does with packets of a client to a name or address.
    pub(super) fn trace_client(
        &self,
        maps: &LiveMaps,
        request: &Request,
        endpoint: &Endpoint,
        to: &str,
        report: &mut TraceReport,
    ) -> Result<(), String> {
        let Some(address) = self.resolve(maps, endpoint, to, &mut report.steps)? else { return Ok(()) };
        if let (true, Some(pod)) = (address.is_loopback(), endpoint.pod_name()) {
            return Err(format!(
                "{address} is pod {pod} itself: trace a connection to the address of the pod instead"
            ));
        }
        let client = self.client(maps, endpoint, address)?;
        let destination = SocketAddr::new(address, request.port);
        let mut packet = FirstPacket { source: client.address, destination, protocol: request.protocol };
        let interface = match endpoint.pod {
            Some(_) => self.interface(maps, client.address)?,
            None => None,
        };
        let mut programs = interface.as_ref().and_then(|_| self.dry_run());
        report.tested = programs.is_some();
        let Some(backend) =
            self.translate(maps, &client, &packet, interface.as_ref(), programs.as_deref_mut(), report)?
        else {
            return Ok(());
        };
        packet.destination = backend;
        (report.source, report.destination) =
            (Some(self.visible_source(maps, &client, backend.ip())?), Some(backend));
        if let Some(pod) = endpoint.pod_name() {
            self.add_egress(maps, &pod, &packet, interface.as_ref(), programs.as_deref_mut(), report)?;
        }
        match &interface {
            Some(interface) if !self.add_egress_address(interface, backend.ip(), report)? => Ok(()),
            _ => self.add_way(maps, &packet, interface.as_ref(), report),
        }
    }

    /// Adds the step of an EgressPolicy, if one applies. Returns whether the packet goes on by the routes of this node.
    fn add_egress_address(
        &self,
        interface: &PodAttachment,
        to: IpAddr,
        report: &mut TraceReport,
    ) -> Result<bool, String> {
        let path = self
            .dataplane
            .0
            .egress_addresses()
            .and_then(|map| map.path(interface.ifindex, to))
            .map_err(text)?;
        let node_with = |ip: IpAddr| {
            self.informers.nodes.list().iter().find_map(|node| PeerNode::with_address(&node.value(), ip))
        };
        let Some(path) = path.filter(|_| !self.is_pod_address(to) && node_with(to).is_none()) else {
            return Ok(true);
        };
        let assignment = self.policies.egress_assignment(interface.clone(), to);
        let name_of = |endpoint: Ipv4Addr| node_with(endpoint.into()).map(|node| node.name);
        let step = super::egress::explain(&self.flags.node_name, path, assignment, name_of);
        let problems = self.status.problems();
        let lost = problems.iter().find(|problem| match path {
            EgressPath::Through(address, _) => {
                problem.message.starts_with(&format!("no node answers for {address} "))
            }
            _ => false,
        });
        report.steps.push(match lost.and_then(|problem| problem.message.split_once(": ")) {
            Some((finding, remedy)) => TraceStep::fail(&step.stage, finding, remedy),
            None => step,
        });
        if let EgressPath::Here(address) | EgressPath::Through(address, _) = path {
            report.source = Some(address);
        }
        Ok(matches!(path, EgressPath::Here(_)))
    }

    /// The client's address as the server sees it: that of the node for a pod's connections to other machines.
    fn visible_source(&self, maps: &LiveMaps, client: &Client, to: IpAddr) -> Result<IpAddr, String> {
        let is_on_node = maps.interface_of(to).map_err(text)?.is_some() || maps.is_node(to).map_err(text)?;
        if is_on_node || client.is_node || self.is_pod_address(to) || !self.flags.has_pod_network() {
            return Ok(client.address);
        }
        maps.node_client(to.is_ipv4()).map(|node| node.address).map_err(text)
    }

    /// The client with the address that it uses for this destination.
    fn client(&self, maps: &LiveMaps, endpoint: &Endpoint, to: IpAddr) -> Result<Client, String> {
        let Some(pod) = endpoint.pod_name() else { return maps.node_client(to.is_ipv4()).map_err(text) };
        let own = endpoint.addresses.iter().find(|ip| ip.is_ipv4() == to.is_ipv4());
        let version = if to.is_ipv4() { 4 } else { 6 };
        let own = own.ok_or_else(|| {
            format!("pod {pod} has no IPv{version} address, with which it could reach {to}")
        })?;
        maps.pod_client(*own).map_err(text)
    }

    /// The address of the server after translation; `None` if the connection ends here.
    fn translate(
        &self,
        maps: &LiveMaps,
        client: &Client,
        packet: &FirstPacket,
        interface: Option<&PodAttachment>,
        programs: Option<&mut DryRun>,
        report: &mut TraceReport,
    ) -> Result<Option<SocketAddr>, String> {
        let (node, to, protocol) = (&self.flags.node_name, packet.destination, packet.protocol);
        let found = maps.translation(client, packet).map_err(text)?;
        let is_node_port = found.as_ref().is_some_and(|found| found.is_node_port);
        let known = self.informers.service_at(node, to, protocol, is_node_port);
        let service = known.as_ref().map(|it| format!("{}/{}", it.versions.namespace, it.versions.name));
        let planned = known.as_ref().and_then(|it| planned_backends(&it.spec, to, protocol, is_node_port));
        report.service = known.map(|it| it.versions);
        let Some(found) = found else {
            return Ok(self.untranslated(to, service, report));
        };
        if client.is_node && protocol == Protocol::Sctp {
            let finding = format!("{node} does not translate SCTP connections of its own processes");
            let remedy = "connect from a pod, or to the address of one";
            report.steps.push(TraceStep::fail("translation", finding, remedy));
            return Ok(None);
        }
        if let (Some(interface), Some(programs)) = (interface, programs) {
            let contradiction = lasting(|| {
                let Some(found) = maps.translation(client, packet).map_err(text)? else { return Ok(None) };
                let verdict = programs.from_pod(interface.ifindex, packet).map_err(text)?;
                Ok(translation::contradiction(to, &found, &verdict))
            });
            report.contradictions.extend(contradiction?);
        }
        let unreachable = &self.status.unreachable();
        let target = Target { node, client: client.address, to, service, planned, unreachable };
        let (step, backend) = translation::explain(&target, &found);
        report.steps.push(step);
        Ok(backend)
    }

    /// The address itself, unless a Service should have it.
    fn untranslated(
        &self,
        to: SocketAddr,
        service: Option<String>,
        report: &mut TraceReport,
    ) -> Option<SocketAddr> {
        let node = &self.flags.node_name;
        let config = self.dataplane.0.config();
        let ranges = [
            subnet(config.service_cidr.addr.into(), config.service_cidr.prefix),
            config.service_cidr6.and_then(|range| subnet(range.addr.into(), range.prefix)),
        ];
        let (finding, remedy) = match service {
            Some(service) => (
                format!("{node} does not have {to} of Service {service}"),
                format!(
                    "if that lasts longer than a few seconds, look for the cause in `kubectl skep status {node}`"
                ),
            ),
            None if ranges.iter().flatten().any(|range| range.contains(&to.ip())) => (
                format!("no Service has the address and port {to}"),
                "compare them with `kubectl get services -A`".to_owned(),
            ),
            None => return Some(to),
        };
        report.steps.push(TraceStep::fail("translation", finding, remedy));
        None
    }

    /// Adds the step of the pod's egress policies.
    fn add_egress(
        &self,
        maps: &LiveMaps,
        pod: &str,
        packet: &FirstPacket,
        interface: Option<&PodAttachment>,
        programs: Option<&mut DryRun>,
        report: &mut TraceReport,
    ) -> Result<(), String> {
        let connection = PodConnection {
            pod: packet.source,
            peer: packet.destination.ip(),
            port: packet.destination.port(),
            protocol: packet.protocol,
            direction: Direction::Egress,
        };
        let subject = Subject { node: &self.flags.node_name, pod, connection };
        report.steps.push(self.policy_step(maps, &subject, interface)?);
        if let (Some(interface), Some(programs)) = (interface, programs) {
            let ifindex = interface.ifindex;
            let contradiction = lasting(|| {
                let ruling = maps.ruling(ifindex, &connection).map_err(text)?;
                let verdict = programs.from_pod(ifindex, packet).map_err(text)?;
                Ok(policy::contradiction(&subject, ifindex, ruling, &verdict))
            });
            report.contradictions.extend(contradiction?);
        }
        Ok(())
    }

    /// What the policies of a pod of this node say.
    pub(super) fn policy_step(
        &self,
        maps: &LiveMaps,
        subject: &Subject<'_>,
        interface: Option<&PodAttachment>,
    ) -> Result<TraceStep, String> {
        let (pod, node) = (subject.pod, subject.node);
        let Some(interface) = interface else {
            return Ok(if !self.flags.has_pod_network() {
                let finding = format!(
                    "another CNI plugin has the network of pod {pod}, and may enforce network policies"
                );
                match self.flags.role() {
                    Role::Node => TraceStep::unknown(subject.stage(), finding, ASK_PLUGIN),
                    _ => TraceStep::pass(subject.stage(), finding),
                }
            } else {
                let finding = format!("{node} has no interface with the address of pod {pod}");
                let remedy = format!(
                    "delete the pod, so that it is created again; `kubectl skep status {node}` may name the cause"
                );
                TraceStep::fail(subject.stage(), finding, remedy)
            });
        };
        let ruling = maps.ruling(interface.ifindex, &subject.connection).map_err(text)?;
        let decision = self.policies.decision(interface.clone(), &subject.connection, false);
        Ok(policy::explain(subject, ruling, &decision))
    }

    /// Adds the steps between the client and the server's node.
    fn add_way(
        &self,
        maps: &LiveMaps,
        packet: &FirstPacket,
        interface: Option<&PodAttachment>,
        report: &mut TraceReport,
    ) -> Result<(), String> {
        let (node, to) = (&self.flags.node_name, packet.destination.ip());
        let input = interface.and_then(|interface| interface_name(interface.ifindex));
        if maps.interface_of(to).map_err(text)?.is_some() {
            report.server_node = Some(node.clone());
            report.steps.push(TraceStep::pass("route", format!("the server is a pod of {node}, too")));
            return Ok(());
        }
        if to.is_loopback() || maps.is_node(to).map_err(text)? {
            report.server_node = Some(node.clone());
            report.steps.push(TraceStep::pass("route", format!("{to} is an address of {node} itself")));
            if let Some(input) = &input {
                let interfaces = Interfaces { input, output: None };
                report.steps.extend(self.firewall_step(maps, packet, interfaces)?);
            }
            return Ok(());
        }
        let route = tokio::runtime::Handle::current().block_on(route::find(to))?;
        if let (Some(input), Route::Interface(index)) = (&input, &route)
            && let Some(output) = interface_name(*index)
        {
            let interfaces = Interfaces { input, output: Some(&output) };
            report.steps.extend(self.firewall_step(maps, packet, interfaces)?);
        }
        let with_exclusion = |step| route::with_exclusion(step, &self.status.unreachable(), to);
        let nodes = self.informers.nodes.list();
        // Another plugin need not follow the pod CIDRs of the nodes.
        let has_address = |node: &Arc<Object>| {
            NodeIps::of_node(&NodeDetails::decode(node))
                .is_some_and(|ips| ips.to_strings().contains(&to.to_string()))
        };
        if self.flags.network_mode != NetworkMode::Skep && !nodes.iter().any(has_address) {
            let finding = format!("another CNI plugin decides the way to {to}");
            report.steps.push(with_exclusion(TraceStep::unknown("route", finding, ASK_PLUGIN)));
            return Ok(());
        }
        let peer = nodes.iter().find_map(|node| PeerNode::with_address(&node.value(), to));
        let tunnel = maps.tunnel().map_err(text)?;
        let is_pod = self.is_pod_address(to) && self.flags.has_pod_network();
        let server_node = peer.as_ref().map(|peer| peer.name.clone());
        // A pod of this node would have been found above.
        report.server_node = server_node.filter(|name| !is_pod || name != node);
        let is_encrypted = self.flags.encrypts_pods();
        let is_from_pod = interface.is_some();
        let way = Reachability { node, to, route, tunnel, is_encrypted, peer, is_pod, is_from_pod };
        report.steps.push(with_exclusion(route::explain(&way, &self.status.problems())));
        Ok(())
    }
}

/// The name of an interface of the node.
pub(super) fn interface_name(index: u32) -> Option<String> {
    nix::net::if_::if_indextoname(index).ok()?.into_string().ok()
}
