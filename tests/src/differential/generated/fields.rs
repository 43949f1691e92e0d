//! Creates and updates that change one field of a sample.

use super::changes::{Change, Types, Walk};
use super::probe::{ADMINISTRATOR, FORMATS};
use super::samples::{Sample, samples};
use super::{Known, Probe, Server};
use crate::differential::edits::Edit;
use anyhow::Result;
use serde_json::Value;
use skep_testing::Random;
use std::collections::{BTreeMap, BTreeSet};

/// A way to write a sample.
struct Write<'a> {
    sample: &'a Sample,
    /// `create`, `update`, or the subresource that is updated.
    verb: &'a str,
    path: String,
    /// See [`Probe::base`].
    base: String,
    object: Value,
}

/// One request of each class of similar ones, and how many the class has had.
struct Classes {
    chosen: BTreeMap<String, (usize, Probe)>,
    random: Random,
}

/// Requests for all samples that `reference` serves, in a random order. The seed chooses one of each class of similar requests, and its
/// format.
///
/// # Errors
/// When the server does not answer.
pub fn probes(reference: &mut Server, known: &Known, seed: u64) -> Result<Vec<Probe>> {
    let samples = samples()?;
    let mut types = Types::default();
    for prefix in samples.iter().map(|sample| sample.example.prefix()).collect::<BTreeSet<_>>() {
        types.add(reference.object(&format!("/openapi/v3{prefix}"))?);
    }
    let mut classes = Classes { chosen: BTreeMap::new(), random: Random::named(seed, "fields") };
    for sample in &samples {
        for write in writes(reference, sample)? {
            let Some(schema) = types.of_kind(&write.object) else { continue };
            let id = format!("{} {}", sample.example.name, write.verb);
            for user in std::iter::once(ADMINISTRATOR).chain(sample.users.iter().map(String::as_str)) {
                classes.offer(format!("{id} {user}"), &write, user, &Vec::new);
                for (number, edit) in sample.edits.iter().enumerate() {
                    classes.offer(format!("{id} {user} {number}"), &write, user, &|| vec![edit.clone()]);
                }
            }
            let mut visit = |change: Change<'_>| {
                let edits = || [change.before, std::slice::from_ref(&change.edit)].concat();
                classes.offer(class(&write, &change), &write, ADMINISTRATOR, &edits);
                // Admission tells few parts of an object apart.
                for user in sample.users.iter().filter(|_| change.edit.at().matches('/').count() <= 3) {
                    classes.offer(
                        format!("{id} {user} {} {}", change.field, change.how),
                        &write,
                        user,
                        &edits,
                    );
                }
            };
            let mut walk =
                Walk { types: &types, known, visit: &mut visit, filled: BTreeSet::new(), before: Vec::new() };
            walk.run(&schema, &write.object, "", "");
        }
    }
    let all: Vec<Probe> = classes.chosen.into_values().map(|(_, probe)| probe).collect();
    Ok(classes.random.sample(all, usize::MAX))
}

fn writes<'a>(reference: &mut Server, sample: &'a Sample) -> Result<Vec<Write<'a>>> {
    let base = sample.example.name.clone();
    let mut all = vec![Write {
        sample,
        verb: "create",
        path: sample.collection.clone(),
        base,
        object: sample.new_object(),
    }];
    let Some(own) = sample.stored_at() else { return Ok(all) };
    let subresources = sample.example.subresources(|verb| verb == "update");
    // A proxy takes every method, but writes no object.
    for verb in std::iter::once("update").chain(subresources).filter(|name| *name != "proxy") {
        let path = if verb == "update" { own.clone() } else { format!("{own}/{verb}") };
        // Only a Scale is another kind, and not all others can be read.
        let (base, object) = match verb {
            "update" | "scale" => (".".to_owned(), reference.object(&path)?),
            _ => (own.clone(), reference.object(&own)?),
        };
        all.push(Write { sample, verb, path, base, object });
    }
    Ok(all)
}

/// Changes of one class are probably judged by the same rule.
fn class(write: &Write<'_>, change: &Change<'_>) -> String {
    let (verb, kind, at) = (write.verb, &write.sample.example.gvk.kind, change.edit.at());
    let part = at.split('/').nth(1).unwrap_or_default();
    let is_written = match verb {
        _ if part == "metadata" => true,
        "status" | "approval" => part == "status",
        "resize" => at.contains("/res"),
        "ephemeralcontainers" => at.starts_with("/spec/ephemeralContainers"),
        _ => part != "status",
    };
    if !is_written {
        return format!("{kind} {verb} {part}");
    }
    let is_shared = at.contains("/template/spec/") || (part == "metadata" && !at.ends_with("/name"));
    // An update that is not about a single value mostly tries immutability.
    let how = if verb != "create" && part == "spec" && change.how.starts_with("beyond") {
        "beyond"
    } else {
        change.how
    };
    match (is_shared, change.before.len()) {
        (true, _) => format!("{} {} {how}", verb == "create", change.field),
        (false, 2..) if part == "spec" => format!("{kind} {verb} {} filled", change.field),
        (false, filled) => format!("{kind} {verb} {} {how} {}", change.field, filled == 0),
    }
}

impl Classes {
    /// Each request of a class has the same chance to be the chosen one.
    fn offer(&mut self, class: String, write: &Write<'_>, user: &str, edits: &dyn Fn() -> Vec<Edit>) {
        let count = self.chosen.get(&class).map_or(0, |(count, _)| *count) + 1;
        if self.random.below(count) == 0 {
            let probe = self.probe(write, user, edits());
            self.chosen.insert(class, (count, probe));
        } else if let Some(entry) = self.chosen.get_mut(&class) {
            entry.0 = count;
        }
    }

    fn probe(&mut self, write: &Write<'_>, user: &str, edits: Vec<Edit>) -> Probe {
        let (is_create, is_custom) = (write.verb == "create", write.sample.example.custom());
        let fits = |format: &&str| match *format {
            "json" => true,
            "protobuf" => !is_custom,
            "apply" => write.sample.stored_at().is_some() && write.verb != "finalize",
            other => !is_create && write.verb != "finalize" && !(is_custom && other == "strategic"),
        };
        let formats: Vec<&'static str> = FORMATS.iter().map(|(name, _)| *name).filter(fits).collect();
        let format = self.random.choose(&formats).copied().unwrap_or("json");
        let name = write.object["metadata"]["name"].as_str().unwrap_or_default();
        let (method, path) = match (format, is_create) {
            ("json" | "protobuf", true) => ("POST", write.path.clone()),
            ("json" | "protobuf", false) => ("PUT", write.path.clone()),
            (_, true) => ("PATCH", format!("{}/{name}", write.path)),
            (_, false) => ("PATCH", write.path.clone()),
        };
        Probe {
            user: user.into(),
            method: method.into(),
            path,
            format,
            base: write.base.clone(),
            edits: Some(edits),
        }
    }
}
