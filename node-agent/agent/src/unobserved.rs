//! The answers of a node without a dataplane (`service-proxy: off`): each says what the node cannot know.

use crate::agent::Base;
use crate::certificates::Certificates;
use crate::gateway::{self, Gateways};
use crate::plain_http::{self, Answer};
use crate::status::AgentStatus;
use crate::{policies, tasks};
use hyper::StatusCode;
use serde_json::Value;
use skep_macros::dyn_async;
use skep_pods::server::AgentEndpoints;
use skep_reports::NodeReport;
use std::sync::Arc;

pub(crate) struct Unobserved {
    node: String,
    limitation: &'static str,
    status: AgentStatus,
    certificates: Arc<Certificates>,
    gateways: Gateways,
}

impl Unobserved {
    pub(crate) fn start(base: &Base, certificates: Arc<Certificates>) -> Self {
        tasks::spawn(policies::count(base.client.clone(), None, base.status.clone()));
        Self {
            node: base.flags.node_name.clone(),
            limitation: base.flags.network_mode.limitation().unwrap_or_default(),
            status: base.status.clone(),
            certificates,
            gateways: gateway::among(base.informers.pods.clone()),
        }
    }

    fn refusal(&self) -> String {
        format!("{}; use the tools of the CNI plugin", self.limitation)
    }
}

#[dyn_async]
impl AgentEndpoints for Unobserved {
    fn metrics(&self) -> String {
        self.certificates.metrics().into_text()
    }

    fn status(&self) -> Value {
        let report = NodeReport {
            node: self.node.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            policies: self.status.policies(),
            limitation: Some(self.limitation.to_owned()),
            problems: self.status.problems(),
            ..NodeReport::default()
        };
        serde_json::to_value(report).unwrap_or_default()
    }

    fn trace(&self, query: &str) -> Result<Value, String> {
        gateway::trace(&self.gateways, query.strip_prefix("side=gateway&").ok_or_else(|| self.refusal())?)
    }

    async fn applied_endpoints(&self, revision: u64) -> u64 {
        revision
    }

    async fn edges(&self, _namespace: Option<&str>) -> Answer {
        plain_http::text(StatusCode::CONFLICT, &self.refusal())
    }

    async fn flows(&self, _query: &str, _namespace: Option<&str>) -> Answer {
        self.edges(None).await
    }

    async fn capture(&self, _namespace: &str, _pod: &str, _query: &str) -> Answer {
        self.edges(None).await
    }
}
