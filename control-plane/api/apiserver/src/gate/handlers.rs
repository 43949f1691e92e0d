//! Handlers of the paths and subresources that generic code cannot serve.

use super::AuthorizedRequest;
use serde_json::Value;
use skep_macros::dyn_async;
use skep_object::Status;
use skep_registry::action::Action;
use skep_registry::hooks::{Body, Extensions, Source, TxnHook};
use skep_registry::request::RequestInfo;
use std::collections::HashMap;
use std::sync::Arc;

/// Handles a path or a subresource at the HTTP level.
#[dyn_async]
pub trait Handler: Send + Sync + 'static {
    /// The response; an error is sent as a `Status` object.
    async fn handle(&self, exchange: AuthorizedRequest) -> Result<http::Response<Body>, Status>;

    /// The options of a connection, without kind, as admission sees them; none if the subresource is only read.
    fn connection(&self, _info: &RequestInfo, _query: &str) -> Option<Value> {
        None
    }

    /// The path and query of a connection after admission has changed its options; an error if these are invalid.
    fn with_options(
        &self,
        _info: &RequestInfo,
        _uri: &http::Uri,
        _options: &Value,
    ) -> Result<String, String> {
        Err("this subresource has none".to_owned())
    }
}

type SubresourceKey = (String, String, String);

fn subresource_key(group: &str, resource: &str, subresource: &str) -> SubresourceKey {
    (group.to_owned(), resource.to_owned(), subresource.to_owned())
}

/// The registered hooks and special handlers, by path or by resource.
#[derive(Default, Clone)]
pub struct Handlers {
    exact: HashMap<String, Arc<dyn Handler>>,
    prefix: Vec<(String, Arc<dyn Handler>)>,
    connect: HashMap<SubresourceKey, Arc<dyn Handler>>,
    actions: HashMap<SubresourceKey, Arc<dyn Action>>,
    /// What the registry calls.
    pub(crate) extensions: Extensions,
}

impl Handlers {
    /// Registers the handler of a non-resource path.
    pub fn path(&mut self, path: &str, handler: Arc<dyn Handler>) -> &mut Self {
        self.exact.insert(path.to_owned(), handler);
        self
    }

    /// Registers a handler for all paths with this prefix that have no handler of their own. The longest prefix wins.
    pub fn prefix(&mut self, prefix: &str, handler: Arc<dyn Handler>) -> &mut Self {
        self.prefix.push((prefix.to_owned(), handler));
        self.prefix.sort_by_key(|(p, _)| std::cmp::Reverse(p.len()));
        self
    }

    /// Registers a subresource that handles HTTP itself, without a time limit: `log`, `exec`, `proxy`.
    pub fn connect(
        &mut self,
        group: &str,
        resource: &str,
        subresource: &str,
        handler: Arc<dyn Handler>,
    ) -> &mut Self {
        self.connect.insert(subresource_key(group, resource, subresource), handler);
        self
    }

    /// Registers the action of a POST to a subresource, or (with an empty subresource) to a resource that is not stored.
    pub fn action(
        &mut self,
        group: &str,
        resource: &str,
        subresource: &str,
        action: Arc<dyn Action>,
    ) -> &mut Self {
        self.actions.insert(subresource_key(group, resource, subresource), action);
        self
    }

    /// Registers the hook for a resource's transactions.
    pub fn txn_hook(&mut self, group: &str, resource: &str, txn_hook: Arc<dyn TxnHook>) -> &mut Self {
        self.extensions.txn_hooks.insert((group.to_owned(), resource.to_owned()), txn_hook);
        self
    }

    /// Registers the source of a resource that is not stored.
    pub fn source(&mut self, group: &str, resource: &str, source: Arc<dyn Source>) -> &mut Self {
        self.extensions.sources.insert((group.to_owned(), resource.to_owned()), source);
        self
    }

    /// The handler of a non-resource path.
    pub(crate) fn path_handler(&self, path: &str) -> Option<&Arc<dyn Handler>> {
        self.exact
            .get(path)
            .or_else(|| self.exact.get(path.trim_end_matches('/')))
            .or_else(|| self.prefix.iter().find(|(p, _)| path.starts_with(p.as_str())).map(|(_, h)| h))
    }

    /// The handler of a subresource.
    pub(crate) fn connect_handler(&self, info: &RequestInfo) -> Option<&Arc<dyn Handler>> {
        self.connect.get(&subresource_key(&info.group, &info.resource, &info.subresource))
    }

    /// The action of a POST.
    pub fn action_for(&self, info: &RequestInfo) -> Option<&Arc<dyn Action>> {
        self.actions.get(&subresource_key(&info.group, &info.resource, &info.subresource))
    }

    /// The paths with handlers of their own, sorted: what `/` lists.
    pub fn paths(&self) -> Vec<String> {
        let mut paths: Vec<String> = self.exact.keys().cloned().collect();
        paths.sort();
        paths
    }
}
