//! Pure: the rows of `protobuf.txt`.

use super::api::{Api, Struct, pointee, special};
use super::go::{Field, Type};

/// The name and the rows of a structure's message; none if the structure has no message.
pub(super) fn rows(api: &Api, of: &Struct<'_>) -> Vec<String> {
    if of.declaration.markers.get("protobuf") == Some("false") {
        return Vec::new();
    }
    let fields = fields(api, of).into_iter().map(|(number, _, words)| format!(" {number} {words}"));
    [of.name.to_owned()].into_iter().chain(fields).collect()
}

/// The fields of a structure's message by number, each with the other words of its row.
pub(super) fn fields<'a>(api: &Api, of: &Struct<'a>) -> Vec<(u32, &'a Field, String)> {
    let row = |field: &'a Field| Some((field.protobuf_number()?, field, words(api, of.path, field)?));
    let mut rows: Vec<_> = of.fields.iter().filter_map(row).collect();
    rows.sort_by_key(|(number, ..)| *number);
    rows
}

/// None for a field whose type is of an unstable version. Such fields are off.
fn words(api: &Api, path: &str, field: &Field) -> Option<String> {
    let of = pointee(&field.of);
    let (count, element) = match api.underlying(of) {
        _ if is_wrapped(api, of) => ("one", of.clone()),
        Type::List(inner) => ("list", *inner),
        Type::Map(_, inner) => ("map", *inner),
        one => ("one", one),
    };
    let (name, presence) = match field.json_name() {
        "" => ("-", "inline"),
        name if matches!(field.of, Type::Pointer(_)) => (name, "ptr"),
        name if field.omits_empty() => (name, "omit"),
        name => (name, "keep"),
    };
    Some(format!("{name} {count} {} {presence}", type_word(api, path, pointee(&element))?))
}

/// Whether the type is a list of strings that has a message of its own.
fn is_wrapped(api: &Api, of: &Type) -> bool {
    api.declaration(of)
        .is_some_and(|declaration| declaration.markers.get("protobuf.nullable") == Some("true"))
}

fn type_word(api: &Api, within: &str, of: &Type) -> Option<String> {
    Some(match api.underlying(of) {
        Type::Basic(name) if name.contains("int") => "int".into(),
        Type::Basic(name) if name.starts_with("float") => "double".into(),
        Type::Basic(name) => name,
        Type::Bytes => "bytes".into(),
        Type::Named(path, name) => match special(&name) {
            Some(word) => word.into(),
            None if !api.0.contains_key(&path) => return None,
            None if path == within => name,
            None => {
                let mut folders = path.rsplit('/');
                let (version, group) =
                    (folders.next().unwrap_or_default(), folders.next().unwrap_or_default());
                format!("{group}.{version}.{name}")
            }
        },
        Type::List(_) | Type::Map(..) | Type::Pointer(_) => "strings".into(),
    })
}
