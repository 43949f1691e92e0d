//! Compares what the programs of both worlds observe after a step.

use nix::errno::Errno;

use super::cluster::{Endpoints, Family, Host, Target};
use super::programs::{Arrival, Event, Outcome};
use super::sequence::{Action, Client, Protocol, Side};

/// The seconds for which netfilter keeps a UDP flow at least.
pub(super) const UDP_TIMEOUT: u32 = 30;

/// In what two outcomes differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Difference {
    /// What arrives, or the errors and the addresses that clients see.
    Events,
    Server,
    SourceAddress,
    /// Only netfilter keeps the client's address and port.
    SourcePort,
    /// Only one of the source ports is below 512, or below 1024.
    ReservedPort,
    /// Only behind netfilter, the flow keeps its source.
    Continuity,
    /// The destination in the error queue.
    Quote,
}

/// An action that applied to its socket.
#[derive(Clone, Copy)]
pub(super) struct Done {
    /// Its place in the sequence.
    pub(super) step: usize,
    pub(super) index: usize,
    pub(super) client: Client,
    pub(super) action: Action,
    pub(super) target: Option<Target>,
    /// The server that it reached in Skep's world.
    pub(super) server: Option<Host>,
    /// The seconds that had passed.
    pub(super) time: u32,
    /// The changes of endpoints before it.
    pub(super) changes: u32,
}

/// A step with both outcomes.
pub(super) struct Case<'a> {
    pub(super) family: Family,
    pub(super) endpoints: &'a Endpoints,
    pub(super) earlier: &'a [Done],
    /// `None` for a step that is no action.
    pub(super) done: Option<Done>,
    pub(super) skep: &'a Outcome,
    pub(super) netfilter: &'a Outcome,
}

impl Case<'_> {
    /// The arrival in each world, if both have one.
    pub(super) fn arrivals(&self) -> Option<(Arrival, Arrival)> {
        self.skep.arrivals.first().copied().zip(self.netfilter.arrivals.first().copied())
    }

    /// Whether an outcome is what the action has without any NAT, where that is certain.
    pub(super) fn works(&self, outcome: &Outcome) -> bool {
        let Some(Done { index, client, action, target, .. }) = self.done else { return false };
        let address = target.map(|target| target.address(self.family));
        let other = |side| if side == Side::Client { Side::Server } else { Side::Client };
        let refused = |side| Event::Error(index, side, Errno::ECONNREFUSED);
        let (arrivals, events) = match (client.protocol, action) {
            (Protocol::Tcp, Action::Connect(_)) => (1, Vec::from_iter(address.map(Event::Peer))),
            (Protocol::Udp, Action::Send | Action::SendTo(_)) => (1, vec![]),
            (_, Action::Answer(_)) => (0, Vec::from_iter(address.map(|from| Event::Datagram(index, from)))),
            (_, Action::Reject(_)) => (0, vec![refused(Side::Client)]),
            (_, Action::Write(side)) => (0, vec![Event::Data(index, other(side))]),
            (Protocol::Tcp, Action::Shutdown(side) | Action::Close(side)) => {
                (0, vec![Event::End(index, other(side))])
            }
            (_, Action::Abort(side)) => {
                (0, vec![Event::Error(index, other(side), Errno::ECONNRESET), Event::End(index, other(side))])
            }
            (_, Action::Complain(side)) => (0, vec![refused(other(side))]),
            (_, Action::Stray(..)) => (0, vec![]),
            _ => return false,
        };
        (outcome.arrivals.len(), &outcome.events) == (arrivals, &events)
            && outcome.quoted.is_none_or(|to| Some(to) == address)
    }

    /// The last datagram of an action's socket to its target that has arrived.
    pub(super) fn request(&self, done: Done) -> Option<&Done> {
        let is_sent =
            |it: &Done| matches!(it.action, Action::Send | Action::SendTo(_)) && it.server.is_some();
        self.earlier.iter().rfind(|it| (it.index, it.target) == (done.index, done.target) && is_sent(it))
    }

    /// Whether its flow may have expired, and has the same source behind netfilter only because that prefers the client's port.
    fn is_idle(&self, done: Done) -> bool {
        let has_own_port = |arrival: &Arrival| arrival.source.port() == arrival.own_port;
        self.request(done).is_some_and(|it| it.time + UDP_TIMEOUT < done.time)
            && self.netfilter.arrivals.iter().all(has_own_port)
    }

    pub(super) fn differences(&self) -> Vec<Difference> {
        let (skep, netfilter) = (self.skep, self.netfilter);
        if (&skep.events, skep.arrivals.len()) != (&netfilter.events, netfilter.arrivals.len()) {
            return vec![Difference::Events];
        }
        let is_misquoted = skep.quoted.zip(netfilter.quoted).is_some_and(|(ours, theirs)| ours != theirs);
        let mut found = Vec::from_iter(is_misquoted.then_some(Difference::Quote));
        let Some(((ours, theirs), done)) = self.arrivals().zip(self.done) else { return found };
        if ours.server != theirs.server {
            return vec![Difference::Server];
        }
        let has_ports = done.client.protocol != Protocol::Ping;
        let is_kept = |at: Arrival| at.source == (done.client.host.address(self.family), at.own_port).into();
        let class = |at: Arrival| [512, 1024].map(|limit| at.source.port() < limit);
        let all = [
            (Difference::SourceAddress, ours.source.ip() != theirs.source.ip()),
            (Difference::SourcePort, has_ports && is_kept(theirs) && !is_kept(ours)),
            (Difference::ReservedPort, has_ports && class(ours) != class(theirs)),
            (Difference::Continuity, theirs.is_as_before && !ours.is_as_before && !self.is_idle(done)),
        ];
        found.extend(all.into_iter().filter(|(_, differs)| *differs).map(|(difference, _)| difference));
        found
    }
}
