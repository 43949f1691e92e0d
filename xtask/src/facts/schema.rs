//! Pure: the rows of `fields.txt`, `go.txt` and `enums.txt`.

use std::collections::{BTreeMap, BTreeSet};

use super::api::{Api, Member, Struct, pointee, schema_prefix, special};
use super::go::{Body, Markers, Type};

/// The words of one of the three files for a field.
pub(super) type Words = fn(&Api, &Member<'_>) -> Vec<String>;

/// The rows of one file for the fields of a structure.
pub(super) fn rows(api: &Api, of: &Struct<'_>, words: Words) -> Vec<String> {
    let members = api.members(of.path, of.fields);
    let own = members.iter().filter(|member| member.within != ["TypeMeta"]);
    let by_name: BTreeMap<_, _> = own.map(|member| (member.field.json_name(), words(api, member))).collect();
    by_name.into_iter().filter_map(|(field, words)| row(of, &format!(".{field}"), &words)).collect()
}

fn row(of: &Struct<'_>, field: &str, words: &[String]) -> Option<String> {
    (!words.is_empty()).then(|| format!("{}.{}{field} {}", schema_prefix(of.path), of.name, words.join(" ")))
}

/// The row of `fields.txt` for the structure itself.
pub(super) fn type_row(of: &Struct<'_>) -> Option<String> {
    let words = [map_type(&of.declaration.markers), union(of)];
    row(of, "", &words.into_iter().flatten().collect::<Vec<_>>())
}

fn map_type(markers: &Markers) -> Option<String> {
    markers.get("mapType").or(markers.get("structType")).map(|kind| format!("map={kind}"))
}

fn union(of: &Struct<'_>) -> Option<String> {
    let (discriminators, members): (Vec<_>, Vec<_>) =
        of.fields.iter().partition(|field| field.markers.has("unionDiscriminator"));
    let members: BTreeMap<_, _> = members.iter().map(|field| (field.json_name(), &field.name)).collect();
    let members: Vec<_> = members.iter().map(|(json, go)| format!("{json:?}:{go:?}")).collect();
    let discriminator =
        discriminators.first().map(|field| format!("\"discriminator\":{:?},", field.json_name()));
    of.declaration.markers.has("union").then(|| {
        let (discriminator, members) = (discriminator.unwrap_or_default(), members.join(","));
        format!("unions=[{{{discriminator}\"fields-to-discriminateBy\":{{{members}}}}}]")
    })
}

/// The words of `fields.txt`.
pub(super) fn field_words(api: &Api, member: &Member<'_>) -> Vec<String> {
    let Member { field, .. } = member;
    let markers = &field.markers;
    let keys = markers.all("listMapKey");
    let is_required = markers.has("required") || !(markers.has("optional") || field.omits_empty());
    let (is_pointer, underlying) = (matches!(field.of, Type::Pointer(_)), api.underlying(pointee(&field.of)));
    let zero = match &underlying {
        Type::Basic(name) if name == "string" => Some("\"\""),
        Type::Basic(name) if name == "bool" => Some("false"),
        Type::Basic(_) => Some("0"),
        _ => None,
    };
    // Whether Go writes a scalar even if it is zero.
    let is_written = !is_pointer && !field.omits_empty();
    let published = markers.get("default").map(|text| default(api, member.path, text));
    let published = published.or(zero.filter(|_| is_written && !is_required).map(str::to_owned));
    let presence = match &underlying {
        Type::Basic(_) | Type::Bytes if is_required => (!is_written).then_some("pointer"),
        Type::Basic(_) | Type::Bytes => (!is_pointer && field.omits_empty()).then_some("value"),
        Type::Named(_, name) => (!is_pointer && special(name).is_none()).then_some("value"),
        _ => None,
    };
    let words = [
        markers.get("listType").map(|kind| format!("list={kind}")),
        (!keys.is_empty()).then(|| format!("keys={}", keys.join(","))),
        map_type(markers),
        field.tag("patchStrategy").map(|strategy| format!("patch={strategy}")),
        field.tag("patchMergeKey").map(|key| format!("mergeKey={key}")),
        published.map(|json| format!("default={json}")),
        presence.map(str::to_owned),
    ];
    words.into_iter().flatten().collect()
}

/// The JSON of a marker `+default`, which may refer to a constant.
fn default(api: &Api, path: &str, text: &str) -> String {
    let name = text.strip_prefix("ref(").and_then(|rest| rest.strip_suffix(')'));
    let constant = name.and_then(|name| api.constant(path, name));
    constant.map_or_else(|| text.to_owned(), |constant| format!("{constant:?}"))
}

/// The words of `go.txt`.
pub(super) fn go_words(api: &Api, member: &Member<'_>) -> Vec<String> {
    let of = pointee(&member.field.of);
    let named = is_renamed(api, of).then(|| format!("go={}", go_name(api, of)));
    let inline = (!member.within.is_empty()).then(|| format!("inline={}", member.within.join(".")));
    named.into_iter().chain(inline).collect()
}

/// Whether the type has, or consists of types with, a name that is not that of a structure.
fn is_renamed(api: &Api, of: &Type) -> bool {
    match (of, api.declaration(of).map(|declaration| &declaration.body)) {
        (_, Some(Body::Alias(inner))) => is_renamed(api, inner),
        (Type::List(inner) | Type::Pointer(inner), _) => is_renamed(api, inner),
        (Type::Map(key, value), _) => is_renamed(api, key) || is_renamed(api, value),
        _ => api.underlying(of) != *of,
    }
}

/// The name of a type as Go's messages have it.
fn go_name(api: &Api, of: &Type) -> String {
    match (of, api.declaration(of).map(|declaration| &declaration.body)) {
        (_, Some(Body::Alias(inner))) => go_name(api, inner),
        (Type::Basic(name), _) => name.clone(),
        (Type::Bytes, _) => "[]uint8".into(),
        (Type::Named(path, name), _) => format!("{}.{name}", path.rsplit('/').next().unwrap_or_default()),
        (Type::Pointer(inner), _) => format!("*{}", go_name(api, inner)),
        (Type::List(inner), _) => format!("[]{}", go_name(api, inner)),
        (Type::Map(key, value), _) => format!("map[{}]{}", go_name(api, key), go_name(api, value)),
    }
}

/// The word of `enums.txt`.
pub(super) fn enum_words(api: &Api, member: &Member<'_>) -> Vec<String> {
    let mut of = pointee(&member.field.of);
    if let Type::List(inner) | Type::Map(_, inner) = of {
        of = inner;
    }
    while let Some(Body::Alias(inner)) = api.declaration(of).map(|declaration| &declaration.body) {
        of = inner;
    }
    let is_enum =
        api.declaration(of).is_some_and(|one| one.markers.has("enum") || one.markers.has("k8s:enum"));
    let (Type::Named(path, name), true) = (of, is_enum) else { return Vec::new() };
    let constants = api.0.get(path).into_iter().flat_map(|package| &package.constants);
    let own = constants.filter(|(_, constant)| constant.of == *name);
    let values: BTreeSet<_> = own.filter_map(|(constant, _)| api.constant(path, constant)).collect();
    vec![Vec::from_iter(values).join(",")]
}
