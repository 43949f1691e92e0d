//! Table columns and cells that many kinds share.

use serde_json::Value;
use skep_api::Column;
use skep_api::table::{column, wide};
use skep_object::validation::{At, selector};

/// The primary column.
pub(crate) fn name() -> Column {
    column("Name", "string", "Name must be unique within a namespace.")
}

/// The time since the object's creation.
pub(crate) fn age() -> Column {
    column("Age", "string", "Time since the object was created.")
}

/// The creation time, for kinds that have no age column upstream.
pub(crate) fn created_at() -> Column {
    column("Created At", "date", "When the object was created.")
}

/// The name of a class, followed by `(default)` if one of these annotations is set.
pub(crate) fn name_of_class(object: &Value, marks: &[&str]) -> Value {
    let name = skep_api::table::name(object);
    let annotations = object.pointer("/metadata/annotations");
    let marked = |mark: &&str| annotations.and_then(|a| a.get(mark)).and_then(Value::as_str) == Some("true");
    if marks.iter().any(marked) {
        format!("{} (default)", name.as_str().unwrap_or_default()).into()
    } else {
        name
    }
}

/// Containers and images of a pod template, for wide output.
pub(crate) fn containers() -> [Column; 2] {
    [
        wide("Containers", "string", "Names of each container in the template."),
        wide("Images", "string", "Images referenced by each container in the template."),
    ]
}

/// The cells of [`containers`].
pub(crate) fn container_cells(template: &At<'_, '_>) -> [Value; 2] {
    let spec = template.get("spec");
    let list = spec.get("containers");
    let join = |field: &'static str| -> Value {
        list.items().map(|c| c.get(field).text().to_owned()).collect::<Vec<_>>().join(",").into()
    };
    [join("name"), join("image")]
}

/// [`containers`] and the pod selector.
pub(crate) fn selected() -> [Column; 3] {
    let [names, images] = containers();
    [names, images, wide("Selector", "string", "Labels of the pods.")]
}

/// The cells of [`selected`] for a `spec` with a template and a label selector.
pub(crate) fn selected_cells(spec: &At<'_, '_>) -> [Value; 3] {
    let [names, images] = container_cells(&spec.get("template"));
    [names, images, selector::format(spec.get("selector").value()).into()]
}

/// Labels as `a=b,c=d`, sorted by key; `<none>` without labels.
pub(crate) fn label_text(labels: &At<'_, '_>) -> Value {
    let pairs: Vec<String> = labels.entries().map(|(key, value)| format!("{key}={}", value.text())).collect();
    if pairs.is_empty() { "<none>".into() } else { pairs.join(",").into() }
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

/// An integer cell; 0 if the value is absent.
pub(crate) fn count(at: &At<'_, '_>) -> Value {
    at.int().unwrap_or(0).into()
}
