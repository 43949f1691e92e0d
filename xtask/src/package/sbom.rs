//! The software bill of materials, in CycloneDX: the crates that are compiled into the shipped programs. It has no time and no serial
//! number, so that the same sources and compiler give the same file.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::builder::{self, Programs};
use crate::layout::Layout;
use crate::lock_file;
use crate::run::{cargo, command, text};

/// A crate.
#[derive(Default)]
struct Component {
    license: String,
    /// Package URLs.
    dependencies: BTreeSet<String>,
}

/// Crates by name and version.
type Components = BTreeMap<(String, String), Component>;

fn purl(name: &str, version: &str) -> String {
    format!("pkg:cargo/{name}@{}", version.replace('+', "%2B"))
}

/// Adds the crates of one build, and returns the package URLs of those that it names.
fn add_build(layout: &Layout, selection: &[&str], components: &mut Components) -> Result<Vec<String>> {
    // Unlike `cargo metadata`, it knows the features of this build alone.
    let mut tree = cargo();
    tree.current_dir(&layout.root).args([
        "tree",
        "--locked",
        "--color=never",
        "--edges=normal,no-proc-macro",
    ]);
    let tree = text(tree.args(["--prefix=depth", "--format= {p} |{l}|"]).args(selection))?;
    let (mut roots, mut parents) = (Vec::new(), Vec::new());
    for line in tree.lines().filter(|line| !line.is_empty()) {
        let unknown = || format!("`cargo tree` has printed a line of an unknown form: {line}");
        let words: Vec<&str> = line.split(' ').collect();
        let ([depth, name, version, ..], Some(license)) = (words.as_slice(), line.rsplit('|').nth(1)) else {
            anyhow::bail!(unknown());
        };
        let key = ((*name).to_owned(), version.trim_start_matches('v').to_owned());
        parents.truncate(depth.parse().with_context(unknown)?);
        match parents.last().and_then(|parent| components.get_mut(parent)) {
            Some(parent) => drop(parent.dependencies.insert(purl(&key.0, &key.1))),
            None => roots.push(purl(&key.0, &key.1)),
        }
        // Old manifests have a slash.
        let choices: Vec<&str> = license.split('/').map(str::trim).collect();
        components.entry(key.clone()).or_default().license = choices.join(" OR ");
        parents.push(key);
    }
    Ok(roots)
}

/// The document.
///
/// # Errors
/// When cargo fails.
pub(super) fn document(programs: &Programs) -> Result<Vec<u8>> {
    let (layout, target) = (&programs.layout, programs.architecture.triple());
    let selection = |packages: &[(&'static str, &str)]| -> Vec<&str> {
        packages
            .iter()
            .flat_map(|(package, _)| ["--package", *package])
            .chain(["--target", &target])
            .collect()
    };
    let ebpf = vec!["--manifest-path=ebpf/programs/Cargo.toml", "--target=bpfel-unknown-none"];
    let (mut crates, mut roots) = (Components::new(), BTreeSet::from(["rust-std".to_owned()]));
    for build in [selection(builder::BINARIES), selection(builder::STATIC), ebpf] {
        roots.extend(add_build(layout, &build, &mut crates)?);
    }
    let rustc = text(command(&programs.rustc).arg("--version"))?;
    let mut components = vec![json!({
        "type": "library", "bom-ref": "rust-std", "name": "rust-std", "version": rustc.split(' ').nth(1),
        "licenses": [{"expression": "MIT OR Apache-2.0"}],
    })];
    let mut dependencies = vec![json!({"ref": "skep", "dependsOn": roots})];
    let locked = lock_file::dependencies(&layout.root)?;
    for ((name, version), component) in &crates {
        let purl = purl(name, version);
        let mut entry = json!({"type": "library", "bom-ref": purl, "name": name, "version": version});
        entry["licenses"] = json!([{"expression": component.license}]);
        // The crates of this repository are not in the registry, where others may have their names.
        if let Some(locked) = locked.iter().find(|it| it.name == *name && it.version == *version) {
            entry["purl"] = Value::from(purl.as_str());
            entry["hashes"] = json!([{"alg": "SHA-256", "content": locked.checksum}]);
        }
        components.push(entry);
        dependencies.push(json!({"ref": purl, "dependsOn": component.dependencies}));
    }
    let skep = json!({"type": "application", "bom-ref": "skep", "name": "skep", "version": env!("CARGO_PKG_VERSION")});
    Ok(serde_json::to_vec_pretty(&json!({
        "bomFormat": "CycloneDX", "specVersion": "1.5", "version": 1,
        "metadata": {"component": skep}, "components": components, "dependencies": dependencies,
    }))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_lists_what_is_shipped_and_nothing_of_tests_or_this_machine() {
        let layout = Layout::find();
        let programs = Programs::of_host(&layout, builder::Profile::Dev);
        let text = String::from_utf8(document(&programs).unwrap()).unwrap();
        assert!(!text.contains(&format!("{}/", layout.root.display())));
        let bom: Value = serde_json::from_str(&text).unwrap();
        let components = bom["components"].as_array().unwrap();
        let named = |name: &str| components.iter().find(|component| component["name"] == name);
        for shipped in ["rustls", "sled", "hickory-proto", "aya-ebpf"] {
            assert_eq!(
                named(shipped).unwrap()["hashes"][0]["content"].as_str().unwrap().len(),
                64,
                "{shipped}"
            );
        }
        assert!(
            ["skep-cni", "skep-ebpf", "skep-gateway", "rust-std"]
                .iter()
                .all(|own| named(own).unwrap()["purl"].is_null())
        );
        assert!(["kube", "xtask", "rpm", "hickory-net", "syn"].iter().all(|other| named(other).is_none()));
        for component in components {
            spdx::Expression::parse(component["licenses"][0]["expression"].as_str().unwrap()).unwrap();
        }
        let dependencies = bom["dependencies"].as_array().unwrap();
        let rustls = dependencies.iter().find(|it| it["ref"] == named("rustls").unwrap()["bom-ref"]).unwrap();
        assert!(rustls["dependsOn"].as_array().unwrap().contains(&named("ring").unwrap()["bom-ref"]));
    }
}
