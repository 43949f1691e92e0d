//! The listeners of `/skep/flows`. Each has a limited backlog: one that is too slow misses events, and is told how many.

use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use jiff::Timestamp;
use parking_lot::Mutex;
use skep_reports::{EventLimit, FlowEvent, Team};
use std::sync::{Arc, Weak};
use std::time::Instant;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Notify, broadcast};

/// Maximum number of listeners.
const MAX_LISTENERS: usize = 32;
/// Maximum numbers of those of one team, and of all teams.
const MAX_OF_TEAMS: (usize, usize) = (4, MAX_LISTENERS / 2);
/// Maximum number of lines that wait for a listener.
const BACKLOG: usize = 1024;

/// What an event is about. Each kind has a limit of its own, so that many connections do not hide a dropped packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FlowKind {
    /// A connection was opened or has ended.
    Connection,
    /// A connection has failed, or was reset.
    Failure,
    /// A packet was dropped.
    Dropped,
    /// A policy would have dropped a connection.
    Reported,
    /// A DNS query.
    Query,
}

impl FlowKind {
    const COUNT: usize = Self::Query as usize + 1;
}

/// Live events for all listeners.
pub(super) struct Flows {
    node: String,
    /// Lines of JSON; `None` ends the streams.
    lines: broadcast::Sender<Option<Bytes>>,
    /// The teams of listeners that have one.
    teams: Mutex<Vec<Weak<Team>>>,
    /// Notified of each new listener.
    joined: Notify,
    /// By [`FlowKind`].
    limits: Mutex<[EventLimit; FlowKind::COUNT]>,
    began: Instant,
    /// Why the last streams ended, for the next listener.
    failure: Mutex<Option<String>>,
}

fn line(event: &FlowEvent) -> Bytes {
    let mut line = serde_json::to_vec(event).unwrap_or_default();
    line.push(b'\n');
    line.into()
}

fn omission(node: &str, omitted: u64) -> FlowEvent {
    FlowEvent { node: node.to_owned(), ..FlowEvent::omission(format!("{:.6}", Timestamp::now()), omitted) }
}

impl Flows {
    /// Without listeners. `node` is the name of this node.
    pub(super) fn new(node: String) -> Self {
        Flows {
            node,
            lines: broadcast::Sender::new(BACKLOG),
            teams: Mutex::default(),
            joined: Notify::new(),
            limits: Mutex::default(),
            began: Instant::now(),
            failure: Mutex::default(),
        }
    }

    /// The name of this node.
    pub(super) fn node(&self) -> &str {
        &self.node
    }

    /// Events from now on, as lines of JSON.
    ///
    /// # Errors
    /// When there are too many listeners, or the last streams have failed; then the next call tries again.
    pub(super) fn listen(
        &self,
        team: Option<Team>,
    ) -> Result<impl Stream<Item = Bytes> + Send + use<>, String> {
        if let Some(failure) = self.failure.lock().take() {
            return Err(failure);
        }
        if self.lines.receiver_count() >= MAX_LISTENERS {
            return Err(format!("{MAX_LISTENERS} clients already follow the connections of this node"));
        }
        let team = team.map(|team| self.admit(team)).transpose()?;
        let listener = (self.lines.subscribe(), self.node.clone());
        self.joined.notify_one();
        let lines = futures::stream::unfold(listener, |(mut lines, node)| async move {
            let next = match lines.recv().await {
                Ok(next) => next?,
                Err(RecvError::Lagged(missed)) => line(&omission(&node, missed)),
                Err(RecvError::Closed) => return None,
            };
            Some((next, (lines, node)))
        });
        Ok(lines.filter_map(move |next| {
            std::future::ready(match &team {
                Some(team) => serde_json::from_slice(&next)
                    .ok()
                    .and_then(|event| team.event(event))
                    .map(|event| line(&event)),
                None => Some(next),
            })
        }))
    }

    /// Counts a listener of a team until the result is dropped.
    fn admit(&self, team: Team) -> Result<Arc<Team>, String> {
        let mut teams = self.teams.lock();
        teams.retain(|one| one.strong_count() > 0);
        let own = teams.iter().filter_map(Weak::upgrade).filter(|one| **one == team).count();
        if own >= MAX_OF_TEAMS.0 || teams.len() >= MAX_OF_TEAMS.1 {
            return Err("too many clients already follow the connections of single namespaces on this node"
                .to_owned());
        }
        let team = Arc::new(team);
        teams.push(Arc::downgrade(&team));
        Ok(team)
    }

    /// Whether anybody listens.
    pub(super) fn has_listeners(&self) -> bool {
        self.lines.receiver_count() > 0
    }

    /// Waits until somebody listens.
    pub(super) async fn wanted(&self) {
        while !self.has_listeners() {
            self.joined.notified().await;
        }
    }

    /// Waits until nobody listens.
    pub(super) async fn unwanted(&self) {
        self.lines.closed().await;
    }

    /// Whether there is room for another event of this kind in this second. Otherwise it is counted.
    pub(super) fn admits(&self, kind: FlowKind) -> bool {
        self.limits.lock()[kind as usize].admits(self.began.elapsed())
    }

    /// Counts events that were lost before.
    pub(super) fn omit(&self, events: u64) {
        self.limits.lock()[FlowKind::Connection as usize].omit(events);
    }

    /// Sends an event of this node to all listeners.
    pub(super) fn send(&self, event: FlowEvent) {
        let event = FlowEvent { node: self.node.clone(), ..event };
        // Fails if the last listener has just left.
        let _ = self.lines.send(Some(line(&event)));
    }

    /// Tells all listeners how many events were omitted, at most once a second.
    pub(super) fn report_omitted(&self) {
        let now = self.began.elapsed();
        let omitted: u64 = self.limits.lock().iter_mut().map(|limit| limit.take_omitted(now)).sum();
        if omitted > 0 {
            self.send(omission(&self.node, omitted));
        }
    }

    /// Ends all streams.
    pub(super) fn fail(&self, why: String) {
        *self.failure.lock() = Some(why);
        let _ = self.lines.send(None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(line: Option<Bytes>) -> FlowEvent {
        serde_json::from_slice(&line.unwrap()).unwrap()
    }

    #[tokio::test]
    async fn slow_listeners_are_told_what_they_missed() {
        let flows = Flows::new("n1".to_owned());
        let mut slow = Box::pin(flows.listen(None).unwrap());
        let mut fast = Box::pin(flows.listen(None).unwrap());
        for port in 0..=BACKLOG {
            let client_port = u16::try_from(port).unwrap();
            flows.send(FlowEvent { client_port, ..FlowEvent::default() });
            assert_eq!(event(fast.next().await).client_port, client_port);
        }
        let first = event(slow.next().await);
        assert_eq!((first.kind.as_str(), first.omitted, first.node.as_str()), ("omitted", 1, "n1"));
        assert_eq!(event(slow.next().await).client_port, 1);
    }

    #[tokio::test]
    async fn many_connections_do_not_hide_dropped_packets() {
        let mut flows = Flows::new(String::new());
        // In its first second, it reports no omissions.
        flows.began -= std::time::Duration::from_secs(5);
        let mut stream = Box::pin(flows.listen(None).unwrap());
        while flows.admits(FlowKind::Connection) {}
        assert!(flows.admits(FlowKind::Dropped) && flows.admits(FlowKind::Failure));
        flows.omit(4);
        flows.report_omitted();
        assert_eq!(event(stream.next().await).omitted, 5);
    }

    #[tokio::test]
    async fn a_failure_ends_the_streams_and_is_told_to_the_next_listener() {
        let flows = Flows::new(String::new());
        let mut stream = Box::pin(flows.listen(None).unwrap());
        flows.fail("no buffer".to_owned());
        assert_eq!(stream.next().await, None);
        assert_eq!(flows.listen(None).err().as_deref(), Some("no buffer"));
        assert!(flows.listen(None).is_ok(), "another attempt");
    }

    #[tokio::test]
    async fn the_number_of_listeners_is_limited() {
        let flows = Flows::new(String::new());
        let mut streams: Vec<_> = (0..MAX_LISTENERS).map(|_| flows.listen(None).unwrap()).collect();
        assert!(flows.listen(None).is_err());
        streams.pop();
        assert!(flows.listen(None).is_ok());
        drop(streams);
        assert!(!flows.has_listeners());
    }

    #[tokio::test]
    async fn teams_get_only_their_events_and_leave_room_for_others() {
        let flows = Flows::new(String::new());
        let listen = |name: &str| flows.listen(Some(Team(name.into()))).map(Box::pin);
        let mut streams = Vec::from_iter(std::iter::from_fn(|| listen("shop").ok()));
        assert_eq!(streams.len(), MAX_OF_TEAMS.0);
        for namespace in ["bank", "shop"] {
            let client = skep_reports::Peer { namespace: namespace.into(), ..Default::default() };
            flows.send(FlowEvent {
                client,
                policies: vec!["bank/a".into(), "bank/b".into()],
                ..FlowEvent::default()
            });
        }
        let first = event(streams[0].next().await);
        assert_eq!((&*first.client.namespace, first.policies), ("shop", vec!["bank/*".to_owned()]));
        streams.extend((0..).map_while(|number| listen(&number.to_string()).ok()));
        assert_eq!(streams.len(), MAX_OF_TEAMS.1);
        assert!(flows.listen(None).is_ok());
    }
}
