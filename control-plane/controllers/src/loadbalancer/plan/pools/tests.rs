use super::*;
use crate::loadbalancer::LoadBalancer;
use crate::loadbalancer::model::{Ingress, Node};
use crate::loadbalancer::plan::{Plan, plan};
use crate::loadbalancer::request::Request;
use crate::simulation::{Scenario, Simulation, simulate};
use serde_json::{Value, json};
use std::sync::Arc;

/// `a` is `d/a`.
fn key(name: &str) -> Key {
    let (namespace, name) = name.split_once('/').unwrap_or(("d", name));
    Key::new(namespace, name)
}

fn ip(number: u8) -> IpAddr {
    IpAddr::from([10, 0, 0, number])
}

fn pool(name: &str, spec: Value) -> Arc<Pool> {
    Arc::new(Pool::parse(&json!({"metadata": {"name": name}, "spec": spec})).unwrap())
}

fn with_pool(addresses: &[&str]) -> Cluster {
    Cluster { pools: vec![pool("p", json!({"addresses": addresses}))], ..Cluster::default() }
}

fn service(port: u16, request: Request) -> Service {
    let (families, ports) = (vec!["IPv4".to_owned()], vec![format!("{port}/TCP")]);
    Service { is_balanced: true, families, ports, request, ..Service::default() }
}

fn any() -> Service {
    service(80, Request::default())
}

fn asking(number: u8) -> Service {
    service(80, Request { addresses: vec![ip(number)], ..Request::default() })
}

fn of_pool(name: &str) -> Service {
    service(80, Request { pool: Some(name.to_owned()), ..Request::default() })
}

fn sharing(port: u16, number: Option<u8>) -> Service {
    let addresses = number.map(ip).into_iter().collect();
    service(port, Request { sharing_key: Some("k".to_owned()), addresses, ..Request::default() })
}

fn having(number: u8, service: Service) -> Service {
    Service { ingress: Ingress::Pool(vec![ip(number)]), ..service }
}

/// Services from the oldest to the youngest.
fn all(services: &[(&str, Service)]) -> BTreeMap<Key, Service> {
    let aged = |(age, (name, service)): (usize, &(&str, Service))| {
        (key(name), Service { created: age.to_string(), ..service.clone() })
    };
    services.iter().enumerate().map(aged).collect()
}

/// For each Service, its addresses after one plan, and its problem.
fn outcomes_in(mode: LoadBalancer, services: &[(&str, Service)], cluster: &Cluster) -> Vec<String> {
    let Plan { nodes, pools, .. } = plan(mode, &all(services), cluster);
    let outcome = |(name, service): &(&str, Service)| {
        let decisions: Vec<_> = nodes.iter().chain(&pools).filter(|one| one.service == key(name)).collect();
        let [Decision { write, problem, .. }] = decisions[..] else {
            return format!("{} decisions", decisions.len());
        };
        let present = [service.addresses(), service.pool_addresses()].concat();
        let addresses = write.as_ref().unwrap_or(&present).iter().map(IpAddr::to_string);
        addresses.chain(problem.iter().map(Problem::to_string)).collect::<Vec<_>>().join(" ")
    };
    services.iter().map(outcome).collect()
}

fn outcomes(services: &[(&str, Service)], cluster: &Cluster) -> Vec<String> {
    outcomes_in(LoadBalancer::Off, services, cluster)
}

/// Asserts that the last Service gets no address, and why.
#[track_caller]
fn assert_refused(services: &[(&str, Service)], cluster: &Cluster, why: &str) {
    let last = outcomes(services, cluster).pop().unwrap();
    assert!(last.contains(why) && !last.starts_with("10."), "{last}");
}

#[test]
fn services_get_the_lowest_addresses_that_nobody_has_or_asks_for() {
    let mut cluster = with_pool(&["10.0.0.0/29"]);
    cluster.reserved.insert(ip(3), "the node n".to_owned());
    let external = Service { is_balanced: false, other_addresses: vec![ip(4)], ..any() };
    let foreign = Service { ingress: Ingress::Foreign, other_addresses: vec![ip(5)], ..any() };
    let services = [("a", any()), ("b", having(2, any())), ("c", asking(1)), ("d", external), ("e", foreign)];
    assert_eq!(
        outcomes(&services, &cluster),
        ["10.0.0.6", "10.0.0.2", "10.0.0.1", "0 decisions", "0 decisions"]
    );
    let usage = plan(LoadBalancer::Off, &all(&services), &cluster).usage;
    assert_eq!(usage, [Usage { pool: "p".to_owned(), assigned: 5, available: 1 }]);
}

#[test]
fn a_node_takes_no_address_from_a_service_by_naming_it() {
    for (owner, outcome) in [("the node n", "10.0.0.2"), (API_SERVER, "10.0.0.1")] {
        let mut cluster = with_pool(&["10.0.0.1-10.0.0.2"]);
        cluster.reserved.insert(ip(2), owner.to_owned());
        assert_eq!(outcomes(&[("a", having(2, any()))], &cluster), [outcome]);
    }
}

#[test]
fn each_refusal_names_its_cause() {
    let mut cluster = with_pool(&["10.0.0.1-10.0.0.2"]);
    cluster.pools.push(pool("theirs", json!({"addresses": ["10.0.0.9"], "namespaces": ["other"]})));
    cluster.pools.push(pool("spare", json!({"addresses": ["10.0.0.8"], "autoAssign": false})));
    cluster.reserved.insert(ip(2), "the node n".to_owned());
    let both = Request { addresses: vec![ip(1)], ..of_pool("spare").request };
    for (service, why) in [
        (any(), "no IPv4 address is free in the AddressPool p:"),
        (asking(1), "belongs to the Service d/first"),
        (asking(2), "belongs to the node n"),
        (asking(3), "in no AddressPool"),
        (asking(9), "theirs is for other namespaces"),
        (of_pool("theirs"), "theirs is for other namespaces"),
        (of_pool("none"), "none does not exist"),
        (service(80, both), "not in the requested AddressPool spare"),
        (Service { families: vec!["IPv6".to_owned()], ..any() }, "has IPv6 addresses"),
    ] {
        assert_refused(&[("first", having(1, any())), ("a", service)], &cluster, why);
    }
    let served = [("other/a", any()), ("b", of_pool("spare"))];
    assert_eq!(outcomes(&served, &cluster), ["10.0.0.9", "10.0.0.8"]);
}

#[test]
fn neither_an_external_ip_nor_a_malformed_request_takes_an_address_away() {
    let cluster = with_pool(&["10.0.0.0/24"]);
    let external = Service { other_addresses: vec![ip(7)], ..asking(7) };
    let found = outcomes(&[("a", external.clone()), ("b", having(7, any()))], &cluster);
    assert!(found[0].contains("belongs to the Service d/b") && found[1] == "10.0.0.7", "{found:?}");
    assert_eq!(outcomes(&[("a", external)], &cluster), ["10.0.0.7"]);
    let malformed = service(80, Request { malformed: Some("why".to_owned()), ..Request::default() });
    assert_eq!(
        outcomes(&[("a", having(7, malformed.clone())), ("b", malformed)], &cluster),
        ["10.0.0.7 why", "why"]
    );
}

#[test]
fn a_second_family_is_needed_only_if_it_is_required() {
    let dual = |prefers_dual_stack| Service {
        families: vec!["IPv6".to_owned(), "IPv4".to_owned()],
        ..service(80, Request { prefers_dual_stack, ..Request::default() })
    };
    let (one, both) = (with_pool(&["10.0.0.1"]), with_pool(&["10.0.0.0/24", "fd00::/64"]));
    assert_eq!(
        outcomes(&[("a", having(7, dual(false))), ("b", dual(true))], &both),
        ["fd00::1 10.0.0.7", "fd00::2 10.0.0.1"]
    );
    assert_eq!(outcomes(&[("a", dual(true))], &one), ["10.0.0.1"]);
    assert_refused(&[("a", dual(false))], &one, "has IPv6 addresses");
    assert_refused(&[("a", any()), ("b", dual(true))], &one, "no IPv4 address is free");
}

#[test]
fn sharing_needs_the_same_key_other_ports_the_same_local_pods_and_trusted_namespaces() {
    let mut cluster = with_pool(&["10.0.0.0/24"]);
    let local = |port, selector: &str| {
        let mut service = Service { is_local: true, ..sharing(port, Some(7)) };
        service.request.selector = selector.to_owned();
        service
    };
    let first = || ("first", having(7, local(80, "a")));
    let fitting = [first(), ("b", local(81, "a")), ("c", sharing(82, None)), ("d", sharing(82, None))];
    assert_eq!(outcomes(&fitting, &cluster), ["10.0.0.7", "10.0.0.7", "10.0.0.7", "10.0.0.1"]);
    assert_refused(&[first(), ("b", service(81, asking(7).request))], &cluster, "allow-shared-ip");
    assert_refused(&[first(), ("b", sharing(80, Some(7)))], &cluster, "a port in common");
    assert_refused(&[first(), ("b", local(81, "b"))], &cluster, "select different pods");
    let across = [first(), ("other/b", sharing(81, Some(7)))];
    assert_refused(&across, &cluster, "between namespaces");
    cluster.pools = vec![pool("p", json!({"addresses": ["10.0.0.7"], "namespaces": ["d", "other"]}))];
    assert_eq!(outcomes(&across, &cluster), ["10.0.0.7", "10.0.0.7"]);
}

#[test]
fn with_the_nodes_addresses_pools_serve_only_services_that_ask_or_find_their_port_taken() {
    let ports = [("80/TCP".to_owned(), true), ("81/TCP".to_owned(), true)].into();
    let node =
        Node { name: "n".to_owned(), is_ready: true, external: Vec::new(), internal: vec![ip(200)], ports };
    let cluster = Cluster { nodes: vec![node], ..with_pool(&["10.0.0.0/29"]) };
    let on_nodes = Service { ingress: Ingress::Own(vec![ip(200)]), ..any() };
    let outside = service(81, asking(99).request);
    let services = [("a", having(3, any())), ("b", on_nodes), ("c", any()), ("d", asking(5)), ("e", outside)];
    let found = outcomes_in(LoadBalancer::Nodes, &services, &cluster);
    assert_eq!(found, ["10.0.0.3", "10.0.0.200", "10.0.0.1", "10.0.0.5", "10.0.0.200"]);
    assert_eq!(outcomes(&services[1..2], &cluster), ["10.0.0.1"], "with load-balancer: off");
}

#[test]
fn a_service_of_the_class_for_pools_gets_what_it_requests_or_nothing() {
    let ports = [("80/TCP".to_owned(), true)].into();
    let node =
        Node { name: "n".to_owned(), is_ready: true, external: Vec::new(), internal: vec![ip(200)], ports };
    let cluster = Cluster { nodes: vec![node], ..with_pool(&["10.0.0.0/29", "2001:db8::/120"]) };
    let spec = json!({
        "type": "LoadBalancer", "loadBalancerClass": skep_pools::POOLS_ONLY, "ports": [{"port": 80}],
        "ipFamilies": ["IPv4", "IPv6"], "ipFamilyPolicy": "PreferDualStack",
    });
    for (key, value, outcome) in [
        ("metallb.io/address-pool", "p", "10.0.0.1 2001:db8::1".to_owned()),
        ("metallb.io/address-pool", "q", Refusal::NoSuchPool("q".to_owned()).to_string()),
        ("metallb.io/loadBalancerIPs", "10.0.0.5", "10.0.0.5".to_owned()),
        ("metallb.io/loadBalancerIPs", "10.0.0.200", Refusal::Outside(ip(200), None).to_string()),
    ] {
        let services =
            [("a", Service::read(&json!({"metadata": {"annotations": {key: value}}, "spec": spec})))];
        for mode in [LoadBalancer::Nodes, LoadBalancer::Off] {
            assert_eq!(outcomes_in(mode, &services, &cluster), [&*outcome]);
        }
    }
}

#[test]
fn ten_thousand_services_fit_into_a_huge_pool_also_with_one_sharing_key() {
    let cluster = with_pool(&["fd00::/64"]);
    let one = Service { families: vec!["IPv6".to_owned()], ..sharing(80, None) };
    let services = (0..10_000).map(|number| (key(&number.to_string()), one.clone())).collect();
    let Plan { pools, usage, .. } = plan(LoadBalancer::Off, &services, &cluster);
    assert_eq!(pools.last().unwrap().write, Some(vec!["fd00::2710".parse().unwrap()]));
    assert_eq!((usage[0].assigned, usage[0].available), (10_000, u128::from(u64::MAX) - 10_000));
}

/// A Service and its revision.
type Versions = BTreeMap<Key, (u64, Service)>;

/// Services and pools that change at random, and a controller whose cache lags and whose writes arrive late or never.
#[derive(Default)]
struct History {
    revision: u64,
    stored: Versions,
    /// The changes that the cache has not seen yet.
    unseen: Vec<(Key, Option<(u64, Service)>)>,
    cache: Versions,
    /// Writes on their way, with the revision that each requires.
    writes: Vec<(Key, u64, Vec<IpAddr>)>,
    cluster: Cluster,
    /// Whether users only create and delete Services, so that no Service has a reason to lose an address.
    is_calm: bool,
}

impl History {
    fn store(&mut self, key: Key, service: Option<Service>) {
        self.revision += 1;
        let version = service.map(|service| (self.revision, service));
        match version.clone() {
            Some(version) => drop(self.stored.insert(key.clone(), version)),
            None => drop(self.stored.remove(&key)),
        }
        self.unseen.push((key, version));
    }

    /// Checks that Services have one address only if they may share it.
    fn check_sharing(&self, key: &Key, ip: IpAddr) {
        let own = &self.stored[key].1;
        for (other_key, (_, other)) in self.stored.iter().filter(|(other, _)| *other != key) {
            let may_share = own.request.sharing_key.is_some()
                && own.request.sharing_key == other.request.sharing_key
                && own.ports != other.ports
                && key.namespace == other_key.namespace;
            assert!(
                may_share || !other.pool_addresses().contains(&ip),
                "{key:?} and {other_key:?} have {ip}"
            );
        }
    }

    fn plan(&self) -> Plan {
        let services = self.cache.iter().map(|(key, (_, service))| (key.clone(), service.clone())).collect();
        plan(LoadBalancer::Off, &services, &self.cluster)
    }
}

impl Simulation for History {
    fn change(&mut self, scenario: &mut Scenario) {
        let key = key(scenario.pick(&["a", "b", "c", "d", "other/a"]));
        let (port, number) = (scenario.pick(&[80, 81]), scenario.pick(&[1, 2, 3, 9]));
        let change = scenario.below(if self.is_calm { 4 } else { 7 });
        scenario.record(format!("{change} {key:?} {port} {number}"));
        match (change, self.stored.get(&key).map(|(_, service)| service.clone())) {
            (0, Some(_)) => self.store(key, None),
            (_, None) => {
                let new =
                    scenario.pick(&[any(), asking(number), sharing(port, None), sharing(port, Some(number))]);
                self.store(key, Some(Service { created: scenario.now.to_string(), ..new }));
            }
            (4 | 5, Some(mut service)) => {
                service.request.addresses = if change == 4 { vec![ip(number)] } else { Vec::new() };
                self.store(key, Some(service));
            }
            (6, _) => self.cluster = with_pool(&[scenario.pick(&["10.0.0.1-10.0.0.3", "10.0.0.2-10.0.0.9"])]),
            (_, same) => self.store(key, same),
        }
    }

    fn reconcile(&mut self, _: &mut Scenario, _: usize) -> bool {
        let before = self.writes.len();
        for Decision { service: key, write, .. } in self.plan().pools {
            let Some(addresses) = write else { continue };
            let (revision, service) = self.cache.get_mut(&key).unwrap();
            service.promise(&addresses);
            self.writes.push((key, *revision, addresses));
        }
        self.writes.len() > before
    }

    fn proceed(&mut self, scenario: &mut Scenario, percent: usize) -> bool {
        let is_busy = !self.writes.is_empty() || !self.unseen.is_empty();
        while !self.writes.is_empty() && scenario.percent(percent.max(70)) {
            let (key, revision, addresses) = self.writes.swap_remove(scenario.below(self.writes.len()));
            let Some((_, service)) = self.stored.get(&key).filter(|(now, _)| *now == revision).cloned()
            else {
                continue;
            };
            if scenario.percent(percent.max(70)) {
                assert!(!self.is_calm || service.pool_addresses().is_empty(), "{key:?} loses its address");
                let ingress =
                    if addresses.is_empty() { Ingress::None } else { Ingress::Pool(addresses.clone()) };
                self.store(key.clone(), Some(Service { ingress, ..service }));
                addresses.iter().for_each(|ip| self.check_sharing(&key, *ip));
            }
        }
        while !self.unseen.is_empty() && scenario.percent(percent.max(60)) {
            match self.unseen.remove(0) {
                (key, Some(version)) => drop(self.cache.insert(key, version)),
                (key, None) => drop(self.cache.remove(&key)),
            }
        }
        is_busy
    }

    fn check_end(&self) {
        let Plan { pools, usage, .. } = self.plan();
        assert_eq!(pools.len(), self.stored.len());
        for Decision { service: key, problem, .. } in pools {
            let service = &self.stored[&key].1;
            let requested = &service.request.addresses;
            match service.pool_addresses() {
                [] => assert!(
                    problem.is_some() && (!requested.is_empty() || usage[0].available == 0),
                    "{key:?}"
                ),
                own => {
                    assert!(problem.is_none() && self.cluster.pools[0].contains(own[0]), "{key:?}");
                    assert!(own.len() == 1 && (requested.is_empty() || requested == own), "{key:?}");
                }
            }
        }
    }
}

#[test]
fn no_history_with_a_stale_cache_gives_an_address_to_two_services() {
    simulate(1000, 200_000, |scenario| History {
        cluster: with_pool(&["10.0.0.1-10.0.0.3"]),
        is_calm: scenario.percent(50),
        ..History::default()
    });
}
