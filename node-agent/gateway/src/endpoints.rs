//! The endpoints of all Services, from their EndpointSlices, and the choice of one for a request.

use crate::exclusion::{Answer, FRESH, Query};
use parking_lot::{Mutex, RwLock};
use skep_object::Object;
use skep_object::well_known::SERVICE_NAME;
use skep_routes::Name;
use skep_routes::table::Upstream;
use skep_views::EndpointSlice;
use skep_views::service::Port;
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// How long other endpoints are preferred to one that accepted no connection.
const AVOIDANCE: Duration = Duration::from_secs(5);
/// How long the requests to a removed endpoint delay the end of its pod. Streams would do so for ever.
const MAX_DRAIN: Duration = Duration::from_secs(1);
const DRAIN_INTERVAL: Duration = Duration::from_millis(5);

/// An address to which requests go.
#[derive(Debug)]
pub(crate) struct Endpoint {
    pub(crate) address: SocketAddr,
    /// Names the endpoint in cookies; the same in all gateway pods.
    pub(crate) token: u64,
    /// Requests in progress.
    active: AtomicU32,
    is_removed: AtomicBool,
    /// When the last connection failed; read only if `has_failed`.
    failure: Mutex<Option<Instant>>,
    has_failed: AtomicBool,
    exclusion: Answer,
}

impl Endpoint {
    pub(crate) fn new(address: SocketAddr) -> Arc<Self> {
        let sum = ring::digest::digest(&ring::digest::SHA256, address.to_string().as_bytes());
        let token = sum.as_ref().first_chunk().copied().map_or(0, u64::from_be_bytes);
        let (active, is_removed, failure, has_failed, exclusion) = Default::default();
        Arc::new(Endpoint { address, token, active, is_removed, failure, has_failed, exclusion })
    }

    pub(crate) fn is_removed(&self) -> bool {
        self.is_removed.load(Relaxed)
    }

    /// Notes whether the endpoint has accepted a connection.
    pub(crate) fn connected(&self, is_accepted: bool) {
        *self.failure.lock() = (!is_accepted).then(Instant::now);
        self.has_failed.store(!is_accepted, Relaxed);
    }

    fn is_avoided(&self) -> bool {
        self.has_failed.load(Relaxed) && self.failure.lock().is_some_and(|at| at.elapsed() < AVOIDANCE)
    }
}

/// Counts a request to an endpoint while it exists.
pub(crate) struct Lease(pub(crate) Arc<Endpoint>);

impl Lease {
    pub(crate) fn new(endpoint: &Arc<Endpoint>) -> Self {
        endpoint.active.fetch_add(1, SeqCst);
        Lease(endpoint.clone())
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.0.active.fetch_sub(1, SeqCst);
    }
}

/// The endpoints of one port of a Service.
struct Group {
    port: Box<str>,
    endpoints: Box<[Arc<Endpoint>]>,
    turn: AtomicUsize,
}

/// Tells whether an endpoint's node is excluded as unreachable. It may cost system calls, so it is used for few endpoints of a group.
type IsExcluded<'a> = &'a dyn Fn(&Endpoint) -> bool;

impl Group {
    /// Whether an endpoint is excluded while another one is not.
    fn is_replaced(&self, endpoint: &Endpoint, is_excluded: IsExcluded<'_>) -> bool {
        is_excluded(endpoint) && self.endpoints.iter().any(|other| !is_excluded(other))
    }

    /// Takes turns, but passes over an endpoint with more requests than the next one, and over those that failed or are excluded if there
    /// are others.
    fn choose(&self, tried: &[SocketAddr], is_excluded: IsExcluded<'_>) -> Option<&Arc<Endpoint>> {
        let turn = self.turn.fetch_add(1, Relaxed).checked_rem(self.endpoints.len())?;
        let in_turn = self.endpoints[turn..].iter().chain(&self.endpoints[..turn]);
        let is_untried = |endpoint: &&Arc<Endpoint>| !tried.contains(&endpoint.address);
        let mut reachable = in_turn.clone().filter(|endpoint| !is_excluded(endpoint));
        let healthy = reachable.clone().filter(is_untried).filter(|endpoint| !endpoint.is_avoided()).take(2);
        let best = healthy.min_by_key(|endpoint| endpoint.active.load(Relaxed));
        best.or_else(|| reachable.clone().find(is_untried))
            .or_else(|| reachable.next())
            .or_else(|| in_turn.clone().find(is_untried))
            .or(self.endpoints.get(turn))
    }
}

/// The endpoints that requests may use. An argument `max_age` limits the age of the answers about their exclusion.
pub(crate) struct Endpoints {
    services: RwLock<HashMap<Name, Box<[Group]>>>,
    /// Endpoints that had requests when they were removed, with the time of their removal.
    draining: Mutex<Vec<(Arc<Endpoint>, Instant)>>,
    /// The revision up to which all EndpointSlices are applied.
    reached: watch::Sender<u64>,
    query: Query,
    started: Instant,
}

impl Endpoints {
    pub(crate) fn new(query: Query) -> Self {
        let (services, draining, reached) = Default::default();
        Endpoints { services, draining, reached, query, started: Instant::now() }
    }

    /// Tells whether endpoints are excluded at present.
    pub(crate) fn exclusion(&self, max_age: Duration) -> impl Fn(&Endpoint) -> bool {
        let now = self.started.elapsed();
        move |endpoint| {
            endpoint.exclusion.get(now, max_age).unwrap_or_else(|| {
                let is_excluded = (self.query)(endpoint.address);
                if endpoint.exclusion.replace(now, is_excluded) && !is_excluded {
                    // Connections that failed while the node was away say nothing about the endpoint now.
                    endpoint.has_failed.store(false, Relaxed);
                }
                is_excluded
            })
        }
    }

    fn with<T>(
        &self,
        upstream: &Upstream,
        max_age: Duration,
        read: impl FnOnce(&Group, IsExcluded<'_>) -> Option<T>,
    ) -> Option<T> {
        let (is_excluded, services) = (self.exclusion(max_age), self.services.read());
        let group = services.get(&upstream.service)?.iter().find(|group| group.port == upstream.port)?;
        read(group, &|endpoint| !upstream.keeps_unreachable && is_excluded(endpoint))
    }

    /// An endpoint for a request that has `tried` some without success.
    pub(crate) fn choose(
        &self,
        upstream: &Upstream,
        tried: &[SocketAddr],
        max_age: Duration,
    ) -> Option<Lease> {
        // Under the lock, so that a removed endpoint gets no further lease.
        self.with(upstream, max_age, |group, is_excluded| group.choose(tried, is_excluded).map(Lease::new))
    }

    /// The endpoint with this token.
    pub(crate) fn find(&self, upstream: &Upstream, token: u64, max_age: Duration) -> Option<Lease> {
        self.with(upstream, max_age, |group, is_excluded| {
            let found = group.endpoints.iter().find(|endpoint| endpoint.token == token)?;
            (!group.is_replaced(found, is_excluded) && !found.is_avoided()).then(|| Lease::new(found))
        })
    }

    /// The endpoint for a hash, which stays while others come and go.
    pub(crate) fn by_hash(&self, upstream: &Upstream, hash: u64, max_age: Duration) -> Option<Lease> {
        let score = |endpoint: &&Arc<Endpoint>| {
            (
                !endpoint.is_avoided(),
                BuildHasherDefault::<DefaultHasher>::new().hash_one((endpoint.token, hash)),
            )
        };
        self.with(upstream, max_age, |group, is_excluded| {
            let best = group.endpoints.iter().max_by_key(score)?;
            let mut ranked = Vec::new();
            if is_excluded(best) {
                ranked.extend(&group.endpoints);
                ranked.sort_by_cached_key(|endpoint| Reverse(score(endpoint)));
            }
            Some(Lease::new(ranked.into_iter().find(|endpoint| !is_excluded(endpoint)).unwrap_or(best)))
        })
    }

    /// Whether an endpoint is excluded while another one is not.
    pub(crate) fn is_replaced(&self, upstream: &Upstream, endpoint: &Endpoint) -> bool {
        self.with(upstream, FRESH, |group, is_excluded| Some(group.is_replaced(endpoint, is_excluded)))
            == Some(true)
    }

    /// The addresses of the endpoints that are not excluded, and of those that are.
    pub(crate) fn addresses(&self, upstream: &Upstream) -> [Vec<SocketAddr>; 2] {
        let mut addresses: [Vec<_>; 2] = Default::default();
        self.with(upstream, FRESH, |group, is_excluded| {
            group.endpoints.iter().for_each(|one| addresses[usize::from(is_excluded(one))].push(one.address));
            Some(())
        });
        addresses
    }

    /// Replaces the endpoints of a Service, by the names of its ports.
    pub(crate) fn set(&self, service: &Name, ports: BTreeMap<&str, Vec<SocketAddr>>) {
        let mut old: HashMap<SocketAddr, Arc<Endpoint>> = HashMap::new();
        if let Some(groups) = self.services.read().get(service) {
            old.extend(
                groups.iter().flat_map(|group| &group.endpoints).map(|one| (one.address, one.clone())),
            );
        }
        let kept: HashSet<SocketAddr> = ports.values().flatten().copied().collect();
        let group = |(port, addresses): (&str, Vec<SocketAddr>)| {
            let endpoint = |address| old.entry(address).or_insert_with(|| Endpoint::new(address)).clone();
            let endpoints = addresses.into_iter().map(endpoint).collect();
            Group { port: port.into(), endpoints, turn: AtomicUsize::new(0) }
        };
        let groups: Box<[Group]> = ports.into_iter().map(group).collect();
        match groups.is_empty() {
            true => self.services.write().remove(service),
            false => self.services.write().insert(service.clone(), groups),
        };
        let mut draining = self.draining.lock();
        for removed in old.into_values().filter(|endpoint| !kept.contains(&endpoint.address)) {
            removed.is_removed.store(true, Relaxed);
            draining.push((removed, Instant::now()));
        }
        draining.retain(is_draining);
    }

    /// Waits until a revision of the EndpointSlices is applied, and the requests to the endpoints that it removed have ended. Returns the
    /// revision for which that holds.
    pub(crate) async fn applied(&self, revision: u64) -> u64 {
        let reached =
            self.reached.subscribe().wait_for(|reached| *reached >= revision).await.map_or(0, |at| *at);
        let mut draining = self.draining.lock().clone();
        while draining.iter().any(is_draining) {
            tokio::time::sleep(DRAIN_INTERVAL).await;
            draining.retain(is_draining);
        }
        reached
    }

    /// Declares that all EndpointSlices up to a revision are applied.
    pub(crate) fn reach(&self, revision: u64) {
        self.reached.send_replace(revision);
    }
}

fn is_draining((endpoint, since): &(Arc<Endpoint>, Instant)) -> bool {
    endpoint.active.load(SeqCst) > 0 && since.elapsed() < MAX_DRAIN
}

/// What is kept of an EndpointSlice.
struct Slice {
    ports: Box<[(Box<str>, u16)]>,
    /// With whether the endpoint is terminating instead of ready.
    addresses: Box<[(IpAddr, bool)]>,
    /// Whether the list in progress has had the slice.
    is_listed: bool,
}

impl Slice {
    fn of(object: &Object) -> Self {
        let slice = object.read::<EndpointSlice>().ok().filter(|slice| !slice.has_invalid_port());
        let EndpointSlice { ports, endpoints, .. } = slice.unwrap_or_default();
        let tcp = ports.iter().filter(|port| port.protocol() == "TCP");
        let port = |port: &Port| Some((port.name.as_str().into(), port.number()?));
        let usable = endpoints.iter().filter(|endpoint| endpoint.is_ready() || endpoint.still_serves());
        Slice {
            ports: tcp.filter_map(port).collect(),
            addresses: usable.filter_map(|endpoint| Some((endpoint.ip()?, !endpoint.is_ready()))).collect(),
            is_listed: true,
        }
    }
}

/// All EndpointSlices, by Service.
#[derive(Default)]
pub(crate) struct Slices {
    by_service: HashMap<Name, Vec<(Name, Slice)>>,
    /// The Service of each slice.
    services: HashMap<Name, Name>,
    /// Services whose endpoints are not published yet.
    changed: HashSet<Name>,
}

impl Slices {
    pub(crate) fn set(&mut self, object: &Object) {
        let name = Name::of(object);
        self.remove(&name);
        let Some(service) = object.meta().labels.get(SERVICE_NAME) else { return };
        let service = Name { namespace: name.namespace.clone(), name: (**service).into() };
        let slices = self.by_service.entry(service.clone()).or_insert_with(|| Vec::with_capacity(1));
        slices.push((name.clone(), Slice::of(object)));
        self.services.insert(name, service.clone());
        self.changed.insert(service);
    }

    pub(crate) fn remove(&mut self, name: &Name) {
        let Some(service) = self.services.remove(name) else { return };
        if let Some(slices) = self.by_service.get_mut(&service) {
            slices.retain(|(other, _)| other != name);
            if slices.is_empty() {
                self.by_service.remove(&service);
            }
        }
        self.changed.insert(service);
    }

    pub(crate) fn begin_list(&mut self) {
        self.by_service.values_mut().flatten().for_each(|(_, slice)| slice.is_listed = false);
    }

    /// Removes the slices that were not set since the list began.
    pub(crate) fn end_list(&mut self) {
        let gone = self.by_service.values().flatten().filter(|(_, slice)| !slice.is_listed);
        gone.map(|(name, _)| name.clone()).collect::<Vec<_>>().iter().for_each(|name| self.remove(name));
    }

    pub(crate) fn publish(&mut self, endpoints: &Endpoints) {
        for service in std::mem::take(&mut self.changed) {
            endpoints.set(&service, usable(self.by_service.get(&service).map_or(&[], Vec::as_slice)));
        }
    }
}

/// The addresses by port name. Terminating endpoints serve only where none is ready, and those of IPv6 only without any of IPv4, since a
/// Service with both families lists each pod twice.
fn usable(slices: &[(Name, Slice)]) -> BTreeMap<&str, Vec<SocketAddr>> {
    let mut ports: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for (_, slice) in slices {
        for (name, port) in &slice.ports {
            let ranked =
                |&(ip, is_terminating): &(IpAddr, bool)| ((is_terminating, ip.is_ipv6()), (ip, *port));
            ports.entry(name).or_default().extend(slice.addresses.iter().map(ranked));
        }
    }
    let best = |mut all: Vec<((bool, bool), (IpAddr, u16))>| {
        all.sort_unstable();
        all.dedup();
        all.iter().take_while(|(rank, _)| *rank == all[0].0).map(|(_, address)| (*address).into()).collect()
    };
    ports.into_iter().map(|(name, all)| (name, best(all))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exclusion::RECENT;
    use futures::FutureExt as _;
    use serde_json::{Value, json};

    fn slice(name: &str, endpoints: &[(&str, Value)]) -> Object {
        let endpoints: Vec<Value> = endpoints
            .iter()
            .map(|(address, state)| json!({"addresses": [address], "conditions": state}))
            .collect();
        let ports = json!([{"name": "web", "port": 80}, {"name": "dns", "port": 53, "protocol": "UDP"}]);
        let metadata = json!({"namespace": "n", "name": name, "labels": {SERVICE_NAME: "s"}});
        Object::from_value(json!({"metadata": metadata, "ports": ports, "endpoints": endpoints}), 1, &[])
            .unwrap()
    }

    fn port(name: &str) -> Upstream {
        Upstream::of(Name::new("n", "s"), name)
    }

    #[test]
    fn ready_endpoints_of_one_family_are_preferred() {
        let (endpoints, mut slices) = (Endpoints::new(Arc::new(|_| false)), Slices::default());
        let leaving = json!({"ready": false, "serving": true, "terminating": true});
        let mut after = |change: &dyn Fn(&mut Slices)| {
            change(&mut slices);
            slices.publish(&endpoints);
            assert_eq!(endpoints.addresses(&port("dns"))[0], []);
            format!("{:?}", endpoints.addresses(&port("web"))[0])
        };
        let first = slice("a", &[("10.0.0.1", leaving), ("10.0.0.2", json!({"ready": false}))]);
        assert_eq!(after(&|slices| slices.set(&first)), "[10.0.0.1:80]");
        assert_eq!(after(&|slices| slices.set(&slice("b", &[("fd00::3", json!({}))]))), "[[fd00::3]:80]");
        let twice = slice("c", &[("10.0.0.3", json!({})), ("10.0.0.3", json!({"ready": true}))]);
        assert_eq!(after(&|slices| slices.set(&twice)), "[10.0.0.3:80]");
        let list = |slices: &mut Slices| {
            slices.begin_list();
            slices.set(&first);
            slices.end_list();
        };
        assert_eq!(after(&list), "[10.0.0.1:80]");
        assert_eq!(after(&|slices| slices.remove(&Name::new("n", "a"))), "[]");
        assert!(slices.by_service.is_empty() && endpoints.services.read().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_revision_is_applied_when_the_requests_to_removed_endpoints_have_ended() {
        let endpoints = Endpoints::new(Arc::new(|_| false));
        let set = |last: u8| {
            let address = SocketAddr::from(([10, 0, 0, last], 80));
            endpoints.set(&Name::new("n", "s"), [("web", vec![address])].into());
            endpoints.reach(last.into());
        };
        set(1);
        let request = endpoints.choose(&port("web"), &[], FRESH).unwrap();
        assert_eq!(
            (endpoints.applied(1).now_or_never(), endpoints.applied(2).now_or_never()),
            (Some(1), None)
        );
        set(2);
        assert_eq!(endpoints.applied(2).now_or_never(), None);
        drop(request);
        assert_eq!(endpoints.applied(2).now_or_never(), Some(2));
        let _stream = endpoints.choose(&port("web"), &[], FRESH).unwrap();
        set(3);
        assert_eq!(endpoints.applied(3).await, 3, "a stream is not waited for without end");
    }

    #[tokio::test(start_paused = true)]
    async fn endpoints_take_turns_unless_they_are_busy_or_have_failed() {
        let endpoints = Endpoints::new(Arc::new(|_| false));
        let all: Vec<SocketAddr> = (1..=3).map(|last| ([10, 0, 0, last], 80).into()).collect();
        endpoints.set(&Name::new("n", "s"), [("web", all.clone())].into());
        let choose = |tried: &[SocketAddr]| endpoints.choose(&port("web"), tried, FRESH).unwrap();
        let round = |tried: &[SocketAddr]| [(); 3].map(|()| choose(tried).0.address);
        assert_eq!(round(&[]), all[..]);
        assert_eq!((round(&all[..2]), round(&all)), ([all[2]; 3], [all[0], all[1], all[2]]));
        let busy = choose(&[]);
        assert!(!round(&[]).contains(&all[0]));
        busy.0.connected(false);
        drop(busy);
        assert!(!round(&[]).contains(&all[0]));
        tokio::time::advance(AVOIDANCE).await;
        assert!(round(&[]).contains(&all[0]));
    }

    #[tokio::test(start_paused = true)]
    async fn an_exclusion_and_its_end_take_effect_when_the_last_answer_is_too_old() {
        let all: Vec<SocketAddr> = (1..=2).map(|last| ([10, 0, 0, last], 80).into()).collect();
        let excluded = Arc::new(Mutex::new(Vec::new()));
        let shared = excluded.clone();
        let endpoints = Endpoints::new(Arc::new(move |address| shared.lock().contains(&address)));
        endpoints.set(&Name::new("n", "s"), [("web", all.clone())].into());
        let choose =
            |tried: &[SocketAddr], age| endpoints.choose(&port("web"), tried, age).unwrap().0.clone();
        let first = choose(&[], FRESH);
        let is_used = |age| [(); 2].map(|()| choose(&[], age).address).contains(&first.address);
        excluded.lock().push(first.address);
        assert!(is_used(FRESH));
        tokio::time::advance(FRESH * 2).await;
        assert_eq!((is_used(RECENT), is_used(FRESH), is_used(RECENT)), (true, false, false));
        assert_eq!(choose(&all[1..], FRESH).address, all[1], "rather the same one again");
        first.connected(false);
        excluded.lock().clear();
        tokio::time::advance(FRESH).await;
        assert!(is_used(RECENT));

        excluded.lock().extend(&all);
        tokio::time::advance(FRESH).await;
        assert!(is_used(FRESH) && endpoints.find(&port("web"), first.token, FRESH).is_some());
        assert!(endpoints.by_hash(&port("web"), 0, FRESH).is_some());
    }
}
