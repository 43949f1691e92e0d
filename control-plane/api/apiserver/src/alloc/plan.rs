//! Computes the allocations of a Service from its old and new version and the allocated addresses and ports.

use super::ports::PortRange;
use super::{Pools, ServiceRange};
use serde_json::{Value, json};
use skep_kinds::service::families;
use skep_object::FieldError;
use skep_object::json::text as text_of;
use std::collections::BTreeSet;
use std::net::IpAddr;

/// An address or port that only one Service at a time can hold.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Claim {
    /// A cluster IP.
    Ip(IpAddr),
    /// A node port.
    Port(u16),
}

/// Allocations and releases of a write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// To be allocated; free at the time of the check.
    pub claim: Vec<Claim>,
    /// To be released.
    pub release: Vec<Claim>,
}

fn text<'a>(service: &'a Value, key: &str) -> &'a str {
    service.get("spec").map(|spec| text_of(spec, key)).unwrap_or_default()
}

fn ports(service: &Value) -> &[Value] {
    service.pointer("/spec/ports").and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

fn number(tree: &Value, key: &str) -> i64 {
    tree.get(key).and_then(Value::as_i64).unwrap_or(0)
}

fn kind(service: &Value) -> &str {
    match text(service, "type") {
        "" => "ClusterIP",
        other => other,
    }
}

fn needs_ip(service: &Value) -> bool {
    kind(service) != "ExternalName"
}

fn may_have_ports(service: &Value) -> bool {
    matches!(kind(service), "NodePort" | "LoadBalancer")
}

fn needs_ports(service: &Value) -> bool {
    match kind(service) {
        "NodePort" => true,
        "LoadBalancer" => {
            service.pointer("/spec/allocateLoadBalancerNodePorts").and_then(Value::as_bool).unwrap_or(true)
        }
        _ => false,
    }
}

fn needs_health_port(service: &Value) -> bool {
    kind(service) == "LoadBalancer" && text(service, "externalTrafficPolicy") == "Local"
}

/// The ClusterIPs of a Service, which may be `None`; empty for an ExternalName.
fn addresses_of(service: &Value) -> Vec<&str> {
    if !needs_ip(service) {
        return Vec::new();
    }
    let list = service.pointer("/spec/clusterIPs").and_then(Value::as_array);
    let ips: Vec<&str> = list.into_iter().flatten().filter_map(Value::as_str).collect();
    // Services stored before `clusterIPs` existed have only `clusterIP`.
    if ips.is_empty() {
        Some(text(service, "clusterIP")).filter(|ip| !ip.is_empty()).into_iter().collect()
    } else {
        ips
    }
}

/// The allocations of a stored Service.
pub(super) fn allocations_of(service: &Value) -> Vec<Claim> {
    let mut all = BTreeSet::new();
    all.extend(addresses_of(service).into_iter().filter_map(|ip| ip.parse().ok().map(Claim::Ip)));
    let spec = service.get("spec").unwrap_or(&Value::Null);
    let numbers = ports(service).iter().map(|p| number(p, "nodePort"));
    let numbers = numbers.chain([number(spec, "healthCheckNodePort")]);
    all.extend(numbers.filter_map(|p| u16::try_from(p).ok()).filter(|p| *p > 0).map(Claim::Port));
    all.into_iter().collect()
}

/// Sets IP families, addresses and node ports of a prepared Service, and returns what to allocate and release. `seed` selects
/// where the search for a free address or port starts.
pub fn plan(
    new: &mut Value,
    old: Option<&Value>,
    pools: &Pools,
    node_ports: &PortRange,
    seed: u64,
    taken: impl Fn(&Claim) -> bool,
) -> Result<Plan, Vec<FieldError>> {
    if !new.get("spec").is_some_and(Value::is_object) {
        return Ok(Plan { claim: Vec::new(), release: old.map(allocations_of).unwrap_or_default() });
    }
    let had: BTreeSet<Claim> = old.map(allocations_of).unwrap_or_default().into_iter().collect();
    let mut search = Search { had: &had, now: BTreeSet::new(), taken: &taken, seed };
    let mut errors = Vec::new();
    addresses(new, old, pools, &mut search, &mut errors);
    node_port_numbers(new, node_ports, &mut search, &mut errors);
    if !errors.is_empty() {
        return Err(errors);
    }
    Ok(Plan {
        claim: search.now.difference(&had).cloned().collect(),
        release: had.difference(&search.now).cloned().collect(),
    })
}

fn port_list(service: &mut Value) -> &mut [Value] {
    service.pointer_mut("/spec/ports").and_then(Value::as_array_mut).map_or(&mut [], Vec::as_mut_slice)
}

struct Search<'a> {
    /// Allocations before the write.
    had: &'a BTreeSet<Claim>,
    /// Allocations after the write.
    now: BTreeSet<Claim>,
    taken: &'a dyn Fn(&Claim) -> bool,
    seed: u64,
}

impl Search<'_> {
    fn free(&self, claim: &Claim) -> bool {
        self.had.contains(claim) || !(self.taken)(claim)
    }

    /// As [`Search::any`], but from the [`low_band`] only if no other is free.
    fn dynamic(&self, count: u64, nth: impl Fn(u64) -> Claim) -> Option<Claim> {
        let low = low_band(count);
        self.any(count - low, |n| nth(low + n)).or_else(|| self.any(low, &nth))
    }

    /// The first of `count` candidates, from a random start, that is free and not yet used by the Service.
    fn any(&self, count: u64, nth: impl Fn(u64) -> Claim) -> Option<Claim> {
        let start = if count == 0 { return None } else { self.seed % count };
        // `start + i` may overflow 64 bits.
        (0..count)
            .map(|i| nth(if i < count - start { start + i } else { i - (count - start) }))
            .find(|c| !self.now.contains(c) && !(self.taken)(c))
    }
}

/// Size of the lower band of a range, which is reserved for static allocation and used last for dynamic ones (KEP-3070). For node ports
/// it is twice as large as that of KEP-3668.
fn low_band(size: u64) -> u64 {
    (size / 16).clamp(16, 256).min(size)
}

fn addresses(
    new: &mut Value,
    old: Option<&Value>,
    pools: &Pools,
    search: &mut Search<'_>,
    errors: &mut Vec<FieldError>,
) {
    if !needs_ip(new) {
        return;
    }
    let wrong = families(new, old, &pools.families);
    if !wrong.is_empty() {
        errors.extend(wrong);
        return;
    }
    let was: Vec<String> = old.map(addresses_of).unwrap_or_default().into_iter().map(str::to_owned).collect();
    let mut ips: Vec<String> = addresses_of(new).into_iter().map(str::to_owned).collect();
    // Headless Services get no address; validation checks updates that change this.
    if ips.first().is_some_and(|ip| ip == "None") || was.first().is_some_and(|ip| ip == "None") {
        return;
    }
    let list = new.pointer("/spec/ipFamilies").and_then(Value::as_array);
    let families: Vec<String> =
        list.into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect();
    for (i, family) in families.iter().enumerate() {
        if ips.len() <= i {
            ips.push(String::new());
        }
        // An allocated address stays; validation rejects changes.
        if was.get(i).is_some_and(|was| *was == ips[i]) {
            search.now.extend(ips[i].parse().ok().map(Claim::Ip));
            continue;
        }
        if was.get(i).is_some_and(|was| !was.is_empty()) && !ips[i].is_empty() {
            continue;
        }
        let given = if pools.families.contains(&family.as_str()) {
            allocate_ip(&ips, i, &pools.of(family), search)
        } else {
            Err(FieldError::invalid(
                format!("spec.ipFamilies[{i}]").as_str(),
                family.as_str().into(),
                "not configured on this cluster",
            ))
        };
        match given {
            Ok(ip) => {
                search.now.insert(Claim::Ip(ip));
                if ips[i].is_empty() {
                    ips[i] = ip.to_string();
                }
            }
            Err(error) => {
                errors.push(error);
                return;
            }
        }
    }
    let spec = &mut new["spec"];
    if let Some(first) = ips.first() {
        spec["clusterIP"] = first.as_str().into();
    }
    spec["clusterIPs"] = json!(ips);
}

/// The requested address at `i`, if it is free; a free address of the first CIDR that has one if none is requested.
fn allocate_ip(
    ips: &[String],
    i: usize,
    cidrs: &[ServiceRange],
    search: &Search<'_>,
) -> Result<IpAddr, FieldError> {
    let refuse = |why: String| FieldError::invalid("spec.clusterIPs", json!(ips), why);
    let explicit = ips[i].as_str();
    if explicit.is_empty() {
        let any = |cidr: &ServiceRange| search.dynamic(cidr.size(), |n| Claim::Ip(cidr.nth(n)));
        return match cidrs.iter().find_map(any) {
            Some(Claim::Ip(ip)) => Ok(ip),
            _ => Err(refuse("failed to allocate a serviceIP: range is full".into())),
        };
    }
    let why = match explicit.parse::<IpAddr>() {
        Ok(ip) if !cidrs.iter().any(|cidr| cidr.contains(ip)) => {
            "the provided network does not match the current range"
        }
        Ok(ip) if !search.free(&Claim::Ip(ip)) => "provided IP is already allocated",
        Ok(ip) => return Ok(ip),
        Err(_) => "it is not a valid IP address",
    };
    Err(refuse(format!("failed to allocate IP {explicit}: {why}")))
}

/// The requested node port, if it is free; any free one if none is requested (0).
fn node_port(explicit: i64, range: &PortRange, search: &Search<'_>) -> Result<u16, String> {
    if explicit == 0 {
        return match search.dynamic(range.count(), |n| Claim::Port(range.nth(n))) {
            Some(Claim::Port(port)) => Ok(port),
            _ => Err("failed to allocate a nodePort: range is full".into()),
        };
    }
    // A Service keeps its ports if the range is changed.
    let kept = u16::try_from(explicit).ok().filter(|port| search.had.contains(&Claim::Port(*port)));
    let port = kept.map_or_else(|| range.check(explicit), Ok)?;
    if search.free(&Claim::Port(port)) { Ok(port) } else { Err("provided port is already allocated".into()) }
}

fn node_port_numbers(
    new: &mut Value,
    range: &PortRange,
    search: &mut Search<'_>,
    errors: &mut Vec<FieldError>,
) {
    // Validation rejects node ports of other types.
    if !may_have_ports(new) {
        return;
    }
    let needed = needs_ports(new);
    // Ports of one number and several protocols share a node port.
    let mut by_port: Vec<(i64, i64)> = Vec::new();
    for i in 0..ports(new).len() {
        let port = &ports(new)[i];
        let (port, mut explicit) = (number(port, "port"), number(port, "nodePort"));
        if explicit == 0 {
            if !needed {
                continue;
            }
            let requested =
                ports(new).iter().filter(|p| number(p, "port") == port).map(|p| number(p, "nodePort"));
            let shared = by_port.iter().find(|(p, _)| *p == port).map(|(_, n)| *n);
            explicit = shared.or_else(|| requested.into_iter().find(|n| *n != 0)).unwrap_or(0);
        }
        match node_port(explicit, range, search) {
            Ok(given) => {
                by_port.push((port, given.into()));
                port_list(new)[i]["nodePort"] = given.into();
                search.now.insert(Claim::Port(given));
            }
            Err(why) => {
                let path = format!("spec.ports[{i}].nodePort");
                errors.push(FieldError::invalid(path.as_str(), explicit.into(), why));
            }
        }
    }
    if !needs_health_port(new) {
        return;
    }
    let explicit = number(&new["spec"], "healthCheckNodePort");
    let given =
        node_port(explicit, range, search).and_then(|port| match search.now.contains(&Claim::Port(port)) {
            true => Err("provided port is already allocated".into()),
            false => Ok(port),
        });
    match given {
        Ok(port) => {
            new["spec"]["healthCheckNodePort"] = port.into();
            search.now.insert(Claim::Port(port));
        }
        Err(why) => errors.push(FieldError::invalid("spec.healthCheckNodePort", explicit.into(), why)),
    }
}

/// A node port that is used twice with the same protocol, formatted as in upstream's message.
pub(super) fn duplicate_node_port(service: &Value) -> Option<String> {
    let mut seen = BTreeSet::new();
    let each = ports(service).iter().map(|port| (text_of(port, "protocol"), number(port, "nodePort")));
    let mut given = each.filter(|(_, port)| *port != 0 && may_have_ports(service));
    given.find(|port| !seen.insert(*port)).map(|(protocol, port)| format!("{{{protocol} {port}}}"))
}
