//! The node's logins for single hosts, which `skep run containerd` takes from `registries.yaml`.

use super::keyring::{Credential, Origin, login};
use serde::Deserialize;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// The newest format that this version reads.
const FORMAT: u32 = 1;

/// Logins for registries and for their mirrors.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct HostLogins {
    format: u32,
    /// By host, as in Docker's configuration.
    auths: BTreeMap<String, Value>,
    /// The hosts that the runtime asks for the images of a registry, or of all others (`_default`), in its order.
    hosts: BTreeMap<String, Vec<String>>,
    /// The image of sandboxes, which the runtime would pull without a login.
    pub sandbox_image: Option<String>,
}

impl HostLogins {
    /// Reads the file. An error does not quote it.
    pub fn parse(text: &[u8]) -> Result<Self, String> {
        let found = serde_json::from_slice(text).ok().filter(|found: &Self| found.format <= FORMAT);
        found.ok_or_else(|| "it is damaged, or of a newer version: restart skep-containerd".to_owned())
    }

    /// The credentials for a repository, those of its mirrors first. The runtime sends each one only to its host.
    pub fn find(&self, repository: &str) -> Vec<Credential> {
        let registry = repository.split('/').next().unwrap_or_default();
        let own = if registry == "docker.io" { "registry-1.docker.io" } else { registry };
        let hosts = self.hosts.get(registry).or(self.hosts.get("_default")).into_iter().flatten();
        let credential = |host: &str| {
            let mut login = login(self.auths.get(host)?).ok()?;
            login.server_address = format!("https://{host}");
            Some(Credential { login, origin: Origin::Node })
        };
        let mut seen = BTreeSet::new();
        hosts
            .map(String::as_str)
            .chain([own])
            .filter(|host| seen.insert(*host))
            .filter_map(credential)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn an_image_gets_the_logins_of_its_mirrors_and_its_registry_each_bound_to_its_host() {
        let user = json!({"auth": "dTpw"});
        let file = json!({
            "format": 1,
            "auths": {"z": user, "a:1": user, "all": user, "r": user, "registry-1.docker.io": {"identitytoken": "t"}},
            "hosts": {"docker.io": ["z", "open", "a:1", "registry-1.docker.io"], "_default": ["all"], "r": []},
        });
        let all = HostLogins::parse(file.to_string().as_bytes()).unwrap();
        let hosts = |repository| {
            Vec::from_iter(all.find(repository).into_iter().map(|one| one.login.server_address)).join(" ")
        };
        assert_eq!(hosts("docker.io/library/a"), "https://z https://a:1 https://registry-1.docker.io");
        assert_eq!([hosts("r/a"), hosts("r:5000/a")], ["https://r", "https://all"]);
        let found = all.find("docker.io/library/a");
        assert_eq!((&*found[0].login.password, &*found[2].login.identity_token), ("p", "t"));
        assert!(HostLogins::parse(b"{").is_err() && HostLogins::parse(br#"{"format": 2}"#).is_err());
    }
}
