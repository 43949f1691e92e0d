//! `cargo xtask facts`: generates the tables in `control-plane/api/schema/facts` from the Go types of Kubernetes.

mod api;
mod go;
mod protobuf;
mod schema;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use skep_base::file::{Durability, replace};

use api::{Api, schema_prefix};

/// The folder of the tables in the repository.
const FOLDER: &str = "control-plane/api/schema/facts";

/// The packages with API types outside of the module `api`.
const OTHER_PACKAGES: [&str; 3] = [
    "apiextensions-apiserver/pkg/apis/apiextensions/v1",
    "apimachinery/pkg/apis/meta/v1",
    "kube-aggregator/pkg/apis/apiregistration/v1",
];

/// The one version that is read although it is not stable, and its one type: clients still send such evictions.
const OLD_EVICTION: (&str, &str) = ("api/policy/v1beta1", "Eviction");

/// Writes the generated tables again, and prints the fields that are new. `api` is the folder of the module k8s.io/api.
///
/// # Errors
/// When a module is missing, or a table cannot be written.
pub(super) fn write(root: &Path, api: &Path) -> Result<()> {
    let api = read(api)?;
    let folder = root.join(FOLDER);
    let known = fs::read_to_string(folder.join("protobuf.txt")).unwrap_or_default();
    for (name, rows) in tables(&api) {
        let file = folder.join(name);
        let old = fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
        let header = old.lines().take_while(|line| line.starts_with('#')).map(str::to_owned);
        let text: String = header.chain(rows).map(|line| line + "\n").collect();
        println!("{FOLDER}/{name}: {}", if text == old { "unchanged" } else { "changed" });
        replace(&file, text.as_bytes(), 0o644, Durability::New)
            .with_context(|| format!("cannot write {}", file.display()))?;
    }
    let new = new_fields(&api, &known);
    if !new.is_empty() {
        println!(
            "\nNew fields, with their feature gates. Add each to off.txt or since.txt:\n{}",
            new.join("\n")
        );
    }
    Ok(())
}

/// Reads the stable packages of the module `api`, and those of the modules beside it.
fn read(api: &Path) -> Result<Api> {
    let api = api.canonicalize().with_context(|| format!("cannot open {}", api.display()))?;
    let mut folders = Vec::new();
    for group in fs::read_dir(&api)? {
        let group = group?.file_name().to_string_lossy().into_owned();
        let stable = ["v1", "v2"].map(|version| format!("{group}/{version}"));
        folders.extend(stable.iter().filter(|one| api.join(one).is_dir()).map(|one| format!("api/{one}")));
    }
    folders.extend(OTHER_PACKAGES.into_iter().chain([OLD_EVICTION.0]).map(str::to_owned));
    let mut packages = Api::default();
    for name in folders {
        let folder = name.strip_prefix("api/").map_or_else(|| api.with_file_name(&name), |one| api.join(one));
        let files = fs::read_dir(&folder).with_context(|| {
            format!(
                "cannot read {}; give the folder of k8s.io/api, with apimachinery, apiextensions-apiserver and \
                 kube-aggregator beside it, as in Kubernetes' staging/src/k8s.io",
                folder.display()
            )
        })?;
        let path = format!("k8s.io/{name}");
        let package = packages.0.entry(path.clone()).or_default();
        for file in files {
            let file = file?.path();
            if file.file_name().and_then(|name| name.to_str()).is_some_and(declares_types) {
                package.read(&path, &fs::read_to_string(&file)?);
            }
        }
        if name == OLD_EVICTION.0 {
            package.types.retain(|name, _| name == OLD_EVICTION.1);
        }
    }
    Ok(packages)
}

fn declares_types(file: &str) -> bool {
    file.strip_suffix(".go").is_some_and(|stem| !stem.ends_with("_test") && !stem.contains("generated"))
}

/// The rows of the generated files.
fn tables(api: &Api) -> [(&'static str, Vec<String>); 4] {
    let [mut fields, mut go, mut enums, mut messages] = [const { Vec::new() }; 4];
    for path in api.0.keys() {
        let group = api.constant(path, "GroupName").unwrap_or_default();
        let version = path.rsplit('/').next().unwrap_or_default();
        let api_version = if group.is_empty() { version.to_owned() } else { format!("{group}/{version}") };
        messages.push(format!("package {} {api_version}", schema_prefix(path)));
        for of in api.structs(path) {
            fields.extend(schema::type_row(&of));
            fields.extend(schema::rows(api, &of, schema::field_words));
            go.extend(schema::rows(api, &of, schema::go_words));
            enums.extend(schema::rows(api, &of, schema::enum_words));
            messages.extend(protobuf::rows(api, &of));
        }
    }
    [("fields.txt", fields), ("go.txt", go), ("enums.txt", enums), ("protobuf.txt", messages)]
}

/// The fields that the text of `protobuf.txt` lacks in messages that it has, each with its feature gate.
fn new_fields(api: &Api, known: &str) -> Vec<String> {
    let (mut package, mut message, mut names) = ("", String::new(), BTreeSet::new());
    for line in known.lines() {
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["package", prefix, _] => package = prefix,
            [name] => {
                message = format!("{package}.{name}");
                names.insert(message.clone());
            }
            ["", number, ..] => drop(names.insert(format!("{message} {number}"))),
            _ => {}
        }
    }
    let mut new = Vec::new();
    for of in api.0.keys().flat_map(|path| api.structs(path)) {
        let message = format!("{}.{}", schema_prefix(of.path), of.name);
        for (number, field, _) in protobuf::fields(api, &of) {
            if names.contains(&message) && !names.contains(&format!("{message} {number}")) {
                let gate = field.markers.get("featureGate").unwrap_or("-");
                new.push(format!("{message}.{} {gate}", field.json_name()));
            }
        }
    }
    new
}
