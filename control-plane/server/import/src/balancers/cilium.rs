//! Reads the kinds of Cilium.

use super::{Announcement, PoolSpec, Translation, exact, is_set, selects};
use crate::report::name_of;
use crate::views::{CiliumConfig, SourceObject};
use serde_json::{Value, json};
use skep_views::raw::Raw;
use skep_views::service::ServiceSpec;
use skep_views::{Text, WithTree, views};

const GROUP: &str = "cilium.io/";
/// The label by which selectors of Services name a namespace.
pub(super) const NAMESPACE: &str = "io.kubernetes.service.namespace";

// Raw fields are copied into a translation whatever their types, so that the validation of the result judges them.
views! {
    /// The spec of a CiliumLoadBalancerIPPool.
    struct IpPool {
        blocks: Box<[Block]> = "blocks",
        cidrs: Box<[Block]> = "cidrs",
        allow_ends: Text = "allowFirstLastIPs",
        disabled: bool = "disabled",
        services: Raw = "serviceSelector",
    }

    struct Block {
        cidr: Text = "cidr",
        start: Text = "start",
        stop: Text = "stop",
    }

    /// The spec of a CiliumL2AnnouncementPolicy.
    struct Layer2 {
        nodes: Raw = "nodeSelector",
        services: Raw = "serviceSelector",
        load_balancer_ips: bool = "loadBalancerIPs",
        external_ips: bool = "externalIPs",
        interfaces: Box<[Text]> = "interfaces",
    }

    /// The spec of a CiliumBGPClusterConfig.
    struct ClusterConfig {
        nodes: Raw = "nodeSelector",
        instances: Box<[WithTree<Instance>]> = "bgpInstances",
    }

    struct Instance {
        asn: Raw = "localASN",
        peers: Box<[WithTree<Peer>]> = "peers",
    }

    struct Peer {
        address: Text = "peerAddress",
        asn: Raw = "peerASN",
        config: Option<Text> = "peerConfigRef" / "name",
    }

    /// The spec of a CiliumBGPPeerConfig.
    struct PeerConfig {
        transport: WithTree<Transport> = "transport",
        hold_seconds: Option<u64> = "timers" / "holdTimeSeconds",
        secret: Text = "authSecretRef",
        restart: Restart = "gracefulRestart",
        families: Box<[Family]> = "families",
    }

    struct Transport {
        port: Raw = "peerPort",
    }

    struct Restart {
        enabled: bool = "enabled",
        seconds: Option<u64> = "restartTimeSeconds",
    }

    struct Family {
        /// A selector.
        advertisements: Value = "advertisements",
    }

    /// The spec of a CiliumBGPAdvertisement.
    struct Advertisements {
        entries: Box<[Advertisement]> = "advertisements",
    }

    struct Advertisement {
        kind: Text = "advertisementType",
        attributes: WithTree<Attributes> = "attributes",
        service: WithTree<Addresses> = "service",
        selector: Value = "selector",
    }

    struct Addresses {
        kinds: Box<[Text]> = "addresses",
    }

    struct Attributes {
        communities: Communities = "communities",
    }

    struct Communities {
        standard: Box<[String]> = "standard",
        large: Box<[String]> = "large",
        well_known: Box<[String]> = "wellKnown",
    }
}

pub(super) fn read(to: &mut Translation<'_>) {
    to.all(GROUP, "CiliumLoadBalancerIPPool").for_each(|object| pool(to, object));
    to.all(GROUP, "CiliumL2AnnouncementPolicy").for_each(|object| layer2(to, object));
    for object in to.all(GROUP, "CiliumBGPClusterConfig") {
        let config: ClusterConfig = object.spec();
        for instance in &config.instances {
            to.rest(object, instance, "name localASN peers");
            instance.peers.iter().for_each(|one| peer(to, object, &config.nodes, instance, one));
        }
    }
}

/// A selector, of which a missing one selects everything.
fn or_all(Raw(selector): &Raw) -> Value {
    if selector.is_null() { json!({}) } else { selector.clone() }
}

/// An announcement of all pools, for the Services that a selector chooses.
fn announcement(to: &Translation<'_>, object: &SourceObject, services: Value) -> Announcement {
    let pools = to.all(GROUP, "CiliumLoadBalancerIPPool").map(|pool| pool.name().to_owned()).collect();
    Announcement { origin: name_of(object), pools, services, nodes: json!({}), ..Announcement::default() }
}

fn pool(to: &mut Translation<'_>, object: &SourceObject) {
    let spec: WithTree<IpPool> = object.spec();
    to.rest(object, &spec, "blocks cidrs allowFirstLastIPs disabled serviceSelector");
    let entry = |block: &Block| match [&*block.cidr, &block.start, &block.stop] {
        ["", start, ""] => start.to_owned(),
        ["", start, stop] => format!("{start}-{stop}"),
        [cidr, ..] => exact(cidr, spec.allow_ends != "No"),
    };
    let addresses = spec.blocks.iter().chain(&spec.cidrs).map(entry).collect();
    let Raw(selector) = &spec.services;
    let label = &selector["matchLabels"][NAMESPACE];
    let namespaces = json!((*selector == json!({"matchLabels": {NAMESPACE: label}})).then_some([label]));
    // A pool for chosen Services must not serve all others.
    let is_for_some = is_set(selector) && namespaces.is_null();
    if is_for_some {
        let text = "Skep's pools select no Services, so these get `autoAssign: false`. Let new Services request an address or the pool.";
        to.report.problem(text, &name_of(object));
    }
    let auto_assign = !spec.disabled && !is_for_some;
    to.add_pool(PoolSpec { addresses, auto_assign, namespaces, ..PoolSpec::default() }, object);
}

fn layer2(to: &mut Translation<'_>, object: &SourceObject) {
    let spec: WithTree<Layer2> = object.spec();
    to.rest(object, &spec, "nodeSelector serviceSelector loadBalancerIPs externalIPs interfaces");
    let has_external_ips = |one: &SourceObject| !one.spec::<ServiceSpec>().external_ips.is_empty();
    if spec.external_ips && to.all("v1", "Service").any(has_external_ips) {
        to.lost(object, "externalIPs");
    }
    // They are regular expressions, of which `^en` is no name.
    let plain = |pattern: &Text| {
        let name = pattern.trim_start_matches('^').trim_end_matches('$');
        let is_whole = pattern.ends_with(|last: char| last == '$' || last.is_ascii_digit());
        (is_whole && name.chars().all(|one| one.is_ascii_alphanumeric() || "-_.".contains(one)))
            .then(|| name.to_owned())
    };
    let interfaces: Option<Vec<String>> = spec.interfaces.iter().map(plain).collect();
    if interfaces.is_none() {
        let text = "Skep takes no patterns for interfaces, and uses the one in whose subnet an address lies. For other addresses, set \
                    `interfaces` in the pool.";
        to.report.change(text, &name_of(object));
    }
    if spec.load_balancer_ips {
        let all = announcement(to, object, or_all(&spec.services));
        let (nodes, interfaces) = (or_all(&spec.nodes), interfaces.unwrap_or_default());
        to.announcements.push(Announcement { nodes, interfaces, ..all });
    }
}

fn peer(
    to: &mut Translation<'_>,
    object: &SourceObject,
    nodes: &Raw,
    instance: &Instance,
    own: &WithTree<Peer>,
) {
    to.rest(object, own, "name peerAddress peerASN peerConfigRef");
    let config = to.all(GROUP, "CiliumBGPPeerConfig").find(|one| Some(one.name()) == own.config.as_deref());
    let spec: WithTree<PeerConfig> = config.map(SourceObject::spec).unwrap_or_default();
    let config = config.unwrap_or(object);
    to.rest(config, &spec, "transport timers authSecretRef gracefulRestart ebgpMultihop families");
    to.rest(config, &spec.transport, "peerPort");
    let address = own.address.replace([':', '.'], "-").to_lowercase();
    let own_name = format!("{}-{}", object.name(), address.trim_end_matches('-'));
    let secrets = to.all("v1", "ConfigMap").find_map(|map| map.read::<CiliumConfig>().data.secrets_namespace);
    to.password(&own_name, secrets.as_deref().unwrap_or("kube-system"), &spec.secret, config);
    let mut peer = json!({
        "address": own.address, "port": spec.transport.port, "peerAS": own.asn, "localAS": instance.asn,
        "nodeSelector": nodes, "holdTimeSeconds": spec.hold_seconds.unwrap_or(90),
        "gracefulRestartSeconds": spec.restart.seconds.filter(|_| spec.restart.enabled),
    });
    let is_chosen =
        |one: &&SourceObject| spec.families.iter().any(|family| selects(&family.advertisements, one));
    for origin in to.all(GROUP, "CiliumBGPAdvertisement").filter(is_chosen) {
        for entry in origin.spec::<Advertisements>().entries {
            advertisement(to, origin, &entry, &own_name, &mut peer);
        }
    }
    to.add_peer(&own_name, peer, object);
}

fn advertisement(
    to: &mut Translation<'_>,
    object: &SourceObject,
    entry: &Advertisement,
    peer: &str,
    spec: &mut Value,
) {
    let is_of_services = entry.kind == "Service";
    to.rest(object, &entry.attributes, if is_of_services { "communities" } else { "" });
    to.rest(object, &entry.service, "addresses");
    for kind in if is_of_services { &*entry.service.kinds } else { std::slice::from_ref(&entry.kind) } {
        if kind == "PodCIDR" {
            spec["announcePodCIDRs"] = true.into();
            to.problem(object, "Nodes will announce new pod CIDRs. Check the filters of the routers.");
        } else if kind == "LoadBalancerIP" {
            let Communities { standard, large, well_known } = &entry.attributes.communities;
            let communities = [&**standard, large, well_known].concat();
            let all = announcement(to, object, entry.selector.clone());
            to.announcements.push(Announcement { peers: Some(vec![peer.to_owned()]), communities, ..all });
        } else {
            to.lost(object, &format!("announcement of {kind}s"));
        }
    }
}
