//! What EndpointSlices and Endpoints have in common: their labels, and the ports and addresses of pods. Pure: no clock or I/O.

use serde_json::{Map, Value, json};
use skep_object::well_known;
use skep_views::service::{Port, TargetPort};
use skep_views::{PodObject, ServiceObject};
use std::net::IpAddr;

const HEADLESS: &str = "service.kubernetes.io/headless";
const NOT_COPIED_LABELS: &[&str] = &[well_known::SERVICE_NAME, well_known::SLICE_MANAGED_BY, HEADLESS];

/// The Service's labels that are copied to its endpoint objects.
pub(crate) fn endpoint_labels(service: &ServiceObject) -> Map<String, Value> {
    let own = service.meta().labels.iter().filter(|(key, _)| !NOT_COPIED_LABELS.contains(&&***key));
    let mut out: Map<String, Value> = own.map(|(key, value)| (key.to_string(), (**value).into())).collect();
    if service.headless() {
        out.insert(HEADLESS.into(), "".into());
    }
    out
}

/// The hostname of a pod that has its own DNS name below the Service's.
pub(crate) fn hostname<'p>(service: &ServiceObject, pod: &'p PodObject) -> Option<&'p str> {
    let spec = &pod.spec;
    let named = !spec.hostname.is_empty() && spec.subdomain == *service.meta().name;
    named.then_some(spec.hostname.as_str())
}

/// The Service's ports as ports of the pod; without those that the pod does not have.
pub(crate) fn ports_of(service: &ServiceObject, pod: &PodObject) -> Vec<Value> {
    let endpoint_port = |port: &Port| {
        let number = target(port, pod)?;
        let mut out = json!({"name": port.name, "port": number, "protocol": protocol(port)});
        if let Some(app) = &port.app_protocol {
            out["appProtocol"] = app.as_str().into();
        }
        Some(out)
    };
    service.spec.ports.iter().filter_map(endpoint_port).collect()
}

/// The numbers in [`ports_of`], which alone differ between the pods of a Service.
pub(crate) fn port_numbers(service: &ServiceObject, pod: &PodObject) -> Vec<Option<u16>> {
    service.spec.ports.iter().map(|port| target(port, pod)).collect()
}

fn protocol(port: &Port) -> &str {
    port.protocol.as_deref().unwrap_or_default()
}

/// The number of a target port, which may be the name of a container port.
fn target(port: &Port, pod: &PodObject) -> Option<u16> {
    match &port.target_port {
        None | Some(TargetPort::Number(0)) => Some(port.number().unwrap_or_default()),
        Some(TargetPort::Number(number)) => u16::try_from(*number).ok(),
        Some(TargetPort::Name(name)) => pod
            .long_running()
            .flat_map(|c| &c.ports)
            .find(|p| p.name == *name && p.protocol == protocol(port))
            .map(|p| p.container_port),
    }
}

/// The pod's addresses of a family (`IPv4` or `IPv6`).
pub(crate) fn addresses<'p>(pod: &'p PodObject, family: &str) -> Vec<&'p str> {
    let of_family = |text: &str| match text.parse::<IpAddr>() {
        Ok(IpAddr::V4(_)) => family == "IPv4",
        Ok(IpAddr::V6(_)) => family == "IPv6",
        Err(_) => false,
    };
    let status = &pod.status;
    let all = status.pod_ips.iter().map(|ip| ip.ip.as_str());
    let mut out: Vec<&str> = all.filter(|ip| of_family(ip)).collect();
    if out.is_empty() && of_family(&status.pod_ip) {
        out.push(&status.pod_ip);
    }
    out
}

/// The `targetRef` of an endpoint.
pub(crate) fn target_ref(pod: &PodObject) -> Value {
    let meta = pod.meta();
    json!({"kind": "Pod", "namespace": meta.namespace, "name": meta.name, "uid": meta.uid})
}
