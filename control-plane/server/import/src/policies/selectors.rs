//! Cilium's selectors of endpoints, whose labels also describe the namespace of a pod.

use super::Translated;
use serde_json::{Value, json};
use skep_object::json::list;

const NAMESPACE: &str = "io.kubernetes.pod.namespace";
const NAMESPACE_LABEL: &str = "io.cilium.k8s.namespace.labels.";

/// Kubernetes' selectors for the same pods.
pub(super) struct Selectors {
    pub(super) namespaces: Value,
    pub(super) pods: Value,
}

impl Selectors {
    pub(super) fn read(selector: &Value) -> Translated<Self> {
        let mut both = Self { namespaces: json!({}), pods: json!({}) };
        for (key, value) in selector["matchLabels"].as_object().into_iter().flatten() {
            let (target, key) = both.place(key)?;
            target["matchLabels"][key] = value.clone();
        }
        for expression in list(selector, "/matchExpressions") {
            let (target, key) = both.place(expression["key"].as_str().unwrap_or_default())?;
            let mut expression = expression.clone();
            expression["key"] = key.into();
            target["matchExpressions"] = [list(target, "/matchExpressions"), &[expression]].concat().into();
        }
        Ok(both)
    }

    pub(super) fn names_namespaces(&self) -> bool {
        self.namespaces != json!({})
    }

    /// The selector to which a key belongs, and its name there.
    fn place<'k>(&mut self, key: &'k str) -> Translated<(&mut Value, &'k str)> {
        let plain = key.strip_prefix("k8s:").or(key.strip_prefix("any:")).unwrap_or(key);
        match plain.strip_prefix(NAMESPACE_LABEL) {
            Some(label) => Ok((&mut self.namespaces, label)),
            None if plain == NAMESPACE => Ok((&mut self.namespaces, "kubernetes.io/metadata.name")),
            None if plain.contains(':') || plain.starts_with("io.cilium.") => Err(format!("the label {key}")),
            None => Ok((&mut self.pods, plain)),
        }
    }
}
