//! What the kinds write their tables with, and the columns and cells that many of them share.

pub(crate) use skep_api::table::Cell::{Field, Int, IsTrue, Len, Raw, Text, TextOr, Timed, Whole};
pub(crate) use skep_api::table::{NAME, name_column, text_or};

use serde_json::Value;
use skep_api::table::{self, Cell, Column, column};
use skep_object::validation::resources::quantity;
use skep_object::validation::{At, selector};

/// A column of the type `string`. As upstream, some of them have numbers as cells.
pub(crate) const fn string(name: &'static str, description: &'static str, cell: Cell) -> Column {
    column(name, "string", description, cell)
}

/// A column of the type `integer`.
pub(crate) const fn integer(name: &'static str, description: &'static str, cell: Cell) -> Column {
    column(name, "integer", description, cell)
}

/// A column of the type `boolean`.
pub(crate) const fn boolean(name: &'static str, description: &'static str, cell: Cell) -> Column {
    column(name, "boolean", description, cell)
}

/// The time since the object's creation.
pub(crate) const AGE: Column = string("Age", "Time since the object was created.", Timed(table::age));

/// The creation time, for kinds that have no age column upstream.
pub(crate) const CREATED_AT: Column =
    column("Created At", "date", "When the object was created.", Raw("/metadata/creationTimestamp"));

/// The table of kinds that show only name and age.
pub(crate) const NAME_AND_AGE: &[Column] = &[NAME, AGE];

/// The table of kinds that show only name and creation time.
pub(crate) const NAME_AND_CREATION: &[Column] = &[NAME, CREATED_AT];

/// The containers of the pod template in `spec`, for wide output.
pub(crate) const CONTAINERS: Column = containers("/spec/template/spec/containers").wide();

/// Their images, for wide output.
pub(crate) const IMAGES: Column = images("/spec/template/spec/containers").wide();

/// The label selector in `spec`, for wide output.
pub(crate) const SELECTOR: Column = pod_selector(Field("/spec/selector", selector_text));

/// The names of the containers in the list at a path.
pub(crate) const fn containers(path: &'static str) -> Column {
    string(
        "Containers",
        "Names of each container in the template.",
        Field(path, |list| of_each(list, "name")),
    )
}

/// The images of the containers in the list at a path.
pub(crate) const fn images(path: &'static str) -> Column {
    let cell = Field(path, |list| of_each(list, "image"));
    string("Images", "Images referenced by each container in the template.", cell)
}

/// The selector of a workload's pods, for wide output.
pub(crate) const fn pod_selector(cell: Cell) -> Column {
    string("Selector", "Labels of the pods.", cell).wide()
}

/// The name of a class, followed by `(default)` if one of these annotations is set.
pub(crate) fn name_of_class(object: &Value, marks: &[&str]) -> Value {
    let name = table::name(object);
    let annotations = object.pointer("/metadata/annotations");
    let marked = |mark: &&str| annotations.and_then(|a| a.get(mark)).and_then(Value::as_str) == Some("true");
    if marks.iter().any(marked) {
        format!("{} (default)", name.as_str().unwrap_or_default()).into()
    } else {
        name
    }
}

/// A label selector in the syntax of `--selector`.
pub(crate) fn selector_text(at: &At<'_, '_>) -> Value {
    selector::format(at.value()).into()
}

/// Labels as `a=b,c=d`, sorted by key; `<none>` without labels.
pub(crate) fn label_text(labels: &At<'_, '_>) -> Value {
    let pairs: Vec<String> = labels.entries().map(|(key, value)| format!("{key}={}", value.text())).collect();
    if pairs.is_empty() { "<none>".into() } else { pairs.join(",").into() }
}

/// The strings of a list, separated by commas.
pub(crate) fn joined(list: &At<'_, '_>) -> String {
    list.texts().collect::<Vec<_>>().join(",")
}

/// One field of each item of a list, separated by commas.
pub(crate) fn of_each(list: &At<'_, '_>, field: &str) -> Value {
    list.items().map(|item| item.get(field).text()).collect::<Vec<_>>().join(",").into()
}

/// Two fields of a reference as `first/second`, or `absent` if there is no reference.
pub(crate) fn pair(reference: &At<'_, '_>, first: &str, second: &str, absent: &str) -> Value {
    match reference.present() {
        true => format!("{}/{}", reference.get(first).text(), reference.get(second).text()).into(),
        false => absent.into(),
    }
}

/// A quantity in canonical form, or `other` if there is no valid one.
pub(crate) fn quantity_or(at: &At<'_, '_>, other: &str) -> Value {
    quantity(at.value()).map_or_else(|| other.to_owned(), |amount| amount.to_string()).into()
}

/// The first three items and the number of the others; `<unset>` for an empty list.
pub(crate) fn some_of(list: &[String]) -> String {
    const SHOWN: usize = 3;
    match list.len() {
        0 => "<unset>".into(),
        n if n > SHOWN => format!("{} + {} more...", list[..SHOWN].join(","), n - SHOWN),
        _ => list.join(","),
    }
}
