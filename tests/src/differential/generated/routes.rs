//! Requests that combine resources, scopes, spellings of the path, methods and identities.

use super::Probe;
use super::probe::ADMINISTRATOR;
use super::samples::{Sample, samples};
use crate::differential::{LIMITED, NAMESPACE};
use anyhow::Result;
use skep_testing::Random;
use std::collections::BTreeSet;

/// Their roles are in `samples.yaml`. Those with many rights occur twice, because only they get past authorization.
const USERS: &[&str] = &[
    ADMINISTRATOR,
    ADMINISTRATOR,
    "tenant",
    "tenant",
    "editor",
    "viewer",
    "stranger",
    "path-reader",
    "system:anonymous",
    "system:node:n1",
    "system:serviceaccount:differential:default",
];
const METHODS: &[&str] = &["GET", "GET", "POST", "PUT", "PATCH", "DELETE", "HEAD", "OPTIONS"];
/// What stands before the scope and after the path.
const SPELLINGS: &[(&str, &str)] = &[("watch/", ""), ("proxy/", ""), ("/", ""), ("", "/"), ("", "/more")];

/// Random requests for the first sample of each kind. Those have no address, so no server opens a connection for them.
///
/// # Errors
/// When the samples cannot be read.
pub fn probes(seed: u64, count: usize, is_served: &mut dyn FnMut(&str) -> bool) -> Result<Vec<Probe>> {
    let mut kinds = BTreeSet::new();
    let mut samples = samples()?;
    samples.retain(|sample| {
        sample.stored_at().is_some_and(|path| is_served(&path)) && kinds.insert(sample.example.gvk.clone())
    });
    let mut targets: Vec<(&Sample, &str)> = Vec::new();
    for sample in &samples {
        targets.extend(
            ["", ""].into_iter().chain(sample.example.subresources(|_| true)).map(|name| (sample, name)),
        );
    }
    let mut random = Random::named(seed, "routes");
    Ok((0..count).filter_map(|_| probe(&targets, &mut random)).collect())
}

fn probe(targets: &[(&Sample, &str)], random: &mut Random) -> Option<Probe> {
    let (sample, subresource) = *random.choose(targets)?;
    let (own, prefix) = (sample.stored_at()?, sample.example.prefix());
    let (scope, plural) = sample.collection.strip_prefix(&prefix)?.rsplit_once('/')?;
    let scope = match random.below(6) {
        0 => String::new(),
        1 => format!("namespaces/{NAMESPACE}/"),
        2 if !scope.is_empty() => format!("namespaces/{LIMITED}/"),
        _ => scope.strip_prefix('/').map(|scope| format!("{scope}/")).unwrap_or_default(),
    };
    // The name of a node could be resolved.
    let is_absent = random.percent(15) || (plural == "nodes" && subresource == "proxy");
    let name = if is_absent { "absent" } else { own.rsplit('/').next()? };
    let target = match subresource {
        "" if random.percent(40) => plural.to_owned(),
        "" => format!("{plural}/{name}"),
        _ => format!("{plural}/{name}/{subresource}"),
    };
    let (before, after) = if random.percent(25) { *random.choose(SPELLINGS)? } else { ("", "") };
    let method = *random.choose(METHODS)?;
    let (format, base) = match method {
        "POST" if subresource.is_empty() => ("json", sample.example.name.clone()),
        "PUT" if subresource == "scale" => ("json", format!("{own}/scale")),
        "PUT" => ("json", own.clone()),
        "PATCH" => ("merge", own.clone()),
        _ => ("json", "-".to_owned()),
    };
    let path = format!("{prefix}/{before}{scope}{target}{after}");
    Some(Probe {
        user: (*random.choose(USERS)?).into(),
        method: method.into(),
        path,
        format,
        base,
        edits: None,
    })
}
