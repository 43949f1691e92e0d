//! Sends messages to the other members, and knows who this member is.

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use openraft::raft::AppendEntriesResponse;
use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};

use super::{Answer, Contacts, Envelope, Message, message};
use crate::{
    command::Command,
    config::{Replication, Timing},
    error::StoreError,
    identity::Identity,
    shared::Shared,
    transport::{ChunkStream, Transport, TransportError},
    types::MemberId,
};

/// Time allowed for transferring a message, at a rate of at least 1 MiB/s.
pub(super) fn transfer_time(message: &Bytes) -> Duration {
    Duration::from_millis(message.len() as u64 / 1024)
}

/// The identity of this member, and the transport to the other members.
pub(crate) struct Peers {
    pub(crate) address: String,
    pub(crate) timing: Timing,
    pub(crate) contacts: Mutex<Contacts>,
    transport: Arc<dyn Transport>,
    shared: Arc<Shared>,
    dir: PathBuf,
    identity: Mutex<Identity>,
    removed: watch::Sender<bool>,
}

impl fmt::Debug for Peers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Peers").field("address", &self.address).finish_non_exhaustive()
    }
}

impl Peers {
    pub(crate) fn new(
        replication: &Replication,
        timing: &Timing,
        dir: &Path,
        identity: Identity,
        shared: &Arc<Shared>,
    ) -> Arc<Peers> {
        Arc::new(Peers {
            address: replication.address.clone(),
            timing: timing.clone(),
            contacts: Mutex::default(),
            transport: replication.transport.clone(),
            shared: shared.clone(),
            dir: dir.to_path_buf(),
            identity: Mutex::new(identity),
            removed: watch::Sender::new(identity.removed),
        })
    }

    pub(crate) fn id(&self) -> MemberId {
        self.identity.lock().id
    }

    pub(crate) fn identity(&self) -> Identity {
        *self.identity.lock()
    }

    /// Makes a new member part of a cluster, durably. Blocks on the disk.
    pub(crate) fn adopt(&self, cluster: u64) -> Result<(), StoreError> {
        self.change_identity(|identity| identity.cluster = identity.cluster.or(Some(cluster)))
    }

    /// Records that this member was removed, durably. Blocks on the disk.
    pub(crate) fn record_removal(&self) -> Result<(), StoreError> {
        self.change_identity(|identity| identity.removed = true)
    }

    fn change_identity(&self, change: impl FnOnce(&mut Identity)) -> Result<(), StoreError> {
        let mut identity = self.identity.lock();
        let mut changed = *identity;
        change(&mut changed);
        if changed != *identity {
            if self.shared.closed() {
                return Err(StoreError::Closed);
            }
            changed.write(&self.dir)?;
            *identity = changed;
        }
        Ok(())
    }

    /// Whether this member was removed from its cluster.
    pub(crate) fn is_removed(&self) -> bool {
        *self.removed.borrow()
    }

    pub(crate) fn subscribe_removed(&self) -> watch::Receiver<bool> {
        self.removed.subscribe()
    }

    pub(crate) fn set_removed(&self) {
        self.removed.send_if_modified(|removed| !std::mem::replace(removed, true));
    }

    fn envelope(&self, receiver: MemberId) -> Result<Envelope, String> {
        let Identity { id, cluster, .. } = self.identity();
        let cluster = cluster.ok_or("this member was not added to a cluster yet")?;
        let membership = self.shared.membership();
        let entry = membership.membership().get_node(&id).and(membership.log_id().as_ref());
        let membership = entry.map_or(0, |entry| entry.index + 1);
        Ok(Envelope { cluster, sender: id, receiver, membership })
    }

    pub(crate) fn encode(&self, receiver: MemberId, message: &Message) -> Result<Bytes, String> {
        message.encode(&self.envelope(receiver)?).map_err(|e| e.to_string())
    }

    /// Sends a message and returns the answer, or why there is none.
    pub(crate) async fn call(
        &self,
        member: MemberId,
        address: &str,
        message: &Message,
        timeout: Duration,
    ) -> Result<Answer, String> {
        self.send(member, address, self.encode(member, message)?, timeout).await
    }

    /// As [`Peers::call`] with [`Message::Write`].
    pub(crate) async fn write(
        &self,
        member: MemberId,
        address: &str,
        commands: &[Command],
        timeout: Duration,
    ) -> Result<Answer, String> {
        let message = message::encode_write(&self.envelope(member)?, commands).map_err(|e| e.to_string())?;
        let timeout = timeout + transfer_time(&message);
        self.send(member, address, message, timeout).await
    }

    /// Sends an encoded message.
    pub(crate) async fn send(
        &self,
        member: MemberId,
        address: &str,
        message: Bytes,
        timeout: Duration,
    ) -> Result<Answer, String> {
        let sent = Instant::now();
        let answer = self.transport.call(address, message, timeout).await;
        self.record(member, sent, answer)
    }

    /// Whether a member runs: not if its machine refuses connections. None if nobody answers.
    pub(crate) async fn is_running(
        &self,
        member: MemberId,
        address: &str,
        timeout: Duration,
    ) -> Option<bool> {
        // The answer does not matter.
        let message = self.encode(member, &Message::Canvass(None)).ok()?;
        let sent = Instant::now();
        let answer = self.transport.call(address, message, timeout).await;
        let is_refused = answer.as_ref().is_err_and(|error| error.refused);
        let is_answered = self.record(member, sent, answer).is_ok();
        (is_answered || is_refused).then_some(is_answered)
    }

    /// Sends a long message; `timeout` is for each part of it.
    pub(crate) async fn stream(
        &self,
        member: MemberId,
        address: &str,
        chunks: ChunkStream,
        timeout: Duration,
    ) -> Result<Answer, String> {
        let sent = Instant::now();
        let answer = self.transport.stream(address, chunks, timeout).await;
        self.record(member, sent, answer)
    }

    fn record(
        &self,
        member: MemberId,
        sent: Instant,
        answer: Result<Bytes, TransportError>,
    ) -> Result<Answer, String> {
        let answer = match answer {
            Ok(bytes) => Answer::decode(&bytes).map_err(|e| e.to_string()),
            Err(error) => Err(error.reason),
        };
        let failure = match &answer {
            // Its answer must not count for the quorum of this leader.
            Ok(Answer::Append(AppendEntriesResponse::HigherVote(_))) => Some("it has a later leader".into()),
            other => other.as_ref().err().cloned(),
        };
        self.contacts.lock().record(member, sent, failure);
        if matches!(answer, Ok(Answer::Removed)) {
            self.set_removed();
            return Err("this member was removed from its cluster".into());
        }
        answer
    }
}
