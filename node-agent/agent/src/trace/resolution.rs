//! The address of a name, as the client would find it.

use super::names::{self, Resolved, Response};
use super::{Endpoint, Tracer, text};
use hickory_proto::rr::RecordType;
use skep_dataplane::Protocol;
use skep_dataplane::trace::{Choice, Client, Direction, FirstPacket, LiveMaps, PodConnection};
use skep_pods::workers::host_files;
use skep_pods_lifecycle::pod::dns::{Resolver, resolver_of};
use skep_pods_lifecycle::pod::sandbox::Node;
use skep_reports::TraceStep;
use skep_views::{Service, View as _};
use std::net::{IpAddr, SocketAddr};

const STAGE: &str = "name";
const DNS_PORT: u16 = 53;

impl Tracer {
    /// The address of a name or address, and the step that finds it. `None` if there is none: the step has the reason.
    pub(super) fn resolve(
        &self,
        maps: &LiveMaps,
        client: &Endpoint,
        name: &str,
        steps: &mut Vec<TraceStep>,
    ) -> Result<Option<IpAddr>, String> {
        if let Ok(address) = name.parse() {
            return Ok(Some(address));
        }
        let resolver = self.resolver(client)?;
        let prefers_ipv6 = client.addresses.first().is_some_and(IpAddr::is_ipv6);
        let ask = |name: &str, record| self.ask(maps, client, &resolver, name, record);
        let mut has_upstream_failed = false;
        let found = names::resolve(name, &resolver, prefers_ipv6, |name, record| {
            let result = ask(name, record);
            if !names::is_failure_of_upstream((name, &result), &self.flags.cluster_domain, ask) {
                return result;
            }
            has_upstream_failed = true;
            result.map_err(|_| {
                format!("the cluster's DNS server works, but its upstream server does not respond for {name}")
            })
        });
        match found {
            Ok(Resolved { name: complete, address }) => {
                steps.push(TraceStep::pass(
                    STAGE,
                    format!("{name} is {complete}, which has the address {address}"),
                ));
                Ok(Some(address))
            }
            Err(why) => {
                let remedy = if has_upstream_failed {
                    "for a name outside the cluster, check the node's upstream DNS servers; otherwise use the name of an existing Service"
                } else {
                    "use the name of an existing Service, such as web.NAMESPACE, and check that the client may use DNS"
                };
                steps.push(TraceStep::fail(STAGE, format!("{name} has no address: {why}"), remedy));
                Ok(None)
            }
        }
    }

    /// The resolver configuration of a client.
    fn resolver(&self, client: &Endpoint) -> Result<Resolver, String> {
        let mut servers = self.flags.cluster_dns.clone();
        if servers.is_empty() {
            // Beside a kubelet, which has these addresses in its configuration.
            let service = self.informers.services.get("kube-system", "kube-dns");
            let ips = service.map(|service| Service::decode(&service).spec.cluster_ips).unwrap_or_default();
            servers.extend(ips.iter().map(ToString::to_string));
        }
        let node = Node {
            cluster_dns: servers,
            cluster_domain: self.flags.cluster_domain.clone(),
            ..Node::default()
        };
        host_files::Paths::new(self.flags.resolv_conf.clone()).read(&node);
        let pod = client.pod.as_ref().and_then(|(namespace, name)| self.informers.pods.get(namespace, name));
        match pod {
            Some(pod) => resolver_of(&pod, &node).map_err(text),
            None => Ok(node.host.read().resolver.clone()),
        }
    }

    /// Asks the name servers in turn. Those at a Service's address are asked at their own, with the client's policies applied.
    fn ask(
        &self,
        maps: &LiveMaps,
        client: &Endpoint,
        resolver: &Resolver,
        name: &str,
        record: RecordType,
    ) -> Result<Response, String> {
        let mut failure = "the client has no name server".to_owned();
        for server in resolver.servers.iter().filter_map(|server| server.parse().ok()) {
            let answer = self.name_server(maps, client, SocketAddr::new(server, DNS_PORT));
            match answer.and_then(|server| names::query(server, name, record)) {
                Ok(response) => return Ok(response),
                Err(why) => failure = why,
            }
        }
        Err(failure)
    }

    /// The address at which a name server responds to this client.
    fn name_server(
        &self,
        maps: &LiveMaps,
        client: &Endpoint,
        server: SocketAddr,
    ) -> Result<SocketAddr, String> {
        let own = client.addresses.iter().find(|ip| ip.is_ipv4() == server.is_ipv4());
        let source: Client = match own {
            Some(own) => maps.pod_client(*own),
            None => maps.node_client(server.is_ipv4()),
        }
        .map_err(text)?;
        let packet = FirstPacket { source: source.address, destination: server, protocol: Protocol::Udp };
        let backend = match maps.translation(&source, &packet).map_err(text)? {
            None => server,
            Some(translation) => match translation.choice {
                Choice::Affinity(backend) | Choice::Hash(backend) => backend,
                Choice::Random => translation.backends.first().copied().unwrap_or(server),
                Choice::Refusal(reason) => {
                    return Err(format!(
                        "the name server {server} has no endpoint for it ({})",
                        reason.name()
                    ));
                }
            },
        };
        let Some(ifindex) = maps.interface_of(source.address).map_err(text)? else { return Ok(backend) };
        let connection = PodConnection {
            pod: source.address,
            peer: backend.ip(),
            port: backend.port(),
            protocol: Protocol::Udp,
            direction: Direction::Egress,
        };
        if maps.ruling(ifindex, &connection).map_err(text)?.passes() {
            Ok(backend)
        } else {
            Err(format!("the network policies of the client do not allow DNS (UDP port 53 of {server})"))
        }
    }
}
