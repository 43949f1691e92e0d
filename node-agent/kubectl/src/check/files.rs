//! Objects from files of YAML or JSON, as kubectl reads them.

use super::verdict::Objects;
use anyhow::{Context as _, Result};
use serde_json::Value;
use skep_object::decode::{Format, decode};
use skep_routes::Kind;
use std::path::Path;

/// Reads a file, the standard input, or the manifests below a directory.
pub(super) fn read(path: &Path, namespace: &str, objects: &mut Objects) -> Result<()> {
    let unreadable = || format!("cannot read {}", path.display());
    if path.is_dir() {
        let mut entries =
            path.read_dir().and_then(Iterator::collect::<Result<Vec<_>, _>>).with_context(unreadable)?;
        entries.sort_by_key(std::fs::DirEntry::file_name);
        for entry in entries {
            let (path, is_dir) = (entry.path(), entry.file_type().is_ok_and(|kind| kind.is_dir()));
            let is_manifest = path.is_file()
                && path
                    .extension()
                    .is_some_and(|end| ["json", "yaml", "yml"].iter().any(|known| end == *known));
            // A repository has other files too, such as templates.
            if (is_dir || is_manifest)
                && !entry.file_name().as_encoded_bytes().starts_with(b".")
                && let Err(error) = read(&path, namespace, objects)
            {
                objects.notes.push(format!("{error:#}."));
            }
        }
        return Ok(());
    }
    let text =
        if path == "-" { std::io::read_to_string(std::io::stdin()) } else { std::fs::read_to_string(path) };
    add_text(&text.with_context(unreadable)?, namespace, objects).with_context(unreadable)
}

pub(super) fn add_text(text: &str, namespace: &str, objects: &mut Objects) -> Result<()> {
    let mut documents = vec![(1, String::new())];
    for (at, line) in text.trim_start_matches('\u{feff}').lines().enumerate() {
        match documents.last_mut() {
            Some((_, document)) if !line.starts_with("---") => document.extend([line, "\n"]),
            _ => documents.push((at + 2, String::new())),
        }
    }
    for (line, document) in documents.iter().filter(|(_, document)| document.contains("kind")) {
        let decoded = decode(document.as_bytes(), Format::Yaml)
            .with_context(|| format!("in the document at line {line}"))?;
        add(decoded.value, namespace, objects);
    }
    Ok(())
}

fn add(mut tree: Value, namespace: &str, objects: &mut Objects) {
    if let Some(Value::Array(items)) = tree.get_mut("items").map(Value::take) {
        return items.into_iter().for_each(|item| add(item, namespace, objects));
    }
    let Some(kind) = Kind::named(tree["kind"].as_str().unwrap_or_default())
        .filter(|_| tree["metadata"]["name"].is_string())
    else {
        return;
    };
    if tree["apiVersion"] != kind.collection().group_version.to_string() {
        let note = format!(
            "The Ingress {} has the version {}, which Kubernetes has removed.",
            tree["metadata"]["name"], tree["apiVersion"]
        );
        return objects.notes.extend((kind == Kind::Ingress).then_some(note));
    }
    if kind != Kind::IngressClass && tree["metadata"]["namespace"].as_str().is_none_or(str::is_empty) {
        tree["metadata"]["namespace"] = namespace.into();
    }
    // In a repository, the values of a Secret are usually encrypted.
    if matches!(kind, Kind::Ingress | Kind::IngressClass | Kind::Service | Kind::Middleware) {
        objects.add(kind, tree);
    }
}
