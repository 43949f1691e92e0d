//! Logins for registries, and which of them are for an image. Source: Kubernetes `credentialprovider/keyring.go`,
//! `credentialprovider/config.go`.

use base64::Engine;
use k8s_cri::v1 as cri;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use skep_object::{go, well_known};
use skep_views::Secret;
use std::cmp::Reverse;

/// An object in a namespace.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Owner {
    /// Namespace.
    pub namespace: String,
    /// Name.
    pub name: String,
    /// Uid.
    pub uid: String,
}

/// Where a login comes from: it decides which pods may use images that were pulled with it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    /// The node's own logins, or a credential provider that it asks for all pods.
    Node,
    /// A pull secret.
    Secret(Owner),
    /// A credential provider that was asked with the token of this ServiceAccount.
    ServiceAccount(Owner),
}

/// A login and its origin.
#[derive(Debug, Clone, PartialEq)]
pub struct Credential {
    /// The login.
    pub login: cri::AuthConfig,
    /// Its origin.
    pub origin: Origin,
}

impl Credential {
    /// Digest of the login, which tells whether two are the same.
    pub fn digest(&self) -> String {
        let login = &self.login;
        let mut context = ring::digest::Context::new(&ring::digest::SHA256);
        for part in [&login.username, &login.password, &login.identity_token, &login.registry_token] {
            context.update(&part.len().to_be_bytes());
            context.update(part.as_bytes());
        }
        base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(context.finish())
    }
}

/// Credentials by registry, or by a path in one.
#[derive(Debug, Clone, Default)]
pub struct Keyring(Vec<(String, Credential)>);

/// Docker Hub, as `docker login` calls it.
const DOCKER_HUB: &str = "index.docker.io";

impl Keyring {
    /// Adds a credential for a location: a host, which may have a port, wildcards and a path.
    pub fn add(&mut self, location: &str, credential: Credential) {
        let plain = location.strip_prefix("https://").or_else(|| location.strip_prefix("http://"));
        let (host, path) = split(plain.unwrap_or(location));
        // Docker's API versions are no paths of images.
        let path = if path.starts_with("/v1/") || path.starts_with("/v2/") { &path[3..] } else { path };
        let path = if path == "/" { "" } else { path };
        self.0.push((format!("{host}{path}"), credential));
    }

    /// Adds the logins in a Secret; those of other types have none.
    pub fn add_secret(&mut self, secret: &Secret) -> Result<(), String> {
        let key = match secret.kind.as_str() {
            well_known::DOCKER_CONFIG_JSON => ".dockerconfigjson",
            well_known::DOCKERCFG => ".dockercfg",
            _ => return Ok(()),
        };
        let meta = &secret.metadata;
        let owner = Owner {
            namespace: meta.namespace.to_string(),
            name: meta.name.to_string(),
            uid: meta.uid.to_string(),
        };
        let data = go::base64(secret.data.get(key).unwrap_or_default()).map_err(|e| format!("{key}: {e}"))?;
        // The message must not quote the contents.
        let file: Value = serde_json::from_slice(&data).map_err(|_| format!("{key} is no valid JSON"))?;
        let logins = if key == ".dockercfg" { &file } else { go::field(&file, "auths") };
        self.add_logins(logins, &Origin::Secret(owner)).map_err(|why| format!("{key}: {why}"))
    }

    /// Adds the logins in a `config.json` of Docker that is for all pods of the node.
    pub fn add_file(&mut self, text: &[u8]) -> Result<(), String> {
        let file: Value = serde_json::from_slice(text).map_err(|_| "it is no valid JSON")?;
        self.add_logins(go::field(&file, "auths"), &Origin::Node)
    }

    fn add_logins(&mut self, logins: &Value, origin: &Origin) -> Result<(), String> {
        for (location, entry) in logins.as_object().into_iter().flatten() {
            let login = login(entry).map_err(|why| format!("{location}: {why}"))?;
            self.add(location, Credential { login, origin: origin.clone() });
        }
        Ok(())
    }

    /// The credentials for a repository, those for the longest path first.
    pub fn find(&self, repository: &str) -> Vec<Credential> {
        let mut found: Vec<&(String, Credential)> =
            self.0.iter().filter(|(location, _)| matches(location, repository)).collect();
        found.sort_by_key(|one| Reverse(&one.0));
        if found.is_empty() && repository.starts_with("docker.io/") {
            found = self.0.iter().filter(|(location, _)| location == DOCKER_HUB).collect();
        }
        found.into_iter().map(|(_, credential)| credential.clone()).collect()
    }
}

/// An entry of Docker's configuration.
pub(super) fn login(entry: &Value) -> Result<cri::AuthConfig, &'static str> {
    let text = |key: &str| go::field(entry, key).as_str().unwrap_or_default().to_owned();
    let (mut username, mut password) = (text("username"), text("password"));
    let auth = text("auth");
    if !auth.is_empty() {
        const INVALID: &str = "auth is not the base64 encoding of USER:PASSWORD";
        // The padding is optional.
        let auth = auth.replace(['\r', '\n'], "");
        let auth = auth.trim().trim_end_matches('=');
        let padded = format!("{auth:=<width$}", width = auth.len().next_multiple_of(4));
        let pair = go::base64(&padded).map_err(|_| INVALID)?;
        let pair = String::from_utf8(pair).map_err(|_| INVALID)?;
        let (user, secret) = pair.split_once(':').ok_or(INVALID)?;
        (username, password) = (user.to_owned(), secret.to_owned());
    }
    Ok(cri::AuthConfig {
        username,
        password,
        identity_token: text("identitytoken"),
        registry_token: text("registrytoken"),
        ..cri::AuthConfig::default()
    })
}

/// Splits a location into host and path, which keeps its slash.
fn split(location: &str) -> (&str, &str) {
    location.split_at(location.find('/').unwrap_or(location.len()))
}

/// Whether a repository is below a location. In its host, `*` stands for any part of a label.
pub fn matches(location: &str, repository: &str) -> bool {
    fn host_and_port(text: &str) -> (&str, &str) {
        text.rsplit_once(':').unwrap_or((text, ""))
    }
    let ((pattern, prefix), (host, path)) = (split(location), split(repository));
    let ((pattern, pattern_port), (host, port)) = (host_and_port(pattern), host_and_port(host));
    pattern_port == port
        && path.starts_with(prefix)
        && pattern.split('.').count() == host.split('.').count()
        && pattern.split('.').zip(host.split('.')).all(|(pattern, label)| matches_label(pattern, label))
}

fn matches_label(pattern: &str, label: &str) -> bool {
    let Some((first, others)) = pattern.split_once('*') else { return pattern == label };
    let (middle, last) = others.rsplit_once('*').unwrap_or(("", others));
    let rest = label.strip_prefix(first).and_then(|rest| rest.strip_suffix(last));
    let Some(mut rest) = rest else { return false };
    middle.split('*').all(|part| match rest.split_once(part) {
        Some((_, after)) => {
            rest = after;
            true
        }
        None => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use base64::engine::general_purpose::STANDARD as BASE64;
    use serde_json::json;
    use skep_views::FromTree;

    fn secret(kind: &str, key: &str, file: &Value) -> Value {
        let data = BASE64.encode(file.to_string());
        json!({"type": kind, "metadata": {"namespace": "d", "name": "s", "uid": "u"}, "data": {key: data}})
    }

    fn users(keyring: &Keyring, repository: &str) -> Vec<String> {
        keyring.find(repository).into_iter().map(|one| one.login.username).collect()
    }

    #[test]
    fn locations_match_hosts_with_wildcards_ports_and_paths() {
        for (location, repository, expected) in [
            ("r.example", "r.example/a", true),
            ("r.example", "r.example:5000/a", false),
            ("r.example:5000/team", "r.example:5000/team/a", true),
            ("r.example/team-a", "r.example/team-b/x", false),
            ("*.example", "r.example/a", true),
            ("*.example", "a.r.example/a", false),
            ("*.dkr.ecr.*.amazonaws.com", "1.dkr.ecr.eu-west-1.amazonaws.com/a", true),
            ("app*.example", "app1.example/a", true),
            ("app*.example", "ap.example/a", false),
            ("a*b*c.example", "aXbYc.example/a", true),
            ("a*b*c.example", "aXc.example/a", false),
            ("a*a.example", "a.example/x", false),
        ] {
            assert_eq!(matches(location, repository), expected, "{location} {repository}");
        }
    }

    #[test]
    fn longest_paths_are_tried_first() {
        let auth = |text: &str| BASE64.encode(text);
        let file = json!({"auths": {
            "r.example": {"username": "all", "password": "x"},
            "https://r.example/v2/team": {"auth": auth("team:x:y").trim_end_matches('=')},
            "*.example": {"auth": auth("any:x")},
            "https://index.docker.io/v1/": {"auth": auth("hub:x")},
        }});
        let mut keyring = Keyring::default();
        keyring
            .add_secret(&Secret::from_tree(&secret(
                "kubernetes.io/dockerconfigjson",
                ".dockerconfigjson",
                &file,
            )))
            .unwrap();
        assert_eq!(users(&keyring, "r.example/team/app"), ["team", "all", "any"]);
        assert_eq!(users(&keyring, "r.example/other"), ["all", "any"]);
        assert_eq!(users(&keyring, "docker.io/library/busybox"), ["hub"]);
        assert_eq!(users(&keyring, "quay.io/a"), Vec::<String>::new());
        let team = &keyring.find("r.example/team/app")[0];
        assert_eq!(team.login.password, "x:y");
        assert!(matches!(&team.origin, Origin::Secret(owner) if owner.uid == "u"));
        assert_ne!(team.digest(), keyring.find("r.example/team/app")[1].digest());
    }

    #[test]
    fn old_secrets_are_read_and_invalid_ones_named() {
        let mut keyring = Keyring::default();
        let file = json!({"r.example": {"username": "u", "password": "p"}});
        keyring
            .add_secret(&Secret::from_tree(&secret("kubernetes.io/dockercfg", ".dockercfg", &file)))
            .unwrap();
        assert_eq!(users(&keyring, "r.example/a"), ["u"]);
        keyring.add_secret(&Secret::from_tree(&secret("Opaque", "x", &file))).unwrap();
        let file = json!({"r.example": {"auth": "secret"}});
        let error = keyring
            .add_secret(&Secret::from_tree(&secret("kubernetes.io/dockercfg", ".dockercfg", &file)))
            .unwrap_err();
        assert!(error.contains("r.example") && !error.contains("secret"), "{error}");
        let broken = json!({"type": "kubernetes.io/dockercfg", "data": {".dockercfg": "e3Bhc3N3b3Jk"}});
        assert_eq!(
            keyring.add_secret(&Secret::from_tree(&broken)).unwrap_err(),
            ".dockercfg is no valid JSON"
        );
    }

    #[test]
    fn files_are_read_as_the_kubelet_reads_them() {
        for entry in [
            serde_json::json!({"Username": "ann", "PASSWORD": "pass"}),
            serde_json::json!({"Auth": "YW5uOnBhc3M="}),
            serde_json::json!({"auth": "YW5u\nOnBhc3M=\n"}),
            serde_json::json!({"auth": "YW5uOnBhc3M"}),
        ] {
            let mut keyring = Keyring::default();
            keyring
                .add_file(serde_json::json!({"Auths": {"example.com": entry}}).to_string().as_bytes())
                .unwrap();
            let login = keyring.find("example.com/app").remove(0).login;
            assert_eq!((&*login.username, &*login.password), ("ann", "pass"), "{entry}");
        }
    }
}
