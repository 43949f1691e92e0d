//! Deletion: preconditions, grace period, finalizers (`apiserver/pkg/registry/rest` and `…/generic/registry`).

use super::conversion::{to_served, to_stored};
use super::read::{ListQuery, Listing};
use super::write::Conflict;
use super::{Call, Registry, meta};
use crate::hooks::{Operation, WriteRequest};
use futures::future::BoxFuture;
use futures::stream::FuturesOrdered;
use futures::{FutureExt, StreamExt};
use serde_json::Value;
use skep_api::{Flag, Resource};
use skep_client::{DeleteOptions, Propagation};
use skep_object::time::rfc3339;
use skep_object::{GroupResource, Object, Status};
use skep_store::{Compare, Op};
use std::pin::pin;
use std::sync::Arc;

const ORPHAN: &str = "orphan";
const FOREGROUND: &str = "foregroundDeletion";
const ATTEMPTS: u32 = 30;
/// Concurrent deletions within a collection.
const CONCURRENCY: usize = 8;

/// Result of a deletion.
#[derive(Clone, Debug)]
pub enum Deleted {
    /// The object was deleted; its last version.
    Gone(Arc<Object>),
    /// The object is marked for deletion and still exists.
    Stays(Arc<Object>),
}

impl Deleted {
    /// The object.
    pub fn object(&self) -> &Arc<Object> {
        match self {
            Deleted::Gone(object) | Deleted::Stays(object) => object,
        }
    }
}

/// Whether an object that is marked for deletion can be deleted now.
pub(super) fn is_deletable(row: &Resource, object: &Value) -> bool {
    let metadata = object.get("metadata");
    let get = |key: &str| metadata.and_then(|m| m.get(key));
    !meta::text(object, "deletionTimestamp").is_empty()
        && get("finalizers").and_then(Value::as_array).is_none_or(Vec::is_empty)
        && get("deletionGracePeriodSeconds").and_then(Value::as_i64).unwrap_or(0) == 0
        && !row.strategy.delays_deletion(object)
}

/// The next step of a deletion.
#[derive(Debug, PartialEq)]
enum Step {
    /// Nothing: the deletion is already in progress.
    Nothing,
    /// Mark the object for deletion.
    Mark(Value),
    /// Delete the object.
    Remove,
}

/// Decides the next step of a deletion.
fn step(row: &Resource, old: &Value, options: &DeleteOptions, now: jiff::Timestamp) -> Step {
    let mut new = old.clone();
    let requested = options.grace_period_seconds.map(|seconds| if seconds < 0 { 1 } else { seconds });
    let grace = row.strategy.graceful_deletion(old, requested);
    let deletion_timestamp = meta::text(old, "deletionTimestamp").to_owned();
    let current_grace = old.pointer("/metadata/deletionGracePeriodSeconds").and_then(Value::as_i64);

    let mut graceful = false;
    if let Some(seconds) = grace {
        if deletion_timestamp.is_empty() {
            mark(&mut new, now, seconds);
            graceful = true;
        } else if let Some(current_grace) = current_grace {
            // The grace period of a deletion in progress can only be shortened.
            match requested {
                Some(requested) if requested < current_grace => {
                    let at = deletion_timestamp.parse::<jiff::Timestamp>().unwrap_or(now);
                    let at = at.as_second() - current_grace + requested;
                    if let Some(metadata) = meta::metadata(&mut new) {
                        let at = jiff::Timestamp::from_second(at).unwrap_or(now);
                        metadata.insert("deletionTimestamp".into(), rfc3339(at).into());
                        metadata.insert("deletionGracePeriodSeconds".into(), requested.into());
                    }
                    graceful = true;
                }
                // Without a remaining grace period, finalizers decide below.
                _ if current_grace == 0 => {}
                _ => return Step::Nothing,
            }
        }
    }
    set_finalizers(&mut new, policy(row, old, options));
    let held = new.pointer("/metadata/finalizers").and_then(Value::as_array).is_some_and(|f| !f.is_empty())
        || row.strategy.delays_deletion(&new);
    let left = new.pointer("/metadata/deletionGracePeriodSeconds").and_then(Value::as_i64).unwrap_or(0);
    if !held && (!graceful || left == 0) {
        return Step::Remove;
    }
    if !graceful && deletion_timestamp.is_empty() {
        mark(&mut new, now, 0);
    }
    row.strategy.prepare_delete(&mut new);
    if new == *old { Step::Nothing } else { Step::Mark(new) }
}

fn mark(object: &mut Value, now: jiff::Timestamp, grace: i64) {
    let has_generation = object.pointer("/metadata/generation").and_then(Value::as_i64).unwrap_or(0) > 0;
    if let Some(metadata) = meta::metadata(object) {
        let at = jiff::Timestamp::from_second(now.as_second().saturating_add(grace)).unwrap_or(now);
        metadata.insert("deletionTimestamp".into(), rfc3339(at).into());
        metadata.insert("deletionGracePeriodSeconds".into(), grace.into());
    }
    if has_generation {
        meta::bump_generation(object);
    }
}

/// The propagation policy: the requested one, that of the object's finalizers (none), or that of its kind.
fn policy(row: &Resource, object: &Value, options: &DeleteOptions) -> Option<Propagation> {
    if row.has(Flag::NoDependents) {
        return Some(Propagation::Background);
    }
    if options.propagation.is_some() {
        return options.propagation;
    }
    let has_policy = object
        .pointer("/metadata/finalizers")
        .and_then(Value::as_array)
        .is_some_and(|list| list.iter().filter_map(Value::as_str).any(|f| f == ORPHAN || f == FOREGROUND));
    (row.has(Flag::OrphansDependents) && !has_policy).then_some(Propagation::Orphan)
}

/// Sets the garbage collector's finalizers according to the policy; without a policy they stay.
fn set_finalizers(object: &mut Value, policy: Option<Propagation>) {
    let Some(policy) = policy else { return };
    let finalizer = match policy {
        Propagation::Orphan => Some(ORPHAN),
        Propagation::Foreground => Some(FOREGROUND),
        Propagation::Background => None,
    };
    let Some(metadata) = meta::metadata(object) else { return };
    let mut finalizers: Vec<Value> = metadata
        .get("finalizers")
        .and_then(Value::as_array)
        .map(|list| {
            list.iter()
                .filter(|f| {
                    f.as_str().is_some_and(|f| (f != ORPHAN && f != FOREGROUND) || Some(f) == finalizer)
                })
                .cloned()
                .collect()
        })
        .unwrap_or_default();
    if let Some(finalizer) = finalizer
        && !finalizers.iter().any(|f| f == finalizer)
    {
        finalizers.push(finalizer.into());
    }
    if finalizers.is_empty() {
        metadata.remove("finalizers");
    } else {
        metadata.insert("finalizers".into(), finalizers.into());
    }
}

/// Checks the preconditions: UID and resource version.
fn check_preconditions(row: &Resource, current: &Object, options: &DeleteOptions) -> Result<(), Status> {
    let refuse = |why: String| {
        let named = GroupResource { group: row.gvk.group.clone(), resource: row.gvk.kind.clone() };
        Err(Status::conflict(&named, &current.meta().name, why))
    };
    let (uid, revision) = (&*current.meta().uid, current.revision());
    match (options.uid.as_deref(), options.revision) {
        (Some(requested), _) if !requested.is_empty() && requested != uid => refuse(format!(
            "the UID in the precondition ({requested}) does not match the UID in record ({uid}). The object might have \
             been deleted and then recreated"
        )),
        (_, Some(requested)) if requested != revision => refuse(format!(
            "the ResourceVersion in the precondition ({requested}) does not match the ResourceVersion in record \
             ({revision}). The object might have been modified"
        )),
        _ => Ok(()),
    }
}

/// The warning for a deletion without a propagation policy, if the default of the kind may surprise.
fn policy_warning(row: &Resource, options: &DeleteOptions) -> Option<String> {
    let warning = row.strategy.default_deletion_warning()?;
    options.propagation.is_none().then(|| warning.to_owned())
}

impl Registry {
    /// Deletes an object, or marks it for deletion.
    pub async fn delete(
        &self,
        call: &Call<'_>,
        options: &DeleteOptions,
        warnings: &mut Vec<String>,
    ) -> Result<Deleted, Status> {
        warnings.extend(policy_warning(call.row, options));
        let work = pin!(self.delete_as(call, false, options, warnings));
        self.large.run(call.user, self.stored_size(call), work).await
    }

    /// As [`Registry::delete`]; `unnamed` says whether the client deletes the collection.
    async fn delete_as(
        &self,
        call: &Call<'_>,
        unnamed: bool,
        options: &DeleteOptions,
        warnings: &mut Vec<String>,
    ) -> Result<Deleted, Status> {
        let resource = call.row.group_resource();
        let mut key_lock = None;
        for attempt in 0..ATTEMPTS {
            let found = self.latest(call.row, call.namespace, call.name)?;
            let current = to_served(call.row, found).await?;
            check_preconditions(call.row, &current, options)?;
            let request =
                WriteRequest { deletion: Some(options), unnamed, ..call.write(Operation::Delete, call.name) };
            let mut new_warnings = Vec::new();
            if let Err(status) =
                self.admission.validate(&request, None, Some(&current), &mut new_warnings).await
            {
                // Warnings are also sent with an error.
                warnings.append(&mut new_warnings);
                return Err(status);
            }
            let key = call.key(call.name);
            let compare = Compare::ModRevision(key.clone(), current.revision());
            let done = match step(call.row, &current.value(), options, jiff::Timestamp::now()) {
                Step::Nothing => Some(Deleted::Stays(current)),
                Step::Mark(new) => {
                    let value = super::write::canonical(to_stored(call.row, new).await?)?;
                    let op = Op::Put { key, value: value.clone() };
                    match self.commit(call, compare, op, Default::default()).await? {
                        Ok(revision) => {
                            Some(Deleted::Stays(self.written(call, call.name, value, revision).await?))
                        }
                        Err(_) => None,
                    }
                }
                Step::Remove => {
                    let released = self.admission.charge(&request, None, Some(&current)).await?;
                    let extras = self.extra_ops(call, &request, None, Some(&current), attempt).await?;
                    match self.commit(call, compare, Op::Delete { key }, extras.merge(released)).await? {
                        Ok(revision) => Some(Deleted::Gone(Arc::new(current.at_revision(revision)))),
                        Err(Conflict::Extras(Some(key))) if key_lock.is_none() => {
                            key_lock = self.lock_key(&key).await;
                            None
                        }
                        Err(_) => None,
                    }
                }
            };
            if let Some(done) = done {
                warnings.append(&mut new_warnings);
                return Ok(done);
            }
        }
        Err(Status::stale(&resource, call.name))
    }

    /// Deletes all objects that match a query. Returns the deleted or marked objects and the continue token.
    pub async fn delete_collection(
        &self,
        call: &Call<'_>,
        query: &ListQuery,
        options: &DeleteOptions,
        warnings: &mut Vec<String>,
    ) -> Result<Listing, Status> {
        warnings.extend(policy_warning(call.row, options));
        let query = ListQuery { read_version: call.latest(), ..query.clone() };
        let listed = self.list(call.row, &query).await?;
        let mut waiting = listed.items.into_iter();
        // Each deletion takes several kilobytes, so it is made only when it starts.
        let mut running: FuturesOrdered<BoxFuture<'_, _>> = FuturesOrdered::new();
        let mut objects = Vec::new();
        loop {
            while running.len() < CONCURRENCY
                && let Some(object) = waiting.next()
            {
                running.push_back(self.delete_one(call, object, options).boxed());
            }
            match running.next().await {
                None => break,
                Some(Ok((object, mut new_warnings))) => {
                    objects.extend(object);
                    warnings.append(&mut new_warnings);
                }
                Some(Err((status, mut new_warnings))) => {
                    warnings.append(&mut new_warnings);
                    return Err(status);
                }
            }
        }
        Ok(Listing { items: objects, ..listed })
    }

    /// Deletes an object of a collection; none if it no longer exists.
    async fn delete_one(
        &self,
        call: &Call<'_>,
        object: Arc<Object>,
        options: &DeleteOptions,
    ) -> Result<(Option<Arc<Object>>, Vec<String>), (Status, Vec<String>)> {
        let meta = object.meta();
        let call = Call { namespace: &meta.namespace, name: &meta.name, ..*call };
        let mut new_warnings = Vec::new();
        let deleted = {
            let work = pin!(self.delete_as(&call, true, options, &mut new_warnings));
            self.large.run(call.user, object.body().len(), work).await
        };
        match deleted {
            Ok(deleted) => Ok((Some(deleted.object().clone()), new_warnings)),
            Err(status) if status.is_not_found() => Ok((None, new_warnings)),
            Err(status) => Err((status, new_warnings)),
        }
    }
}

#[cfg(test)]
mod tests;
