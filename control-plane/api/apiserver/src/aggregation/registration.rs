//! The APIServices, indexed by group and version.

use crate::aggregation::apiservices::{GROUP, RESOURCE};
use skep_object::{GroupVersion, Object};
use skep_registry::cache::Index;
use skep_views::extensions::{ApiService, ApiServiceSpec};
use skep_views::webhooks::ServiceReference;
use skep_views::{ConditionStatus, View as _};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Default port of a Service.
const PORT: u16 = 443;

/// The Service of an aggregated server, and how its certificate is verified.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Backend {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) port: u16,
    /// `caBundle`: certificates in PEM, in base64; empty for those of the system.
    pub(crate) bundle: String,
    /// Whether the certificate is verified.
    pub(crate) verified: bool,
}

impl Backend {
    /// The server that an APIService refers to; none if this server serves the version.
    pub(super) fn read(spec: ApiServiceSpec) -> Option<Self> {
        let ServiceReference { namespace, name, port, .. } = spec.service?;
        let port = port.and_then(|port| port.try_into().ok()).unwrap_or(PORT);
        let verified = !spec.skips_verification;
        Some(Backend { namespace, name, port, bundle: spec.bundle, verified })
    }

    /// The name that the certificate must have.
    pub(crate) fn host(&self) -> String {
        format!("{}.{}.svc", self.name, self.namespace)
    }
}

/// An APIService.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Registration {
    pub(crate) version: GroupVersion,
    /// Priorities of the group and of the version in it.
    pub(crate) priorities: (i64, i64),
    /// None if this server serves the version.
    pub(crate) backend: Option<Arc<Backend>>,
    /// Whether the condition `Available` is true.
    pub(crate) is_available: bool,
}

impl Registration {
    /// Reads an APIService; none if it has no spec.
    pub(super) fn read(object: &Object) -> Option<Self> {
        let ApiService { spec, conditions } = ApiService::decode(object);
        let (spec, available) = (spec?, conditions.iter().find(|condition| condition.kind == "Available"));
        Some(Registration {
            version: GroupVersion::new(spec.group.clone(), spec.version.clone()),
            priorities: (spec.group_priority, spec.version_priority),
            backend: Backend::read(spec).map(Arc::new),
            is_available: available.is_some_and(|condition| condition.status == ConditionStatus::True),
        })
    }
}

/// All registrations, by group and version. This server always serves the group of the APIServices themselves, so that a wrong
/// one can be corrected.
#[derive(Default)]
pub(crate) struct Registrations {
    groups: BTreeMap<String, BTreeMap<String, Arc<Registration>>>,
}

impl Registrations {
    /// The registration of a version that an aggregated server serves.
    pub(crate) fn aggregated(&self, group: &str, version: &str) -> Option<&Arc<Registration>> {
        self.groups.get(group)?.get(version).filter(|registration| registration.backend.is_some())
    }

    /// All of them, by group and version.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<Registration>> {
        self.groups.values().flat_map(BTreeMap::values)
    }
}

impl Index for Registrations {
    type Kind = ();

    const RESOURCES: &'static [(&'static str, &'static str, ())] = &[(GROUP, RESOURCE, ())];

    fn put(&mut self, _kind: (), object: &Object) {
        let Some(new) = Registration::read(object) else { return };
        if new.version.group != GROUP {
            let versions = self.groups.entry(new.version.group.to_string()).or_default();
            versions.insert(new.version.version.to_string(), Arc::new(new));
        }
    }

    fn remove(&mut self, _kind: (), object: &Object) {
        let Some(Registration { version: gone, .. }) = Registration::read(object) else { return };
        let Some(versions) = self.groups.get_mut(&*gone.group) else { return };
        versions.remove(&*gone.version);
        if versions.is_empty() {
            self.groups.remove(&*gone.group);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn object(group: &str, spec: Value, available: &str) -> Object {
        let mut tree = json!({
            "apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService", "metadata": {"name": format!("v1.{group}")},
            "spec": {"group": group, "version": "v1", "groupPriorityMinimum": 2000, "versionPriority": 15},
            "status": {"conditions": [{"type": "Available", "status": available}]},
        });
        for (key, value) in spec.as_object().unwrap() {
            tree["spec"][key] = value.clone();
        }
        Object::from_value(tree, 1, &[]).unwrap()
    }

    #[test]
    fn only_versions_with_a_service_are_aggregated() {
        let service = json!({"service": {"namespace": "n", "name": "s"}, "caBundle": "QQ=="});
        let mut all = Registrations::default();
        all.put((), &object("local.example.com", json!({}), "True"));
        all.put((), &object("remote.example.com", service.clone(), "False"));
        all.put((), &object("apiregistration.k8s.io", service, "True"));
        assert!(all.aggregated("local.example.com", "v1").is_none());
        assert!(all.aggregated("apiregistration.k8s.io", "v1").is_none());
        let found = all.aggregated("remote.example.com", "v1").unwrap().clone();
        assert_eq!((found.is_available, found.priorities), (false, (2000, 15)));
        let backend = found.backend.as_ref().unwrap();
        assert_eq!((backend.host().as_str(), backend.port, backend.verified), ("s.n.svc", 443, true));
        all.remove((), &object("remote.example.com", json!({}), "True"));
        assert!(all.aggregated("remote.example.com", "v1").is_none());
        assert_eq!(all.groups.into_keys().collect::<Vec<_>>(), ["local.example.com"]);
    }
}
