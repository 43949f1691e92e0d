//! The move of a local volume to another node: its state in the PersistentVolume, and the steps that the two agents carry out.
//!
//! One update of the PersistentVolume, from [`Phase::Copying`] to [`Phase::Copied`] or [`Phase::Returning`], decides which copy
//! counts. The target's copy gets the volume's name only after that, so no pod has written to a copy that is given up.

use crate::json::annotation;
use crate::local_volumes::Terms;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The annotation of a PersistentVolume with its [`Move`].
pub const MOVE: &str = "skep.dev/local-volume-move";
/// The agents' path. `GET` returns the used bytes by volume name. `POST` to `PATH/VOLUME/ID` carries out the [`Step`] in the body, and
/// to `PATH/VOLUME/ID/piece` adds what [`Step::Read`] has returned to the target's copy.
pub const PATH: &str = "/skep/volumes";

/// A move that has begun, and of which something is left to do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    /// Random hexadecimal digits. They are in the names of the hidden copies, so that a move never uses those of another one.
    pub id: String,
    /// How far it has come.
    pub phase: Phase,
    /// The source.
    pub from: VolumePlace,
    /// The target.
    pub to: VolumePlace,
    /// What the volume needed when the move began.
    pub needs: Needs,
}

/// What a volume needs of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Needs {
    /// What it gets on the source.
    pub terms: Terms,
    /// The bytes that it uses.
    pub used: u64,
}

/// Where a volume is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumePlace {
    /// The node's name.
    pub node: String,
    /// The value of its label `kubernetes.io/hostname`.
    pub hostname: String,
    /// The volume's directory.
    pub path: String,
}

/// How far a move has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// Only the source has the data. Pods are scheduled to the target, and wait there.
    Copying,
    /// The target has the data, and pods may have written to it.
    Copied,
    /// The volume is in use on the target. The source's copy is still to be removed.
    Moved,
    /// The move is called off, and the source's copy may still be hidden.
    Returning,
    /// The volume is in use on the source. The target's copy is still to be removed.
    Returned,
}

impl Move {
    /// The move of a PersistentVolume, if it has one.
    ///
    /// # Errors
    /// When the annotation is malformed.
    pub fn read(volume: &Value) -> Result<Option<Move>, serde_json::Error> {
        annotation(volume, MOVE).map(serde_json::from_str).transpose()
    }
}

/// Whether a PersistentVolume is between two nodes. Nothing but the move may then create, change or remove its directories.
pub fn is_under_way(volume: &Value) -> bool {
    !matches!(Move::read(volume), Ok(None | Some(Move { phase: Phase::Moved | Phase::Returned, .. })))
}

/// What an agent does for a move. Each step can be repeated, and is on the disk when it is answered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Source: returns the volume's [`Needs`].
    Measure,
    /// Target: fails unless it could receive the volume.
    Check(Needs),
    /// Target: reserves the space, and begins an empty copy. Returns `true` instead if it has the complete copy.
    Receive(Needs),
    /// Source: hides the volume, so that no pod can mount it. Returns `false` while a pod uses it.
    Seal,
    /// Source: returns the piece of the sealed volume with this number, or no bytes after the last one. Piece 0 starts anew.
    Read(u64),
    /// Target: fails unless it has all pieces, and syncs them.
    Complete,
    /// Target: gives the complete copy the volume's name.
    Activate,
    /// Source: gives the sealed volume its name again.
    Reopen,
    /// Both: removes the hidden copies of this move.
    Discard,
}
