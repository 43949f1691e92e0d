//! PersistentVolumes with the fields that [`PersistentVolume`](crate::PersistentVolume) leaves out to save memory, for readers that keep
//! no view.

use crate::pod::FieldRequirement;
use crate::storage::ClaimReference;
use crate::{ObjectMeta, Text, VolumePhase};

views! {
    /// A PersistentVolume.
    pub struct VolumeDetails: View {
        metadata: ObjectMeta = "metadata",
        spec: Spec = "spec",
        phase: VolumePhase = "status" / "phase",
    }

    /// The spec of a PersistentVolume.
    pub struct Spec {
        claim_ref: ClaimReference = "claimRef",
        /// As it is written.
        capacity: Text = "capacity" / "storage",
        local_path: Text = "local" / "path",
        host_path: HostPath = "hostPath",
        node_terms: Box<[NodeTerm]> = "nodeAffinity" / "required" / "nodeSelectorTerms",
    }

    /// A path of the node.
    pub struct HostPath {
        path: Text = "path",
        kind: Text = "type",
    }

    /// A term of node affinity.
    pub struct NodeTerm {
        match_expressions: Box<[FieldRequirement]> = "matchExpressions",
    }
}

impl VolumeDetails {
    /// Whether it is bound to its claim.
    pub fn is_bound(&self) -> bool {
        self.phase == VolumePhase::Bound
    }

    /// Namespace and name of its claim; empty if it has none.
    pub fn claim(&self) -> (&str, &str) {
        (&self.spec.claim_ref.namespace, &self.spec.claim_ref.name)
    }

    /// The requirements on the labels of its nodes, of all terms.
    pub fn node_requirements(&self) -> impl Iterator<Item = &FieldRequirement> {
        self.spec.node_terms.iter().flat_map(|term| &term.match_expressions)
    }
}
