//! Reads k3s' `registries.yaml`: mirrors, logins and CAs. What containerd cannot honour is named.

use super::logins::Logins;
use anyhow::{Context, Result, bail, ensure};
use base64::{Engine, engine::general_purpose::STANDARD};
use serde::Deserialize;
use skep_configuration::registries::{DOCKER_HUB, Mirror, OTHERS, Registries, Tls};
use skep_configuration::{Paths, text};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// As for k3s, anything may be left empty.
type Entries<T> = Option<BTreeMap<String, Option<T>>>;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct File {
    mirrors: Entries<Endpoints>,
    configs: Entries<Host>,
    /// The former place of logins.
    auths: Entries<Login>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Endpoints {
    endpoint: Option<Vec<String>>,
    rewrite: Option<BTreeMap<String, String>>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Host {
    auth: Option<Login>,
    tls: Option<TlsFiles>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Login {
    username: Option<String>,
    password: Option<String>,
    /// Both in base64.
    auth: Option<String>,
    identity_token: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct TlsFiles {
    ca_file: Option<PathBuf>,
    cert_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
    insecure_skip_verify: Option<bool>,
}

/// What the file means.
#[derive(Default)]
pub(super) struct Configuration {
    pub(super) hosts: Registries,
    pub(super) logins: Logins,
    /// Why pulls from some registries fail.
    pub(super) skipped: Vec<String>,
}

/// Reads the machine's file, which need not exist.
pub(super) fn read(paths: &Paths) -> Result<Configuration> {
    let file = paths.registries_yaml();
    if file.symlink_metadata().is_err() {
        return Ok(Configuration::default());
    }
    parse(&text::read(&file)?, |named| paths.at(&named.to_string_lossy()).is_file())
        .with_context(|| file.display().to_string())
}

fn entries<T: Default>(entries: Entries<T>) -> impl Iterator<Item = (String, T)> {
    entries.into_iter().flatten().map(|(name, value)| (name, value.unwrap_or_default()))
}

/// The name of a registry or a host, which becomes that of a directory.
fn host(key: &str) -> Result<String> {
    let name = key.trim_start_matches("https://").trim_start_matches("http://").trim_end_matches('/');
    let is_valid = name.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '[')
        && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_' | ':' | '[' | ']'));
    // It may have a login.
    let shown = key.rsplit('@').next().unwrap_or_default();
    ensure!(
        is_valid || name == "*",
        "{shown:?} is no host with an optional port, nor \"*\": containerd knows no paths and patterns there"
    );
    Ok(if name == "*" { OTHERS } else { name }.to_owned())
}

/// The prefix that a `rewrite` gives to all images.
fn prefix(rewrite: &BTreeMap<String, String>) -> Result<&str> {
    let Some((pattern, replacement)) = rewrite.first_key_value() else { return Ok("") };
    let is_any = matches!(pattern.replace(['^', '$'], "").as_str(), "(.*)" | "(.+)");
    let prefix = replacement.strip_suffix("/$1").or(replacement.strip_suffix("/${1}"));
    prefix.filter(|prefix| is_any && rewrite.len() == 1 && !prefix.contains('$')).context(
        "containerd can only give the same prefix to all images, as \"(.*)\": \"PREFIX/$1\" does: use that, or the mirror's names in the pods",
    )
}

fn mirror(endpoint: &str, prefix: &str) -> Result<Mirror> {
    let (scheme, rest) = endpoint.trim().split_once("://").unwrap_or(("", endpoint.trim()));
    let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
    let is_valid =
        matches!(scheme, "" | "http" | "https") && host(authority).is_ok_and(|name| name != OTHERS);
    ensure!(is_valid, "expected a URL such as https://mirror.example.org; a login belongs below configs");
    // As with k3s, a port of this machine is taken for one without TLS.
    let is_local = ["localhost:", "127.0.0.1:", "[::1]:"].iter().any(|start| authority.starts_with(start))
        && !authority.ends_with(":443");
    let scheme = if scheme.is_empty() { ["https", "http"][usize::from(is_local)] } else { scheme };
    let path = Some(path.trim_matches('/')).filter(|path| !path.is_empty()).unwrap_or("v2");
    let path = format!("{path}/{}", prefix.trim_matches('/'));
    let path = path.trim_end_matches('/');
    Ok(if path == "v2" {
        Mirror { url: format!("{scheme}://{authority}"), is_root: false }
    } else {
        Mirror { url: format!("{scheme}://{authority}/{path}"), is_root: true }
    })
}

impl Login {
    fn credential(self) -> Result<Option<(&'static str, String)>> {
        let [user, password, both, token] = [self.username, self.password, self.auth, self.identity_token]
            .map(|text| text.filter(|text| !text.is_empty()));
        Ok(match (user, password, both, token) {
            (Some(user), Some(password), ..) => Some(("auth", STANDARD.encode(format!("{user}:{password}")))),
            (.., Some(token)) => Some(("identitytoken", token)),
            (.., Some(both), _) => {
                ensure!(
                    STANDARD.decode(&both).is_ok_and(|text| text.contains(&b':')),
                    "auth must be USER:PASSWORD in base64"
                );
                Some(("auth", both))
            }
            (None, None, ..) => None,
            _ => bail!("a login needs both username and password"),
        })
    }
}

impl TlsFiles {
    fn tls(self, exists: impl Fn(&Path) -> bool) -> Result<Tls> {
        let [ca, certificate, key] = [self.ca_file, self.cert_file, self.key_file]
            .map(|file| file.filter(|file| !file.as_os_str().is_empty()));
        for file in [&ca, &certificate, &key].into_iter().flatten() {
            ensure!(
                file.is_absolute() && exists(file),
                "{} does not exist, or is no absolute path: correct it",
                file.display()
            );
        }
        ensure!(
            certificate.is_some() == key.is_some(),
            "a client certificate needs both cert_file and key_file"
        );
        Ok(Tls {
            ca,
            client: certificate.zip(key).map(Into::into),
            is_unverified: self.insecure_skip_verify == Some(true),
        })
    }
}

fn parse(text: &str, exists: impl Fn(&Path) -> bool) -> Result<Configuration> {
    // An empty second document is no error for k3s.
    let text = text.trim_end().strip_suffix("\n---").unwrap_or(text);
    let file: File =
        skep_client::text::parse::<Option<File>>(text).map_err(anyhow::Error::msg)?.unwrap_or_default();
    let mut all = Configuration::default();
    for (registry, Endpoints { endpoint, rewrite }) in entries(file.mirrors) {
        let (name, rewrite) = (host(&registry).context("mirrors")?, rewrite.unwrap_or_default());
        let prefix = match prefix(&rewrite) {
            Ok(prefix) if prefix.is_empty() || endpoint.iter().flatten().next().is_some() => prefix,
            other => {
                let why = other.map_or_else(
                    |error| error.to_string(),
                    |_| "it applies only to mirrors: add an endpoint".to_owned(),
                );
                all.skipped.push(format!(
                    "mirrors.{registry}.rewrite: {why}. Until then, no images are pulled from that registry"
                ));
                // Without the rewrite, the mirror and the registry may have other images under the same names.
                all.hosts.refused.insert(name.clone());
                all.hosts.mirrors.insert(name, Vec::new());
                continue;
            }
        };
        let mirrors: Result<Vec<Mirror>> =
            endpoint.iter().flatten().map(|endpoint| mirror(endpoint, prefix)).collect();
        let mirrors = mirrors.with_context(|| format!("mirrors.{registry}.endpoint"))?;
        all.hosts.mirrors.extend((!mirrors.is_empty()).then_some((name, mirrors)));
    }
    let former = entries(file.auths).map(|(name, login)| (name, Host { auth: Some(login), tls: None }));
    for (key, Host { auth, tls }) in former.chain(entries(file.configs)) {
        let name = host(&key).context("configs")?;
        let name =
            if matches!(&*name, "docker.io" | "index.docker.io") { DOCKER_HUB.to_owned() } else { name };
        if let Some(credential) =
            auth.unwrap_or_default().credential().with_context(|| format!("configs.{key}.auth"))?
        {
            ensure!(
                name != OTHERS,
                "configs.*.auth: this login would be sent to every registry: name its host"
            );
            all.logins.insert(name.clone(), [credential].into());
        }
        let is_configured = tls.is_some() || all.logins.contains_key(&name);
        let tls = tls.unwrap_or_default().tls(&exists).with_context(|| format!("configs.{key}.tls"))?;
        if is_configured {
            all.hosts.only_named.remove(&name);
            all.hosts.tls.insert(name, tls);
        } else if name != OTHERS && !all.hosts.tls.contains_key(&name) {
            // In the manual of k3s, an empty entry exempts a host from the TLS settings of "*", but not from its mirrors.
            all.hosts.only_named.insert(name.clone());
            all.hosts.tls.insert(name, tls);
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<Configuration, String> {
        parse(text, |file| file.starts_with("/etc")).map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn mirrors_logins_and_cas_become_files_of_containerd() {
        let text = "mirrors:\n  docker.io:\n    endpoint: [harbor.example, 'localhost:5000', harbor.example]\n    rewrite: {'^(.*)$': 'hub/$1'}\n  \
            '*':\n    endpoint: ['https://all.example/v2/']\n  quay.io:\n\
            configs:\n  harbor.example:\n    auth: {username: robot$a, password: 012345}\n    tls: {ca_file: /etc/ca.crt, cert_file: }\n  \
            docker.io: {auth: {identity_token: t0ken}}\n";
        let all = parsed(&text.replace('\n', "\r\n")).unwrap();
        let files: BTreeMap<String, toml::Table> =
            all.hosts.files().into_iter().map(|(name, text)| (name, text.parse().unwrap())).collect();
        assert_eq!(files.keys().collect::<Vec<_>>(), ["_default", "docker.io", "harbor.example"]);
        let harbor = &files["docker.io"]["host"]["https://harbor.example/v2/hub"];
        assert!(
            harbor["ca"].as_str() == Some("/etc/ca.crt") && harbor["override_path"].as_bool() == Some(true)
        );
        assert!(files["docker.io"]["host"]["http://localhost:5000/v2/hub"].get("ca").is_none());
        assert!(
            files["harbor.example"]["ca"].is_str()
                && files["harbor.example"]["host"].get("https://all.example").is_none()
        );

        assert_eq!(all.logins["harbor.example"]["auth"], STANDARD.encode("robot$a:012345"));
        assert_eq!(all.logins[DOCKER_HUB]["identitytoken"], "t0ken");
        assert!(
            ["", "# nothing\n", "---\nmirrors:\n---\n"]
                .iter()
                .all(|text| parsed(text).is_ok_and(|all| all.hosts.files().is_empty()))
        );
    }

    #[test]
    fn what_cannot_be_honoured_is_refused_by_name_and_without_passwords() {
        for (text, expected) in [
            ("mirrors: {docker.io: {endpoints: [m]}}", "endpoints"),
            (
                "mirrors: {docker.io: {endpoint: ['https://me:hunter2@m']}}",
                "mirrors.docker.io.endpoint: expected a URL",
            ),
            ("mirrors: {'..': {endpoint: [m]}}", "no host"),
            ("configs: {'*.example': {tls: {}}}", "no host"),
            ("configs: {'*': {auth: {username: a, password: hunter2}}}", "every registry"),
            ("configs: {a: {auth: {password: hunter2}}}", "configs.a.auth: a login needs both"),
            ("configs: {a: {auth: {auth: hunter2}}}", "base64"),
            ("configs: {a: {auth: hunter2}}", "line 1"),
            ("configs: {a: {auth: {token: hunter2}}}", "token"),
            ("configs: {a: {tls: {ca_file: /missing.crt}}}", "configs.a.tls: /missing.crt"),
            ("configs: {a: {tls: {key_file: /etc/key}}}", "cert_file"),
        ] {
            let error = parsed(text).err().unwrap_or_default();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{text}: {error}");
        }
    }

    #[test]
    fn a_host_with_an_entry_gets_nothing_from_the_wildcard() {
        let wildcard = "mirrors: {'*': {endpoint: [all]}, b: {endpoint: [a]}}\nconfigs:\n  '*': {tls: {insecure_skip_verify: true}}";
        for entry in ["auth: {username: u, password: p}", "tls: {insecure_skip_verify: false}"] {
            let files = parsed(&format!("{wildcard}\n  a: {{{entry}}}")).unwrap().hosts.files();
            assert!(files["a"].ends_with("server = \"https://a\"\n\n[host]\n"), "{files:?}");
            assert!(
                files["b"].ends_with("\"resolve\"]\n") && files[OTHERS].ends_with("skip_verify = true\n"),
                "{files:?}"
            );
            assert!(parsed(&format!("configs: {{a: {{{entry}}}}}")).unwrap().hosts.files().is_empty());
        }
    }

    #[test]
    fn an_empty_entry_keeps_the_verification_and_the_mirrors_of_the_wildcard() {
        let wildcard =
            "mirrors: {'*': {endpoint: [all]}}\nconfigs:\n  '*': {tls: {insecure_skip_verify: true}}";
        for entry in ["", "{}", "{auth: , tls: }"] {
            let files = parsed(&format!("{wildcard}\n  docker.io: {entry}")).unwrap().hosts.files();
            let hub: toml::Table = files["docker.io"].parse().unwrap();
            assert!(!hub.contains_key("skip_verify"), "{files:?}");
            assert_eq!(hub["host"]["https://all"]["skip_verify"], true.into());
            let alone = parsed(&format!("configs:\n  '*':\n  docker.io: {entry}")).unwrap();
            assert!(alone.hosts.files().is_empty());
        }
    }

    #[test]
    fn containerd_asks_no_registry_whose_rewrite_is_impossible() {
        let registry = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        registry.set_nonblocking(true).unwrap();
        let host = registry.local_addr().unwrap().to_string();
        let ctr =
            skep_local_node::programs::find(&Paths::below("/".as_ref()), "ctr").expect("install containerd");
        for (key, configs) in [(&*host, "{}"), ("*", &*format!("{{'{host}': }}"))] {
            let mirrors =
                format!("{{'{key}': {{endpoint: ['{host}'], rewrite: {{'^team/(.*)': 'mine/$1'}}}}}}");
            let all = parsed(&format!("mirrors: {mirrors}\nconfigs: {configs}")).unwrap();
            let dir = tempfile::tempdir().unwrap();
            skep_configuration::registries::write(dir.path(), &all.hosts).unwrap();
            let mut fetch = std::process::Command::new(&ctr);
            fetch
                .env_clear()
                .args(["--timeout=20s", "content", "fetch-object", "--hosts-dir"])
                .arg(dir.path());
            let output = fetch.arg(format!("{host}/team/private:1")).output().unwrap();
            let error = String::from_utf8_lossy(&output.stderr);
            assert!(!output.status.success() && error.contains("unsupported-rewrite"), "{error}");
            assert!(error.contains("unsupported protocol scheme") && registry.accept().is_err(), "{error}");
        }
    }

    #[test]
    fn a_mirror_whose_rewrite_is_impossible_is_reported_and_not_used() {
        for (entry, expected) in [
            (
                "endpoint: [m], rewrite: {'^rancher/(.*)': 'mine/$1'}",
                "mirrors.a.rewrite: containerd can only",
            ),
            ("rewrite: {'(.*)': 'mine/$1'}", "add an endpoint"),
        ] {
            let all = parsed(&format!("mirrors: {{a: {{{entry}}}, '*': {{endpoint: [m]}}}}")).unwrap();
            let files = all.hosts.files();
            assert!(!files["a"].contains("https://m") && files[OTHERS].contains("https://m"), "{files:?}");
            assert!(files["a"].contains("http-refused:") && !files[OTHERS].contains("refused"), "{files:?}");
            assert!(all.skipped.concat().contains(expected), "{entry}");
        }
    }
}
