//! A simulated shop on three nodes: client, front, api, and behind that PostgreSQL, Redis, an outside server and a watched configuration.

use crate::{Facts, Namespace, Node};
use jiff::Timestamp;
use serde_json::{Value, json};
use skep_reports::{
    DnsQuery, Figures, FlowEvent, FlowHistory, Interval, Measure, Peer, ServiceName, Subject, Timeline,
};
use skep_testing::Random;
use skep_views::{FromTree as _, NodeDetails};
use std::collections::BTreeMap;
use std::ops::Range;

pub(super) const NODES: [&str; 3] = ["n0", "n1", "n2"];
pub(super) const OUTSIDE: &str = "pay.example.com";
/// Seconds after which a caller gives up.
const PATIENCE: f64 = 3.0;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Fault {
    None,
    /// Each names the server.
    Slow(&'static str),
    Stuck(&'static str),
    /// It is stuck, and after ten seconds no pod of the api is Ready.
    Blocking(&'static str),
    Fails(&'static str, &'static str),
    Port(&'static str),
    Dns(&'static str),
    Policy(&'static str),
    /// Its Service has a wrong port, which a policy does not allow.
    ClosedPort(&'static str),
    NoEndpoints(&'static str),
    /// Its connections are opened, and end without a call.
    Handshake(&'static str),
    /// It gets a hundred calls instead of one.
    Repeated(&'static str),
    /// Its Service selects only one pod, which is overloaded.
    Selector(&'static str),
    /// Its clients know only the first pods, and seldom try one that has failed.
    Stale(&'static str),
    /// It is somewhat slow, and does not answer between these seconds.
    Overload(&'static str, Range<f64>),
    /// Each names the pod.
    BadPod(String),
    Memory(String),
    /// The database has this error only for the pod.
    Rejected(String, &'static str),
    /// The pods of the second revision fail, or are slow.
    Rollout(&'static str, bool),
    /// Each has the number of the node.
    Loss(usize),
    DnsServer(usize),
    Node(usize),
}

#[derive(Clone)]
pub(super) struct Pod {
    pub(super) name: String,
    pub(super) workload: &'static str,
    pub(super) node: usize,
    revision: u64,
    life: Range<f64>,
}

/// Measure, client, server, port and name.
type Key = (Measure, Option<usize>, Option<usize>, u16, &'static str);

pub(super) struct Shop {
    pub(super) random: Random,
    pub(super) pods: Vec<Pod>,
    pub(super) fault: Fault,
    pub(super) during: Range<f64>,
    /// The shop runs from second 0 to this one.
    pub(super) now: f64,
    pub(super) is_encrypted: bool,
    /// Whether the api passes its requests through the front once more.
    pub(super) has_cycle: bool,
    /// Number of requests that a simulated one stands for.
    weight: u64,
    /// For each node: the ends of its intervals with their figures, and its events.
    intervals: [Vec<(f64, BTreeMap<Key, Figures>)>; 3],
    events: [Vec<FlowEvent>; 3],
}

pub(super) fn time(second: f64) -> String {
    Timestamp::from_millisecond(1_800_000_000_000 + (second * 1e3) as i64).unwrap().to_string()
}

fn port(workload: &str) -> u16 {
    match workload {
        "postgres" => 5432,
        "redis" => 6379,
        OUTSIDE => 443,
        _ => 8080,
    }
}

impl Shop {
    pub(super) fn new(mut random: Random, now: f64) -> Self {
        let intervals = [(); 3].map(|()| {
            let (mut ends, mut age) = (vec![now], 4.0 + random.below(150) as f64 / 10.0);
            while age < now {
                ends.insert(0, now - age);
                age += if age < 300.0 { 15.0 } else { 60.0 };
            }
            ends.into_iter().map(|end| (end, BTreeMap::new())).collect()
        });
        let (is_encrypted, weight, events) = (random.one_in(2), 2 + random.below(6), Default::default());
        let (pods, fault, during) = (Vec::new(), Fault::None, 0.0..0.0);
        let mut shop = Shop {
            random,
            pods,
            fault,
            during,
            now,
            is_encrypted,
            has_cycle: false,
            weight,
            intervals,
            events,
        };
        let workloads = [
            "client", "front", "front", "api", "api", "api", "postgres", "redis", "config", "broken", OUTSIDE,
        ];
        workloads.into_iter().for_each(|workload| shop.add(workload, 1, -10.0));
        shop
    }

    pub(super) fn add(&mut self, workload: &'static str, revision: u64, at: f64) {
        let index = self.pods.len();
        let node = if workload == "api" { index % 3 } else { self.random.below(3) };
        let name = format!("{workload}-hash{revision}-p{index}");
        self.pods.push(Pod { name, workload, node, revision, life: at..f64::MAX });
    }

    /// Replaces the pods of a workload one by one.
    pub(super) fn roll_out(&mut self, workload: &'static str, mut at: f64) {
        for index in self.living(workload, at) {
            if at < self.now {
                self.add(workload, 2, at);
                self.pods[index].life.end = at + 4.0;
            }
            at += 4.0;
        }
    }

    pub(super) fn living(&self, workload: &str, at: f64) -> Vec<usize> {
        let is_living =
            |index: &usize| self.pods[*index].workload == workload && self.pods[*index].life.contains(&at);
        (0..self.pods.len()).filter(is_living).collect()
    }

    fn fault_at(&self, at: f64) -> Fault {
        if self.during.contains(&at) { self.fault.clone() } else { Fault::None }
    }

    fn peer(&self, index: Option<usize>, reporter: usize, is_server: bool) -> Peer {
        let Some((index, pod)) = index.map(|index| (index, &self.pods[index])) else {
            return Peer::default();
        };
        let address = format!("10.0.{}.{index}", pod.node);
        match pod.workload {
            OUTSIDE => Peer { address: "192.0.2.1".into(), domain: OUTSIDE.into(), ..Peer::default() },
            _ if pod.node != reporter && !is_server => Peer { address, ..Peer::default() },
            workload => Peer {
                address,
                namespace: "shop".into(),
                pod: pod.name.clone(),
                workload: workload.into(),
                ..Peer::default()
            },
        }
    }

    fn record(&mut self, node: usize, key: Key, time: Range<f64>, figures: &Figures) {
        for (end, all) in self.intervals[node].iter_mut().skip_while(|(end, _)| *end < time.start) {
            if *end >= time.end {
                return all.entry(key).or_default().add(figures);
            }
            if key.0 != Measure::Connections {
                let waiting = Figures {
                    waiting: figures.count.min(2),
                    waited_seconds: *end - time.start,
                    ..Figures::default()
                };
                all.entry(key).or_default().add(&waiting);
            }
        }
    }

    /// `error` is empty for a success, and `closed` without a response.
    fn figures(count: u64, seconds: f64, error: &str) -> Figures {
        let only = |condition: bool| if condition { count } else { 0 };
        let (errors, unanswered, timed) =
            (only(!error.is_empty()), only(error == "closed"), only(error != "closed"));
        Figures {
            count,
            errors,
            unanswered,
            timed,
            seconds: seconds * timed as f64,
            last_error: error.into(),
            ..Figures::default()
        }
    }

    fn event(&mut self, at: f64, (client, server): (usize, Option<usize>), event: FlowEvent) {
        let node = self.pods[client].node;
        let (client, server) = (self.peer(Some(client), node, false), self.peer(server, node, true));
        let event = FlowEvent { at: time(at), node: NODES[node].into(), client, server, ..event };
        self.events[node].extend(std::iter::repeat_n(event, if at < self.now { 2 } else { 0 }));
    }

    fn fail_to_connect(
        &mut self,
        sides: (usize, Option<usize>),
        to: &'static str,
        port: u16,
        time: Range<f64>,
        reason: &str,
    ) -> (f64, bool) {
        let key = (Measure::Connections, Some(sides.0), sides.1, port, to);
        let figures = Figures { count: self.weight, errors: self.weight, ..Figures::default() };
        self.record(self.pods[sides.0].node, key, time.clone(), &figures);
        let kind = if ["policy", "no_backend"].contains(&reason) { "dropped" } else { "failed" };
        let service = (!to.is_empty()).then(|| ServiceName { namespace: "shop".into(), name: to.into() });
        let policies = Vec::from_iter((reason == "policy").then(|| "shop/tighten".to_owned()));
        let event = FlowEvent {
            kind: kind.into(),
            reason: reason.into(),
            server_port: port,
            service,
            policies,
            ..FlowEvent::default()
        };
        self.event(time.start, sides, event);
        (time.end - time.start, false)
    }

    fn fail_lookup(&mut self, client: usize, name: String, at: f64, count: u64) {
        let key = (Measure::Lookups, Some(client), None, 0, "");
        self.record(self.pods[client].node, key, at..at, &Self::figures(count, 0.001, "NXDOMAIN"));
        let query = Some(DnsQuery { name, record: "A".into(), code: "NXDOMAIN".into() });
        self.event(at, (client, None), FlowEvent { kind: "dns".into(), query, ..FlowEvent::default() });
    }

    /// Returns the duration, and whether the call has worked.
    fn call(&mut self, client: usize, to: &'static str, route: &'static str, at: f64) -> (f64, bool) {
        let (fault, port, lasted) = (self.fault_at(at), port(to), at - self.during.start);
        let mut servers = self.living(to, at);
        let is_down = |pod: &Pod| fault == Fault::Node(pod.node) || fault == Fault::Memory(pod.name.clone());
        if lasted > 3.0 && servers.iter().any(|index| !is_down(&self.pods[*index])) {
            servers.retain(|index| !is_down(&self.pods[*index]));
        }
        match fault {
            Fault::Selector(name) if name == to => servers.truncate(1),
            Fault::Stale(name) if name == to => servers = self.living(to, 0.0),
            _ => {}
        }
        let server = self.random.pick(&servers);
        let (pod, sides, from) = (self.pods[server].clone(), (client, Some(server)), self.pods[client].node);
        if to == "redis" {
            let query = Self::figures(self.weight, 0.0, "");
            self.record(from, (Measure::Connections, Some(client), None, 53, "kube-dns"), at..at, &query);
            if fault == Fault::DnsServer(from) {
                return (0.001, false);
            }
            self.record(from, (Measure::Lookups, Some(client), None, 0, ""), at..at, &query);
        }
        match fault {
            Fault::Dns(name) if name == to => {
                self.fail_lookup(client, format!("{to}-primary"), at, self.weight);
                return (0.002, false);
            }
            Fault::NoEndpoints(name) if name == to => {
                return self.fail_to_connect((client, None), to, port, at..at, "no_backend");
            }
            Fault::Blocking(_) if to == "api" && lasted > 10.0 => {
                return self.fail_to_connect((client, None), to, port, at..at, "no_backend");
            }
            Fault::Port(name) if name == to => {
                return self.fail_to_connect(sides, to, 9000, at..at, "refused");
            }
            Fault::ClosedPort(name) if name == to => {
                return self.fail_to_connect(sides, to, 9000, at..at + PATIENCE, "policy");
            }
            Fault::Policy(name) if name == to => {
                return self.fail_to_connect(sides, to, port, at..at + PATIENCE, "policy");
            }
            Fault::Node(node) if node == pod.node && to != OUTSIDE => {
                return self.fail_to_connect(sides, to, port, at..at + PATIENCE, "");
            }
            Fault::Handshake(name) if name == to => {
                let key = (Measure::Connections, Some(client), Some(server), port, to);
                self.record(from, key, at..at, &Self::figures(self.weight, 0.0002, ""));
                return (0.002, false);
            }
            Fault::Stale(_) if pod.life.end <= at => {
                let tries = self.random.one_in(8);
                return if tries {
                    self.fail_to_connect(sides, "", port, at..at, "")
                } else {
                    (0.001, false)
                };
            }
            Fault::Memory(_) if is_down(&pod) => {
                return self.fail_to_connect(sides, to, port, at..at, "refused");
            }
            _ if pod.life.end - at < 0.3 => return self.fail_to_connect(sides, to, port, at..at, "refused"),
            _ => {}
        }
        let (seconds, error) = match fault {
            Fault::Rejected(ref name, code) if to == "postgres" && *name == self.pods[client].name => {
                (0.001, code)
            }
            _ => self.serve(server, route, at),
        };
        let is_lossy = from != pod.node
            && to != OUTSIDE
            && [from, pod.node].iter().any(|node| fault == Fault::Loss(*node));
        let resent = u64::from(is_lossy && self.random.percent(45));
        let patience = if to == "postgres" { f64::MAX } else { PATIENCE };
        let (seconds, error) = if seconds > patience { (patience, "closed") } else { (seconds, error) };
        let (weight, total) = (self.weight, seconds + 0.25 * resent as f64);
        let connection = Figures {
            segments: 8 * weight,
            retransmitted: resent * weight,
            ..Self::figures(weight, 0.0002, "")
        };
        self.record(from, (Measure::Connections, Some(client), Some(server), port, to), at..at, &connection);
        self.exchange(client, server, route, at, [seconds, total], error, weight);
        (total, error.is_empty())
    }

    /// Records a call with its times at the server and at the client.
    #[expect(clippy::too_many_arguments)]
    fn exchange(
        &mut self,
        client: usize,
        server: usize,
        route: &'static str,
        at: f64,
        times: [f64; 2],
        error: &str,
        count: u64,
    ) {
        let Pod { workload, node, .. } = self.pods[server];
        let key = |measure| (measure, Some(client), Some(server), port(workload), "");
        let turn = |seconds| match error {
            "closed" => Self::figures(count, seconds, error),
            _ => {
                let durations = vec![((seconds.min(60.0) * 1e3) as u32 * 1000 + 500, count)].into();
                Figures { unknown: count, durations, ..Self::figures(count, seconds, "") }
            }
        };
        self.record(self.pods[client].node, key(Measure::ClientTurns), at..at + times[1], &turn(times[1]));
        let (time, figures) = (at..at + times[0], Self::figures(count, times[0], error));
        if self.is_encrypted && port(workload) != 8080 && workload != OUTSIDE {
            self.record(node, key(Measure::ServerTurns), time, &turn(times[0]));
        } else if workload != OUTSIDE && route != "BRPOP" {
            self.record(node, key(Measure::Calls), time.clone(), &figures);
            self.record(
                node,
                (Measure::Operations, None, Some(server), port(workload), route),
                time,
                &figures,
            );
        }
    }

    fn serve(&mut self, server: usize, route: &'static str, at: f64) -> (f64, &'static str) {
        let Pod { name, workload, revision, .. } = self.pods[server].clone();
        let mut seconds = 0.001 + self.random.below(40) as f64 / 1e4;
        match self.fault_at(at) {
            Fault::Slow(slow) if slow == workload => seconds += 0.4,
            Fault::Selector(busy) if busy == workload => seconds += PATIENCE,
            Fault::Overload(busy, outage) if busy == workload => {
                seconds += if outage.contains(&at) { PATIENCE } else { 0.12 }
            }
            Fault::Stuck(stuck) | Fault::Blocking(stuck) if stuck == workload => {
                seconds += self.during.end - at
            }
            Fault::Fails(failing, code) if failing == workload => return (seconds, code),
            Fault::BadPod(bad) if bad == name => return (seconds, "500"),
            Fault::Rollout(new, true) if new == workload && revision == 2 => return (seconds, "500"),
            Fault::Rollout(new, false) if new == workload && revision == 2 => seconds += 0.5,
            _ => {}
        }
        let calls: &[_] = match (workload, route) {
            ("front", _) => &[("api", route)],
            ("api", "GET /report") => return (1.0, ""),
            ("api", "GET /orders") if self.has_cycle => &[("front", "GET /inner")],
            ("api", _) => &[("redis", "GET"), ("postgres", "SELECT"), (OUTSIDE, "")],
            _ => &[],
        };
        let fault = self.fault_at(at);
        let times = |to| if fault == Fault::Repeated(to) { 100 } else { 1 };
        for (to, route) in calls.iter().flat_map(|call| std::iter::repeat_n(call, times(call.0))) {
            let (more, works) = self.call(server, to, route, at + seconds);
            seconds += more;
            if !works {
                return (seconds, "502");
            }
        }
        (seconds, "")
    }

    /// What goes on beside the requests, and must not be blamed.
    fn background(&mut self, second: u64) {
        let at = second as f64;
        let only = |workload| self.living(workload, at)[0];
        let (redis, config, client) = (only("redis"), only("config"), only("client"));
        for api in self.living("api", at) {
            if second.is_multiple_of(5) {
                self.exchange(api, redis, "BRPOP", at, [5.0; 2], "", 1);
            }
            if second.is_multiple_of(30) {
                self.exchange(api, config, "GET /watch", at, [30.0; 2], "", 1);
                if self.fault_at(at) != Fault::DnsServer(self.pods[api].node) {
                    self.fail_lookup(api, "telemetry.example.com".into(), at, 1);
                }
            }
        }
        if second.is_multiple_of(20) {
            self.exchange(client, self.living("front", at)[0], "GET /poll", at, [20.0; 2], "", 1);
        }
        self.fail_to_connect((self.living("broken", at)[0], Some(redis)), "redis", 1, at..at, "refused");
    }

    pub(super) fn run(&mut self) -> Facts {
        for step in 0..(self.now * 4.0) as u64 {
            let route = if self.random.one_in(25) { "GET /report" } else { "GET /orders" };
            self.call(0, "front", route, step as f64 / 4.0);
            if step.is_multiple_of(4) {
                self.background(step / 4);
            }
        }
        let mut namespace = Namespace { is_complete: true, ..Namespace::default() };
        for (index, pod) in self.pods.iter().enumerate().filter(|(_, pod)| pod.workload != OUTSIDE) {
            let selector = json!({"app": pod.workload});
            let first = &self.pods[self.living(pod.workload, 0.0)[0]].name;
            let is_narrow = self.fault_at(self.now - 0.1) == Fault::Selector(pod.workload);
            let spec = json!({"selector": if is_narrow { json!({"name": first}) } else { selector.clone() }, "ports": [{"port": port(pod.workload), "targetPort": port(pod.workload)}]});
            namespace.add("services", &json!({"metadata": {"name": pod.workload}, "spec": spec}));
            let has_pods = self.fault_at(self.now - 0.1) != Fault::NoEndpoints(pod.workload);
            let metadata = json!({
                "name": format!("{}-hash{}", pod.workload, pod.revision), "labels": selector, "creationTimestamp": time(pod.life.start),
                "annotations": {"deployment.kubernetes.io/revision": pod.revision.to_string()},
                "ownerReferences": [{"kind": "Deployment", "name": pod.workload, "controller": true}],
            });
            namespace.add(
                "replicasets",
                &json!({"metadata": metadata, "spec": {"replicas": u64::from(has_pods)}}),
            );
            if has_pods && pod.life.contains(&self.now) {
                namespace.add("pods", &self.object(index));
            }
        }
        let nodes = (0..3).map(|node| (NODES[node].to_owned(), self.node(node))).collect();
        let namespaces = [("shop".to_owned(), namespace)].into();
        Facts { now: time(self.now).parse().unwrap(), nodes, namespaces, ..Facts::default() }
    }

    /// The Pod of a pod.
    pub(super) fn object(&self, index: usize) -> Value {
        let Pod { name, workload, node, revision, life } = &self.pods[index];
        let is_killed = self.fault == Fault::Memory(name.clone()) || *workload == "broken";
        let exit = json!({"terminated": {"reason": "OOMKilled", "exitCode": 137, "finishedAt": time(self.during.start)}});
        let (state, ready, changed) = match is_killed {
            true => (json!({"waiting": {"reason": "CrashLoopBackOff"}}), "False", self.during.start),
            false => (json!({"running": {}}), "True", life.start),
        };
        let last = if is_killed { exit } else { json!({}) };
        json!({
            "metadata": {
                "namespace": "shop", "name": name, "uid": name, "creationTimestamp": time(life.start),
                "labels": {"app": workload, "name": name, "pod-template-hash": format!("hash{revision}")},
                "ownerReferences": [{"kind": "ReplicaSet", "name": format!("{workload}-hash{revision}"), "controller": true}],
            },
            "spec": {"nodeName": NODES[*node], "restartPolicy": "Always", "containers": [{"name": "main", "image": "shop:2"}]},
            "status": {
                "phase": "Running", "podIPs": [{"ip": format!("10.0.{node}.{index}")}],
                "conditions": [{"type": "Ready", "status": ready, "lastTransitionTime": time(changed)}],
                "containerStatuses": [{"name": "main", "state": state, "lastState": last, "restartCount": u64::from(is_killed)}],
            },
        })
    }

    fn node(&self, index: usize) -> Node {
        let conditions = json!([{"type": "Ready", "status": "True", "lastTransitionTime": time(-20.0)}]);
        let mut node = Node::read(&NodeDetails::from_tree(
            &json!({"spec": {"podCIDRs": [format!("10.0.{index}.0/24")]}, "status": {"conditions": conditions}}),
        ));
        if self.fault == Fault::Node(index) {
            node.excluded_by.insert(NODES[(index + 1) % 3].into());
            node.history = Some(Err("no answer within 5 s".into()));
            return node;
        }
        let (mut numbers, mut timeline, mut begin) = (BTreeMap::new(), Timeline::default(), 0.0);
        for (end, all) in &self.intervals[index] {
            let figures = all.iter().map(|(key, figures)| {
                let number = *numbers.entry(key).or_insert_with(|| {
                    timeline.subjects.push(self.subject(key, index));
                    timeline.subjects.len() - 1
                });
                (number, figures.clone())
            });
            let interval = Interval {
                missing: 0.0,
                from: self.now - begin,
                until: self.now - end,
                figures: figures.collect(),
                omitted: 0,
            };
            timeline.intervals.push(interval);
            begin = *end;
        }
        let own = (0..self.pods.len()).filter(|pod| self.pods[*pod].node == index);
        (timeline.counted, timeline.at) =
            (own.map(|pod| self.peer(Some(pod), index, true)).collect(), time(self.now));
        node.history = Some(Ok(FlowHistory {
            until: None,
            events: self.events[index].clone(),
            kept_seconds: 3600,
            timeline: Some(timeline),
        }));
        node
    }

    fn subject(&self, &(measure, client, server, port, name): &Key, node: usize) -> Subject {
        let protocol = match (measure, port) {
            (Measure::Calls | Measure::Operations, 5432) => "postgresql",
            (Measure::Calls | Measure::Operations, 6379) => "redis",
            (Measure::Calls | Measure::Operations, _) => "http",
            _ => "",
        };
        let has_service = measure == Measure::Connections && ![OUTSIDE, ""].contains(&name);
        Subject {
            measure,
            client: self.peer(client, node, false),
            server: match name {
                "kube-dns" => Peer { node: NODES[node].into(), ..Peer::default() },
                _ => self.peer(server, node, true),
            },
            service: has_service.then(|| ServiceName { namespace: "shop".into(), name: name.into() }),
            port,
            protocol: protocol.into(),
            name: if measure == Measure::Operations { name.into() } else { String::new() },
        }
    }
}
