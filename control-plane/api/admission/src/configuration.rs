//! Reads an AdmissionConfiguration. What a plugin cannot honour is refused, since the cluster would otherwise be more open than its file says.

use serde_json::Value;
use skep_auth::document::{self, Node};
use skep_kinds::podsecurity::Policy;
use skep_object::decode::{Format, decode};
use std::collections::BTreeMap;
use std::path::Path;

/// What an AdmissionConfiguration says. The default is that of a server without one.
#[derive(Clone, Debug, Default)]
pub struct Configuration {
    /// The levels and versions of Pod Security where the labels of a namespace name none.
    pub(crate) pod_security_defaults: Option<Policy>,
    pub(crate) exemptions: Exemptions,
    /// The limits of EventRateLimit; empty for the built-in one.
    pub(crate) event_limits: Vec<EventLimit>,
}

/// What Pod Security does not check, whatever the labels say.
#[derive(Clone, Debug, Default)]
pub(crate) struct Exemptions {
    pub(crate) users: Vec<String>,
    pub(crate) namespaces: Vec<String>,
    pub(crate) runtime_classes: Vec<String>,
}

/// What events have in common that share a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum LimitType {
    Server,
    Namespace,
    User,
    SourceAndObject,
}

/// A limit for the writes of events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct EventLimit {
    pub(crate) of: LimitType,
    /// Writes a second, on average.
    pub(crate) rate: u32,
    /// Writes at once after a pause.
    pub(crate) burst: u32,
}

impl Configuration {
    /// Reads a file, and the files that it names. Their paths are relative to its folder.
    ///
    /// # Errors
    /// With all mistakes, and with all that Skep cannot honour.
    pub fn read(file: &Path) -> Result<Self, String> {
        let text = skep_base::text::read_bytes(file).map_err(|why| format!("cannot read the file: {why}"))?;
        Configuration::parse(&text, file.parent().unwrap_or(file))
    }

    /// As [`Configuration::read`], for the text of a file in this folder.
    ///
    /// # Errors
    /// As there.
    pub fn parse(text: &[u8], folder: &Path) -> Result<Self, String> {
        document::read(text, "AdmissionConfiguration", &["plugins"], |root| {
            let (mut all, mut names) = (Configuration::default(), Vec::new());
            for plugin in root.field("plugins").items() {
                let plugin = plugin.only(&["name", "path", "configuration"]);
                let name = plugin.field("name").text();
                if names.contains(&name) {
                    plugin.field("name").invalid("is listed twice: remove one entry");
                }
                all.add_entry(&name, &plugin, folder);
                names.push(name);
            }
            all
        })
    }

    /// Adds an entry of the list of plugins. As upstream, its own configuration takes precedence over its file.
    fn add_entry(&mut self, name: &str, plugin: &Node<'_>, folder: &Path) {
        let (inline, path) = (plugin.field("configuration"), plugin.field("path"));
        let file = path.text();
        let add: fn(&mut Self, &Node<'_>) = match name {
            _ if !inline.exists() && file.is_empty() => return,
            "PodSecurity" => Self::add_pod_security,
            "EventRateLimit" => Self::add_event_limits,
            "ResourceQuota" => |_, node| {
                refuse(
                    node,
                    "limitedResources",
                    "Skep cannot require quotas: write an admission policy, and remove the field",
                );
            },
            "MutatingAdmissionWebhook" | "ValidatingAdmissionWebhook" => |_, node| {
                refuse(
                    node,
                    "kubeConfigFile",
                    "Skep sends no credentials to admission webhooks: remove the field",
                );
            },
            _ => {
                let why = "Skep can configure only PodSecurity and EventRateLimit: remove the entry, and write an admission \
                           policy or webhook in its place";
                return plugin.field("name").invalid(why);
            }
        };
        if inline.exists() {
            return add(self, &inline);
        }
        match read_yaml(&folder.join(&file)) {
            Ok(value) => {
                let ((), errors) = document::inspect(&value, |node| add(self, node));
                if !errors.is_empty() {
                    path.invalid(document::joined(&errors));
                }
            }
            Err(why) => path.invalid(why),
        }
    }

    fn add_pod_security(&mut self, node: &Node<'_>) {
        const FIELDS: [&str; 6] =
            ["enforce", "enforce-version", "audit", "audit-version", "warn", "warn-version"];
        let node = node.only(&["apiVersion", "kind", "defaults", "exemptions"]);
        check_kind(&node, "pod-security.admission.config.k8s.io", "PodSecurityConfiguration");
        let defaults = node.field("defaults").only(&FIELDS);
        // The fields have the names and values of the labels.
        let mut labels: BTreeMap<Box<str>, Box<str>> = BTreeMap::new();
        for name in FIELDS {
            let field = defaults.field(name);
            let (text, default) =
                (field.text(), if name.ends_with("-version") { "latest" } else { "privileged" });
            let value = if text.is_empty() { default } else { text.as_str() };
            let mut label =
                BTreeMap::from([(format!("pod-security.kubernetes.io/{name}").into(), value.into())]);
            for error in Policy::of_labels(&label).1 {
                field.invalid(error.detail);
            }
            labels.append(&mut label);
        }
        self.pod_security_defaults = Some(Policy::of_labels(&labels).0);
        let exemptions = node.field("exemptions").only(&["usernames", "namespaces", "runtimeClasses"]);
        let names = |name: &str| {
            let field = exemptions.field(name);
            let names = field.texts();
            if names.iter().any(String::is_empty) {
                field.invalid("must not contain an empty name");
            }
            names
        };
        self.exemptions = Exemptions {
            users: names("usernames"),
            namespaces: names("namespaces"),
            runtime_classes: names("runtimeClasses"),
        };
    }

    fn add_event_limits(&mut self, node: &Node<'_>) {
        use LimitType::{Namespace, Server, SourceAndObject, User};
        let node = node.only(&["apiVersion", "kind", "limits"]);
        check_kind(&node, "eventratelimit.admission.k8s.io", "Configuration");
        let limits = node.field("limits").items();
        if limits.is_empty() {
            node.field("limits").invalid("must have at least one limit");
        }
        for limit in limits {
            // The size of the cache has no effect: a key is forgotten when it is quiet.
            let limit = limit.only(&["type", "qps", "burst", "cacheSize"]);
            let [rate, burst] = ["qps", "burst"].map(|name| positive(&limit.field(name)));
            let name = limit.field("type").text();
            match [Server, Namespace, User, SourceAndObject].into_iter().find(|of| format!("{of:?}") == name)
            {
                Some(of) => self.event_limits.push(EventLimit { of, rate, burst }),
                None => {
                    limit.field("type").invalid("must be one of Server, Namespace, User, SourceAndObject")
                }
            }
        }
    }
}

fn read_yaml(file: &Path) -> Result<Value, String> {
    let bytes =
        skep_base::text::read_bytes(file).map_err(|why| format!("cannot read {}: {why}", file.display()))?;
    let text = skep_auth::text::document(&bytes)?;
    let decoded = decode(text.as_bytes(), Format::Yaml).map_err(|why| why.to_string())?;
    if decoded.duplicates.is_empty() { Ok(decoded.value) } else { Err(decoded.duplicates.join(", ")) }
}

/// Reports the configuration of another plugin. All versions of a group have the same fields.
fn check_kind(node: &Node<'_>, group: &str, kind: &str) {
    let version = node.field("apiVersion");
    if version.text().split('/').next() != Some(group) {
        version.invalid(format!("must be a version of {group}"));
    }
    if node.field("kind").text() != kind {
        node.field("kind").invalid(format!("must be {kind}"));
    }
}

/// Reports the only field of a plugin's configuration, unless it is empty.
fn refuse(node: &Node<'_>, name: &str, why: &str) {
    let field = node.only(&["apiVersion", "kind", name]).field(name);
    let is_empty = field.value.as_str() == Some("") || field.value.as_array().is_some_and(Vec::is_empty);
    if field.exists() && !is_empty {
        field.confidential().invalid(why);
    }
}

fn positive(node: &Node<'_>) -> u32 {
    let number = node.value.as_u64().and_then(|number| u32::try_from(number).ok());
    number.filter(|number| *number > 0).unwrap_or_else(|| {
        node.invalid("must be a positive integer");
        1
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECURITY: &str =
        "apiVersion: pod-security.admission.config.k8s.io/v1, kind: PodSecurityConfiguration";
    const EVENTS: &str = "apiVersion: eventratelimit.admission.k8s.io/v1alpha1, kind: Configuration";

    /// Reads a configuration beside a file `events.yaml` with these limits.
    fn read(plugins: &str, limits: &str) -> Result<Configuration, String> {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("admission.yaml");
        let head = "apiVersion: apiserver.config.k8s.io/v1\nkind: AdmissionConfiguration";
        std::fs::write(&file, format!("{head}\nplugins: [{plugins}]\n")).unwrap();
        let events = format!("{}\nlimits: [{limits}]\n", EVENTS.replace(", ", "\n"));
        std::fs::write(dir.path().join("events.yaml"), events).unwrap();
        Configuration::read(&file)
    }

    #[test]
    fn plugins_are_configured_in_place_or_by_a_file() {
        let plugins = format!(
            "{{name: PodSecurity, configuration: {{{SECURITY}, defaults: {{enforce: baseline, audit-version: v1.30}}, \
             exemptions: {{namespaces: [a]}}}}}}, {{name: EventRateLimit, path: events.yaml}}, {{name: AlwaysPullImages}}"
        );
        let all = read(&plugins, "{type: User, qps: 5, burst: 10, cacheSize: 100}").unwrap();
        let Policy { enforce, audit, warn } = all.pod_security_defaults.unwrap();
        assert_eq!(format!("{enforce} {audit} {warn}"), "baseline:latest privileged:v1.30 privileged:latest");
        assert_eq!(all.exemptions.namespaces, ["a"]);
        assert_eq!(all.event_limits, [EventLimit { of: LimitType::User, rate: 5, burst: 10 }]);
    }

    #[test]
    fn mistakes_and_what_cannot_be_honoured_are_named() {
        let security =
            |fields: &str| format!("{{name: PodSecurity, configuration: {{{SECURITY}, {fields}}}}}");
        for (plugins, expected) in [
            (security("defaults: {enforce: strict}").as_str(), "must be one of privileged"),
            (security("exemptions: {users: [a]}").as_str(), "exemptions.users: Forbidden: unknown field"),
            ("{name: PodSecurity, path: events.yaml}", "must be PodSecurityConfiguration"),
            ("{name: PodSecurity, path: absent.yaml}", "cannot read"),
            ("{name: PodSecurity}, {name: PodSecurity}", "is listed twice"),
            ("{name: EventRateLimit, path: events.yaml}", "must be a positive integer"),
            ("{name: ImagePolicyWebhook, configuration: {}}", "only PodSecurity and EventRateLimit"),
            ("{name: ResourceQuota, configuration: {limitedResources: [{}]}}", "cannot require quotas"),
            ("{name: MutatingAdmissionWebhook, configuration: {kubeConfigFile: /a}}", "sends no credentials"),
        ] {
            let why = read(plugins, "{type: Server, qps: 0, burst: 1}").unwrap_err();
            assert!(why.contains(expected), "{plugins}: {why}");
        }
    }
}
