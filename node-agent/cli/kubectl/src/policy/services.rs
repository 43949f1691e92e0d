//! The connections that the same work can need beside those that were seen, because a Service may choose any of its pods. Pure.

use super::records::{End, Link};
use skep_object::Object;
use skep_reports::{SeenPod, ServiceName};
use skep_views::View as _;
use skep_views::service::TargetPort;
use std::collections::{BTreeMap, HashMap, HashSet};

/// A port of pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Port<'a> {
    Number(u16),
    Name(&'a str),
}

impl Port<'_> {
    /// Its number at a pod.
    fn at(self, pod: &SeenPod, protocol: &str) -> Option<u16> {
        match self {
            Port::Number(number) => Some(number),
            Port::Name(name) => {
                let protocol = skep_abi::proto::from_api(Some(protocol))?;
                pod.ports.iter().find(|port| *port.0 == *name && port.1 == protocol).map(|port| port.2)
            }
        }
    }
}

/// A Service with a selector.
#[derive(Debug)]
pub(super) struct Service {
    pub(super) namespace: String,
    name: String,
    pub(super) view: skep_views::Service,
}

impl Service {
    pub(super) fn read(service: &Object) -> Option<Self> {
        let (meta, view) = (service.meta(), skep_views::Service::decode(service));
        view.selects_pods().then(|| Self {
            namespace: meta.namespace.to_string(),
            name: meta.name.to_string(),
            view,
        })
    }

    pub(super) fn selects(&self, pod: &SeenPod) -> bool {
        pod.namespace == self.namespace && self.view.selects(&pod.labels)
    }

    /// The target port that has this number at a pod.
    fn target(&self, pod: &SeenPod, number: u16, protocol: &str) -> Option<Port<'_>> {
        let spec = &self.view.spec;
        let ports = spec.ports.iter().filter(|port| port.protocol() == protocol);
        let mut targets = ports.clone().filter_map(|port| match &port.target_port {
            Some(TargetPort::Name(name)) => Some(Port::Name(name)),
            Some(TargetPort::Number(number)) => (*number).try_into().ok().map(Port::Number),
            None => port.number().map(Port::Number),
        });
        // The ports of a headless Service are not translated, and it needs none.
        let is_direct = spec.cluster_ip == "None"
            && (spec.ports.is_empty() || ports.clone().any(|port| port.number() == Some(number)));
        targets
            .find(|port| port.at(pod, protocol) == Some(number))
            .or(is_direct.then_some(Port::Number(number)))
    }
}

impl std::fmt::Display for Service {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Service {}/{}", self.namespace, self.name)
    }
}

/// What tells the connections of workloads apart.
fn identity<'a>(link: &Link<'a>) -> ([String; 2], u16, &'a str) {
    let side = |end: &End<'_>| if end.pod().is_some() { end.to_string() } else { format!("{end:?}") };
    ([&link.client, &link.server].map(side), link.port, link.protocol)
}

/// The seen connections with their Services, and those that can replace them. `running` are the present pods.
///
/// A connection without a Service counts for all that lead to its pod and port: clients of headless Services, gateways and monitoring
/// choose among the endpoints themselves.
pub(super) fn complete<'a>(
    seen: Vec<(Link<'a>, Option<&ServiceName>)>,
    services: &'a [Service],
    running: impl Iterator<Item = &'a SeenPod>,
) -> Vec<Link<'a>> {
    let mut by_namespace: HashMap<&str, (Vec<&Service>, Vec<&SeenPod>)> = HashMap::new();
    services.iter().for_each(|service| by_namespace.entry(&service.namespace).or_default().0.push(service));
    running.for_each(|pod| by_namespace.entry(&pod.namespace).or_default().1.push(pod));
    let mut known: HashSet<_> = seen.iter().map(|(link, _)| identity(link)).collect();
    let served: HashSet<(String, u16)> =
        seen.iter().map(|(link, _)| (link.server.to_string(), link.port)).collect();
    // By workload: those that may get its requests, and have had none so far.
    let mut substitutes: HashMap<String, BTreeMap<&str, (&SeenPod, String)>> = HashMap::new();
    let mut links = Vec::new();
    for (link, used) in seen {
        let count = links.len();
        if let End::Pod(server) = link.server
            && let Some((services, pods)) = by_namespace.get(&*server.namespace)
        {
            let is_used = |service: &&&Service| {
                used.map_or_else(|| service.selects(server), |used| used.name == service.name)
            };
            for &service in services.iter().filter(is_used) {
                let Some(target) = service.target(server, link.port, link.protocol) else { continue };
                let link = Link { service: Some((service, target)), ..link.clone() };
                for &pod in pods.iter().filter(|pod| service.selects(pod)) {
                    let Some(port) = target.at(pod, link.protocol) else { continue };
                    let (name, own) = (End::Pod(pod).to_string(), link.server.to_string());
                    let reason = format!("{service} selects {name} beside {own}");
                    if name != own && !served.contains(&(name, port)) {
                        substitutes.entry(own).or_default().insert(&pod.workload, (pod, reason.clone()));
                    }
                    let other = Link { server: End::Pod(pod), port, reason: Some(reason), ..link.clone() };
                    links.extend(known.insert(identity(&other)).then_some(other));
                }
                links.push(link);
            }
        }
        if links.len() == count {
            links.push(link);
        }
    }
    // With the requests of another workload, a pod also needs the servers of that one.
    let mut inherited = Vec::new();
    for link in links.iter().filter(|link| link.client.pod().is_some()) {
        for (pod, reason) in substitutes.get(&link.client.to_string()).into_iter().flat_map(BTreeMap::values)
        {
            let other = Link { client: End::Pod(pod), reason: Some(reason.clone()), ..link.clone() };
            inherited.extend(known.insert(identity(&other)).then_some(other));
        }
    }
    links.extend(inherited);
    links
}
