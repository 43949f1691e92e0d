//! Which events are shown. Pure: no clock or I/O.

use crate::period::FilterFlags;
use crate::pods::{Pod, Pods};
use crate::trace::namespace;
use anyhow::{Result, bail};
use skep_client::{Collection, ListOptions, Target};
use skep_object::Object;
use skep_object::well_known::SERVICE_NAME;
use skep_reports::{FlowEvent, Peer, TrafficFilter};
use skep_views::service::Port;
use skep_views::{EndpointSlice, Text, View as _};
use std::collections::HashSet;
use std::str::FromStr;

/// Maximum number of backends that are remembered.
const MAX_BACKENDS: usize = 1 << 16;

/// An object in a namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ObjectName {
    /// If the user has omitted the namespace, empty until [`Filter::complete`].
    namespace: String,
    name: String,
}

impl FromStr for ObjectName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (namespace, name) = text.split_once('/').unwrap_or(("", text));
        if text.starts_with('/') || name.is_empty() || name.contains('/') {
            return Err("expected NAME or NAMESPACE/NAME, such as default/web");
        }
        Ok(ObjectName { namespace: namespace.to_owned(), name: name.to_owned() })
    }
}

/// Conditions for events. Of several values for one flag, one must match.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct Filter {
    /// Only events of this pod, or of all pods of this workload, such as a Deployment: NAME or NAMESPACE/NAME; can be repeated.
    #[arg(long = "pod", value_name = "NAME")]
    pods: Vec<ObjectName>,
    /// Only connections to this Service, and drops at its backends: NAME or NAMESPACE/NAME; can be repeated.
    #[arg(long = "service", value_name = "NAME")]
    services: Vec<ObjectName>,
    /// Only events whose client or server is in this namespace; can be repeated. Also the namespace for --pod and --service; their default
    /// is the context's namespace.
    #[arg(id = "namespace", short = 'n', long = "namespace", value_name = "NAME", value_parser = namespace)]
    namespaces: Vec<String>,
    #[command(flatten)]
    sides: FilterFlags,
    /// Only what has failed: connections, dropped packets and lookups.
    #[arg(long)]
    failures: bool,
    /// Only dropped packets and connections that the dataplane refuses, with the reason.
    #[arg(long)]
    drops: bool,
    /// Only connections that reporting network policies would have dropped.
    #[arg(long)]
    reported: bool,
    /// Only DNS queries and their responses; together with --drops or --reported, those events, too.
    #[arg(long)]
    dns: bool,
    /// The pods, addresses and ports behind the Services. The node that drops a packet for a backend does not know its Service.
    #[arg(skip)]
    backends: HashSet<(String, u16)>,
}

/// The name of a server in [`Filter::backends`]. That of a pod comes first, because its address is used again.
fn backend(server: &Peer) -> String {
    if server.pod.is_empty() {
        server.address.clone()
    } else {
        format!("{}/{}", server.namespace, server.pod)
    }
}

impl Filter {
    /// Adds the namespace to names that have none. `current` is that of the context.
    pub(super) fn complete(mut self, current: &str) -> Result<Self> {
        for object in self.pods.iter_mut().chain(&mut self.services) {
            if !object.namespace.is_empty() {
                continue;
            }
            object.namespace = match self.namespaces.as_slice() {
                [] => current.to_owned(),
                [one] => one.clone(),
                several => {
                    let name = &object.name;
                    let choices: Vec<String> = several.iter().map(|one| format!("{one}/{name}")).collect();
                    bail!("{name} may be in any of the namespaces: write {}", choices.join(" or "));
                }
            };
        }
        Ok(self)
    }

    /// The first namespace that it names.
    pub(super) fn namespace(&self) -> Option<&str> {
        let of_objects = self.pods.iter().chain(&self.services).map(|object| &object.namespace);
        self.namespaces.iter().chain(of_objects).next().map(String::as_str)
    }

    /// Conditions that all shown events meet, so that nodes can leave out others.
    pub(super) fn for_nodes(&self) -> TrafficFilter {
        let mut filter = self.sides.filter();
        let objects = if self.pods.is_empty() { &self.services } else { &self.pods };
        filter.namespaces = match objects.is_empty() {
            true => self.namespaces.clone(),
            false => objects.iter().map(|object| object.namespace.clone()).collect(),
        };
        if filter.peers.is_empty() {
            filter.peers = self
                .pods
                .iter()
                .map(|ObjectName { namespace, name }| format!("{namespace}/{name}"))
                .collect();
        }
        filter
    }

    /// Whether an event is shown. Numbers of omitted events always are.
    pub(super) fn admits(&self, event: &FlowEvent) -> bool {
        let has_all_kinds = !(self.drops || self.reported || self.dns);
        let is_selected = match event.kind.as_str() {
            "omitted" => return true,
            "dropped" => self.drops || has_all_kinds,
            "reported" => self.reported || has_all_kinds && !self.failures,
            "dns" => self.dns || has_all_kinds,
            _ => has_all_kinds,
        };
        let sides = [&event.client, &event.server];
        let has_worked = event.is_success()
            || event.sum.is_some()
            || event.query.as_ref().is_some_and(|query| query.code == "NOERROR");
        is_selected
            && !(self.failures && has_worked)
            && self.sides.filter().admits(event)
            && matches_any(&self.pods, |name| sides.iter().any(|side| is_pod_of(side, name)))
            && (self.services.is_empty() || self.has_service(event) || self.is_drop_at_backend(event))
            && matches_any(&self.namespaces, |namespace| {
                let service = event.service.iter().map(|service| &service.namespace);
                sides.iter().map(|side| &side.namespace).chain(service).any(|one| one == namespace)
            })
    }

    fn has_service(&self, event: &FlowEvent) -> bool {
        let Some(service) = &event.service else { return false };
        self.services.iter().any(|name| service.namespace == name.namespace && service.name == name.name)
    }

    fn is_drop_at_backend(&self, event: &FlowEvent) -> bool {
        (event.kind == "dropped" || event.is_reported())
            && event.service.is_none()
            && self.backends.contains(&(backend(&event.server), event.server_port))
    }

    fn add_backend(&mut self, server: &Peer, port: u16) {
        if self.backends.len() >= MAX_BACKENDS {
            self.backends.clear();
        }
        self.backends.extend([(server.address.clone(), port), (backend(server), port)]);
    }

    /// Remembers the backend of an event, if that belongs to one of the Services.
    pub(super) fn learn(&mut self, event: &FlowEvent) {
        if self.has_service(event) {
            self.add_backend(&event.server, event.server_port);
        }
    }

    /// Where the EndpointSlices of the Services are.
    pub(super) fn slices(&self) -> Vec<(Collection, ListOptions)> {
        let of = |ObjectName { namespace, name }: &ObjectName| {
            let slices =
                Collection::of("discovery.k8s.io", "v1", "endpointslices").within(namespace.as_str());
            (slices, ListOptions::labels(format!("{SERVICE_NAME}={name}")))
        };
        self.services.iter().map(of).collect()
    }

    /// Remembers the backends in one of these.
    pub(super) fn add_slice(&mut self, slice: &Object) {
        let EndpointSlice { endpoints, ports, .. } = EndpointSlice::decode(slice);
        for endpoint in endpoints {
            let address = endpoint.addresses.first().map(Text::to_string).unwrap_or_default();
            let (namespace, pod) = (slice.meta().namespace.to_string(), endpoint.target.name.to_string());
            let server = Peer { address, namespace, pod, ..Peer::default() };
            for port in ports.iter().filter_map(Port::number) {
                self.add_backend(&server, port);
            }
        }
    }

    /// Why no event can match a name of `--pod`, for each such name: a wrong one looks like a pod without traffic.
    pub(super) fn explain_pods(&self, pods: &Pods) -> Vec<String> {
        if pods.is_empty() {
            return Vec::new();
        }
        let explain = |ObjectName { namespace, name }: &ObjectName| {
            let found: Vec<&Pod> = pods.called(namespace, name).collect();
            if found.is_empty() {
                Some(format!(
                    "there is no pod {namespace}/{name}, and no workload with that name has a pod; \
                     list the pods with `kubectl get pods -n {namespace}`"
                ))
            } else if found.iter().all(|pod| pod.addresses.is_empty()) {
                Some(format!(
                    "{namespace}/{name} has no address of its own; if it uses the host's network, its connections are shown as those of the node"
                ))
            } else {
                None
            }
        };
        self.pods.iter().filter_map(explain).collect()
    }

    /// The Services and namespaces that must exist for an event to match, each with its kind and name.
    pub(super) fn objects(&self) -> Vec<(String, Target)> {
        let services = self.services.iter().map(|ObjectName { namespace, name }| {
            (format!("Service {namespace}/{name}"), Collection::core("services").item(namespace, name))
        });
        let all = Collection::core("namespaces");
        let namespaces =
            self.namespaces.iter().map(|name| (format!("namespace {name}"), all.object(name.as_str())));
        services.chain(namespaces).collect()
    }
}

/// Whether one of the values matches; also if there are none.
fn matches_any<T>(values: &[T], matches: impl FnMut(&T) -> bool) -> bool {
    values.is_empty() || values.iter().any(matches)
}

fn is_pod_of(side: &Peer, name: &ObjectName) -> bool {
    side.namespace == name.namespace && (side.pod == name.name || side.workload == name.name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;
    use skep_reports::ServiceName;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        filter: Filter,
    }

    /// The filter of a command line, if the namespace of the context is `shop`.
    fn try_filter(arguments: &str) -> Result<Filter> {
        let words = std::iter::once("x").chain(arguments.split_whitespace());
        Line::try_parse_from(words)?.filter.complete("shop")
    }

    fn filter(arguments: &str) -> Filter {
        try_filter(arguments).unwrap()
    }

    /// Whether a command line shows an event.
    fn shows(arguments: &str, event: &FlowEvent) -> bool {
        filter(arguments).admits(event)
    }

    fn event(kind: &str) -> FlowEvent {
        let side = |pod: &str, workload: &str| Peer {
            namespace: "shop".into(),
            pod: pod.into(),
            workload: workload.into(),
            ..Peer::default()
        };
        FlowEvent {
            kind: kind.into(),
            client: side("web-1", "web"),
            server: side("api-1", "api"),
            service: Some(ServiceName { namespace: "front".into(), name: "api".into() }),
            ..FlowEvent::default()
        }
    }

    #[test]
    fn events_are_selected_by_either_side_and_by_service() {
        let opened = event("opened");
        for arguments in [
            "",
            "--pod shop/web-1",
            "--pod shop/api",
            "--pod a/b --pod shop/web",
            "--service front/api",
            "-n front",
            "--namespace shop --pod shop/web",
            "--pod web",
            "-n shop --pod api",
            "-n front --service api",
        ] {
            assert!(shows(arguments, &opened), "{arguments}");
        }
        for arguments in [
            "--pod front/web",
            "--pod shop/we",
            "--service shop/api",
            "-n other",
            "-n shop --pod a/b",
            "-n front --pod web",
            "--service api",
        ] {
            assert!(!shows(arguments, &opened), "{arguments}");
        }
    }

    #[test]
    fn drops_at_the_backends_of_a_service_are_selected() {
        let at = |kind, server_port| FlowEvent { service: None, server_port, ..event(kind) };
        let [mut by_event, mut by_slice] = [(); 2].map(|()| filter("--service front/api"));
        assert!(!by_event.admits(&at("dropped", 80)));
        by_event.learn(&FlowEvent { server_port: 80, ..event("failed") });
        by_event.learn(&at("failed", 81));
        let slice = serde_json::json!({"metadata": {"namespace": "shop"}, "ports": [{"port": 80}],
            "endpoints": [{"addresses": ["10.0.0.1"], "targetRef": {"name": "api-1"}}]});
        by_slice.add_slice(&Object::from_wire(slice).unwrap());
        for filter in [by_event, by_slice] {
            let events = [at("dropped", 80), at("dropped", 81), at("opened", 80)];
            assert_eq!(events.map(|event| filter.admits(&event)), [true, false, false]);
        }
    }

    #[test]
    fn drops_and_dns_are_selected_by_kind() {
        let shown = |arguments: &str| {
            let kinds = ["opened", "failed", "closed", "dropped", "dns", "omitted"];
            kinds.into_iter().filter(|kind| shows(arguments, &event(kind))).collect::<Vec<_>>()
        };
        assert_eq!(shown("").len(), 6);
        assert_eq!(shown("--drops"), ["dropped", "omitted"]);
        assert_eq!(shown("--dns"), ["dns", "omitted"]);
        assert_eq!(shown("--drops --dns"), ["dropped", "dns", "omitted"]);
        assert_eq!(shown("--drops -n other"), ["omitted"]);
    }

    #[test]
    fn incomplete_names_are_refused() {
        for name in ["/web", "shop/", "a/b/c", ""] {
            assert!(name.parse::<ObjectName>().is_err(), "{name}");
        }
    }

    #[test]
    fn names_need_a_namespace_if_there_are_several() {
        let error = try_filter("-n shop -n front --service api").unwrap_err().to_string();
        assert_eq!(error, "api may be in any of the namespaces: write shop/api or front/api");
        assert!(try_filter("-n shop -n front --service front/api").is_ok());
    }

    #[test]
    fn names_without_events_are_explained() {
        let mut pods = Pods::default();
        let explain = |arguments: &str, pods: &Pods| filter(arguments).explain_pods(pods);
        assert_eq!(explain("--pod shop/wbe", &pods), [""; 0], "the user may not list pods");
        for (name, workload, addresses) in
            [("web-1", "web", vec!["10.0.0.1".to_owned()]), ("exporter-1", "exporter", vec![])]
        {
            let (name, workload) = (name.to_owned(), workload.to_owned());
            pods.put(Pod { namespace: "shop".to_owned(), name, workload, addresses, ..Pod::default() });
        }
        assert_eq!(explain("--pod shop/web --pod shop/web-1 -n other", &pods), [""; 0]);
        let found = explain("--pod shop/web --pod shop/we --pod other/web --pod shop/exporter", &pods);
        let begins: Vec<&str> = found.iter().filter_map(|why| why.split(';').next()).collect();
        let expected = [
            "there is no pod shop/we, and no workload with that name has a pod",
            "there is no pod other/web, and no workload with that name has a pod",
            "shop/exporter has no address of its own",
        ];
        assert_eq!(begins, expected);
    }

    #[test]
    fn services_and_namespaces_are_looked_up() {
        let objects = filter("--service shop/api -n front --pod shop/web").objects();
        let objects: Vec<(&str, String)> =
            objects.iter().map(|(name, at)| (name.as_str(), at.path())).collect();
        let expected = [
            ("Service shop/api", "/api/v1/namespaces/shop/services/api".to_owned()),
            ("namespace front", "/api/v1/namespaces/front".to_owned()),
        ];
        assert_eq!(objects, expected);
    }
}
