//! The state behind the map for a past period. In place of rates it has the counts of the whole period. Pure: no clock or I/O.

use super::history::{History, Named, past_end};
use super::meter::{Coverage, Meter};
use super::traffic::{
    CallKey, DnsClient, Edge, EdgeKey, FIGURES, NodeTraffic, Pair, Refusal, Routed, Traffic,
};
use super::vertex::{Known, Side, Vertex};
use skep_reports::{Figures, Measure, Peer, ServiceName, Subject};
use std::collections::HashSet;

/// In a long period, an address may have had several pods.
fn pair(client: &Peer, server: &Peer, port: u16, protocol: &str) -> Pair {
    let [client, server] =
        [client, server].map(|peer| format!("{} {}/{}", peer.address, peer.namespace, peer.pod));
    Pair { client, server, port, protocol: protocol.to_owned() }
}

/// An edge with these sums of [`Measure::Connections`]. None of its connections counts as open.
fn edge(Named { subject, client, server }: &Named, sums: &Figures) -> Edge {
    let Figures { count, errors, sent_bytes, received_bytes, retransmitted, segments, seconds, .. } = *sums;
    let opened = count.saturating_sub(errors);
    let [opened, failed, sent, received, retransmitted, segments] =
        [opened, errors, sent_bytes, received_bytes, retransmitted, segments].map(|count| count as f64);
    let sums: [f64; FIGURES] =
        [opened, failed, opened, sent, received, retransmitted, seconds, 0.0, 0.0, segments];
    let is_api =
        subject.service.as_ref().is_some_and(|one| one.namespace == "default" && one.name == "kubernetes");
    Edge {
        meter: Meter::of_period(sums),
        client: client.clone(),
        service: subject
            .service
            .clone()
            .map(|ServiceName { namespace, name }| Vertex::Service { namespace, name }),
        server: server.clone().map(|end| if is_api { end.into_api_server(Side::Server) } else { end }),
        changed: 0.0,
    }
}

impl NodeTraffic {
    fn add_edge(&mut self, pair: Pair, edge: Edge) {
        // No two are the same edge.
        self.edges.insert(EdgeKey { pair, service_id: self.edges.len() as u32 }, edge);
    }

    /// `connected` has the pairs that have an edge on any node.
    fn add_sums(&mut self, named: &Named, sums: &Figures, connected: &mut HashSet<Pair>) {
        let Subject { measure, client, server, port, protocol, name, .. } = &named.subject;
        let of_calls = pair(client, server, *port, "TCP");
        match measure {
            Measure::Connections => self.add_edge(pair(client, server, *port, protocol), edge(named, sums)),
            Measure::Lookups => {
                let responses =
                    [("answered", sums.count.saturating_sub(sums.errors)), ("failed", sums.errors)];
                let responses =
                    responses.map(|(name, count)| (name.to_owned(), Meter::of_period([count as f64])));
                // The time also covers the attempts with search domains.
                let seconds = Meter::of_period([sums.latency().unwrap_or_default() * sums.count as f64]);
                self.dns.insert(
                    of_calls.client,
                    DnsClient { end: named.client.clone(), responses: responses.into(), seconds },
                );
            }
            Measure::Routed => {
                let Some(route) = Vertex::route(name) else { return };
                let edge = Edge { service: Some(route.clone()), ..edge(named, &Figures::default()) };
                self.routes
                    .entry((route, of_calls))
                    .or_insert(Routed { edge, meter: Default::default() })
                    .meter
                    .add_period(sums);
            }
            Measure::Throttling | Measure::Other => {}
            _ => {
                // The client's node may lack the period. Probes have no connections either, and no arrows.
                if *measure != Measure::Operations
                    && client.node.is_empty()
                    && connected.insert(of_calls.clone())
                {
                    self.add_edge(of_calls.clone(), edge(named, &Figures::default()));
                }
                let key = CallKey {
                    pair: of_calls,
                    measure: *measure,
                    protocol: protocol.clone(),
                    name: name.clone(),
                };
                self.calls.entry(key).or_default().add_period(sums);
            }
        }
    }
}

impl Traffic {
    /// All of it is at the time zero.
    pub(super) fn recorded(history: &History, known: Known<'_>) -> Self {
        let sums =
            Vec::from_iter(history.nodes().map(|node| (&node.timeline.node, Vec::from_iter(node.sums()))));
        let subjects = sums.iter().flat_map(|(_, sums)| sums).map(|(named, _)| &named.subject);
        let connections = subjects.filter(|subject| subject.measure == Measure::Connections);
        let mut connected =
            connections.map(|one| pair(&one.client, &one.server, one.port, &one.protocol)).collect();
        let (mut traffic, mut counted) = (Traffic::default(), history.counted.clone());
        for (name, sums) in sums {
            let mut node = NodeTraffic::default();
            (node.coverage, node.counted) = (Coverage::WHOLE, std::mem::take(&mut counted));
            sums.iter().for_each(|(named, sums)| node.add_sums(named, sums, &mut connected));
            traffic.nodes.insert(name.clone(), node);
        }
        for event in history.past.events.iter().filter(|event| !event.policies.is_empty()) {
            let (client, server) =
                (past_end(&event.client, Side::Client, known), past_end(&event.server, Side::Server, known));
            let edge = edge(
                &Named { subject: Subject::default(), client, server: Some(server) },
                &Figures::default(),
            );
            let pair = pair(&event.client, &event.server, event.server_port, &event.protocol);
            let node = traffic.nodes.entry(event.node.clone()).or_default();
            node.refusals.push(Refusal {
                pair,
                edge,
                policies: event.policies.clone(),
                is_reported: event.is_reported(),
            });
        }
        for (node, failure) in &history.past.failures {
            traffic.nodes.entry(node.clone()).or_default().problem = Some(failure.message.trim().to_owned());
        }
        traffic
    }
}
