//! The in-process client: a fixed user, the same authorization and verbs as over HTTP, and shared objects instead of JSON.

use crate::gate::Permit;
use crate::http::options;
use crate::server::ApiServer;
use futures::StreamExt;
use futures::future::BoxFuture;
use http::Method;
use serde_json::Value;
use skep_api::patch::PatchType;
use skep_api::schema::FieldValidation;
use skep_client::{
    Answer, Client, DeleteOptions, ListOptions, ObjectList, Patch, Request, WatchEvent, WatchOptions,
    WriteOptions,
};
use skep_object::{Object, Status};
use skep_registry::bodies;
use skep_registry::hooks::Origin;
use skep_registry::registry::{
    self, Call, Configuration, Deleted, ListQuery, PatchBody, ReadVersion, Token, Watch, WatchQuery,
    WatchStart,
};
use skep_registry::request::{RequestInfo, UserInfo};
use skep_registry::selection::Selection;
use skep_store::Term;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

struct LocalClient {
    server: Arc<ApiServer>,
    user: UserInfo,
    /// The term of the leader whose actor this is.
    term: Option<Term>,
    /// Whether admission policies and webhooks do not see its writes.
    is_exempt: bool,
}

impl ApiServer {
    /// A client in this process that acts as `user`.
    pub fn local_client(self: &Arc<Self>, user: UserInfo) -> Arc<dyn Client> {
        self.extended_client(user, None, |client| client)
    }

    /// The same for an actor of the leader, of which there must be one in the cluster: its writes fail when this term is over. Until then
    /// this server has every acknowledged write, so that reads need no quorum.
    pub fn actor_client(self: &Arc<Self>, user: UserInfo, term: Term) -> Arc<dyn Client> {
        self.extended_client(user, Some(term), |client| client)
    }

    /// The same for the cluster's initial objects, which no admission policy or webhook sees. In a cluster that was imported or restored,
    /// these could otherwise refuse the binding with which the administrator would remove them.
    pub(crate) fn bootstrap_client(self: &Arc<Self>, user: UserInfo, term: Term) -> Arc<dyn Client> {
        let client =
            LocalClient { server: self.clone(), user: user.clone(), term: Some(term), is_exempt: true };
        self.extended_client(user, Some(term), |_| Arc::new(client))
    }

    /// Either of them with an extension, whose requests are recorded, too.
    pub(crate) fn extended_client(
        self: &Arc<Self>,
        user: UserInfo,
        term: Option<Term>,
        extend: impl FnOnce(Arc<dyn Client>) -> Arc<dyn Client>,
    ) -> Arc<dyn Client> {
        let client = extend(Arc::new(LocalClient {
            server: self.clone(),
            user: user.clone(),
            term,
            is_exempt: false,
        }));
        let agent = component(&user.name).to_owned();
        super::audited::client(self, user, &agent, client)
    }
}

impl LocalClient {
    /// Passes the gate, as a request over HTTP does.
    async fn admit(&self, method: Method, path: &str, query: &str) -> Result<Permit<'_>, Status> {
        self.server.gate.admit_local(&self.user, method, path, query).await
    }

    fn call<'a>(&'a self, permit: &'a Permit<'_>, dry_run: bool) -> Call<'a> {
        let call = permit.call(dry_run, component(&self.user.name));
        Call { term: self.term, origin: if self.is_exempt { Origin::Server } else { call.origin }, ..call }
    }

    fn write_call<'a>(&'a self, permit: &'a Permit<'_>, options: &'a WriteOptions) -> Call<'a> {
        let call = self.call(permit, options.dry_run);
        Call { manager: options.field_manager.as_deref().unwrap_or(call.manager), ..call }
    }
}

/// The field manager of a user: the component's name, as in its user agent. All controllers are part of the controller manager.
fn component(user: &str) -> &str {
    match user.strip_prefix("system:") {
        Some("apiserver") => "kube-apiserver",
        Some(name) if name.starts_with("serviceaccount:kube-system:") => "kube-controller-manager",
        Some(name) => name,
        None => user,
    }
}

/// Counts a write in the metrics of clients, where alerts look for the failures of controllers.
fn counted<T>(method: &str, began: Instant, result: Result<T, Status>) -> Result<T, Status> {
    let code = result.as_ref().map_or_else(|status| status.code, |_| 200);
    skep_client::metrics::count_request("in-process", method, code.try_into().ok(), began.elapsed());
    result
}

fn log_warnings(warnings: &[String], info: &RequestInfo) {
    for text in warnings {
        tracing::debug!(path = %info.path, text, "warning for an in-process client");
    }
}

impl Client for LocalClient {
    // Each verb has a future of its own, so that a read does not allocate the large state of a write.
    fn request<'a>(&'a self, request: Request<'a>) -> BoxFuture<'a, Result<Answer, Status>> {
        let path = request.path();
        match request {
            Request::Get(_) => Box::pin(self.serve_get(path)),
            Request::List(_, options) => Box::pin(self.serve_list(path, options)),
            Request::Watch(_, options) => Box::pin(self.serve_watch(path, options)),
            Request::Create(_, body, options) | Request::CreateSubresource(_, body, options) => {
                Box::pin(self.serve_create(path, body, options))
            }
            Request::Update(_, body, options) => Box::pin(self.serve_update(path, body, options)),
            Request::Patch(_, patch, options) => Box::pin(self.serve_patch(path, patch, options)),
            Request::Delete(_, options) => Box::pin(self.serve_delete(path, options)),
            Request::DeleteCollection(_, selectors, options) => {
                Box::pin(self.serve_delete_collection(path, selectors, options))
            }
        }
    }
}

impl LocalClient {
    async fn serve_get(&self, path: String) -> Result<Answer, Status> {
        let permit = self.admit(Method::GET, &path, "").await?;
        let call = self.call(&permit, false);
        self.server.get_object(&call, call.latest()).await.map(Answer::Object)
    }

    async fn serve_list(&self, path: String, options: &ListOptions) -> Result<Answer, Status> {
        let permit = self.admit(Method::GET, &path, "").await?;
        let query = list_query(&self.call(&permit, false), permit.info(), options)?;
        let listing = self.server.registry.list(permit.row(), &query).await?;
        Ok(Answer::List(ObjectList {
            items: listing.items,
            revision: listing.revision,
            continue_token: listing.token.map(|token| token.encode()),
        }))
    }

    async fn serve_watch(&self, path: String, options: &WatchOptions) -> Result<Answer, Status> {
        let permit = self.admit(Method::GET, &path, "watch=true").await?;
        let begin = match (options.revision, options.send_initial_events) {
            (None, _) if self.term.is_some() => {
                WatchStart::NotOlderThan(self.server.registry.caches.store().revision())
            }
            (None, _) => WatchStart::Latest,
            (Some(0), _) => WatchStart::Cached,
            (Some(revision), true) => WatchStart::NotOlderThan(revision),
            (Some(revision), false) => WatchStart::After(revision),
        };
        let timeout =
            options.timeout_seconds.map_or_else(options::watch_timeout, |s| Duration::from_secs(s.into()));
        let query = WatchQuery {
            namespace: permit.info().namespace.clone(),
            selection: Selection::parse(permit.row(), &options.label_selector, &options.field_selector)?,
            begin,
            mark_initial_end: options.send_initial_events,
            bookmarks: options.bookmarks,
            timeout,
        };
        let watch = self.server.registry.watch(permit.row(), query).await?;
        let events =
            Events { watch, pending: VecDeque::new(), stop: self.server.stopping.subscribe(), failed: false };
        let events = futures::stream::unfold(events, |mut events| async move {
            events.next().await.map(|event| (event, events))
        });
        Ok(Answer::Watch(events.boxed()))
    }

    async fn serve_create(
        &self,
        path: String,
        body: Value,
        options: &WriteOptions,
    ) -> Result<Answer, Status> {
        let permit = self.admit(Method::POST, &path, "").await?;
        counted("POST", Instant::now(), self.post(&permit, body, options).await).map(Answer::Object)
    }

    async fn serve_update(
        &self,
        path: String,
        mut body: Value,
        options: &WriteOptions,
    ) -> Result<Answer, Status> {
        let permit = self.admit(Method::PUT, &path, "").await?;
        let call = self.write_call(&permit, options);
        let mut warnings =
            bodies::check(permit.row(), call.subresource, &mut body, &[], FieldValidation::Ignore)?;
        let written = counted(
            "PUT",
            Instant::now(),
            self.server.update_object(&call, permit.info(), body, &mut warnings).await,
        )?;
        log_warnings(&warnings, permit.info());
        Ok(Answer::Object(written.object))
    }

    async fn serve_patch(
        &self,
        path: String,
        patch: &Patch,
        options: &WriteOptions,
    ) -> Result<Answer, Status> {
        let permit = self.admit(Method::PATCH, &path, "").await?;
        let media_type = patch.content_type();
        let call = self.write_call(&permit, options);
        let mut warnings = Vec::new();
        let ignore = FieldValidation::Ignore;
        if media_type == PatchType::APPLY {
            if options.field_manager.is_none() {
                return Err(options::no_manager());
            }
            let config = Configuration {
                tree: patch.body(),
                duplicates: &[],
                validation: ignore,
                force: options.force,
            };
            let written = counted(
                "PATCH",
                Instant::now(),
                self.server.apply_object(&call, permit.info(), config, &mut warnings).await,
            )?;
            log_warnings(&warnings, permit.info());
            return Ok(Answer::Object(written.object));
        }
        let sent = PatchBody { tree: patch.body(), duplicates: &[], validation: ignore };
        let kind = PatchType::parse(media_type)
            .filter(|_| call.row.patches().contains(&media_type))
            .ok_or_else(|| Status::unsupported_media_type(call.row.patches()))?;
        let written = counted(
            "PATCH",
            Instant::now(),
            self.server.patch_object(&call, kind, sent, &mut warnings).await,
        )?;
        log_warnings(&warnings, permit.info());
        Ok(Answer::Object(written.object))
    }

    async fn serve_delete(&self, path: String, options: &DeleteOptions) -> Result<Answer, Status> {
        let permit = self.admit(Method::DELETE, &path, "").await?;
        let call = self.call(&permit, options.dry_run);
        let mut warnings = Vec::new();
        let deleted = counted(
            "DELETE",
            Instant::now(),
            self.server.delete_object(&call, options, &mut warnings).await,
        )?;
        log_warnings(&warnings, permit.info());
        Ok(match deleted {
            Deleted::Gone(_) => Answer::Deleted,
            Deleted::Stays(object) => Answer::Object(object),
        })
    }

    async fn serve_delete_collection(
        &self,
        path: String,
        selectors: &ListOptions,
        options: &DeleteOptions,
    ) -> Result<Answer, Status> {
        let permit = self.admit(Method::DELETE, &path, "").await?;
        let call = self.call(&permit, options.dry_run);
        let query = list_query(&call, permit.info(), selectors)?;
        self.server.registry.delete_collection(&call, &query, options, &mut Vec::new()).await?;
        Ok(Answer::Deleted)
    }

    async fn post(
        &self,
        permit: &Permit<'_>,
        mut body: Value,
        options: &WriteOptions,
    ) -> Result<Arc<Object>, Status> {
        let (call, info) = (self.write_call(permit, options), permit.info());
        let mut warnings =
            bodies::check(call.row, call.subresource, &mut body, &[], FieldValidation::Ignore)?;
        let object = match self.server.perform_action(&call, info, &body, &mut warnings).await? {
            Some(result) => Object::from_value(result, 0, &[]).map(Arc::new).map_err(Status::internal)?,
            None => self.server.create_object(&call, body, &mut warnings).await?.object,
        };
        log_warnings(&warnings, info);
        Ok(object)
    }
}

fn list_query(call: &Call<'_>, info: &RequestInfo, options: &ListOptions) -> Result<ListQuery, Status> {
    let read_version = match options.revision {
        None => call.latest(),
        Some(0) => ReadVersion::Cached,
        Some(revision) => ReadVersion::NotOlderThan(revision),
    };
    Ok(ListQuery {
        namespace: info.namespace.clone(),
        selection: Selection::parse(call.row, &options.label_selector, &options.field_selector)?,
        read_version,
        limit: options.limit,
        token: options.continue_token.as_deref().map(Token::decode).transpose()?,
    })
}

struct Events {
    watch: Watch,
    pending: VecDeque<registry::WatchEvent>,
    stop: tokio::sync::watch::Receiver<bool>,
    failed: bool,
}

impl Events {
    async fn next(&mut self) -> Option<Result<WatchEvent, Status>> {
        loop {
            if let Some(event) = self.pending.pop_front() {
                return Some(Ok(match event {
                    registry::WatchEvent::Added(object, _) => WatchEvent::Added(object),
                    registry::WatchEvent::Modified(object, _) => WatchEvent::Modified(object),
                    registry::WatchEvent::Deleted(object, _) => WatchEvent::Deleted(object),
                    registry::WatchEvent::Bookmark { revision, initial_end } => {
                        WatchEvent::Bookmark { revision, initial_events_end: initial_end }
                    }
                }));
            }
            if self.failed {
                return None;
            }
            let batch = tokio::select! {
                batch = self.watch.next() => batch?,
                _ = self.stop.wait_for(|stop| *stop) => return None,
            };
            match batch {
                Ok(batch) => self.pending.extend(batch),
                Err(status) => {
                    self.failed = true;
                    return Some(Err(status));
                }
            }
        }
    }
}
