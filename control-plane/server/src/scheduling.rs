//! The scheduler's configuration file, and the path at which every server explains the placement of a pod.

use anyhow::{Context, anyhow};
use http::header::CONTENT_TYPE;
use http::{Method, Response};
use skep_apiserver::{ApiServer, AuthorizedRequest, Handler};
use skep_client::{Collection, placement};
use skep_macros::dyn_async;
use skep_object::Status;
use skep_registry::hooks::{Authorizer, Body, Decision, full};
use skep_registry::request::{RequestInfo, UserInfo};
use skep_scheduler::{Config, Explainer};
use std::path::Path;
use std::sync::{Arc, OnceLock, Weak};

/// The user that the scheduler authenticates as.
pub(crate) fn scheduler_user() -> UserInfo {
    UserInfo::new("system:kube-scheduler", &[])
}

/// Reads the file of `--scheduler-config`.
pub(crate) fn configuration(file: Option<&Path>) -> anyhow::Result<Arc<Config>> {
    let Some(file) = file else { return Ok(Arc::default()) };
    let text = skep_client::text::read(file)
        .with_context(|| format!("cannot read {}, which --scheduler-config names", file.display()))?;
    let config =
        Config::parse(&text).map_err(|why| anyhow!("--scheduler-config {}: {why}", file.display()))?;
    Ok(Arc::new(config))
}

/// Serves [`placement::PATH`]. The gate lets those pass who may get the pod.
pub(crate) struct Placements {
    explainer: Explainer,
    authorizer: Arc<dyn Authorizer>,
    server: OnceLock<Weak<ApiServer>>,
}

impl Placements {
    /// `config` is `None` if the scheduler is turned off.
    pub(crate) fn new(config: Option<Arc<Config>>, authorizer: Arc<dyn Authorizer>) -> Arc<Self> {
        let explainer = Explainer::new(config, Arc::new(skep_cel::DeviceRules));
        Arc::new(Placements { explainer, authorizer, server: OnceLock::new() })
    }

    /// Sets the server whose objects are read.
    pub(crate) fn attach(&self, server: &Arc<ApiServer>) {
        let _ = self.server.set(Arc::downgrade(server));
    }
}

#[dyn_async]
impl Handler for Placements {
    async fn handle(&self, authorized: AuthorizedRequest) -> Result<Response<Body>, Status> {
        let AuthorizedRequest { user, info, request, .. } = authorized;
        let (namespace, name) = placement::pod_of(&info.path).ok_or_else(Status::unknown_path)?;
        if request.method() != Method::GET {
            return Err(Status::method_not_allowed());
        }
        let server = self.server.get().and_then(Weak::upgrade).ok_or_else(Status::unknown_path)?;
        // As the user, so that no spelling of the path leads to a pod that the user may not get.
        let pod =
            server.local_client(user.clone()).get(&Collection::core("pods").item(namespace, name)).await?;
        let list_nodes = RequestInfo::parse("GET", "/api/v1/nodes", "");
        let shows_nodes = matches!(self.authorizer.authorize(&user, &list_nodes).await, Decision::Allow(_));
        let placement =
            self.explainer.explain(server.local_client(scheduler_user()), pod, shows_nodes).await?;
        let body = full(serde_json::to_vec(&placement).map_err(Status::internal)?);
        Response::builder().header(CONTENT_TYPE, "application/json").body(body).map_err(Status::internal)
    }
}
