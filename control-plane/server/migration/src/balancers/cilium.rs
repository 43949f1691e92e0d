//! Reads the kinds of Cilium.

use super::{Announcement, Translation, exact, is_set, name, selects};
use crate::report::name_of;
use serde_json::{Value, json};
use skep_object::json::{list, text, texts};

const GROUP: &str = "cilium.io/";
/// The label by which selectors of Services name a namespace.
pub(super) const NAMESPACE: &str = "io.kubernetes.service.namespace";

pub(super) fn read(to: &mut Translation<'_>) {
    to.all(GROUP, "CiliumLoadBalancerIPPool").for_each(|object| pool(to, object));
    to.all(GROUP, "CiliumL2AnnouncementPolicy").for_each(|object| layer2(to, object));
    for object in to.all(GROUP, "CiliumBGPClusterConfig") {
        for instance in list(object, "/spec/bgpInstances") {
            to.rest(object, instance, "name localASN peers");
            list(instance, "peers").iter().for_each(|one| peer(to, object, instance, one));
        }
    }
}

/// A selector, of which a missing one selects everything.
fn or_all(selector: &Value) -> Value {
    if selector.is_null() { json!({}) } else { selector.clone() }
}

/// An announcement of all pools, for the Services that a selector chooses.
fn announcement(to: &Translation<'_>, object: &Value, services: Value) -> Announcement {
    let pools = to.all(GROUP, "CiliumLoadBalancerIPPool").map(|pool| name(pool).to_owned()).collect();
    Announcement { origin: name_of(object), pools, services, nodes: json!({}), ..Announcement::default() }
}

fn pool(to: &mut Translation<'_>, object: &Value) {
    let (spec, selector) = (&object["spec"], &object["spec"]["serviceSelector"]);
    to.rest(object, spec, "blocks cidrs allowFirstLastIPs disabled serviceSelector");
    let entry = |block: &Value| match ["cidr", "start", "stop"].map(|field| text(block, field)) {
        ["", start, ""] => start.to_owned(),
        ["", start, stop] => format!("{start}-{stop}"),
        [cidr, ..] => exact(cidr, spec["allowFirstLastIPs"] != "No"),
    };
    let addresses: Value = list(spec, "blocks").iter().chain(list(spec, "cidrs")).map(entry).collect();
    let label = &selector["matchLabels"][NAMESPACE];
    let namespaces = json!((*selector == json!({"matchLabels": {NAMESPACE: label}})).then_some([label]));
    // A pool for chosen Services must not serve all others.
    let is_for_some = is_set(selector) && namespaces.is_null();
    if is_for_some {
        let text = "Skep's pools select no Services, so these get `autoAssign: false`. Let new Services request an address or the pool.";
        to.report.problem(text, &name_of(object));
    }
    let assigns = spec["disabled"] != true && !is_for_some;
    let pool = json!({"addresses": addresses, "autoAssign": assigns, "namespaces": namespaces});
    to.add("AddressPool", name(object), pool, object);
}

fn layer2(to: &mut Translation<'_>, object: &Value) {
    let spec = &object["spec"];
    to.rest(object, spec, "nodeSelector serviceSelector loadBalancerIPs externalIPs interfaces");
    if spec["externalIPs"] == true && to.all("v1", "Service").any(|one| is_set(&one["spec"]["externalIPs"])) {
        to.lost(object, "externalIPs");
    }
    // They are regular expressions, of which `^en` is no name.
    let plain = |pattern: &str| {
        let name = pattern.trim_start_matches('^').trim_end_matches('$');
        let is_whole = pattern.ends_with(|last: char| last == '$' || last.is_ascii_digit());
        (is_whole && name.chars().all(|one| one.is_ascii_alphanumeric() || "-_.".contains(one)))
            .then(|| name.to_owned())
    };
    let interfaces: Option<Vec<String>> = texts(spec, "interfaces").into_iter().map(plain).collect();
    if interfaces.is_none() {
        let text = "Skep takes no patterns for interfaces, and uses the one in whose subnet an address lies. For other addresses, set \
                    `interfaces` in the pool.";
        to.report.change(text, &name_of(object));
    }
    if spec["loadBalancerIPs"] == true {
        let all = announcement(to, object, or_all(&spec["serviceSelector"]));
        let (nodes, interfaces) = (or_all(&spec["nodeSelector"]), interfaces.unwrap_or_default());
        to.announcements.push(Announcement { nodes, interfaces, ..all });
    }
}

fn peer(to: &mut Translation<'_>, object: &Value, instance: &Value, own: &Value) {
    to.rest(object, own, "name peerAddress peerASN peerConfigRef");
    let config = to.all(GROUP, "CiliumBGPPeerConfig").find(|one| name(one) == own["peerConfigRef"]["name"]);
    let (config, spec) = config.map_or((object, &Value::Null), |config| (config, &config["spec"]));
    to.rest(config, spec, "transport timers authSecretRef gracefulRestart ebgpMultihop families");
    to.rest(config, &spec["transport"], "peerPort");
    let address = text(own, "peerAddress").replace([':', '.'], "-").to_lowercase();
    let own_name = format!("{}-{}", name(object), address.trim_end_matches('-'));
    let secrets = to.all("v1", "ConfigMap").find_map(|map| map["data"]["bgp-secrets-namespace"].as_str());
    to.password(&own_name, secrets.unwrap_or("kube-system"), text(spec, "authSecretRef"), config);
    let restart = &spec["gracefulRestart"];
    let mut peer = json!({
        "address": own["peerAddress"], "port": spec["transport"]["peerPort"], "peerAS": own["peerASN"], "localAS": instance["localASN"],
        "nodeSelector": object["spec"]["nodeSelector"], "holdTimeSeconds": spec["timers"]["holdTimeSeconds"].as_u64().unwrap_or(90),
        "gracefulRestartSeconds": restart["restartTimeSeconds"].as_u64().filter(|_| restart["enabled"] == true),
    });
    let families = list(spec, "families");
    let is_chosen = |one: &&Value| families.iter().any(|family| selects(&family["advertisements"], one));
    for origin in to.all(GROUP, "CiliumBGPAdvertisement").filter(is_chosen) {
        for entry in list(origin, "/spec/advertisements") {
            advertisement(to, origin, entry, &own_name, &mut peer);
        }
    }
    to.add("BGPPeer", &own_name, peer, object);
}

fn advertisement(to: &mut Translation<'_>, object: &Value, entry: &Value, peer: &str, spec: &mut Value) {
    let (kind, attributes) = (text(entry, "advertisementType"), &entry["attributes"]);
    to.rest(object, attributes, if kind == "Service" { "communities" } else { "" });
    to.rest(object, &entry["service"], "addresses");
    for kind in if kind == "Service" { texts(entry, "/service/addresses") } else { vec![kind] } {
        if kind == "PodCIDR" {
            spec["announcePodCIDRs"] = true.into();
            to.problem(object, "Nodes will announce new pod CIDRs. Check the filters of the routers.");
        } else if kind == "LoadBalancerIP" {
            let forms =
                ["standard", "large", "wellKnown"].map(|form| texts(&attributes["communities"], form));
            let communities = forms.concat().into_iter().map(str::to_owned).collect();
            let all = announcement(to, object, entry["selector"].clone());
            to.announcements.push(Announcement { peers: Some(vec![peer.to_owned()]), communities, ..all });
        } else {
            to.lost(object, &format!("announcement of {kind}s"));
        }
    }
}
