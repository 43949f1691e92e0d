//! How server-side apply divides objects into values with separate owners.

use super::set::{Element, FieldSet};
use crate::schema::{ListType, Schema};
use serde_json::{Map, Value};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

/// The difference between two objects.
#[derive(Debug, Default)]
pub(super) struct Comparison {
    /// Added or modified fields.
    pub(super) touched: FieldSet,
    pub(super) removed: FieldSet,
    /// Whether a list item lacks its keys.
    pub(super) unkeyed: bool,
}

/// How the parts of a value are owned.
pub(super) enum Parts<'a> {
    /// Atomic: the value has one owner.
    None,
    /// By field or map key.
    Fields,
    /// By list item.
    Items(&'a ListType),
}

pub(super) type Kind<'a> = Option<Schema<'a>>;

pub(super) fn parts(kind: Kind<'_>) -> Parts<'_> {
    use crate::schema::Node;
    let Some(schema) = kind else { return Parts::None };
    match schema.node() {
        Node::Struct(_) if !schema.atomic() => Parts::Fields,
        Node::Deduced => Parts::Fields,
        Node::Map(_, false) => Parts::Fields,
        Node::List(_, ListType::Atomic) => Parts::None,
        Node::List(_, list) => Parts::Items(list),
        _ => Parts::None,
    }
}

/// Whether it is a list, map or structure with one owner.
pub(super) fn is_atomic(schema: Schema<'_>) -> bool {
    use crate::schema::Node;
    match schema.node() {
        Node::Struct(_) => schema.atomic(),
        Node::Map(_, atomic) => *atomic,
        Node::List(_, list) => *list == ListType::Atomic,
        _ => false,
    }
}

pub(super) fn child<'a>(kind: Kind<'a>, name: &str) -> Kind<'a> {
    let schema = kind?;
    match schema.structure() {
        Some(_) => schema.field(name).map(|(_, inner)| inner).or_else(|| schema.additional_properties()),
        None => schema.element().or_else(|| schema.additional_properties()),
    }
}

pub(super) fn element(kind: Kind<'_>) -> Kind<'_> {
    kind.and_then(Schema::element)
}

/// The identity of a list item; `None` if it has no key.
fn identity(list: &ListType, item: Kind<'_>, value: &Value) -> Option<Element> {
    match list {
        ListType::Atomic => None,
        ListType::Set => Some(Element::Value(value.to_string().into())),
        ListType::Map(keys) => {
            let mut found = Map::new();
            for key in keys.iter() {
                let given = value.get(key.as_ref()).filter(|v| !v.is_null()).cloned();
                let default = || {
                    let (field, _) = item?.field(key)?;
                    serde_json::from_str(field.published.as_deref()?).ok()
                };
                if let Some(value) = given.or_else(default) {
                    found.insert(key.to_string(), value);
                }
            }
            (!found.is_empty()).then(|| Element::Key(Value::Object(found).to_string().into()))
        }
    }
}

/// The items of a list by identity, with their order.
pub(super) struct Index<'v> {
    pub(super) order: Vec<Element>,
    items: BTreeMap<Element, Vec<&'v Value>>,
}

impl<'v> Index<'v> {
    /// `None` if the value is not a list or an item has no identity.
    pub(super) fn of(list: &ListType, kind: Kind<'_>, value: Option<&'v Value>) -> Option<Self> {
        let mut index = Index { order: Vec::new(), items: BTreeMap::new() };
        let values = match value {
            None | Some(Value::Null) => return Some(index),
            Some(Value::Array(values)) => values,
            Some(_) => return None,
        };
        for value in values {
            let identity = identity(list, kind, value)?;
            let group = index.items.entry(identity.clone()).or_default();
            if group.is_empty() {
                index.order.push(identity);
            }
            group.push(value);
        }
        Some(index)
    }

    pub(super) fn group(&self, identity: &Element) -> &[&'v Value] {
        self.items.get(identity).map(Vec::as_slice).unwrap_or_default()
    }

    /// The item, if it is unique.
    fn single(&self, identity: &Element) -> Option<&'v Value> {
        match self.group(identity) {
            [one] => Some(one),
            _ => None,
        }
    }
}

fn fields(value: Option<&Value>) -> Option<&Map<String, Value>> {
    value.and_then(Value::as_object)
}

pub(super) fn is_map_or_none(value: Option<&Value>) -> bool {
    matches!(value, None | Some(Value::Null | Value::Object(_)))
}

/// Whether a map or list is empty.
pub(super) fn is_empty(value: Option<&Value>) -> bool {
    match value {
        None | Some(Value::Null) => true,
        Some(Value::Object(map)) => map.is_empty(),
        Some(Value::Array(list)) => list.is_empty(),
        Some(_) => false,
    }
}

/// Compares two objects of a kind.
pub(super) fn compare(schema: Schema<'_>, left: &Value, right: &Value) -> Comparison {
    let mut found = Comparison::default();
    walk(Some(schema), Some(left), Some(right), &mut found);
    found
}

/// What has happened to a value itself, apart from its parts.
#[derive(Clone, Copy, PartialEq)]
enum Change {
    None,
    Touched,
    Removed,
}

impl Comparison {
    /// Adds the comparison of a part.
    fn part(&mut self, element: impl Fn() -> Element, compare: impl FnOnce(&mut Comparison) -> Change) {
        let mut below = Comparison::default();
        let change = compare(&mut below);
        self.touched.put(&element, change == Change::Touched, below.touched);
        self.removed.put(&element, change == Change::Removed, below.removed);
        self.unkeyed |= below.unkeyed;
    }
}

/// Compares two values; the differences of their parts are added to `found`.
fn walk(kind: Kind<'_>, left: Option<&Value>, right: Option<&Value>, found: &mut Comparison) -> Change {
    if left == right {
        return Change::None;
    }
    let whole = is_empty(left) && is_empty(right);
    match parts(kind) {
        Parts::Fields if !whole && is_map_or_none(left) && is_map_or_none(right) => {
            let (l, r) = (fields(left), fields(right));
            let more = r.into_iter().flatten().filter(|(key, _)| l.is_none_or(|l| !l.contains_key(*key)));
            for key in l.into_iter().flatten().chain(more).map(|(key, _)| key) {
                let (was, is) = (l.and_then(|l| l.get(key)), r.and_then(|r| r.get(key)));
                // Fields that Go always writes count as present if their parent is.
                let always = implicit_value(kind, key);
                let (was, is) = (was.or(left.and(always)), is.or(right.and(always)));
                found.part(
                    || Element::Field(key.as_str().into()),
                    |below| walk(child(kind, key), was, is, below),
                );
            }
        }
        Parts::Items(list) if !whole => {
            let item = element(kind);
            let (Some(l), Some(r)) = (Index::of(list, item, left), Index::of(list, item, right)) else {
                found.unkeyed = true;
                return leaf(right);
            };
            let more = r.order.iter().filter(|identity| !l.items.contains_key(identity));
            for identity in l.order.iter().chain(more) {
                let compare = |below: &mut Comparison| match (l.group(identity), r.group(identity)) {
                    (was, is) if was.len() < 2 && is.len() < 2 => {
                        walk(item, was.first().copied(), is.first().copied(), below)
                    }
                    (was, is) if was == is => Change::None,
                    (_, is) => leaf(is.first().copied()),
                };
                found.part(|| identity.clone(), compare);
            }
        }
        _ => return leaf(right),
    }
    if left.is_some() && right.is_some() { Change::None } else { leaf(right) }
}

/// The value that Go has for an absent field: an empty structure if it is not a pointer, null if it is always written.
pub(super) fn implicit_value(kind: Kind<'_>, field: &str) -> Option<&'static Value> {
    static EMPTY: LazyLock<Value> = LazyLock::new(|| Value::Object(Map::new()));
    let (field, inner) = kind?.field(field)?;
    if field.default.as_deref() == Some("null") {
        return Some(&Value::Null);
    }
    (field.zero.as_deref() == Some("{}") && inner.structure().is_some()).then_some(&*EMPTY)
}

/// The change of a value that differs as a whole.
fn leaf(new: Option<&Value>) -> Change {
    if new.is_some() { Change::Touched } else { Change::Removed }
}

/// The fields that an object specifies.
pub(super) fn field_set(schema: Schema<'_>, value: &Value) -> FieldSet {
    specified(Some(schema), value).1
}

/// Whether a value is specified as a whole, and the fields below it that are.
fn specified(kind: Kind<'_>, value: &Value) -> (bool, FieldSet) {
    let mut set = FieldSet::default();
    match (parts(kind), value) {
        (Parts::None, _) => return (true, set),
        (Parts::Fields, Value::Object(map)) => {
            for (key, value) in map {
                let (whole, below) = specified(child(kind, key), value);
                let named = kind.is_some_and(|s| s.field(key).is_some());
                let member =
                    whole || !named || value.is_null() || value.as_object().is_some_and(Map::is_empty);
                set.put(|| Element::Field(key.as_str().into()), member, below);
            }
        }
        (Parts::Items(list), Value::Array(items)) => {
            for value in items {
                let Some(identity) = identity(list, element(kind), value) else { continue };
                set.put(|| identity, true, specified(element(kind), value).1);
            }
        }
        // In untyped values, scalars and empty maps are atomic.
        (Parts::Fields, value) if !value.is_null() => return (true, set),
        _ => {}
    }
    (false, set)
}

/// The first invalid list item: its path and the reason.
pub(super) fn wrong_items(schema: Schema<'_>, value: &Value) -> Option<(Vec<Element>, String)> {
    let mut path = Vec::new();
    wrong_below(Some(schema), value, &mut path).map(|why| (path, why))
}

fn wrong_below(kind: Kind<'_>, value: &Value, path: &mut Vec<Element>) -> Option<String> {
    match (parts(kind), value) {
        (Parts::Fields, Value::Object(map)) => {
            for (key, value) in map {
                path.push(Element::Field(key.as_str().into()));
                let wrong = wrong_below(child(kind, key), value, path);
                if wrong.is_some() {
                    return wrong;
                }
                path.pop();
            }
        }
        (Parts::Items(list), Value::Array(items)) => {
            let mut seen = BTreeSet::new();
            for (at, value) in items.iter().enumerate() {
                let Some(identity) = identity(list, element(kind), value) else {
                    return Some(format!(
                        "element {at}: associative list with keys has an element that omits all key fields"
                    ));
                };
                if !seen.insert(identity.clone()) {
                    return Some(format!("duplicate entries for key {identity}"));
                }
                path.push(identity);
                let wrong = wrong_below(element(kind), value, path);
                if wrong.is_some() {
                    return wrong;
                }
                path.pop();
            }
        }
        _ => {}
    }
    None
}

/// Merges an applied configuration into the live object.
pub(super) fn merge(schema: Schema<'_>, live: &Value, applied: &Value) -> Value {
    merged(Some(schema), live, applied)
}

fn merged(kind: Kind<'_>, live: &Value, applied: &Value) -> Value {
    if is_empty(Some(live)) && is_empty(Some(applied)) {
        return applied.clone();
    }
    match parts(kind) {
        Parts::Fields if is_map_or_none(Some(live)) && is_map_or_none(Some(applied)) => {
            let (live, applied) = (fields(Some(live)), fields(Some(applied)));
            let kept = live
                .into_iter()
                .flatten()
                .filter(|(key, _)| applied.is_none_or(|new| !new.contains_key(*key)));
            let mut map: Map<String, Value> = kept.map(|(key, value)| (key.clone(), value.clone())).collect();
            for (key, value) in applied.into_iter().flatten() {
                let value = match live.and_then(|live| live.get(key)) {
                    Some(before) => merged(child(kind, key), before, value),
                    None => value.clone(),
                };
                map.insert(key.clone(), value);
            }
            Value::Object(map)
        }
        Parts::Items(list) => {
            let item = element(kind);
            match (Index::of(list, item, Some(live)), Index::of(list, item, Some(applied))) {
                (Some(live), Some(applied)) => Value::Array(merged_items(item, &live, &applied)),
                _ => applied.clone(),
            }
        }
        _ => applied.clone(),
    }
}

/// Merges list items: applied ones in their order, others at their previous position among them.
fn merged_items(item: Kind<'_>, live: &Index<'_>, applied: &Index<'_>) -> Vec<Value> {
    let mut shared = applied.order.iter().filter(|i| live.items.contains_key(i));
    let mut next = shared.next();
    let (mut l, mut r) = (live.order.iter().peekable(), applied.order.iter().peekable());
    let mut out = Vec::with_capacity(live.order.len().max(applied.order.len()));
    let both = |identity: &Element| {
        let after = applied.group(identity).first().map_or(&Value::Null, |v| *v);
        match live.single(identity) {
            Some(before) => merged(item, before, after),
            None => after.clone(),
        }
    };
    loop {
        if let Some(left) = l.peek().copied() {
            let in_both = applied.items.contains_key(left);
            if in_both && r.peek().is_some_and(|right| *right == left) {
                out.push(both(left));
                l.next();
                r.next();
                next = shared.next();
                continue;
            }
            if in_both && r.peek().is_some() && next.is_some_and(|next| next != left) {
                // Added later, in the order of the applied list.
                l.next();
                continue;
            }
            if !in_both {
                out.extend(live.group(left).iter().map(|v| (*v).clone()));
                l.next();
                continue;
            }
        }
        let Some(right) = r.next() else { return out };
        out.push(both(right));
        if next == Some(right) {
            next = shared.next();
        }
    }
}

/// The object without the fields in a set. Structures and lists that lose all their parts stay, empty.
pub(super) fn without(schema: Schema<'_>, value: &Value, set: &FieldSet) -> Value {
    removed(Some(schema), value, set)
}

fn removed(kind: Kind<'_>, value: &Value, set: &FieldSet) -> Value {
    match (parts(kind), value) {
        (Parts::Fields, Value::Object(map)) => {
            let mut kept = Map::new();
            for (key, value) in map {
                let place = Element::Field(key.as_str().into());
                if set.has(&place) {
                    continue;
                }
                let value = match set.below(&place) {
                    Some(below) => removed(child(kind, key), value, below),
                    None => value.clone(),
                };
                kept.insert(key.clone(), value);
            }
            Value::Object(kept)
        }
        (Parts::Items(list), Value::Array(items)) => {
            let mut kept = Vec::new();
            for value in items {
                let place = identity(list, element(kind), value);
                if place.as_ref().is_some_and(|place| set.has(place)) {
                    continue;
                }
                kept.push(match place.and_then(|place| set.below(&place)) {
                    Some(below) => removed(element(kind), value, below),
                    None => value.clone(),
                });
            }
            Value::Array(kept)
        }
        _ => value.clone(),
    }
}

/// Replaces a structure or list that has lost all its parts by null, where that was applied.
pub(super) fn restore_nulls(kind: Kind<'_>, value: &mut Value, applied: &Value) {
    if applied.is_null() && is_empty(Some(value)) {
        *value = Value::Null;
    }
    match (parts(kind), value) {
        (Parts::Fields, Value::Object(map)) => {
            for (key, applied) in fields(Some(applied)).into_iter().flatten() {
                map.get_mut(key)
                    .into_iter()
                    .for_each(|value| restore_nulls(child(kind, key), value, applied));
            }
        }
        (Parts::Items(list), Value::Array(items)) => {
            let Some(applied) = Index::of(list, element(kind), Some(applied)) else { return };
            for value in items {
                if let Some(applied) = identity(list, element(kind), value).and_then(|it| applied.single(&it))
                {
                    restore_nulls(element(kind), value, applied);
                }
            }
        }
        _ => {}
    }
}

/// Whether values of this type are scalars.
fn scalar(schema: Schema<'_>) -> bool {
    schema.structure().is_none() && schema.element().is_none()
}

/// An empty object of a kind, with the structures that always exist.
pub(super) fn blank(schema: Schema<'_>) -> Value {
    let mut map = Map::new();
    for field in schema.structure().into_iter().flat_map(|t| t.fields.iter()) {
        let zero = field.zero.as_deref().and_then(|text| serde_json::from_str::<Value>(text).ok());
        let zero = match zero {
            Some(Value::Object(_)) if schema.of(field).structure().is_some() => blank(schema.of(field)),
            Some(zero) => zero,
            // Go writes required scalars even if they are empty. Required structures without a zero value are pointers, and of
            // the lists only those with the default `null` are written.
            None if field.required && scalar(schema.of(field)) => Value::Null,
            None if field.default.as_deref() == Some("null") => Value::Null,
            None => continue,
        };
        map.insert(field.name.to_string(), zero);
    }
    Value::Object(map)
}
