//! What the API says about the Service that a client connects to. Pure: no clock or I/O.

use super::arguments::Port;
use super::pod::PodView;
use skep_reports::{TraceService, TraceStep};
use skep_views::pod::ContainerPort;
use skep_views::{EndpointSlice, ServiceObject, SliceObject};
use std::net::IpAddr;

const STAGE: &str = "service";

/// An endpoint of a Service port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Endpoint {
    pub(super) address: IpAddr,
    pub(super) port: u16,
    pub(super) is_ready: bool,
    /// Whether it is ending, but still accepts connections. Such endpoints are used if none is ready.
    pub(super) still_serves: bool,
}

/// A port of a Service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ServicePort {
    pub(super) number: u16,
    name: String,
    protocol: String,
    /// Whether clients use this number at the endpoints, without translation.
    is_direct: bool,
    /// Its `targetPort`, if that is a name.
    target_name: Option<String>,
    node_port: Option<i32>,
}

/// A Service port with its endpoints.
#[derive(Clone, Debug)]
pub(super) struct ServiceView {
    pub(super) endpoints: Vec<Endpoint>,
    /// Whether the port has endpoints, and why not.
    pub(super) step: TraceStep,
    pub(super) versions: TraceService,
}

impl ServicePort {
    pub(super) fn all(service: &ServiceObject) -> Vec<Self> {
        let port = |port: &skep_views::service::Port| {
            Some(Self {
                number: port.number()?,
                name: port.name.to_string(),
                protocol: port.protocol().to_owned(),
                is_direct: false,
                target_name: port.target_name().map(str::to_owned),
                node_port: port.node_port,
            })
        };
        service.spec.ports.iter().filter_map(port).collect()
    }

    /// The numbers that the port has at the endpoints of an EndpointSlice.
    fn targets(&self, slice: &EndpointSlice) -> Vec<u16> {
        if self.is_direct {
            return vec![self.number];
        }
        let same = slice.ports.iter().filter(|one| one.name == *self.name && one.protocol() == self.protocol);
        same.filter_map(|one| one.number()).collect()
    }

    fn described(&self) -> String {
        described(&self.protocol, self.number, &self.name)
    }

    /// Whether the `targetPort` is a number, or a name that the pod declares for the same protocol.
    fn has_target_in(&self, pod: &PodView) -> bool {
        let Some(name) = &self.target_name else { return true };
        pod.ports.iter().any(|port| port.name == **name && protocol_of(port) == self.protocol)
    }
}

fn protocol_of(port: &ContainerPort) -> &str {
    port.protocol.non_empty().unwrap_or("TCP")
}

fn described(protocol: &str, number: u16, name: &str) -> String {
    let name = if name.is_empty() { String::new() } else { format!(" ({name})") };
    format!("{protocol} {number}{name}")
}

/// The ports that a pod declares, for a sentence.
fn declared_ports(pod: &PodView) -> String {
    let all = Vec::from_iter(
        pod.ports.iter().map(|port| described(protocol_of(port), port.container_port, &port.name)),
    );
    if all.is_empty() { "no ports".to_owned() } else { format!("only {}", all.join(", ")) }
}

/// The port of a Service that has this number at an address of the Service or of a node.
pub(super) fn reached_port(service: &ServiceObject, number: u16, protocol: &str) -> Option<ServicePort> {
    let is_node_port =
        |port: &ServicePort| port.node_port == Some(number.into()) && port.protocol == protocol;
    let own = find_port(service, &Port::Number(number), protocol).ok();
    own.or_else(|| ServicePort::all(service).into_iter().find(is_node_port))
}

/// The port of a Service that a client asks for, or the step that fails.
pub(super) fn find_port(
    service: &ServiceObject,
    port: &Port,
    protocol: &str,
) -> Result<ServicePort, Box<TraceStep>> {
    if let (true, Port::Number(number)) = (is_headless(service), port) {
        let (number, protocol) = (*number, protocol.to_owned());
        return Ok(ServicePort { number, protocol, is_direct: true, ..ServicePort::default() });
    }
    let all = ServicePort::all(service);
    let is_same = |one: &&ServicePort| {
        one.protocol == protocol
            && match port {
                Port::Number(number) => one.number == *number,
                Port::Name(name) => one.name == *name,
            }
    };
    if let Some(found) = all.iter().find(is_same) {
        return Ok(found.clone());
    }
    let (key, wanted) = (
        service.meta().key(),
        match port {
            Port::Number(number) => number.to_string(),
            Port::Name(name) => format!("with the name {name}"),
        },
    );
    let others: Vec<String> = all.iter().map(ServicePort::described).collect();
    let finding = format!("Service {key} has no {protocol} port {wanted}");
    let remedy = match others.as_slice() {
        [] => "add the port to the Service's spec".to_owned(),
        others => format!("connect to one of the Service's ports: {}", others.join(", ")),
    };
    Err(Box::new(TraceStep::fail(STAGE, finding, remedy)))
}

/// Whether the name of a Service resolves to its endpoints.
fn is_headless(service: &ServiceObject) -> bool {
    service.spec.cluster_ip == "None"
}

/// Whether a client with these addresses connects to a Service over IPv6. Without addresses, it can use all IP versions.
pub(super) fn uses_ipv6(service: &ServiceObject, client: &[IpAddr]) -> bool {
    let versions: Vec<bool> = service.spec.ip_families.iter().map(|family| family == "IPv6").collect();
    let is_usable = |is_ipv6: bool| client.is_empty() || client.iter().any(|ip| ip.is_ipv6() == is_ipv6);
    let usable = versions.iter().copied().find(|&is_ipv6| is_usable(is_ipv6));
    usable.or(versions.first().copied()).unwrap_or_default()
}

/// The virtual address of a Service; `None` for headless ones.
pub(super) fn cluster_ip(service: &ServiceObject, is_ipv6: bool) -> Option<IpAddr> {
    let mut ips = service.spec.cluster_ips.iter().filter_map(|ip| ip.parse::<IpAddr>().ok());
    ips.find(|ip| ip.is_ipv6() == is_ipv6)
}

/// The step for a Service that does not exist.
pub(super) fn missing(namespace: &str, name: &str) -> TraceStep {
    TraceStep::fail(
        STAGE,
        format!("there is no Service {namespace}/{name}"),
        format!("compare the name with `kubectl get services -n {namespace}`"),
    )
}

/// The endpoints of a Service port in these EndpointSlices, with addresses of one IP version. Absent conditions mean that an endpoint
/// is ready.
pub(super) fn endpoints(slices: &[SliceObject], port: &ServicePort, is_ipv6: bool) -> Vec<Endpoint> {
    let mut all = Vec::new();
    for slice in slices {
        let numbers = port.targets(slice);
        for endpoint in &slice.endpoints {
            let Some(address) = endpoint.ip().filter(|ip| ip.is_ipv6() == is_ipv6) else { continue };
            let (is_ready, still_serves) = (endpoint.is_ready(), endpoint.still_serves());
            all.extend(numbers.iter().map(|&port| Endpoint { address, port, is_ready, still_serves }));
        }
    }
    all
}

/// The step for a port that exists. `pods` are those that the Service selects; they are only needed if no endpoint is ready.
pub(super) fn explain(
    service: &ServiceObject,
    port: &ServicePort,
    endpoints: &[Endpoint],
    pods: &[PodView],
) -> TraceStep {
    let (key, name) = (service.meta().key(), port.described());
    let ready = endpoints.iter().filter(|endpoint| endpoint.is_ready).count();
    if ready > 0 {
        let rest = match endpoints.len() - ready {
            0 => String::new(),
            others => format!(", and {others} that are not"),
        };
        let ready =
            if ready == 1 { "1 ready endpoint".to_owned() } else { format!("{ready} ready endpoints") };
        let finding = if port.is_direct {
            format!("the name of Service {key} resolves to the addresses of {ready}{rest}")
        } else {
            format!("Service {key} has the port {name} with {ready}{rest}")
        };
        return TraceStep::pass(STAGE, finding);
    }
    if !is_headless(service) && endpoints.iter().any(|endpoint| endpoint.still_serves) {
        let finding = format!(
            "Service {key} has the port {name} with endpoints that are terminating but still serving"
        );
        return TraceStep::pass(STAGE, finding);
    }
    if !service.spec.has_selector() {
        return TraceStep::fail(
            STAGE,
            format!("Service {key} has no selector, and no ready endpoint for port {name}"),
            "create EndpointSlices for the Service, or add a selector",
        );
    }
    let (pods, without_target): (Vec<&PodView>, Vec<&PodView>) =
        pods.iter().partition(|pod| pod.has_ended || port.has_target_in(pod));
    if let (Some(target), Some(pod)) = (&port.target_name, without_target.first())
        && pods.iter().all(|pod| pod.has_ended)
    {
        let (protocol, declared, pod) = (&port.protocol, declared_ports(pod), pod.key());
        return TraceStep::fail(
            STAGE,
            format!(
                "Service {key} has the {protocol} targetPort {target:?}, but pod {pod} declares {declared}"
            ),
            "set targetPort to the server's port number, or give a port of the container that name",
        );
    }
    let Some(first) = pods.iter().find(|pod| pod.trouble.is_none()).or(pods.first()) else {
        let selector = service.spec.selector_text();
        return TraceStep::fail(
            STAGE,
            format!("Service {key} has no endpoints, since no pod has the labels {selector}"),
            "correct the selector of the Service or the labels of its pods",
        );
    };
    let pod = first.key();
    let Some(why) = &first.trouble else {
        return TraceStep::fail(
            STAGE,
            format!("Service {key} has no ready endpoint for port {name}, although pod {pod} is Ready"),
            "if that lasts longer than a few seconds, read the events of the Service",
        );
    };
    let more = match pods.len() - 1 {
        0 => String::new(),
        others => format!(", like {others} more"),
    };
    TraceStep::fail(
        STAGE,
        format!("Service {key} has no ready endpoint: pod {pod} is not Ready{more} ({why})"),
        first.advice(),
    )
}

/// The resource versions of a Service and its EndpointSlices.
pub(super) fn versions(service: &ServiceObject, slices: &[SliceObject]) -> TraceService {
    TraceService {
        namespace: service.meta().namespace.to_string(),
        name: service.meta().name.to_string(),
        version: service.object.revision(),
        slices: slices.iter().map(|slice| (slice.meta().name.to_string(), slice.object.revision())).collect(),
    }
}

/// What the agent of a node has not received yet: the names of changed objects. `current` are the versions of the API server.
pub(super) fn outdated(known: Option<&TraceService>, current: &TraceService) -> Vec<String> {
    let service = known.is_none_or(|known| known.version < current.version).then(|| "the Service".to_owned());
    let slices = current.slices.iter().filter(|(name, version)| {
        known.is_some_and(|known| known.slices.get(*name).is_none_or(|known| known < *version))
    });
    service.into_iter().chain(slices.map(|(name, _)| format!("EndpointSlice {name}"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use skep_reports::TraceOutcome;
    use skep_views::endpoints::Conditions;
    use skep_views::{Decoded, FromTree as _, PodDetails, View};

    fn decoded<V: View>(tree: Value) -> Decoded<V> {
        serde_json::from_value(tree).unwrap()
    }

    fn service() -> ServiceObject {
        decoded(service_tree())
    }

    fn service_tree() -> Value {
        json!({
            "metadata": {"namespace": "shop", "name": "web"},
            "spec": {"selector": {"app": "web"}, "ports": [{"name": "http", "port": 80}, {"name": "dns", "port": 53, "protocol": "UDP"}]},
        })
    }

    fn http() -> ServicePort {
        find_port(&service(), &Port::Number(80), "TCP").unwrap()
    }

    fn slice(ready: Value) -> SliceObject {
        decoded(json!({
            "ports": [{"name": "http", "port": 8080}, {"name": "dns", "port": 53, "protocol": "UDP"}],
            "endpoints": [{"addresses": ["10.244.0.5"], "conditions": {"ready": ready},
                "targetRef": {"kind": "Pod", "namespace": "shop", "name": "web-0"}}],
        }))
    }

    #[test]
    fn ports_are_found_by_number_name_and_protocol() {
        assert_eq!(find_port(&service(), &Port::Name("dns".into()), "UDP").unwrap().number, 53);
        let step = find_port(&service(), &Port::Number(81), "TCP").unwrap_err();
        assert_eq!(step.finding, "Service shop/web has no TCP port 81");
        assert!(step.remedy.ends_with("TCP 80 (http), UDP 53 (dns)"), "{step:?}");
        assert!(find_port(&service(), &Port::Number(80), "UDP").is_err());
    }

    #[test]
    fn endpoints_are_those_of_the_port() {
        let found = endpoints(&[slice(json!(true)), slice(json!(false)), slice(Value::Null)], &http(), false);
        let ready: Vec<bool> = found.iter().map(|endpoint| endpoint.is_ready).collect();
        assert_eq!(ready, [true, false, true]);
        assert_eq!((found[0].port, found[0].address), (8080, IpAddr::from([10, 244, 0, 5])));
        let step = explain(&service(), &http(), &found, &[]);
        assert_eq!(step.outcome, TraceOutcome::Pass);
        assert!(step.finding.ends_with("2 ready endpoints, and 1 that are not"), "{step:?}");
        assert!(endpoints(&[slice(json!(true))], &http(), true).is_empty(), "the client uses IPv6");
    }

    #[test]
    fn ending_endpoints_count_if_none_is_ready() {
        let mut ending = slice(json!(false));
        ending.endpoints[0].conditions =
            Conditions { ready: Some(false), serving: Some(true), terminating: true };
        let found = endpoints(&[ending], &http(), false);
        assert_eq!(explain(&service(), &http(), &found, &[]).outcome, TraceOutcome::Pass);
    }

    #[test]
    fn headless_services_have_any_port() {
        let mut headless = service_tree();
        headless["spec"]["clusterIP"] = "None".into();
        headless["spec"]["clusterIPs"] = json!(["None"]);
        let headless = decoded(headless);
        let port = find_port(&headless, &Port::Number(9000), "TCP").unwrap();
        assert_eq!(endpoints(&[slice(json!(true))], &port, false)[0].port, 9000);
        let named = find_port(&headless, &Port::Name("http".into()), "TCP").unwrap();
        assert_eq!(endpoints(&[slice(json!(true))], &named, false)[0].port, 8080);
        assert_eq!(cluster_ip(&headless, false), None);
    }

    #[test]
    fn ip_version_is_one_of_client_and_service() {
        let mut dual = service_tree();
        dual["spec"]["ipFamilies"] = json!(["IPv6", "IPv4"]);
        dual["spec"]["clusterIPs"] = json!(["fd00::a", "10.96.0.10"]);
        let dual = decoded(dual);
        let v4 = IpAddr::from([10, 244, 0, 9]);
        assert!(uses_ipv6(&dual, &[]) && !uses_ipv6(&dual, &[v4]) && !uses_ipv6(&service(), &[v4]));
        assert_eq!(cluster_ip(&dual, false), Some(IpAddr::from([10, 96, 0, 10])));
    }

    #[test]
    fn services_without_ready_endpoints_are_explained_by_their_pods() {
        let pod = |trouble: Option<&str>| PodView {
            namespace: "shop".into(),
            name: "web-0".into(),
            trouble: trouble.map(str::to_owned),
            ..PodView::default()
        };
        for (pods, cause) in [
            (vec![], "no pod has the labels app=web"),
            (vec![pod(Some("it crashes"))], "pod shop/web-0 is not Ready (it crashes)"),
            (vec![pod(Some("it crashes")); 3], "is not Ready, like 2 more (it crashes)"),
            (vec![pod(Some("it crashes")), pod(None)], "although pod shop/web-0 is Ready"),
        ] {
            let step = explain(&service(), &http(), &[], &pods);
            assert!(step.outcome == TraceOutcome::Fail && step.finding.contains(cause), "{step:?}");
        }
        let mut manual = service_tree();
        manual["spec"]["selector"].take();
        assert!(explain(&decoded(manual), &http(), &[], &[]).finding.contains("no selector"));
    }

    #[test]
    fn changes_that_the_agent_lacks_are_named() {
        fn object<V: View>(name: &str, version: u64) -> Decoded<V> {
            decoded(
                json!({"metadata": {"namespace": "shop", "name": name, "resourceVersion": version.to_string()}}),
            )
        }
        let known = versions(&object("web", 5), &[object("web-a", 7)]);
        let missing = |service, slices: &[SliceObject]| {
            outdated(Some(&known), &versions(&object("web", service), slices))
        };
        assert_eq!(missing(5, &[object("web-a", 7)]), Vec::<String>::new());
        assert_eq!(missing(4, &[object("web-a", 6)]), Vec::<String>::new(), "it is ahead");
        let expected = ["the Service", "EndpointSlice web-a", "EndpointSlice web-b"];
        assert_eq!(missing(6, &[object("web-a", 8), object("web-b", 8)]), expected);
        assert_eq!(outdated(None, &known), ["the Service"]);
    }

    #[test]
    fn an_undeclared_target_port_is_named_with_the_declared_ports() {
        let mut service = service_tree();
        service["spec"]["ports"][0] = json!({"port": 80, "targetPort": "web", "nodePort": 30080});
        let service = decoded(service);
        let port = reached_port(&service, 30080, "TCP").unwrap();
        assert_eq!(reached_port(&service, 30080, "UDP"), None);
        let pod = |spec: &Value| {
            let tree = json!({"metadata": {"namespace": "shop", "name": "a"}, "spec": spec});
            PodView::read(&PodDetails::from_tree(&tree))
        };
        let finding = |pods: &[PodView]| explain(&service, &port, &[], pods).finding;
        let others = json!([{"containerPort": 81}, {"name": "web", "containerPort": 82, "protocol": "UDP"}]);
        let wrong = pod(&json!({"containers": [{"ports": others}]}));
        let mut init = json!({"initContainers": [{"ports": [{"name": "web", "containerPort": 83}]}]});
        assert!(finding(&[pod(&init)]).ends_with("declares no ports"));
        init["initContainers"][0]["restartPolicy"] = "Always".into();
        assert_eq!(
            finding(&[wrong.clone(), PodView { has_ended: true, ..pod(&init) }]),
            "Service shop/web has the TCP targetPort \"web\", but pod shop/a declares only TCP 81, UDP 82 (web)"
        );
        let rollout = finding(&[PodView { trouble: None, ..wrong }, pod(&init)]);
        assert!(rollout.ends_with("is not Ready (its phase is Pending)"), "{rollout}");
    }
}
