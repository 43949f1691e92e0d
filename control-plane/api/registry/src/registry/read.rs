//! Get and list.

use super::Registry;
use super::continue_token::Token;
use super::conversion::{all_to_served, to_served};
use crate::cache::{Cache, View, local_key, prefix_of, store_status, too_large};
use crate::hooks::{Source, SourceQuery};
use crate::selection::Selection;
use skep_api::Resource;
use skep_object::{GroupResource, Object, Status};
use skep_store::{StoreError, prefix_end};
use std::sync::Arc;

/// The version to read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReadVersion {
    /// Includes every write acknowledged before the request.
    #[default]
    Latest,
    /// Everything that this server has, which may lack the last writes of other servers.
    Local,
    /// The cached state, which may be stale.
    Cached,
    /// The state at this revision or a later one.
    NotOlderThan(u64),
    /// The state at this revision.
    Exact(u64),
}

/// What to list.
#[derive(Clone, Debug, Default)]
pub struct ListQuery {
    /// Namespace, or empty for all.
    pub namespace: String,
    /// Label and field selectors.
    pub selection: Selection,
    /// Which version; ignored if `token` is set.
    pub read_version: ReadVersion,
    /// Page size; 0 for all.
    pub limit: usize,
    /// Token of the previous page.
    pub token: Option<Token>,
}

/// A list, or a page of one.
#[derive(Clone, Debug, Default)]
pub struct Listing {
    /// By namespace and name.
    pub items: Vec<Arc<Object>>,
    /// The revision of the list.
    pub revision: u64,
    /// Token of the next page; none on the last.
    pub token: Option<Token>,
    /// Number of remaining objects, if known.
    pub remaining: Option<usize>,
}

/// Minimum number of objects to scan at a time for a page with a selector.
const STEP: usize = 2_000;
/// Number of computed objects that are encoded before yielding to other tasks.
const YIELD_INTERVAL: usize = 256;

impl Registry {
    /// Reads an object, in a version that is at least as new as `read_version` requires.
    pub async fn get(
        &self,
        row: &Resource,
        namespace: &str,
        name: &str,
        read_version: ReadVersion,
    ) -> Result<Arc<Object>, Status> {
        if let Some(source) = self.extensions.source_for(row) {
            let selection = Selection::default().named(name);
            let found = computed(&**source, row, SourceQuery { namespace, selection: &selection }).await?;
            let resource = GroupResource::new(row.gvk.group.clone(), row.singular.clone());
            let missing = || Status::not_found(&resource, &local_key(namespace, name));
            return found.into_iter().next().ok_or_else(missing);
        }
        match read_version {
            ReadVersion::Cached => {
                if let Some(found) = self.caches.peek(&row.stored_in(), namespace, name) {
                    return to_served(row, found).await;
                }
            }
            ReadVersion::NotOlderThan(revision) | ReadVersion::Exact(revision) => {
                self.caches.wait(revision).await?
            }
            ReadVersion::Latest => {
                self.caches.confirm().await?;
            }
            ReadVersion::Local => {}
        }
        to_served(row, self.latest(row, namespace, name)?).await
    }

    /// The latest stored version of an object; 404 if there is none.
    pub(super) fn latest(&self, row: &Resource, namespace: &str, name: &str) -> Result<Arc<Object>, Status> {
        let found = self.caches.latest(row, namespace, name)?;
        found.ok_or_else(|| Status::not_found(&row.group_resource(), name))
    }

    /// Lists objects at one revision.
    pub async fn list(&self, row: &Resource, query: &ListQuery) -> Result<Listing, Status> {
        if let Some(source) = self.extensions.source_for(row) {
            let query = SourceQuery { namespace: &query.namespace, selection: &query.selection };
            let items = computed(&**source, row, query).await?;
            return Ok(Listing { items, ..Listing::default() });
        }
        let cache = &*self.stored(row)?;
        let (start, exact) = match (&query.token, query.read_version) {
            (Some(token), _) => (token.start.as_str(), token.revision),
            (None, ReadVersion::Exact(revision)) => ("", Some(revision)),
            (None, ReadVersion::NotOlderThan(revision)) => {
                self.caches.wait(revision).await?;
                ("", None)
            }
            (None, ReadVersion::Cached) => ("", None),
            (None, ReadVersion::Latest | ReadVersion::Local) => {
                self.refresh(query.read_version).await?;
                ("", None)
            }
        };
        // Another server may have named a revision that this one does not have yet.
        if exact.is_some_and(|revision| revision > self.caches.store().revision()) {
            self.caches.confirm().await?;
        }
        if matches!(&query.token, Some(token) if token.revision.is_none()) {
            self.refresh(query.read_version).await?;
        }
        let limit = if query.limit == 0 { usize::MAX } else { query.limit };
        // Without a selector, the next `limit` objects are the page.
        let step = match query.limit {
            0 => 0,
            limit if query.selection.is_everything() => limit,
            limit => limit.max(STEP),
        };
        let first = self.served_step(row, cache, query, start, step, exact).await?;
        let revision = exact.unwrap_or(first.revision);
        let mut listing = Listing { revision, ..Listing::default() };
        let mut view = first;
        loop {
            let mut seen = 0;
            for object in &view.items {
                seen += 1;
                if query.selection.matches(object) {
                    listing.items.push(object.clone());
                    if listing.items.len() == limit {
                        break;
                    }
                }
            }
            if seen == view.items.len() && !view.more {
                return Ok(listing);
            }
            let Some(last) = view.items.get(seen.wrapping_sub(1)) else { return Ok(listing) };
            let next = format!("{}\0", last.meta().key());
            if listing.items.len() == limit {
                listing.remaining = self.remaining(row, query, &next, revision);
                listing.token =
                    Some(Token { start: next, revision: Some(revision), remaining: listing.remaining });
                return Ok(listing);
            }
            view = self.served_step(row, cache, query, &next, step, Some(revision)).await?;
        }
    }

    /// The number of objects after a full page, which begin with the key `next`; none if there is a selector.
    fn remaining(&self, row: &Resource, query: &ListQuery, next: &str, revision: u64) -> Option<usize> {
        if !query.selection.is_everything() {
            return None;
        }
        let known = query.token.as_ref().and_then(|token| token.remaining?.checked_sub(query.limit));
        known.or_else(|| {
            let (low, end) = key_range(row, &query.namespace, next);
            Some(self.caches.store().range(low.as_bytes(), &end, 1, Some(revision)).ok()?.count)
        })
    }

    /// Waits until the caches have every acknowledged write, or, for [`ReadVersion::Local`], every write that this server has.
    async fn refresh(&self, read_version: ReadVersion) -> Result<(), Status> {
        match read_version {
            ReadVersion::Local => self.caches.settled().await,
            _ => self.caches.fresh().await.map(drop),
        }
    }

    /// The cache of a stored resource.
    pub(super) fn stored(&self, row: &Resource) -> Result<Arc<Cache>, Status> {
        self.caches
            .cache(&row.stored_in())
            .ok_or_else(|| Status::method_not_supported(&row.group_resource(), "list"))
    }

    /// [`Registry::step`] in the version of the row.
    async fn served_step(
        &self,
        row: &Resource,
        cache: &Cache,
        query: &ListQuery,
        start: &str,
        limit: usize,
        exact: Option<u64>,
    ) -> Result<View, Status> {
        let view = self.step(row, cache, query, start, limit, exact)?;
        Ok(View { items: all_to_served(row, view.items).await?, ..view })
    }

    /// The next stored objects of a range at one revision: from the cache if it still has that state, otherwise from the store's
    /// history.
    fn step(
        &self,
        row: &Resource,
        cache: &Cache,
        query: &ListQuery,
        start: &str,
        limit: usize,
        exact: Option<u64>,
    ) -> Result<View, Status> {
        let reached = self.caches.reached();
        let Some(revision) = exact else {
            let trigger = query.selection.trigger(row);
            let selected =
                trigger.and_then(|trigger| cache.select(reached, &query.namespace, start, &trigger));
            return Ok(selected.unwrap_or_else(|| cache.view(reached, &query.namespace, start, limit)));
        };
        // A compacted revision is an error even if nothing has changed since, so that pagination behaves consistently.
        if revision >= self.caches.store().oldest_revision()
            && let Some(view) = cache.view_at(revision, reached, &query.namespace, start, limit)
        {
            return Ok(view);
        }
        let current = self.caches.store().revision();
        if revision > current {
            return Err(too_large(revision, current));
        }
        let (low, end) = key_range(row, &query.namespace, start);
        if low.as_bytes() >= end.as_slice() {
            return Ok(View { revision, ..View::default() });
        }
        // One more shows whether the range goes on.
        let wanted = if limit == 0 { 0 } else { limit.saturating_add(1) };
        let mut read =
            self.caches.store().page(low.as_bytes(), &end, wanted, revision).map_err(|why| {
                match (&why, &query.token) {
                    (StoreError::Compacted(_), Some(_)) => {
                        expired_token(&Token { start: start.to_owned(), revision: None, remaining: None })
                    }
                    (StoreError::Compacted(_), None) => {
                        Status::expired("The resourceVersion for the provided list is too old.")
                    }
                    _ => store_status(why),
                }
            })?;
        let more = wanted > 0 && read.len() == wanted && read.pop().is_some();
        let items = read.iter().map(|kv| self.caches.object(row, kv)).collect::<Result<Vec<_>, Status>>()?;
        Ok(View { items, revision, more })
    }
}

/// The first key in the store, and the end of the keys, of the objects of a namespace (empty: of all) with local keys from `start` on.
fn key_range(row: &Resource, namespace: &str, start: &str) -> (String, Vec<u8>) {
    let prefix = prefix_of(&row.stored_in());
    let within = if namespace.is_empty() { prefix.clone() } else { format!("{prefix}{namespace}/") };
    let end = prefix_end(within.as_bytes());
    (format!("{prefix}{start}").max(within), end)
}

/// The objects of a resource that is not stored. They have no revision.
async fn computed(
    source: &dyn Source,
    row: &Resource,
    query: SourceQuery<'_>,
) -> Result<Vec<Arc<Object>>, Status> {
    let paths: Vec<&str> = row.selectable_fields.iter().map(|path| &**path).collect();
    let mut found = Vec::new();
    for (at, mut tree) in source.objects(query).await?.into_iter().enumerate() {
        if at % YIELD_INTERVAL == YIELD_INTERVAL - 1 {
            tokio::task::yield_now().await;
        }
        // One source serves all versions of a resource.
        if let Some(tree) = tree.as_object_mut() {
            tree.insert("apiVersion".into(), row.gvk.api_version().into());
        }
        let object = Object::from_value(tree, 0, &paths).map_err(Status::internal)?;
        let within = query.namespace.is_empty() || *object.meta().namespace == *query.namespace;
        if within && query.selection.matches(&object) {
            found.push(Arc::new(object));
        }
    }
    Ok(found)
}

/// 410 for a token whose revision has been compacted; includes a token to continue with the latest state.
fn expired_token(onward: &Token) -> Status {
    let status = Status::expired(
        "The provided continue parameter is too old to display a consistent list result. You can start a new list without \
         the continue parameter, or use the continue token in this response to retrieve the remainder of the results. \
         Continuing with the provided token results in an inconsistent list - objects that were created, modified, or \
         deleted between the time the first chunk was returned and now may show up in the list.",
    );
    super::continue_token::with_continue(status, onward)
}
