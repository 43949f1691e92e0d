//! Refuses new objects that would not do what their authors expect, and lists the stored ones: those with a mistake in an annotation or
//! label of Skep, and those for a program that Skep replaces.

mod keys;
mod policies;
mod table;
#[cfg(test)]
mod tests;

pub use keys::mistaken_keys;

use crate::forbidden;
use serde_json::Value;
use skep_foreign_flags::replaced::{self, Program};
use skep_object::{GroupResource, Object, Status};
use skep_registry::cache::Caches;
use skep_registry::hooks::{Operation, Origin, WriteRequest};
use skep_registry::request::param;
use skep_views::{ConfigMap, Service, View as _};
use std::collections::{BTreeMap, BTreeSet};

/// The mistakes that a refusal or the status names, and the objects that the status names for each.
const NAMED: (usize, usize) = (10, 3);

/// Whether Skep does the work of a program in this cluster.
pub(crate) fn replaces(caches: &Caches, program: Program) -> bool {
    let find =
        |resource: &'static str, name| caches.peek(&GroupResource::new("", resource), "kube-system", name);
    let Some(settings) = find("configmaps", "skep-config") else { return false };
    let settings = ConfigMap::decode(&settings).data;
    match program {
        Program::PodNetwork => settings.get("pod-network") != Some("external"),
        Program::Dns => {
            let selector = || Service::decode(&*find("services", "kube-dns")?).spec.selector;
            settings.get("cluster-dns") != Some("") && selector().is_none_or(|labels| labels.is_empty())
        }
    }
}

/// Why nothing reads an object for a program.
fn unread(program: Program) -> &'static str {
    match program {
        Program::PodNetwork => {
            "Skep's pod network does not enforce this kind; write a NetworkPolicy, or a ClusterNetworkPolicy of policy.networking.k8s.io"
        }
        Program::Dns => {
            "Skep's DNS server reads no Corefile; move zones and hosts to its settings, or first let the Service kube-dns select the \
             pods of your own CoreDNS"
        }
    }
}

fn mistakes_in(group: &str, kind: &str, object: &Value) -> Vec<String> {
    [mistaken_keys(group, kind, object), policies::contradictions(group, kind, object)].concat()
}

/// Refuses the mistakes that a write adds. They are only warnings for a write that must not fail for what is stored already: a copy by a
/// controller or a node, and a request with `fieldValidation=Warn`, by which deleted objects are brought back.
pub(crate) fn check(
    request: &WriteRequest<'_>,
    new: &Value,
    old: Option<&Object>,
    replaces: impl FnOnce(Program) -> bool,
    warnings: &mut Vec<String>,
) -> Result<(), Status> {
    let (Origin::Client(query), "") = (request.origin, request.subresource) else { return Ok(()) };
    let (group, kind) = (&*request.resource.gvk.group, &*request.resource.gvk.kind);
    let mut found = mistakes_in(group, kind, new);
    if let Some(old) = old.filter(|_| !found.is_empty()) {
        let stored = mistakes_in(group, kind, &old.value());
        found.retain(|mistake| !stored.contains(mistake));
    }
    found.truncate(NAMED.0);
    if keys::is_copy(kind, new) || request.user.name.starts_with("system:node:") {
        warnings.append(&mut found);
    }
    if request.operation == Operation::Create
        && let Some(program) = replaced::reader(group, kind, request.namespace, request.name)
        && replaces(program)
    {
        found.push(unread(program).to_owned());
    }
    if found.is_empty() || param(query, "fieldValidation").as_deref() == Some("Warn") {
        warnings.append(&mut found);
        return Ok(());
    }
    Err(forbidden(request, found.join(", and ")))
}

/// A phrase for each mistake in the stored objects, with some of the objects that have it.
pub fn stored_mistakes(caches: &Caches) -> Vec<String> {
    // The objects of each mistake; those that were copied come last.
    let mut all = BTreeMap::<String, BTreeSet<(bool, String)>>::new();
    let (table, mut seen) = (caches.table(), BTreeSet::new());
    let replaced =
        [Program::Dns, Program::PodNetwork].map(|program| replaces(caches, program).then_some(program));
    for row in table.rows().filter(|row| !row.is_projection() && seen.insert(row.stored_in().to_string())) {
        let (group, kind) = (&*row.gvk.group, &*row.gvk.kind);
        for object in caches.peek_all(&row.stored_in(), None) {
            let meta = object.meta();
            let program = replaced::reader(group, kind, &meta.namespace, &meta.name);
            let ignored =
                program.filter(|_| replaced.contains(&program)).map(|program| unread(program).to_owned());
            let tree = match (object.contains("skep.dev/"), &ignored) {
                (true, _) => object.value(),
                (false, Some(_)) => Value::Null,
                (false, None) => continue,
            };
            for mistake in mistakes_in(group, kind, &tree).into_iter().chain(ignored) {
                all.entry(mistake)
                    .or_default()
                    .insert((keys::is_copy(kind, &tree), format!("{kind} {}", meta.key())));
            }
        }
    }
    let more = (all.len() > NAMED.0)
        .then(|| format!("{} more mistakes in objects are not shown", all.len() - NAMED.0));
    let phrase = |(mistake, objects): (String, BTreeSet<(bool, String)>)| {
        let names = Vec::from_iter(objects.iter().take(NAMED.1).map(|(_, name)| name.as_str())).join(", ");
        match objects.len().saturating_sub(NAMED.1) {
            0 => format!("{names}: {mistake}"),
            more => format!("{names} and {more} more: {mistake}"),
        }
    };
    all.into_iter().take(NAMED.0).map(phrase).chain(more).collect()
}
