//! NodeRestriction: an agent may write its own Node (no taints, no owners, only permitted labels), its lease and CSINode, its
//! mirror pods, and the status of pods on its node, and may request tokens and certificates for those pods. The node authorizer
//! controls reads.

use super::{access, forbidden};
use serde::Deserialize;
use serde_json::Value;
use skep_auth::authz::Rbac;
use skep_auth::authz::node::{LEASES, name_of};
use skep_object::certificates::{Request, signers};
use skep_object::pod::refs;
use skep_object::validation::same;
use skep_object::{GroupResource, Object, Status, well_known};
use skep_registry::hooks::{Operation, WriteRequest};
use skep_views::accounts::{TokenRequest, TokenSpec, WantedToken};
use skep_views::certificates::SigningRequest;
use skep_views::node::OfNode;
use skep_views::pod_details::Volume;
use skep_views::{
    CsiDriver, FromTree as _, Header, NodeDetails, PersistentVolume, PersistentVolumeClaim, PodDetails, Text,
    View as _, views,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The node of a pod, and the fields that it must not change. Nodes write pods often, so the rest is not decoded.
#[derive(Default, Deserialize)]
#[serde(default)]
struct GuardedPod {
    metadata: GuardedMetadata,
    spec: GuardedSpec,
    status: GuardedStatus,
}

#[derive(Default, Deserialize)]
struct GuardedMetadata {
    labels: Option<Value>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct GuardedSpec {
    node_name: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct GuardedStatus {
    resource_claim_statuses: Option<Value>,
    extended_resource_claim_status: Option<Value>,
}

views! {
    struct PodCertificateRequest {
        spec: CertificateSpec = "spec",
    }

    struct CertificateSpec {
        signer: Text = "signerName",
        node: Text = "nodeName",
        node_uid: Text = "nodeUID",
        pod: Text = "podName",
        pod_uid: Text = "podUID",
        account: Text = "serviceAccountName",
        account_uid: Text = "serviceAccountUID",
    }
}

/// Finds an object by group, plural, namespace and name.
type Find<'a> = dyn Fn(&str, &str, &str, &str) -> Result<Option<Arc<Object>>, Status> + Sync + 'a;

/// Access to other objects and to authorization.
pub(crate) struct Lookup<'a> {
    /// Looks up objects.
    pub(crate) find: &'a Find<'a>,
    /// Checks further permissions.
    pub(crate) authorizer: &'a Rbac,
    /// Whether the cluster gives nodes their pod ranges.
    pub(crate) allocates_pod_ranges: bool,
}

/// Labels in the `kubernetes.io` and `k8s.io` domains that an agent may set on its node.
const LABELS: [&str; 11] = [
    well_known::HOSTNAME,
    well_known::ZONE,
    well_known::REGION,
    well_known::BETA_ZONE,
    well_known::BETA_REGION,
    well_known::BETA_INSTANCE_TYPE,
    well_known::INSTANCE_TYPE,
    well_known::OS,
    well_known::ARCH,
    well_known::BETA_OS,
    well_known::BETA_ARCH,
];
/// Label domains that an agent may use.
const LABEL_DOMAINS: [&str; 2] = ["kubelet.kubernetes.io", "node.kubernetes.io"];
/// Label domain that agents may never use.
const RESTRICTED_DOMAIN: &str = "node-restriction.kubernetes.io";

/// Rejects writes that an agent may not make. `new` is none for a deletion.
pub(crate) fn restrict(
    request: &WriteRequest<'_>,
    new: Option<&Value>,
    old: Option<&Object>,
    lookup: &Lookup<'_>,
) -> Result<(), Status> {
    let Some(node) = name_of(request.user) else { return Ok(()) };
    if node.is_empty() {
        return Err(forbidden(
            request,
            format!("could not determine node from user {:?}", request.user.name),
        ));
    }
    let check = Check { request, node, new: new.unwrap_or(&Value::Null), old, lookup };
    match (&*request.resource.gvk.group, &*request.resource.plural) {
        ("", "pods") => check.pod(),
        ("", "bindings") => Ok(()),
        ("", "nodes") => check.node(),
        ("", "persistentvolumeclaims") => check.claim(),
        ("", "serviceaccounts") => check.token(),
        ("coordination.k8s.io", "leases") if request.namespace != LEASES => {
            check.refuse(format!("can only access leases in the {LEASES:?} system namespace"))
        }
        ("coordination.k8s.io", "leases") if request.name != node => {
            check.refuse("can only access node lease with the same name as the requesting node")
        }
        ("storage.k8s.io", "csinodes") if request.name != node => {
            check.refuse("can only access CSINode with the same name as the requesting node")
        }
        ("resource.k8s.io", "resourceslices") => check.slice(),
        ("certificates.k8s.io", "certificatesigningrequests") => check.certificate(),
        ("certificates.k8s.io", "podcertificaterequests") => check.pod_certificate(),
        _ => Ok(()),
    }
}

struct Check<'a> {
    request: &'a WriteRequest<'a>,
    node: &'a str,
    new: &'a Value,
    old: Option<&'a Object>,
    lookup: &'a Lookup<'a>,
}

impl Check<'_> {
    fn refuse<T>(&self, why: impl std::fmt::Display) -> Result<T, Status> {
        Err(forbidden(self.request, why))
    }

    fn existing(&self, resource: &'static str, namespace: &str, name: &str) -> Result<Arc<Object>, Status> {
        (self.lookup.find)("", resource, namespace, name)?
            .ok_or_else(|| Status::not_found(&GroupResource::new("", resource), name))
    }

    fn pod(&self) -> Result<(), Status> {
        let (node, name) = (self.node, self.request.name);
        let runs_here = |pod: &Object| OfNode::decode(pod).node_name == node;
        match (self.request.subresource, self.request.operation) {
            ("", Operation::Create) => self.mirror(),
            ("", Operation::Delete) if self.old.is_some_and(runs_here) => Ok(()),
            ("", Operation::Delete) => {
                self.refuse(format!("node {node:?} can only delete pods with spec.nodeName set to itself"))
            }
            ("", Operation::Update) => self.refuse(format!(
                "unexpected operation \"UPDATE\", node {node:?} can only create and delete mirror pods"
            )),
            ("status", Operation::Update) => self.pod_status(),
            ("eviction", Operation::Create) => {
                let sent = Header::from_tree(self.new).metadata.name;
                let name = if name.is_empty() { &sent } else { name };
                let pod = self.existing("pods", self.request.namespace, name)?;
                if runs_here(&pod) {
                    return Ok(());
                }
                self.refuse(format!("node {node} can only evict pods with spec.nodeName set to itself"))
            }
            ("status" | "eviction", _) => self.refuse("unexpected operation"),
            (other, _) => self.refuse(format!(
                "unexpected pod subresource {other:?}, only 'status' and 'eviction' are allowed"
            )),
        }
    }

    fn mirror(&self) -> Result<(), Status> {
        let (node, pod) = (self.node, self.new);
        if !refs::is_mirror(pod) {
            return self.refuse(format!(
                "pod does not have {:?} annotation, node {node:?} can only create mirror pods",
                refs::MIRROR
            ));
        }
        let PodDetails { metadata, spec, .. } = PodDetails::from_tree(pod);
        if spec.node_name != node {
            return self
                .refuse(format!("node {node:?} can only create pods with spec.nodeName set to itself"));
        }
        let itself = |which: &str| {
            self.refuse(format!(
                "node {node:?} can only create pods with {which} owner reference set to itself"
            ))
        };
        let owner = match &*metadata.owner_references {
            [] => return itself("an"),
            [owner] => owner,
            _ => return itself("a single"),
        };
        if owner.api_version != "v1" || owner.kind != "Node" || owner.name != node {
            return itself("an");
        }
        if !owner.controller {
            return itself("a controller");
        }
        if owner.blocks_deletion {
            return self
                .refuse(format!("node {node:?} must not set blockOwnerDeletion on an owner reference"));
        }
        let (found, sent_uid) = (self.existing("nodes", "", node)?, &*owner.uid);
        let uid = &found.meta().uid;
        if **uid != *sent_uid {
            return self.refuse(format!("node {node} UID mismatch: expected {sent_uid} got {uid}"));
        }
        match refs::first_dependency(pod) {
            Ok(None) => Ok(()),
            Ok(Some(what)) => self.refuse(format!("node {node:?} can not create pods that reference {what}")),
            Err(why) => self.refuse(format!("error checking mirror pod for API references: {why}")),
        }
    }

    fn pod_status(&self) -> Result<(), Status> {
        let node = self.node;
        let old = &self.old.and_then(|old| old.read::<GuardedPod>().ok()).unwrap_or_default();
        if old.spec.node_name != node {
            return self.refuse(format!(
                "node {node:?} can only update pod status for pods with spec.nodeName set to itself"
            ));
        }
        for (pointer, before, what) in [
            ("/metadata/labels", &old.metadata.labels, "cannot update labels through pod status"),
            (
                "/status/resourceClaimStatuses",
                &old.status.resource_claim_statuses,
                "cannot update resource claim statues",
            ),
            (
                "/status/extendedResourceClaimStatus",
                &old.status.extended_resource_claim_status,
                "cannot update extended resource claim status",
            ),
        ] {
            if !same(self.new.pointer(pointer), before.as_ref()) {
                return self.refuse(format!("node {node:?} {what}"));
            }
        }
        Ok(())
    }

    fn node(&self) -> Result<(), Status> {
        let (node, name) = (self.node, self.request.name);
        if name != node {
            return self.refuse(format!("node {node:?} is not allowed to modify node {name:?}"));
        }
        let new = NodeDetails::from_tree(self.new);
        self.pod_ranges(&new)?;
        let has_source = new.spec.config_source.is_some();
        match (self.request.operation, self.old) {
            (Operation::Create, _) => {
                if has_source {
                    return self.refuse(format!(
                        "node {node:?} is not allowed to create pods with a non-nil configSource"
                    ));
                }
                match forbidden_labels(&new, &NodeDetails::default()).as_str() {
                    "" => Ok(()),
                    labels => self.refuse(format!(
                        "node {node:?} is not allowed to set the following labels: {labels}"
                    )),
                }
            }
            (Operation::Update, Some(old)) => {
                let old = &old.value();
                let changed = |pointer: &str| !same(self.new.pointer(pointer), old.pointer(pointer));
                if has_source && changed("/spec/configSource") {
                    return self.refuse(format!(
                        "node {node:?} is not allowed to update configSource to a new non-nil configSource"
                    ));
                }
                for (pointer, what) in
                    [("/spec/taints", "taints"), ("/metadata/ownerReferences", "ownerReferences")]
                {
                    if changed(pointer) {
                        return self.refuse(format!("node {node:?} is not allowed to modify {what}"));
                    }
                }
                match forbidden_labels(&new, &NodeDetails::from_tree(old)).as_str() {
                    "" => Ok(()),
                    labels => self.refuse(format!("is not allowed to modify labels: {labels}")),
                }
            }
            _ => Ok(()),
        }
    }

    /// A node that chose its pod ranges would get the packets for the pods of others.
    fn pod_ranges(&self, new: &NodeDetails) -> Result<(), Status> {
        fn ranges(node: &NodeDetails) -> BTreeSet<&Text> {
            node.spec
                .pod_cidrs
                .iter()
                .chain([&node.spec.pod_cidr])
                .filter(|range| !range.is_empty())
                .collect()
        }
        let is_given =
            || ranges(new).is_subset(&ranges(&self.old.map(NodeDetails::decode).unwrap_or_default()));
        if !self.lookup.allocates_pod_ranges || self.request.subresource == "status" || is_given() {
            return Ok(());
        }
        self.refuse(format!(
            "node {:?} is not allowed to set podCIDR or podCIDRs: leave them out, the cluster allocates them",
            self.node
        ))
    }

    fn claim(&self) -> Result<(), Status> {
        let (Operation::Update, "status", Some(old)) =
            (self.request.operation, self.request.subresource, self.old)
        else {
            return self.refuse("may only update PVC status");
        };
        let strip_writable = |tree: &Value| {
            let mut tree = tree.clone();
            for (parent, keys) in [
                ("/metadata", &["resourceVersion", "managedFields"][..]),
                ("/status", &["capacity", "conditions", "allocatedResourceStatuses", "allocatedResources"]),
            ] {
                let map = tree.pointer_mut(parent).and_then(Value::as_object_mut);
                map.into_iter().for_each(|map| map.retain(|key, _| !keys.contains(&key.as_str())));
            }
            tree
        };
        if same(Some(&strip_writable(self.new)), Some(&strip_writable(&old.value()))) {
            return Ok(());
        }
        self.refuse(format!(
            "node {:?} is not allowed to update fields other than status.quantity and status.conditions",
            self.node
        ))
    }

    fn slice(&self) -> Result<(), Status> {
        let (slice, verb) = match (self.request.operation, self.old) {
            (Operation::Create, _) => (OfNode::from_tree(self.new), "create"),
            (Operation::Delete, Some(old)) => (OfNode::decode(old), "delete"),
            _ => return Ok(()),
        };
        if slice.node_name == self.node {
            return Ok(());
        }
        self.refuse(format!("can only {verb} ResourceSlice with the same NodeName as the requesting node"))
    }

    /// An agent may only request certificates for its own user name.
    fn certificate(&self) -> Result<(), Status> {
        let spec = SigningRequest::from_tree(self.new).spec;
        let of_nodes = [signers::KUBELET_CLIENT, signers::KUBELET_SERVING].contains(&&*spec.signer_name);
        if self.request.operation != Operation::Create || !of_nodes {
            return Ok(());
        }
        let node = self.node;
        match Request::from_base64(&spec.request) {
            Err(why) => self.refuse(format!("unable to parse csr: {why}")),
            Ok(csr) if csr.common_name == self.request.user.name => Ok(()),
            Ok(_) => self.refuse(format!("can only create a node CSR with CN=system:node:{node}")),
        }
    }

    /// An agent may only request a certificate for a pod on its node, in the name of that pod's service account. Signers rely on
    /// these names and UIDs.
    fn pod_certificate(&self) -> Result<(), Status> {
        let (node, namespace) = (self.node, self.request.namespace);
        if self.request.operation != Operation::Create || !self.request.subresource.is_empty() {
            return self.refuse(format!("unexpected operation, node {node:?} can only create requests"));
        }
        let spec = PodCertificateRequest::from_tree(self.new).spec;
        if spec.node != node {
            return self.refuse(format!(
                "PodCertificateRequest.Spec.NodeName={:?}, which is not the requesting node {node:?}",
                spec.node
            ));
        }
        let named = |resource: &'static str, namespace: &str, field: &str, name: &str, uid: &str| {
            match (self.lookup.find)("", resource, namespace, name)? {
                Some(found) if *found.meta().uid == *uid => Ok(found),
                _ => self.refuse(format!(
                    "no {field} {name:?} with the UID {uid:?} exists; the object might have been deleted or recreated"
                )),
            }
        };
        named("nodes", "", "node", &spec.node, &spec.node_uid)?;
        let pod = PodDetails::decode(&*named("pods", namespace, "pod", &spec.pod, &spec.pod_uid)?);
        let shown = format!("{namespace}/{}", spec.pod);
        if pod.spec.node_name != node {
            return self.refuse(format!(
                "pod {shown:?} is not running on node {node:?} named in the PodCertificateRequest"
            ));
        }
        if pod.metadata.annotations.get(refs::MIRROR).is_some() {
            return self.refuse(format!("pod {shown:?} is a mirror pod"));
        }
        let (account, of_pod) = (&*spec.account, &*pod.spec.service_account_name);
        if account != of_pod {
            return self.refuse(format!(
                "PodCertificateRequest for pod {shown:?} contains serviceAccountName ({account:?}) that differs from \
                 running pod ({of_pod:?})"
            ));
        }
        named("serviceaccounts", namespace, "serviceAccount", account, &spec.account_uid)?;
        let signer = &*spec.signer;
        let mut sources = pod.spec.volumes.iter().flat_map(|volume| volume.projections.iter());
        if sources.any(|source| source.signer.as_deref() == Some(signer)) {
            return Ok(());
        }
        // In a rule, a slash would start a subresource.
        let resource = signer.replace('/', ":");
        let verb = "request-serviceaccounts-podcertificate-signer";
        let attributes = access(verb, ["certificates.k8s.io", &resource, ""], [namespace, account]);
        if self.lookup.authorizer.decide(self.request.user, &attributes).is_ok() {
            return Ok(());
        }
        self.refuse(format!(
            "pod {shown:?} does not mount a podCertificate projected volume for signer {signer:?}"
        ))
    }

    fn token(&self) -> Result<(), Status> {
        let request = self.request;
        if request.operation != Operation::Create || request.subresource != "token" {
            return Ok(());
        }
        let TokenSpec { bound, audiences, .. } = TokenRequest::from_tree(self.new).spec;
        if bound.api_version != "v1" || bound.kind != "Pod" || bound.name.is_empty() {
            return self.refuse("node requested token not bound to a pod");
        }
        let uid = &*bound.uid;
        if uid.is_empty() {
            return self.refuse("node requested token with a pod binding without a uid");
        }
        let pod = self.existing("pods", request.namespace, &bound.name)?;
        if *pod.meta().uid != *uid {
            return self.refuse(format!(
                "the UID in the bound object reference ({uid}) does not match the UID in record. The object might \
                 have been deleted and then recreated"
            ));
        }
        let spec = PodDetails::decode(&pod).spec;
        if spec.node_name != self.node {
            return self.refuse("node requested token bound to a pod scheduled on a different node");
        }
        self.audience(&audiences, &spec.volumes, &pod.meta().name)
    }

    /// An agent may only request tokens for audiences that the pod's volumes name.
    fn audience(&self, requested: &[String], volumes: &[Volume], pod: &str) -> Result<(), Status> {
        let audience = match requested {
            [] => "",
            [one] => one.as_str(),
            _ => return self.refuse("node may only request 0 or 1 audiences"),
        };
        let is_named = |token: &WantedToken| token.audience == audience;
        let mut missing = None;
        for volume in volumes {
            if volume.projections.iter().filter_map(|source| source.token.as_ref()).any(is_named) {
                return Ok(());
            }
            match self.driver(volume, pod) {
                Ok(Some(driver)) if driver.spec.tokens.iter().any(is_named) => return Ok(()),
                Ok(_) => {}
                Err(status) if status.is_not_found() => missing = missing.or(Some(status.message)),
                Err(status) => return Err(status),
            }
        }
        let verb = "request-serviceaccounts-token-audience";
        let attributes = access(verb, ["", audience, ""], [self.request.namespace, self.request.name]);
        let user = self.request.user;
        if self.lookup.authorizer.decide(user, &attributes).is_ok() {
            return Ok(());
        }
        if let Some(why) = missing {
            return self.refuse(format!("error validating audience {audience:?}: {why}"));
        }
        self.refuse(format!(
            "audience {audience:?} not found in pod spec volume, {} is not authorized to request tokens for this \
             audience",
            user.name
        ))
    }

    /// The CSIDriver of a volume, named by the pod itself or by the volume bound to its claim. 404 if an object on that way is missing.
    fn driver(&self, volume: &Volume, pod: &str) -> Result<Option<CsiDriver>, Status> {
        let non_empty = |text: &str| Some(text.to_owned()).filter(|text| !text.is_empty());
        let get = |group: &'static str, resource: &'static str, namespace: &str, name: &str| {
            let found = (self.lookup.find)(group, resource, namespace, name)?;
            let missing =
                || Status::not_found(&GroupResource::new(group, resource.trim_end_matches('s')), name);
            found.ok_or_else(missing)
        };
        let claim = volume.claim_name.as_deref().and_then(non_empty);
        let claim = claim.or_else(|| volume.ephemeral.as_ref().map(|_| format!("{pod}-{}", volume.name)));
        let name = match claim {
            None => non_empty(&volume.csi_driver),
            Some(claim) => {
                let claim = get("", "persistentvolumeclaims", self.request.namespace, &claim)?;
                let volume = get(
                    "",
                    "persistentvolumes",
                    "",
                    &PersistentVolumeClaim::decode(&claim).spec.volume_name,
                )?;
                PersistentVolume::decode(&volume).spec.csi.and_then(|csi| non_empty(&csi.driver?))
            }
        };
        let driver = name.map(|name| get("storage.k8s.io", "csidrivers", "", &name)).transpose()?;
        Ok(driver.as_deref().map(CsiDriver::decode))
    }
}

/// The changed labels that an agent may not set, comma-separated.
fn forbidden_labels(new: &NodeDetails, old: &NodeDetails) -> String {
    // A node may send many labels, and a `TextMap` is searched from its start.
    let [new, old] = [new, old].map(|node| BTreeMap::from_iter(node.metadata.labels.iter()));
    let keys: BTreeSet<&str> = new.keys().chain(old.keys()).copied().collect();
    let changed = keys.into_iter().filter(|key| new.get(*key) != old.get(*key));
    changed.filter(|key| !may_label(key)).collect::<Vec<_>>().join(", ")
}

fn may_label(key: &str) -> bool {
    let domain = key.split_once('/').map_or("", |(domain, _)| domain);
    let within =
        |of: &str| domain.strip_suffix(of).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'));
    let is_kubernetes = within("kubernetes.io") || within("k8s.io");
    !within(RESTRICTED_DOMAIN)
        && (!is_kubernetes || LABELS.contains(&key) || LABEL_DOMAINS.iter().any(|allowed| within(allowed)))
}
