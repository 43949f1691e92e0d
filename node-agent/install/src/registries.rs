//! Registry mirrors, in the files that containerd reads: `certs.d/REGISTRY/hosts.toml`.

use crate::containerd::quoted;
use anyhow::{Context, Result};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;

/// First line of files that Skep wrote. All others stay as they are.
const MARKER: &str = "# Written by skep from registry-mirrors in /etc/skep/config.yaml: changes are lost.";

/// The content of each registry's file, from values such as `docker.io=https://mirror.example.org`.
#[must_use]
pub fn files(mirrors: &[String]) -> BTreeMap<String, String> {
    let mut by_registry: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (registry, url) in mirrors.iter().filter_map(|value| value.split_once('=')) {
        by_registry.entry(registry).or_default().push(url);
    }
    let file = |registry: &str, urls: &[&str]| {
        let server = match registry {
            "_default" => String::new(),
            "docker.io" => "server = \"https://registry-1.docker.io\"\n".to_owned(),
            _ => format!("server = {}\n", quoted(Path::new(&format!("https://{registry}")))),
        };
        let hosts = urls.iter().map(|url| {
            let root = if names_project(url) { "  override_path = true\n" } else { "" };
            format!("\n[host.{}]\n  capabilities = [\"pull\", \"resolve\"]\n{root}", quoted(Path::new(url)))
        });
        format!("{MARKER}\n{server}{}", hosts.collect::<String>())
    };
    by_registry.iter().map(|(registry, urls)| ((*registry).to_owned(), file(registry, urls))).collect()
}

/// Whether a URL has the API's path `/v2`, and below that the project with the mirrored images, as in Harbor. containerd would add a second
/// `/v2` to it.
fn names_project(url: &str) -> bool {
    url.split_once("/v2/").is_some_and(|(_, project)| !project.trim_matches('/').is_empty())
}

/// Writes the files of these mirrors and removes those of former ones. Returns the registries that have a file of the user's, which
/// stays as it is.
///
/// # Errors
/// When a file cannot be read or written.
pub fn write(dir: &Path, mirrors: &[String]) -> Result<Vec<String>> {
    let files = files(mirrors);
    let mut ignored = Vec::new();
    for registry in configured(dir)? {
        let file = dir.join(&registry).join("hosts.toml");
        if is_own(&file)? && !files.contains_key(&registry) {
            std::fs::remove_file(&file).with_context(|| format!("cannot remove {}", file.display()))?;
            // It may also contain certificates of the user's.
            let _ = std::fs::remove_dir(dir.join(&registry));
        }
    }
    for (registry, text) in files {
        let file = dir.join(&registry).join("hosts.toml");
        if file.exists() && !is_own(&file)? {
            ignored.push(registry);
            continue;
        }
        if std::fs::read(&file).is_ok_and(|found| found == text.as_bytes()) {
            continue;
        }
        crate::files::replace(&file, text.as_bytes(), 0o644)?;
    }
    Ok(ignored)
}

fn configured(dir: &Path) -> Result<Vec<String>> {
    match std::fs::read_dir(dir) {
        Ok(entries) => {
            Ok(entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect())
        }
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", dir.display())),
    }
}

fn is_own(file: &Path) -> Result<bool> {
    match std::fs::read(file) {
        Ok(bytes) => Ok(bytes.starts_with(MARKER.as_bytes())),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(false),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", file.display())),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn mirrors_follow_the_settings_and_files_of_users_stay() {
        let dir = std::env::temp_dir().join(format!("skep-registries-{}", std::process::id()));
        let read = |registry: &str| std::fs::read_to_string(dir.join(registry).join("hosts.toml")).ok();
        std::fs::create_dir_all(dir.join("mine.example")).unwrap();
        std::fs::write(dir.join("mine.example/hosts.toml"), "server = \"x\"\n").unwrap();
        let mirrors = |all: &[&str]| all.iter().map(|one| (*one).to_owned()).collect::<Vec<_>>();

        let first = mirrors(&[
            "docker.io=https://a.example",
            "docker.io=http://b.example:5000",
            "mine.example=https://c",
        ]);
        assert_eq!(write(&dir, &first).unwrap(), ["mine.example"]);
        assert_eq!(read("mine.example").unwrap(), "server = \"x\"\n");
        let docker = read("docker.io").unwrap();
        // A file that is up to date needs no disk space.
        let inode = || std::fs::metadata(dir.join("docker.io/hosts.toml")).unwrap().ino();
        let before = inode();
        write(&dir, &first).unwrap();
        assert_eq!(inode(), before);
        let (a, b) =
            (docker.find("[host.\"https://a.example\"]"), docker.find("[host.\"http://b.example:5000\"]"));
        assert!(docker.contains("registry-1.docker.io") && a.is_some() && a < b, "{docker}");

        assert_eq!(write(&dir, &mirrors(&["ghcr.io=https://a.example"])).unwrap(), Vec::<String>::new());
        assert_eq!(read("docker.io"), None);
        assert!(read("ghcr.io").unwrap().contains("server = \"https://ghcr.io\""));
        assert!(read("mine.example").is_some());
        std::fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn a_project_of_a_registry_can_be_a_mirror() {
        for (url, expected) in [
            ("https://harbor.example/v2/hub", true),
            ("https://harbor.example/v2/hub/", true),
            ("https://mirror.example/v2/", false),
            ("https://mirror.example/v2", false),
            ("https://mirror.example:5000", false),
        ] {
            let file = &files(&[format!("docker.io={url}")])["docker.io"];
            assert_eq!(file.ends_with("\n  override_path = true\n"), expected, "{file}");
        }
    }
}
