//! Pure: which routes go to which peer, and what is reported about the sessions.

use crate::announce::{ApiAddress, Router, Served};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use skep_base::cidr::IpNet;
use skep_bgp::{Announcement, Attributes, Family, MAX_PASSWORD, Peer, Routes, State};
use skep_pools::{BgpPeer, Community, PASSWORDS_NAME, PASSWORDS_NAMESPACE};
use skep_reports::BgpSession;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// What a node can announce.
pub(super) struct Destinations<'a> {
    pub(super) served: &'a [Served],
    pub(super) api: &'a [ApiAddress],
    /// Its pod CIDRs.
    pub(super) pods: &'a [IpNet],
}

/// The sessions of a node.
#[derive(Default)]
pub(super) struct Plan {
    /// The peers that select the node; those without an announcement have a problem.
    pub(super) peers: Vec<(Arc<BgpPeer>, Option<Announcement>)>,
    pub(super) problems: Vec<String>,
}

impl Plan {
    /// The plan that follows this one. A peer whose password is missing from `secret` keeps the one that it has.
    pub(super) fn next(
        &self,
        peers: Vec<Arc<BgpPeer>>,
        secret: &Value,
        destinations: &Destinations<'_>,
    ) -> Self {
        let mut next = Self::default();
        let mut taken = BTreeMap::new();
        for object in peers {
            let (name, address) = (&object.name, SocketAddr::new(object.address, object.port));
            let first = taken.entry(address).or_insert_with(|| name.clone());
            let password = if first == name {
                object.password_key.as_ref().map(|key| password(secret, key)).transpose().map_or_else(
                    |problem| {
                        next.problems.push(format!("BGPPeer {name}: {problem}"));
                        self.password_of(name)
                    },
                    Some,
                )
            } else {
                let problem = format!(
                    "BGPPeer {name}: ignored, since {first} has the same address; delete one of them, or change its nodeSelector"
                );
                next.problems.push(problem);
                None
            };
            let announcement = password.map(|password| Announcement {
                peer: Peer {
                    address,
                    source: object.source_address,
                    peer_as: object.peer_as,
                    local_as: object.local_as,
                    password,
                    hold_time: object.hold_seconds,
                    restart_time: object.restart_seconds,
                },
                routes: Arc::new(routes(&object, destinations)),
            });
            next.peers.push((object, announcement));
        }
        next
    }

    /// The password of the session with a peer; `None` without a session.
    fn password_of(&self, name: &str) -> Option<Option<Vec<u8>>> {
        let (_, announcement) = self.peers.iter().find(|(object, _)| object.name == name)?;
        Some(announcement.as_ref()?.peer.password.clone())
    }

    pub(super) fn announcements(&self) -> Vec<Announcement> {
        self.peers.iter().filter_map(|(_, announcement)| announcement.clone()).collect()
    }

    /// The networks that pods reach without SNAT, whether a session is established or not.
    pub(super) fn no_snat(&self) -> BTreeSet<IpNet> {
        self.peers.iter().flat_map(|(object, _)| &object.no_snat).map(IpNet::trunc).collect()
    }

    /// The peers among these sessions, which are those of [`Self::report`], that are established.
    pub(super) fn routers(&self, sessions: &[BgpSession]) -> Vec<Router> {
        let established = self.peers.iter().zip(sessions).filter(|(_, session)| session.is_established());
        let kept_for = |peer: &BgpPeer, is_graceful: bool| {
            Duration::from_secs(if is_graceful { peer.restart_seconds.into() } else { 0 })
        };
        established
            .map(|((peer, _), session)| (peer.clone(), kept_for(peer, session.graceful_restart)))
            .collect()
    }

    /// The sessions and all problems, given the state of the session with each address.
    pub(super) fn report(
        &self,
        state: impl Fn(SocketAddr) -> Option<State>,
    ) -> (Vec<BgpSession>, Vec<String>) {
        let (mut sessions, mut problems) = (Vec::new(), self.problems.clone());
        let (mut wanted, mut carried) = (BTreeSet::new(), BTreeSet::new());
        for (object, announcement) in &self.peers {
            let (name, address) = (object.name.clone(), object.address.to_string());
            let mut session = BgpSession { name, address, state: "down".to_owned(), ..BgpSession::default() };
            let routes =
                announcement.iter().flat_map(|it| [it.routes.first_key_value(), it.routes.last_key_value()]);
            // Prefixes are ordered by family.
            wanted.extend(routes.flatten().map(|(prefix, _)| Family::of(prefix)));
            match announcement.as_ref().and_then(|announcement| state(announcement.peer.address)) {
                Some(State::Established(established)) => {
                    session.state = BgpSession::ESTABLISHED.to_owned();
                    (session.routes, session.graceful_restart) =
                        (established.routes, established.is_graceful);
                    carried.extend(established.families);
                }
                Some(State::Connecting) => session.state = "connecting".to_owned(),
                Some(State::Failed(failure)) => {
                    problems.push(format!("BGPPeer {} ({}): {failure}", session.name, session.address));
                }
                None => {}
            }
            sessions.push(session);
        }
        if sessions.iter().all(BgpSession::is_established) {
            problems.extend(wanted.difference(&carried).map(|family| {
                format!(
                    "no router gets the {0} routes: enable {0} unicast for this neighbor on a router; the node needs an {0} address",
                    family.name()
                )
            }));
        }
        (sessions, problems)
    }
}

/// A password in the Secret, without the line break that a file ends with.
fn password(secret: &Value, key: &str) -> Result<Vec<u8>, String> {
    let name = format!("the Secret {PASSWORDS_NAMESPACE}/{PASSWORDS_NAME}");
    let found = secret["data"][key].as_str().and_then(|text| STANDARD.decode(text).ok());
    let mut password = found.ok_or_else(|| format!("no password: put it into the key {key} of {name}"))?;
    while password.pop_if(|byte| matches!(*byte, b'\r' | b'\n')).is_some() {}
    if !(1..=MAX_PASSWORD).contains(&password.len()) {
        return Err(format!("invalid password: the key {key} of {name} must have 1 to {MAX_PASSWORD} bytes"));
    }
    Ok(password)
}

fn routes(peer: &BgpPeer, destinations: &Destinations<'_>) -> Routes {
    let with = |more: &[Community], term: Option<u32>| {
        // The router keeps the route of a lost holder until its session ends, so that of the next one must be better.
        let mut all = Attributes {
            metric: term.map(|term| (u32::MAX - 1).saturating_sub(term)),
            ..Attributes::default()
        };
        for community in peer.communities.iter().chain(more) {
            match *community {
                Community::Standard(number) => all.standard.insert(number),
                Community::Large(numbers) => all.large.insert(numbers),
            };
        }
        Arc::new(all)
    };
    let (mut routes, mut of_pools, own) = (Routes::new(), BTreeMap::new(), with(&[], None));
    let served = destinations.served.iter().filter(|served| served.attracts && peer.gets(&served.pool));
    for Served { address, pool, term, .. } in served {
        let attributes = of_pools.entry((&pool.name, term)).or_insert_with(|| with(&pool.communities, *term));
        routes.insert((*address).into(), attributes.clone());
    }
    let api = destinations.api.iter().filter(|api| api.is_ready && peer.announce_api);
    let api = api.map(|api| IpNet::from(api.address));
    let pods = destinations.pods.iter().copied().filter(|_| peer.announce_pods);
    routes.extend(api.chain(pods).map(|prefix| (prefix, own.clone())));
    routes
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use skep_bgp::{Established, Failure};
    use skep_pools::Pool;
    use skep_views::FromTree as _;
    use skep_views::NodeDetails;

    const NOTHING: Destinations<'static> = Destinations { served: &[], api: &[], pods: &[] };

    fn pod_cidrs(node: &Value) -> Vec<IpNet> {
        crate::addresses::pod_cidrs(&NodeDetails::from_tree(node))
    }

    fn peer(name: &str, mut spec: Value) -> Arc<BgpPeer> {
        (spec["address"], spec["peerAS"], spec["localAS"]) = (json!("192.0.2.1"), json!(1), json!(2));
        Arc::new(BgpPeer::parse(&json!({"metadata": {"name": name}, "spec": spec})).unwrap())
    }

    #[test]
    fn only_addresses_that_the_node_attracts_are_announced() {
        let served = |address: &str, announce: &str, attracts| {
            let spec = json!({"addresses": ["10.0.0.0/24"], "announce": [announce]});
            let pool = Pool::parse(&json!({"metadata": {"name": announce}, "spec": spec})).unwrap();
            let pool = Arc::new(Pool { communities: vec![Community::Large([1, 2, 3])], ..pool });
            Served::new(address.parse().unwrap(), pool, attracts)
        };
        let api = |address: &str, is_ready| ApiAddress { address: address.parse().unwrap(), is_ready };
        let destinations = Destinations {
            served: &[
                served("10.0.0.1", "BGP", true),
                served("10.0.0.2", "BGP", false),
                served("10.0.0.3", "Layer2", true),
            ],
            api: &[api("10.1.0.1", true), api("10.1.0.2", false)],
            pods: &pod_cidrs(&json!({"spec": {"podCIDRs": ["fd00::/64"]}})),
        };
        let announced = |spec| -> Vec<String> {
            let routes = routes(&peer("a", spec), &destinations);
            routes
                .iter()
                .map(|(prefix, all)| format!("{prefix} {:?} {:?}", all.standard, all.large))
                .collect()
        };
        assert_eq!(announced(json!({})), ["10.0.0.1/32 {} {[1, 2, 3]}", "10.1.0.1/32 {} {}"]);
        assert_eq!(
            announced(json!({"announcePodCIDRs": true, "communities": ["0:7"]})),
            ["10.0.0.1/32 {7} {[1, 2, 3]}", "10.1.0.1/32 {7} {}", "fd00::/64 {7} {}"]
        );
        for (spec, expected) in [
            (json!({"addressPools": ["BGP"], "announceAPIAddress": false}), "10.0.0.1/32 {} {[1, 2, 3]}"),
            (json!({"addressPools": ["Layer2"]}), "10.1.0.1/32 {} {}"),
        ] {
            assert_eq!(announced(spec), [expected]);
        }
    }

    #[test]
    fn session_keeps_its_password_while_the_secret_has_no_valid_one() {
        let mut plan = Plan::default();
        for (stored, used, problem) in [
            (None, None, "put it into the key tor"),
            (Some("first\n"), Some("first"), ""),
            (None, Some("first"), "put it into the key tor"),
            (Some(&"x".repeat(81)), Some("first"), "1 to 80 bytes"),
            (Some("second"), Some("second"), ""),
        ] {
            let secret = json!({"data": {"tor": stored.map(|text| STANDARD.encode(text))}});
            plan = plan.next(vec![peer("a", json!({"passwordKey": "tor"}))], &secret, &NOTHING);
            assert_eq!(plan.password_of("a"), used.map(|text| Some(text.into())), "{stored:?}");
            let problems = plan.problems.concat();
            assert!(problems.contains(problem) && problems.is_empty() == problem.is_empty(), "{problems}");
        }
    }

    #[test]
    fn problems_name_their_peer() {
        let plan =
            Plan::default().next(vec![peer("a", json!({})), peer("b", json!({}))], &Value::Null, &NOTHING);
        let (sessions, problems) = plan.report(|_| Some(State::Failed(Failure::Refused)));
        assert_eq!((plan.announcements().len(), sessions.len(), problems.len()), (1, 2, 2));
        assert!(problems[0].starts_with("BGPPeer b: ignored, since a has the same address"), "{problems:?}");
        assert!(problems[1].starts_with("BGPPeer a (192.0.2.1): connection refused"), "{problems:?}");
    }

    #[test]
    fn family_that_no_router_accepts_is_a_problem() {
        let pods = pod_cidrs(&json!({"spec": {"podCIDRs": ["10.244.0.0/24", "fd00::/64"]}}));
        let peers = vec![peer("a", json!({"announcePodCIDRs": true}))];
        let plan = Plan::default().next(peers, &Value::Null, &Destinations { pods: &pods, ..NOTHING });
        let problems = |families: &[Family]| {
            let established =
                Established { families: families.iter().copied().collect(), is_graceful: true, routes: 1 };
            plan.report(|_| Some(State::Established(established.clone()))).1.concat()
        };
        assert!(problems(&[Family::Ipv4]).starts_with("no router gets the IPv6 routes"));
        assert_eq!(problems(&[Family::Ipv4, Family::Ipv6]), "");
    }
}
