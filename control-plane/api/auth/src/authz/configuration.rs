//! The AuthorizationConfiguration: its structure, how it is read from a file or made from flags, and its validation, with the
//! messages of `k8s.io/apiserver/pkg/apis/apiserver/validation`. Pure: no clock or I/O.

use crate::document::{self, Node, joined};
use skep_object::{FieldError, Path, names};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

/// The known types of authorizers.
const TYPES: [&str; 3] = ["Node", "RBAC", "Webhook"];
/// Maximum number of conditions of a webhook.
const MAX_CONDITIONS: usize = 64;

/// An authorizer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Authorizer {
    /// The node authorizer.
    Node,
    /// Roles and bindings.
    Rbac,
    /// A webhook with this name.
    Webhook(String, Box<WebhookConfiguration>),
}

/// `webhook`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct WebhookConfiguration {
    /// How long allowed requests are remembered; zero for not at all.
    pub(super) authorized_ttl: Duration,
    /// The same for other requests.
    pub(super) unauthorized_ttl: Duration,
    /// Timeout of one call.
    pub(super) timeout: Duration,
    /// Version of the SubjectAccessReviews: `v1` or `v1beta1`.
    pub(super) version: String,
    /// Version of `request` in conditions.
    pub(super) condition_version: String,
    /// `NoOpinion` or `Deny`.
    pub(super) failure_policy: String,
    /// `KubeConfigFile`.
    pub(super) connection: String,
    /// The kubeconfig.
    pub(super) kubeconfig: PathBuf,
    /// `matchConditions`.
    pub(super) conditions: Vec<String>,
}

/// Authorization by a webhook after the node authorizer and RBAC, as kube-apiserver's `--authorization-webhook-*` flags have it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthorizationWebhookSettings {
    /// A kubeconfig whose cluster is the webhook.
    pub kubeconfig: PathBuf,
    /// Version of the SubjectAccessReviews: `v1` or `v1beta1`.
    pub version: String,
    /// How long allowed requests are remembered.
    pub authorized_ttl: Duration,
    /// How long other requests are remembered.
    pub unauthorized_ttl: Duration,
}

/// The authorizers of the flags.
pub(super) fn of_flags(settings: &AuthorizationWebhookSettings) -> Result<Vec<Authorizer>, String> {
    if !["v1", "v1beta1"].contains(&settings.version.as_str()) {
        return Err(format!(
            "unsupported webhook authorizer version {:?}, supported versions are \"v1\", \"v1beta1\"",
            settings.version
        ));
    }
    let webhook = WebhookConfiguration {
        authorized_ttl: settings.authorized_ttl,
        unauthorized_ttl: settings.unauthorized_ttl,
        timeout: Duration::from_secs(30),
        version: settings.version.clone(),
        failure_policy: "NoOpinion".to_owned(),
        connection: "KubeConfigFile".to_owned(),
        kubeconfig: settings.kubeconfig.clone(),
        ..WebhookConfiguration::default()
    };
    Ok(vec![Authorizer::Node, Authorizer::Rbac, Authorizer::Webhook("default".to_owned(), Box::new(webhook))])
}

/// The authorizers of a file, in their order.
pub(super) fn read(text: &[u8]) -> Result<Vec<Authorizer>, String> {
    let mut errors = Vec::new();
    let authorizers = document::read(text, "AuthorizationConfiguration", &["authorizers"], |root| {
        let items = root.field("authorizers").items();
        if items.is_empty() {
            let why = "at least one authorization mode must be defined";
            errors.push(FieldError::required("authorizers", why));
        }
        let mut seen = KnownAuthorizers::default();
        items.iter().filter_map(|item| authorizer(item, &mut seen, &mut errors)).collect()
    })?;
    if errors.is_empty() { Ok(authorizers) } else { Err(joined(&errors)) }
}

/// Types and names of the authorizers before.
#[derive(Default)]
struct KnownAuthorizers {
    types: BTreeSet<String>,
    names: BTreeSet<String>,
}

/// Reads an authorizer; none if its type is invalid.
fn authorizer(
    node: &Node<'_>,
    seen: &mut KnownAuthorizers,
    errors: &mut Vec<FieldError>,
) -> Option<Authorizer> {
    let node = node.only(&["type", "name", "webhook"]);
    let (kind, name, webhook) = (node.field("type").text(), node.field("name").text(), node.field("webhook"));
    let at = |field: &str| node.path.child(field);
    if kind.is_empty() {
        errors.push(FieldError::required(at("type"), ""));
        return None;
    }
    if !TYPES.contains(&kind.as_str()) {
        errors.push(FieldError::not_supported(at("type"), kind.into(), &TYPES));
        return None;
    }
    if !seen.types.insert(kind.clone()) && kind != "Webhook" {
        errors.push(FieldError::duplicate(at("type"), kind.into()));
        return None;
    }
    let invalid = names::dns1123_subdomain(&name, false);
    if name.is_empty() {
        errors.push(FieldError::required(at("name"), ""));
    } else if !seen.names.insert(name.clone()) {
        errors.push(FieldError::duplicate(at("name"), name.as_str().into()));
    } else if !invalid.is_empty() {
        let why = format!("authorizer name is invalid: {}", invalid.join(", "));
        errors.push(FieldError::invalid(at("name"), name.as_str().into(), why));
    } else if kind != "Webhook" && name != kind.to_lowercase() {
        let why = format!("expected name {} for authorizer {kind} instead of {name}", kind.to_lowercase());
        errors.push(FieldError::invalid(at("name"), name.as_str().into(), why));
    }
    if kind == "Webhook" {
        if !webhook.exists() {
            errors.push(FieldError::required(at("webhook"), "required when type=Webhook"));
        }
        let configuration = webhook_configuration(&webhook);
        if webhook.exists() {
            // Upstream's paths lack the name of the field.
            validate_webhook(&configuration, &node.path, errors);
        }
        return Some(Authorizer::Webhook(name, Box::new(configuration)));
    }
    if webhook.exists() {
        let why = "may only be specified when type=Webhook";
        errors.push(FieldError::invalid(at("webhook"), "non-null".into(), why));
    }
    Some(if kind == "Node" { Authorizer::Node } else { Authorizer::Rbac })
}

/// Reads the configuration of a webhook and sets the defaults.
fn webhook_configuration(node: &Node<'_>) -> WebhookConfiguration {
    let node = node.only(&[
        "authorizedTTL",
        "cacheAuthorizedRequests",
        "unauthorizedTTL",
        "cacheUnauthorizedRequests",
        "timeout",
        "subjectAccessReviewVersion",
        "matchConditionSubjectAccessReviewVersion",
        "failurePolicy",
        "connectionInfo",
        "matchConditions",
    ]);
    let ttl = |time: &str, flag: &str, default: u64| {
        let time = node.field(time).duration();
        if node.field(flag).flag() == Some(false) {
            return Duration::ZERO;
        }
        if time.is_zero() { Duration::from_secs(default) } else { time }
    };
    let text = |field: &str| node.field(field).text();
    let connection = node.field("connectionInfo").only(&["type", "kubeConfigFile"]);
    let condition = |condition: &Node<'_>| condition.only(&["expression"]).field("expression").text();
    WebhookConfiguration {
        authorized_ttl: ttl("authorizedTTL", "cacheAuthorizedRequests", 300),
        unauthorized_ttl: ttl("unauthorizedTTL", "cacheUnauthorizedRequests", 30),
        timeout: node.field("timeout").duration(),
        version: text("subjectAccessReviewVersion"),
        condition_version: text("matchConditionSubjectAccessReviewVersion"),
        failure_policy: text("failurePolicy"),
        connection: connection.field("type").text(),
        kubeconfig: connection.field("kubeConfigFile").text().into(),
        conditions: node.field("matchConditions").items().iter().map(condition).collect(),
    }
}

fn validate_webhook(webhook: &WebhookConfiguration, path: &Path, errors: &mut Vec<FieldError>) {
    let at = |field: &str| path.child(field);
    if webhook.timeout.is_zero() {
        errors.push(FieldError::required(at("timeout"), "must be > 0s and <= 30s"));
    } else if webhook.timeout > Duration::from_secs(30) {
        let value = format!("{:?}", webhook.timeout).into();
        errors.push(FieldError::invalid(at("timeout"), value, "must be > 0s and <= 30s"));
    }
    let mut one_of = |field: &str, value: &str, supported: &[&str], why: &str| {
        if value.is_empty() {
            errors.push(FieldError::required(at(field), why));
        } else if !supported.contains(&value) {
            errors.push(FieldError::not_supported(at(field), value.into(), supported));
        }
    };
    one_of("subjectAccessReviewVersion", &webhook.version, &["v1", "v1beta1"], "v1 or v1beta1");
    if !webhook.condition_version.is_empty() || !webhook.conditions.is_empty() {
        let why = "required if match conditions are specified";
        one_of("matchConditionSubjectAccessReviewVersion", &webhook.condition_version, &["v1"], why);
    }
    one_of("failurePolicy", &webhook.failure_policy, &["NoOpinion", "Deny"], "NoOpinion or Deny");
    one_of("connectionInfo.type", &webhook.connection, &["KubeConfigFile"], "KubeConfigFile");
    let (file, kubeconfig) = (at("connectionInfo.kubeConfigFile"), &webhook.kubeconfig);
    if kubeconfig.as_os_str().is_empty() {
        errors.push(FieldError::required(file, ""));
    } else if !kubeconfig.is_absolute() {
        let value = kubeconfig.to_string_lossy().into_owned().into();
        errors.push(FieldError::invalid(file, value, "must be an absolute path"));
    }
    let (conditions, count) = (at("matchConditions"), webhook.conditions.len());
    if count > MAX_CONDITIONS {
        errors.push(FieldError::too_many(conditions, count, MAX_CONDITIONS));
        return;
    }
    let mut seen = BTreeSet::new();
    for (index, text) in webhook.conditions.iter().enumerate() {
        let path = conditions.index(index).child("expression");
        if text.trim().is_empty() {
            errors.push(FieldError::required(path, ""));
        } else if !seen.insert(text) {
            errors.push(FieldError::duplicate(path, text.as_str().into()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: &str =
        "apiVersion: apiserver.config.k8s.io/v1\nkind: AuthorizationConfiguration\nauthorizers:\n";
    const WEBHOOK: &str = "- type: Webhook\n  name: hook\n  webhook:\n    timeout: 3s\n    subjectAccessReviewVersion: v1\n    \
                           matchConditionSubjectAccessReviewVersion: v1\n    failurePolicy: Deny\n    connectionInfo: {type: \
                           KubeConfigFile, kubeConfigFile: /etc/hook}\n    matchConditions: [{expression: \"request.user == \
                           'a'\"}]\n";

    #[test]
    fn authorizers_are_read_in_their_order_with_defaults() {
        let text = format!("{HEAD}{WEBHOOK}- {{type: Node, name: node}}\n- {{type: RBAC, name: rbac}}\n");
        let read = read(text.as_bytes()).unwrap();
        let [Authorizer::Webhook(name, webhook), Authorizer::Node, Authorizer::Rbac] = &read[..] else {
            panic!("{read:?}")
        };
        assert_eq!((name.as_str(), webhook.timeout), ("hook", Duration::from_secs(3)));
        let times = (webhook.authorized_ttl.as_secs(), webhook.unauthorized_ttl.as_secs());
        assert_eq!((times, webhook.conditions.len()), ((300, 30), 1));
        let text = text.replace("timeout: 3s", "timeout: 3s\n    cacheAuthorizedRequests: false");
        let read = super::read(text.as_bytes()).unwrap();
        assert!(matches!(&read[0], Authorizer::Webhook(_, webhook) if webhook.authorized_ttl.is_zero()));
    }

    #[test]
    fn mistakes_name_their_field() {
        for (entries, wanted) in [
            ("[]", "authorizers: Required value: at least one authorization mode must be defined"),
            ("[{name: a}]", "authorizers[0].type: Required value"),
            (
                "[{type: ABAC, name: abac}]",
                "authorizers[0].type: Unsupported value: \"ABAC\": supported values: \"Node\", \"RBAC\", \"Webhook\"",
            ),
            (
                "[{type: Node, name: node}, {type: Node, name: node}]",
                "authorizers[1].type: Duplicate value: \"Node\"",
            ),
            ("[{type: RBAC, name: roles}]", "expected name rbac for authorizer RBAC instead of roles"),
            (
                "[{type: Webhook, name: hook}]",
                "authorizers[0].webhook: Required value: required when type=Webhook",
            ),
            ("[{type: Node, name: node, webhok: {}}]", "authorizers[0].webhok: Forbidden: unknown field"),
        ] {
            let why = read(format!("{HEAD} {entries}").as_bytes()).unwrap_err();
            assert!(why.contains(wanted), "{why}");
        }
        for (from, to, wanted) in [
            ("3s", "31s", "authorizers[0].timeout: Invalid value: \"31s\": must be > 0s and <= 30s"),
            ("Deny", "Allow", "authorizers[0].failurePolicy: Unsupported value: \"Allow\""),
            ("/etc/hook", "hook", "authorizers[0].connectionInfo.kubeConfigFile: Invalid value: \"hook\""),
            ("request.user == 'a'", "", "authorizers[0].matchConditions[0].expression: Required value"),
        ] {
            let why = read(format!("{HEAD}{}", WEBHOOK.replace(from, to)).as_bytes()).unwrap_err();
            assert!(why.contains(wanted), "{why}");
        }
    }
}
