//! Which volume and pods a move concerns, whether it may begin, and what it writes to the PersistentVolume.

use super::{command, move_of};
use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Value, json};
use skep_object::local_moves::{MOVE, Move, Phase, VolumePlace};
use skep_object::local_volumes::{LocalVolumes, NODE, STATE};
use skep_object::well_known::HOSTNAME;
use skep_views::{NodeDetails, PodDetails, VolumeDetails};

/// The volume with this name, or that of the claim with this name.
pub(super) fn find<'a>(
    volumes: &'a [VolumeDetails],
    namespace: &str,
    wanted: &str,
) -> Result<&'a VolumeDetails> {
    let is_wanted =
        |volume: &&VolumeDetails| volume.metadata.name == wanted || volume.claim() == (namespace, wanted);
    volumes.iter().filter(is_wanted).max_by_key(|volume| volume.is_bound()).with_context(|| {
        format!(
            "no claim {wanted} in namespace {namespace} has a local volume; see `kubectl skep volume list`"
        )
    })
}

/// Where a node would have a volume.
fn place(volume: &VolumeDetails, node: &NodeDetails) -> Result<VolumePlace> {
    let name = &node.metadata.name;
    let directory = node.metadata.annotations.get(STATE).and_then(|state| serde_json::from_str(state).ok());
    let directory: LocalVolumes = directory.with_context(|| {
        format!("node {name} offers no local volumes: set its local-volumes-dir, or see its agent's log")
    })?;
    Ok(VolumePlace {
        node: name.to_string(),
        hostname: node.metadata.labels.get(HOSTNAME).unwrap_or(name).to_owned(),
        path: format!("{}/{}", directory.path.trim_end_matches('/'), volume.metadata.name),
    })
}

/// The two places of a new move between these nodes.
pub(super) fn places(
    volume: &VolumeDetails,
    source: &NodeDetails,
    target: &NodeDetails,
) -> Result<(VolumePlace, VolumePlace)> {
    let is_kept = volume.is_bound() && volume.metadata.deletion_timestamp.is_none();
    ensure!(
        is_kept,
        "volume {} has no claim, or is being deleted: only volumes of claims can move",
        volume.metadata.name
    );
    let (from, path) = (place(volume, source)?, volume.local_path());
    ensure!(
        from.path == path,
        "the volume is at {path}, outside of the local-volumes-dir of node {}: set that to its former value for the move",
        from.node
    );
    ensure!(
        !target.spec.unschedulable,
        "node {0} takes no pods: run `kubectl uncordon {0}`",
        target.metadata.name
    );
    let hostname = volume.node_requirements().next().and_then(|requirement| requirement.values.first());
    let hostname = hostname.map(ToString::to_string).unwrap_or_default();
    Ok((VolumePlace { hostname, ..from }, place(volume, target)?))
}

/// The names of the claims of a pod, and whether each ends with the pod.
fn claims(pod: &PodDetails) -> impl Iterator<Item = (String, bool)> {
    pod.spec.volumes.iter().filter_map(|volume| match &volume.claim_name {
        Some(claim) => Some((claim.to_string(), false)),
        None => volume.ephemeral.as_ref().map(|_| (format!("{}-{}", pod.metadata.name, volume.name), true)),
    })
}

/// Whether a pod on this node has the volume, or waits for it.
pub(super) fn needs(pod: &PodDetails, volume: &VolumeDetails, node: &str) -> bool {
    volume.is_bound()
        && pod.spec.node_name == node
        && !pod.is_finished()
        && claims(pod).any(|(claim, _)| claim == volume.claim().1)
}

/// Whether a controller replaces the pod when it is deleted.
pub(super) fn is_replaced(pod: &PodDetails) -> bool {
    pod.metadata.controller().is_some()
}

/// Fails if a pod with the volume would not return on another node. `staying` are the local volumes that do not go there.
pub(super) fn check_pod(pod: &PodDetails, volume: &VolumeDetails, staying: &[&VolumeDetails]) -> Result<()> {
    let ((namespace, own), pod_name) = (volume.claim(), &pod.metadata.name);
    ensure!(
        is_replaced(pod),
        "no controller would replace pod {pod_name}: delete it first, and create it again later"
    );
    for (claim, is_ephemeral) in claims(pod) {
        let stays = staying.iter().any(|other| other.is_bound() && other.claim() == (namespace, &claim));
        match (is_ephemeral, claim == own) {
            (true, true) => bail!("claim {claim} ends with pod {pod_name}, so it cannot move"),
            (false, false) if stays => {
                bail!("pod {pod_name} also has the local claim {claim}: name both claims")
            }
            _ => {}
        }
    }
    Ok(())
}

/// The merge patch that brings a volume to the phase of a move. Pods go to the target from the start, but the volume belongs to
/// the source until the copy is complete.
pub(super) fn patch(volume: &VolumeDetails, state: &Move) -> Value {
    let (pods, owner) = match state.phase {
        Phase::Copying => (&state.to, &state.from),
        Phase::Copied | Phase::Moved => (&state.to, &state.to),
        Phase::Returning | Phase::Returned => (&state.from, &state.from),
    };
    let here = json!({"key": HOSTNAME, "operator": "In", "values": [pods.hostname]});
    json!({
        "metadata": {
            "resourceVersion": volume.metadata.resource_version,
            "annotations": {MOVE: json!(state).to_string(), NODE: owner.node},
        },
        "spec": {
            "local": {"path": pods.path},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [here]}]}},
        },
    })
}

/// The place of the copy that does not count, once that is decided.
pub(super) fn abandoned(state: &Move) -> &VolumePlace {
    if matches!(state.phase, Phase::Returning | Phase::Returned) { &state.to } else { &state.from }
}

/// What is left to do of a volume's move, and the commands for it.
pub(super) fn unfinished(volume: &VolumeDetails) -> Option<String> {
    let Ok(state) = move_of(volume).transpose()? else {
        return Some(format!(
            "The annotation {MOVE} of volume {} is damaged, or from a newer version.",
            volume.metadata.name
        ));
    };
    let (finish, cancel) = (command(volume, Some(&state.to.node)), command(volume, None));
    let (claim, other) = (volume.claim().1, &abandoned(&state).node);
    Some(match state.phase {
        Phase::Copying => format!(
            "The pods of claim {claim} wait for its move. To finish it, run {finish}, and to call it off, run {cancel}"
        ),
        Phase::Copied => format!(
            "Claim {claim} is copied, and can no longer stay on node {other}. To finish its move, run {finish}"
        ),
        Phase::Returning => format!("The pods of claim {claim} wait until you run {cancel}"),
        Phase::Moved => {
            format!("Node {other} still has an unused copy of claim {claim}. To remove it, run {finish}")
        }
        Phase::Returned => {
            format!("Node {other} may still have an unused copy of claim {claim}. To remove it, run {cancel}")
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_views::FromTree as _;

    fn volume(name: &str, claim: &str, phase: &str) -> VolumeDetails {
        VolumeDetails::from_tree(&json!({
            "metadata": {"name": name}, "status": {"phase": phase},
            "spec": {"claimRef": {"namespace": "n", "name": claim}, "local": {"path": format!("/a/{name}")}},
        }))
    }

    #[test]
    fn a_claim_names_its_present_volume() {
        let all = [
            volume("pvc-1", "c", "Released"),
            volume("pvc-2", "c", "Bound"),
            volume("pvc-3", "c", "Released"),
        ];
        let found =
            |namespace, wanted| find(&all, namespace, wanted).ok().map(|volume| &*volume.metadata.name);
        assert_eq!(
            [found("n", "c"), found("n", "pvc-1"), found("other", "c")],
            [Some("pvc-2"), Some("pvc-1"), None]
        );
    }

    #[test]
    fn a_move_begins_only_between_nodes_that_can_have_the_volume() {
        let node = |name: &str| {
            let state = json!({"path": format!("/{name}/"), "free": "1Gi"}).to_string();
            NodeDetails::from_tree(&json!({"metadata": {"name": name, "annotations": {STATE: state}}}))
        };
        let (bound, mut cordoned) = (volume("pvc-1", "c", "Bound"), node("b"));
        assert_eq!(places(&bound, &node("a"), &node("b")).unwrap().1.path, "/b/pvc-1");
        cordoned.spec.unschedulable = true;
        for (volume, source, target, expected) in [
            (&volume("pvc-1", "c", "Released"), node("a"), node("b"), "has no claim"),
            (&bound, node("c"), node("b"), "outside of"),
            (&bound, node("a"), cordoned, "uncordon b"),
            (
                &bound,
                node("a"),
                NodeDetails::from_tree(&json!({"metadata": {"name": "b"}})),
                "offers no local volumes",
            ),
        ] {
            let error = places(volume, &source, &target).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn only_pods_that_return_are_evicted() {
        let mut pod = PodDetails::from_tree(&json!({
            "metadata": {"name": "p", "ownerReferences": [{"controller": true}]},
            "spec": {"nodeName": "a", "volumes": [
                {"persistentVolumeClaim": {"claimName": "c"}}, {"persistentVolumeClaim": {"claimName": "d"}},
                {"name": "e", "ephemeral": {}},
            ]},
        }));
        let [own, second, ephemeral] = ["c", "d", "p-e"].map(|claim| volume("pvc-1", claim, "Bound"));
        assert!(needs(&pod, &own, "a") && !needs(&pod, &own, "b"));
        assert!(!needs(&pod, &volume("pvc-1", "c", "Released"), "a"), "the name is another claim's by now");
        let refusal =
            |pod: &PodDetails, volume, staying| check_pod(pod, volume, &[staying]).unwrap_err().to_string();
        check_pod(&pod, &own, &[&ephemeral]).unwrap();
        assert!(refusal(&pod, &own, &second).contains("name both"));
        assert!(refusal(&pod, &ephemeral, &ephemeral).contains("cannot move"));
        pod.metadata.owner_references = [].into();
        assert!(refusal(&pod, &own, &ephemeral).contains("no controller"));
    }
}
