//! What a rehearsal finds in the objects of a restored server; pure.

use anyhow::{Result, ensure};
use serde::Serialize;
use serde_json::Value;
use skep_api::{FieldValidation, ResourceTable};
use skep_object::Object;
use skep_object::well_known::HOSTNAME;
use skep_registry::cache::{REGISTRY, prefix_of};
use skep_store::KeyValue;
use skep_views::{FromTree, Text, VolumeDetails};
use std::collections::{HashMap, HashSet};
use std::fmt;

const DEFINITIONS: &[u8] = b"/registry/apiextensions.k8s.io/customresourcedefinitions/";

/// Where the data of a PersistentVolume is.
#[derive(Debug, Serialize)]
pub(super) struct Volume {
    name: String,
    claim: Option<String>,
    place: String,
}

#[derive(Debug, Default)]
pub(super) struct Findings {
    /// Number of objects that were read without a problem.
    pub(super) read: usize,
    pub(super) problems: Vec<String>,
    pub(super) volumes: Vec<Volume>,
}

impl Findings {
    /// Reads the objects of a store, which should have `expected` ones.
    pub(super) fn of(table: &ResourceTable, stored: &[KeyValue], expected: u64) -> Findings {
        let rows = table.rows().filter(|row| row.stored.is_none());
        let rows: HashMap<_, _> = rows.map(|row| (prefix_of(&row.stored_in()), row)).collect();
        let defined: HashSet<_> = stored.iter().filter_map(|kv| kv.key.strip_prefix(DEFINITIONS)).collect();
        let read = |key: &str, kv: &KeyValue| -> Result<Value> {
            let mut object: Value = serde_json::from_slice(&kv.value)?;
            Object::from_stored(kv.value.clone(), kv.mod_revision, &[])?;
            let [group, plural] = [0, 1].map(|at| key.split('/').nth(at).unwrap_or_default());
            match rows.get(&format!("{REGISTRY}{group}/{plural}/")) {
                Some(row) => {
                    // The error could quote a Secret.
                    let checked = row.check(&mut object, &[], FieldValidation::Warn);
                    let unknown = checked.unwrap_or_else(|_| vec!["a field has the wrong type".to_owned()]);
                    ensure!(unknown.is_empty(), "{}", unknown.join(", "));
                }
                None => {
                    ensure!(defined.contains(format!("{plural}.{group}").as_bytes()), "its kind is unknown")
                }
            }
            Ok(object)
        };
        let mut findings = Findings::default();
        for kv in stored {
            let key = String::from_utf8_lossy(&kv.key);
            let key = key.trim_start_matches(REGISTRY);
            match read(key, kv) {
                Ok(object) => {
                    findings.read += 1;
                    findings
                        .volumes
                        .extend(key.starts_with("core/persistentvolumes/").then(|| volume(&object)));
                }
                Err(why) => findings.problems.push(format!("{key}: {why}")),
            }
        }
        if stored.is_empty() || stored.len() as u64 != expected {
            findings.problems.push(format!("the restored server has {} objects", stored.len()));
        }
        findings
    }
}

fn volume(volume: &Value) -> Volume {
    let volume = VolumeDetails::from_tree(volume);
    let named = volume.node_requirements().filter(|one| one.key == HOSTNAME && one.operator == "In");
    let nodes: Vec<&str> = named.flat_map(|one| &one.values).map(Text::as_str).collect();
    let spec = &volume.spec;
    let place = match (spec.local.as_ref().or(spec.host_path.as_ref()), &spec.csi, &spec.nfs) {
        (Some(source), ..) if nodes.is_empty() => source.path.clone(),
        (Some(source), ..) => format!("{}:{}", nodes.join(","), source.path),
        (_, Some(csi), _) => format!("{} {}", csi.driver, csi.handle),
        (.., Some(nfs)) => format!("NFS {}:{}", nfs.server, nfs.path),
        _ => "other storage: see `kubectl describe pv`".to_owned(),
    };
    let claim = spec.claim.as_ref().map(|claim| format!("{}/{}", claim.namespace, claim.name));
    Volume { name: volume.metadata.name.to_string(), claim, place }
}

impl fmt::Display for Findings {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let printable = |text: &str| text.replace(char::is_control, "?");
        if !self.volumes.is_empty() {
            writeln!(out, "\nThe data of these volumes is not in the snapshot. Back it up separately:")?;
        }
        for volume in &self.volumes {
            let name = volume.claim.as_ref().unwrap_or(&volume.name);
            writeln!(out, "  {}\n    {}", printable(name), printable(&volume.place))?;
        }
        if self.problems.is_empty() {
            return writeln!(out, "\nThe snapshot can be restored: all {} objects were read.", self.read);
        }
        writeln!(out, "\nPROBLEMS")?;
        self.problems.iter().try_for_each(|problem| writeln!(out, "  {}", printable(problem)))?;
        writeln!(
            out,
            "\nA restore would be incomplete: only {} objects were read.\nUse the release that made the snapshot, or another snapshot.",
            self.read
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whatever_is_not_understood_is_a_problem() {
        let stored = [
            ("apiextensions.k8s.io/customresourcedefinitions/as.example.org", ""),
            ("example.org/as/a", r#","anything":1"#),
            ("core/persistentvolumes/a", r#","spec":{"hostPath":{"path":"/srv/a"}}"#),
            ("example.org/undefined/a", ""),
            ("core/pods/default/newer", r#","spec":{"future":true}"#),
            ("core/secrets/default/mistyped", r#","data":"swordfish""#),
            ("example.org/as/cut", ","),
        ];
        let kvs = stored.map(|(key, rest)| KeyValue {
            key: format!("{REGISTRY}{key}").into(),
            value: format!(r#"{{"metadata":{{"name":"a"}}{rest}}}"#).into(),
            create_revision: 1,
            mod_revision: 1,
        });
        let report =
            |count: usize, expected| Findings::of(&skep_kinds::table(), &kvs[..count], expected).to_string();
        let (good, bad) = (report(3, 3), report(7, 7));
        assert!(good.contains("all 3 objects") && good.contains("/srv/a"), "{good}");
        assert!(stored[3..].iter().all(|(key, _)| bad.contains(key)) && !bad.contains("swordfish"), "{bad}");
        assert!([bad, report(3, 4), report(0, 0)].iter().all(|report| report.contains("incomplete")));
    }
}
