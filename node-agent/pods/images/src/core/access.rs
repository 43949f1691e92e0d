//! Which pods may use an image that is already on the node: those that have credentials with which it was pulled.
//! Source: KEP-2535, kubelet `images/pullmanager`.

use super::keyring::{Credential, Origin, Owner};
use super::name::ImageName;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Format version of [`PulledImage`].
pub const FORMAT: u32 = 1;

/// Number of secrets after which a record does not learn equal ones of other namespaces any more.
const SECRETS_MAX: usize = 100;

/// For which images on the node a pod needs credentials. The names are those of the kubelet.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Verification {
    /// For none.
    NeverVerify,
    /// For those that the agent has pulled.
    #[default]
    NeverVerifyPreloadedImages,
    /// For all but these repositories, or those below a path that ends in `/*`.
    NeverVerifyAllowlistedImages(Vec<String>),
    /// For all.
    AlwaysVerify,
}

impl Verification {
    /// The policy with this name. `allowed`: the repositories for the one that has exceptions.
    pub fn new(name: &str, allowed: &[String]) -> Result<Self, String> {
        if name != "NeverVerifyAllowlistedImages" && !allowed.is_empty() {
            return Err("a list of images needs the policy NeverVerifyAllowlistedImages".into());
        }
        match name {
            "NeverVerify" => Ok(Self::NeverVerify),
            "NeverVerifyPreloadedImages" => Ok(Self::NeverVerifyPreloadedImages),
            "NeverVerifyAllowlistedImages" => {
                allowed.iter().try_for_each(|one| check_pattern(one))?;
                Ok(Self::NeverVerifyAllowlistedImages(allowed.to_vec()))
            }
            "AlwaysVerify" => Ok(Self::AlwaysVerify),
            _ => Err(format!(
                "there is no policy {name:?}; use NeverVerify, NeverVerifyPreloadedImages, NeverVerifyAllowlistedImages or AlwaysVerify"
            )),
        }
    }

    /// Whether a pod needs credentials for an image on the node.
    fn applies(&self, repository: &str, is_pulled: bool) -> bool {
        let is_allowed = |pattern: &String| match pattern.strip_suffix('*') {
            Some(prefix) => repository.starts_with(prefix),
            None => repository == pattern,
        };
        match self {
            Self::NeverVerify => false,
            Self::NeverVerifyPreloadedImages => is_pulled,
            Self::NeverVerifyAllowlistedImages(allowed) => !allowed.iter().any(is_allowed),
            Self::AlwaysVerify => true,
        }
    }
}

fn check_pattern(pattern: &str) -> Result<(), String> {
    let is_valid = match pattern.strip_suffix("/*") {
        Some(path) => !path.is_empty() && !path.contains('*'),
        None => pattern.parse::<ImageName>().is_ok_and(|name| name.repository == pattern),
    };
    if is_valid {
        return Ok(());
    }
    Err(format!(
        "{pattern:?} is no repository with its registry, such as docker.io/library/busybox or registry.example/team/*"
    ))
}

/// A pull secret that was used.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct UsedSecret {
    /// The Secret.
    pub owner: Owner,
    /// Digest of the login in it.
    pub digest: String,
}

/// Who may use an image under one name.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Access {
    /// All pods: it was pulled without credentials, or with those of the node.
    pub everyone: bool,
    /// Pods with one of these secrets.
    pub secrets: Vec<UsedSecret>,
    /// Pods with one of these ServiceAccounts.
    pub service_accounts: Vec<Owner>,
}

/// The record of an image that the agent has pulled.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PulledImage {
    /// [`FORMAT`].
    pub format: u32,
    /// Id of the image.
    pub id: String,
    /// Time of the last change.
    pub updated: Timestamp,
    /// Who may use it, by the repository from which it was pulled.
    pub repositories: BTreeMap<String, Access>,
}

impl PulledImage {
    /// A record without any access.
    pub fn new(id: &str, now: Timestamp) -> Self {
        Self { format: FORMAT, id: id.to_owned(), updated: now, repositories: BTreeMap::new() }
    }

    /// Adds a pull with this credential. Returns whether that changed the record.
    pub fn add(&mut self, repository: &str, credential: Option<&Credential>, now: Timestamp) -> bool {
        let access = self.repositories.entry(repository.to_owned()).or_default();
        if access.everyone {
            return false;
        }
        let before = access.clone();
        match credential.map(|one| (&one.origin, one)) {
            None | Some((Origin::Node, _)) => *access = Access { everyone: true, ..Access::default() },
            Some((Origin::Secret(owner), one)) => {
                access.secrets.retain(|used| used.owner != *owner);
                access.secrets.push(UsedSecret { owner: owner.clone(), digest: one.digest() });
                access.secrets.sort();
            }
            Some((Origin::ServiceAccount(owner), _)) => {
                access.service_accounts.retain(|used| used != owner);
                access.service_accounts.push(owner.clone());
                access.service_accounts.sort();
            }
        }
        let is_changed = *access != before;
        if is_changed {
            self.updated = now;
        }
        is_changed
    }
}

/// What the name of an image on the node says about who may use it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Standing {
    /// All pods.
    Open,
    /// Those with the right credentials.
    Restricted(Access),
    /// Nobody, before the registry has accepted a pull.
    Unverified,
}

/// Who may use an image on the node. `is_pulled`: the agent has pulled it, or has begun to.
pub fn standing(
    policy: &Verification,
    repository: &str,
    record: Option<&PulledImage>,
    is_pulled: bool,
) -> Standing {
    if !policy.applies(repository, is_pulled || record.is_some()) {
        return Standing::Open;
    }
    // What all pods can get from one registry is no secret under another name, such as that of an imported archive.
    if record.is_some_and(|record| record.repositories.values().any(|access| access.everyone)) {
        return Standing::Open;
    }
    match record.and_then(|record| record.repositories.get(repository)) {
        None => Standing::Unverified,
        Some(access) => Standing::Restricted(access.clone()),
    }
}

/// The credentials of a pod for one image.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct PodCredentials {
    /// In the order in which they are tried.
    pub found: Vec<Credential>,
    /// Namespaces and names of secrets that could not be read, for example because the API server does not respond.
    pub unread: Vec<(String, String)>,
}

/// Whether a pod may use an image, and why.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Verdict<'a> {
    /// It has a credential that is in the record.
    Known,
    /// It has one that is equal to one in the record, and that has to be added.
    Learned(&'a Credential),
    /// It has none.
    Refused,
}

impl Access {
    /// Whether a pod with these credentials may use the image.
    ///
    /// A secret that could not be read counts by its name, since running pods must be able to restart containers without the API
    /// server. Whoever can name a secret in a pod can use it.
    pub fn verdict<'a>(&self, pod: &'a PodCredentials) -> Verdict<'a> {
        for credential in &pod.found {
            match &credential.origin {
                Origin::ServiceAccount(owner) if self.service_accounts.contains(owner) => {
                    return Verdict::Known;
                }
                Origin::Node | Origin::ServiceAccount(_) => {}
                Origin::Secret(owner) => {
                    let digest = credential.digest();
                    let same_owner = self.secrets.iter().find(|used| used.owner == *owner);
                    if same_owner.is_some_and(|used| used.digest == digest) {
                        return Verdict::Known;
                    }
                    if same_owner.is_some() || self.secrets.iter().any(|used| used.digest == digest) {
                        let has_room = self.secrets.len() < SECRETS_MAX;
                        return if has_room { Verdict::Learned(credential) } else { Verdict::Known };
                    }
                }
            }
        }
        let is_named = |used: &UsedSecret| {
            pod.unread
                .iter()
                .any(|(namespace, name)| (namespace, name) == (&used.owner.namespace, &used.owner.name))
        };
        if self.secrets.iter().any(is_named) { Verdict::Known } else { Verdict::Refused }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_cri::v1::AuthConfig;

    const NOW: Timestamp = Timestamp::UNIX_EPOCH;
    const REPOSITORY: &str = "r.example/a";

    fn owner(namespace: &str, uid: &str) -> Owner {
        Owner { namespace: namespace.into(), name: "pull".into(), uid: uid.into() }
    }

    fn secret(namespace: &str, uid: &str, password: &str) -> Credential {
        let login = AuthConfig { password: password.into(), ..AuthConfig::default() };
        Credential { login, origin: Origin::Secret(owner(namespace, uid)) }
    }

    fn pod(found: Vec<Credential>) -> PodCredentials {
        PodCredentials { found, unread: Vec::new() }
    }

    fn access(credential: &Credential) -> Access {
        let mut record = PulledImage::new("1", NOW);
        assert!(record.add(REPOSITORY, Some(credential), NOW));
        assert!(!record.add(REPOSITORY, Some(credential), NOW), "nothing is new");
        match standing(&Verification::default(), REPOSITORY, Some(&record), true) {
            Standing::Restricted(access) => access,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn private_images_need_the_credentials_of_a_pull() {
        let access = access(&secret("a", "1", "x"));
        assert_eq!(access.verdict(&pod(vec![secret("a", "1", "x")])), Verdict::Known);
        assert_eq!(access.verdict(&pod(Vec::new())), Verdict::Refused);
        assert_eq!(access.verdict(&pod(vec![secret("b", "2", "y")])), Verdict::Refused);
        let copied = pod(vec![secret("b", "2", "x")]);
        assert_eq!(access.verdict(&copied), Verdict::Learned(&copied.found[0]));
        let changed = pod(vec![secret("a", "1", "new")]);
        assert_eq!(access.verdict(&changed), Verdict::Learned(&changed.found[0]));
    }

    #[test]
    fn unreadable_secrets_count_by_their_name() {
        let access = access(&secret("a", "1", "x"));
        let unread = |namespace: &str| PodCredentials {
            unread: vec![(namespace.into(), "pull".into())],
            ..PodCredentials::default()
        };
        assert_eq!(access.verdict(&unread("a")), Verdict::Known);
        assert_eq!(access.verdict(&unread("b")), Verdict::Refused);
    }

    #[test]
    fn service_accounts_are_recognized() {
        let of = |uid: &str| Credential {
            login: AuthConfig::default(),
            origin: Origin::ServiceAccount(owner("a", uid)),
        };
        let access = access(&of("1"));
        assert_eq!(access.verdict(&pod(vec![of("1")])), Verdict::Known);
        assert_eq!(access.verdict(&pod(vec![of("2")])), Verdict::Refused);
    }

    #[test]
    fn an_anonymous_pull_opens_an_image_for_all() {
        let mut record = PulledImage::new("1", NOW);
        record.add(REPOSITORY, Some(&secret("a", "1", "x")), NOW);
        assert!(record.add(REPOSITORY, None, NOW));
        let policy = Verification::default();
        assert_eq!(standing(&policy, REPOSITORY, Some(&record), true), Standing::Open);
        assert_eq!(
            standing(&policy, "localhost/imported", Some(&record), false),
            Standing::Open,
            "the same content"
        );
        let mut private = PulledImage::new("1", NOW);
        private.add(REPOSITORY, Some(&secret("a", "1", "x")), NOW);
        assert_eq!(standing(&policy, "other.example/a", Some(&private), true), Standing::Unverified);
    }

    #[test]
    fn policies_decide_which_images_are_verified() {
        let standing = |policy: &Verification, repository: &str, is_pulled: bool| {
            standing(policy, repository, None, is_pulled) == Standing::Open
        };
        let default = Verification::default();
        assert!(standing(&default, REPOSITORY, false) && !standing(&default, REPOSITORY, true));
        assert!(standing(&Verification::NeverVerify, REPOSITORY, true));
        assert!(!standing(&Verification::AlwaysVerify, REPOSITORY, false));
        let list = ["r.example/a".to_owned(), "r.example/team/*".to_owned()];
        let some = Verification::new("NeverVerifyAllowlistedImages", &list).unwrap();
        assert!(standing(&some, "r.example/a", true) && standing(&some, "r.example/team/x", true));
        assert!(!standing(&some, "r.example/ab", false) && !standing(&some, "r.example/teams", false));
        for wrong in ["busybox", "r.example/a:1", "r.*/a", "/*", "r.example/*/a"] {
            assert!(Verification::new("NeverVerifyAllowlistedImages", &[wrong.into()]).is_err(), "{wrong}");
        }
        assert!(
            Verification::new("Sometimes", &[]).is_err() && Verification::new("NeverVerify", &list).is_err()
        );
    }
}
