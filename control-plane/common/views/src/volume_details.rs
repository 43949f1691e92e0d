//! PersistentVolumes with the fields that [`PersistentVolume`](crate::PersistentVolume) leaves out to save memory, for readers that keep
//! no view.

use crate::pod::FieldRequirement;
use crate::{ObjectMeta, Reference, Text, TextMap, VolumePhase};

views! {
    /// A PersistentVolume.
    pub struct VolumeDetails: View {
        metadata: ObjectMeta = "metadata",
        spec: Spec = "spec",
        phase: VolumePhase = "status" / "phase",
    }

    /// The spec of a PersistentVolume.
    pub struct Spec {
        access_modes: Box<[String]> = "accessModes",
        claim: Option<Reference> = "claimRef",
        /// As it is written.
        capacity: String = "capacity" / "storage",
        mount_options: Box<[String]> = "mountOptions",
        reclaim_policy: Text = "persistentVolumeReclaimPolicy",
        volume_mode: Text = "volumeMode",
        csi: Option<CsiSpec> = "csi",
        host_path: Option<PathSpec> = "hostPath",
        local: Option<PathSpec> = "local",
        nfs: Option<PathSpec> = "nfs",
        node_terms: Box<[NodeTerm]> = "nodeAffinity" / "required" / "nodeSelectorTerms",
    }

    /// A source that has a path. Each type of source has only some of the other fields.
    pub struct PathSpec {
        path: String = "path",
        fs_type: Option<String> = "fsType",
        kind: String = "type",
        server: String = "server",
        read_only: bool = "readOnly",
    }

    /// The source of a CSI volume.
    pub struct CsiSpec {
        driver: String = "driver",
        handle: String = "volumeHandle",
        fs_type: String = "fsType",
        attributes: TextMap = "volumeAttributes",
        stage_secret: Reference = "nodeStageSecretRef",
        publish_secret: Reference = "nodePublishSecretRef",
        expand_secret: Reference = "nodeExpandSecretRef",
    }

    /// A term of a node selector.
    pub struct NodeTerm {
        match_expressions: Box<[FieldRequirement]> = "matchExpressions",
        match_fields: Box<[FieldRequirement]> = "matchFields",
    }
}

impl VolumeDetails {
    /// Whether it is bound to its claim.
    pub fn is_bound(&self) -> bool {
        self.phase == VolumePhase::Bound
    }

    /// Namespace and name of its claim; empty if it has none.
    pub fn claim(&self) -> (&str, &str) {
        self.spec.claim.as_ref().map_or(("", ""), |claim| (claim.namespace.as_str(), claim.name.as_str()))
    }

    /// Whether it has a claim, and is not only reserved for one. That claim may be gone.
    pub fn has_claim_uid(&self) -> bool {
        self.spec.claim.as_ref().is_some_and(|claim| !claim.uid.is_empty())
    }

    /// The path of a volume of the type `local`; empty for other types.
    pub fn local_path(&self) -> &str {
        self.spec.local.as_ref().map_or("", |local| local.path.as_str())
    }

    /// The requirements on the labels of its nodes, of all terms.
    pub fn node_requirements(&self) -> impl Iterator<Item = &FieldRequirement> {
        self.spec.node_terms.iter().flat_map(|term| &term.match_expressions)
    }
}
