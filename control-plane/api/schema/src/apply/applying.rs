//! Applying a configuration: merge, conflicts, and removal of fields that are no longer applied.

use super::managed::{Entry, Managed, Operation, UNOWNED, Writer, take_managed};
use super::set::{FieldSet, format_path};
use super::typed;
use super::versions::{Changes, PendingConversion, Versions};
use crate::schema::{Schema, inspect_applied};
use serde_json::Value;
use skep_object::budget::{MAX_MESSAGES, MAX_PATH, MAX_VALUES, TooManyValues, cut, values};
use skep_object::status::StatusDetails;
use skep_object::well_known::LAST_APPLIED;
use skep_object::{Reason, Status, StatusCause};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

/// The field manager that takes over fields of its client-side applies.
const KUBECTL: &str = "kubectl";
const BEFORE: &str = "before-first-apply";

/// A field that another manager owns and the configuration would change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// The manager as in messages: `"name" using apps/v1`.
    pub manager: String,
    /// The field as in messages: `.spec.replicas`.
    pub field: String,
}

/// Why a configuration cannot be applied.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum ApplyError {
    /// 400.
    #[error("{0}")]
    Malformed(String),
    /// It does not match the schema. A 500 like upstream's.
    #[error("failed to create typed patch object ({object}): {why}")]
    Untyped {
        /// `namespace/name; group/version, Kind=kind`.
        object: String,
        /// The reason.
        why: String,
    },
    /// The object's `managedFields` are invalid.
    #[error("failed to decode managed fields: {0}")]
    Managed(String),
    /// The configuration and its entry of `managedFields` are too large to be stored.
    #[error(transparent)]
    TooLarge(TooManyValues),
    /// Other managers own fields that it would change; at most one more than a response shows.
    #[error("{}", message(.0))]
    Conflicts(Vec<Conflict>),
    /// An object must be converted first.
    #[error("the object must be converted to {} first", .0.api_version)]
    PendingConversion(Box<PendingConversion>),
}

impl From<PendingConversion> for ApplyError {
    fn from(pending: PendingConversion) -> Self {
        ApplyError::PendingConversion(Box::new(pending))
    }
}

fn message(conflicts: &[Conflict]) -> String {
    if let [Conflict { manager, field }] = conflicts {
        return format!("Apply failed with 1 conflict: conflict with {manager}: {field}");
    }
    let mut lines = Vec::new();
    let mut last = None;
    for conflict in conflicts.iter().take(MAX_MESSAGES) {
        if last != Some(&conflict.manager) {
            lines.push(format!("conflicts with {}:", conflict.manager));
            last = Some(&conflict.manager);
        }
        lines.push(format!("- {}", conflict.field));
    }
    let more = if conflicts.len() > MAX_MESSAGES { "more than " } else { "" };
    format!("Apply failed with {more}{} conflicts: {}", conflicts.len().min(MAX_MESSAGES), lines.join("\n"))
}

impl ApplyError {
    /// The error response.
    pub fn to_status(&self) -> Status {
        match self {
            ApplyError::Malformed(why) => Status::bad_request(why.clone()),
            ApplyError::TooLarge(why) => (*why).into(),
            ApplyError::Untyped { .. } | ApplyError::Managed(_) | ApplyError::PendingConversion(_) => {
                Status { code: 500, ..Status::new(Reason::Unknown, self.to_string()) }
            }
            ApplyError::Conflicts(conflicts) => {
                let cause = |conflict: &Conflict| StatusCause {
                    reason: "FieldManagerConflict".into(),
                    message: format!("conflict with {}", conflict.manager),
                    field: conflict.field.clone(),
                };
                let causes = conflicts.iter().take(MAX_MESSAGES).map(cause).collect();
                let details = StatusDetails { causes, ..StatusDetails::default() };
                Status { details: Some(Box::new(details)), ..Status::new(Reason::Conflict, self.to_string()) }
            }
        }
    }
}

/// Applies a configuration to `live`, or creates an object if that is `None`. The result has its `managedFields` and must be
/// checked with [`check_patched`](crate::schema::check_patched).
pub fn apply(
    schema: Schema<'_>,
    live: Option<&Value>,
    config: &Value,
    writer: &Writer<'_>,
    force: bool,
    versions: &dyn Versions,
) -> Result<Value, ApplyError> {
    if config.pointer("/metadata/managedFields").is_some_and(|list| !list.is_null()) {
        return Err(ApplyError::Malformed("metadata.managedFields must be nil".into()));
    }
    check_config(schema, config)?;
    let mut object = live.cloned().unwrap_or_else(|| Value::Object(Default::default()));
    let mut managed = Managed::decode(take_managed(&mut object).as_ref()).map_err(ApplyError::Managed)?;
    managed.follow_schema(schema, writer, versions);
    if managed.0.is_empty() && live.is_some() {
        managed.update(schema, None, &object, &Writer { manager: BEFORE, ..*writer }, versions)?;
    }
    let applying = Applying { schema, writer, versions };
    let for_retry = (writer.manager == KUBECTL && !force).then(|| managed.clone());
    let mut outcome = applying.attempt(&object, config, managed, force)?;
    if let Some(managed) = for_retry
        && let Err(conflicts) = &mut outcome
        && let Some(past) = last_applied(schema, &object, writer.api_version)
    {
        // kubectl owns the fields of its client-side applies that nobody has changed since.
        conflicts.iter_mut().for_each(|entry| entry.fields.subtract(&past));
        conflicts.retain(|entry| !entry.fields.is_empty());
        if conflicts.is_empty() {
            outcome = applying.attempt(&object, config, managed, true)?;
        }
    }
    let (mut new, managed) = outcome.map_err(|conflicts| ApplyError::Conflicts(listed(conflicts)))?;
    if writer.manager == KUBECTL {
        update_last_applied(&mut new, config);
    }
    if let (Some(managed), Some(top)) = (managed.encode(), new.as_object_mut()) {
        // The configuration may omit the name, which is in the request path.
        let metadata = top.entry("metadata").or_insert_with(|| Value::Object(Default::default()));
        if let Some(metadata) = metadata.as_object_mut() {
            metadata.insert("managedFields".into(), managed);
        }
    }
    Ok(new)
}

/// Rejects a configuration with unknown fields, wrong types or duplicate list items.
fn check_config(schema: Schema<'_>, config: &Value) -> Result<(), ApplyError> {
    let Some(why) = untyped_reason(schema, config) else { return Ok(()) };
    let text = |pointer: &str| config.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
    let version = text("/apiVersion");
    let slash = if version.contains('/') { "" } else { "/" };
    let place = format!("{}/{}", text("/metadata/namespace"), text("/metadata/name"));
    Err(ApplyError::Untyped { object: format!("{place}; {slash}{version}, Kind={}", text("/kind")), why })
}

/// So many unknown fields are named.
const MAX_UNKNOWN: usize = 20;

/// Why a configuration does not match the schema, if it does not.
pub(super) fn untyped_reason(schema: Schema<'_>, config: &Value) -> Option<String> {
    match inspect_applied(schema, &mut config.clone()) {
        Err(why) => return Some(why),
        Ok(unknown) => {
            // Upstream names one field of each structure.
            let mut parents = BTreeSet::new();
            let firsts =
                unknown.iter().filter(|path| parents.insert(path.rsplit_once('.').map(|(parent, _)| parent)));
            let lines = firsts.take(MAX_UNKNOWN).map(|path| format!(".{path}: field not declared in schema"));
            match &lines.collect::<Vec<_>>()[..] {
                [] => {}
                [only] => return Some(only.clone()),
                several => return Some(format!("errors:\n  {}", several.join("\n  "))),
            }
        }
    }
    typed::wrong_items(schema, config).map(|(path, why)| format!("{}: {why}", format_path(&path)))
}

/// Entries of other managers, with the fields that they would lose.
type Conflicts = Vec<Entry>;

/// The inputs of all steps of an apply.
#[derive(Clone, Copy)]
struct Applying<'a> {
    schema: Schema<'a>,
    writer: &'a Writer<'a>,
    versions: &'a dyn Versions,
}

impl Applying<'_> {
    fn attempt(
        self,
        live: &Value,
        config: &Value,
        mut managed: Managed,
        force: bool,
    ) -> Result<Result<(Value, Managed), Conflicts>, ApplyError> {
        let Applying { schema, writer, versions } = self;
        let own = |mut fields: FieldSet| {
            writer.reset.iter().for_each(|field| fields.forget(field));
            fields
        };
        let mut mine = Entry::new(writer, Operation::Apply, own(typed::field_set(schema, config)));
        if values(config) + mine.fields.values() > MAX_VALUES {
            return Err(ApplyError::TooLarge(TooManyValues));
        }
        let last = managed.remove(&mine);
        mine.time = last.as_ref().and_then(|last| last.time.clone());

        let merged = typed::merge(schema, live, config);
        let last = last.map(|last| Entry { fields: own(last.fields), ..last });
        let new = match last.filter(|last| !last.fields.is_empty()) {
            Some(last) => {
                let mut pruned = self.pruned(merged, last, managed.0.iter().chain([&mine]))?;
                typed::restore_nulls(Some(schema), &mut pruned, config);
                pruned
            }
            None => merged,
        };

        let changes = Changes::between(schema, (Some(live), &new), writer, &managed, versions)?;
        changes.remove_unserved_versions(&mut managed);
        let lost = |entry: &Entry| entry.fields.intersection(changes.at(&entry.api_version).0);
        if !force && managed.0.iter().any(|entry| !lost(entry).is_empty()) {
            let entries = managed.0.into_iter().map(|entry| Entry { fields: lost(&entry), ..entry });
            return Ok(Err(entries.filter(|entry| !entry.fields.is_empty()).collect()));
        }
        managed.take(&changes);
        mine.fields.subtract(&UNOWNED);
        if new != *live {
            mine.time = Some(writer.now.to_owned());
        }
        if !mine.fields.is_empty() {
            managed.0.push(mine);
        }
        Ok(Ok((new, managed)))
    }

    /// Removes the fields that the applier no longer specifies and no other manager owns, each in the version of its entry. If a
    /// version is no longer served, all fields are kept.
    fn pruned<'e>(
        self,
        merged: Value,
        last: Entry,
        owners: impl Iterator<Item = &'e Entry>,
    ) -> Result<Value, PendingConversion> {
        let mut owned: BTreeMap<&str, Vec<&FieldSet>> = BTreeMap::new();
        for entry in owners {
            owned.entry(&entry.api_version).or_default().push(&entry.fields);
        }
        let Some(schema) = self.schema_of(&last.api_version) else { return Ok(merged) };
        let Some(first) = self.at(&merged, &last.api_version)? else { return Ok(merged) };
        let before = last.fields.with_parents(Some(schema));
        let mut pruned = typed::without(schema, &first, &before);
        let set =
            |schema: Schema<'_>, tree: &Value| typed::field_set(schema, tree).with_parents(Some(schema));
        // Fields with another owner are restored, with unowned fields below them; first in the version in which fields were
        // removed, since other versions might not be convertible otherwise.
        let mut owned: Vec<_> = owned.into_iter().collect();
        owned.sort_by_key(|(version, _)| *version != last.api_version);
        for (version, owners) in owned {
            let Some(schema) = self.schema_of(version) else { continue };
            let (Some(all), Some(left)) = (self.at(&merged, version)?, self.at(&pruned, version)?) else {
                continue;
            };
            let mut kept = set(schema, &left);
            owners.into_iter().for_each(|fields| kept.add(fields.clone().with_parents(Some(schema))));
            let mut gone = set(schema, &all);
            gone.subtract(&kept);
            drop(kept);
            pruned = typed::without(schema, &all, &gone);
        }
        // Fields that this applier did not own are kept in any case.
        let Some(left) = self.at(&pruned, &last.api_version)? else { return Ok(merged) };
        let mut gone = before.intersection(&set(schema, &first));
        gone.subtract(&set(schema, &left));
        pruned = typed::without(schema, &first, &gone);
        Ok(match self.at(&pruned, self.writer.api_version)? {
            Some(Cow::Borrowed(_)) => pruned,
            Some(Cow::Owned(converted)) => converted,
            None => merged,
        })
    }

    fn schema_of(&self, api_version: &str) -> Option<Schema<'_>> {
        if api_version == self.writer.api_version {
            Some(self.schema)
        } else {
            self.versions.schema(api_version)
        }
    }

    /// Converts an object to a version.
    fn at<'o>(
        &self,
        object: &'o Value,
        api_version: &str,
    ) -> Result<Option<Cow<'o, Value>>, PendingConversion> {
        if object.get("apiVersion").and_then(Value::as_str) == Some(api_version) {
            return Ok(Some(Cow::Borrowed(object)));
        }
        // Objects without an `apiVersion` have the version that is written.
        if object.get("apiVersion").is_none() && api_version == self.writer.api_version {
            return Ok(Some(Cow::Borrowed(object)));
        }
        Ok(self.versions.convert(object, api_version)?.map(Cow::Owned))
    }
}

fn listed(mut conflicts: Conflicts) -> Vec<Conflict> {
    conflicts.sort_by_cached_key(|e| {
        (e.manager.clone(), e.operation, e.api_version.clone(), e.subresource.clone())
    });
    let mut listed = Vec::new();
    for entry in &conflicts {
        let mut manager = format!("{:?}", entry.manager);
        if !entry.subresource.is_empty() {
            manager.push_str(&format!(" with subresource {:?}", entry.subresource));
        }
        if entry.operation == Operation::Update {
            manager.push_str(&format!(" using {}", entry.api_version));
        }
        let paths = entry.fields.paths(MAX_MESSAGES + 1 - listed.len());
        listed.extend(
            paths.into_iter().map(|field| Conflict { manager: cut(&manager, MAX_PATH).into(), field }),
        );
    }
    listed
}

/// The fields in the last-applied annotation of client-side apply that still have the same value.
fn last_applied(schema: Schema<'_>, live: &Value, api_version: &str) -> Option<FieldSet> {
    let text = live.pointer("/metadata/annotations")?.get(LAST_APPLIED)?.as_str()?;
    let past: Value = serde_json::from_str(text).ok()?;
    if past.get("apiVersion").and_then(Value::as_str) != Some(api_version) {
        return None;
    }
    let difference = typed::compare(schema, &past, live);
    let mut fields = typed::field_set(schema, &past);
    fields.subtract(&difference.touched);
    fields.subtract(&difference.removed);
    Some(fields)
}

/// Updates the last-applied annotation of client-side apply, if there is one.
fn update_last_applied(new: &mut Value, config: &Value) {
    let Some(annotations) = new.pointer_mut("/metadata/annotations").and_then(Value::as_object_mut) else {
        return;
    };
    let is_annotated =
        annotations.get(LAST_APPLIED).and_then(Value::as_str).is_some_and(|text| !text.is_empty());
    if is_annotated {
        let mut config = config.clone();
        if let Some(map) = config.pointer_mut("/metadata/annotations").and_then(Value::as_object_mut) {
            map.remove(LAST_APPLIED);
        }
        annotations.insert(LAST_APPLIED.into(), format!("{config}\n").into());
    }
}
