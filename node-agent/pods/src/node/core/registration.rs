//! Labels, taints, addresses and provider ID that a node registers with.
//! Source: kubelet `options.go` (`ValidateKubeletFlags`), `apis/well_known_labels.go`, `util/taints`, `nodestatus/setters.go`.

use super::reported::ReportedStatus;
use serde_json::{Value, json};
use skep_object::selector::{is_label_value, is_qualified_name};
use skep_object::well_known;
use std::collections::BTreeMap;
use std::str::FromStr;

/// Labels in Kubernetes' namespaces that a node may set on itself; they are also kept up to date.
const ALLOWED: [&str; 11] = [
    well_known::BETA_ARCH,
    well_known::BETA_INSTANCE_TYPE,
    well_known::BETA_OS,
    well_known::BETA_REGION,
    well_known::BETA_ZONE,
    well_known::ARCH,
    well_known::HOSTNAME,
    well_known::OS,
    well_known::INSTANCE_TYPE,
    well_known::REGION,
    well_known::ZONE,
];
/// Prefixes in Kubernetes' namespaces below which a node may set any label.
const PREFIXES: [&str; 2] = ["kubelet.kubernetes.io", "node.kubernetes.io"];

fn within(prefix: &str, domain: &str) -> bool {
    prefix == domain || prefix.strip_suffix(domain).is_some_and(|rest| rest.ends_with('.'))
}

/// A label that a node may set on itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Label {
    /// Its key.
    pub key: String,
    /// Its value.
    pub value: String,
}

impl FromStr for Label {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (key, value) = text
            .split_once('=')
            .ok_or_else(|| format!("invalid label {text:?}; use KEY=VALUE, such as disk=ssd"))?;
        let (key, value) = (key.trim(), value.trim());
        if !is_qualified_name(key) {
            return Err(format!(
                "invalid label key {key:?}; use letters, digits, '-', '_' and '.', as in disk or example.com/disk"
            ));
        }
        if !is_label_value(value) {
            return Err(format!(
                "invalid label value {value:?}; use up to 63 letters, digits, '-', '_' and '.'"
            ));
        }
        let prefix = key.split_once('/').map_or("", |(prefix, _)| prefix);
        let reserved = ["kubernetes.io", "k8s.io"].iter().any(|domain| within(prefix, domain));
        let allowed = ALLOWED.contains(&key) || PREFIXES.iter().any(|domain| within(prefix, domain));
        if reserved && !allowed {
            return Err(format!(
                "a node may not set the label {key} on itself; of the labels of Kubernetes it may set {}, and those with the prefix {}; \
                 set others with `kubectl label node`",
                ALLOWED.join(", "),
                PREFIXES.join(" or ")
            ));
        }
        Ok(Self { key: key.to_owned(), value: value.to_owned() })
    }
}

/// A taint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Taint {
    /// Its key.
    pub key: String,
    /// Its value, usually empty.
    pub value: String,
    /// Its effect.
    pub effect: String,
}

impl FromStr for Taint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let bad = || {
            format!(
                "invalid taint {text:?}; use KEY=VALUE:EFFECT, such as dedicated=db:NoSchedule, with the effect NoSchedule, PreferNoSchedule or NoExecute"
            )
        };
        let (what, effect) = text.trim().rsplit_once(':').ok_or_else(bad)?;
        let (key, value) = what.split_once('=').unwrap_or((what, ""));
        let effects = ["NoSchedule", "PreferNoSchedule", "NoExecute"];
        if !is_qualified_name(key) || !is_label_value(value) || !effects.contains(&effect) {
            return Err(bad());
        }
        Ok(Self { key: key.to_owned(), value: value.to_owned(), effect: effect.to_owned() })
    }
}

/// What the operator of a node has set for its new object.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Registration {
    /// Labels.
    pub labels: Vec<Label>,
    /// Taints.
    pub taints: Vec<Taint>,
    /// Identifier of the machine at its provider.
    pub provider_id: Option<String>,
    /// Whether a cloud controller manager initializes the node, and sets its addresses.
    pub has_cloud: bool,
    /// Public addresses that lead to the machine.
    pub external_ips: Vec<String>,
}

impl Registration {
    /// Labels of a new node: those that the agent detects, overridden by the configured ones.
    pub fn labels(&self, found: &[(&str, &str)]) -> BTreeMap<String, String> {
        let found = found.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned()));
        found.chain(self.labels.iter().map(|l| (l.key.clone(), l.value.clone()))).collect()
    }

    /// The labels that are also updated on an existing node; others may have been changed there since.
    pub fn lasting(&self, found: &[(&str, &str)]) -> BTreeMap<String, String> {
        let mut out = self.labels(found);
        out.retain(|key, _| ALLOWED.contains(&key.as_str()));
        out
    }

    /// `spec` of a new Node object.
    pub fn spec(&self) -> Value {
        let row = |t: &Taint| json!({"key": t.key, "value": t.value, "effect": t.effect});
        let of_cloud =
            json!({"key": well_known::CLOUD_UNINITIALIZED, "value": "true", "effect": "NoSchedule"});
        let taints: Vec<Value> =
            self.taints.iter().map(row).chain(self.has_cloud.then_some(of_cloud)).collect();
        let mut spec = if taints.is_empty() { json!({}) } else { json!({"taints": taints}) };
        if let Some(id) = &self.provider_id {
            spec["providerID"] = json!(id);
        }
        spec
    }

    /// The value of [`well_known::PROVIDED_NODE_IP`] for a node with these addresses.
    pub fn provided_ips(&self, ips: &[String]) -> Option<String> {
        self.has_cloud.then(|| ips.join(","))
    }

    /// `status.addresses`, given the present status; `None` if they are not the agent's to set.
    pub fn addresses(&self, name: &str, ips: &[String], before: &ReportedStatus) -> Option<Vec<Value>> {
        if self.has_cloud && !before.addresses.is_empty() {
            return None;
        }
        let all = ips.iter().map(|ip| ("InternalIP", ip.as_str()));
        let all = all.chain(self.external_ips.iter().map(|ip| ("ExternalIP", ip.as_str())));
        Some(
            all.chain([("Hostname", name)])
                .map(|(kind, address)| json!({"type": kind, "address": address}))
                .collect(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_views::FromTree;

    #[test]
    fn accepts_the_labels_that_a_kubelet_may_set() {
        for good in [
            "disk=ssd",
            "disk=",
            "example.com/disk=ssd",
            "topology.kubernetes.io/zone=a",
            "node.kubernetes.io/instance-type=m5",
            "node.kubernetes.io/pool=a",
            "gpu.node.kubernetes.io/x=1",
            "notkubernetes.io/x=1",
        ] {
            assert!(good.parse::<Label>().is_ok(), "{good}");
        }
        for bad in [
            "node-role.kubernetes.io/control-plane=",
            "kubernetes.io/x=1",
            "x.k8s.io/y=1",
            "node-restriction.kubernetes.io/x=1",
        ] {
            assert!(bad.parse::<Label>().unwrap_err().contains("may not set the label"), "{bad}");
        }
        for bad in ["disk", "=ssd", "a b=c", "disk=a b", "a/b/c=1"] {
            assert!(bad.parse::<Label>().unwrap_err().contains("invalid label"), "{bad}");
        }
    }

    #[test]
    fn parses_taints() {
        let taint = |text: &str| text.parse::<Taint>().map(|t| (t.key, t.value, t.effect));
        let row = |k: &str, v: &str, e: &str| Ok((k.to_owned(), v.to_owned(), e.to_owned()));
        assert_eq!(taint("dedicated=db:NoSchedule"), row("dedicated", "db", "NoSchedule"));
        assert_eq!(taint("example.com/x:NoExecute"), row("example.com/x", "", "NoExecute"));
        for bad in ["", "x", "x=y", "x:Never", ":NoSchedule", "x=y z:NoSchedule"] {
            assert!(taint(bad).unwrap_err().contains("invalid taint"), "{bad}");
        }
    }

    #[test]
    fn a_cloud_gets_a_tainted_node_and_keeps_its_addresses() {
        let ips = ["10.0.0.1".to_owned(), "fd00::1".to_owned()];
        let present = ReportedStatus::from_tree(
            &json!({"addresses": [{"type": "ExternalIP", "address": "192.0.2.1"}]}),
        );
        let cloud = Registration { has_cloud: true, ..Registration::default() };
        assert_eq!(cloud.spec()["taints"][0]["key"], "node.cloudprovider.kubernetes.io/uninitialized");
        assert_eq!(cloud.provided_ips(&ips).unwrap(), "10.0.0.1,fd00::1");
        assert_eq!(cloud.addresses("n", &ips, &ReportedStatus::default()).unwrap().len(), 3);
        assert_eq!(cloud.addresses("n", &ips, &present), None);

        let own = Registration { external_ips: vec!["192.0.2.2".to_owned()], ..Registration::default() };
        assert_eq!(own.provided_ips(&ips), None);
        assert_eq!(
            own.addresses("n", &ips, &present).unwrap()[2],
            json!({"type": "ExternalIP", "address": "192.0.2.2"})
        );
    }

    #[test]
    fn only_allowed_labels_are_kept_up_to_date() {
        let labels = ["disk=ssd", "topology.kubernetes.io/zone=a", "kubernetes.io/hostname=other"];
        let taints = vec!["dedicated=db:NoSchedule".parse().unwrap()];
        let labels = labels.map(|l| l.parse().unwrap()).into();
        let registration =
            Registration { labels, taints, provider_id: Some("cloud://1".into()), ..Registration::default() };
        assert_eq!(registration.spec()["taints"][0]["effect"], "NoSchedule");
        assert_eq!(registration.spec()["providerID"], "cloud://1");
        assert_eq!(Registration::default().spec(), json!({}));
        let found = [("kubernetes.io/hostname", "n1"), ("kubernetes.io/os", "linux")];
        let all = registration.labels(&found);
        assert_eq!((all.len(), all["kubernetes.io/hostname"].as_str()), (4, "other"));
        let lasting = registration.lasting(&found);
        assert_eq!(
            lasting.keys().collect::<Vec<_>>(),
            ["kubernetes.io/hostname", "kubernetes.io/os", "topology.kubernetes.io/zone"]
        );
    }
}
