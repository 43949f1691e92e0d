//! Computes the allocations of a Service from its old and new version and the allocated addresses and ports.

use super::ports::PortRange;
use super::{Pools, ServiceRange};
use serde_json::{Value, json};
use skep_kinds::service::families;
use skep_object::FieldError;
use skep_views::{FromTree as _, Text, views};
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

views! {
    struct Service {
        spec: Spec = "spec",
    }

    struct Spec {
        /// Empty for `ClusterIP`.
        kind: Text = "type",
        cluster_ip: String = "clusterIP",
        cluster_ips: Box<[String]> = "clusterIPs",
        families: Box<[String]> = "ipFamilies",
        ports: Box<[Port]> = "ports",
        allocates_ports: Option<bool> = "allocateLoadBalancerNodePorts",
        external_policy: Text = "externalTrafficPolicy",
        health_port: i64 = "healthCheckNodePort",
    }

    struct Port {
        protocol: Text = "protocol",
        port: i64 = "port",
        node_port: i64 = "nodePort",
    }
}

impl Spec {
    fn of(service: &Value) -> Self {
        Service::from_tree(service).spec
    }

    fn needs_ip(&self) -> bool {
        self.kind != "ExternalName"
    }

    fn may_have_ports(&self) -> bool {
        matches!(&*self.kind, "NodePort" | "LoadBalancer")
    }

    fn needs_ports(&self) -> bool {
        self.kind == "NodePort" || (self.kind == "LoadBalancer" && self.allocates_ports != Some(false))
    }

    fn needs_health_port(&self) -> bool {
        self.kind == "LoadBalancer" && self.external_policy == "Local"
    }

    /// The ClusterIPs, which may be `None`; empty for an ExternalName.
    fn addresses(&self) -> &[String] {
        match &*self.cluster_ips {
            _ if !self.needs_ip() => &[],
            // Services stored before `clusterIPs` existed have only `clusterIP`.
            [] if !self.cluster_ip.is_empty() => std::slice::from_ref(&self.cluster_ip),
            all => all,
        }
    }
}

/// The allocations of a stored Service.
pub(super) fn allocations_of(service: &Value) -> Vec<Claim> {
    let (spec, mut all) = (Spec::of(service), BTreeSet::new());
    all.extend(spec.addresses().iter().filter_map(|ip| ip.parse().ok().map(Claim::Ip)));
    let numbers = spec.ports.iter().map(|port| port.node_port).chain([spec.health_port]);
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
    if !Spec::of(new).needs_ip() {
        return;
    }
    let wrong = families(new, old, &pools.families);
    if !wrong.is_empty() {
        errors.extend(wrong);
        return;
    }
    // `families` has changed the spec.
    let (spec, old) = (Spec::of(new), old.map(Spec::of).unwrap_or_default());
    let (was, mut ips) = (old.addresses(), spec.addresses().to_vec());
    // Headless Services get no address; validation checks updates that change this.
    if ips.first().is_some_and(|ip| ip == "None") || was.first().is_some_and(|ip| ip == "None") {
        return;
    }
    for (i, family) in spec.families.iter().enumerate() {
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
    let spec = Spec::of(new);
    // Validation rejects node ports of other types.
    if !spec.may_have_ports() {
        return;
    }
    // Ports of one number and several protocols share a node port.
    let mut by_port: Vec<(i64, i64)> = Vec::new();
    for (i, &Port { port, node_port: mut explicit, .. }) in spec.ports.iter().enumerate() {
        if explicit == 0 {
            if !spec.needs_ports() {
                continue;
            }
            let requested = spec.ports.iter().filter(|p| p.port == port).map(|p| p.node_port);
            let shared = by_port.iter().find(|(p, _)| *p == port).map(|(_, n)| *n);
            explicit = shared.or_else(|| requested.into_iter().find(|n| *n != 0)).unwrap_or(0);
        }
        match node_port(explicit, range, search) {
            Ok(given) => {
                by_port.push((port, given.into()));
                new["spec"]["ports"][i]["nodePort"] = given.into();
                search.now.insert(Claim::Port(given));
            }
            Err(why) => {
                let path = format!("spec.ports[{i}].nodePort");
                errors.push(FieldError::invalid(path.as_str(), explicit.into(), why));
            }
        }
    }
    if !spec.needs_health_port() {
        return;
    }
    let explicit = spec.health_port;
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
    let (spec, mut seen) = (Spec::of(service), BTreeSet::new());
    let each = spec.ports.iter().map(|port| (&port.protocol, port.node_port));
    let mut given = each.filter(|(_, port)| *port != 0 && spec.may_have_ports());
    given.find(|port| !seen.insert(*port)).map(|(protocol, port)| format!("{{{protocol} {port}}}"))
}
