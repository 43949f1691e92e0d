//! Precedence of CNI configurations: container runtimes use the first file by name (containerd/go-cni
//! `opts.go`, `loadFromConfDir`; `libcni.ConfFiles`). If a file sorts
//! before Skep's, pods get another network.

use crate::cni::{Configuration, plugin_of};
use serde_json::Value;
use skep_views::FromTree as _;
use std::io;
use std::path::Path;

/// File name of Skep's configuration.
pub const OWN: &str = "10-skep.conflist";
/// Name of Skep's CNI plugin.
pub const PLUGIN: &str = "skep-cni";

/// A file in the configuration directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigFile {
    /// Name.
    pub name: String,
    /// Contents; empty if unreadable.
    pub text: String,
}

/// Names the file in `dir` that the runtime uses instead of [`OWN`], with the remedy; `None` without such a
/// file. [`OWN`] need not exist yet. A file that delegates to Skep's plugin, like that of Multus, is no conflict.
pub fn conflicting_config(dir: &Path, files: &[ConfigFile]) -> Option<String> {
    let first = files.iter().filter(|f| precedes(&f.name)).min_by_key(|f| &f.name)?;
    let config: Value = serde_json::from_str(&first.text).unwrap_or_default();
    if leads_to_skep(&config) {
        return None;
    }
    let config = Configuration::from_tree(&config);
    let plugin = config.plugins.first().and_then(|first| plugin_of(first)).or(config.plugin);
    let plugin = plugin.map_or_else(|| "no valid configuration".to_owned(), |name| format!("plugin {name}"));
    Some(format!(
        "containerd uses the CNI configuration {} ({plugin}), because its name sorts before {OWN}; remove that file, or rename it so \
         that it sorts after",
        dir.join(&first.name).display()
    ))
}

fn precedes(name: &str) -> bool {
    name < OWN && [".conf", ".conflist", ".json"].iter().any(|end| name.ends_with(end))
}

/// Whether the runtime prefers another file in `dir`, so that Skep's plugin runs only by delegation.
pub(crate) fn is_preceded(dir: &Path) -> bool {
    let mut entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.any(|entry| precedes(&entry.file_name().to_string_lossy()))
}

/// Whether a configuration runs Skep's plugin, or delegates to Skep's configuration.
fn leads_to_skep(config: &Value) -> bool {
    match config {
        Value::Object(fields) => fields.iter().any(|(key, value)| match value.as_str() {
            Some(text) => {
                key == "type" && text == PLUGIN
                    || key == "clusterNetwork" && (text == "skep" || text.ends_with(OWN))
            }
            None => leads_to_skep(value),
        }),
        Value::Array(all) => all.iter().any(leads_to_skep),
        _ => false,
    }
}

/// Checks the directory. A missing one has no files.
///
/// # Errors
/// When the directory cannot be read.
pub fn check(dir: &Path) -> io::Result<Option<String>> {
    let entries = match std::fs::read_dir(dir) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        entries => entries?,
    };
    let mut files = Vec::new();
    for entry in entries {
        let entry = entry?;
        if !entry.file_type()?.is_dir() {
            let name = entry.file_name().to_string_lossy().into_owned();
            files.push(ConfigFile { name, text: std::fs::read_to_string(entry.path()).unwrap_or_default() });
        }
    }
    Ok(conflicting_config(dir, &files))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conflict(files: &[(&str, &str)]) -> Option<String> {
        let file = |(name, text): &(&str, &str)| ConfigFile { name: (*name).into(), text: (*text).into() };
        conflicting_config(Path::new("/etc/cni/net.d"), &files.iter().map(file).collect::<Vec<_>>())
    }

    const OURS: (&str, &str) = (OWN, r#"{"name":"skep","plugins":[{"type":"skep-cni"}]}"#);
    const FLANNEL: &str = r#"{"name":"cbr0","plugins":[{"type":"flannel"},{"type":"portmap"}]}"#;

    #[test]
    fn reports_the_file_that_the_runtime_prefers() {
        let found =
            conflict(&[OURS, ("10-flannel.conflist", FLANNEL), ("10-a.conf", r#"{"type":"bridge"}"#)]);
        assert_eq!(
            found.unwrap(),
            "containerd uses the CNI configuration /etc/cni/net.d/10-a.conf (plugin bridge), because its name sorts before \
             10-skep.conflist; remove that file, or rename it so that it sorts after"
        );
        assert!(
            conflict(&[("10-flannel.conflist", FLANNEL)]).unwrap().contains("(plugin flannel)"),
            "the conflict is found before Skep's file exists"
        );
        // The runtime then loads no configuration at all.
        assert!(conflict(&[OURS, ("00.json", "{")]).unwrap().contains("/00.json (no valid configuration)"));
    }

    #[test]
    fn ignores_files_that_sort_later() {
        let others =
            [OURS, ("10-flannel.conflist.bak", FLANNEL), ("10-tigera.conflist", FLANNEL), ("05-README", "")];
        assert_eq!(conflict(&others), None);
        assert_eq!(conflict(&[]), None);
    }

    #[test]
    fn accepts_a_file_that_delegates_to_skep() {
        for text in [
            r#"{"type":"multus","delegates":[{"name":"skep","plugins":[{"type":"skep-cni"}]}]}"#,
            r#"{"type":"multus-shim","clusterNetwork":"/host/etc/cni/net.d/10-skep.conflist"}"#,
            r#"{"type":"multus","clusterNetwork":"skep"}"#,
            r#"{"name":"own","plugins":[{"type":"skep-cni"},{"type":"tuning"}]}"#,
        ] {
            assert_eq!(conflict(&[OURS, ("00-multus.conf", text)]), None, "{text}");
        }
        let elsewhere = r#"{"type":"multus","clusterNetwork":"cbr0"}"#;
        assert!(conflict(&[OURS, ("00-multus.conf", elsewhere)]).is_some());
    }
}
