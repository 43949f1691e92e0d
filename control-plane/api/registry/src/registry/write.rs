//! Creates and updates objects: checks the request and retries after conflicts. [`Write`] does the rest.

use super::conversion::to_served;
use super::meta::{self, Expected};
use super::owners::{self, Cause};
use super::pipeline::{Old, Write};
use super::versions::Conversions;
use super::{Call, Registry};
use crate::cache::store_key;
use crate::hooks::{Operation, TxnExtras, WriteRequest};
use bytes::Bytes;
use futures::FutureExt;
use serde_json::Value;
use skep_api::Flag;
use skep_api::apply::{self, Writer};
use skep_api::schema::{Schema, Schemas};
use skep_object::time::rfc3339;
use skep_object::{FieldError, GroupVersionKind, Object, Status};
use skep_store::{Compare, Op, Txn, TxnOutcome};
use std::pin::pin;
use std::sync::Arc;

/// Attempts at a write that conflicts with others.
const ATTEMPTS: u32 = 30;
/// Attempts to generate a name that is not in use.
const NAME_ATTEMPTS: u32 = 8;

/// Result of a write.
#[derive(Clone, Debug)]
pub struct Written {
    /// The new version; for a dry run, what it would have been.
    pub object: Arc<Object>,
    /// Whether the object is new.
    pub created: bool,
}

/// Why a transaction did not take place; it can be retried.
pub(super) enum Conflict {
    /// The object was changed, created or deleted meanwhile.
    Object,
    /// A condition of the extra operations failed; with the contended key.
    Extras(Option<Bytes>),
}

/// Computes a new version of an object from the current one (also given as a tree), with warnings. The resource version in the
/// result is a precondition.
pub type Change<'a> = dyn Fn(&Arc<Object>, &Value) -> Result<(Value, Vec<String>), Status> + Send + Sync + 'a;

/// A change of an existing object, and how it is recorded in `managedFields`.
#[derive(Clone, Copy)]
pub(super) struct Update<'a> {
    pub(super) change: &'a Change<'a>,
    pub(super) by: apply::Operation,
    pub(super) versions: &'a Conversions,
}

impl Call<'_> {
    /// This call as admission sees it.
    pub fn write<'a>(&'a self, operation: Operation, name: &'a str) -> WriteRequest<'a> {
        WriteRequest {
            user: self.user,
            resource: self.row,
            subresource: self.subresource,
            operation,
            namespace: self.namespace,
            name,
            path_name: self.name,
            dry_run: self.dry_run,
            origin: self.origin,
            unnamed: false,
            deletion: None,
        }
    }

    pub(super) fn key(&self, name: &str) -> Bytes {
        store_key(&self.row.stored_in(), self.namespace, name).into()
    }

    /// Calls `work` with the author of this write, as recorded in `managedFields`.
    pub(super) fn as_writer<T>(&self, now: jiff::Timestamp, work: impl FnOnce(&Writer<'_>) -> T) -> T {
        work(&Writer {
            manager: self.manager,
            api_version: &self.row.gvk.api_version(),
            subresource: self.subresource,
            reset: skep_kinds::reset_fields(self.row, self.subresource),
            now: &rfc3339(now),
        })
    }

    /// Takes `managedFields` out of `new` and returns their updated value.
    pub(super) fn managed(
        &self,
        operation: apply::Operation,
        old: Option<&Value>,
        new: &mut Value,
        now: jiff::Timestamp,
        versions: &Conversions,
    ) -> Result<Option<Value>, Status> {
        match operation {
            apply::Operation::Apply => Ok(apply::take_managed(new)),
            // As upstream, nobody owns the fields that a binding sets.
            apply::Operation::Update if self.subresource == "binding" => Ok(apply::take_managed(new)),
            apply::Operation::Update => {
                let schema = self.schema()?;
                self.as_writer(now, |writer| apply::track(schema, old, new, writer, versions))
                    .map_err(|pending| apply::ApplyError::from(pending).to_status())
            }
        }
    }

    pub(super) fn schema(&self) -> Result<Schema<'_>, Status> {
        self.row.schema()
    }
}

/// A built-in schema.
pub fn schema_of(name: &str) -> Result<Schema<'static>, Status> {
    Schemas::builtin().get(name).ok_or_else(|| Status::internal(format!("no schema is named {name}")))
}

pub(super) fn canonical(value: Value) -> Result<Bytes, Status> {
    Object::canonical(value).map_err(|e| Status::bad_request(e.to_string()))
}

impl Registry {
    /// Creates an object from a validated body.
    pub async fn create(
        &self,
        call: &Call<'_>,
        body: Value,
        warnings: &mut Vec<String>,
    ) -> Result<Written, Status> {
        self.create_by(apply::Operation::Update, call, body, warnings).await
    }

    /// Creates an object. The body of an apply already contains its `managedFields`.
    pub(super) async fn create_by(
        &self,
        by: apply::Operation,
        call: &Call<'_>,
        mut body: Value,
        warnings: &mut Vec<String>,
    ) -> Result<Written, Status> {
        let row = call.row;
        if row.terminating() {
            let why = "create not allowed while custom resource definition is terminating";
            return Err(Status::forbidden(&row.group_resource(), call.name, why));
        }
        meta::check_kind(&mut body, &row.gvk)?;
        meta::check_namespace(&mut body, call.namespace)?;
        if by == apply::Operation::Apply {
            meta::require_name(&body, call.name)?;
        }
        if !call.name.is_empty() {
            meta::check_name(&mut body, call.name)?;
        }
        // As upstream, text that is not a number is ignored.
        let has_revision =
            meta::text(&body, "resourceVersion").parse::<u64>().is_ok_and(|revision| revision != 0);
        if by == apply::Operation::Update {
            owners::remove_duplicates(&mut body, Cause::Request, warnings);
        }
        let (now, uid) = (jiff::Timestamp::now(), uuid::Uuid::new_v4().to_string());
        let has_generation = row.has(Flag::Generation) && !row.has(Flag::NoInitialGeneration);
        meta::fill_create(&mut body, &uid, now, has_generation);

        let base = meta::text(&body, "generateName").to_owned();
        let generated = meta::text(&body, "name").is_empty() && !base.is_empty();
        let versions = Conversions::of(call, self.caches.table());
        let (mut key_lock, mut name) = (None, String::new());
        for attempt in 0..ATTEMPTS {
            let mut new = body.clone();
            if generated {
                let random = uuid::Uuid::new_v4().as_u128();
                meta::set_text(&mut new, "name", &meta::generated_name(&base, random));
            }
            name = meta::text(&new, "name").to_owned();
            let request = WriteRequest { unnamed: generated, ..call.write(Operation::Create, &name) };
            let write = Write {
                registry: self,
                call,
                request,
                by,
                versions: &versions,
                now,
                attempt,
                old: None,
                new,
                has_revision,
            };
            let mut new_warnings = Vec::new();
            let result = write.run(&mut new_warnings).boxed().await;
            // Warnings are also sent with an error.
            if !matches!(result, Ok(Err(_))) {
                warnings.append(&mut new_warnings);
            }
            match result? {
                Ok(object) => return Ok(Written { object, created: true }),
                Err(Conflict::Object) if generated && attempt + 1 < NAME_ATTEMPTS => {}
                Err(Conflict::Object) => return Err(self.name_in_use(call, &name, !base.is_empty())),
                Err(Conflict::Extras(Some(key))) if key_lock.is_none() => {
                    key_lock = self.lock_key(&key).await
                }
                Err(Conflict::Extras(_)) => {}
            }
        }
        Err(Status::stale(&row.group_resource(), &name))
    }

    /// 409 for the name of an existing object, which may be about to be deleted. As upstream, every name with a base counts as
    /// generated.
    fn name_in_use(&self, call: &Call<'_>, name: &str, has_base: bool) -> Status {
        let resource = call.row.group_resource();
        let mut status = match has_base {
            true => Status::generated_name_exists(&resource, name),
            false => Status::already_exists(&resource, name),
        };
        let found = self.caches.latest(call.row, call.namespace, name).ok().flatten();
        if found.is_some_and(|object| object.meta().deleting()) {
            status.message.insert_str(0, "object is being deleted: ");
        }
        status
    }

    /// Replaces an object, or the part that a subresource exposes, with a validated body. If the object does not exist and its
    /// kind allows creation by update, it is created, provided that `may_create` succeeds.
    pub async fn update(
        &self,
        call: &Call<'_>,
        mut body: Value,
        may_create: impl Future<Output = Result<(), Status>> + Send,
        warnings: &mut Vec<String>,
    ) -> Result<Written, Status> {
        meta::check_kind(&mut body, &call.row.gvk)?;
        meta::check_namespace(&mut body, call.namespace)?;
        meta::require_name(&body, call.name)?;
        meta::check_name(&mut body, call.name)?;
        if call.subresource.is_empty()
            && call.row.has(Flag::CreateOnUpdate)
            && self.caches.latest(call.row, call.namespace, call.name)?.is_none()
        {
            let uid = meta::text(&body, "uid");
            if !uid.is_empty() {
                return Err(meta::other_uid(call.row, call.name, uid, ""));
            }
            // As upstream, only the UID ties an update to an existing object; the resource version must just be valid.
            meta::expected(&body)?;
            may_create.await?;
            meta::set_text(&mut body, "resourceVersion", "");
            return self.create(call, body, warnings).await;
        }
        owners::remove_duplicates(&mut body, Cause::Request, warnings);
        let uid = meta::text(&body, "uid");
        let replace = |current: &Arc<Object>, _: &Value| {
            meta::check_preconditions(call.row, current, uid, None)?;
            Ok((body.clone(), Vec::new()))
        };
        self.change(call, &replace, warnings).await
    }

    /// Changes an object; retried after conflicts.
    pub async fn change(
        &self,
        call: &Call<'_>,
        change: &Change<'_>,
        warnings: &mut Vec<String>,
    ) -> Result<Written, Status> {
        let versions = &Conversions::of(call, self.caches.table());
        let update = Update { change, by: apply::Operation::Update, versions };
        self.change_by(update, call, warnings).await
    }

    /// As [`Registry::change`], also for an apply, whose result already contains its `managedFields`.
    pub(super) async fn change_by(
        &self,
        update: Update<'_>,
        call: &Call<'_>,
        warnings: &mut Vec<String>,
    ) -> Result<Written, Status> {
        let mut key_lock = None;
        for attempt in 0..ATTEMPTS {
            if attempt > 0 && key_lock.is_none() {
                key_lock = self.lock_key(&call.key(call.name)).await;
            }
            let stored = self.latest(call.row, call.namespace, call.name)?;
            let current = to_served(call.row, stored.clone()).await?;
            let mut new_warnings = Vec::new();
            let result = {
                let work =
                    pin!(self.try_change(update, call, (&stored, &current), attempt, &mut new_warnings));
                self.large.run(call.user, stored.body().len(), work).await
            };
            // Warnings are also sent with an error.
            if !matches!(result, Ok(Err(_))) {
                warnings.append(&mut new_warnings);
            }
            if let Ok(object) = result? {
                return Ok(Written { object, created: false });
            }
        }
        Err(Status::stale(&call.row.group_resource(), call.name))
    }

    async fn try_change(
        &self,
        Update { change, by, versions }: Update<'_>,
        call: &Call<'_>,
        (stored, current): (&Arc<Object>, &Arc<Object>),
        attempt: u32,
        warnings: &mut Vec<String>,
    ) -> Result<Result<Arc<Object>, Conflict>, Status> {
        let tree = &current.value();
        let (mut new, mut new_warnings) = loop {
            match (change(current, tree), versions.pending()) {
                (_, Some(pending)) => versions.fetch(pending).await?,
                (changed, None) => break changed?,
            }
        };
        warnings.append(&mut new_warnings);
        meta::check_kind(&mut new, &call.row.gvk)?;
        meta::check_namespace(&mut new, call.namespace)?;
        meta::require_name(&new, call.name)?;
        meta::check_name(&mut new, call.name)?;
        match meta::expected(&new)? {
            Expected::Revision(revision) if revision != current.revision() => {
                return Err(Status::stale(&call.row.group_resource(), call.name));
            }
            Expected::Any if call.row.has(Flag::ConditionalUpdate) => {
                let why = "must be specified for an update";
                let error = FieldError::invalid("metadata.resourceVersion", 0.into(), why);
                // Upstream names the resource where other errors have the kind.
                let resource = GroupVersionKind { kind: call.row.plural.clone(), ..call.row.gvk.clone() };
                return Err(Status::invalid(&resource, call.name, &[error]));
            }
            _ => {}
        }
        let (request, now) = (call.write(Operation::Update, call.name), jiff::Timestamp::now());
        let old = Some(Old { stored, object: current, tree });
        let has_revision = false;
        let write =
            Write { registry: self, call, request, by, versions, now, attempt, old, new, has_revision };
        write.run(warnings).boxed().await
    }

    /// The operations that the resource's transaction hook adds.
    pub(super) async fn extra_ops(
        &self,
        call: &Call<'_>,
        request: &WriteRequest<'_>,
        new: Option<&mut Value>,
        old: Option<&Object>,
        attempt: u32,
    ) -> Result<TxnExtras, Status> {
        match self.extensions.txn_hook_for(call.row) {
            Some(txn_hook) => txn_hook.extra_ops(request, new, old, attempt).await,
            None => Ok(TxnExtras::default()),
        }
    }

    /// A written object in the version of the row; the cache's own object if that is already up to date.
    pub(super) async fn written(
        &self,
        call: &Call<'_>,
        name: &str,
        value: Bytes,
        revision: u64,
    ) -> Result<Arc<Object>, Status> {
        let cached = self.caches.peek(&call.row.stored_in(), call.namespace, name);
        let stored = match cached.filter(|object| object.revision() == revision && !call.dry_run) {
            Some(object) => object,
            None => {
                crate::cache::decode(call.row, value, revision).map(Arc::new).map_err(Status::internal)?
            }
        };
        to_served(call.row, stored).await
    }

    /// Commits a write; a dry run only checks the condition on the object. After a conflict, this server has the version that caused it.
    pub(super) async fn commit(
        &self,
        call: &Call<'_>,
        compare: Compare,
        op: Op,
        extras: TxnExtras,
    ) -> Result<Result<u64, Conflict>, Status> {
        let store = self.caches.store();
        if call.dry_run {
            let found = store.get(compare.key());
            let holds = match &compare {
                Compare::Absent(_) => found.is_none(),
                Compare::Exists(_) => found.is_some(),
                Compare::ModRevision(_, revision) => {
                    found.as_ref().is_some_and(|kv| kv.mod_revision == *revision)
                }
                // It concerns no object.
                Compare::Leader(_) => true,
            };
            // A dry run returns the revision that it started from; a new object has none.
            let revision = found.map_or(0, |kv| kv.mod_revision);
            return Ok(if holds { Ok(revision) } else { Err(Conflict::Object) });
        }
        let contended = extras.contended();
        let mut txn = Txn { compare: vec![compare], ops: vec![op] };
        txn.compare.extend(extras.compare);
        txn.ops.extend(extras.ops);
        let conditions = txn.compare.len();
        txn.compare.extend(call.term.map(Compare::Leader));
        let (index, current) = match store.txn(txn).await.map_err(crate::cache::store_status)? {
            TxnOutcome::Committed { revision } => return Ok(Ok(revision)),
            TxnOutcome::Conflict { index, current } => (index, current),
        };
        if index >= conditions {
            return Err(crate::cache::deposed());
        }
        match current {
            Some(kv) => {
                store.wait_revision(kv.mod_revision).await.map_err(crate::cache::store_status)?;
            }
            // Deleted, at an unknown revision.
            None => self.begin(call).await?,
        }
        Ok(Err(if index == 0 { Conflict::Object } else { Conflict::Extras(contended) }))
    }
}
