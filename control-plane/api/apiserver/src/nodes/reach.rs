//! Tells a node whether this server can connect to its agent. A node behind NAT or a firewall works, but has no logs, exec or metrics.

use super::{Nodes, plain, read};
use crate::gate::{AuthorizedRequest, Handler};
use http::Response;
use skep_auth::authz::node;
use skep_macros::dyn_async;
use skep_object::well_known::REACH_PATH;
use skep_object::{Reason, Status};
use skep_registry::hooks::Body;
use std::sync::Arc;
use std::time::Duration;

/// Every failure takes this long and has the same message: a node chooses its own address, and must not learn what else listens there.
const PATIENCE: Duration = Duration::from_secs(3);
/// A new agent may still be waiting for its certificate.
const RETRY: Duration = Duration::from_secs(1);

pub(super) struct Reach(pub(super) Arc<Nodes>);

#[dyn_async]
impl Handler for Reach {
    async fn handle(&self, request: AuthorizedRequest) -> Result<Response<Body>, Status> {
        let refused = || Status::new(Reason::Forbidden, format!("only nodes may use {REACH_PATH}"));
        let target = self.0.agent_of(node::name_of(&request.user).ok_or_else(refused)?).await?;
        let attempts = async {
            while read(&self.0.dialer, &target, "/healthz").await.is_err() {
                tokio::time::sleep(RETRY).await;
            }
        };
        match tokio::time::timeout(PATIENCE, attempts).await {
            Ok(()) => plain("{}".to_owned()),
            Err(_) => {
                let message = format!("the server cannot connect to the agent at {}", target.authority());
                Err(Status::new(Reason::Conflict, message))
            }
        }
    }
}
