//! Objects from files of YAML or JSON, as kubectl reads them.

use anyhow::{Context as _, Result};
use serde_json::Value;
use skep_object::decode::{Format, decode};
use std::path::Path;

/// The contents of files.
#[derive(Default)]
pub(crate) struct Manifests {
    /// The objects, also those in lists.
    pub(crate) objects: Vec<Value>,
    /// Why files of a directory were left out.
    pub(crate) unread: Vec<String>,
}

/// Reads a file, the standard input, or the manifests below a directory.
pub(crate) fn read(path: &Path, found: &mut Manifests) -> Result<()> {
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
                && let Err(error) = read(&path, found)
            {
                found.unread.push(format!("{error:#}."));
            }
        }
        return Ok(());
    }
    let bytes = if path == "-" {
        skep_base::text::read_stream(std::io::stdin())
    } else {
        skep_base::text::read_bytes(path)
    };
    let text = skep_client::text::decode(&bytes.with_context(unreadable)?).map_err(anyhow::Error::msg);
    add_text(&text.with_context(unreadable)?, found).with_context(unreadable)
}

pub(crate) fn add_text(text: &str, found: &mut Manifests) -> Result<()> {
    let documents = skep_base::text::documents(text);
    let has_kind =
        |line: &str| line.contains("kind") && !line.trim_start_matches([' ', '\u{feff}']).starts_with('#');
    for (line, document) in documents.iter().filter(|(_, document)| document.lines().any(has_kind)) {
        let decoded = decode(document.as_bytes(), Format::Yaml)
            .with_context(|| format!("in the document at line {line}"))?;
        add(decoded.value, found);
    }
    Ok(())
}

fn add(mut tree: Value, found: &mut Manifests) {
    let Some(Value::Array(items)) = tree.get_mut("items").map(Value::take) else {
        return found.objects.push(tree);
    };
    for mut item in items.into_iter().filter(Value::is_object) {
        // The items of a list such as NetworkPolicyList need not repeat their kind.
        if let Some(kind) = tree["kind"]
            .as_str()
            .and_then(|kind| kind.strip_suffix("List"))
            .filter(|_| item["kind"].is_null())
        {
            (item["kind"], item["apiVersion"]) = (kind.into(), tree["apiVersion"].clone());
        }
        add(item, found);
    }
}
