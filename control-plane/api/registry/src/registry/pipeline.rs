//! The steps of a create or update, in one place: defaulting, admission, preparation, validation, commit.

use super::conversion::to_stored;
use super::owners::{self, Cause};
use super::versions::Conversions;
use super::write::{Conflict, canonical};
use super::{Call, Registry, large, meta, size};
use crate::hooks::{Operation, TxnExtras, WriteRequest};
use serde_json::Value;
use skep_api::resource::update::update_errors;
use skep_api::schema::{FieldValidation, apply_defaults_of, drop_unavailable, forget_empty_lists};
use skep_api::{Context, Flag, apply};
use skep_kinds::changed_prefix;
use skep_object::decode::{MAX_LEVELS, levels};
use skep_object::validation::metadata;
use skep_object::{Object, Reason, Status, budget};
use skep_store::{Compare, Op};
use std::pin::pin;
use std::sync::Arc;

/// Maximum number of levels of a stored object. Lists, watch events and the answers of conversion webhooks, which have up to three
/// more, can then be decoded.
const MAX_STORED_LEVELS: usize = MAX_LEVELS - 3;

/// The fewest bytes that a value typically has in JSON.
const VALUE_BYTES: usize = 4;

/// The version that an update replaces.
#[derive(Clone, Copy)]
pub(super) struct Old<'a> {
    /// As it is stored.
    pub(super) stored: &'a Object,
    /// In the version of the request.
    pub(super) object: &'a Arc<Object>,
    pub(super) tree: &'a Value,
}

/// One attempt to create or update an object.
pub(super) struct Write<'a> {
    pub(super) registry: &'a Registry,
    pub(super) call: &'a Call<'a>,
    pub(super) request: WriteRequest<'a>,
    pub(super) by: apply::Operation,
    pub(super) versions: &'a Conversions,
    pub(super) now: jiff::Timestamp,
    pub(super) attempt: u32,
    /// None for a create.
    pub(super) old: Option<Old<'a>>,
    pub(super) new: Value,
    /// Whether the client sent a resource version for a new object.
    pub(super) has_revision: bool,
}

impl<'a> Write<'a> {
    fn old_object(&self) -> Option<&'a Object> {
        self.old.map(|old| &**old.object)
    }

    fn old_tree(&self) -> Option<&'a Value> {
        self.old.map(|old| old.tree)
    }

    /// Runs all steps, as large work if the new object is large or compiled.
    pub(super) async fn run(
        self,
        warnings: &mut Vec<String>,
    ) -> Result<Result<Arc<Object>, Conflict>, Status> {
        let compiles = self.call.row.has(Flag::Compiles) && self.call.subresource.is_empty();
        let bytes = if compiles { large::LARGEST / 2 } else { VALUE_BYTES * budget::values(&self.new) };
        let (registry, user) = (self.registry, self.call.user);
        registry.large.run(user, bytes, pin!(self.steps(warnings))).await
    }

    /// Runs all steps in order.
    async fn steps(mut self, warnings: &mut Vec<String>) -> Result<Result<Arc<Object>, Conflict>, Status> {
        let managed = self.default().await?;
        let managed = self.admit(managed, warnings).await?;
        if self.old.is_none() {
            self.prepare();
        }
        // Webhooks may name a new object.
        let name = meta::text(&self.new, "name").to_owned();
        let write = Write { request: WriteRequest { name: &name, unnamed: false, ..self.request }, ..self };
        write.finish(managed, warnings).await
    }

    /// The steps after mutating admission.
    async fn finish(
        mut self,
        managed: Option<Value>,
        warnings: &mut Vec<String>,
    ) -> Result<Result<Arc<Object>, Conflict>, Status> {
        let (registry, call, old, tree) = (self.registry, self.call, self.old_object(), self.old_tree());
        let extras = registry.extra_ops(call, &self.request, Some(&mut self.new), old, self.attempt).await?;
        apply::take_managed(&mut self.new);
        apply::put_managed(&mut self.new, managed, tree);
        self.check_size()?;
        check_levels(&self.new)?;
        self.validate(warnings).await?;
        self.commit(extras, warnings).await
    }

    /// Rejects an object that is too large. As upstream, one that fits without `managedFields` loses them, except in an apply.
    fn check_size(&mut self) -> Result<(), Status> {
        let old = self.old_tree();
        match size::check(&self.new, old) {
            Err(_) if self.by == apply::Operation::Update && apply::take_managed(&mut self.new).is_some() => {
                size::check(&self.new, old)
            }
            checked => checked,
        }
    }

    /// Sets defaults. Returns the new `managedFields`.
    async fn default(&mut self) -> Result<Option<Value>, Status> {
        let (call, old) = (self.call, self.old_tree());
        call.row.apply_defaults(&mut self.new)?;
        // Tracking and admission need several times the memory of the object.
        if budget::values(&self.new) > budget::MAX_VALUES {
            self.check_size()?;
        }
        call.row.strategy.default(&mut self.new);
        loop {
            let managed = call.managed(self.by, old, &mut self.new, self.now, self.versions);
            match self.versions.pending() {
                Some(pending) => self.versions.fetch(pending).await?,
                None => return managed,
            }
        }
    }

    /// Mutating admission, which sees the new `managedFields`. Returns them, as webhooks may change them.
    async fn admit(
        &mut self,
        managed: Option<Value>,
        warnings: &mut Vec<String>,
    ) -> Result<Option<Value>, Status> {
        let (admission, old) = (&self.registry.admission, self.old_object());
        apply::put_managed(&mut self.new, managed, None);
        let changed = admission.admit(&self.request, &mut self.new, old, warnings).await?;
        owners::remove_duplicates(&mut self.new, Cause::Admission, warnings);
        let managed = apply::take_managed(&mut self.new);
        if changed {
            self.restore()?;
        }
        // Not earlier: admission judges what the client has sent, also the parts that an update ignores.
        if let Some(old) = self.old_tree() {
            meta::fill_update(&mut self.new, old, self.call.dry_run);
            self.prepare();
        }
        // Compared after admission, which may have restored the old value.
        if let Some(old) = self.old_tree()
            && self.call.subresource != "status"
            && self.call.row.has(Flag::Generation)
            && self.call.row.strategy.generation_changes(&self.new, old)
        {
            meta::bump_generation(&mut self.new);
        }
        if changed && self.call.row.custom.is_some() {
            self.normalize()?;
        }
        Ok(managed)
    }

    /// Removes the unknown fields that admission has added to a custom resource. Until then they count as changes.
    fn normalize(&mut self) -> Result<(), Status> {
        let row = self.call.row;
        let checked = row.check(&mut self.new, &[], FieldValidation::Ignore);
        checked.map_err(|why| Status::internal(why.message))?;
        row.apply_defaults(&mut self.new)
    }

    /// Restores what webhooks must not change, in the same way as for clients.
    fn restore(&mut self) -> Result<(), Status> {
        meta::check_kind(&mut self.new, &self.call.row.gvk)?;
        meta::check_namespace(&mut self.new, self.call.namespace)
    }

    /// Sets fields that clients do not control, and derived ones.
    fn prepare(&mut self) {
        let (row, new, old) = (self.call.row, &mut self.new, self.old.map(|old| old.tree));
        if row.custom.is_none()
            && let Ok(schema) = row.schema()
        {
            drop_unavailable(schema, new, old, self.registry.caches().common_minor());
        }
        let strategy = &row.strategy;
        match (old, self.call.subresource) {
            (None, _) => {
                strategy.prepare_create(new, &Context { now: self.now, user: &self.call.user.name });
            }
            (Some(old), "") => strategy.prepare_update(new, old),
            (Some(old), "status") => {
                strategy.prepare_status_update(new, old);
                strategy.date_status(new, old, self.now);
            }
            (Some(old), other) => strategy.prepare_subresource_update(other, new, old),
        }
    }

    /// Validation by the kind and by admission.
    async fn validate(&self, warnings: &mut Vec<String>) -> Result<(), Status> {
        let (row, strategy, new) = (self.call.row, &self.call.row.strategy, &self.new);
        let mut errors = match self.old_tree() {
            None => metadata::validate_create(new, row.namespaced(), |name, prefix| {
                strategy.validate_name(name, prefix)
            }),
            Some(old) => {
                [metadata::validate_update(new, old), changed_prefix(row, self.call.subresource, new, old)]
                    .concat()
            }
        };
        if row.qualifies_finalizers() {
            errors.extend(metadata::unqualified_finalizers(new));
        }
        let subresource = self.call.subresource;
        errors.extend(match self.old_tree() {
            None => [strategy.validate(new), strategy.validate_create(new)].concat(),
            Some(old) => update_errors(row, new, old, |new, old| match subresource {
                "" => [strategy.validate(new), strategy.validate_update(new, old)].concat(),
                "status" => strategy.validate_status_update(new, old),
                other => strategy.validate_subresource_update(other, new, old),
            }),
        });
        if subresource.is_empty() || self.old.is_none() {
            let old = self.old_tree();
            let expressions = strategy.expressions(new, old);
            // An object whose expressions were accepted by an earlier version can still lose its finalizers.
            if !expressions.is_empty() && old.is_none_or(|old| metadata::desired_state_changed(new, old)) {
                errors.extend(self.registry.expression_errors(self.call, &expressions).await);
            }
        }
        if !errors.is_empty() {
            return Err(Status::invalid(row.stored_as(), self.request.name, &errors));
        }
        if self.call.subresource.is_empty() {
            warnings.extend(strategy.warnings(new, self.old_tree()));
        }
        self.registry.admission.validate(&self.request, Some(new), self.old_object(), warnings).await
    }

    /// Writes the object, or deletes it if it was only waiting for this update.
    async fn commit(
        mut self,
        extras: TxnExtras,
        warnings: &mut Vec<String>,
    ) -> Result<Result<Arc<Object>, Conflict>, Status> {
        let (registry, call, old) = (self.registry, self.call, self.old_object());
        let (row, name) = (call.row, self.request.name);
        if old.is_none() {
            // Go serializes the fields of an empty status.
            apply_defaults_of(row.schema()?, &mut self.new, "status");
        }
        forget_empty_lists(row.schema()?, &mut self.new);
        let key = call.key(name);
        let deletes = super::delete::is_deletable(row, &self.new);
        let extras = if deletes {
            let request = call.write(Operation::Delete, name);
            let released = registry.admission.charge(&request, None, old).await?;
            registry.extra_ops(call, &request, None, old, self.attempt).await?.merge(released)
        } else {
            extras.merge(registry.admission.charge(&self.request, Some(&self.new), old).await?)
        };
        let value = canonical(to_stored(row, self.new).await?)?;
        let compare = match self.old {
            // As upstream, admission and validation come first, and a dry run does not get this far.
            None if self.has_revision && !call.dry_run => {
                let why = "resourceVersion should not be set on objects to be created";
                return Err(Status { code: 500, ..Status::new(Reason::Unknown, why) });
            }
            None => Compare::Absent(key.clone()),
            Some(old) if value == old.stored.body() && !deletes => return Ok(Ok(old.object.clone())),
            Some(old) => Compare::ModRevision(key.clone(), old.stored.revision()),
        };
        if let Some(quota) = registry.quota.get().filter(|_| !deletes) {
            quota.admit(call, value.len(), self.old.map(|old| old.stored), warnings)?;
        }
        let op = if deletes { Op::Delete { key } } else { Op::Put { key, value: value.clone() } };
        match registry.commit(call, compare, op, extras).await? {
            Ok(revision) => {
                let written = registry.written(call, name, value, revision).await?;
                if !call.dry_run && !deletes {
                    registry.admission.stored(&self.request, &written, old);
                }
                Ok(Ok(written))
            }
            Err(conflict) => Ok(Err(conflict)),
        }
    }
}

/// Rejects an object that clients could not decode.
fn check_levels(object: &Value) -> Result<(), Status> {
    let found = levels(object);
    if found <= MAX_STORED_LEVELS {
        return Ok(());
    }
    Err(Status::bad_request(format!(
        "the object has {found} levels of lists and objects, including those in metadata.managedFields; reduce them to at most \
         {MAX_STORED_LEVELS}"
    )))
}
