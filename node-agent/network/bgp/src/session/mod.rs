//! Pure: the state machine of one connection, from the OPEN message on.
//!
//! Its memory is bounded by the own routes, whatever the peer does: messages of the peer are dropped as they arrive, and changes are
//! encoded only when all earlier ones were sent, so that a slow peer gets the latest state instead of its history.

use crate::failure::{Failure, Notification};
use crate::message::{self, GracefulRestart, KEEPALIVE, Message, Open};
use crate::model::{Attributes, Family, NextHops, Peer, Routes};
use crate::update::{self, Path};
use skep_base::cidr::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long the peer may take for its OPEN.
const OPEN_TIME: Duration = Duration::from_secs(30);
/// How long the peer may accept no byte (RFC 9687).
const SEND_TIME: Duration = Duration::from_secs(480);

/// What came before a session, for graceful restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Restart {
    /// Whether this process has had no session with the peer yet.
    pub is_first: bool,
    /// Whether the routes of an earlier session still work. If not, the peer removes them when this one is established.
    pub is_forwarding_kept: bool,
}

/// An established session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Established {
    /// The families that both sides support.
    pub families: BTreeSet<Family>,
    /// Whether both sides support graceful restart.
    pub is_graceful: bool,
    /// The number of announced prefixes.
    pub routes: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    OpenSent,
    OpenConfirm,
    Established,
}

/// One connection to a peer. After a failure, only [`output`](Self::output) is of use: it may end with a NOTIFICATION.
pub struct Session {
    peer: Peer,
    identifier: Ipv4Addr,
    next_hops: NextHops,
    phase: Phase,
    /// `None` if the peer wants no KEEPALIVE messages.
    hold_time: Option<Duration>,
    has_four_byte_as: bool,
    agreed: Established,
    wanted: Arc<Routes>,
    /// The routes as of the last UPDATE in `output`.
    announced: Arc<Routes>,
    /// The families of which all routes are due, and whether End-of-RIB follows them.
    due_in_full: BTreeMap<Family, bool>,
    /// The beginning of an incomplete message.
    input: Vec<u8>,
    output: Vec<u8>,
    /// How much of `output` was sent.
    position: usize,
    last_received: Instant,
    /// When bytes were last sent, or added to an empty `output`.
    last_sent: Instant,
}

impl Session {
    /// Begins a session of the node with the addresses `node`, on a connection from the address `source`.
    pub fn new(peer: Peer, node: NextHops, source: IpAddr, restart: Restart, now: Instant) -> Self {
        let next_hops = node.with(source);
        let open = Open {
            asn: peer.local_as,
            hold_time: peer.hold_time,
            identifier: node.ipv4,
            families: next_hops.families().collect(),
            has_four_byte_as: true,
            restart: (peer.restart_time > 0).then_some(GracefulRestart {
                seconds: peer.restart_time,
                has_restarted: restart.is_first,
                is_forwarding_kept: restart.is_forwarding_kept,
            }),
        };
        let mut output = Vec::new();
        open.write(&mut output);
        Self {
            peer,
            identifier: open.identifier,
            next_hops,
            phase: Phase::OpenSent,
            hold_time: Some(OPEN_TIME),
            has_four_byte_as: false,
            agreed: Established { is_graceful: open.restart.is_some(), families: open.families, routes: 0 },
            wanted: Arc::default(),
            announced: Arc::default(),
            due_in_full: BTreeMap::new(),
            input: Vec::new(),
            output,
            position: 0,
            last_received: now,
            last_sent: now,
        }
    }

    /// Replaces the routes. They must be complete from the first call on, since End-of-RIB follows them.
    pub fn set_routes(&mut self, routes: Arc<Routes>) {
        self.wanted = routes;
    }

    /// The state of the session, once it is established.
    pub fn established(&self) -> Option<&Established> {
        (self.phase == Phase::Established).then_some(&self.agreed)
    }

    /// Whether the peer has sent its OPEN.
    pub(crate) fn is_answered(&self) -> bool {
        self.phase != Phase::OpenSent
    }

    /// The bytes to send.
    pub fn output(&self) -> &[u8] {
        self.output.get(self.position..).unwrap_or_default()
    }

    /// Records that so many bytes of [`output`](Self::output) were sent.
    pub fn sent(&mut self, bytes: usize, now: Instant) {
        (self.position, self.last_sent) = (self.position + bytes, now);
        if self.output().is_empty() {
            (self.output, self.position) = (Vec::new(), 0);
        }
    }

    /// Handles bytes from the peer.
    ///
    /// # Errors
    /// When they end the session.
    pub fn receive(&mut self, bytes: &[u8], now: Instant) -> Result<(), Failure> {
        let mut input = std::mem::take(&mut self.input);
        input.extend_from_slice(bytes);
        let mut rest = input.as_slice();
        while let Some(message) =
            message::read(&mut rest).map_err(|error| self.end(Failure::Invalid(error)))?
        {
            self.last_received = now;
            self.handle(message).map_err(|failure| self.end(failure))?;
        }
        input.drain(..input.len() - rest.len());
        self.input = input;
        Ok(())
    }

    /// Adds to the output what is due. Returns when it must be called again at the latest; also call it after each other method.
    ///
    /// # Errors
    /// When the peer has been silent, or has not read, for too long.
    pub fn advance(&mut self, now: Instant) -> Result<Instant, Failure> {
        let expiry = self.hold_time.map(|hold_time| self.last_received + hold_time);
        if expiry.is_some_and(|expiry| expiry <= now) {
            return Err(self.end(Failure::HoldTimeExpired));
        }
        let interval = self.hold_time.filter(|_| self.is_answered()).map(|hold_time| hold_time / 3);
        if self.output.is_empty() {
            if self.phase == Phase::Established {
                self.write_changes();
            }
            if self.output.is_empty() && interval.is_some_and(|interval| self.last_sent + interval <= now) {
                message::write(&mut self.output, KEEPALIVE, &[]);
            }
            if !self.output.is_empty() {
                self.last_sent = now;
            }
        } else if self.last_sent + SEND_TIME <= now {
            return Err(Failure::Stalled);
        }
        let next = match interval {
            _ if !self.output.is_empty() => self.last_sent + SEND_TIME,
            Some(interval) => self.last_sent + interval,
            None => now + SEND_TIME,
        };
        Ok(expiry.map_or(next, |expiry| expiry.min(next)))
    }

    /// Ends the session so that the peer withdraws all routes.
    pub(crate) fn cease(&mut self) {
        message::write_notification(&mut self.output, &Notification::PEER_DECONFIGURED);
    }

    fn end(&mut self, failure: Failure) -> Failure {
        if let Some(notification) = failure.notification() {
            message::write_notification(&mut self.output, &notification);
        }
        failure
    }

    fn handle(&mut self, message: Message) -> Result<(), Failure> {
        let unexpected = |notification| Err(Failure::Invalid(notification));
        match (self.phase, message) {
            (_, Message::Notification(sent)) if sent == Notification::BAD_PEER_AS => {
                return Err(Failure::WrongLocalAs(self.peer.local_as));
            }
            (_, Message::Notification(sent)) => return Err(Failure::Notified(sent)),
            (Phase::OpenSent, Message::Open(open)) => self.accept(&open)?,
            (Phase::OpenSent, _) => return unexpected(Notification::UNEXPECTED_IN_OPEN_SENT),
            (Phase::OpenConfirm, Message::Keepalive) => self.phase = Phase::Established,
            (Phase::OpenConfirm, _) => return unexpected(Notification::UNEXPECTED_IN_OPEN_CONFIRM),
            (Phase::Established, Message::Open(_)) => {
                return unexpected(Notification::UNEXPECTED_IN_ESTABLISHED);
            }
            (Phase::Established, Message::Refresh(Some(family)))
                if self.agreed.families.contains(&family) =>
            {
                self.due_in_full.entry(family).or_default();
            }
            (Phase::Established, _) => {}
        }
        Ok(())
    }

    /// Checks the peer's OPEN, and confirms it.
    fn accept(&mut self, open: &Open) -> Result<(), Failure> {
        if open.asn != self.peer.peer_as {
            return Err(Failure::WrongPeerAs { found: open.asn, expected: self.peer.peer_as });
        }
        if open.identifier.is_unspecified()
            || open.identifier == self.identifier && self.external_as().is_none()
        {
            return Err(Failure::Invalid(Notification::BAD_IDENTIFIER));
        }
        if matches!(open.hold_time, 1 | 2) {
            return Err(Failure::Invalid(Notification::UNACCEPTABLE_HOLD_TIME));
        }
        self.agreed.families.retain(|family| open.families.contains(family));
        if self.agreed.families.is_empty() {
            return Err(Failure::NoFamily);
        }
        self.agreed.is_graceful &= open.restart.is_some();
        self.has_four_byte_as = open.has_four_byte_as;
        let seconds = open.hold_time.min(self.peer.hold_time);
        self.hold_time = (seconds > 0).then(|| Duration::from_secs(seconds.into()));
        self.due_in_full = self.agreed.families.iter().map(|family| (*family, true)).collect();
        self.phase = Phase::OpenConfirm;
        message::write(&mut self.output, KEEPALIVE, &[]);
        Ok(())
    }

    fn external_as(&self) -> Option<u32> {
        Some(self.peer.local_as).filter(|own| *own != self.peer.peer_as)
    }

    /// Writes the difference between the announced and the wanted routes.
    fn write_changes(&mut self) {
        if self.due_in_full.is_empty() && Arc::ptr_eq(&self.wanted, &self.announced) {
            return;
        }
        let before = std::mem::replace(&mut self.announced, self.wanted.clone());
        let (external_as, has_four_byte_as) = (self.external_as(), self.has_four_byte_as);
        self.agreed.routes = 0;
        for &family in &self.agreed.families {
            let Some(next_hop) = self.next_hops.of(family) else { continue };
            let in_full = self.due_in_full.remove(&family);
            let mut changed: BTreeMap<&Attributes, Vec<IpNet>> = BTreeMap::new();
            for (prefix, attributes) in self.wanted.iter().filter(|(prefix, _)| Family::of(prefix) == family)
            {
                self.agreed.routes += 1;
                if in_full.is_some() || before.get(prefix) != Some(attributes) {
                    changed.entry(attributes).or_default().push(*prefix);
                }
            }
            let path = Path { external_as, has_four_byte_as, next_hop };
            for (attributes, prefixes) in changed {
                update::announce(&mut self.output, path, attributes, &prefixes);
            }
            let is_gone = |prefix: &IpNet| Family::of(prefix) == family && !self.wanted.contains_key(prefix);
            let gone: Vec<IpNet> = before.keys().copied().filter(is_gone).collect();
            update::withdraw(&mut self.output, family, &gone);
            if in_full == Some(true) {
                update::end_of_rib(&mut self.output, family);
            }
        }
    }
}

#[cfg(test)]
mod tests;
