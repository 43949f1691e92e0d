//! Mirrors and TLS settings of registries, in the files that containerd reads: `certs.d/REGISTRY/hosts.toml`.

use crate::containerd::quoted;
use anyhow::{Context, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// First line of files that Skep wrote. All others stay as they are.
const MARKER: &str = "# Written by skep from registry-mirrors in /etc/skep/config.yaml: changes are lost.";
/// containerd's name for all registries that have no file of their own.
pub const OTHERS: &str = "_default";
/// The host that serves `docker.io`.
pub const DOCKER_HUB: &str = "registry-1.docker.io";
/// Takes the place of a registry that must not be asked. containerd knows no such protocol, so it sends nothing, and its error has this
/// URL. It would ask the registry if the file were invalid, and it puts `https://` before all that does not begin with `http`.
pub const REFUSED: &str = "http-refused://unsupported-rewrite-in-registries.yaml/see-skep-check";

/// A server that is asked before a registry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mirror {
    /// Its URL.
    pub url: String,
    /// Whether the path of the URL replaces `/v2`. containerd appends that otherwise.
    pub is_root: bool,
}

/// How a host is verified, and how this machine proves who it is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tls {
    /// File with further CAs.
    pub ca: Option<PathBuf>,
    /// Files with a client certificate and with its key.
    pub client: Option<[PathBuf; 2]>,
    /// Whether any certificate is accepted.
    pub is_unverified: bool,
}

/// How a machine reaches registries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Registries {
    /// By registry, or for [`OTHERS`].
    pub mirrors: BTreeMap<String, Vec<Mirror>>,
    /// By host with its port, or for [`OTHERS`]. A host with an entry gets neither the TLS settings nor the mirrors of the others.
    pub tls: BTreeMap<String, Tls>,
    /// The hosts whose entry in `tls` is empty. They get the mirrors of the others nevertheless.
    pub only_named: BTreeSet<String>,
    /// The keys of `mirrors` whose registries are not asked themselves.
    pub refused: BTreeSet<String>,
}

impl Registries {
    /// Adds the mirrors of values such as `docker.io=https://mirror.example.org`.
    #[must_use]
    pub fn with_mirrors(mut self, values: &[String]) -> Self {
        for (registry, url) in values.iter().filter_map(|value| value.split_once('=')) {
            // As in Harbor, a project below the API's path may have the mirrored images.
            let is_root =
                url.split_once("/v2/").is_some_and(|(_, project)| !project.trim_matches('/').is_empty());
            self.mirrors
                .entry(registry.to_owned())
                .or_default()
                .push(Mirror { url: url.to_owned(), is_root });
        }
        self
    }

    /// The lines with the TLS settings of a host.
    fn tls_of(&self, host: &str, indent: &str) -> String {
        let Some(tls) = self.tls.get(host).or(self.tls.get(OTHERS)) else { return String::new() };
        let ca = tls.ca.iter().map(|file| format!("ca = {}", quoted(file)));
        let client = tls
            .client
            .iter()
            .map(|[certificate, key]| format!("client = [[{}, {}]]", quoted(certificate), quoted(key)));
        let lines = ca.chain(client).chain(tls.is_unverified.then(|| "skip_verify = true".to_owned()));
        lines.map(|line| format!("{indent}{line}\n")).collect()
    }

    fn file(&self, registry: &str) -> String {
        let host = if registry == "docker.io" { DOCKER_HUB } else { registry };
        let is_like_others = self.only_named.contains(host) && !self.mirrors.contains_key(registry);
        let mirrored = if is_like_others { OTHERS } else { registry };
        let server = if self.refused.contains(mirrored) {
            format!("server = \"{REFUSED}\"\n")
        } else if registry == OTHERS {
            String::new()
        } else {
            format!("server = {}\n", quoted(Path::new(&format!("https://{host}"))))
        };
        let (mut text, mut known) = (format!("{MARKER}\n{server}{}", self.tls_of(host, "")), BTreeSet::new());
        let mirrors = self.mirrors.get(mirrored).into_iter().flatten();
        // containerd refuses a file with two tables of the same name.
        for Mirror { url, is_root } in mirrors.filter(|mirror| known.insert(&mirror.url)) {
            // With TLS settings, containerd would try HTTPS first.
            let tls = url
                .strip_prefix("https://")
                .and_then(|rest| rest.split('/').next())
                .map(|host| self.tls_of(host, "  "));
            let (url, root) =
                (quoted(Path::new(url)), if *is_root { "  override_path = true\n" } else { "" });
            let _ = write!(
                text,
                "\n[host.{url}]\n  capabilities = [\"pull\", \"resolve\"]\n{}{root}",
                tls.unwrap_or_default()
            );
        }
        if known.is_empty() {
            // Without this table, containerd 1.6 ignores the file.
            text.push_str("\n[host]\n");
        }
        text
    }

    /// The content of each registry's file.
    #[must_use]
    pub fn files(&self) -> BTreeMap<String, String> {
        // A needless file would hide the certificates that the user has put into its directory.
        let has_others = self.mirrors.contains_key(OTHERS) || self.tls.contains_key(OTHERS);
        let hosts = self.tls.iter().filter(|(_, tls)| has_others || **tls != Tls::default());
        let hosts = hosts.map(|(host, _)| if host == DOCKER_HUB { "docker.io" } else { host });
        let registries = self.mirrors.keys().map(String::as_str).chain(hosts);
        registries.map(|registry| (registry.to_owned(), self.file(registry))).collect()
    }
}

/// Writes the files of these registries and removes those of former ones. Returns the registries that have a file of the user's, which
/// stays as it is.
///
/// # Errors
/// When a file cannot be read or written.
pub fn write(dir: &Path, registries: &Registries) -> Result<Vec<String>> {
    let files = registries.files();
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

/// Whether Skep has written a file.
pub fn is_own(file: &Path) -> Result<bool> {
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
        let mirrors = |all: &[&str]| {
            Registries::default().with_mirrors(&all.iter().map(|one| (*one).to_owned()).collect::<Vec<_>>())
        };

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
            let file =
                &Registries::default().with_mirrors(&[format!("docker.io={url}")]).files()["docker.io"];
            assert_eq!(file.ends_with("\n  override_path = true\n"), expected, "{file}");
        }
    }
}
