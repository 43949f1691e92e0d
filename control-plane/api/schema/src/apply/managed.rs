//! `metadata.managedFields`: field ownership by manager.

use super::fresh;
use super::set::{Element, FieldSet};
use super::versions::{Changes, PendingConversion, Versions};
use crate::schema::Schema;
use serde_json::{Map, Value};
use std::collections::HashMap;
use std::sync::LazyLock;

/// Maximum number of separate `Update` entries.
const UPDATE_ENTRIES_MAX: usize = 10;
/// Manager of the oldest updates beyond that.
const ANCIENT: &str = "ancient-changes";

/// The operation of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {
    /// Server-side apply.
    Apply,
    /// All other writes.
    Update,
}

/// The writer of a change.
#[derive(Clone, Copy, Debug)]
pub struct Writer<'a> {
    /// Name of the field manager.
    pub manager: &'a str,
    /// `group/version` of what is written.
    pub api_version: &'a str,
    /// The subresource that is written, or empty.
    pub subresource: &'a str,
    /// Fields that a write to this resource or subresource ignores: `status` for the main resource, `spec` for `status`.
    pub reset: &'a [&'a str],
    /// The current time in API format.
    pub now: &'a str,
}

/// One entry of `managedFields`.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Entry {
    pub(super) manager: String,
    pub(super) operation: Operation,
    pub(super) api_version: String,
    pub(super) subresource: String,
    pub(super) time: Option<String>,
    pub(super) fields: FieldSet,
}

impl Entry {
    pub(super) fn new(writer: &Writer<'_>, operation: Operation, fields: FieldSet) -> Self {
        Entry {
            manager: if writer.manager.is_empty() { "unknown" } else { writer.manager }.to_owned(),
            operation,
            api_version: writer.api_version.to_owned(),
            subresource: writer.subresource.to_owned(),
            time: None,
            fields,
        }
    }

    /// What distinguishes the entries of an object; for appliers the version does not matter.
    fn identity(&self) -> (Operation, &str, &str, &str) {
        let version = if self.operation == Operation::Apply { "" } else { self.api_version.as_str() };
        (self.operation, &self.manager, &self.subresource, version)
    }

    /// Whether both entries belong to the same manager.
    pub(super) fn is_of(&self, other: &Entry) -> bool {
        self.identity() == other.identity()
    }
}

/// All entries of an object.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Managed(pub(super) Vec<Entry>);

impl Managed {
    /// Parses `managedFields`.
    pub(super) fn decode(list: Option<&Value>) -> Result<Self, String> {
        let mut entries = Vec::new();
        for (at, entry) in list.and_then(Value::as_array).into_iter().flatten().enumerate() {
            entries.push(decode_entry(at, entry)?);
        }
        // Clients can rename a manager to one that has an entry. As upstream, the last one counts.
        entries.reverse();
        entries.sort_by(|a, b| a.identity().cmp(&b.identity()));
        entries.dedup_by(|a, b| a.is_of(b));
        Ok(Managed(entries))
    }

    /// Formats `managedFields`; `None` if there is no ownership.
    pub(super) fn encode(self) -> Option<Value> {
        self.encode_with(Vec::new())
    }

    /// The same, together with entries that are already formatted.
    fn encode_with(self, mut entries: Vec<Value>) -> Option<Value> {
        const ORDER: [&str; 5] = ["operation", "time", "manager", "apiVersion", "subresource"];
        entries.extend(self.0.into_iter().map(|mut entry| {
            let fields = std::mem::take(&mut entry.fields).encode();
            encode_entry(&entry, fields)
        }));
        entries.sort_by(|a, b| {
            ORDER.iter().map(|key| a[key].as_str()).cmp(ORDER.iter().map(|key| b[key].as_str()))
        });
        (!entries.is_empty()).then_some(Value::Array(entries))
    }

    /// Removes changed fields from all entries.
    pub(super) fn take(&mut self, changes: &Changes) {
        changes.remove_unserved_versions(self);
        for entry in &mut self.0 {
            let (touched, gone) = changes.at(&entry.api_version);
            entry.fields.subtract(touched);
            entry.fields.subtract(gone);
        }
        self.0.retain(|entry| !entry.fields.is_empty());
    }

    /// Removes the entry of the same manager.
    pub(super) fn remove(&mut self, like: &Entry) -> Option<Entry> {
        self.0.iter().position(|entry| entry.is_of(like)).map(|at| self.0.swap_remove(at))
    }

    /// Adapts the entries of a custom resource to its schema, which may have changed since they were recorded.
    pub(super) fn follow_schema(&mut self, schema: Schema<'_>, writer: &Writer<'_>, versions: &dyn Versions) {
        if schema.set().normalizer().is_none() {
            return;
        }
        for entry in &mut self.0 {
            let is_written = entry.api_version == writer.api_version;
            let schema = if is_written { Some(schema) } else { versions.schema(&entry.api_version) };
            entry.fields.follow_schema(schema);
        }
    }

    /// Records an update from `live` (`None` for a new object) to `new`.
    pub(super) fn update(
        &mut self,
        schema: Schema<'_>,
        live: Option<&Value>,
        new: &Value,
        writer: &Writer<'_>,
        versions: &dyn Versions,
    ) -> Result<(), PendingConversion> {
        self.follow_schema(schema, writer, versions);
        let changes = Changes::between(schema, (live, new), writer, self, versions)?;
        self.record(changes, writer);
        Ok(())
    }

    /// Gives the changed fields to the writer.
    fn record(&mut self, changes: Changes, writer: &Writer<'_>) {
        // Like upstream, drop all ownership if list items have no identity.
        if changes.unkeyed {
            self.0.clear();
            return;
        }
        self.take(&changes);
        let mut fields = changes.into_touched();
        fields.subtract(&UNOWNED);
        if !fields.is_empty() {
            let mut mine = Entry::new(writer, Operation::Update, fields);
            if let Some(before) = self.remove(&mine) {
                mine.fields.add(before.fields);
            }
            mine.time = Some(writer.now.to_owned());
            self.0.push(mine);
        }
        self.cap();
    }

    /// Merges the oldest `Update` entries of the same version until at most [`UPDATE_ENTRIES_MAX`] are left.
    fn cap(&mut self) {
        let updates = self.0.iter().filter(|e| e.operation == Operation::Update).count();
        let mut excess = updates.saturating_sub(UPDATE_ENTRIES_MAX);
        if excess == 0 {
            return;
        }
        // The merged entry counts as the oldest, whatever the clocks of the servers say, so that each version has only one.
        self.0.sort_by_cached_key(|e| (e.operation, e.manager != ANCIENT, e.time.clone(), e.manager.clone()));
        let mut later: HashMap<String, usize> = HashMap::new();
        for entry in self.0.iter().filter(|e| e.operation == Operation::Update) {
            *later.entry(entry.api_version.clone()).or_default() += 1;
        }
        // The fields of merged entries, until the next entry of their version takes them.
        let mut merged: HashMap<String, FieldSet> = HashMap::new();
        self.0.retain_mut(|entry| {
            let Some(later) =
                later.get_mut(&entry.api_version).filter(|_| entry.operation == Operation::Update)
            else {
                return true;
            };
            *later -= 1;
            if let Some(older) = merged.remove(&entry.api_version) {
                let own = std::mem::replace(&mut entry.fields, older);
                entry.fields.add(own);
                entry.manager = ANCIENT.to_owned();
                entry.subresource.clear();
            }
            let stays = excess == 0 || *later == 0;
            if !stays {
                excess -= 1;
                merged.insert(entry.api_version.clone(), std::mem::take(&mut entry.fields));
            }
            stays
        });
    }
}

/// Fields without an owner, since the server sets them or they identify the object.
pub(super) static UNOWNED: LazyLock<FieldSet> = LazyLock::new(unowned);

/// Top-level fields without an owner.
pub(super) const UNOWNED_TOP: [&str; 3] = ["apiVersion", "kind", "metadata"];

/// Fields of `metadata` without an owner.
pub(super) const UNOWNED_METADATA: [&str; 9] = [
    "name",
    "namespace",
    "creationTimestamp",
    "selfLink",
    "uid",
    "clusterName",
    "generation",
    "managedFields",
    "resourceVersion",
];

fn unowned() -> FieldSet {
    let members = |names: &[&str]| {
        let mut set = FieldSet::default();
        for &name in names {
            set.put(|| Element::Field(name.into()), true, FieldSet::default());
        }
        set
    };
    let mut set = members(&UNOWNED_TOP);
    set.put(|| Element::Field("metadata".into()), true, members(&UNOWNED_METADATA));
    set
}

fn decode_entry(at: usize, entry: &Value) -> Result<Entry, String> {
    let text = |key: &str| entry.get(key).and_then(Value::as_str).unwrap_or_default().to_owned();
    let operation = match text("operation").as_str() {
        "Apply" => Operation::Apply,
        "Update" => Operation::Update,
        _ => return Err("operation must be `Apply` or `Update`".into()),
    };
    if text("apiVersion").is_empty() {
        return Err("apiVersion must not be empty".into());
    }
    match text("fieldsType").as_str() {
        "FieldsV1" => {}
        "" => return Err(format!("missing fieldsType in managed fields entry {at}")),
        other => return Err(format!("invalid fieldsType {other:?} in managed fields entry {at}")),
    }
    let fields = entry.get("fieldsV1").map(FieldSet::decode).transpose();
    Ok(Entry {
        manager: text("manager"),
        operation,
        api_version: text("apiVersion"),
        subresource: text("subresource"),
        time: Some(text("time")).filter(|time| !time.is_empty()),
        fields: fields.map_err(|why| format!("error decoding set: {why}"))?.unwrap_or_default(),
    })
}

fn encode_entry(entry: &Entry, fields: Value) -> Value {
    let operation = match entry.operation {
        Operation::Apply => "Apply",
        Operation::Update => "Update",
    };
    let mut map = Map::new();
    let mut text = |key: &str, text: &str| {
        if !text.is_empty() {
            map.insert(key.to_owned(), text.into());
        }
    };
    text("apiVersion", &entry.api_version);
    text("fieldsType", "FieldsV1");
    text("manager", &entry.manager);
    text("operation", operation);
    text("subresource", &entry.subresource);
    text("time", entry.time.as_deref().unwrap_or_default());
    map.insert("fieldsV1".into(), fields);
    Value::Object(map)
}

/// Whether a request resets all ownership: an empty list, or one empty entry.
fn is_reset(list: &Value) -> bool {
    match list.as_array().map(Vec::as_slice) {
        Some([]) => true,
        Some([only]) => only.as_object().is_some_and(Map::is_empty),
        _ => false,
    }
}

/// Checks that `metadata.managedFields` of an object can be read.
pub fn check_managed(object: &Value) -> Result<(), String> {
    Managed::decode(object.pointer("/metadata/managedFields")).map(drop)
}

/// Removes `metadata.managedFields` from an object.
pub fn take_managed(object: &mut Value) -> Option<Value> {
    object.get_mut("metadata")?.as_object_mut()?.remove("managedFields")
}

/// Sets `metadata.managedFields`. If only its timestamps differ from those in `old`, the old ones are kept, so that a write
/// without changes results in an identical object.
pub fn put_managed(object: &mut Value, managed: Option<Value>, old: Option<&Value>) {
    let Some(mut managed) = managed else { return };
    if let Some(old) = old
        && let Some(before) = old.pointer("/metadata/managedFields")
        && equal_except_times(before, &managed)
        && equal_except_managed(old, object)
    {
        managed = before.clone();
    }
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.insert("managedFields".into(), managed);
    }
}

fn equal_except(left: &Value, right: &Value, key: &str) -> bool {
    let (Some(left), Some(right)) = (left.as_object(), right.as_object()) else { return left == right };
    let rest = |map: &'_ Map<String, Value>| map.len() - usize::from(map.contains_key(key));
    rest(left) == rest(right) && left.iter().all(|(k, v)| k == key || right.get(k) == Some(v))
}

fn equal_except_times(left: &Value, right: &Value) -> bool {
    match (left.as_array(), right.as_array()) {
        (Some(left), Some(right)) => {
            left.len() == right.len() && left.iter().zip(right).all(|(l, r)| equal_except(l, r, "time"))
        }
        _ => false,
    }
}

fn equal_except_managed(left: &Value, right: &Value) -> bool {
    let empty = Value::Object(Map::new());
    let [of_left, of_right] = [left, right].map(|object| object.get("metadata").unwrap_or(&empty));
    equal_except(left, right, "metadata") && equal_except(of_left, of_right, "managedFields")
}

/// The `managedFields` of a new object.
fn managed_of_new_object(schema: Schema<'_>, new: &Value, writer: &Writer<'_>) -> Option<Value> {
    let fields = fresh::fields(schema, new, writer.reset)?;
    let mut entry = Entry::new(writer, Operation::Update, FieldSet::default());
    entry.time = Some(writer.now.to_owned());
    Some(Value::Array(vec![encode_entry(&entry, fields)]))
}

/// Whether each of these stored entries stays as it is unless an update changes its fields: none is adapted to a schema, converted or
/// merged with another.
fn are_independent(entries: &[Value], schema: Schema<'_>, writer: &Writer<'_>) -> bool {
    schema.set().normalizer().is_none()
        && (1..UPDATE_ENTRIES_MAX).contains(&entries.len())
        && entries.iter().all(|entry| entry["apiVersion"] == writer.api_version)
}

/// Records changes in entries that [`are_independent`], and decodes only those that may change. Most updates are of the status, which
/// leaves the large entry of the creator alone.
fn record_in(entries: Vec<Value>, changes: Changes, writer: &Writer<'_>) -> Option<Value> {
    let manager = Entry::new(writer, Operation::Update, FieldSet::default()).manager;
    let (touched, gone) = changes.at(writer.api_version);
    let (changing, others): (Vec<Value>, _) = entries.into_iter().partition(|entry| {
        changes.unkeyed
            || entry["manager"] == manager
            || touched.may_intersect(&entry["fieldsV1"])
            || gone.may_intersect(&entry["fieldsV1"])
    });
    let mut managed = Managed::decode(Some(&changing.into())).unwrap_or_default();
    managed.record(changes, writer);
    managed.encode_with(others)
}

/// Records a write other than an apply. It takes `managedFields` from `new` if the request sets them, or else from `live` (`None`
/// for a new object), and gives the changed fields to the writer. Objects whose ownership is not tracked stay untracked. An error
/// asks the caller for a conversion; `new` is unchanged then.
pub fn track(
    schema: Schema<'_>,
    live: Option<&Value>,
    new: &mut Value,
    writer: &Writer<'_>,
    versions: &dyn Versions,
) -> Result<Option<Value>, PendingConversion> {
    let before = live.and_then(|live| live.pointer("/metadata/managedFields"));
    let given = take_managed(new);
    if let Some(stored) = before.and_then(Value::as_array)
        && (given.is_none() || given.as_ref() == before)
        && are_independent(stored, schema, writer)
    {
        let changes = Changes::between(schema, (live, new), writer, &Managed::default(), versions)?;
        let entries = if let Some(Value::Array(given)) = given { given } else { stored.clone() };
        return Ok(record_in(entries, changes, writer));
    }
    let of_live = || Managed::decode(before).unwrap_or_default();
    // `managedFields` in a request to a subresource is ignored: the request may contain a converted view, such as `Scale`.
    let mut managed = match &given {
        Some(given) if writer.subresource.is_empty() => {
            if is_reset(given) {
                Managed::default()
            } else {
                Managed::decode(Some(given)).ok().filter(|m| !m.0.is_empty()).unwrap_or_else(of_live)
            }
        }
        _ => of_live(),
    };
    if live.is_none() && managed.0.is_empty() {
        return Ok(managed_of_new_object(schema, new, writer));
    }
    if !managed.0.is_empty()
        && let Err(conversion) = managed.update(schema, live, new, writer, versions)
    {
        // Restored, since the call is repeated after the conversion.
        if let (Some(given), Some(metadata)) = (given, new.get_mut("metadata").and_then(Value::as_object_mut))
        {
            metadata.insert("managedFields".into(), given);
        }
        return Err(conversion);
    }
    Ok(managed.encode())
}
