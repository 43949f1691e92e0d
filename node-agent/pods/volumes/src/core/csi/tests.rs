use super::messages::{NodeServiceCapability, Rpc, mode};
use super::request::{Mount, pod_attributes, tokens_text};
use super::*;
use serde_json::{Value, json};
use skep_views::{FromTree, VolumeDetails};
use std::path::Path;

fn persistent_source() -> CsiSource {
    CsiSource::of_volume(&VolumeDetails::from_tree(&volume()).spec).unwrap()
}

fn volume() -> Value {
    json!({"metadata": {"name": "pv"}, "spec": {
        "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"},
        "csi": {"driver": "d.example.com", "volumeHandle": "h", "fsType": "ext4", "volumeAttributes": {"a": "b"},
            "nodeStageSecretRef": {"namespace": "s", "name": "key"}}}})
}

fn pod() -> Pod {
    let pod = json!({"metadata": {"namespace": "d", "name": "web", "uid": "u"},
        "spec": {"containers": [], "serviceAccountName": "robot"}});
    serde_json::from_value(pod).unwrap()
}

fn inline(source: Value) -> CsiSource {
    CsiSource::inline(&pod(), "data", &serde_json::from_value(source).unwrap())
}

fn mount(source: CsiSource, capabilities: Capabilities) -> Mount {
    let options = vec!["noatime".to_owned()];
    let group = Some(7);
    Mount {
        source,
        capabilities,
        is_block: false,
        read_only: false,
        options,
        group,
        attachment: BTreeMap::new(),
    }
}

#[test]
fn paths_and_names_are_those_that_drivers_know() {
    let (root, source) = (Path::new("/k"), persistent_source());
    // The SHA-256 of "h".
    let hash = "aaa9402664f1a41f40ebbc52c9993eb66aeb366602958fdfaa283b71e64db123";
    let staging = layout::staging_path(root, &source, "pv", false);
    assert_eq!(staging, root.join(format!("plugins/kubernetes.io/csi/d.example.com/{hash}/globalmount")));
    assert_eq!(
        layout::staging_path(root, &source, "pv", true),
        Path::new("/k/plugins/kubernetes.io/csi/volumeDevices/staging/pv")
    );
    assert_eq!(
        layout::device_path(root, "pv", "u"),
        Path::new("/k/plugins/kubernetes.io/csi/volumeDevices/publish/pv/u")
    );
    assert_eq!(layout::mount_path(Path::new("/v"), "pv"), Path::new("/v/kubernetes.io~csi/pv/mount"));
    // The SHA-256 of "abc".
    assert_eq!(
        layout::attachment_name("b", "a", "c"),
        "csi-ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
    );
    assert_eq!(layout::unique_name("d", "h"), "kubernetes.io/csi/d^h");
}

#[test]
fn inline_volumes_have_a_handle_of_their_own() {
    let source = inline(json!({"driver": "d", "nodePublishSecretRef": {"name": "key"}}));
    assert_eq!(source.handle, format!("csi-{}", layout::sha256("udata")));
    assert_eq!(source.publish_secret, Some(SecretName { namespace: "d".into(), name: "key".into() }));
    let ephemeral = |modes: Value| json!({"spec": {"volumeLifecycleModes": modes}});
    let check = |driver: Option<&Value>, source: &CsiSource| {
        DriverPolicy::read(driver.map(CsiDriver::from_tree)).check_mode(source)
    };
    assert!(check(None, &source).unwrap_err().contains("no CSIDriver object"));
    assert!(check(Some(&ephemeral(json!(["Persistent"]))), &source).is_err());
    assert_eq!(check(Some(&ephemeral(json!(["Ephemeral"]))), &source), Ok(()));
    assert_eq!(check(None, &persistent_source()), Ok(()));
}

#[test]
fn the_group_is_changed_as_the_driver_says() {
    let persistent = persistent_source();
    let shared = CsiSource { access_modes: vec!["ReadWriteMany".into()], ..persistent.clone() };
    let plain = CsiSource { fs_type: String::new(), ..persistent.clone() };
    let changes = |policy: &str, source: &CsiSource| {
        let driver = json!({"spec": {"fsGroupPolicy": policy}});
        DriverPolicy::read(Some(CsiDriver::from_tree(&driver))).changes_group(source, false)
    };
    for (policy, source, expected) in [
        ("ReadWriteOnceWithFSType", &persistent, true),
        ("ReadWriteOnceWithFSType", &shared, false),
        ("ReadWriteOnceWithFSType", &plain, false),
        ("File", &shared, true),
        ("None", &persistent, false),
    ] {
        assert_eq!(changes(policy, source), expected, "{policy} {source:?}");
    }
    assert!(!DriverPolicy::read(None).changes_group(&persistent, true), "a volume that is only read");
}

#[test]
fn only_drivers_that_want_it_are_asked_again_for_their_maximum() {
    let is_due = |spec: Value, age: Option<u64>| {
        DriverPolicy::read(Some(CsiDriver::from_tree(&json!({"spec": spec}))))
            .is_limit_due(age.map(Duration::from_secs))
    };
    let often = || json!({"nodeAllocatableUpdatePeriodSeconds": 10});
    assert!(is_due(often(), Some(10)) && !is_due(often(), Some(9)) && is_due(often(), None));
    assert!(!is_due(json!({}), Some(1000)) && !is_due(json!({}), None));
}

#[test]
fn requests_depend_on_what_the_driver_supports() {
    let answer = |kinds: &[i32]| NodeGetCapabilitiesResponse {
        capabilities: kinds.iter().map(|&kind| NodeServiceCapability { rpc: Some(Rpc { kind }) }).collect(),
    };
    let source = persistent_source();
    let plain = mount(source.clone(), Capabilities::read(&answer(&[])));
    let able =
        mount(source, Capabilities::read(&answer(&[rpc::SINGLE_NODE_MULTI_WRITER, rpc::VOLUME_MOUNT_GROUP])));
    let publish = |mount: &Mount| {
        let attributes = pod_attributes(&pod(), false);
        mount.publish(Some(Path::new("/s")), Path::new("/t"), BTreeMap::new(), attributes)
    };
    for (mount, group, writer) in
        [(&plain, "", mode::SINGLE_NODE_WRITER), (&able, "7", mode::SINGLE_NODE_MULTI_WRITER)]
    {
        let capability = publish(mount).volume_capability.unwrap();
        let file_system = capability.mount.unwrap();
        assert_eq!((file_system.fs_type.as_str(), file_system.volume_mount_group.as_str()), ("ext4", group));
        assert_eq!(file_system.mount_flags, ["noatime"]);
        assert_eq!(capability.access_mode.unwrap().mode, writer);
    }
    let context = publish(&plain).volume_context;
    assert_eq!(context["a"], "b");
    assert_eq!(context["csi.storage.k8s.io/serviceAccount.name"], "robot");
    assert_eq!(context["csi.storage.k8s.io/ephemeral"], "false");
    let device = Mount { is_block: true, ..plain };
    let capability = device.stage(Path::new("/s"), BTreeMap::new()).volume_capability.unwrap();
    assert!(capability.block.is_some() && capability.mount.is_none());
}

#[test]
fn tokens_are_listed_by_audience() {
    let expires = "2026-01-02T03:04:05.6Z".parse().unwrap();
    let text = tokens_text(&[("vault".into(), "t".into(), expires)]);
    assert_eq!(text, r#"{"vault":{"expirationTimestamp":"2026-01-02T03:04:05Z","token":"t"}}"#);
}
