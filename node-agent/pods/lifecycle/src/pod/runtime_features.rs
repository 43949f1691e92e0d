//! What the container runtime can do for pods, as it reports in its status (containerd since 2.0).
//! Source: kubelet `toKubeRuntimeStatus`, `nodestatus/setters.go`.

use k8s_cri::v1 as cri;
use serde_json::{Map, Value, json};

/// A runtime handler, which RuntimeClasses select by its name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Handler {
    /// Its name; empty for the default handler.
    pub name: String,
    /// Whether mounts can be read-only with everything that is mounted below them.
    pub recursive_read_only: bool,
    /// Whether pods can have user namespaces.
    pub user_namespaces: bool,
}

/// The features of a container runtime. Older ones report none.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RuntimeFeatures {
    handlers: Vec<Handler>,
    strict_groups: Option<bool>,
}

impl RuntimeFeatures {
    /// Reads the response of the runtime.
    pub fn of_status(status: &cri::StatusResponse) -> Self {
        let handler = |handler: &cri::RuntimeHandler| {
            let features = handler.features.as_ref();
            Handler {
                name: handler.name.clone(),
                recursive_read_only: features.is_some_and(|f| f.recursive_read_only_mounts),
                user_namespaces: features.is_some_and(|f| f.user_namespaces),
            }
        };
        let mut handlers: Vec<Handler> = status.runtime_handlers.iter().map(handler).collect();
        // The order of the runtime is not always the same.
        handlers.sort();
        Self { handlers, strict_groups: status.features.as_ref().map(|f| f.supplemental_groups_policy) }
    }

    /// All handlers; none if the runtime does not report them.
    pub fn handlers(&self) -> &[Handler] {
        &self.handlers
    }

    /// The handler with this name.
    pub fn handler(&self, name: &str) -> Option<&Handler> {
        self.handlers.iter().find(|handler| handler.name == name)
    }

    /// Whether pods can leave out the groups in their images, with `supplementalGroupsPolicy: Strict`.
    pub fn has_strict_groups(&self) -> bool {
        self.strict_groups == Some(true)
    }

    /// The fields of the node's status that show the features; null if the runtime does not report them.
    pub fn node_status(&self) -> Map<String, Value> {
        let handler = |handler: &Handler| {
            json!({"name": handler.name, "features": {
                "recursiveReadOnlyMounts": handler.recursive_read_only, "userNamespaces": handler.user_namespaces}})
        };
        let handlers: Vec<Value> = self.handlers.iter().map(handler).collect();
        let handlers = if handlers.is_empty() { Value::Null } else { Value::Array(handlers) };
        let features = self.strict_groups.map_or(Value::Null, |has| json!({"supplementalGroupsPolicy": has}));
        Map::from_iter([("runtimeHandlers".to_owned(), handlers), ("features".to_owned(), features)])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn handler(name: &str, user_namespaces: bool) -> cri::RuntimeHandler {
        let features = cri::RuntimeHandlerFeatures { recursive_read_only_mounts: true, user_namespaces };
        cri::RuntimeHandler { name: name.into(), features: Some(features) }
    }

    #[test]
    fn the_node_reports_every_handler_with_its_features() {
        let status = cri::StatusResponse {
            runtime_handlers: vec![handler("vm", false), handler("", true)],
            features: Some(cri::RuntimeFeatures { supplemental_groups_policy: true }),
            ..cri::StatusResponse::default()
        };
        let features = RuntimeFeatures::of_status(&status);
        assert!(features.handler("").is_some_and(|handler| handler.user_namespaces));
        assert!(features.handler("vm").is_some_and(|handler| !handler.user_namespaces));
        assert_eq!(features.handler("other"), None);
        assert!(features.has_strict_groups());
        let row = |name: &str, users: bool| json!({"name": name, "features": {"recursiveReadOnlyMounts": true, "userNamespaces": users}});
        let expected = json!({"runtimeHandlers": [row("", true), row("vm", false)],
            "features": {"supplementalGroupsPolicy": true}});
        assert_eq!(Value::Object(features.node_status()), expected);
    }

    #[test]
    fn a_runtime_that_reports_nothing_has_no_features() {
        let features = RuntimeFeatures::of_status(&cri::StatusResponse::default());
        assert_eq!((features.handlers().len(), features.handler("")), (0, None));
        assert!(!features.has_strict_groups());
        let expected = json!({"runtimeHandlers": null, "features": null});
        assert_eq!(Value::Object(features.node_status()), expected);
    }
}
