use super::*;
use crate::loadbalancer::model::Ingress;
use crate::simulation::{Scenario, Simulation, simulate};
use std::time::Duration;

const PORTS: [&str; 4] = ["80/TCP", "443/TCP", "53/UDP", "22/TCP"];

fn key(name: &str) -> Key {
    Key::new("d", name)
}

fn service(created: &str, ports: &[&str]) -> Service {
    Service {
        created: created.to_owned(),
        is_balanced: true,
        families: vec!["IPv4".to_owned()],
        ports: ports.iter().map(|port| (*port).to_owned()).collect(),
        ..Service::default()
    }
}

/// A node on which all ports are free.
fn node(number: u8) -> Node {
    Node {
        name: format!("n{number}"),
        is_ready: true,
        external: Vec::new(),
        internal: vec![address(number), format!("2001:db8::{number}").parse().unwrap()],
        ports: PORTS.iter().map(|port| ((*port).to_owned(), true)).collect(),
    }
}

fn address(number: u8) -> IpAddr {
    IpAddr::from([192, 0, 2, number])
}

fn nodes(numbers: &[u8]) -> Cluster {
    Cluster { nodes: numbers.iter().map(|number| node(*number)).collect(), ..Cluster::default() }
}

/// The addresses and the problem of the Service `a`, which nobody has written before.
fn of_a(services: &[(&str, Service)], cluster: &Cluster) -> (Vec<IpAddr>, Option<Problem>) {
    let services = services.iter().map(|(name, service)| (key(name), service.clone())).collect();
    let all = plan(LoadBalancer::Nodes, &services, cluster);
    let decision = all.into_iter().find(|decision| decision.service == key("a")).unwrap();
    (decision.write.unwrap_or_default(), decision.problem)
}

#[test]
fn a_service_gets_the_addresses_of_its_families() {
    let mut web = service("1", &["80/TCP"]);
    assert_eq!(of_a(&[("a", web.clone())], &nodes(&[1, 2])), (vec![address(1), address(2)], None));
    web.families = vec!["IPv6".to_owned()];
    let (found, _) = of_a(&[("a", web.clone())], &nodes(&[1]));
    assert_eq!(found, ["2001:db8::1".parse::<IpAddr>().unwrap()]);
    web.families = vec!["IPv4".to_owned()];
    let mut behind_router = nodes(&[1, 2]);
    behind_router.nodes[1].external = vec![IpAddr::from([203, 0, 113, 1])];
    let expected = [IpAddr::from([203, 0, 113, 1]), address(1), address(2)];
    assert_eq!(of_a(&[("a", web)], &behind_router).0, expected);
}

#[test]
fn a_local_service_gets_only_nodes_with_endpoints() {
    let web = Service { is_local: true, ..service("1", &["80/TCP"]) };
    let with_endpoint_on = |name: &str| {
        let endpoints = BTreeMap::from([(key("a"), BTreeSet::from([name.to_owned()]))]);
        of_a(&[("a", web.clone())], &Cluster { endpoints, ..nodes(&[1, 2]) })
    };
    assert_eq!(with_endpoint_on("n2"), (vec![address(2)], None));
    assert_eq!(with_endpoint_on("n3"), (Vec::new(), Some(Problem::NoNode)), "load balancers leave it out");
}

#[test]
fn a_local_service_has_addresses_before_and_after_its_endpoints() {
    let web = Service { is_local: true, ..service("1", &["80/TCP"]) };
    let mut cluster = nodes(&[1, 2]);
    assert_eq!(of_a(&[("a", web.clone())], &cluster), (vec![address(1), address(2)], None));
    let written = Service { ingress: Ingress::Own(vec![address(2)]), ..web };
    assert_eq!(of_a(&[("a", written.clone())], &cluster), (Vec::new(), None), "there is nothing to change");
    cluster.nodes[1].is_ready = false;
    assert_eq!(of_a(&[("a", written)], &cluster), (vec![address(1)], None));
}

#[test]
fn a_service_never_takes_the_port_of_a_server_on_the_node() {
    let mut cluster = nodes(&[1, 2]);
    cluster.nodes[0].ports.insert("80/TCP".to_owned(), false);
    let both = [("a", service("1", &["443/TCP", "80/TCP"]))];
    assert_eq!(of_a(&both, &cluster), (vec![address(2)], None));
    cluster.nodes.pop();
    let problem = Problem::Used("80/TCP".to_owned(), "n1".to_owned());
    assert_eq!(of_a(&both, &cluster), (Vec::new(), Some(problem)));
    cluster.nodes[0].ports.clear();
    assert_eq!(of_a(&both, &cluster), (Vec::new(), Some(Problem::NoNode)), "the node has not reported yet");
    let ssh = of_a(&[("a", service("1", &["22/TCP"]))], &nodes(&[1]));
    assert_eq!(ssh, (Vec::new(), Some(Problem::Reserved("22/TCP".to_owned()))));
}

#[test]
fn a_port_stays_with_the_service_that_has_it() {
    let new = service("1", &["80/TCP"]);
    let taken = Some(Problem::Taken("80/TCP".to_owned(), key("b")));
    let older = service("0", &["80/TCP"]);
    assert_eq!(of_a(&[("a", new.clone()), ("b", older)], &nodes(&[1])), (Vec::new(), taken.clone()));
    let holder = Service { ingress: Ingress::Own(vec![address(1)]), ..service("2", &["80/TCP"]) };
    assert_eq!(of_a(&[("a", new.clone()), ("b", holder)], &nodes(&[1])), (Vec::new(), taken.clone()));
    let node_port =
        Service { is_balanced: false, node_ports: vec!["80/TCP".to_owned()], ..service("2", &["8080/TCP"]) };
    assert_eq!(of_a(&[("a", new.clone()), ("b", node_port)], &nodes(&[1])), (Vec::new(), taken));
    let other_family = Service { families: vec!["IPv6".to_owned()], ..service("0", &["80/TCP"]) };
    assert_eq!(of_a(&[("a", new), ("b", other_family)], &nodes(&[1])), (vec![address(1)], None));
}

#[test]
fn a_service_that_no_node_can_have_keeps_no_port_from_others() {
    let older = service("0", &["80/TCP", "443/TCP"]);
    let services = [("a", service("1", &["80/TCP"])), ("b", older)];
    let taken = (Vec::new(), Some(Problem::Taken("80/TCP".to_owned(), key("b"))));
    let mut cluster = nodes(&[1, 2]);
    cluster.nodes[0].ports.insert("443/TCP".to_owned(), false);
    assert_eq!(of_a(&services, &cluster), taken);
    cluster.nodes[1].is_ready = false;
    assert_eq!(of_a(&services, &cluster), taken, "the other node restarts");
    cluster.nodes[1].ports.clear();
    assert_eq!(of_a(&services, &cluster), taken, "the other node has not reported yet");
    cluster.nodes[1].ports = BTreeMap::from([("80/TCP".to_owned(), true), ("443/TCP".to_owned(), false)]);
    assert_eq!(of_a(&services, &cluster), (vec![address(1)], None));
}

#[test]
fn a_port_is_given_away_only_after_its_service_has_lost_it() {
    let holds = |ingress| Service { ingress, ..service("0", &["80/TCP", "22/TCP"]) };
    let new = service("1", &["80/TCP"]);
    let before = [("a", new.clone()), ("b", holds(Ingress::Own(vec![address(1)])))];
    assert_eq!(of_a(&before, &nodes(&[1])), (Vec::new(), None));
    assert_eq!(of_a(&before, &nodes(&[1, 2])), (vec![address(2)], None));
    let after = [("a", new), ("b", holds(Ingress::None))];
    assert_eq!(of_a(&after, &nodes(&[1])), (vec![address(1)], None));
}

#[test]
fn turned_off_it_removes_only_its_own_addresses() {
    let of = |ingress| Service { ingress, ..service("1", &["80/TCP"]) };
    let services = BTreeMap::from([
        (key("foreign"), of(Ingress::Foreign)),
        (key("none"), of(Ingress::None)),
        (key("own"), of(Ingress::Own(vec![address(1)]))),
    ]);
    let decisions = plan(LoadBalancer::Off, &services, &Cluster::default());
    let writes: Vec<_> = decisions.iter().map(|one| (one.service.name.as_str(), one.write.clone())).collect();
    assert_eq!(writes, [("own", Some(Vec::new())), ("none", None)]);
    assert!(decisions.iter().all(|decision| decision.problem == Some(Problem::Off)));
}

#[test]
fn a_missing_load_balancer_is_reported_once_after_a_minute() {
    let after = |seconds| Problem::Off.report_in(Duration::from_secs(seconds));
    assert_eq!(after(10), Some(Duration::from_secs(50)));
    assert_eq!((after(60), after(3600)), (Some(Duration::ZERO), None));
    assert_eq!(Problem::NoNode.report_in(Duration::from_secs(3600)), Some(Duration::ZERO));
}

/// Services and nodes that change at random.
struct History {
    services: BTreeMap<Key, Service>,
    cluster: Cluster,
}

impl History {
    /// Checks that nobody else uses the ports of a Service at these addresses.
    fn check_ports<'a>(&self, key: &Key, addresses: impl IntoIterator<Item = &'a IpAddr>) {
        let service = &self.services[key];
        for ip in addresses {
            let node = self.cluster.nodes.iter().find(|node| node.internal.contains(ip)).unwrap();
            for port in &service.ports {
                assert!(!RESERVED.contains(&port.as_str()), "{key:?} has {port}");
                assert_eq!(node.ports.get(port), Some(&true), "{key:?} takes {port} of {}", node.name);
                let mut others = self.services.iter().filter(|(other, _)| *other != key);
                let other =
                    others.find(|(_, other)| held_ports(other).any(|held| held == (port.as_str(), *ip)));
                assert_eq!(other, None, "{key:?} has {port} at {ip} as well");
            }
        }
    }
}

impl Simulation for History {
    fn change(&mut self, scenario: &mut Scenario) {
        let name = scenario.pick(&["a", "b", "c", "d"]);
        let port = scenario.pick(&PORTS);
        let change = scenario.below(8);
        scenario.record(format!("{change} {name} {port}"));
        match change {
            0 => drop(self.services.remove(&key(name))),
            1 | 2 => {
                let ports = [port, scenario.pick(&PORTS)];
                let ports = if ports[0] == ports[1] { &ports[..1] } else { &ports[..] };
                let new = service(&scenario.now.to_string(), ports);
                let present = self.services.entry(key(name)).or_insert(new);
                present.ports = ports.iter().map(|port| (*port).to_owned()).collect();
            }
            3 => {
                if let Some(service) = self.services.get_mut(&key(name)) {
                    service.families = scenario
                        .pick(&[vec!["IPv4"], vec!["IPv6"], vec!["IPv4", "IPv6"]])
                        .into_iter()
                        .map(str::to_owned)
                        .collect();
                }
            }
            4 => {
                if let Some(service) = self.services.get_mut(&key(name)) {
                    service.ingress = Ingress::Foreign;
                }
            }
            5 => drop(self.cluster.nodes.pop()),
            6 if self.cluster.nodes.len() < 3 => {
                let number = self.cluster.nodes.len() as u8 + 1;
                self.cluster.nodes.push(node(number));
            }
            _ => {
                let is_free = scenario.percent(50);
                if let Some(node) = self.cluster.nodes.first_mut() {
                    node.ports.insert(port.to_owned(), is_free);
                }
            }
        }
    }

    /// Each write succeeds with this probability.
    fn reconcile(&mut self, scenario: &mut Scenario, percent: usize) -> bool {
        let before = self.services.clone();
        let decisions = plan(LoadBalancer::Nodes, &self.services, &self.cluster);
        let mut has_changed = false;
        for Decision { service, write, problem } in decisions {
            let present = self.services[&service].addresses().to_vec();
            assert_ne!(self.services[&service].ingress, Ingress::Foreign);
            let Some(addresses) = write else { continue };
            has_changed = true;
            if let (true, Some(Problem::Taken(_, owner))) = (addresses.is_empty(), &problem) {
                assert!(
                    before[owner].has_addresses(),
                    "{service:?} loses its addresses to the new {owner:?}"
                );
            }
            assert!(problem.is_none() || addresses.is_empty());
            if !scenario.percent(percent) {
                continue;
            }
            self.check_ports(&service, addresses.iter().filter(|ip| !present.contains(ip)));
            let ingress = if addresses.is_empty() { Ingress::None } else { Ingress::Own(addresses) };
            self.services.get_mut(&service).unwrap().ingress = ingress;
        }
        has_changed
    }

    fn proceed(&mut self, _: &mut Scenario, _: usize) -> bool {
        false
    }

    fn check_end(&self) {
        let decisions = plan(LoadBalancer::Nodes, &self.services, &self.cluster);
        for Decision { service, write, problem } in decisions {
            let addresses = self.services[&service].addresses();
            assert_eq!((write, problem.is_some()), (None, addresses.is_empty()), "{service:?}: {problem:?}");
            self.check_ports(&service, addresses);
        }
    }
}

#[test]
fn no_history_gives_a_port_to_two_services() {
    simulate(500, 100_000, |_| History { services: BTreeMap::new(), cluster: nodes(&[1, 2]) });
}
