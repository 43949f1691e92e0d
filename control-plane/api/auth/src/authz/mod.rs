//! Authorization: RBAC, and the node authorizer, which lets an agent (`system:node:NAME` in group `system:nodes`) read the
//! objects that pods on its node refer to and write its own objects. With [`Settings`], webhooks have a say too.

pub mod aggregate;
mod chain;
mod configuration;
pub mod defaults;
pub mod escalate;
mod graph;
pub mod node;
pub mod permissions;
pub mod rbac;
mod read;
#[cfg(test)]
mod tests;
mod webhook;

pub use chain::Settings;
pub use chain::{Opinion, Verdict};
pub use configuration::AuthorizationWebhookSettings;

use crate::reload::SettingsError;
use chain::{Chain, Inquiry};
use graph::Graph;
use rbac::{Access, Policy, Rule};
use serde_json::json;
use skep_api::expressions::identity::IdentityCompiler;
use skep_client::informer::{Change, Informer};
use skep_client::{Client, Collection, Patch, WriteOptions};
use skep_macros::dyn_async;
use skep_metrics::Exposition;
use skep_object::{Reason, Status};
use skep_registry::cache::{CachedIndex, Caches};
use skep_registry::hooks::{Authorizer, Decision};
use skep_registry::request::{RequestInfo, UserInfo};
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// RBAC and node authorizer over the watch cache; their indexes are updated before each decision.
pub struct Rbac {
    policy: CachedIndex<Policy>,
    graph: Arc<CachedIndex<Graph>>,
    /// Updates the graph as pods change, so that no request has to catch up with many.
    _following: JoinSet<()>,
    node_rules: Vec<Rule>,
    /// The configured authorizers, if they are not just these two.
    chain: Option<Arc<Chain>>,
}

#[dyn_async]
impl Authorizer for Rbac {
    async fn authorize(&self, user: &UserInfo, info: &RequestInfo) -> Decision {
        match self.verdict(user, &Access::from(info), &info.version).await.into_result() {
            Ok(why) => Decision::Allow(why),
            Err(why) => Decision::Deny(why),
        }
    }

    fn names_path(&self, user: &UserInfo, info: &RequestInfo, prefix: &str) -> bool {
        self.rules_for(user, "").0.into_iter().any(|mut rule| {
            rule.non_resource_urls.retain(|url| url.starts_with(prefix));
            rule.allows(&Access::from(info))
        })
    }

    fn expose(&self, out: &mut Exposition) {
        if let Some(chain) = &self.chain {
            chain.expose(out);
        }
    }
}

impl Rbac {
    /// Reads the configuration file now if it has changed, instead of at the next interval.
    pub fn reload(&self) {
        if let Some(chain) = &self.chain {
            chain.reload();
        }
    }

    /// An authorizer over the caches. Must be called within a tokio runtime.
    pub fn new(caches: Arc<Caches>) -> Self {
        let graph = Arc::new(CachedIndex::new(caches.clone()));
        Rbac {
            policy: CachedIndex::new(caches),
            _following: graph.follow(|_| {}),
            graph,
            node_rules: NODE_ROLES.into_iter().flat_map(defaults::rules_of).collect(),
            chain: None,
        }
    }

    /// Decides as the settings say. Needs a runtime, in which the configuration file is read again.
    ///
    /// # Errors
    /// If a setting is invalid.
    pub fn with_settings(
        self,
        settings: &Settings,
        compiler: Arc<dyn IdentityCompiler>,
    ) -> Result<Self, SettingsError> {
        Ok(Rbac { chain: Chain::start(settings, compiler).map_err(SettingsError)?, ..self })
    }

    /// Decides on a request, in this version of the resource if it is known.
    pub async fn verdict(&self, user: &UserInfo, access: &Access<'_>, version: &str) -> Verdict {
        match &self.chain {
            None => self.decide_built_in(user, access).into(),
            Some(chain) => chain.decide(self, &Inquiry { user, access: *access, version }).await,
        }
    }

    /// Decides on a request: `Ok` if it is allowed, `Err` if it is denied, each with a reason that may be empty. Blocks the thread
    /// if a webhook must be asked.
    pub fn decide(&self, user: &UserInfo, attributes: &Access<'_>) -> Result<String, String> {
        match &self.chain {
            None => self.decide_built_in(user, attributes),
            Some(chain) => {
                let inquiry = Inquiry { user, access: *attributes, version: "*" };
                chain.decide_blocking(self, &inquiry).into_result()
            }
        }
    }

    /// The decision of node authorizer and RBAC.
    fn decide_built_in(&self, user: &UserInfo, attributes: &Access<'_>) -> Result<String, String> {
        if user.in_group(rbac::MASTERS) {
            return Ok(String::new());
        }
        let Err(refused) = self.decide_for_node(user, attributes) else { return Ok(String::new()) };
        self.decide_by_roles(user, attributes).map_err(|why| match (refused.as_str(), why.as_str()) {
            (_, "") => refused,
            ("", _) => why,
            (first, second) => format!("{first}\n{second}"),
        })
    }

    /// The decision of the node authorizer, which allows nothing to other users.
    fn decide_for_node(&self, user: &UserInfo, attributes: &Access<'_>) -> Result<String, String> {
        let node = node::name_of(user).ok_or_else(String::new)?;
        node::decide(node, attributes, &self.node_rules, || self.graph.current()).map(|()| String::new())
    }

    /// The decision of RBAC.
    fn decide_by_roles(&self, user: &UserInfo, attributes: &Access<'_>) -> Result<String, String> {
        self.policy.current().decide(user, attributes)
    }

    /// What a SelfSubjectRulesReview lists: all known rules that apply to a user in a namespace, and why there may be more.
    pub fn listed_rules(&self, user: &UserInfo, namespace: &str) -> (Vec<Rule>, Vec<String>) {
        if let Some(chain) = &self.chain {
            return chain.rules_for(self, user, namespace);
        }
        let (rules, unresolved) = self.rules_for(user, namespace);
        (rules, node::unlisted_rules(user).into_iter().chain(unresolved).collect())
    }

    /// All RBAC rules that apply to a user in a namespace, and errors for roles that could not be resolved. Excludes
    /// the permissions that the node authorizer grants.
    pub fn rules_for(&self, user: &UserInfo, namespace: &str) -> (Vec<Rule>, Vec<String>) {
        self.policy.current().rules_for(user, namespace)
    }

    /// The rules of a role; an empty namespace means a ClusterRole.
    pub fn role(&self, namespace: &str, name: &str) -> Option<Arc<[Rule]>> {
        self.policy.current().role(namespace, name).cloned()
    }
}

/// The default ClusterRoles with the rules that apply to all nodes. The node authorizer knows them by itself, because the stored roles
/// may be those of an earlier version: the leader updates them, and may be the last server that is upgraded.
const NODE_ROLES: [&str; 2] = ["system:node", "skep:node-proxier"];

/// Controller that updates the rules of aggregated ClusterRoles, until it is dropped.
pub async fn aggregate_cluster_roles(client: Arc<dyn Client>) {
    let roles = Informer::all(client.clone(), Collection::of(defaults::GROUP, "v1", "clusterroles"));
    roles.synced().await;
    let mut changes: mpsc::UnboundedReceiver<Change> = roles.subscribe();
    while changes.recv().await.is_some() {
        // One pass over all roles covers every pending change.
        while changes.try_recv().is_ok() {}
        for (name, rules) in aggregate::outdated(&roles.list()) {
            let target = Collection::of(defaults::GROUP, "v1", "clusterroles").object(name.clone());
            let patch = Patch::Merge(json!({ "rules": rules }));
            if let Err(status) = client.patch(&target, &patch, &WriteOptions::default()).await {
                tracing::warn!(role = name, %status, "cannot update the rules of an aggregated ClusterRole");
            }
        }
    }
}

/// The 403 of a denied request, with upstream's message.
pub fn forbidden(user: &UserInfo, info: &RequestInfo, why: &str) -> Status {
    let tail = if why.is_empty() { String::new() } else { format!(": {why}") };
    if !info.is_resource {
        let said = format!("User {:?} cannot {} path {:?}", user.name, info.verb, info.path);
        let mut status = Status::new(Reason::Forbidden, format!("forbidden: {}{tail}", escape(&said)));
        status.details = Some(Box::default());
        return status;
    }
    let resource = match info.subresource.as_str() {
        "" => info.resource.clone(),
        sub => format!("{}/{sub}", info.resource),
    };
    let scope = match info.namespace.as_str() {
        "" => "at the cluster scope".to_owned(),
        namespace => format!("in the namespace {namespace:?}"),
    };
    let said = format!(
        "User {:?} cannot {} resource {resource:?} in API group {:?} {scope}",
        user.name, info.verb, info.group
    );
    Status::forbidden(&info.group_resource(), &info.name, format!("{}{tail}", escape(&said)))
}

/// Escapes HTML, as upstream does.
fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}
