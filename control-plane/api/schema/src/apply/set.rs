//! Sets of fields, as `managedFields` writes them (`FieldsV1`).

use super::typed::is_atomic;
use crate::schema::Schema;
use serde_json::{Map, Value, json};
use skep_object::budget::{MAX_PATH, OBJECT_VALUES, cut_owned};
use skep_object::decode::Format;
use std::collections::BTreeMap;
use std::fmt;

/// One element of a path, in serialized order: fields, keyed items, set items, indexes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Element {
    /// `f:NAME`: a field of a structure or a key of a map.
    Field(Box<str>),
    /// `k:{…}`: the list item with these key fields, as canonical JSON.
    Key(Box<str>),
    /// `v:…`: the set item with this value, as canonical JSON.
    Value(Box<str>),
    /// `i:N`: the list item at this index.
    Index(u64),
}

impl Element {
    fn parse(text: &str) -> Result<Option<Self>, String> {
        let (kind, rest) = text.split_once(':').ok_or_else(|| format!("missing colon: {text}"))?;
        let canonical = || {
            let value =
                skep_object::decode(rest.as_bytes(), Format::Json).map_err(|e| format!("{text}: {e}"))?.value;
            Ok::<_, String>(value.to_string().into_boxed_str())
        };
        Ok(Some(match kind {
            "f" => Element::Field(rest.into()),
            "k" => Element::Key(canonical()?),
            "v" => Element::Value(canonical()?),
            "i" => Element::Index(rest.parse().map_err(|e| format!("{text}: {e}"))?),
            // Unknown element types of later versions are ignored.
            _ => return Ok(None),
        }))
    }

    pub(super) fn wire(&self) -> String {
        let joined = |kind: &str, rest: &str| [kind, rest].concat();
        match self {
            Element::Field(name) => joined("f:", name),
            Element::Key(json) => joined("k:", json),
            Element::Value(json) => joined("v:", json),
            Element::Index(at) => format!("i:{at}"),
        }
    }
}

impl fmt::Display for Element {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Element::Field(name) => write!(f, ".{name}"),
            Element::Key(json) => {
                let fields: Map<String, Value> = serde_json::from_str(json).unwrap_or_default();
                let fields: Vec<String> = fields.iter().map(|(k, v)| format!("{k}={v}")).collect();
                write!(f, "[{}]", fields.join(","))
            }
            Element::Value(json) => write!(f, "[={json}]"),
            Element::Index(at) => write!(f, "[{at}]"),
        }
    }
}

/// Formats a path for messages: `.spec.containers[name="a"].image`.
pub(super) fn format_path<'p>(path: impl IntoIterator<Item = &'p Element>) -> String {
    cut_owned(path.into_iter().map(ToString::to_string).collect(), MAX_PATH)
}

/// The schema of the value at an element, and whether that is a field which the schema names.
fn inner<'s>(schema: Option<Schema<'s>>, element: &Element) -> (bool, Option<Schema<'s>>) {
    match element {
        Element::Field(name) => match schema.and_then(|s| s.field(name)) {
            Some((_, inner)) => (true, Some(inner)),
            None => (false, schema.and_then(|s| s.element().or_else(|| s.additional_properties()))),
        },
        _ => (false, schema.and_then(Schema::element)),
    }
}

/// A set of fields. Every node is a member or has members below it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct FieldSet(BTreeMap<Element, Node>);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Node {
    member: bool,
    below: FieldSet,
}

impl Node {
    fn non_empty(self) -> Option<Self> {
        (self.member || !self.below.is_empty()).then_some(self)
    }
}

impl FieldSet {
    /// Parses `fieldsV1`.
    pub(super) fn decode(fields: &Value) -> Result<Self, String> {
        let map = fields.as_object().ok_or("fieldsV1 is not an object")?;
        let mut set = FieldSet::default();
        for (key, value) in map {
            if key == "." {
                continue;
            }
            let Some(element) = Element::parse(key)? else { continue };
            let inner = value.as_object().ok_or_else(|| format!("{key} is not an object"))?;
            let node =
                Node { member: inner.is_empty() || inner.contains_key("."), below: FieldSet::decode(value)? };
            if let Some(node) = node.non_empty() {
                set.0.insert(element, node);
            }
        }
        Ok(set)
    }

    /// Formats `fieldsV1`.
    pub(super) fn encode(self) -> Value {
        let fields = self.0.into_iter().map(|(element, node)| {
            let mut below = node.below.encode();
            if let (true, Some(map)) = (node.member, below.as_object_mut())
                && !map.is_empty()
            {
                map.insert(".".into(), json!({}));
            }
            (element.wire(), below)
        });
        Value::Object(fields.collect())
    }

    /// Whether the set is empty.
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// About the number of [`values`](skep_object::budget::values) of its `fieldsV1`, but not more.
    pub(super) fn values(&self) -> usize {
        let own = if self.is_empty() { 1 } else { 1 + OBJECT_VALUES };
        own + self.0.values().map(|node| node.below.values()).sum::<usize>()
    }

    /// Adds a direct child if it is a `member`, and the fields below it. Sets are built from the leaves, so that no path is followed
    /// once for each field below it.
    pub(super) fn put(&mut self, element: impl FnOnce() -> Element, member: bool, below: FieldSet) {
        if member || !below.is_empty() {
            let node = self.0.entry(element()).or_default();
            node.member |= member;
            node.below.add(below);
        }
    }

    /// The fields below an element.
    pub(super) fn below(&self, element: &Element) -> Option<&FieldSet> {
        self.0.get(element).map(|node| &node.below).filter(|set| !set.is_empty())
    }

    /// Whether a direct child is in the set.
    pub(super) fn has(&self, element: &Element) -> bool {
        self.0.get(element).is_some_and(|node| node.member)
    }

    /// Removes the field at a dotted path with everything below it.
    pub(super) fn forget(&mut self, path: &str) {
        let (first, rest) = path.split_once('.').map_or((path, None), |(first, rest)| (first, Some(rest)));
        let element = Element::Field(first.into());
        match (self.0.get_mut(&element), rest) {
            (Some(node), Some(rest)) => {
                node.below.forget(rest);
                if !node.member && node.below.is_empty() {
                    self.0.remove(&element);
                }
            }
            (Some(_), None) => drop(self.0.remove(&element)),
            (None, _) => {}
        }
    }

    /// Adds the fields of another set, in time proportional to that.
    pub(super) fn add(&mut self, other: FieldSet) {
        if self.is_empty() {
            *self = other;
            return;
        }
        for (element, node) in other.0 {
            self.put(|| element, node.member, node.below);
        }
    }

    /// The intersection of both sets, in time proportional to this one.
    pub(super) fn intersection(&self, other: &FieldSet) -> FieldSet {
        let nodes = self.0.iter().filter_map(|(element, mine)| {
            let theirs = other.0.get(element)?;
            let node =
                Node { member: mine.member && theirs.member, below: mine.below.intersection(&theirs.below) };
            node.non_empty().map(|node| (element.clone(), node))
        });
        FieldSet(nodes.collect())
    }

    /// Whether the set may have a field in common with a `fieldsV1`, which need not be decoded for that. List items are not compared,
    /// since their keys have several spellings.
    pub(super) fn may_intersect(&self, fields: &Value) -> bool {
        self.0.iter().any(|(element, node)| {
            !matches!(element, Element::Field(_))
                || fields
                    .get(element.wire())
                    .is_some_and(|below| node.member || node.below.may_intersect(below))
        })
    }

    /// Removes the fields of another set, in time proportional to this one. Removing a parent does not remove its children.
    pub(super) fn subtract(&mut self, other: &FieldSet) {
        self.0.retain(|element, mine| {
            let Some(theirs) = other.0.get(element) else { return true };
            mine.member &= !theirs.member;
            mine.below.subtract(&theirs.below);
            mine.member || !mine.below.is_empty()
        });
    }

    /// The set, and the named fields that contain its members.
    pub(super) fn with_parents(mut self, schema: Option<Schema<'_>>) -> FieldSet {
        for (element, node) in &mut self.0 {
            let (named, schema) = inner(schema, element);
            node.member |= named;
            node.below = std::mem::take(&mut node.below).with_parents(schema);
        }
        self
    }

    /// Adapts the set to a schema that is newer: lists and maps that have one owner now are members instead of their parts.
    pub(super) fn follow_schema(&mut self, schema: Option<Schema<'_>>) {
        for (element, node) in &mut self.0 {
            let (_, schema) = inner(schema, element);
            if !node.below.is_empty() && schema.is_some_and(is_atomic) {
                *node = Node { member: true, below: FieldSet::default() };
            }
            node.below.follow_schema(schema);
        }
    }

    /// The formatted paths of up to `most` members. Direct children of a node precede deeper ones.
    pub(super) fn paths(&self, most: usize) -> Vec<String> {
        let mut paths = Vec::new();
        self.gather(&mut Vec::new(), most, &mut paths);
        paths
    }

    fn gather<'s>(&'s self, prefix: &mut Vec<&'s Element>, most: usize, paths: &mut Vec<String>) {
        for (element, _) in self.0.iter().filter(|(_, node)| node.member).take(most - paths.len()) {
            paths.push(format_path(prefix.iter().copied().chain([element])));
        }
        for (element, node) in &self.0 {
            prefix.push(element);
            node.below.gather(prefix, most, paths);
            prefix.pop();
        }
    }
}
