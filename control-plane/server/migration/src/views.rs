//! The views of the old cluster's objects that several modules read; pure.

use serde::de::MapAccess;
use serde_json::Value;
use skep_views::decode::{Field, Mode};
use skep_views::service::Ingress;
use skep_views::{FromTree, Header, Reference, Text, TextMap, views};
use std::ops::Deref;

/// A view with its tree, which also has the fields that the view does not know. An edit of the tree does not change the view.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Whole<T> {
    view: T,
    pub(crate) tree: Value,
}

impl<T: FromTree> Whole<T> {
    pub(crate) fn new(tree: Value) -> Self {
        Whole { view: T::from_tree(&tree), tree }
    }

    /// All fields of the tree.
    pub(crate) fn fields(&self) -> impl Iterator<Item = (&String, &Value)> {
        self.tree.as_object().into_iter().flatten()
    }
}

impl<T> Deref for Whole<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.view
    }
}

impl<T: FromTree> Field for Whole<T> {
    fn from_map<'de, A: MapAccess<'de>>(map: A, mode: Mode) -> Result<Option<Self>, A::Error> {
        Ok(Value::from_map(map, mode)?.map(Whole::new))
    }
}

/// An object of any kind.
pub(crate) type Seen = Whole<Header>;

impl Seen {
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
        pod: PodSpec = "spec" / "template" / "spec",
    }

    pub(crate) struct PodSpec {
        node_name: Text = "nodeName",
        restart_policy: Text = "restartPolicy",
        runtime_class_name: Option<Text> = "runtimeClassName",
        containers: Box<[Container]> = "containers",
        volumes: Box<[Whole<Volume>]> = "volumes",
    }

    pub(crate) struct Container {
        name: Text = "name",
        command: Box<[String]> = "command",
        args: Box<[String]> = "args",
        env: Box<[NamedValue]> = "env",
    }

    pub(crate) struct NamedValue {
        name: Text = "name",
        value: Text = "value",
    }

    /// A volume of a pod, or the spec of a PersistentVolume.
    pub(crate) struct Volume {
        host_path: Option<HostPath> = "hostPath",
        reclaim_policy: Text = "persistentVolumeReclaimPolicy",
    }

    pub(crate) struct HostPath {
        path: Text = "path",
    }

    /// A Service, as far as load balancers matter.
    pub(crate) struct Balanced {
        spec: BalancedSpec = "spec",
        ingress: Box<[Ingress]> = "status" / "loadBalancer" / "ingress",
    }

    pub(crate) struct BalancedSpec {
        kind: Text = "type",
        class: Option<Text> = "loadBalancerClass",
        external_ips: Option<Box<[Text]>> = "externalIPs",
    }

    pub(crate) struct ApiServiceSpec {
        group: Text = "group",
        version: Text = "version",
        /// Without it, the API server itself serves the group.
        service: Option<Reference> = "service",
    }

    /// A configuration of mutating or validating webhooks.
    pub(crate) struct Webhooks {
        webhooks: Box<[Webhook]> = "webhooks",
    }

    pub(crate) struct Webhook {
        service: Option<Reference> = "clientConfig" / "service",
        failure_policy: Text = "failurePolicy",
        /// Only the keys.
        namespace_selector: TextMap = "namespaceSelector",
        /// Only the keys.
        object_selector: TextMap = "objectSelector",
        match_conditions: Option<Box<[skep_views::Present]>> = "matchConditions",
        rules: Box<[WebhookRule]> = "rules",
    }

    pub(crate) struct WebhookRule {
        operations: Box<[Text]> = "operations",
        api_groups: Box<[Text]> = "apiGroups",
        resources: Box<[Text]> = "resources",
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

impl PodSpec {
    /// The paths of its hostPath volumes, without slashes at their ends.
    pub(crate) fn host_paths(&self) -> impl Iterator<Item = &str> {
        self.volumes.iter().filter_map(|volume| Some(volume.host_path.as_ref()?.path.trim_end_matches('/')))
    }

    /// The value of a variable in a container; empty if it comes from another object.
    pub(crate) fn variable(&self, name: &str) -> Option<&str> {
        self.containers.iter().flat_map(|one| &one.env).find(|one| one.name == name).map(|one| &*one.value)
    }
}
