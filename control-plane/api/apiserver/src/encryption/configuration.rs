//! The EncryptionConfiguration: how it is read and validated, with the messages of
//! `k8s.io/apiserver/pkg/apis/apiserver/validation`. Pure: no clock or I/O.

use super::kms::Plugin;
use super::provider::Provider;
use skep_auth::document::{self, Node, joined};
use skep_object::{FieldError, GroupResource};
use skep_registry::cache::{REGISTRY, prefix_of};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

const AES: &[usize] = &[16, 24, 32];
const SECRETBOX: &[usize] = &[32];
/// Providers with keys, and the lengths of these.
const KEYED: [(&str, &[usize]); 3] = [("aesgcm", AES), ("aescbc", AES), ("secretbox", SECRETBOX)];
const PROVIDERS: [&str; 5] = ["aesgcm", "aescbc", "secretbox", "identity", "kms"];
const KMS_TIMEOUT: Duration = Duration::from_secs(3);

/// Resources and their providers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Group {
    /// Beginnings of their keys in the store.
    pub(super) prefixes: Vec<String>,
    /// The first one encrypts, all decrypt.
    pub(super) providers: Vec<Provider>,
}

impl Group {
    /// The provider for new values; none if they are stored as they are.
    pub(super) fn writer(&self) -> Option<&Provider> {
        self.providers.first().filter(|provider| **provider != Provider::Identity)
    }
}

/// What holds without a configuration: Secrets are encrypted.
pub(super) fn default_groups() -> Vec<Group> {
    let prefixes = vec![prefix(("secrets", ""))];
    vec![Group { prefixes, providers: vec![Provider::KeyFile, Provider::Identity] }]
}

/// Reads a configuration.
///
/// # Errors
/// All mistakes, with their places.
pub(super) fn read(text: &[u8]) -> Result<Vec<Group>, String> {
    let mut errors = Vec::new();
    let groups = document::read(text, "EncryptionConfiguration", &["resources"], |root| {
        let items = root.confidential().field("resources").items();
        if items.is_empty() {
            errors.push(FieldError::required("resources", "at least one resources is required"));
        }
        let mut names = BTreeSet::new();
        items.iter().map(|item| group(item, &mut names, &mut errors)).collect()
    })?;
    if errors.is_empty() { Ok(groups) } else { Err(joined(&errors)) }
}

fn group(node: &Node<'_>, names: &mut BTreeSet<String>, errors: &mut Vec<FieldError>) -> Group {
    let node = node.only(&["resources", "providers"]);
    let (resources, providers) = (node.field("resources"), node.field("providers"));
    let (texts, items) = (resources.texts(), providers.items());
    for (path, missing) in [(&resources.path, texts.is_empty()), (&providers.path, items.is_empty())] {
        if missing {
            errors.push(FieldError::required(path, format!("at least one {} is required", path.as_str())));
        }
    }
    errors.extend(
        overlap(&texts).map(|why| FieldError::invalid(resources.path.clone(), texts.clone().into(), why)),
    );
    for (at, text) in texts.iter().enumerate() {
        if let Some(why) = invalid_resource(text) {
            errors.push(FieldError::invalid(resources.path.index(at), text.as_str().into(), why));
        }
    }
    Group {
        prefixes: texts.iter().map(|text| prefix(split(text))).collect(),
        providers: items.iter().flat_map(|item| provider(item, names, errors)).collect(),
    }
}

/// Resource and group of `RESOURCE.GROUP`.
fn split(text: &str) -> (&str, &str) {
    text.split_once('.').unwrap_or((text, ""))
}

/// The beginning of the keys of a resource, or of all in a group, or of all.
fn prefix((resource, group): (&str, &str)) -> String {
    match (resource, group) {
        ("*", "*") => REGISTRY.to_owned(),
        ("*", "") => format!("{REGISTRY}core/"),
        ("*", group) => format!("{REGISTRY}{group}/"),
        (resource, group) => prefix_of(&GroupResource::new(group.to_owned(), resource.to_owned())),
    }
}

/// Why resources must not be in the same list.
fn overlap(texts: &[String]) -> Option<&'static str> {
    let all: Vec<(&str, &str)> = texts.iter().map(|text| split(text)).collect();
    let others = |at: usize| all.iter().skip(at + 1);
    if all.iter().enumerate().any(|(at, one)| others(at).any(|other| one == other)) {
        return Some("the same resource cannot be specified multiple times");
    }
    // All resources, or all of the other's group.
    let masks = |one: (&str, &str), other: (&str, &str)| one.0 == "*" && (one.1 == "*" || one.1 == other.1);
    let masked = |(at, one): (usize, &(&str, &str))| {
        others(at).any(|other| masks(*one, *other) || masks(*other, *one))
    };
    all.iter().enumerate().any(masked).then_some(
        "using overlapping resources such as 'secrets' and '*.' in the same resource list is not allowed as they will be masked",
    )
}

fn invalid_resource(text: &str) -> Option<&'static str> {
    let (resource, group) = split(text);
    if text.to_lowercase() != text {
        return Some("resource name should not contain capital letters");
    }
    Some(match (text, group) {
        ("*", _) => {
            "use '*.' to encrypt all the resources from core API group or *.* to encrypt all resources"
        }
        ("apiserveripinfo" | "serviceipallocations" | "servicenodeportallocations", _) => {
            "resources which do not have REST API/s cannot be encrypted"
        }
        (_, "events.k8s.io") => {
            "'*.events.k8s.io' objects are stored using the 'events' API group in etcd. Use 'events' instead in the config file"
        }
        (_, "extensions") => "'extensions' group has been removed and cannot be used for encryption",
        (_, "*") if resource != "*" => "encrypting the same resource across groups is not supported",
        _ => return None,
    })
}

/// The provider of an item; with several keys, one for each.
fn provider(node: &Node<'_>, names: &mut BTreeSet<String>, errors: &mut Vec<FieldError>) -> Vec<Provider> {
    let node = node.only(&PROVIDERS);
    let present: Vec<&str> = PROVIDERS.into_iter().filter(|name| node.field(name).exists()).collect();
    let [kind] = present[..] else {
        let why = if present.is_empty() {
            "provider does not contain any of the expected providers: KMS, AESGCM, AESCBC, Secretbox, Identity"
        } else {
            "more than one provider specified in a single element, should split into different list elements"
        };
        errors.push(FieldError::invalid(node.path.clone(), present.join(", ").into(), why));
        return Vec::new();
    };
    let settings = node.field(kind);
    if let Some((kind, lengths)) = KEYED.into_iter().find(|(name, _)| *name == kind) {
        let keys = settings.only(&["keys"]).field("keys");
        let items = keys.items();
        if items.is_empty() {
            errors.push(FieldError::required(&keys.path, "at least one keys is required"));
        }
        return items.iter().map(|item| key(item, kind, lengths, errors)).collect();
    }
    if kind == "identity" {
        settings.only(&[]);
        return vec![Provider::Identity];
    }
    vec![Provider::Kms(plugin(&settings, names, errors))]
}

fn key(node: &Node<'_>, kind: &'static str, lengths: &[usize], errors: &mut Vec<FieldError>) -> Provider {
    let node = node.only(&["name", "secret"]);
    let (name, text, place) =
        (node.field("name").text(), node.field("secret").text(), node.path.child("secret"));
    if name.is_empty() {
        errors.push(FieldError::required(node.path.child("name"), "name is a mandatory field for a key"));
    }
    let redacted = |why: String| FieldError::invalid(place.clone(), "REDACTED".into(), why);
    // As upstream, which ignores line ends: `base64` writes one.
    let secret = skep_object::go::base64(&text).unwrap_or_default();
    if text.is_empty() {
        errors.push(FieldError::required(place.clone(), "secret is a mandatory field for a key"));
    } else if secret.is_empty() {
        errors.push(redacted("secrets must be base64 encoded".to_owned()));
    } else if !lengths.contains(&secret.len()) {
        let expected: Vec<String> = lengths.iter().map(ToString::to_string).collect();
        errors.push(redacted(format!(
            "secret is not of the expected length, got {}, expected one of [{}]",
            secret.len(),
            expected.join(" ")
        )));
    }
    Provider::Secret { kind, name, secret }
}

fn plugin(node: &Node<'_>, names: &mut BTreeSet<String>, errors: &mut Vec<FieldError>) -> Plugin {
    let node = node.only(&["apiVersion", "name", "cachesize", "endpoint", "timeout"]);
    let text = |field: &str| node.field(field).text();
    let (version, name, endpoint) = (text("apiVersion"), text("name"), text("endpoint"));
    let at = |field: &str| node.path.child(field);
    if name.is_empty() {
        errors.push(FieldError::required(at("name"), "name is a mandatory field for a provider"));
    } else if name.contains(':') {
        let why = format!("invalid KMS provider name {name}, must not contain ':'");
        errors.push(FieldError::invalid(at("name"), name.as_str().into(), why));
    } else if !names.insert(name.clone()) {
        let why = format!("duplicate KMS provider name {name}, names must be unique");
        errors.push(FieldError::invalid(at("name"), name.as_str().into(), why));
    }
    let timeout = if node.field("timeout").exists() { node.field("timeout").duration() } else { KMS_TIMEOUT };
    if timeout.is_zero() {
        let why = "timeout should be a positive value";
        errors.push(FieldError::invalid(at("timeout"), text("timeout").into(), why));
    }
    let path = endpoint.strip_prefix("unix://");
    if endpoint.is_empty() {
        errors.push(FieldError::required(at("endpoint"), "endpoint is a mandatory field for a kms"));
    } else if !path.is_some_and(|path| path.starts_with('/')) {
        let scheme = endpoint.split_once(':').map_or("", |(scheme, _)| scheme);
        let why = match scheme {
            "unix" => "it must have the form unix:///PATH".to_owned(),
            _ => format!("unsupported scheme {scheme:?} for KMS provider, only unix is supported"),
        };
        errors.push(FieldError::invalid(at("endpoint"), endpoint.as_str().into(), why));
    }
    if version != "v2" {
        let why = "only version 2 of the KMS API is supported: use a provider of that version and set apiVersion: v2";
        errors.push(FieldError::invalid(at("apiVersion"), version.as_str().into(), why));
    } else if node.field("cachesize").exists() {
        errors.push(FieldError::forbidden(at("cachesize"), "cachesize is not supported in v2"));
    }
    Plugin { name, socket: socket(path.unwrap_or_default()), timeout }
}

/// The path of a socket; `/@NAME` is an abstract one.
fn socket(path: &str) -> PathBuf {
    match path.strip_prefix("/@") {
        Some(name) => PathBuf::from(format!("\0{name}")),
        None => PathBuf::from(path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Vec<Group>, String> {
        let head = "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\n";
        read(format!("{head}{text}").as_bytes())
    }

    #[test]
    fn resources_become_prefixes_and_keys_become_providers() {
        let groups = parse(
            "resources:\n\
             - resources: [secrets, deployments.apps, '*.example.org']\n  \
               providers:\n  \
               - aescbc: {keys: [{name: b, secret: c2VjcmV0IGlzIHNlY3VyZQ==}, {name: a, secret: \"c2VjcmV0IGlzIHNlY3VyZQ==\\n\"}]}\n  \
               - kms: {apiVersion: v2, name: k, endpoint: 'unix:///run/kms.sock', timeout: 5s}\n  \
               - identity: {}\n\
             - {resources: ['*.'], providers: [{identity: {}}]}\n\
             - {resources: ['*.*'], providers: [{identity: {}}]}\n",
        )
        .unwrap();
        assert_eq!(
            groups[0].prefixes,
            ["/registry/core/secrets/", "/registry/apps/deployments/", "/registry/example.org/"]
        );
        assert_eq!(groups[1].prefixes, ["/registry/core/"]);
        assert_eq!(groups[2].prefixes, ["/registry/"]);
        let secret = |name: &str| Provider::Secret {
            kind: "aescbc",
            name: name.to_owned(),
            secret: b"secret is secure".to_vec(),
        };
        let kms =
            Plugin { name: "k".into(), socket: "/run/kms.sock".into(), timeout: Duration::from_secs(5) };
        assert_eq!(groups[0].providers, [secret("b"), secret("a"), Provider::Kms(kms), Provider::Identity]);
        assert_eq!((groups[0].writer(), groups[1].writer()), (Some(&secret("b")), None));
    }

    #[test]
    fn mistakes_are_named_and_secrets_are_not_shown() {
        let identity = "providers: [{identity: {}}]";
        let kms = |fields: &str| {
            format!("resources: [{{resources: [secrets], providers: [{{kms: {{{fields}}}}}]}}]")
        };
        for (text, wanted) in [
            ("resources: []".to_owned(), "resources: Required value: at least one resources is required"),
            (format!("resources: [{{resources: [], {identity}}}]"), "resources[0].resources: Required value"),
            (format!("resources: [{{resources: ['*'], {identity}}}]"), "use '*.' to encrypt all"),
            (format!("resources: [{{resources: [Secrets], {identity}}}]"), "capital letters"),
            (format!("resources: [{{resources: [secrets, '*.'], {identity}}}]"), "they will be masked"),
            (format!("resources: [{{resources: [a, a], {identity}}}]"), "multiple times"),
            (format!("resources: [{{resources: ['a.*'], {identity}}}]"), "across groups"),
            (
                "resources: [{resources: [secrets], providers: [{identity: {}, aesgcm: {}}]}]".to_owned(),
                "more than one provider",
            ),
            (
                "resources: [{resources: [secrets], providers: [{aesgcm: {keys: [{name: a, secret: c2hvcnQ=}]}}]}]".to_owned(),
                "providers[0].aesgcm.keys[0].secret: Invalid value: \"REDACTED\": secret is not of the expected length, got 5, \
                 expected one of [16 24 32]",
            ),
            (
                "resources: {resources: [secrets], providers: [{aesgcm: {keys: [{name: a, secret: c2hvcnQ=}]}}]}".to_owned(),
                "resources: Invalid value: must be a list",
            ),
            (
                "resources: [{resources: [secrets], providers: [{aesgcm: {keys: c2hvcnQ=}}]}]".to_owned(),
                "resources[0].providers[0].aesgcm.keys: Invalid value: must be a list",
            ),
            (kms("name: a, endpoint: 'unix:///a'"), "set apiVersion: v2"),
            (kms("apiVersion: v2, name: a, endpoint: 'tcp://a'"), "unsupported scheme \"tcp\""),
            (kms("apiVersion: v2, name: a, endpoint: 'unix:///a', timeout: 0s"), "positive value"),
            (kms("apiVersion: v2, name: 'a:b', endpoint: 'unix:///a'"), "must not contain ':'"),
        ] {
            let why = parse(&text).unwrap_err();
            assert!(why.contains(wanted) && !why.contains("c2hvcnQ"), "{text}: {why}");
        }
    }
}
