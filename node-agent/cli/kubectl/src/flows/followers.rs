//! Follows the events of several nodes. Each node has a task, which connects again when its stream ends.

use crate::agents::{Failure, Node, Viewer};
use futures::StreamExt as _;
use skep_base::Backoff;
use skep_client::{Config, ConfigError};
use skep_reports::FlowEvent;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;

/// Delays before reconnecting to an agent.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));

/// Maximum number of streams on one connection. The API server may allow only 100, and these streams never finish, so further streams would
/// wait forever.
const STREAMS: usize = 50;

/// What the tasks report.
pub(super) enum Message {
    /// An event of a node.
    Event(Box<FlowEvent>),
    /// The nodes of the cluster.
    Nodes(Vec<Node>),
    /// A node cannot be followed. Sent once, until it was followed again.
    Unreachable {
        /// Its name.
        node: String,
        /// The reason.
        failure: Failure,
    },
}

/// The tasks, by node.
pub(super) struct Followers<'a> {
    config: &'a Config,
    messages: mpsc::Sender<Message>,
    tasks: BTreeMap<String, Follower>,
    /// The client for new tasks, and the number of tasks that have used this client.
    client: (Viewer, usize),
}

struct Follower {
    presence: String,
    task: AbortHandle,
}

impl<'a> Followers<'a> {
    /// Follows no node yet. The tasks will send to `messages`.
    pub(super) fn new(
        config: &'a Config,
        viewer: &Viewer,
        messages: mpsc::Sender<Message>,
    ) -> Result<Self, ConfigError> {
        let client = (viewer.with(crate::client(config)?), 0);
        Ok(Followers { config, messages, tasks: BTreeMap::new(), client })
    }

    /// Follows these nodes and no others.
    pub(super) fn set_nodes(&mut self, nodes: &[Node]) -> Result<(), ConfigError> {
        self.tasks.retain(|name, follower| {
            let is_same = |node: &Node| node.name == *name && node.presence == follower.presence;
            let stays = nodes.iter().any(is_same);
            if !stays {
                follower.task.abort();
            }
            stays
        });
        for node in nodes {
            if self.tasks.contains_key(&node.name) {
                continue;
            }
            if self.client.1 == STREAMS {
                self.client = (self.client.0.with(crate::client(self.config)?), 0);
            }
            self.client.1 += 1;
            let work = follow(self.client.0.clone(), node.name.clone(), self.messages.clone());
            let task = tokio::spawn(work).abort_handle();
            self.tasks.insert(node.name.clone(), Follower { presence: node.presence.clone(), task });
        }
        Ok(())
    }
}

/// Follows a node until the receiver is gone.
async fn follow(viewer: Viewer, node: String, messages: mpsc::Sender<Message>) {
    let mut delays = RETRY.delays();
    let mut is_reported = false;
    while !messages.is_closed() {
        let failure = match viewer.follow(&node).await {
            Ok(mut lines) => {
                delays.reset();
                is_reported = false;
                loop {
                    let event = match lines.next().await {
                        // An agent that is restarted ends the stream.
                        None => break None,
                        Some(Err(status)) => break Some(Failure::new(status.message)),
                        Some(Ok(line)) => serde_json::from_slice::<FlowEvent>(&line),
                    };
                    let message = match event {
                        Ok(event) => Message::Event(Box::new(event)),
                        Err(e) => {
                            break Some(Failure::new(format!("invalid event from the node's agent: {e}")));
                        }
                    };
                    if messages.send(message).await.is_err() {
                        return;
                    }
                }
            }
            Err(failure) => Some(failure),
        };
        if let Some(failure) = failure
            && !is_reported
        {
            is_reported = true;
            let _ = messages.send(Message::Unreachable { node: node.clone(), failure }).await;
        }
        tokio::time::sleep(delays.failed()).await;
    }
}
