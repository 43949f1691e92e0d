use super::*;
use crate::testing::{Api, object_of};
use plan::{Detachment, UNMOUNT_TIMEOUT};
use skep_client::Reference;
use skep_views::collections::PODS;
use std::collections::BTreeSet;

fn volume(name: &str, modes: &[&str]) -> Value {
    json!({"metadata": {"name": name}, "spec": {"accessModes": modes, "claimRef": {"uid": "c", "namespace": "d", "name": "c"},
        "csi": {"driver": "d.example.com", "volumeHandle": name}}})
}

fn node(in_use: &[&str], ready: &str, taints: Value) -> Value {
    json!({"metadata": {"name": "n1", "annotations": {skep_object::well_known::CONTROLLER_MANAGED_ATTACH: "true"}}, "spec": {"taints": taints},
        "status": {"volumesInUse": in_use, "conditions": [{"type": "Ready", "status": ready}]}})
}

fn read(node: Value) -> Node {
    read_node("n1", Some(&Arc::new(Object::from_value(node, 1, &[]).unwrap())))
}

/// The volume `v`, which pods on the node need.
fn wanted() -> (Volume, BTreeMap<String, VolumeUse>) {
    let volume = Volume::read(&object_of(&volume("v", &["ReadWriteOnce"]))).unwrap();
    let wanted = VolumeUse { volume: volume.clone(), pods: Vec::new() };
    (volume.clone(), [(volume.attachment("n1"), wanted)].into())
}

/// The volume `v`, attached to the node and not needed for some time.
fn attached(volume: &Volume, unused: Duration) -> BTreeMap<String, (Attachment, Duration)> {
    let attachment =
        Attachment { node: "n1".into(), volume: "v".into(), attached: true, ..Attachment::default() };
    [(volume.attachment("n1"), (attachment, unused))].into()
}

#[test]
fn a_volume_is_detached_once_its_node_does_not_use_it() {
    let (volume, _) = wanted();
    let name = volume.unique_name();
    let (soon, late) = (Duration::from_secs(1), UNMOUNT_TIMEOUT + Duration::from_secs(1));
    let gone = Node { name: "n1".into(), ..Node::default() };
    let out_of_service = json!([{"key": OUT_OF_SERVICE}]);
    for (case, node, unused, expected) in [
        ("unmounted", read(node(&[], "True", json!([]))), soon, Some(true)),
        ("unmounted after a long time", read(node(&[], "True", json!([]))), late, Some(true)),
        ("mounted", read(node(&[&name], "True", json!([]))), soon, None),
        ("mounted for long", read(node(&[&name], "True", json!([]))), late, None),
        ("mounted on a lost node", read(node(&[&name], "Unknown", json!([]))), soon, None),
        ("mounted for long on a lost node", read(node(&[&name], "Unknown", json!([]))), late, Some(false)),
        (
            "mounted on a node out of service",
            read(node(&[&name], "Unknown", out_of_service)),
            soon,
            Some(false),
        ),
        ("on a deleted node", gone.clone(), soon, None),
        ("for long on a deleted node", gone, late, Some(false)),
    ] {
        let plan = plan(&node, &BTreeMap::new(), &attached(&volume, unused), |_| BTreeSet::new());
        let detach = expected.map(|verify| Detachment { name: volume.attachment("n1"), verify });
        assert_eq!(plan.detach, detach.into_iter().collect::<Vec<_>>(), "{case}");
        assert_eq!(plan.again.is_some(), expected.is_none() && unused == soon, "{case}");
    }
}

#[test]
fn a_node_learns_that_a_volume_is_detached_before_it_is() {
    let (volume, wanted) = wanted();
    let mut node = read(node(&[], "True", json!([])));
    let present = attached(&volume, Duration::ZERO);
    let needed = plan(&node, &wanted, &present, |_| BTreeSet::new());
    assert_eq!(needed.attached, [json!({"name": volume.unique_name(), "devicePath": ""})]);
    assert!(needed.attach.is_empty() && needed.detach.is_empty());
    let other = json!({"name": "example.com/other", "devicePath": "/dev/x"});
    node.attached = [needed.attached, vec![other.clone()]].concat();
    let unused = plan(&node, &BTreeMap::new(), &present, |_| BTreeSet::new());
    assert_eq!((unused.attached, unused.detach.len()), (vec![other], 1));
}

#[test]
fn only_shared_volumes_are_attached_to_several_nodes() {
    let (volume, mut wanted) = wanted();
    let node = read(node(&[], "True", json!([])));
    let elsewhere = |_: &str| BTreeSet::from(["n2".to_owned()]);
    let exclusive = plan(&node, &wanted, &BTreeMap::new(), elsewhere);
    assert!(exclusive.attach.is_empty());
    assert_eq!(exclusive.blocked, [(volume.attachment("n1"), elsewhere(""))]);
    wanted.values_mut().for_each(|wanted| wanted.volume.shared = true);
    let shared = plan(&node, &wanted, &BTreeMap::new(), elsewhere);
    assert_eq!((shared.attach, shared.blocked), (vec![volume.attachment("n1")], Vec::new()));
}

#[test]
fn multi_attach_errors_name_only_pods_of_the_same_namespace() {
    let pod = |namespace: &str, name: &str| Reference {
        namespace: namespace.into(),
        name: name.into(),
        ..Reference::default()
    };
    let message = |users: &[Reference]| multi_attach_error("v", &pod("d", "p"), users);
    assert_eq!(
        message(&[pod("d", "a"), pod("d", "b"), pod("e", "c")]),
        "Multi-Attach error for volume \"v\" Volume is already used by pod(s) a, b and 1 pod(s) in different namespaces"
    );
    assert_eq!(
        message(&[]),
        "Multi-Attach error for volume \"v\" Volume is already exclusively attached to one node and can't be attached to another"
    );
}

async fn controller(api: &Arc<Api>) -> Controller {
    let all = |collection| Informer::all(api.clone(), collection);
    let volumes = all(PERSISTENT_VOLUMES);
    let controller = Controller {
        pods: all(PODS),
        nodes: all(NODES),
        claims: all(PERSISTENT_VOLUME_CLAIMS),
        volume_names: Index::follow(&volumes, VolumeNames::default(), VolumeNames::apply),
        volumes,
        drivers: all(CSI_DRIVERS),
        attachments: all(VOLUME_ATTACHMENTS),
        events: Recorder::start(api.clone(), NAME, ""),
        state: Mutex::default(),
        queue: Queue::default(),
        client: api.clone(),
    };
    let Controller { pods, nodes, claims, volumes, drivers, attachments, .. } = &controller;
    for informer in [pods, nodes, claims, volumes, drivers, attachments] {
        informer.synced().await;
    }
    controller
}

/// Writes a pod on the node `n1` that needs the volume `v`.
fn put_pod(api: &Api) -> Arc<Object> {
    api.put("nodes", node(&[], "True", json!([])));
    api.put("persistentvolumes", volume("v", &["ReadWriteOnce"]));
    api.put(
        "persistentvolumeclaims",
        json!({"metadata": {"name": "c", "namespace": "d"}, "spec": {"volumeName": "v"}, "status": {"phase": "Bound"}}),
    );
    api.put(
        "pods",
        json!({"metadata": {"name": "p", "namespace": "d"}, "spec": {"nodeName": "n1",
            "volumes": [{"name": "a", "persistentVolumeClaim": {"claimName": "c"}}]}}),
    )
}

/// Waits until the informers have handled all changes.
async fn handle_changes(api: &Api, controller: &Controller) {
    for (informer, resource) in
        [(&controller.attachments, "volumeattachments"), (&controller.drivers, "csidrivers")]
    {
        while informer.reached() < api.last(resource) {
            tokio::task::yield_now().await;
        }
    }
}

/// Reconciles until all changes are handled, and no node is queued.
async fn reconcile_all(api: &Api, controller: &Controller) {
    loop {
        handle_changes(api, controller).await;
        if controller.queue.is_empty() {
            return;
        }
        let key = controller.queue.next().await;
        controller.reconcile(&key.name).await.unwrap();
        controller.queue.done(&key);
    }
}

fn change(old: Option<&Arc<Object>>, new: Option<&Arc<Object>>) -> Change {
    Change { old: old.cloned(), new: new.cloned() }
}

#[tokio::test]
async fn the_volume_of_a_pod_is_attached_and_detached() {
    let api = Api::start();
    let pod = put_pod(&api);
    let controller = controller(&api).await;
    controller.pod_changed(&change(None, Some(&pod)));
    controller.reconcile("n1").await.unwrap();
    let name = Volume::read(&object_of(&volume("v", &[]))).unwrap().attachment("n1");
    assert_eq!(api.names("volumeattachments"), [name.as_str()]);

    let target = VOLUME_ATTACHMENTS.object(name.as_str());
    let mut attachment = api.get(&target).await.unwrap().value();
    assert_eq!(
        attachment["spec"],
        json!({"attacher": "d.example.com", "nodeName": "n1", "source": {"persistentVolumeName": "v"}})
    );
    attachment["status"] = json!({"attached": true});
    let attachment = api.put("volumeattachments", attachment);
    controller.attachment_changed(&change(None, Some(&attachment)));
    controller.reconcile("n1").await.unwrap();
    let listed = api.get(&NODES.object("n1")).await.unwrap().value();
    assert_eq!(listed["status"]["volumesAttached"][0]["name"], "kubernetes.io/csi/d.example.com^v");

    // The volume of a running pod stays, whatever happens to its claim.
    let without_claim = Controller {
        claims: Informer::all(Api::start(), PERSISTENT_VOLUME_CLAIMS),
        ..self::controller(&api).await
    };
    without_claim.pod_changed(&change(None, Some(&pod)));
    without_claim.attachment_changed(&change(None, Some(&attachment)));
    without_claim.reconcile("n1").await.unwrap();
    assert_eq!(api.names("volumeattachments"), [name.as_str()]);

    controller.pod_changed(&change(Some(&pod), None));
    controller.reconcile("n1").await.unwrap();
    assert!(api.names("volumeattachments").is_empty());
}

#[tokio::test]
async fn a_volume_is_detached_when_its_driver_stops_attaching() {
    let api = Api::start();
    put_pod(&api);
    let mut mounting = node(&[], "True", json!([]));
    mounting["status"]["volumesInUse"] =
        json!([Volume::read(&object_of(&volume("v", &[]))).unwrap().unique_name()]);
    api.put("nodes", mounting);
    let controller = Arc::new(controller(&api).await);
    follow_changes(&controller);
    reconcile_all(&api, &controller).await;
    assert_eq!(api.names("volumeattachments").len(), 1);
    let mut driver = json!({"metadata": {"name": "d.example.com"}, "spec": {"attachRequired": false}});
    api.put("csidrivers", driver.clone());
    reconcile_all(&api, &controller).await;
    assert!(api.names("volumeattachments").is_empty());

    driver["metadata"]["labels"] = json!({"version": "2"});
    api.put("csidrivers", driver);
    handle_changes(&api, &controller).await;
    assert!(controller.queue.is_empty(), "other changes of the driver concern no node");
}

/// An attachment of the volume `v` to a node.
fn attachment_to(node: &str, attached: bool) -> Value {
    json!({"metadata": {"name": Volume::read(&object_of(&volume("v", &[]))).unwrap().attachment(node)},
        "spec": {"nodeName": node, "source": {"persistentVolumeName": "v"}}, "status": {"attached": attached}})
}

#[tokio::test]
async fn a_late_response_does_not_hide_that_a_volume_is_attached() {
    let api = Api::start();
    let controller = controller(&api).await;
    let created = api.put("volumeattachments", attachment_to("n1", false));
    let updated = api.put("volumeattachments", attachment_to("n1", true));
    while controller.attachments.reached() < updated.revision() {
        tokio::task::yield_now().await;
    }
    controller.attachment_changed(&change(None, Some(&updated)));
    controller.record(&created);
    assert!(controller.state.lock().attachments.get(&created.meta().name).unwrap().attached);
}

#[tokio::test]
async fn an_attachment_that_exists_already_keeps_the_volume_from_other_nodes() {
    let api = Api::start();
    let volume = Volume::read(&object_of(&volume("v", &["ReadWriteOnce"]))).unwrap();
    api.put("volumeattachments", attachment_to("n1", true));
    let controller = controller(&api).await;
    let wanted = VolumeUse { volume: volume.clone(), pods: Vec::new() };
    controller.attach("n1", &volume.attachment("n1"), &wanted).await.unwrap();
    assert_eq!(controller.state.lock().attachments.nodes_of("v"), BTreeSet::from(["n1".to_owned()]));
}

#[tokio::test]
async fn volumes_with_the_same_handle_are_one_volume() {
    let api = Api::start();
    let mut second = volume("w", &["ReadWriteOnce"]);
    second["spec"]["csi"]["volumeHandle"] = json!("v");
    api.put("persistentvolumes", volume("v", &["ReadWriteOnce"]));
    api.put("persistentvolumes", second.clone());
    let controller = controller(&api).await;
    let attachment = api.put("volumeattachments", attachment_to("n2", true));
    controller.attachment_changed(&change(None, Some(&attachment)));
    let volume = Volume::read(&object_of(&second)).unwrap();
    let name = volume.attachment("n1");
    let wanted = [(name.clone(), VolumeUse { volume, pods: Vec::new() })].into();
    let plan = controller.plan(&read(node(&[], "True", json!([]))), &wanted);
    assert_eq!((plan.attach, plan.blocked), (Vec::new(), vec![(name, BTreeSet::from(["n2".to_owned()]))]));
}
