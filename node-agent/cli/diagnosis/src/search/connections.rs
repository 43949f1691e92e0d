//! Causes between a client and a server: drops, Services without endpoints, ports, lookups and packet loss.

use super::front::behind;
use super::links::{Link, change};
use super::{Search, found, place, unknown, who};
use crate::answer::{Answer, Cause, Kind, Verdict};
use crate::course::share;
use crate::facts::Pod;
use crate::traffic::{Party, Series, commonest, course, grouped};
use crate::words::{counted, kubectl, listed, time};
use skep_reports::{Measure, ServiceName};
use skep_views::service::{Port, ServiceSpec};
use std::collections::{BTreeMap, BTreeSet};

/// Whether any attempt of a series has succeeded.
fn has_worked(one: &Series<'_>) -> bool {
    one.points.iter().any(|point| point.sums.count > point.sums.errors)
}

impl<'a> Search<'a> {
    /// The series of a link with most errors in the window, among those that meet a condition.
    fn worst(&self, link: &Link<'a>, is: impl Fn(&Series<'_>) -> bool) -> Option<&'a Series<'a>> {
        let errors = |one: &&'a Series<'a>| one.sum(&self.scope.window).errors;
        let failing = link.series.iter().copied().filter(|one| is(one) && errors(one) > 0.0);
        failing.max_by(|a, b| errors(a).total_cmp(&errors(b)))
    }

    /// The command that lists the failed connections of the episode.
    pub(super) fn flows(&self) -> String {
        kubectl(&format!("skep flows --failures --since {}", self.facts.since(self.onset)))
    }

    /// The command that follows a connection step by step, if both sides still exist.
    fn trace(&self, one: &Series<'_>) -> String {
        self.ends(one).map_or_else(
            || self.flows(),
            |[client, server]| kubectl(&format!("skep trace {client} {server}")),
        )
    }

    /// The arguments of that command.
    fn ends(&self, one: &Series<'_>) -> Option<[String; 2]> {
        let (client, server) = (&one.client, &one.server);
        let mut pods = self.pods(&client.party);
        pods.sort_by_key(|pod| (pod.name != client.pod, !pod.is_ready));
        let is_gone = !server.pod.is_empty() && self.is_gone(&server.party, &[&server.pod]);
        let pod = pods.first().filter(|_| !self.is_over && !is_gone && one.port != 0)?;
        let to = match &server.party {
            Party::Workload(namespace, _) => format!("pod/{namespace}/{}", server.pod),
            Party::Service(service) => format!("service/{}/{}", service.namespace, service.name),
            other => other.name().trim_start_matches('-').to_owned(),
        };
        Some([format!("pod/{}/{}", pod.namespace, pod.name), format!("{to}:{}", one.port)])
    }

    /// Packets that a node has dropped, for another reason than the lack of an endpoint.
    pub(super) fn dropped(&self, link: &Link<'a>) -> Option<Answer> {
        let is_drop = |one: &Series<'_>| {
            one.event.is_some_and(|one| one.kind == "dropped" && one.reason != "no_backend")
        };
        let one = self.worst(link, is_drop).filter(|_| link.drops.failed >= 0.1 * link.failed())?;
        let (event, client, server) =
            (one.event.filter(|_| link.drops.failed > 0.0)?, &one.client.party, link.server);
        // The node's DNS server has the node's address, and a port of its own.
        let is_query = |other: &&Series<'_>| other.server.party == Party::Dns && other.port == one.port;
        let is_dns = matches!(server, Party::Outside(_)) && self.traffic.sent(client).iter().any(is_query);
        let service = if is_dns { "the cluster's DNS server at " } else { "" };
        let port = if one.port == 0 { event.protocol.clone() } else { format!("port {}", one.port) };
        let what = format!("packets from {client} to {service}{server}, {port}");
        let first = link.series.iter().filter(|one| is_drop(one) && one.began() <= self.onset + 60.0);
        let first = first.map(|one| one.began()).fold(one.began(), f64::max);
        let evidence = format!("Node {} dropped the first one at {}.", event.node, self.clock(first));
        if event.reason != "policy" {
            let cause = Cause { node: event.node.clone(), ..place(Kind::Dropped, server, &[]) };
            let summary = format!("Node {} drops {what}: {}.", event.node, event.reason);
            return Some(found(cause, summary, self.trace(one)).with([evidence]));
        }
        let what = event.place_of_drop().map_or(what.clone(), |place| format!("{what} ({place})"));
        let policy = event.policies.first().cloned().unwrap_or_default();
        let summary = match event.policies.as_slice() {
            [] => format!("A network policy drops {what}."),
            [one] => format!("Network policy {one} drops {what}."),
            several => format!("None of the network policies {} allows {what}.", listed(several)),
        };
        let summary = summary + &self.doubtful_target(link, one.port).unwrap_or_default();
        Some(
            found(Cause { policy, ..place(Kind::Policy, server, &[]) }, summary, self.trace(one))
                .with([evidence]),
        )
    }

    /// The ports that the pods of a server declare, or on which it has worked.
    fn ports(&self, server: &Party) -> BTreeSet<u16> {
        let declared = self.pods(server).into_iter().flat_map(|pod| &pod.ports).map(|(port, _)| *port);
        let received = self.traffic.received(server).into_iter();
        received
            .filter(|one| one.event.is_none() && has_worked(one))
            .map(|one| one.port)
            .chain(declared)
            .collect()
    }

    /// A sentence about a Service that leads to none of these ports. Its packets are dropped before a pod could refuse them, so nothing
    /// proves that the port is wrong.
    fn doubtful_target(&self, link: &Link<'a>, port: u16) -> Option<String> {
        let ServiceName { namespace, name } =
            link.series.iter().filter(|one| one.port == port).find_map(|one| one.service.as_ref())?;
        let ports = self.ports(link.server);
        (matches!(link.server, Party::Workload(..)) && !ports.is_empty() && !ports.contains(&port)).then(|| {
            format!(
                " Check Service {namespace}/{name} first: it has the targetPort {port}, but its pods have port {}.",
                listed(&ports)
            )
        })
    }

    /// Why a Service has no endpoint, for the clients of a link or for anybody.
    pub(super) fn no_endpoints(
        &self,
        name: &ServiceName,
        link: Option<&Link<'a>>,
        trail: &[&Party],
    ) -> Answer {
        let (party, ServiceName { namespace, name: short }) = (Party::Service(name.clone()), name);
        let (service, pods) = (self.facts.service(name), self.facts.selected(name));
        let workloads = behind(self.facts, self.traffic, name);
        let is_served = pods.iter().any(|pod| pod.is_live() && pod.is_ready);
        let fault = self.faults(&pods, false, trail).or_else(|| self.past_fault(&pods, trail));
        if let Some(mut answer) = fault.filter(|_| !is_served || self.is_over || link.is_some()) {
            answer.evidence.push(format!("{party} had no ready endpoint."));
            return answer;
        }
        let at = |kind: Kind| {
            let workload = workloads.first().map_or("", Party::name).to_owned();
            Cause { workload, ..place(kind, &party, &[]) }
        };
        let describe = kubectl(&format!("describe service -n {namespace} {short}"));
        let events = kubectl(&format!("get events -n {namespace} --sort-by=.lastTimestamp"));
        let Some(service) = service.filter(|_| !self.is_over) else {
            let is_missing = !self.is_over && link.is_none();
            let state = if is_missing { "does not exist" } else { "had no ready endpoint" };
            return found(at(Kind::NoEndpoints), format!("{party} {state}."), events);
        };
        let port = link.and_then(|link| self.worst(link, |one| one.port != 0)).map(|one| one.port);
        if let Some(port) =
            port.filter(|port| is_served && !service.ports.iter().any(|own| own.number() == Some(*port)))
        {
            let own = listed(service.ports.iter().filter_map(Port::number));
            let client = link.map_or(&Party::Nobody, |link| link.client);
            let (who, how) = (
                if *client == Party::Nobody { "A client".to_owned() } else { client.to_string() },
                if port == 53 { " as its DNS server" } else { "" },
            );
            return found(
                at(Kind::Port),
                format!("{who} uses port {port} of {party}{how}, but that has only port {own}."),
                describe,
            );
        }
        if let Some(target) = self.undeclared_target(name) {
            let summary =
                format!("{party} has the targetPort {target}, but its pods have no port of that name.");
            return found(at(Kind::Port), summary, describe);
        }
        if pods.iter().any(|pod| pod.is_live()) || !service.has_selector() {
            return found(at(Kind::NoEndpoints), format!("{party} had no ready endpoint."), events);
        }
        let revisions = self.facts.revisions(namespace).iter().filter(|one| service.matches(&one.labels));
        if let Some(revision) = revisions.max_by_key(|one| (one.replicas, one.number)) {
            let mut answer =
                self.without_pods(&Party::Workload(namespace.clone(), revision.workload.clone()));
            answer.cause.iter_mut().for_each(|cause| cause.service.clone_from(short));
            return answer.with([format!("{party} has no endpoint.")]);
        }
        let selector = service.selector_text();
        let summary = format!("{party} has no endpoint: its selector {selector} matches no pod.");
        let former = workloads.first().map(|workload| format!("It used to lead to {workload}."));
        found(at(Kind::NoEndpoints), summary, kubectl(&format!("get pods -n {namespace} --show-labels")))
            .with(former)
    }

    /// A `targetPort` by name that none of the Service's pods has.
    pub(super) fn undeclared_target(&self, name: &ServiceName) -> Option<&'a str> {
        let pods = self.facts.selected(name);
        let is_declared =
            |target: &str| pods.iter().flat_map(|pod| &pod.ports).any(|(_, name)| name == target);
        let mut targets = self.facts.service(name)?.ports.iter().filter_map(Port::target_name);
        targets.find(|target| !pods.is_empty() && !is_declared(target))
    }

    /// Connections that the server has refused, and those to pods that were ending.
    pub(super) fn refused(&self, link: &Link<'a>, trail: &[&Party]) -> Option<Answer> {
        if let Some(answer) = self.shutdown(link) {
            return Some(answer);
        }
        let is_refusal = |one: &Series<'_>| one.event.is_some_and(|event| event.reason == "refused");
        self.worst(link, is_refusal).filter(|_| link.connects.failed >= 0.3 * link.failed())?;
        let one = self.worst(link, |one| one.measure == Measure::Connections)?;
        let (server, port, pods) = (link.server, one.port, self.pods(link.server));
        let ports = self.ports(server);
        let fails = |one: &&&'a Series<'a>| {
            let sums = one.sum(&self.scope.window);
            one.measure == Measure::Connections && sums.errors >= 0.1 * link.connects.failed
        };
        let refusing =
            BTreeSet::from_iter(link.series.iter().filter(fails).map(|one| one.server.pod.as_str()));
        let refusing = Vec::from_iter(refusing);
        let is_wrong = !ports.contains(&port) && matches!(server, Party::Workload(..));
        if !is_wrong {
            // A pod that restarts refuses connections for a moment.
            let own =
                Vec::from_iter(pods.iter().copied().filter(|pod| refusing.contains(&pod.name.as_str())));
            if let Some(answer) =
                (own.len() == refusing.len()).then(|| self.faults(&own, false, trail)).flatten()
            {
                return Some(answer);
            }
            let summary = format!("{} refuses connections on port {port}.", who(server, &refusing));
            let next = if pods.is_empty() { self.trace(one) } else { self.logs(server, &refusing) };
            let answer = Answer {
                refused: self.ends(one),
                ..found(place(Kind::Refused, server, &refusing), summary, next)
            };
            return Some(self.by_rollout(server, &refusing, "refuse connections").unwrap_or(answer));
        }
        let others =
            if ports.is_empty() { String::new() } else { format!(" Its pods have port {}.", listed(&ports)) };
        let mut cause = place(Kind::Port, server, &refusing);
        let Some(service @ ServiceName { namespace, name }) = &one.service else {
            let summary = format!("{server} refuses the connections of {} to port {port}.", one.client.party);
            return Some(Answer {
                refused: self.ends(one),
                ..found(cause, summary + &others, self.trace(one))
            });
        };
        cause.service.clone_from(name);
        let edit = kubectl(&format!("edit service -n {namespace} {name}"));
        let serves = |party: &Party| {
            self.traffic.received(party).iter().any(|one| one.port == port && has_worked(one))
        };
        if let Some(meant) = self.facts.selected(service).into_iter().map(Party::of).find(serves) {
            let selector = self.facts.service(service).map(ServiceSpec::selector_text).unwrap_or_default();
            let summary = format!(
                "The selector {selector} of Service {namespace}/{name} matches not only {meant}, but also {server}, where nothing listens \
                 on port {port}."
            );
            return Some(found(Cause { kind: Kind::Selector, ..cause }, summary, edit));
        }
        if ports.is_empty() {
            let summary = format!(
                "{server} refuses connections on port {port}, the targetPort of Service {namespace}/{name}."
            );
            return Some(Answer { refused: self.ends(one), ..found(cause, summary, self.trace(one)) });
        }
        let summary = format!(
            "Service {namespace}/{name} has the targetPort {port}, where nothing listens in {server}."
        );
        Some(found(cause, summary + &others, edit))
    }

    /// The pods of a link that have ended, and the number of attempts that have failed at them.
    pub(super) fn lost_at_ends(&self, link: &Link<'a>) -> (Vec<&'a str>, f64) {
        let (server, window) = (link.server, &self.scope.window);
        let namespace = server.namespace();
        let has_ended = |pod: &str| {
            let is_gone = self.facts.pod(namespace, pod).is_none_or(|pod| !pod.is_live());
            let later = 0..window.start.saturating_sub(12);
            // Pods of a past period may have ended long after it.
            let may_have_lasted = self.facts.elapsed.is_some() && later.is_empty();
            is_gone
                && !may_have_lasted
                && !link.series.iter().any(|one| one.server.pod == pod && one.is_in(&later))
        };
        let ended = Vec::from_iter(self.servers(link).into_iter().filter(|pod| has_ended(pod)));
        let of_ended = link.series.iter().copied().filter(|one| ended.contains(&one.server.pod.as_str()));
        let lost = Link::new(link.client, server, of_ended.collect(), self);
        (ended, lost.connects.failed + lost.harm.now.unanswered)
    }

    /// Attempts that have failed because their pods ended. A rollout may cost each pod a second of requests.
    fn shutdown(&self, link: &Link<'a>) -> Option<Answer> {
        let server = link.server;
        let Party::Workload(namespace, _) = server else { return None };
        let (ended, broken) = self.lost_at_ends(link);
        let is_brief =
            link.harm.stuck == 0.0 && share(link.failed(), link.harm.now.count + link.connects.failed) < 0.5;
        if !self.facts.knows_pods(namespace) || broken < 0.7 * link.failed() || broken == 0.0 || !is_brief {
            return None;
        }
        let pods = counted(ended.len() as f64, "pod");
        let summary = format!("{} failed while {pods} of {server} ended.", counted(broken, "call"));
        if broken <= ended.len() as f64 * (link.harm.now.count / self.scope.seconds()).max(10.0) {
            return Some(Answer { verdict: Verdict::Healthy, summary, ..Answer::default() });
        }
        let remedy =
            " A pod should serve for some seconds after SIGTERM, or have a preStop hook that sleeps.";
        let next = kubectl(&format!("get events -n {namespace} --sort-by=.lastTimestamp"));
        Some(found(place(Kind::Shutdown, server, &ended), summary + remedy, next))
    }

    /// Attempts to connect that got no answer.
    pub(super) fn unreachable(&self, link: &Link<'a>) -> Option<Answer> {
        let one = self
            .worst(link, |one| one.measure == Measure::Connections)
            .filter(|_| link.connects.failed > 0.0)?;
        let pods = self.servers(link);
        let summary = format!("Connections to {}, port {}, get no answer.", link.server, one.port);
        Some(match link.server {
            Party::Outside(_) => {
                found(place(Kind::Unreachable, link.server, &pods), summary, self.trace(one))
            }
            _ => unknown(summary + " No drop or lost node explains that.", self.trace(one)),
        })
    }

    /// By node: the queries of its pods in the window, if its DNS server used to answer and has stopped.
    pub(super) fn unanswered_queries(&self, series: &[&'a Series<'a>]) -> BTreeMap<&'a str, f64> {
        let by_node = grouped(series.iter().copied(), |one| one.client.node.as_str()).into_iter();
        let unanswered = by_node.filter_map(|(node, series)| {
            let of = |measure| course(series.iter().copied().filter(|one| one.measure == measure));
            let (queries, answers) = (of(Measure::Connections), of(Measure::Lookups));
            // Answers that the agent has read late appear in a later slice.
            let is_silent = |slice: &usize| answers.at(*slice).timed == 0.0;
            let window = self.scope.window.clone().take_while(|slice| self.is_over || is_silent(slice));
            let silent = window.filter(is_silent);
            let unanswered: f64 = silent.map(|slice| queries.at(slice).count).sum();
            (unanswered >= 5.0 && !answers.0.is_empty()).then_some((node, unanswered))
        });
        unanswered.collect()
    }

    pub(super) fn lookups(&self, link: &Link<'a>, trail: &[&Party]) -> Option<Answer> {
        let (client, namespace) = (link.client, link.client.namespace());
        let since = self.facts.since(self.onset);
        let flows = kubectl(&format!("skep flows --dns --since {since} --pod {namespace}/{}", client.name()));
        let query = commonest(link.series.iter().copied(), &self.scope.window, |one, _| {
            let query = one.event?.query.as_ref()?;
            Some((query.name.len(), query.name.trim_end_matches('.'), query.code.as_str()))
        });
        let cause = |name: &str| Cause { name: name.to_owned(), ..place(Kind::Dns, client, &[]) };
        let silent = Vec::from_iter(self.unanswered_queries(&link.series).into_keys());
        if !silent.is_empty() {
            let summary = format!(
                "The DNS server of node {} does not answer {client}. Check skep-dns there.",
                listed(&silent)
            );
            let node = if let [node] = silent[..] { node.to_owned() } else { String::new() };
            return Some(found(
                Cause { node, ..cause("") },
                summary,
                kubectl(&format!("skep status {}", silent.join(" "))),
            ));
        }
        let Some((_, name, code)) = query.filter(|_| link.harm.failed > 0.0) else {
            let how = if link.harm.failed > 0.0 {
                "fail".to_owned()
            } else {
                format!("take {}", change(&link.harm))
            };
            return Some(found(cause(""), format!("The DNS lookups of {client} {how}."), flows));
        };
        if code != "NXDOMAIN" {
            let summary = format!(
                "{client} cannot look up {name}: DNS answers {code}. Check the upstream DNS servers."
            );
            return Some(found(cause(name), summary, kubectl("skep status")));
        }
        // A headless Service has a name only while it has endpoints.
        let labels = Vec::from_iter(name.split('.').chain([namespace]));
        let services = labels
            .windows(2)
            .take(2)
            .map(|pair| ServiceName { name: pair[0].into(), namespace: pair[1].into() });
        let mut headless =
            services.filter(|name| self.facts.service(name).is_some_and(|one| one.cluster_ip == "None"));
        let is_served = |name: &ServiceName| self.facts.selected(name).iter().any(|pod: &&Pod| pod.is_ready);
        if let Some(service) = headless.find(|service| !is_served(service)) {
            return Some(
                self.no_endpoints(&service, None, trail)
                    .with([format!("So the name {name} does not exist.")]),
            );
        }
        let is_inner = !name.contains('.') || name.contains(".svc");
        let next = if is_inner { kubectl("get services --all-namespaces") } else { flows };
        Some(found(cause(name), format!("{client} looks up the name {name}, which does not exist."), next))
    }

    /// The loss on a link. All traffic between nodes helps to tell which of them is at fault.
    pub(super) fn packet_loss(&self, link: &Link<'a>) -> Option<Answer> {
        let lossy = link.paths.lossy();
        lossy.first()?;
        let between_nodes = self
            .traffic
            .series
            .iter()
            .filter(|one| !one.client.node.is_empty() && !one.server.node.is_empty());
        let all = self.paths(&Vec::from_iter(between_nodes));
        let path = lossy.into_iter().find(|path| all.is_beyond_load(&path.nodes))?;
        let node = all.shared_node().filter(|node| path.nodes.contains(node)).unwrap_or_default();
        let [one, other] = &path.nodes;
        let summary = match node.as_str() {
            "" => format!("The network loses packets between {one} and {other}."),
            node => format!("The network loses packets to or from node {node}."),
        };
        let times = |is: &dyn Fn(&Series<'_>) -> bool| {
            let sums = course(link.series.iter().copied().filter(|one| is(one))).sum(&self.scope.window);
            (sums.timed > 0.0).then(|| sums.latency())
        };
        let client = times(&|one| one.measure == Measure::ClientTurns);
        let server = times(&|one| matches!(one.measure, Measure::Calls | Measure::ServerTurns));
        let gap =
            client.zip(server).filter(|(client, server)| *client > 2.0 * server).map(|(client, server)| {
                let (client, server) = (time(client), time(server));
                format!("Clients waited {client} for {}, which answered in {server}.", link.server.name())
            });
        let nodes =
            Vec::from_iter(path.nodes.iter().filter(|node| self.facts.nodes.contains_key(*node)).cloned());
        let next = kubectl(&format!("skep status {}", nodes.join(" ")));
        let name = if let Party::Outside(name) = link.server { name.clone() } else { String::new() };
        let cause = Cause { kind: Kind::PacketLoss, node, nodes, name, ..Cause::default() };
        Some(found(cause, summary, next).with([format!("{path}.")]).with(gap))
    }
}
