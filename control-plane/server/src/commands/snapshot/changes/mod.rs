//! Pure: what this release changes for a cluster of the release before, as far as its objects show it.
//!
//! Each changed default has a file with a rule, and a line in [`RULES`]. The rules go when [`release::OLDEST`] has that default, too.

mod gateway;
mod keys;
mod network;
mod pods;

use serde_json::Value;
use skep_base::text::wrap;
use skep_client::release;
use skep_registry::cache::REGISTRY;
use skep_store::KeyValue;
use skep_views::{FromTree, Header, ObjectMeta};
use std::fmt;

/// Finds the changes of one default. A change without subjects is left out.
type Rule = fn(&Cluster<'_>) -> Vec<Change>;

#[rustfmt::skip]
const RULES: &[Rule] = &[
    network::changes,
    gateway::changes,
    keys::changes,
    pods::changes,
];

/// Number of subjects that a change names.
const NAMED: usize = 20;

/// The objects of a rehearsed snapshot.
struct Cluster<'a>(&'a [KeyValue]);

impl Cluster<'_> {
    /// The objects of a resource, such as `core/pods` or `networking.k8s.io/ingresses`, decoded one at a time. The check fails for
    /// those that cannot be decoded.
    fn objects(&self, resource: &str) -> impl Iterator<Item = Value> {
        let prefix = format!("{REGISTRY}{resource}/");
        let stored = self.0.iter().filter(move |kv| kv.key.starts_with(prefix.as_bytes()));
        stored.filter_map(|kv| serde_json::from_slice(&kv.value).ok())
    }

    /// The same objects, each as its metadata and its view.
    fn views<V: FromTree>(&self, resource: &str) -> impl Iterator<Item = (ObjectMeta, V)> {
        self.objects(resource).map(|tree| (Header::from_tree(&tree).metadata, V::from_tree(&tree)))
    }

    /// The names of the objects of a resource that are affected.
    fn names<V: FromTree>(
        &self,
        resource: &str,
        is_affected: impl Fn(&ObjectMeta, V) -> bool,
    ) -> Vec<String> {
        self.views(resource)
            .filter_map(|(meta, view)| is_affected(&meta, view).then(|| name_of(&meta)))
            .collect()
    }
}

/// `NAMESPACE/NAME` or `NAME` of an object.
fn name_of(meta: &ObjectMeta) -> String {
    skep_registry::cache::local_key(&meta.namespace, &meta.name)
}

/// Something that works differently after the upgrade.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Change {
    /// What changes, in whole sentences.
    what: String,
    /// What to do about it, in whole sentences.
    remedy: String,
    /// The objects, nodes or settings that it affects.
    subjects: Vec<String>,
    /// Whether the check fails, because the upgrade would lose a protection or data.
    pub(super) stops: bool,
}

impl Change {
    /// A change that does not stop the upgrade.
    fn new(what: &str, remedy: &str, subjects: impl IntoIterator<Item = String>) -> Change {
        let subjects = subjects.into_iter().collect();
        Change { what: what.to_owned(), remedy: remedy.to_owned(), subjects, stops: false }
    }
}

impl fmt::Display for Change {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (named, more) = self.subjects.split_at(self.subjects.len().min(NAMED));
        let more = if more.is_empty() { String::new() } else { format!(" and {} more", more.len()) };
        let affected = format!("Affected: {}{more}.", named.join(", "));
        [("- ", &self.what), ("  ", &affected), ("  ", &self.remedy)].iter().try_for_each(|(first, text)| {
            out.write_str(&wrap(&text.replace(char::is_control, "?"), first, "  "))
        })
    }
}

/// The changes for a cluster with these objects. `former` is the version that is replaced, or empty if that is unknown.
pub(super) fn of(former: &str, stored: &[KeyValue]) -> Vec<Change> {
    if release::is_before(release::OLDEST, former) {
        return Vec::new();
    }
    let changes = RULES.iter().flat_map(|rule| rule(&Cluster(stored)));
    changes.filter(|change| !change.subjects.is_empty()).collect()
}

/// The list for the terminal; empty without changes.
pub(super) fn report(changes: &[Change]) -> String {
    if changes.is_empty() {
        return String::new();
    }
    let list: String = changes.iter().map(Change::to_string).collect();
    format!("\nAn upgrade from {} changes this for the cluster:\n{list}\n", release::OLDEST)
}

/// The store of a cluster that has these objects, each with its resource.
#[cfg(test)]
fn stored(objects: &[(&str, Value)]) -> Vec<KeyValue> {
    let stored = objects.iter().map(|(resource, object)| KeyValue {
        key: format!("{REGISTRY}{resource}/{}", name_of(&Header::from_tree(object).metadata)).into(),
        value: object.to_string().into(),
        create_revision: 1,
        mod_revision: 1,
    });
    stored.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_list_is_counted_and_fits_a_terminal() {
        let subjects = (0..NAMED + 5).map(|number| format!("default/pod\x1b-{number}"));
        let report = report(&[Change::new(&"Something changes. ".repeat(9), "Do this.", subjects)]);
        assert!(report.lines().all(|line| line.len() <= 80) && !report.contains('\x1b'), "{report}");
        let words = report.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(words.ends_with("default/pod?-19 and 5 more. Do this."), "{report}");
        assert_eq!(super::report(&of(release::OLDEST, &[])), "");
    }
}
