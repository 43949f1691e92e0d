//! The configurations of webhooks, and the parts that admission policies have in common with them.

use crate::{Text, WithTree};
use serde_json::Value;

views! {
    /// A configuration of mutating or validating webhooks.
    pub struct WebhookConfiguration: View {
        name: Text = "metadata" / "name",
        webhooks: Box<[WebhookSpec]> = "webhooks",
    }

    /// A mutating or validating webhook.
    pub struct WebhookSpec {
        name: String = "name",
        client: WithTree<ClientConfig> = "clientConfig",
        rules: Box<[Rule]> = "rules",
        match_policy: Text = "matchPolicy",
        namespaces: Value = "namespaceSelector",
        objects: Value = "objectSelector",
        conditions: Box<[Expression]> = "matchConditions",
        timeout_seconds: Option<u64> = "timeoutSeconds",
        review_versions: Box<[String]> = "admissionReviewVersions",
        side_effects: String = "sideEffects",
        failure_policy: Text = "failurePolicy",
        reinvocation_policy: Text = "reinvocationPolicy",
    }

    /// Where a webhook is called.
    pub struct ClientConfig {
        bundle: String = "caBundle",
        /// None if it is called by a URL.
        service: Option<ServiceReference> = "service",
        url: String = "url",
    }

    /// The Service of a webhook or of an APIService.
    pub struct ServiceReference {
        namespace: String = "namespace",
        name: String = "name",
        port: Option<u64> = "port",
        /// Only for webhooks.
        path: String = "path",
    }

    /// A rule: the requests that a webhook or policy wants to see.
    pub struct Rule {
        /// `CREATE`, …; `*` means all.
        operations: Box<[String]> = "operations",
        /// `*` means all.
        groups: Box<[String]> = "apiGroups",
        /// `*` means all.
        versions: Box<[String]> = "apiVersions",
        /// `RESOURCE` or `RESOURCE/SUBRESOURCE`; each part may be `*`.
        resources: Box<[String]> = "resources",
        /// `Cluster`, `Namespaced`, or `*` for both.
        scope: String = "scope",
        /// Empty means all.
        names: Box<[String]> = "resourceNames",
    }

    /// A match condition or a variable.
    pub struct Expression {
        name: String = "name",
        text: String = "expression",
    }
}
