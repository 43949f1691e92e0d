use crate::node::image_id;
use crate::service::TargetPort;
use crate::*;
use jiff::Timestamp;
use serde_json::json;
use skep_object::well_known::{DELETION_COST, LAST_APPLIED};
use std::time::Duration;

fn object(tree: Value) -> Arc<Object> {
    Arc::new(Object::from_value(tree, 1, &[]).unwrap())
}

#[test]
fn all_readers_of_a_version_share_one_view() {
    let version = object(json!({"metadata": {"name": "p"}, "spec": {"nodeName": "a"}}));
    let first = Pod::of(&version);
    let other_thread = std::thread::scope(|scope| scope.spawn(|| Pod::of(&version)).join().unwrap());
    assert!(Arc::ptr_eq(&first, &other_thread));
    let mut paired = PodObject::new(version.clone());
    assert!(std::ptr::eq(&*first, &*paired) && std::ptr::eq(version.meta(), paired.meta()));

    paired.spec.node_name = "b".into();
    assert_eq!(Pod::of(&version).spec.node_name, "a", "an assignment changes a copy");
    version.forget_derived();
    assert_eq!(Arc::strong_count(&first), 2, "the version has released its view");
}

#[test]
fn an_odd_field_affects_no_other() {
    let odd_values = [
        json!(null),
        json!(1.5),
        json!(u64::MAX),
        json!(-1),
        json!(true),
        json!("x"),
        json!([[1]]),
        json!({"a": {}}),
    ];
    for odd in odd_values {
        let pod = Pod::decode(&object(json!({
            "metadata": {"creationTimestamp": odd, "annotations": odd},
            "spec": {"affinity": {"nodeAffinity": odd}, "containers": [{"name": "c", "ports": odd, "resources": odd}],
                "nodeName": "n", "volumes": odd},
            "status": {"conditions": [null, {"type": "Ready", "status": "True", "lastTransitionTime": odd}], "phase": odd},
        })));
        assert!(pod.is_ready() && pod.spec.node_name == "n" && pod.spec.containers[0].name == "c", "{odd}");
        assert_eq!((pod.status.phase, pod.metadata, pod.spec.volumes.len()), Default::default(), "{odd}");
        assert_eq!(Node::decode(&object(json!({"spec": odd, "status": odd}))), Node::default(), "{odd}");
    }
}

#[test]
fn a_path_leads_only_to_its_end() {
    let requested = |resources: Value| {
        let claim = PersistentVolumeClaim::decode(&object(json!({"spec": {"resources": resources}})));
        claim.spec.requested.map(|size| size.value())
    };
    assert_eq!(requested(json!({"limits": {"storage": "2"}, "requests": {"storage": "1Ki"}})), Some(1024));
    assert_eq!(requested(json!({"requests": {"storage": 5}})), Some(5));
    assert_eq!([json!("1"), json!({"requests": "1"}), json!({"storage": "1"})].map(requested), [None; 3]);
}

#[test]
fn only_annotations_that_controllers_read_are_kept() {
    let annotations =
        json!({DELETION_COST: "1", LAST_APPLIED: "{}", "example.com/a": "b", "skep.dev/\"c": "d"});
    let pod = Pod::decode(&object(json!({"metadata": {"annotations": annotations}})));
    assert_eq!(pod.metadata.annotation(DELETION_COST), Some("1"));
    let kept = json!({DELETION_COST: "1", "skep.dev/\"c": "d"});
    assert_eq!(pod.metadata.annotated_tree(), json!({"metadata": {"annotations": kept}}));
}

#[test]
fn managed_fields_are_not_decoded() {
    // This number is valid JSON, but is too large to be decoded.
    let text = r#"{"metadata":{"managedFields":[1e999],"name":"a"},"spec":{"nodeName":"n"}}"#;
    assert_eq!(Pod::decode(&Object::from_stored(text.into(), 1, &[]).unwrap()).spec.node_name, "n");
}

#[test]
fn availability_waits_for_min_ready_seconds() {
    let now: Timestamp = "2026-01-01T00:00:10Z".parse().unwrap();
    let pod = Pod::decode(&object(json!({"status": {"conditions": [
        {"type": "Ready", "status": "True", "lastTransitionTime": "2026-01-01T00:00:04Z"}]}})));
    assert_eq!(pod.available(Duration::ZERO, now), Availability::Now);
    assert_eq!(pod.available(Duration::from_secs(6), now), Availability::Now);
    assert_eq!(pod.available(Duration::from_secs(9), now), Availability::In(Duration::from_secs(3)));
    assert_eq!(Pod::default().available(Duration::ZERO, now), Availability::No);
}

#[test]
fn a_node_has_its_images_by_all_names() {
    let images = json!([{"names": ["a", "b:1"], "sizeBytes": 7}, {"names": null}]);
    let node = Node::decode(&object(json!({"status": {"images": images, "allocatable": {"cpu": "1500m"}}})));
    assert_eq!(*node.status.images.0, [(image_id("a:latest"), 7), (image_id("b:1"), 7)].into());
    assert_eq!(node.status.allocatable["cpu"], 1500);
}

#[test]
fn a_target_port_is_a_number_or_a_name() {
    let ports = json!([{"targetPort": 80}, {"targetPort": "http"}, {}]);
    let service = Service::decode(&object(json!({"spec": {"ports": ports}})));
    let targets: Vec<_> = service.spec.ports.into_iter().map(|port| port.target_port).collect();
    assert_eq!(targets, [Some(TargetPort::Number(80)), Some(TargetPort::Name("http".into())), None]);
}

#[test]
fn serde_refuses_values_of_another_type_but_not_null() {
    let slice = |endpoint: &Value| {
        object(json!({"ports": null, "endpoints": [endpoint, {"addresses": ["a.example", "10.0.0.1"]}]}))
    };
    let ips = |slice: EndpointSlice| Vec::from_iter(slice.ips().map(|ip| ip.to_string()));
    for odd in [json!(null), json!(1), json!({"addresses": [1.5]}), json!({"conditions": {"ready": "no"}})] {
        assert!(slice(&odd).read::<EndpointSlice>().is_err(), "{odd}");
        assert_eq!(ips(EndpointSlice::decode(&slice(&odd))), ["10.0.0.1"], "{odd}");
    }
    for unknown in [json!({}), json!({"conditions": null}), json!({"conditions": {"ready": null}})] {
        let read: EndpointSlice = slice(&unknown).read().unwrap();
        assert!(read.endpoints[0].is_ready() && !read.endpoints[0].still_serves(), "{unknown}");
        assert_eq!(read, EndpointSlice::from_tree(&slice(&unknown).value()));
    }
    assert!(object(json!({"status": {"loadBalancer": []}})).read::<Service>().is_err());
}

#[test]
fn a_port_out_of_range_is_decoded_without_a_number() {
    let slice = |port: i32| object(json!({"ports": [{"port": port}, {}]})).read::<EndpointSlice>().unwrap();
    assert_eq!([80, 70_000].map(|port| slice(port).ports[0].number()), [Some(80), None]);
    assert_eq!([80, 70_000].map(|port| slice(port).has_invalid_port()), [false, true]);
}

#[test]
fn a_version_does_not_keep_a_view_that_is_read() {
    let version = object(json!({"addressType": "IPv4"}));
    assert_eq!(SliceObject::read(&version).unwrap().address_type, "IPv4");
    assert_eq!(version.derived(|_| EndpointSlice::default()).address_type, "");
}

#[test]
fn the_class_annotation_takes_precedence() {
    let class = |annotations: Value| {
        let tree = json!({"metadata": {"annotations": annotations}, "spec": {"storageClassName": "field"}});
        let class = PersistentVolumeClaim::decode(&object(tree.clone())).class().to_owned();
        assert_eq!(class, skep_object::volume::class_of(&tree));
        class
    };
    let key = skep_object::volume::CLASS_ANNOTATION;
    assert_eq!([json!(null), json!({key: ""}), json!({key: "a"})].map(class), ["field", "", "a"]);
}

#[test]
fn raw_fields_tell_invalid_values_from_missing_ones() {
    use crate::raw::{Entries, Given, Raw};

    for value in [json!(1.5), json!(u64::MAX), json!(-1), json!(""), json!(false), json!([null]), json!({})] {
        assert_eq!(*Raw::from_tree(&value), value);
        assert_eq!(Given::from_tree(&value).0, Some(crate::Reference::default()), "{value}");
        assert_eq!(Entries::<crate::Reference>::from_tree(&json!([value, null])).len(), 2, "{value}");
    }
    assert_eq!(Given::<crate::Reference>::from_tree(&Value::Null).0, None);
}
