//! Asks the agents of nodes for resource usage, and keeps the answers for a short time.

use super::summary::{self, NodeUsage};
use bytes::Bytes;
use http::Request;
use http::header::HOST;
use http_body_util::{BodyExt, Limited};
use parking_lot::Mutex;
use serde_json::Value;
use skep_dial::{Dialer, agent};
use skep_object::Object;
use skep_object::conditions::is_ready;
use skep_registry::hooks::full;
use skep_views::{FromTree as _, NodeDetails};
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::Instant;

const PATH: &str = "/stats/summary?only_cpu_and_memory=true";
/// Age up to which an answer is used. By default, autoscalers read every 15 seconds and get a new one each time.
const FRESH: Duration = Duration::from_secs(10);
/// How long answers are kept after the last request.
const KEPT: Duration = Duration::from_secs(120);
/// Time limit for an agent. If nobody has asked it lately, it measures for a second.
const AGENT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for the agent of a node that is not Ready, which probably does not answer.
const UNREADY_TIMEOUT: Duration = Duration::from_secs(1);
/// Time limit for all agents of a request. The others are left out.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of agents that are asked at the same time.
const CONCURRENCY: usize = 500;
/// Maximum number of agents that are asked again at the same time after they did not answer.
const RETRY_CONCURRENCY: usize = 50;
/// Maximum size of an answer in bytes.
const MAX_ANSWER: usize = 16 << 20;

/// An answer, or none if there was an error.
#[derive(Clone)]
struct Answer {
    at: Instant,
    usage: Option<Arc<NodeUsage>>,
}

/// The state of one agent.
#[derive(Default)]
struct AgentState {
    answer: Mutex<Option<Answer>>,
    /// Held while it is asked.
    asking: tokio::sync::Mutex<()>,
}

impl AgentState {
    fn answer(&self) -> Option<Answer> {
        self.answer.lock().clone()
    }

    fn fresh(&self) -> Option<Answer> {
        self.answer().filter(|answer| answer.at.elapsed() < FRESH)
    }

    fn has_failed(&self) -> bool {
        self.answer().is_some_and(|answer| answer.usage.is_none())
    }
}

/// The agents of all nodes.
pub(super) struct Agents {
    dialer: Dialer,
    /// By the name of the node.
    states: Mutex<HashMap<Box<str>, Arc<AgentState>>>,
    permits: Semaphore,
    retry_permits: Semaphore,
    /// Runs the task that frees memory. That of a reader, such as a controller of the leader, can end earlier.
    runtime: Handle,
}

impl Agents {
    /// Must be called within a tokio runtime.
    pub(super) fn new(dialer: Dialer) -> Self {
        let (permits, retry_permits) = (Semaphore::new(CONCURRENCY), Semaphore::new(RETRY_CONCURRENCY));
        Agents { dialer, states: Mutex::default(), permits, retry_permits, runtime: Handle::current() }
    }

    /// The usage of these nodes by name. Nodes whose agents do not answer are left out; the next requests do not wait for them, but
    /// they are asked again in the background.
    pub(super) async fn read(self: &Arc<Self>, nodes: Vec<Arc<Object>>) -> HashMap<Box<str>, Arc<NodeUsage>> {
        let mut found = HashMap::new();
        let mut asked = JoinSet::new();
        for node in nodes {
            let name = node.meta().name.clone();
            let state = self.state(&name);
            if let Some(answer) = state.fresh() {
                found.extend(answer.usage.map(|usage| (name, usage)));
            } else if state.has_failed() {
                if state.asking.try_lock().is_ok() {
                    tokio::spawn(self.clone().ask(state, node, true));
                }
            } else {
                let asking = self.clone().ask(state, node, false);
                asked.spawn(async move { (name, asking.await) });
            }
        }
        let deadline = Instant::now() + TOTAL_TIMEOUT;
        while let Ok(Some(done)) = tokio::time::timeout_at(deadline, asked.join_next()).await {
            if let Ok((name, Some(usage))) = done {
                found.insert(name, usage);
            }
        }
        // Late answers serve the next request.
        asked.detach_all();
        found
    }

    fn state(self: &Arc<Self>, name: &str) -> Arc<AgentState> {
        let mut states = self.states.lock();
        if states.is_empty() {
            self.runtime.spawn(expire(Arc::downgrade(self)));
        }
        states.entry(name.into()).or_default().clone()
    }

    /// Asks an agent, unless another request has just done so.
    async fn ask(
        self: Arc<Self>,
        state: Arc<AgentState>,
        node: Arc<Object>,
        again: bool,
    ) -> Option<Arc<NodeUsage>> {
        let _asking = state.asking.lock().await;
        if let Some(answer) = state.fresh() {
            return answer.usage;
        }
        let permits = if again { &self.retry_permits } else { &self.permits };
        let _permit = permits.acquire().await.ok()?;
        let tree = node.value();
        let limit = if again || is_ready(&tree) { AGENT_TIMEOUT } else { UNREADY_TIMEOUT };
        let answer = tokio::time::timeout(limit, self.usage(&tree)).await;
        let answer = answer.unwrap_or_else(|_| Err(format!("no answer within {}s", limit.as_secs())));
        if let Err(why) = &answer
            && !again
        {
            tracing::warn!(
                node = %node.meta().name, %why,
                "cannot read the resource usage of a node: metrics of it and its pods are missing"
            );
        }
        let usage = answer.ok().map(Arc::new);
        *state.answer.lock() = Some(Answer { at: Instant::now(), usage: usage.clone() });
        usage
    }

    async fn usage(&self, node: &Value) -> Result<NodeUsage, String> {
        let target = agent(&NodeDetails::from_tree(node)).map_err(|status| status.message)?;
        let request = Request::builder()
            .uri(PATH)
            .header(HOST, target.authority())
            .body(full(Bytes::new()))
            .map_err(|why| why.to_string())?;
        let answer = self.dialer.send(&target, request).await.map_err(|why| why.to_string())?;
        let code = answer.status();
        if !code.is_success() {
            return Err(format!("the agent returned {code}"));
        }
        let body = Limited::new(answer.into_body(), MAX_ANSWER).collect().await;
        let body = body.map_err(|why| why.to_string())?.to_bytes();
        summary::parse(&body).map_err(|why| format!("the agent's answer is invalid: {why}"))
    }

    /// Drops agents that nobody has asked lately; returns whether any are left.
    fn expire(&self) -> bool {
        let mut states = self.states.lock();
        states.retain(|_, state| {
            let recent = state.answer().is_some_and(|answer| answer.at.elapsed() < KEPT);
            recent || Arc::strong_count(state) > 1
        });
        !states.is_empty()
    }
}

/// Frees memory while nobody reads metrics.
async fn expire(agents: Weak<Agents>) {
    loop {
        tokio::time::sleep(KEPT).await;
        let any_left = agents.upgrade().is_some_and(|agents| agents.expire());
        if !any_left {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agents_are_forgotten_even_if_the_runtime_of_their_first_reader_has_ended() {
        let runtime =
            || tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        let (server, reader) = (runtime(), runtime());
        let agents = server.block_on(async { Arc::new(Agents::new(crate::tests::dial::dialer())) });
        reader.block_on(async { drop(agents.state("n")) });
        drop(reader);
        assert_eq!(agents.states.lock().len(), 1);
        server.block_on(async { tokio::time::sleep(KEPT * 2).await });
        assert!(agents.states.lock().is_empty());
    }
}
