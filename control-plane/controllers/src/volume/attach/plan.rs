//! Which volumes to attach to a node and to detach from it.

use super::model::{Attachment, Volume, attachment_of};
use serde_json::{Value, json};
use skep_client::Reference;
use skep_object::json::text;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long a node that is not ready may keep a volume mounted (`ReconcilerMaxWaitForUnmountDuration`).
pub(super) const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(360);

/// A volume that pods on a node need.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct VolumeUse {
    pub(super) volume: Volume,
    pub(super) pods: Vec<Reference>,
}

/// The state of a node; the default is that of one that does not exist.
#[derive(Clone, Debug, Default)]
pub(super) struct Node {
    pub(super) name: String,
    pub(super) exists: bool,
    /// Whether its kubelet leaves attaching to this controller.
    pub(super) managed: bool,
    pub(super) ready: bool,
    pub(super) out_of_service: bool,
    /// `status.volumesAttached`.
    pub(super) attached: Vec<Value>,
    /// `status.volumesInUse`.
    pub(super) in_use: Vec<String>,
}

impl Node {
    /// Whether the node reports that it uses the volume of an attachment.
    pub(super) fn uses(&self, attachment: &str) -> bool {
        self.in_use.iter().any(|name| attachment_of(name, &self.name).is_some_and(|of| of == attachment))
    }
}

/// An attachment to delete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Detachment {
    pub(super) name: String,
    /// Whether the node must still not use the volume once it knows that the volume will be detached.
    pub(super) verify: bool,
}

/// What to do for a node. Volumes are named by their attachments.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) attach: Vec<String>,
    /// Volumes that only one node may have, and the nodes that have them.
    pub(super) blocked: Vec<(String, BTreeSet<String>)>,
    pub(super) detach: Vec<Detachment>,
    /// The new `status.volumesAttached`. It must be written before volumes are detached.
    pub(super) attached: Vec<Value>,
    /// When to plan again, if nothing changes before.
    pub(super) again: Option<Duration>,
}

/// Plans the changes for a node. `wanted` and `present` have the name of the attachment as key, and `present` the time since when the
/// volume is not needed any more. `nodes_of` returns the nodes that have the volume with a unique name.
pub(super) fn plan(
    node: &Node,
    wanted: &BTreeMap<String, VolumeUse>,
    present: &BTreeMap<String, (Attachment, Duration)>,
    nodes_of: impl Fn(&str) -> BTreeSet<String>,
) -> Plan {
    let mut plan = Plan::default();
    for (name, (attachment, unused)) in present {
        if wanted.contains_key(name) || attachment.deleting {
            continue;
        }
        let expired = *unused > UNMOUNT_TIMEOUT;
        // Nobody can tell what a node without a Node object uses.
        let mounted = !node.exists || node.uses(name);
        if mounted && !node.out_of_service && (node.ready || !expired) {
            if !expired {
                let left = UNMOUNT_TIMEOUT.saturating_sub(*unused) + Duration::from_secs(1);
                plan.again = Some(plan.again.map_or(left, |again| again.min(left)));
            }
            continue;
        }
        // A volume that is reported as mounted is detached by force.
        plan.detach.push(Detachment { name: name.clone(), verify: !mounted });
    }
    let detached: BTreeSet<&str> = plan.detach.iter().map(|detach| detach.name.as_str()).collect();
    let is_attached = |name: &str| {
        let attached = present.get(name).is_some_and(|(at, _)| at.attached && !at.deleting);
        attached && !detached.contains(name)
    };
    let reported = |entry: &&Value| {
        attachment_of(text(entry, "/name"), &node.name).is_none_or(|attachment| is_attached(&attachment))
    };
    plan.attached = node.attached.iter().filter(reported).cloned().collect();
    // A volume that could not be detached, because the node uses it, is listed again.
    let used =
        node.in_use.iter().filter(|name| attachment_of(name, &node.name).is_some_and(|of| is_attached(&of)));
    let needed =
        wanted.iter().filter(|(name, _)| is_attached(name)).map(|(_, wanted)| wanted.volume.unique_name());
    for name in needed.chain(used.cloned()) {
        if !plan.attached.iter().any(|entry| text(entry, "/name") == name) {
            plan.attached.push(json!({"name": name, "devicePath": ""}));
        }
    }
    for (name, wanted) in wanted {
        if present.contains_key(name) || !node.exists || !node.managed {
            continue;
        }
        let others =
            if wanted.volume.shared { BTreeSet::new() } else { nodes_of(&wanted.volume.unique_name()) };
        if others.is_empty() {
            plan.attach.push(name.clone());
        } else {
            plan.blocked.push((name.clone(), others));
        }
    }
    plan
}

/// Upstream's message for a pod whose volume is attached elsewhere. `users` are the pods that need it there.
pub(super) fn multi_attach_error(volume: &str, pod: &Reference, users: &[Reference]) -> String {
    let (local, others): (Vec<&Reference>, Vec<&Reference>) =
        users.iter().partition(|user| user.namespace == pod.namespace);
    let names: Vec<&str> = local.iter().map(|user| user.name.as_str()).collect();
    let why = match (names.is_empty(), others.len()) {
        (true, 0) => {
            "Volume is already exclusively attached to one node and can't be attached to another".to_owned()
        }
        (true, others) => format!("Volume is already used by {others} pod(s) in different namespaces"),
        (false, 0) => format!("Volume is already used by pod(s) {}", names.join(", ")),
        (false, others) => {
            format!(
                "Volume is already used by pod(s) {} and {others} pod(s) in different namespaces",
                names.join(", ")
            )
        }
    };
    format!("Multi-Attach error for volume {volume:?} {why}")
}
