//! What servers and nodes tell each other about credentials and rights: when a machine joins, and when keys are rotated.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use skep_views::{FromTree as _, Header};

/// The group of the bootstrap tokens with which machines join as servers.
pub const SERVER_TOKENS: &str = "system:bootstrappers:skep:servers";
/// The annotation of a CertificateSigningRequest with the ID of the machine that joins. It proves nothing, and only chooses the reason of
/// a denial.
pub const MACHINE_ID: &str = "skep.dev/machine-id";
/// The reason of a denial that ends by itself: the Node of this machine is still Ready from before.
pub const STILL_READY: &str = "NodeStillReady";

/// The annotation of a Node with a [`Request`] for its agent.
pub const REQUEST: &str = "skep.dev/rotation";
/// The annotation of a Node with the version of the last request that its agent has completed.
pub const ANSWER: &str = "skep.dev/rotation-completed";

/// What a rotation needs from an agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// Tells the steps of all rotations apart.
    pub version: u64,
    /// What is to be done.
    pub task: Task,
}

/// The work of an agent in a rotation. Certificates are in PEM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Task {
    /// Replace the tokens in the volumes of all pods.
    RenewTokens,
    /// Trust a new CA, and get all certificates from it.
    Adopt {
        /// The new CA.
        ca: String,
        /// Its key, certified by a CA that the node trusts: the right to annotate a Node is not enough to add a CA.
        cross: String,
    },
    /// Trust a CA no longer.
    Distrust {
        /// The old CA.
        ca: String,
    },
}

impl Request {
    /// The value of the annotation.
    pub fn text(&self) -> String {
        serde_json::json!(self).to_string()
    }

    /// The request in a Node, unless its agent has completed it.
    pub fn open(node: &Value) -> Option<Self> {
        let annotations = Header::from_tree(node).metadata.annotations;
        let request: Self = serde_json::from_str(annotations.get(REQUEST)?).ok()?;
        let answer = annotations.get(ANSWER).and_then(|text| text.parse().ok());
        (answer != Some(request.version)).then_some(request)
    }
}
