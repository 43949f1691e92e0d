//! Reads the kinds of MetalLB.

use super::{Announcement, PoolSpec, Translation, exact, is_set, selects};
use crate::report::name_of;
use crate::views::SourceObject;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use skep_pools::Range;
use skep_views::raw::Raw;
use skep_views::{Text, WithTree, views};

const GROUP: &str = "metallb.io/";

// Raw fields are copied into a translation whatever their types, so that the validation of the result judges them.
views! {
    /// The spec of an IPAddressPool.
    struct IpPool {
        addresses: Box<[String]> = "addresses",
        auto_assign: Option<bool> = "autoAssign",
        avoids_ends: bool = "avoidBuggyIPs",
        allocation: WithTree<Allocation> = "serviceAllocation",
    }

    struct Allocation {
        namespaces: Raw = "namespaces",
        namespace_selectors: Raw = "namespaceSelectors",
        service_selectors: Raw = "serviceSelectors",
    }

    /// The spec of a BGPPeer.
    struct Peer {
        address: Raw = "peerAddress",
        port: Raw = "peerPort",
        asn: Raw = "peerASN",
        own_asn: Raw = "myASN",
        source_address: Raw = "sourceAddress",
        hold_time: Text = "holdTime",
        nodes: Box<[Value]> = "nodeSelectors",
        password: Text = "password",
        secret: Text = "passwordSecret" / "name",
    }

    /// The spec of an L2Advertisement or of a BGPAdvertisement.
    struct Advertisement {
        pools: Box<[Text]> = "ipAddressPools",
        pool_selectors: Box<[Value]> = "ipAddressPoolSelectors",
        nodes: Box<[Value]> = "nodeSelectors",
        services: Box<[Value]> = "serviceSelectors",
        interfaces: Box<[String]> = "interfaces",
        communities: Box<[Text]> = "communities",
        peers: Box<[String]> = "peers",
    }

    /// The spec of a Community.
    struct Community {
        aliases: Box<[Alias]> = "communities",
    }

    struct Alias {
        name: Text = "name",
        value: Text = "value",
    }
}

pub(super) fn read(to: &mut Translation<'_>) {
    to.all(GROUP, "IPAddressPool").for_each(|object| pool(to, object));
    to.all(GROUP, "BGPPeer").for_each(|object| peer(to, object));
    to.all(GROUP, "L2Advertisement").for_each(|object| announcement(to, object));
    to.all(GROUP, "BGPAdvertisement").for_each(|object| announcement(to, object));
}

fn pool(to: &mut Translation<'_>, object: &SourceObject) {
    let spec: WithTree<IpPool> = object.spec();
    let IpPool { addresses, auto_assign, avoids_ends, allocation } = &*spec;
    to.rest(object, &spec, "addresses autoAssign avoidBuggyIPs serviceAllocation");
    to.rest(object, allocation, "namespaces");
    let has_end = |range: Range| {
        let [first, last] = [range.first, range.last].map(skep_base::cidr::number);
        range.first.is_ipv4() && first.wrapping_sub(1) >> 8 != (last + 1) >> 8
    };
    if *avoids_ends && addresses.iter().any(|entry| entry.parse().is_ok_and(has_end)) {
        to.lost(object, "avoidBuggyIPs");
    }
    let entry = |entry: &String| if *avoids_ends { entry.clone() } else { exact(entry, true) };
    let selects_namespaces = is_set(&allocation.namespace_selectors.0);
    // A pool for chosen Services must not serve all others.
    let is_for_some = is_set(&allocation.service_selectors.0) || selects_namespaces;
    let pool = PoolSpec {
        addresses: addresses.iter().map(entry).collect(),
        auto_assign: *auto_assign != Some(false) && !is_for_some,
        namespaces: if selects_namespaces { Value::Null } else { allocation.namespaces.0.clone() },
        ..PoolSpec::default()
    };
    to.add_pool(pool, object);
}

fn peer(to: &mut Translation<'_>, object: &SourceObject) {
    let (spec, own_name) = (object.spec::<WithTree<Peer>>(), object.name());
    let known = "myASN peerASN peerAddress peerPort sourceAddress holdTime keepaliveTime connectTime routerID nodeSelectors password \
                 passwordSecret enableGracefulRestart ebgpMultiHop disableMP dualStackAddressFamily";
    to.rest(object, &spec, known);
    to.password(own_name, object.namespace(), &spec.secret, object);
    if !spec.password.is_empty() {
        to.passwords.insert(own_name.to_owned(), Some(BASE64_STANDARD.encode(&*spec.password)));
    }
    let hold = skep_object::duration::parse(&spec.hold_time).ok().map(|time| time.as_secs());
    let peer = json!({
        "address": spec.address, "port": spec.port, "peerAS": spec.asn, "localAS": spec.own_asn,
        "sourceAddress": spec.source_address, "holdTimeSeconds": hold.filter(|seconds| *seconds > 0).unwrap_or(90),
        "nodeSelector": to.nodes(&spec.nodes, &name_of(object)),
    });
    to.add_peer(own_name, peer, object);
}

fn announcement(to: &mut Translation<'_>, object: &SourceObject) {
    let (mut spec, origin) = (object.spec::<WithTree<Advertisement>>(), name_of(object));
    for (field, single) in [("aggregationLength", 32), ("aggregationLengthV6", 128)] {
        if spec.tree[field] == single {
            spec.tree[field].take();
        }
    }
    to.rest(object, &spec, "ipAddressPool* nodeSelectors serviceSelectors interfaces communities peers");
    let (named, selectors) = (&spec.pools, &spec.pool_selectors);
    let is_chosen = |pool: &SourceObject| {
        named.contains(&pool.metadata.name) || selectors.iter().any(|it| selects(it, pool))
    };
    let pools =
        to.all(GROUP, "IPAddressPool").filter(|pool| named.len() + selectors.len() == 0 || is_chosen(pool));
    let name = |one: &SourceObject| one.name().to_owned();
    let peers = if spec.peers.is_empty() {
        to.all(GROUP, "BGPPeer").map(name).collect()
    } else {
        spec.peers.to_vec()
    };
    let aliases: Vec<_> =
        to.all(GROUP, "Community").flat_map(|one| one.spec::<Community>().aliases).collect();
    let community = |name: &Text| {
        let value = aliases.iter().find(|one| one.name == *name).map_or(name, |one| &one.value);
        value.trim_start_matches("large:").to_owned()
    };
    let announcement = Announcement {
        pools: pools.map(name).collect(),
        nodes: to.nodes(&spec.nodes, &origin),
        peers: (object.kind == "BGPAdvertisement").then_some(peers),
        interfaces: spec.interfaces.to_vec(),
        communities: spec.communities.iter().map(community).collect(),
        services: json!({}),
        origin,
    };
    let selectors = spec.services.iter().cloned();
    let mut all = Vec::from_iter(selectors.map(|services| Announcement { services, ..announcement.clone() }));
    all.extend(all.is_empty().then_some(announcement));
    to.announcements.extend(all);
}
