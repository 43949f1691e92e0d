//! Which volume and pods a move concerns, whether it may begin, and what it writes to the PersistentVolume.

use super::{claim_of, command, name};
use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Value, json};
use skep_object::json::{annotation, list, text};
use skep_object::local_moves::{MOVE, Move, Phase, VolumePlace};
use skep_object::local_volumes::{LocalVolumes, NODE};
use skep_object::well_known::HOSTNAME;

const HOST: &str = "/spec/nodeAffinity/required/nodeSelectorTerms/0/matchExpressions/0/values/0";

fn is_bound(volume: &Value) -> bool {
    text(volume, "/status/phase") == "Bound"
}

/// The volume with this name, or that of the claim with this name.
pub(super) fn find<'a>(volumes: &'a [Value], namespace: &str, wanted: &str) -> Result<&'a Value> {
    let is_wanted = |volume: &&Value| name(volume) == wanted || claim_of(volume) == (namespace, wanted);
    volumes.iter().filter(is_wanted).max_by_key(|volume| is_bound(volume)).with_context(|| {
        format!(
            "no claim {wanted} in namespace {namespace} has a local volume; see `kubectl skep volume list`"
        )
    })
}

/// Where a node would have a volume.
fn place(volume: &Value, node: &Value) -> Result<VolumePlace> {
    let directory = LocalVolumes::read(node).with_context(|| {
        format!(
            "node {} offers no local volumes: set its local-volumes-dir, or see its agent's log",
            name(node)
        )
    })?;
    Ok(VolumePlace {
        node: name(node).to_owned(),
        hostname: node["metadata"]["labels"][HOSTNAME].as_str().unwrap_or(name(node)).to_owned(),
        path: format!("{}/{}", directory.path.trim_end_matches('/'), name(volume)),
    })
}

/// The two places of a new move between these nodes.
pub(super) fn places(volume: &Value, source: &Value, target: &Value) -> Result<(VolumePlace, VolumePlace)> {
    let is_kept = is_bound(volume) && text(volume, "/metadata/deletionTimestamp").is_empty();
    ensure!(
        is_kept,
        "volume {} has no claim, or is being deleted: only volumes of claims can move",
        name(volume)
    );
    let (from, path) = (place(volume, source)?, text(volume, "/spec/local/path"));
    ensure!(
        from.path == path,
        "the volume is at {path}, outside of the local-volumes-dir of node {}: set that to its former value for the move",
        from.node
    );
    ensure!(
        target["spec"]["unschedulable"] != true,
        "node {0} takes no pods: run `kubectl uncordon {0}`",
        name(target)
    );
    Ok((VolumePlace { hostname: text(volume, HOST).to_owned(), ..from }, place(volume, target)?))
}

/// The names of the claims of a pod, and whether each ends with the pod.
fn claims(pod: &Value) -> impl Iterator<Item = (String, bool)> {
    list(pod, "/spec/volumes").iter().filter_map(|volume| match volume["persistentVolumeClaim"]["claimName"]
        .as_str()
    {
        Some(claim) => Some((claim.to_owned(), false)),
        None => volume["ephemeral"]
            .is_object()
            .then(|| (format!("{}-{}", name(pod), text(volume, "/name")), true)),
    })
}

/// Whether a pod on this node has the volume, or waits for it.
pub(super) fn needs(pod: &Value, volume: &Value, node: &str) -> bool {
    is_bound(volume)
        && text(pod, "/spec/nodeName") == node
        && !matches!(text(pod, "/status/phase"), "Succeeded" | "Failed")
        && claims(pod).any(|(claim, _)| claim == claim_of(volume).1)
}

/// Whether a controller replaces the pod when it is deleted.
pub(super) fn is_replaced(pod: &Value) -> bool {
    list(pod, "/metadata/ownerReferences").iter().any(|owner| owner["controller"] == true)
}

/// Fails if a pod with the volume would not return on another node. `staying` are the local volumes that do not go there.
pub(super) fn check_pod(pod: &Value, volume: &Value, staying: &[&Value]) -> Result<()> {
    let ((namespace, own), pod_name) = (claim_of(volume), name(pod));
    ensure!(
        is_replaced(pod),
        "no controller would replace pod {pod_name}: delete it first, and create it again later"
    );
    for (claim, is_ephemeral) in claims(pod) {
        let stays = staying.iter().any(|other| is_bound(other) && claim_of(other) == (namespace, &claim));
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
pub(super) fn patch(volume: &Value, state: &Move) -> Value {
    let (pods, owner) = match state.phase {
        Phase::Copying => (&state.to, &state.from),
        Phase::Copied | Phase::Moved => (&state.to, &state.to),
        Phase::Returning | Phase::Returned => (&state.from, &state.from),
    };
    let here = json!({"key": HOSTNAME, "operator": "In", "values": [pods.hostname]});
    json!({
        "metadata": {
            "resourceVersion": volume["metadata"]["resourceVersion"],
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
pub(super) fn unfinished(volume: &Value) -> Option<String> {
    annotation(volume, MOVE)?;
    let Ok(Some(state)) = Move::read(volume) else {
        return Some(format!(
            "The annotation {MOVE} of volume {} is damaged, or from a newer version.",
            name(volume)
        ));
    };
    let (finish, cancel) = (command(volume, Some(&state.to.node)), command(volume, None));
    let (claim, other) = (claim_of(volume).1, &abandoned(&state).node);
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
    use skep_object::local_volumes::STATE;

    fn volume(name: &str, claim: &str, phase: &str) -> Value {
        json!({
            "metadata": {"name": name}, "status": {"phase": phase},
            "spec": {"claimRef": {"namespace": "n", "name": claim}, "local": {"path": format!("/a/{name}")}},
        })
    }

    #[test]
    fn a_claim_names_its_present_volume() {
        let all = [
            volume("pvc-1", "c", "Released"),
            volume("pvc-2", "c", "Bound"),
            volume("pvc-3", "c", "Released"),
        ];
        let found = |namespace, wanted| find(&all, namespace, wanted).ok().map(name);
        assert_eq!(
            [found("n", "c"), found("n", "pvc-1"), found("other", "c")],
            [Some("pvc-2"), Some("pvc-1"), None]
        );
    }

    #[test]
    fn a_move_begins_only_between_nodes_that_can_have_the_volume() {
        let node = |name: &str| {
            let state = json!({"path": format!("/{name}/"), "free": "1Gi"}).to_string();
            json!({"metadata": {"name": name, "annotations": {STATE: state}}})
        };
        let (bound, mut cordoned) = (volume("pvc-1", "c", "Bound"), node("b"));
        assert_eq!(places(&bound, &node("a"), &node("b")).unwrap().1.path, "/b/pvc-1");
        cordoned["spec"] = json!({"unschedulable": true});
        for (volume, source, target, expected) in [
            (&volume("pvc-1", "c", "Released"), node("a"), node("b"), "has no claim"),
            (&bound, node("c"), node("b"), "outside of"),
            (&bound, node("a"), cordoned, "uncordon b"),
            (&bound, node("a"), json!({"metadata": {"name": "b"}}), "offers no local volumes"),
        ] {
            let error = places(volume, &source, &target).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn only_pods_that_return_are_evicted() {
        let mut pod = json!({
            "metadata": {"name": "p", "ownerReferences": [{"controller": true}]},
            "spec": {"nodeName": "a", "volumes": [
                {"persistentVolumeClaim": {"claimName": "c"}}, {"persistentVolumeClaim": {"claimName": "d"}},
                {"name": "e", "ephemeral": {}},
            ]},
        });
        let [own, second, ephemeral] = ["c", "d", "p-e"].map(|claim| volume("pvc-1", claim, "Bound"));
        assert!(needs(&pod, &own, "a") && !needs(&pod, &own, "b"));
        assert!(!needs(&pod, &volume("pvc-1", "c", "Released"), "a"), "the name is another claim's by now");
        let refusal =
            |pod: &Value, volume, staying| check_pod(pod, volume, &[staying]).unwrap_err().to_string();
        check_pod(&pod, &own, &[&ephemeral]).unwrap();
        assert!(refusal(&pod, &own, &second).contains("name both"));
        assert!(refusal(&pod, &ephemeral, &ephemeral).contains("cannot move"));
        pod["metadata"]["ownerReferences"] = json!([]);
        assert!(refusal(&pod, &own, &ephemeral).contains("no controller"));
    }
}
