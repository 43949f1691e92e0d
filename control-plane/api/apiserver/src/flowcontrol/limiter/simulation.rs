//! Simulations of clients that compete for the seats of a server with the default configuration.

use super::*;
use skep_kinds::flow;
use skep_object::Object;
use skep_testing::Random;

/// Clients that send one request after the other, on several connections.
struct Client {
    user: UserInfo,
    info: Arc<RequestInfo>,
    list: Option<u64>,
    connections: u32,
    /// Average duration of a request.
    service: Duration,
    /// Time between two requests of a connection.
    pause: Duration,
}

fn client(name: &str, groups: &[&str], target: (&str, &str), connections: u32, pause: u64) -> Client {
    let info = Arc::new(RequestInfo::parse(target.0, target.1, ""));
    // 10,000 objects of 4,000 bytes.
    let list = (info.verb == "list").then(|| list_seats(&info, "", (10_000, 40_000_000)));
    let service = Duration::from_millis(if list.is_some() { 50 } else { 2 });
    let pause = Duration::from_millis(pause);
    Client { user: UserInfo::new(name, groups), info, list, connections, service, pause }
}

/// What the requests of a client experienced.
#[derive(Clone, Debug, Default)]
struct Experience {
    served: u32,
    rejected: u32,
    longest_wait: Duration,
}

enum Event {
    Send(usize),
    End(u64),
    Release(u64),
    TimeOut(u64),
    Adjust,
}

struct Simulation<'a> {
    clients: &'a [Client],
    experiences: Vec<Experience>,
    limiter: Limiter,
    /// By time, and in their order.
    events: BTreeMap<(Duration, u64), Event>,
    count: u64,
    /// Client and arrival of the current requests.
    requests: HashMap<u64, (usize, Duration)>,
    random: Random,
}

impl Simulation<'_> {
    fn plan(&mut self, at: Duration, event: Event) {
        self.count += 1;
        self.events.insert((at, self.count), event);
    }

    fn send(&mut self, client: usize, now: Duration) {
        let Client { user, info, list, .. } = &self.clients[client];
        match self.limiter.arrive(user, info, *list, now).1 {
            Outcome::Rejected(delay) => {
                self.experiences[client].rejected += 1;
                self.plan(now + Duration::from_secs(delay.into()), Event::Send(client));
            }
            Outcome::Waiting(id) => {
                self.requests.insert(id, (client, now));
                self.plan(now + Duration::from_secs(15), Event::TimeOut(id));
            }
            Outcome::Started(id) => {
                self.requests.insert(id, (client, now));
                self.start(id, now);
            }
        }
    }

    fn start(&mut self, id: u64, now: Duration) {
        let (client, arrived) = self.requests[&id];
        let experience = &mut self.experiences[client];
        experience.longest_wait = experience.longest_wait.max(now - arrived);
        let service = self.clients[client].service;
        let varied = service / 2 + Duration::from_nanos(self.random.below(service.as_nanos() as u64));
        self.plan(now + varied, Event::End(id));
    }

    fn handle(&mut self, event: Event, now: Duration) {
        match event {
            Event::Send(client) => self.send(client, now),
            Event::End(id) => {
                if let Some(lingering) = self.limiter.leave(id, now) {
                    self.plan(now + lingering, Event::Release(id));
                }
                if let Some((client, _)) = self.requests.remove(&id) {
                    self.experiences[client].served += 1;
                    self.plan(now + self.clients[client].pause, Event::Send(client));
                }
            }
            Event::Release(id) => self.limiter.release(id, now),
            Event::TimeOut(id) => {
                if let Some(delay) = self.limiter.time_out(id, now)
                    && let Some((client, _)) = self.requests.remove(&id)
                {
                    self.experiences[client].rejected += 1;
                    self.plan(now + Duration::from_secs(delay.into()), Event::Send(client));
                }
            }
            Event::Adjust => {
                self.limiter.adjust(now);
                self.plan(now + Duration::from_secs(10), Event::Adjust);
            }
        }
        for id in std::mem::take(&mut self.limiter.started) {
            self.start(id, now);
        }
    }
}

/// Runs the clients against a server with 600 seats.
fn simulate(clients: &[Client], seconds: u64) -> Vec<Experience> {
    let objects: Vec<Object> =
        flow::suggested().into_iter().map(|object| Object::from_value(object, 0, &[]).unwrap()).collect();
    let levels = objects.iter().filter_map(|object| PriorityLevel::read(object).ok()).collect();
    let schemas = objects.iter().filter_map(|object| FlowSchema::read(object).ok()).collect();
    let mut limiter = Limiter::new(600, Duration::ZERO);
    limiter.configure(levels, schemas, Duration::ZERO);
    let mut simulation = Simulation {
        clients,
        experiences: vec![Experience::default(); clients.len()],
        limiter,
        events: BTreeMap::new(),
        count: 0,
        requests: HashMap::new(),
        random: Random::new(1),
    };
    simulation.plan(Duration::from_secs(10), Event::Adjust);
    for (index, client) in clients.iter().enumerate() {
        for connection in 0..client.connections {
            simulation.plan(client.pause * connection / client.connections, Event::Send(index));
        }
    }
    while let Some(((now, _), event)) = simulation.events.pop_first() {
        if now > Duration::from_secs(seconds) {
            break;
        }
        simulation.handle(event, now);
    }
    simulation.experiences
}

const PODS: (&str, &str) = ("GET", "/api/v1/pods");

#[test]
fn client_with_many_connections_leaves_others_their_share() {
    let accounts = ["system:serviceaccounts"];
    let greedy = client("system:serviceaccount:d:lister", &accounts, PODS, 200, 0);
    let target = ("GET", "/api/v1/namespaces/d/pods/p");
    let modest = client("system:serviceaccount:d:web", &accounts, target, 5, 20);
    let alone = simulate(std::slice::from_ref(&modest), 15);
    let together = simulate(&[greedy, modest], 15);
    assert!(together[0].served > 1_000, "{together:?}");
    assert_eq!(together[1].rejected, 0);
    assert!(2 * together[1].served > alone[0].served, "{alone:?} {together:?}");
}

#[test]
fn leases_are_renewed_under_any_load() {
    let lease = |namespace: &str| format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases/l");
    let (node, leader) = (lease("kube-node-lease"), lease("kube-system"));
    let found = simulate(
        &[
            client("system:node:n", &["system:nodes"], ("PUT", node.as_str()), 300, 10_000),
            client("system:kube-scheduler", &[], ("PUT", leader.as_str()), 2, 2_000),
            // Every other level has more requests than seats, and administrators take more than all.
            client("admin", &["system:masters"], PODS, 100, 0),
            client("system:node:n", &["system:nodes"], PODS, 200, 0),
            client("system:kube-controller-manager", &[], PODS, 200, 0),
            client("system:serviceaccount:d:a", &["system:serviceaccounts"], PODS, 200, 0),
            client("jane", &[], PODS, 200, 0),
        ],
        25,
    );
    for leases in &found[..2] {
        assert_eq!((leases.rejected, leases.longest_wait), (0, Duration::ZERO), "{found:?}");
        assert!(leases.served > 10, "{found:?}");
    }
}
