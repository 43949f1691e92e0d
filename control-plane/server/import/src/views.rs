//! The views of the old cluster's objects that several modules read; pure.

use serde_json::Value;
use skep_views::pod_details::Spec;
use skep_views::{FromTree, Header, Reference, Text, WithTree, views};
use std::ops::Deref;

/// An object of any kind. An edit of the tree does not change the header.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SourceObject {
    header: Header,
    pub(crate) tree: Value,
}

impl Deref for SourceObject {
    type Target = Header;

    fn deref(&self) -> &Header {
        &self.header
    }
}

impl SourceObject {
    pub(crate) fn new(tree: Value) -> Self {
        SourceObject { header: Header::from_tree(&tree), tree }
    }

    /// Decodes the view of its kind.
    pub(crate) fn read<T: FromTree>(&self) -> T {
        T::from_tree(&self.tree)
    }

    /// Decodes the view of its spec.
    pub(crate) fn spec<T: FromTree>(&self) -> T {
        T::from_tree(&self.tree["spec"])
    }

    pub(crate) fn name(&self) -> &str {
        &self.metadata.name
    }

    pub(crate) fn namespace(&self) -> &str {
        &self.metadata.namespace
    }

    pub(crate) fn label(&self, key: &str) -> Option<&str> {
        self.metadata.labels.get(key)
    }

    pub(crate) fn annotation(&self, key: &str) -> Option<&str> {
        self.metadata.annotations.get(key)
    }

    pub(crate) fn owners(&self) -> impl Iterator<Item = &Reference> {
        self.metadata.owner_references.iter()
    }

    pub(crate) fn controller(&self) -> Option<&Reference> {
        self.owners().find(|owner| owner.controller)
    }
}

views! {
    /// An object with a template for pods.
    pub(crate) struct Workload {
        pod: WithTree<Spec> = "spec" / "template" / "spec",
    }

    /// The ConfigMap `cilium-config`.
    pub(crate) struct CiliumConfig {
        data: CiliumSettings = "data",
    }

    pub(crate) struct CiliumSettings {
        wireguard: Text = "enable-wireguard",
        ipsec: Text = "enable-ipsec",
        policy: Text = "enable-policy",
        proxy_replacement: Text = "kube-proxy-replacement",
        secrets_namespace: Option<Text> = "bgp-secrets-namespace",
    }
}

/// The paths of a pod's hostPath volumes, without slashes at their ends.
pub(crate) fn host_paths(pod: &Spec) -> impl Iterator<Item = &str> {
    pod.volumes.iter().filter_map(|volume| Some(volume.host_path.as_ref()?.trim_end_matches('/')))
}

/// The value of a variable in a container; empty if it comes from another object.
pub(crate) fn variable<'a>(pod: &'a Spec, name: &str) -> Option<&'a str> {
    pod.containers.iter().flat_map(|one| &one.env).find(|one| one.name == name).map(|one| &*one.value)
}
