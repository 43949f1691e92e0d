//! An object of a snapshot, and the names of kinds; pure.

use anyhow::{Context, Result};
use serde_json::Value;
use skep_client::Collection;
use skep_client::net::quote;
use skep_object::GroupVersion;
use skep_object::json::is_deleting;
use skep_registry::cache::REGISTRY;
use skep_store::KeyValue;
use skep_views::extensions::{Definition, DefinitionSpec, Names};
use skep_views::{FromTree, Header, Reference, Text};
use std::fmt;

/// A kind as the store names it: its group, `core` for none, and its plural.
pub(super) type Kind<'a> = (&'a str, &'a str);

pub(super) const NAMESPACES: Kind<'_> = ("core", "namespaces");
pub(super) const CLAIMS: Kind<'_> = ("core", "persistentvolumeclaims");
pub(super) const VOLUMES: Kind<'_> = ("core", "persistentvolumes");
pub(super) const DEFINITIONS: Kind<'_> = ("apiextensions.k8s.io", "customresourcedefinitions");

#[derive(Clone, Debug)]
pub(super) struct Item {
    group: String,
    plural: String,
    pub(super) header: Header,
    /// The kind that it defines, if it is a definition.
    defined: Option<Box<DefinitionSpec>>,
    pub(super) object: Value,
}

/// The kind and the namespace in the key of an object; none for another key.
pub(super) fn parts(key: &[u8]) -> Option<(Kind<'_>, Option<&str>)> {
    let mut parts = std::str::from_utf8(key).ok()?.strip_prefix(REGISTRY)?.split('/');
    Some(((parts.next()?, parts.next()?), parts.next().filter(|_| parts.next().is_some())))
}

/// The path of a version of the API.
pub(super) fn version_path(api_version: &str) -> String {
    format!("/{}/{api_version}", if api_version.contains('/') { "apis" } else { "api" })
}

/// The path of a collection.
pub(super) fn collection_path(api_version: &str, namespace: &str, plural: &str) -> String {
    let namespace = (!namespace.is_empty()).then(|| namespace.to_owned());
    let (group_version, resource) = (GroupVersion::parse(api_version), plural.to_owned().into());
    Collection { group_version, resource, namespace }.path()
}

impl Item {
    pub(super) fn new(kind: Kind<'_>, object: Value) -> Item {
        let defined = (kind == DEFINITIONS).then(|| Box::new(Definition::from_tree(&object).spec));
        Item {
            group: kind.0.to_owned(),
            plural: kind.1.to_owned(),
            header: Header::from_tree(&object),
            defined,
            object,
        }
    }

    pub(super) fn read(kv: &KeyValue) -> Result<Item> {
        let failure = || {
            format!(
                "cannot read {}: use the release that made the snapshot",
                String::from_utf8_lossy(&kv.key)
            )
        };
        let (kind, _) = parts(&kv.key).with_context(failure)?;
        // The error could quote a Secret.
        let object =
            serde_json::from_slice::<Value>(&kv.value).ok().filter(|object| object["metadata"].is_object());
        Ok(Item::new(kind, object.with_context(failure)?))
    }

    pub(super) fn kind(&self) -> Kind<'_> {
        (&self.group, &self.plural)
    }

    /// Decodes the view of its kind.
    pub(super) fn view<V: FromTree>(&self) -> V {
        V::from_tree(&self.object)
    }

    pub(super) fn name(&self) -> &str {
        &self.header.metadata.name
    }

    pub(super) fn namespace(&self) -> &str {
        &self.header.metadata.namespace
    }

    pub(super) fn uid(&self) -> &str {
        &self.header.metadata.uid
    }

    pub(super) fn is(&self, kind: Kind<'_>, name: &str) -> bool {
        self.kind() == kind && self.name() == name
    }

    pub(super) fn is_deleting(&self) -> bool {
        is_deleting(&self.object)
    }

    pub(super) fn owners(&self) -> &[Reference] {
        &self.header.metadata.owner_references
    }

    pub(super) fn controller(&self) -> Option<&Reference> {
        self.owners().iter().find(|owner| owner.controller)
    }

    pub(super) fn is_owned_by(&self, other: &Item) -> bool {
        self.owners().iter().any(|owner| owner.uid == other.uid())
    }

    /// Whether this is the definition of the other one's kind.
    pub(super) fn defines(&self, other: &Item) -> bool {
        self.defined.as_ref().is_some_and(|spec| (&*spec.group, &*spec.names.plural) == other.kind())
    }

    pub(super) fn collection(&self) -> String {
        collection_path(&self.header.api_version, self.namespace(), &self.plural)
    }

    pub(super) fn path(&self) -> String {
        format!("{}/{}", self.collection(), quote(self.name()))
    }
}

/// As kubectl names an object.
impl fmt::Display for Item {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let group = if self.group == "core" { String::new() } else { format!(".{}", self.group) };
        let name = format!("{}{group}/{}", self.header.kind.to_lowercase(), self.name());
        out.write_str(&name.replace(char::is_control, "?"))
    }
}

/// The group and the plural of the kind that kubectl would take a word for. `items` have the definitions of custom kinds.
pub(super) fn find_kind(word: &str, items: &[Item]) -> Option<(String, String)> {
    let word = word.to_lowercase();
    let (name, group) = word.split_once('.').map_or((&*word, None), |(name, group)| (name, Some(group)));
    let matches = |its_group: &str, names: &[&str]| {
        group.is_none_or(|group| group == its_group) && names.iter().any(|one| one.eq_ignore_ascii_case(name))
    };
    let table = skep_kinds::table();
    let built_in = table.rows().filter(|row| {
        let names = [&row.plural, &row.singular].into_iter().chain(&row.short_names);
        matches(&row.gvk.group, &names.map(|name| &**name).collect::<Vec<_>>())
    });
    let built_in = built_in.map(|row| row.stored_in()).map(|kind| {
        (if kind.group.is_empty() { "core" } else { &*kind.group }.to_owned(), kind.resource.to_string())
    });
    let custom = items.iter().filter_map(|item| item.defined.as_deref()).filter(|spec| {
        let Names { plural, singular, kind, short } = &spec.names;
        matches(
            &spec.group,
            &Vec::from_iter([plural, singular, kind].into_iter().chain(short).map(Text::as_str)),
        )
    });
    let custom = custom.map(|spec| (spec.group.to_string(), spec.names.plural.to_string()));
    built_in.chain(custom).next()
}
