//! Turns the address pools, announcements and BGP peers of MetalLB and Cilium into AddressPools and BGPPeers; pure.
//!
//! Both choose what they announce by selectors, where Skep has one choice for each pool. A selector is therefore evaluated for the present
//! objects, and whatever the result cannot express is reported.

mod cilium;
mod metallb;
#[cfg(test)]
mod tests;

use crate::Report;
use crate::add_ons::is_among;
use crate::report::name_of;
use crate::views::SourceObject;
use serde::Serialize;
use serde_json::{Value, json};
use skep_base::cidr;
use skep_object::json::list;
use skep_object::{FieldError, LabelSelector, well_known::HOSTNAME};
use skep_pools::{
    BgpPeer, GROUP, PASSWORDS_NAME, PASSWORDS_NAMESPACE, POOL_MANAGER, POOLS_ONLY, Pool, Range, VERSION,
};
use skep_views::service::ServiceSpec;
use skep_views::{FromTree, Secret, Service, WithTree};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The kinds that are translated.
pub(crate) const KINDS: &str = "IPAddressPool L2Advertisement BGPAdvertisement Community CiliumLoadBalancerIPPool CiliumL2AnnouncementPolicy \
                                CiliumBGPClusterConfig CiliumBGPPeerConfig CiliumBGPAdvertisement";

/// The password in a Secret for a BGP peer, in base64.
fn password(secret: &SourceObject) -> Option<String> {
    secret.read::<Secret>().data.get("password").map(str::to_owned)
}

/// Whether the translation needs an object.
pub(crate) fn needs(object: &SourceObject) -> bool {
    match &*object.kind {
        "Namespace" | "Node" | "AddressPool" | "BGPPeer" => true,
        "Service" => {
            let spec: ServiceSpec = object.spec();
            spec.kind == "LoadBalancer" || !spec.external_ips.is_empty()
        }
        "Secret" => password(object).is_some() || object.name() == PASSWORDS_NAME,
        "ConfigMap" => object.name() == "cilium-config",
        kind => is_among(KINDS, kind),
    }
}

/// The announcement of some addresses, on layer 2 or to BGP peers.
#[derive(Clone, Debug, Default)]
struct Announcement {
    /// The object that it is from.
    origin: String,
    pools: Vec<String>,
    /// The selector of its Services.
    services: Value,
    /// The selector of its nodes.
    nodes: Value,
    /// None on layer 2.
    peers: Option<Vec<String>>,
    interfaces: Vec<String>,
    communities: Vec<String>,
}

/// The spec of a new AddressPool.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct PoolSpec {
    addresses: Vec<String>,
    auto_assign: bool,
    namespaces: Value,
    announce: Vec<&'static str>,
    node_selector: Value,
    communities: BTreeSet<String>,
    interfaces: BTreeSet<String>,
}

/// A new BGPPeer.
struct Peer {
    /// Without the pools and the password.
    spec: Value,
    pools: Vec<String>,
}

/// A translation in progress.
struct Translation<'a> {
    seen: &'a [SourceObject],
    report: &'a mut Report,
    /// By name.
    pools: BTreeMap<String, PoolSpec>,
    peers: BTreeMap<String, Peer>,
    announcements: Vec<Announcement>,
    /// In Base64, by the names of peers.
    passwords: BTreeMap<String, Option<String>>,
    objects: Vec<Value>,
}

/// Whether a selector matches an object. Cilium also selects Services by labels for their namespace and name.
fn selects(selector: &Value, object: &SourceObject) -> bool {
    let own = [(cilium::NAMESPACE, object.namespace()), ("io.kubernetes.service.name", object.name())];
    let labels =
        object.metadata.labels.iter().chain(own).map(|(key, value)| (key.into(), value.into())).collect();
    LabelSelector::from_structure(Some(selector)).is_some_and(|selector| selector.matches(&labels))
}

fn is_set(value: &Value) -> bool {
    ![Value::Null, json!(false), json!(0), json!(""), json!([]), json!({})].contains(value)
}

/// All addresses of a CIDR, or all but its ends. A CIDR in Skep's pools lacks `.0` and `.255`, which a Service may have.
fn exact(entry: &str, has_ends: bool) -> String {
    let Some(all) = cidr::parse(entry).map(Range::from) else { return entry.to_owned() };
    let inner = all.nth(1).zip(all.nth(all.size().saturating_sub(2))).filter(|_| !has_ends && all.size() > 2);
    let (first, last) = inner.unwrap_or((all.first, all.last));
    format!("{first}-{last}")
}

fn addresses(service: &SourceObject) -> impl Iterator<Item = IpAddr> {
    service.read::<Service>().ingress.into_iter().filter_map(|one| one.ip.parse().ok())
}

fn object(kind: &str, name: &str, mut spec: Value) -> Value {
    let has_effect = |value: &Value| is_set(value) || *value == false;
    spec.as_object_mut().into_iter().for_each(|fields| fields.retain(|_, value| has_effect(value)));
    json!({"apiVersion": format!("{GROUP}/{VERSION}"), "kind": kind, "metadata": {"name": name}, "spec": spec})
}

/// Translates the objects of MetalLB if it is left out, and those of Cilium. Returns the new objects, and the changed ones.
pub(crate) fn translate(seen: &[SourceObject], has_metallb: bool, report: &mut Report) -> Vec<Value> {
    let (pools, peers, announcements, passwords, objects) = Default::default();
    let mut translation = Translation { seen, report, pools, peers, announcements, passwords, objects };
    if has_metallb {
        metallb::read(&mut translation);
    }
    cilium::read(&mut translation);
    translation.finish(has_metallb)
}

impl<'a> Translation<'a> {
    /// The objects of a kind, whose API version has this beginning.
    fn all(
        &self,
        version: &'a str,
        kind: &'a str,
    ) -> impl Iterator<Item = &'a SourceObject> + Clone + use<'a> {
        self.seen.iter().filter(move |one| one.kind == kind && one.api_version.starts_with(version))
    }

    /// Reports the fields that are set in a part of an object, other than those that are translated or make no difference.
    fn rest<T: FromTree>(&mut self, object: &SourceObject, part: &WithTree<T>, known: &str) {
        for (field, value) in part.tree.as_object().into_iter().flatten() {
            if is_set(value) && !is_among(known, field) {
                self.lost(object, field);
            }
        }
    }

    fn lost(&mut self, object: &SourceObject, field: &str) {
        self.problem(object, &format!("Skep cannot express this {field}. Check that you can do without it."));
    }

    fn problem(&mut self, object: &SourceObject, text: &str) {
        self.report.problem(text, &name_of(object));
    }

    /// Whether the name for a new pool or peer is free. `is_new` says whether the translation has none of that name.
    fn is_free(&mut self, kind: &'a str, name: &str, is_new: bool, origin: &SourceObject) -> bool {
        let is_free = is_new && self.all(GROUP, kind).all(|one| one.name() != name);
        if !is_free {
            self.problem(origin, &format!("There is another {kind} {name}. Rename one of them."));
        }
        is_free
    }

    /// Adds a pool with the name of its origin, unless that is taken.
    fn add_pool(&mut self, spec: PoolSpec, origin: &SourceObject) {
        let name = origin.name();
        if self.is_free("AddressPool", name, !self.pools.contains_key(name), origin) {
            self.pools.insert(name.to_owned(), spec);
        }
    }

    /// Adds a peer, unless its name is taken.
    fn add_peer(&mut self, name: &str, spec: Value, origin: &SourceObject) {
        if self.is_free("BGPPeer", name, !self.peers.contains_key(name), origin) {
            self.peers.insert(name.to_owned(), Peer { spec, pools: Vec::new() });
        }
    }

    fn secret(&self, namespace: &str, name: &str) -> Option<&'a SourceObject> {
        self.all("v1", "Secret").find(|one| (one.namespace(), one.name()) == (namespace, name))
    }

    /// Copies the password of a peer from a Secret.
    fn password(&mut self, peer: &str, namespace: &str, secret: &str, origin: &SourceObject) {
        match self.secret(namespace, secret) {
            Some(secret) => drop(self.passwords.insert(peer.to_owned(), password(secret))),
            None if secret.is_empty() => {}
            None => {
                self.problem(origin, "The Secret with the password of these objects is missing. Create it.")
            }
        }
    }

    /// One selector for the nodes that any of these selects; an empty list selects all.
    fn nodes(&mut self, selectors: &[Value], origin: &str) -> Value {
        match selectors {
            _ if selectors.is_empty() || selectors.iter().any(|one| !is_set(one)) => json!({}),
            [first, others @ ..] if others.iter().all(|one| one == first) => first.clone(),
            _ => {
                self.report
                    .change("Skep has one selector, so it lists the nodes that these select now.", origin);
                let is_chosen = |node: &&SourceObject| selectors.iter().any(|one| selects(one, node));
                let nodes = self.all("v1", "Node").filter(is_chosen);
                let names: Vec<_> = nodes.map(|node| node.label(HOSTNAME)).collect();
                json!({"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": names}]})
            }
        }
    }

    /// Completes a pool by its announcements, and so that its Services keep their addresses.
    fn announce(&mut self, own_name: &str, spec: &mut PoolSpec, services: &[&SourceObject]) {
        let (pool, any) = (format!("AddressPool {own_name}"), [&SourceObject::default()]);
        let samples = if services.is_empty() { &any[..] } else { services };
        let applies = |one: &&Announcement| {
            one.pools.iter().any(|name| name == own_name)
                && samples.iter().any(|service| selects(&one.services, service))
        };
        let all: Vec<Announcement> = self.announcements.iter().filter(applies).cloned().collect();
        let (bgp, layer2): (Vec<_>, Vec<_>) = all.iter().partition(|one| one.peers.is_some());
        for (way, service) in
            [&bgp, &layer2].into_iter().flat_map(|way| services.iter().map(move |one| (way, one)))
        {
            if !way.is_empty() && !way.iter().any(|one| selects(&one.services, service)) {
                let text = "Skep announces whole pools, and so also these Services, which an announcement left out. Give them a pool \
                            of their own.";
                self.report.problem(text, &name_of(service));
            }
        }
        let differs = |one: &&Announcement| {
            one.nodes != all[0].nodes || one.peers.is_some() && one.communities != bgp[0].communities
        };
        for one in all.iter().filter(differs) {
            let text = format!("The {pool} gets the nodes and communities of all announcements. Check it.");
            self.report.problem(&text, &one.origin);
        }
        if all.is_empty() {
            self.report.change(
                "No translated announcement has these pools, so they get `announce: [BGP]` without a peer.",
                &pool,
            );
        }
        let ways = [("BGP", !bgp.is_empty() || all.is_empty()), ("Layer2", !layer2.is_empty())];
        spec.announce = ways.iter().filter(|(_, is_used)| *is_used).map(|(way, _)| *way).collect();
        spec.node_selector = self.nodes(&Vec::from_iter(all.iter().map(|one| one.nodes.clone())), &pool);
        spec.communities = bgp.iter().flat_map(|one| &one.communities).cloned().collect();
        if layer2.iter().all(|one| !one.interfaces.is_empty()) {
            spec.interfaces = layer2.iter().flat_map(|one| &one.interfaces).cloned().collect();
        }
        for peer in BTreeSet::from_iter(bgp.iter().flat_map(|one| one.peers.iter().flatten())) {
            if let Some(peer) = self.peers.get_mut(peer) {
                peer.pools.push(own_name.to_owned());
            }
        }
        let mut owners = BTreeMap::new();
        let mut held = services.iter().flat_map(|one| addresses(one).map(|ip| (ip, one.namespace())));
        if !is_set(&spec.namespaces)
            && held.any(|(ip, namespace)| *owners.entry(ip).or_insert(namespace) != namespace)
        {
            spec.namespaces = self.all("v1", "Namespace").map(SourceObject::name).collect();
            let text = "Services of several namespaces share an address, so these pools list all namespaces. Add new ones there.";
            self.report.change(text, &pool);
        }
    }

    /// Lets Skep's controller take the addresses of a Service for its own, if the pools have them.
    fn adopt(&mut self, service: &SourceObject, pools: &[Pool]) {
        let ServiceSpec { kind, class, .. } = service.spec();
        let class = class.unwrap_or_default();
        let held: Vec<IpAddr> = addresses(service).collect();
        let namespace = service.namespace();
        let is_kept = |ip: &IpAddr| pools.iter().any(|pool| pool.contains(*ip) && pool.admits(namespace));
        let is_affected = class.is_empty() || class.starts_with("io.cilium/") || held.iter().any(is_kept);
        if kind != "LoadBalancer" || !is_affected {
            return;
        }
        let families = BTreeSet::from_iter(held.iter().map(IpAddr::is_ipv4));
        if !held.iter().all(is_kept) || families.len() < held.len() {
            let text = "These Services have an address that no translated pool offers them, or two of one family. Skep does not take \
                        them over. Add the address to an AddressPool, or use another controller.";
            return self.problem(service, text);
        }
        let mut tree = service.tree.clone();
        if !class.is_empty() {
            tree["spec"]["loadBalancerClass"] = POOLS_ONLY.into();
            let text = format!("These Services get the class {POOLS_ONLY}. Write that in their manifests.");
            self.problem(service, &text);
        }
        let mut managers = list(&tree, "/metadata/managedFields").to_vec();
        managers.retain(|one| one["subresource"] != "status");
        let own = json!({"manager": POOL_MANAGER, "operation": "Update", "apiVersion": "v1", "subresource": "status",
            "fieldsType": "FieldsV1", "fieldsV1": {"f:status": {"f:loadBalancer": {"f:ingress": {}}}}});
        tree["metadata"]["managedFields"] = managers.into_iter().chain(held.first().map(|_| own)).collect();
        tree["status"] = json!({"loadBalancer": tree["status"]["loadBalancer"]});
        self.objects.push(tree);
    }

    fn finish(mut self, has_metallb: bool) -> Vec<Value> {
        let (services, mut pools) = (self.all("v1", "Service"), Vec::new());
        let is_used = has_metallb || !self.pools.is_empty();
        for (own_name, mut spec) in std::mem::take(&mut self.pools) {
            let ranges: Vec<Range> = spec.addresses.iter().filter_map(|one| one.parse().ok()).collect();
            let is_in =
                |one: &&SourceObject| addresses(one).any(|ip| ranges.iter().any(|range| range.contains(ip)));
            self.announce(&own_name, &mut spec, &Vec::from_iter(services.clone().filter(is_in)));
            pools.extend(self.keep(object("AddressPool", &own_name, json!(spec)), Pool::parse));
        }
        for (own_name, Peer { mut spec, pools }) in std::mem::take(&mut self.peers) {
            // A peer without a list gets all pools.
            spec["addressPools"] = if pools.is_empty() { json!(["no-pool"]) } else { json!(pools) };
            spec["passwordKey"] = json!(self.passwords.contains_key(&own_name).then_some(&own_name));
            self.keep(object("BGPPeer", &own_name, spec), BgpPeer::parse);
        }
        if !self.passwords.is_empty() {
            let metadata = json!({"namespace": PASSWORDS_NAMESPACE, "name": PASSWORDS_NAME});
            let new = json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata});
            let mut secret =
                self.secret(PASSWORDS_NAMESPACE, PASSWORDS_NAME).cloned().unwrap_or(SourceObject::new(new));
            self.passwords.iter().for_each(|(peer, password)| secret.tree["data"][peer] = json!(password));
            let text = "The passwords of BGP peers are copied to a Secret that all nodes can read.";
            self.report.change(text, &name_of(&secret));
            self.objects.push(secret.tree);
        }
        let is_of_cilium = |one: &SourceObject| {
            one.spec::<ServiceSpec>().class.is_some_and(|class| class.starts_with("io.cilium/"))
        };
        let is_affected = |one: &&SourceObject| is_used || is_of_cilium(one);
        services.filter(is_affected).for_each(|service| self.adopt(service, &pools));
        self.objects
    }

    /// Adds a new object if it is valid.
    fn keep<T>(&mut self, object: Value, parse: fn(&Value) -> Result<T, Vec<FieldError>>) -> Option<T> {
        let (parsed, object) = (parse(&object), SourceObject::new(object));
        for error in parsed.as_ref().err().into_iter().flatten() {
            self.problem(
                &object,
                &format!("The translation is invalid and left out ({error}). Write it yourself."),
            );
        }
        let parsed = parsed.ok()?;
        let text = "These objects are made from those of MetalLB or Cilium, and Services keep their addresses. Add them to your manifests.";
        self.report.change(text, &name_of(&object));
        self.objects.push(object.tree);
        Some(parsed)
    }
}
