//! Which objects are brought back, in which order, and in which form; pure.
//!
//! The API gives each object a new UID. An owner that is created first would make its dependents anew, such as empty claims or new
//! passwords. So dependents come first and have no owners, which keeps the garbage collector away, until their owners exist.

use super::item::{CLAIMS, DEFINITIONS, Item, NAMESPACES, VOLUMES};
use serde_json::{Value, json};
use skep_object::Status;
use skep_object::json::{is_deleting, list, text};
use skep_object::well_known::{
    BIND_COMPLETED, BOUND_BY_CONTROLLER, ENDPOINTS_MANAGED_BY, PROVISIONED_BY, SELECTED_NODE,
    SLICE_MANAGED_BY,
};
use skep_object::{local_volumes, token_secret};
use skep_views::pod::PodSpec;
use skep_views::{
    FieldManagers, FromTree, Header, Job, PersistentVolumeClaim, Pod, Secret, Service, Text, VolumeDetails,
    VolumePhase, views,
};
use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};

/// Marks an object whose owners are still to be set, so that a repeated command completes an interrupted one.
pub(super) const AWAITS_OWNERS: &str = "skep.dev/awaits-owners";
/// Longest chain of owners that decides the order. Owners may form a cycle.
const MOST_OWNERS: usize = 10;

views! {
    struct StatefulSet {
        claim_templates: Box<[Header]> = "spec" / "volumeClaimTemplates",
    }

    /// A Job.
    struct Selecting {
        is_manual: bool = "spec" / "manualSelector",
    }
}

/// The steps of the order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Step {
    Definitions,
    Namespace,
    /// A token's Secret is deleted if its account is missing.
    Accounts,
    Data,
    /// A LimitRange must not refuse a claim that is older than it.
    Limits,
    Custom,
    Workloads,
    /// A new quota refuses everything until its usage is counted.
    Quotas,
}

/// The objects to bring back, in order.
#[derive(Debug)]
pub(super) struct Plan<'a> {
    pub(super) items: Vec<(Step, &'a Item)>,
    /// Jobs and pods that are left out because they would run again.
    pub(super) finished: Vec<&'a Item>,
}

/// The spec of the pods that an object makes.
fn pod_spec(item: &Item) -> Option<&Value> {
    item.object.pointer(match item.kind() {
        ("core", "pods") => "/spec",
        ("batch", "cronjobs") => "/spec/jobTemplate/spec/template/spec",
        _ => "/spec/template/spec",
    })
}

/// Whether the pods of an object mount a claim.
fn uses(item: &Item, claim: &Item) -> bool {
    let mounts =
        |spec: PodSpec| spec.volumes.iter().any(|volume| volume.claim_name.as_deref() == Some(claim.name()));
    let is_of_template = |template: &Header| {
        let start = format!("{}-{}-", template.metadata.name, item.name());
        claim.name().strip_prefix(&start).is_some_and(|ordinal| ordinal.parse::<u32>().is_ok())
    };
    claim.kind() == CLAIMS
        && (pod_spec(item).map(PodSpec::from_tree).is_some_and(mounts)
            || item.view::<StatefulSet>().claim_templates.iter().any(is_of_template))
}

/// Whether the cluster makes an object anew, or has no use for it.
fn is_made_anew(item: &Item) -> bool {
    let labels = &item.header.metadata.labels;
    item.is_deleting()
        || item.controller().is_some_and(|owner| owner.kind == "Pod")
        || match item.kind() {
            ("core", "events") | ("certificates.k8s.io", "podcertificaterequests") => true,
            ("core", "pods") => item.controller().is_some(),
            ("core", "configmaps") => item.name() == "kube-root-ca.crt",
            ("core", "endpoints") => labels.get(ENDPOINTS_MANAGED_BY).is_some(),
            ("discovery.k8s.io", "endpointslices") => {
                labels.get(SLICE_MANAGED_BY).is_some_and(|manager| manager.ends_with("-controller.k8s.io"))
            }
            _ => false,
        }
}

fn has_finished(item: &Item) -> bool {
    match item.kind() {
        ("core", "pods") => item.view::<Pod>().is_finished(),
        ("batch", "jobs") => item.view::<Job>().finished().is_some(),
        _ => false,
    }
}

/// Whether an object is one of the versions or runs of its controller, which knows better than a snapshot which ones it needs.
pub(super) fn is_history(item: &Item) -> bool {
    matches!(item.kind(), ("apps", "replicasets" | "controllerrevisions") | ("batch", "jobs"))
}

/// Whether an object is a claim that was bound. One that only names a volume has no right to it.
pub(super) fn had_volume(item: &Item) -> bool {
    item.kind() == CLAIMS
        && matches!(item.view::<PersistentVolumeClaim>().status.phase, VolumePhase::Bound | VolumePhase::Lost)
}

/// The name of a claim's volume; empty if it has none.
pub(super) fn volume_name(claim: &Item) -> Text {
    claim.view::<PersistentVolumeClaim>().spec.volume_name
}

fn is_token(item: &Item) -> bool {
    item.kind() == ("core", "secrets") && item.view::<Secret>().kind == token_secret::TYPE
}

/// Whether `--overwrite` replaces an object.
pub(super) fn is_replaceable(item: &Item, root: &Item) -> bool {
    let is_asked_for = item.uid() == root.uid()
        || root.kind() == NAMESPACES && item.kind() != DEFINITIONS && !is_history(item);
    // The token of a Secret would be revoked.
    is_asked_for
        && !is_token(item)
        && !matches!(item.kind(), CLAIMS | VOLUMES | ("core", "pods") | ("batch", "jobs"))
}

/// `first`, and each of `all` that is `related` to one that was found.
fn closure<'a>(first: &'a Item, all: &[&'a Item], related: impl Fn(&Item, &Item) -> bool) -> Vec<&'a Item> {
    let (mut found, mut known, mut next) = (vec![first], HashSet::from([first.uid()]), 0);
    while let Some(&one) = found.get(next) {
        found.extend(all.iter().copied().filter(|other| related(one, other) && known.insert(other.uid())));
        next += 1;
    }
    found
}

impl<'a> Plan<'a> {
    /// The plan for a namespace with its objects, or for another object with its dependents and claims.
    pub(super) fn new(root: &'a Item, all: &'a [Item]) -> Plan<'a> {
        let namespace = if root.kind() == NAMESPACES { root.name() } else { root.namespace() };
        let beside: Vec<_> =
            all.iter().filter(|item| item.namespace() == namespace && !is_made_anew(item)).collect();
        let chosen = match root.kind() {
            NAMESPACES => [&[root], &beside[..]].concat(),
            _ => closure(root, &beside, |one, other| other.is_owned_by(one) || uses(one, other)),
        };
        let (finished, mut chosen): (Vec<_>, Vec<_>) =
            chosen.into_iter().partition(|item| has_finished(item) && item.uid() != root.uid());
        let definitions: Vec<_> = all
            .iter()
            .filter(|one| one.kind() == DEFINITIONS && chosen.iter().any(|item| one.defines(item)))
            .collect();
        chosen.extend(&definitions);
        let step = |item: &Item| match item.kind() {
            DEFINITIONS => Step::Definitions,
            NAMESPACES => Step::Namespace,
            ("core", "serviceaccounts") => Step::Accounts,
            ("core", "limitranges") => Step::Limits,
            ("core", "resourcequotas") => Step::Quotas,
            ("core", "pods" | "replicationcontrollers") | ("apps" | "batch", _) => Step::Workloads,
            _ if definitions.iter().any(|one| one.defines(item)) => Step::Custom,
            _ => Step::Data,
        };
        let by_uid: HashMap<_, _> = chosen.iter().map(|item| (item.uid(), *item)).collect();
        let owner = |item: &&'a Item| item.owners().iter().find_map(|owner| by_uid.get(&*owner.uid).copied());
        let mut items: Vec<_> = chosen.iter().map(|item| (step(item), *item)).collect();
        items.sort_by_cached_key(|(step, item)| {
            (*step, Reverse(std::iter::successors(Some(*item), owner).take(MOST_OWNERS).count()))
        });
        Plan { items, finished }
    }

    /// The objects that must not be created while `failed` is missing: they would get an empty volume or a new Secret in its place, or
    /// run without their network policy.
    pub(super) fn held_by(&self, failed: &'a Item) -> Vec<&'a Item> {
        let all: Vec<_> = self.items.iter().map(|(_, item)| *item).collect();
        let mut held = match failed.kind() {
            NAMESPACES => all,
            ("networking.k8s.io", "networkpolicies") => {
                all.into_iter().filter(|item| pod_spec(item).is_some()).collect()
            }
            CLAIMS | ("core", "secrets") => {
                closure(failed, &all, |one, other| one.is_owned_by(other) || uses(other, one))
            }
            _ => Vec::new(),
        };
        held.retain(|item| item.uid() != failed.uid());
        held
    }
}

/// Removes fields of the map at a path.
pub(super) fn remove(object: &mut Value, path: &str, fields: &[&str]) {
    if let Some(map) = object.pointer_mut(path).and_then(Value::as_object_mut) {
        map.retain(|field, _| !fields.contains(&field.as_str()));
    }
}

/// The body that creates an object, and what the user has to know about it.
pub(super) fn body(item: &Item) -> (Value, Option<String>) {
    let (mut object, mut note) = (item.object.clone(), None);
    let of_server = [
        "uid",
        "creationTimestamp",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
        "generation",
        "ownerReferences",
    ];
    remove(&mut object, "/metadata", &of_server);
    if !item.owners().is_empty() {
        object["metadata"]["annotations"][AWAITS_OWNERS] = "true".into();
    }
    match item.kind() {
        CLAIMS => remove(
            &mut object,
            "/metadata/annotations",
            &[BIND_COMPLETED, BOUND_BY_CONTROLLER, SELECTED_NODE],
        ),
        VOLUMES => remove(&mut object, "/spec/claimRef", &["uid", "resourceVersion"]),
        ("core", "pods") => {
            remove(&mut object, "/spec", &["ephemeralContainers"]);
            // A node that the scheduler has chosen belongs to no manager.
            if item.view::<FieldManagers>().of_field(&["f:spec", "f:nodeName"]).next().is_none() {
                remove(&mut object, "/spec", &["nodeName"]);
            }
        }
        ("batch", "jobs") => {
            if !item.view::<Selecting>().is_manual {
                remove(&mut object, "/spec", &["selector"]);
                for labels in ["/metadata/labels", "/spec/template/metadata/labels"] {
                    remove(&mut object, labels, &["controller-uid", "batch.kubernetes.io/controller-uid"]);
                }
            }
            note = Some("starts from the beginning".to_owned());
        }
        _ if is_token(item) => {
            remove(&mut object, "/data", &["token", "ca.crt"]);
            remove(&mut object, "/metadata/annotations", &["kubernetes.io/service-account.uid"]);
            note = Some("gets a new token: replace the copies outside the cluster".to_owned());
        }
        ("core", "services") => {
            let Service { ingress, .. } = item.view();
            let address = ingress.first().map(|first| &first.ip).filter(|ip| !ip.is_empty());
            note =
                address.map(|address| format!("had the external address {address}, and may get another one"));
        }
        _ => {}
    }
    (object, note)
}

/// Removes from a Service the addresses or ports that the server could not allocate, by its `refusal`, and returns them.
pub(super) fn without_taken(service: &mut Value, refusal: &Status) -> Vec<String> {
    let is_refused = |field: &str| {
        refusal.details.iter().flat_map(|details| &details.causes).any(|cause| cause.field == field)
    };
    let mut taken = Vec::new();
    if is_refused("spec.clusterIPs") && service["spec"]["clusterIP"].is_string() {
        taken.push(format!("address {}", text(service, "/spec/clusterIP")));
        remove(service, "/spec", &["clusterIP", "clusterIPs"]);
    }
    let ports = (0..list(service, "/spec/ports").len())
        .map(|at| (format!("/spec/ports/{at}"), format!("spec.ports[{at}]"), "nodePort"));
    for (path, parent, field) in ports.chain([("/spec".to_owned(), "spec".to_owned(), "healthCheckNodePort")])
    {
        let Some(port) = service.pointer(&path).and_then(|at| at[field].as_u64()) else { continue };
        if is_refused(&format!("{parent}.{field}")) {
            taken.push(format!("node port {port}"));
            remove(service, &path, &[field]);
        }
    }
    taken
}

/// The patch that reserves a claim's former volume for it, or why its data is not available. `volume` is that in the cluster, and
/// `former` that in the snapshot. Without a UID in its reference, a volume does not expire.
pub(super) fn reservation(
    claim: &Item,
    volume: Option<&Value>,
    former: Option<&Item>,
) -> Result<Value, String> {
    let name = volume_name(claim);
    let Some(volume) = volume.filter(|volume| !is_deleting(volume)).map(VolumeDetails::from_tree) else {
        return Err(match former.filter(|former| keeps_data(&former.view())) {
            Some(_) => format!(
                "its volume was deleted, but the storage may still have the data: bring back pv/{name} first"
            ),
            None => format!("its data is gone, since the volume {name} was deleted"),
        });
    };
    let (namespace, holder) = volume.claim();
    if !holder.is_empty() && (namespace, holder) != (claim.namespace(), claim.name()) {
        return Err(format!("its volume {name} was given to the claim {namespace}/{holder}"));
    }
    let is_local = volume.metadata.annotations.get(PROVISIONED_BY) == Some(local_volumes::PROVISIONER);
    if !is_local && !keeps_data(&volume) && volume.has_claim_uid() {
        return Err(format!("the provisioner is deleting its volume {name}"));
    }
    let reference = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": claim.namespace(), "name": claim.name(),
        "uid": null, "resourceVersion": null,
    });
    Ok(
        json!({"metadata": {"resourceVersion": volume.metadata.resource_version}, "spec": {"claimRef": reference}}),
    )
}

/// The kept volumes of later claims with the name of `claim`, and until when they are kept.
pub(super) fn later_volumes<'a>(
    claim: &'a Item,
    volumes: &'a [VolumeDetails],
) -> impl Iterator<Item = (&'a str, &'a str)> {
    let own = volume_name(claim);
    let is_later = move |volume: &&VolumeDetails| {
        volume.claim() == (claim.namespace(), claim.name())
            && volume.metadata.name != own
            && volume.metadata.creation_timestamp >= claim.header.metadata.creation_timestamp
    };
    let kept = |VolumeDetails { metadata, .. }: &'a VolumeDetails| {
        Some((&*metadata.name, metadata.annotations.get(local_volumes::KEPT_UNTIL)?))
    };
    volumes.iter().filter(is_later).filter_map(kept)
}

/// Whether an object is in the cluster as it was, apart from what the cluster writes itself.
pub(super) fn has_same_content(former: &Item, live: &Value) -> bool {
    let content = |object: &Value| {
        let mut content = object.clone();
        remove(&mut content, "/metadata/annotations", &["deployment.kubernetes.io/revision"]);
        let own = ["labels", "annotations"]
            .map(|key| content["metadata"][key].as_object().cloned().unwrap_or_default());
        remove(&mut content, "", &["apiVersion", "kind", "metadata", "status"]);
        (own, content)
    };
    content(&former.object) == content(live)
}

/// Whether the data of a volume outlasts its claim.
pub(super) fn keeps_data(volume: &VolumeDetails) -> bool {
    volume.spec.reclaim_policy == "Retain"
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_testing::Random;

    fn item(kind: &str, name: &str, owner: Option<&str>, spec: Value) -> Item {
        let (group, plural) = kind.split_once('/').unwrap();
        let owners = Vec::from_iter(owner.map(|uid| json!({"uid": uid, "controller": true})));
        let namespace = if [NAMESPACES, DEFINITIONS].contains(&(group, plural)) { "" } else { "shop" };
        let metadata = json!({"name": name, "uid": name, "namespace": namespace, "ownerReferences": owners});
        Item::new((group, plural), json!({"metadata": metadata, "spec": spec}))
    }

    #[test]
    fn newer_data_of_a_claim_with_the_same_name_is_found() {
        let mut claim = item("core/persistentvolumeclaims", "data", None, json!({"volumeName": "own"}));
        claim.header.metadata.creation_timestamp = "2027-01-02T00:00:00Z".parse().ok();
        let volume = |(name, holder, day): (&str, &str, u8)| {
            let (created, annotations) =
                (format!("2027-01-0{day}T00:00:00Z"), json!({local_volumes::KEPT_UNTIL: "end"}));
            let metadata = json!({"name": name, "creationTimestamp": created, "annotations": annotations});
            json!({"metadata": metadata, "spec": {"claimRef": {"namespace": "shop", "name": holder}}})
        };
        let all = [("older", "data", 1), ("own", "data", 2), ("newer", "data", 3), ("other", "logs", 3)]
            .map(|one| VolumeDetails::from_tree(&volume(one)));
        assert_eq!(Vec::from_iter(later_volumes(&claim, &all)), [("newer", "end")]);
    }

    #[test]
    fn only_what_users_write_makes_an_object_differ() {
        let former = item("apps/statefulsets", "db", None, json!({"replicas": 1}));
        let is_same = |pointer: [&str; 2], value: Value| {
            let mut live = former.object.clone();
            live[pointer[0]][pointer[1]] = value;
            has_same_content(&former, &live)
        };
        assert!(is_same(["metadata", "uid"], json!("new")) && is_same(["status", "replicas"], json!(1)));
        assert!(
            !is_same(["spec", "replicas"], json!(2)) && !is_same(["metadata", "labels"], json!({"a": "b"}))
        );
    }

    #[test]
    fn data_comes_before_what_would_make_it_anew_and_holds_that_back() {
        let definition = json!({"group": "example.org", "names": {"plural": "databases"}});
        let mounts =
            json!({"template": {"spec": {"volumes": [{"persistentVolumeClaim": {"claimName": "files"}}]}}});
        let all = [
            item("core/namespaces", "shop", None, json!({})),
            item("apiextensions.k8s.io/customresourcedefinitions", "databases.example.org", None, definition),
            item("example.org/databases", "orders", None, json!({})),
            item(
                "apps/statefulsets",
                "db",
                Some("orders"),
                json!({"volumeClaimTemplates": [{"metadata": {"name": "data"}}]}),
            ),
            item("core/persistentvolumeclaims", "data-db-0", None, json!({})),
            item("core/persistentvolumeclaims", "data-db-2-0", None, json!({})),
            item("core/persistentvolumeclaims", "files", None, json!({})),
            item("core/secrets", "password", Some("orders"), json!({})),
            item("core/pods", "db-0", Some("db"), json!({})),
            item("apps/deployments", "web", None, mounts.clone()),
            item("apps/replicasets", "web-1", Some("web"), mounts),
            item("core/configmaps", "cycle", Some("cycle"), json!({})),
        ];
        let sorted = |items: Vec<&Item>| {
            let mut names: Vec<_> = items.iter().map(|item| item.name()).collect();
            names.sort_unstable();
            names.join(" ")
        };
        let mut random = Random::new(1);
        for _ in 0..20 {
            let mut shuffled = all.to_vec();
            shuffled.sort_by_cached_key(|_| random.bytes(4));
            let plan = Plan::new(&all[0], &shuffled);
            let at = |name: &str| plan.items.iter().position(|(_, item)| item.name() == name);
            for order in
                ["databases.example.org shop password orders", "data-db-0 orders db", "files web-1 web"]
            {
                assert!(order.split(' ').map(|name| at(name).unwrap()).is_sorted(), "{order}: {plan:?}");
            }
            assert_eq!((at("db-0"), plan.items.len()), (None, all.len() - 1));
            let held = [4, 5, 6, 7].map(|failed| sorted(plan.held_by(&all[failed])));
            assert_eq!(held, ["db orders", "", "web web-1", "orders"]);
        }
        let alone =
            |root: usize| sorted(Plan::new(&all[root], &all).items.iter().map(|(_, item)| *item).collect());
        assert_eq!(
            [2, 9, 11].map(alone),
            ["data-db-0 databases.example.org db orders password", "files web web-1", "cycle"]
        );
    }

    #[test]
    fn a_claim_gets_no_volume_of_another_one_and_none_that_is_being_deleted() {
        let claim = item("core/persistentvolumeclaims", "data", None, json!({"volumeName": "disk"}));
        let volume = |holder: &str, provisioner: &str| {
            let reference = json!({"namespace": "shop", "name": holder, "uid": "old"});
            json!({"metadata": {"annotations": {PROVISIONED_BY: provisioner}}, "spec": {"claimRef": reference}})
        };
        let mut own = volume("data", local_volumes::PROVISIONER);
        assert_eq!(
            reservation(&claim, Some(&own), None).unwrap()["spec"]["claimRef"].get("uid"),
            Some(&Value::Null)
        );
        own["metadata"]["deletionTimestamp"] = "now".into();
        let others = [
            (volume("other", local_volumes::PROVISIONER), "shop/other"),
            (volume("data", "csi"), "is deleting"),
            (own, "is gone"),
        ];
        for (volume, why) in others {
            assert!(reservation(&claim, Some(&volume), None).unwrap_err().contains(why), "{volume}");
        }
    }
}
