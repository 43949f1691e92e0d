//! Gives the logins of `registries.yaml` to the agent, which passes one with each pull. containerd's own setting for them, `registry.configs`,
//! is deprecated, and its removal is announced for 2.4.

use super::additions::{IMAGES, RUNTIME};
use anyhow::Result;
use serde_json::json;
use skep_configuration::{Paths, files};
use skep_local_node::entries;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use toml::{Table, Value};

/// By host: Docker's name of a credential, and its value.
pub(super) type Logins = BTreeMap<String, BTreeMap<&'static str, String>>;

/// The file that the agent reads.
pub(crate) fn file(paths: &Paths) -> PathBuf {
    paths.at("/run/skep/registry-logins.json")
}

/// Writes the file, or removes it if there are no logins. `effective` returns containerd's configuration with its defaults.
pub(super) fn write(
    paths: &Paths,
    logins: &Logins,
    effective: impl FnOnce() -> Result<String>,
) -> Result<()> {
    if logins.is_empty() {
        let _ = std::fs::remove_file(file(paths));
        return Ok(());
    }
    let dir = paths.registries();
    let of = |name: String| (registry(&name), hosts(&dir.join(name).join("hosts.toml")));
    // containerd prefers `HOST_PORT_` to `HOST:PORT`.
    let mut names = Vec::from_iter(entries::names(&dir));
    names.sort_by_key(|name| name.ends_with('_'));
    let hosts: BTreeMap<_, _> = names.into_iter().map(of).collect();
    let all =
        json!({"format": 1, "auths": logins, "hosts": hosts, "sandboxImage": sandbox_image(&effective()?)});
    files::replace(&file(paths), all.to_string().as_bytes(), 0o600)
}

/// The registry of a directory, whose name may be `HOST_PORT_`.
fn registry(name: &str) -> String {
    let parts = name.strip_suffix('_').and_then(|name| name.rsplit_once('_'));
    parts.map_or_else(|| name.to_owned(), |(host, port)| format!("{host}:{port}"))
}

/// The hosts in a `hosts.toml`, which may be the user's, in the order in which containerd asks them.
fn hosts(file: &Path) -> Vec<String> {
    let text = std::fs::read_to_string(file).unwrap_or_default();
    let all: Table = text.parse().unwrap_or_default();
    let mirrors = all.get("host").and_then(Value::as_table).into_iter().flat_map(Table::keys);
    let mut urls: Vec<&str> = mirrors.map(String::as_str).collect();
    urls.sort_by_key(|url| ['"', '\''].iter().find_map(|mark| text.find(&format!("host.{mark}{url}{mark}"))));
    urls.extend(all.get("server").and_then(Value::as_str));
    let host =
        |url: &str| Some(url.split_once("://").map_or(url, |(_, rest)| rest).split('/').next()?.to_owned());
    urls.into_iter().filter_map(host).collect()
}

/// The image that containerd would pull by itself, without a login.
fn sandbox_image(configuration: &str) -> Option<String> {
    let all: Table = configuration.parse().ok()?;
    let plugins = all.get("plugins")?;
    let image = match plugins.get(IMAGES) {
        Some(images) => images.get("pinned_images")?.get("sandbox"),
        None => plugins.get(RUNTIME[0])?.get("sandbox_image"),
    };
    image?.as_str().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_configuration::containerd::{Containerd, Version};
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn the_agent_learns_the_hosts_of_each_registry_and_the_sandbox_image() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::below(root.path());
        let text = "server = 'https://r:5000'\n[host.'https://z/v2/hub']\n[host.\"http://a:1\"]";
        files::replace(&paths.registries().join("r_5000_/hosts.toml"), text.as_bytes(), 0o644).unwrap();
        files::replace(&paths.registries().join("r:5000/ca.crt"), b"", 0o644).unwrap();
        let logins = Logins::from([("z".to_owned(), [("auth", "dTpw".to_owned())].into())]);
        for version in [Version(1, 6), Version(2, 4)] {
            write(&paths, &logins, || Ok(Containerd::of(&paths.node()).config(version))).unwrap();
            let found: serde_json::Value =
                serde_json::from_slice(&std::fs::read(file(&paths)).unwrap()).unwrap();
            assert_eq!(found["hosts"], json!({"r:5000": ["z", "a:1", "r:5000"]}));
            assert_eq!(found["sandboxImage"], skep_configuration::PAUSE_IMAGE);
        }
        assert_eq!(file(&paths).metadata().unwrap().permissions().mode() & 0o77, 0);
        write(&paths, &Logins::new(), || Ok(String::new())).unwrap();
        assert!(!file(&paths).exists());
    }
}
