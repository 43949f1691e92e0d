//! The lists, maps and strings of all kinds, and objects in which one of them has a given size.

use super::{definition, fields, name};
use serde_json::{Map, Value, json};
use skep_api::schema::{ListType, Node};
use skep_api::{Resource, ResourceTable, Schema};
use std::collections::HashSet;
use std::sync::Arc;

/// How a value is filled.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Filling {
    /// Different items with all their scalar fields, different keys, or letters.
    Distinct,
    /// Different items with only the fields that they need.
    Sparse,
    /// Equal items.
    Equal,
    /// Zero values, which lack required fields and get defaults.
    Empty,
    /// Many fields below a long key.
    LongKey,
    /// Objects in objects.
    Deep,
}

/// A field that can grow.
#[derive(Clone)]
pub(super) struct Site {
    pub(super) row: Arc<Resource>,
    /// The fields that lead to it, through the first item of lists and maps.
    pub(super) path: Vec<String>,
    pub(super) filling: Filling,
}

/// Each field of each type once, with each filling that suits it.
pub(super) fn sites(table: &ResourceTable) -> Vec<Site> {
    let mut rows: Vec<&Arc<Resource>> = table.rows().filter(|row| row.verbs.contains(&"update")).collect();
    // Types that kinds share are tried in pods, which have the most rules.
    rows.sort_by_key(|row| (row.plural != "pods", row.gvk.api_version(), row.plural.clone()));
    let (mut found, mut known) = (Vec::new(), HashSet::new());
    for row in rows {
        gather(row, row.schema().unwrap(), &[], &mut known, &mut found);
    }
    found
}

fn gather(
    row: &Arc<Resource>,
    schema: Schema<'_>,
    path: &[String],
    known: &mut HashSet<String>,
    found: &mut Vec<Site>,
) {
    if let Some(element) = schema.element() {
        return gather(row, element, path, known, found);
    }
    let Some(structure) = schema.structure().filter(|structure| known.insert(structure.name.to_string()))
    else {
        return;
    };
    for field in structure.fields.iter() {
        let (inner, path) = (schema.of(field), [path, &[field.name.to_string()]].concat());
        let has_structures = inner.element().is_some_and(|element| element.structure().is_some());
        let fillings: &[Filling] = match inner.node() {
            Node::List(..) if has_structures => {
                &[Filling::Distinct, Filling::Sparse, Filling::Equal, Filling::Empty]
            }
            Node::List(..) => &[Filling::Distinct, Filling::Equal, Filling::Empty],
            Node::Map(..) if inner.element().is_some_and(|element| element.element().is_some()) => {
                &[Filling::Distinct, Filling::LongKey]
            }
            Node::Map(..) => &[Filling::Distinct, Filling::Empty],
            Node::Any | Node::Deduced | Node::AnyObject => {
                &[Filling::Distinct, Filling::Equal, Filling::LongKey, Filling::Deep]
            }
            Node::String | Node::Bytes | Node::Quantity | Node::IntOrString => &[Filling::Distinct],
            _ => &[],
        };
        found.extend(fillings.iter().map(|&filling| Site { row: row.clone(), path: path.clone(), filling }));
        gather(row, inner, &path, known, found);
    }
}

/// The item with a number.
fn item(schema: Schema<'_>, number: usize, filling: Filling) -> Value {
    let number = if filling == Filling::Equal { 0 } else { number };
    let keys: Vec<&str> = match schema.list_type() {
        ListType::Map(keys) => keys.iter().map(AsRef::as_ref).collect(),
        _ => Vec::new(),
    };
    let Some(element) = schema.element() else { return Value::Null };
    let Some(structure) = element.structure() else {
        let scalar = scalar(element, number).unwrap_or_else(|| json!({}));
        return if filling == Filling::Empty && scalar.is_string() { "".into() } else { scalar };
    };
    let wanted = structure.fields.iter().filter(|field| match filling {
        Filling::Empty => false,
        Filling::Sparse => field.required || field.name == "name" || keys.contains(&&*field.name),
        _ => true,
    });
    let values =
        wanted.filter_map(|field| Some((field.name.to_string(), scalar(element.of(field), number)?)));
    Value::Object(values.collect())
}

fn scalar(schema: Schema<'_>, number: usize) -> Option<Value> {
    Some(match schema.node() {
        Node::String => name(number).into(),
        Node::Int32 | Node::Int64 | Node::Number | Node::IntOrString => (number + 1).into(),
        Node::Bool => true.into(),
        Node::Bytes => "YQ==".into(),
        Node::Quantity => "1".into(),
        Node::List(..) => json!([]),
        _ => return None,
    })
}

/// A value of a size, whose items are numbered from `first`.
fn grown(schema: Schema<'_>, first: usize, size: usize, filling: Filling) -> Value {
    let numbers = first..first + size;
    let long = || "a".repeat(8 * size);
    match (schema.node(), schema.element(), filling) {
        (Node::List(..), ..) => numbers.map(|number| item(schema, number, filling)).collect(),
        (Node::Map(..), Some(element), Filling::LongKey) => {
            json!({long(): grown(element, first, size, Filling::Distinct)})
        }
        (Node::Map(..), ..) => numbers.map(|number| (name(number), item(schema, number, filling))).collect(),
        (Node::Quantity, ..) => "1".repeat(8 * size).into(),
        (Node::String | Node::Bytes | Node::IntOrString, ..) => long().into(),
        (.., Filling::Equal) => json!({"list": vec![json!({"a": first}); size]}),
        (.., Filling::LongKey) => json!({long(): fields(size, &first.into())}),
        (.., Filling::Deep) => {
            (0..(size / 17).min(100)).fold(first.into(), |inner: Value, _| json!({"a": inner}))
        }
        _ => numbers.map(|number| (name(number), json!({"a": 0}))).collect(),
    }
}

/// An object to start from. Those of kinds whose warnings depend on lists are valid.
fn base(row: &Resource) -> Value {
    let mut object = match &*row.plural {
        "pods" => json!({"spec": {"containers": [{"name": "c", "image": "i"}]}}),
        "services" => json!({"spec": {"clusterIP": "None", "ports": [{"name": "p", "port": 80}]}}),
        "customresourcedefinitions" => definition("Gadget", json!({"type": "object"})),
        _ => json!({}),
    };
    object["apiVersion"] = row.gvk.api_version().into();
    object["kind"] = row.gvk.kind.as_ref().into();
    if object.get("metadata").is_none() {
        object["metadata"] = json!({"name": "x"});
    }
    object
}

impl Site {
    /// The name of its objects.
    pub(super) fn name(&self) -> String {
        base(&self.row)["metadata"]["name"].as_str().unwrap().to_owned()
    }

    /// Whether it is a string.
    pub(super) fn is_text(&self) -> bool {
        let schema = self.row.schema().unwrap().at(&self.path.join(".")).unwrap();
        scalar(schema, 0).is_some_and(|value| !value.is_array())
    }

    /// An object in which the field has a size, with items that are numbered from `first`.
    pub(super) fn object(&self, first: usize, size: usize) -> Value {
        let mut object = base(&self.row);
        let (mut schema, mut here) = (self.row.schema().unwrap(), &mut object);
        for field in &self.path {
            while let Some(element) = schema.element() {
                let is_list = matches!(schema.node(), Node::List(..));
                if [Value::Null, json!([]), json!({})].contains(here) {
                    let one = item(schema, 0, Filling::Sparse);
                    *here = if is_list { json!([one]) } else { json!({"key": one}) };
                }
                here = match here {
                    Value::Array(list) => &mut list[0],
                    map => map.as_object_mut().unwrap().values_mut().next().unwrap(),
                };
                schema = element;
            }
            if !here.is_object() {
                *here = Value::Object(Map::new());
            }
            (schema, here) = (schema.field(field).unwrap().1, &mut here[field]);
        }
        *here = grown(schema, first, size, self.filling);
        object
    }
}

impl std::fmt::Display for Site {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {} {:?}", self.row.plural, self.path.join("."), self.filling)
    }
}
