//! Reads the kinds of MetalLB.

use super::{Announcement, Translation, exact, is_set, name, selects};
use crate::report::name_of;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use skep_object::json::{list, text, texts};
use skep_pools::Range;

const GROUP: &str = "metallb.io/";

pub(super) fn read(to: &mut Translation<'_>) {
    to.all(GROUP, "IPAddressPool").for_each(|object| pool(to, object));
    to.all(GROUP, "BGPPeer").for_each(|object| peer(to, object));
    to.all(GROUP, "L2Advertisement").for_each(|object| announcement(to, object));
    to.all(GROUP, "BGPAdvertisement").for_each(|object| announcement(to, object));
}

fn pool(to: &mut Translation<'_>, object: &Value) {
    let (spec, allocation) = (&object["spec"], &object["spec"]["serviceAllocation"]);
    to.rest(object, spec, "addresses autoAssign avoidBuggyIPs serviceAllocation");
    to.rest(object, allocation, "namespaces");
    let (entries, avoids_ends) = (texts(spec, "addresses"), spec["avoidBuggyIPs"] == true);
    let has_end = |range: Range| {
        let [first, last] = [range.first, range.last].map(skep_base::cidr::number);
        range.first.is_ipv4() && first.wrapping_sub(1) >> 8 != (last + 1) >> 8
    };
    if avoids_ends && entries.iter().any(|entry| entry.parse().is_ok_and(has_end)) {
        to.lost(object, "avoidBuggyIPs");
    }
    let entry = |entry: &&str| if avoids_ends { (*entry).to_owned() } else { exact(entry, true) };
    let addresses: Value = entries.iter().map(entry).collect();
    // A pool for chosen Services must not serve all others.
    let is_for_some = is_set(&allocation["serviceSelectors"]) || is_set(&allocation["namespaceSelectors"]);
    let assigns = spec["autoAssign"] != false && !is_for_some;
    let namespaces = allocation.get("namespaces").filter(|_| !is_set(&allocation["namespaceSelectors"]));
    let pool = json!({"addresses": addresses, "autoAssign": assigns, "namespaces": namespaces});
    to.add("AddressPool", name(object), pool, object);
}

fn peer(to: &mut Translation<'_>, object: &Value) {
    let (spec, own_name) = (&object["spec"], name(object));
    let known = "myASN peerASN peerAddress peerPort sourceAddress holdTime keepaliveTime connectTime routerID nodeSelectors password \
                 passwordSecret enableGracefulRestart ebgpMultiHop disableMP dualStackAddressFamily";
    to.rest(object, spec, known);
    to.password(own_name, text(object, "/metadata/namespace"), text(spec, "/passwordSecret/name"), object);
    if is_set(&spec["password"]) {
        to.passwords.insert(own_name.to_owned(), BASE64_STANDARD.encode(text(spec, "password")).into());
    }
    let hold = skep_object::duration::parse(text(spec, "holdTime")).ok().map(|time| time.as_secs());
    let peer = json!({
        "address": spec["peerAddress"], "port": spec["peerPort"], "peerAS": spec["peerASN"], "localAS": spec["myASN"],
        "sourceAddress": spec["sourceAddress"], "holdTimeSeconds": hold.filter(|seconds| *seconds > 0).unwrap_or(90),
        "nodeSelector": to.nodes(list(spec, "nodeSelectors"), &name_of(object)),
    });
    to.add("BGPPeer", own_name, peer, object);
}

fn announcement(to: &mut Translation<'_>, object: &Value) {
    let (mut spec, origin) = (object["spec"].clone(), name_of(object));
    for (field, single) in [("aggregationLength", 32), ("aggregationLengthV6", 128)] {
        if spec[field] == single {
            spec[field].take();
        }
    }
    to.rest(object, &spec, "ipAddressPool* nodeSelectors serviceSelectors interfaces communities peers");
    let (named, selectors) = (texts(&spec, "ipAddressPools"), list(&spec, "ipAddressPoolSelectors"));
    let is_chosen =
        |pool: &Value| named.contains(&name(pool)) || selectors.iter().any(|it| selects(it, pool));
    let pools =
        to.all(GROUP, "IPAddressPool").filter(|pool| named.len() + selectors.len() == 0 || is_chosen(pool));
    let owned = |all: Vec<&str>| Vec::from_iter(all.into_iter().map(str::to_owned));
    let peers = Some(texts(&spec, "peers")).filter(|all| !all.is_empty());
    let peers = peers.unwrap_or_else(|| to.all(GROUP, "BGPPeer").map(name).collect());
    let aliases = to.all(GROUP, "Community").flat_map(|one| list(one, "/spec/communities"));
    let value = |name| aliases.clone().find(|one| one["name"] == name).map_or(name, |one| text(one, "value"));
    let communities = texts(&spec, "communities").into_iter().map(value);
    let announcement = Announcement {
        pools: owned(pools.map(name).collect()),
        nodes: to.nodes(list(&spec, "nodeSelectors"), &origin),
        peers: (object["kind"] == "BGPAdvertisement").then(|| owned(peers)),
        interfaces: owned(texts(&spec, "interfaces")),
        communities: owned(communities.map(|one| one.trim_start_matches("large:")).collect()),
        services: json!({}),
        origin,
    };
    let selectors = list(&spec, "serviceSelectors").iter().cloned();
    let mut all = Vec::from_iter(selectors.map(|services| Announcement { services, ..announcement.clone() }));
    all.extend(all.is_empty().then_some(announcement));
    to.announcements.extend(all);
}
