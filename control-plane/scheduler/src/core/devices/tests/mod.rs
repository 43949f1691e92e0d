mod sharing;

use super::*;
use crate::core::model::Pod;
use crate::core::plugins::filter::resources;
use crate::core::plugins::score::{self, Strategy};
use crate::core::profile::Profile;
use crate::core::state::{Cluster, NodeInfo};
use crate::core::{Decision, explain, schedule};
use serde_json::json;
use skep_api::expressions::devices::{DeviceCondition, DeviceValues};
use skep_object::Meta;
use std::collections::BTreeMap;
use std::slice::from_ref;

/// Selects devices by a string attribute: `model=x`. It fails for devices without that attribute.
#[derive(Debug)]
struct Equals(String, String);

impl DeviceCondition for Equals {
    fn matches(&self, device: &DeviceValues<'_>) -> Result<bool, String> {
        let value = device.entry["attributes"][&self.0]["string"].as_str();
        value.map(|value| value == self.1).ok_or_else(|| format!("no such key: {}", self.0))
    }
}

fn compile(text: &str) -> Result<Arc<dyn DeviceCondition>, String> {
    let (key, value) = text.split_once('=').ok_or("syntax error")?;
    Ok(Arc::new(Equals(key.to_owned(), value.to_owned())))
}

/// The class `gpu` selects all devices, `fast` those of the model `fast`.
fn class(name: &str) -> Option<Value> {
    let config = json!([{"opaque": {"driver": "d", "parameters": {"class": name}}}]);
    match name {
        "gpu" => Some(json!({"spec": {"config": config}})),
        "fast" => Some(json!({"spec": {"selectors": [{"cel": {"expression": "model=fast"}}]}})),
        _ => None,
    }
}

fn device(name: &str, model: &str, numa: i64) -> Value {
    json!({"name": name, "attributes": {"model": {"string": model}, "numa": {"int": numa}},
        "capacity": {"memory": {"value": "8Gi"}}})
}

/// A slice with devices of the node `a`.
fn slice(devices: Value) -> Value {
    json!({"spec": {"driver": "d", "nodeName": "a", "devices": devices,
        "pool": {"name": "a", "generation": 1, "resourceSliceCount": 1}}})
}

fn four() -> Value {
    slice(json!([
        device("0", "slow", 0),
        device("1", "fast", 1),
        device("2", "fast", 0),
        device("3", "fast", 1)
    ]))
}

fn read(name: &str, devices: Value, admin_access: bool) -> Result<ClaimRequest, String> {
    let claim = json!({"metadata": {"name": name, "uid": name}, "spec": {"devices": devices}});
    ClaimRequest::read(&claim, &Definitions { class: &class, compile: &compile, admin_access })
}

fn needs(slices: &[Value], claims: &[Value]) -> DeviceNeeds {
    let read =
        |(number, devices): (usize, &Value)| read(&format!("c{number}"), devices.clone(), true).unwrap();
    DeviceNeeds {
        requests: claims.iter().enumerate().map(read).collect(),
        inventory: Arc::new(Inventory::new(slices)),
        ..DeviceNeeds::default()
    }
}

fn in_use(devices: &[AllocatedDevice]) -> Arc<DevicesInUse> {
    let mut all = DevicesInUse::default();
    devices.iter().for_each(|device| all.add(device));
    Arc::new(all)
}

fn node(name: &str) -> Node {
    let labels = BTreeMap::from([("zone".into(), format!("of-{name}").into())]);
    Node { name: name.to_owned(), labels, ..Node::default() }
}

/// The devices of each claim on a node: `request:device`.
fn chosen(needs: &DeviceNeeds, on: &str) -> Result<Vec<String>, String> {
    let shown = |claim: Allocation| -> String {
        let results = claim.status["devices"]["results"].as_array().unwrap().iter();
        let shown = results
            .map(|one| format!("{}:{}", one["request"].as_str().unwrap(), one["device"].as_str().unwrap()));
        shown.collect::<Vec<_>>().join(" ")
    };
    Ok(needs.allocate(&node(on)).map_err(|why| why.to_string())?.into_iter().map(shown).collect())
}

fn exactly(class: &str, more: Value) -> Value {
    let mut request = json!({"deviceClassName": class, "allocationMode": "ExactCount", "count": 1});
    for (key, value) in more.as_object().into_iter().flatten() {
        request[key] = value.clone();
    }
    json!({"name": "r", "exactly": request})
}

fn requests(list: Value) -> Value {
    json!({"requests": list})
}

#[test]
fn claims_get_different_devices_that_match_class_and_selectors() {
    let fast = requests(json!([exactly("fast", json!({"count": 2}))]));
    let any = requests(json!([exactly("gpu", json!({}))]));
    let mut both = needs(&[four()], &[fast.clone(), any]);
    assert_eq!(chosen(&both, "a").unwrap(), ["r:1 r:2", "r:0"]);
    assert_eq!(chosen(&both, "b").unwrap_err(), "cannot allocate all claims", "devices of another node");
    both.in_use = in_use(&both.allocate(&node("a")).unwrap()[0].devices[..1]);
    assert_eq!(chosen(&both, "a").unwrap(), ["r:2 r:3", "r:0"]);
    let three = requests(json!([exactly("fast", json!({"count": 3}))]));
    assert_eq!(chosen(&needs(&[four()], &[three, fast]), "a"), Err("cannot allocate all claims".to_owned()));
}

#[test]
fn an_earlier_request_leaves_the_device_that_a_later_one_needs() {
    let slow = json!({"selectors": [{"cel": {"expression": "model=slow"}}]});
    let mut second = exactly("gpu", slow);
    second["name"] = "s".into();
    let claim = requests(json!([exactly("gpu", json!({})), second]));
    assert_eq!(chosen(&needs(&[four()], &[claim]), "a").unwrap(), ["r:1 s:0"]);
}

#[test]
fn the_first_alternative_that_fits_is_taken() {
    let list = |count: i64| {
        requests(json!([{"name": "r", "firstAvailable": [
            {"name": "many", "deviceClassName": "fast", "allocationMode": "ExactCount", "count": count},
            {"name": "one", "deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 1}]}]))
    };
    assert_eq!(chosen(&needs(&[four()], &[list(3)]), "a").unwrap(), ["r/many:1 r/many:2 r/many:3"]);
    assert_eq!(chosen(&needs(&[four()], &[list(4)]), "a").unwrap(), ["r/one:0"]);
}

#[test]
fn the_node_with_an_earlier_alternative_is_preferred() {
    let one = |class: &str| json!({"name": class, "deviceClassName": class, "allocationMode": "ExactCount", "count": 1});
    let list = requests(json!([{"name": "r", "firstAvailable": [one("fast"), one("gpu")]}]));
    let mut of_b = slice(json!([device("0", "slow", 0)]));
    of_b["spec"]["nodeName"] = "b".into();
    of_b["spec"]["pool"]["name"] = "b".into();
    let needs = needs(&[four(), of_b], &[list]);
    assert_eq!(["a", "b"].map(|name| needs.preference(&node(name))), [8, 7]);
    let mut cluster = Cluster::default();
    for name in ["a", "b"] {
        let mut node = node(name);
        node.allocatable.set("pods", 10);
        cluster.put_node(node);
    }
    let pod = Pod { devices: Some(Arc::new(needs)), ..Pod::default() };
    for cycle in 0..2 {
        assert_eq!(schedule(&pod, &cluster, &[], cycle), Decision::Bind("a".into()));
    }
}

#[test]
fn a_selector_that_fails_on_one_node_keeps_the_pod_from_all() {
    let mut of_b = slice(json!([{"name": "plain"}]));
    of_b["spec"]["nodeName"] = "b".into();
    of_b["spec"]["pool"]["name"] = "b".into();
    let mut cluster = Cluster::default();
    for name in ["a", "b"] {
        let mut node = node(name);
        node.allocatable.set("pods", 10);
        cluster.put_node(node);
    }
    let needs = needs(&[four(), of_b], &[requests(json!([exactly("fast", json!({}))]))]);
    let pod = Pod { devices: Some(Arc::new(needs)), ..Pod::default() };
    let Decision::Unschedulable(failure) = schedule(&pod, &cluster, &[], 0) else { panic!("it is bound") };
    let (_, why) = failure.blocked.unwrap();
    assert!(why.ends_with("d/b/plain: CEL runtime error: no such key: model"));
    let explained = |shows_nodes| explain::evaluate(&pod, &cluster, &[], "", shows_nodes).blocked.unwrap();
    assert_eq!(explained(true), why);
    assert!(!explained(false).contains("plain"), "the name of a pool is often that of its node");
}

#[test]
fn devices_agree_or_differ_in_the_attribute_of_a_constraint() {
    let with = |constraint: Value, count: i64| {
        let mut claim = requests(json!([exactly("fast", json!({"count": count}))]));
        claim["constraints"] = json!([constraint]);
        chosen(&needs(&[four()], &[claim]), "a")
    };
    assert_eq!(with(json!({"matchAttribute": "d/numa"}), 2).unwrap(), ["r:1 r:3"]);
    assert_eq!(with(json!({"distinctAttribute": "d/numa"}), 2).unwrap(), ["r:1 r:2"]);
    assert!(with(json!({"distinctAttribute": "d/numa"}), 3).is_err());
    assert!(with(json!({"matchAttribute": "other/numa"}), 1).is_err(), "an attribute that no device has");
    assert_eq!(with(json!({"matchAttribute": "other/numa", "requests": ["x"]}), 1).unwrap(), ["r:1"]);
}

#[test]
fn a_request_for_all_devices_gets_all_or_none() {
    let all = requests(json!([exactly("fast", json!({"allocationMode": "All"}))]));
    let mut needs = needs(&[four()], &[all]);
    assert_eq!(chosen(&needs, "a").unwrap(), ["r:1 r:2 r:3"]);
    needs.in_use = in_use(&needs.allocate(&node("a")).unwrap()[0].devices[1..2]);
    assert!(chosen(&needs, "a").is_err());
    let mut updating = four();
    updating["spec"]["pool"]["resourceSliceCount"] = 2.into();
    needs.inventory = Arc::new(Inventory::new(&[updating]));
    assert!(chosen(&needs, "a").unwrap_err().ends_with("resource pool d/a is currently being updated"));
}

#[test]
fn only_the_latest_generation_of_a_complete_pool_counts() {
    let part = |generation: i64, count: i64, name: &str| {
        let mut slice = slice(json!([device(name, "x", 0)]));
        slice["spec"]["pool"] = json!({"name": "a", "generation": generation, "resourceSliceCount": count});
        slice
    };
    let of = |slices: &[Value]| chosen(&needs(slices, &[requests(json!([exactly("gpu", json!({}))]))]), "a");
    assert_eq!(of(&[part(1, 1, "old"), part(2, 1, "new")]).unwrap(), ["r:new"]);
    assert_eq!(of(&[part(2, 1, "new"), part(1, 1, "old")]).unwrap(), ["r:new"]);
    assert!(of(&[part(1, 1, "old"), part(2, 2, "new")]).is_err(), "a slice is missing");
    assert!(of(&[part(1, 2, "same"), part(1, 2, "same")]).is_err(), "two devices with one name");
}

#[test]
fn tainted_and_small_devices_are_left_out() {
    let mut devices = [device("tainted", "x", 0), device("free", "x", 0)];
    devices[0]["taints"] = json!([{"key": "broken", "effect": "NoSchedule"}]);
    let with = |more: Value| {
        chosen(&needs(&[slice(json!(devices))], &[requests(json!([exactly("gpu", more)]))]), "a")
    };
    assert_eq!(with(json!({})).unwrap(), ["r:free"]);
    let tolerations = json!([{"key": "broken", "operator": "Exists"}]);
    assert_eq!(with(json!({"tolerations": tolerations})).unwrap(), ["r:tainted"]);
    assert_eq!(with(json!({"capacity": {"requests": {"memory": "8Gi"}}})).unwrap(), ["r:free"]);
    assert!(with(json!({"capacity": {"requests": {"memory": "9Gi"}}})).is_err());
}

#[test]
fn admin_access_needs_no_free_device_but_a_namespace_that_allows_it() {
    let admin = requests(json!([exactly("gpu", json!({"adminAccess": true}))]));
    let refusal = read("c", admin.clone(), false).unwrap_err();
    assert!(refusal.contains("requires the label resource.kubernetes.io/admin-access"), "{refusal}");
    let user = requests(json!([exactly("gpu", json!({}))]));
    let alone = slice(json!([device("0", "x", 0)]));
    let used = needs(from_ref(&alone), &[user]).allocate(&node("a")).unwrap();
    let mut needs = needs(&[alone], &[admin]);
    needs.in_use = in_use(&used[0].devices);
    let allocation = needs.allocate(&node("a")).unwrap().remove(0);
    assert_eq!(allocation.status["devices"]["results"][0]["adminAccess"], true);
    assert_eq!(allocation.devices, [], "others can still use it");
}

#[test]
fn errors_name_what_a_claim_waits_for() {
    let error = |devices: Value| read("c", devices, false).unwrap_err();
    let unknown = requests(json!([exactly("none", json!({}))]));
    assert_eq!(error(unknown), "claim c, request r: device class none does not exist");
    let invalid = json!({"selectors": [{"cel": {"expression": "?"}}]});
    assert_eq!(
        error(requests(json!([exactly("gpu", invalid)]))),
        "claim c, request r: selector #0: CEL compile error: syntax error"
    );
    assert!(error(requests(json!([exactly("gpu", json!({"count": 33}))]))).contains("claim limit of 32"));
    // A selector that cannot be evaluated for a device does not keep the others from being used.
    let mut plain = device("plain", "x", 0);
    plain["attributes"] = json!({});
    let fast = requests(json!([exactly("fast", json!({}))]));
    let both = slice(json!([plain.clone(), device("1", "fast", 0)]));
    assert_eq!(chosen(&needs(&[both], from_ref(&fast)), "a").unwrap(), ["r:1"]);
    assert_eq!(
        chosen(&needs(&[slice(json!([plain]))], &[fast]), "a").unwrap_err(),
        "class fast: selector #0 on device d/a/plain: CEL runtime error: no such key: model"
    );
}

#[test]
fn an_allocation_names_its_nodes_and_parameters() {
    let mut claim = requests(json!([exactly("gpu", json!({}))]));
    let parameters = |name: &str| json!({"driver": "d", "parameters": {"from": name}});
    claim["config"] = json!([
        {"requests": ["r"], "opaque": parameters("r")}, {"requests": ["other"], "opaque": parameters("other")}]);
    let allocated = |slice: Value| {
        let needs = needs(&[slice], from_ref(&claim));
        needs.allocate(&node("a")).unwrap().remove(0).status
    };
    let local = allocated(four());
    let here = json!([{"key": "metadata.name", "operator": "In", "values": ["a"]}]);
    assert_eq!(local["nodeSelector"], json!({"nodeSelectorTerms": [{"matchFields": here}]}));
    let class = json!({"driver": "d", "parameters": {"class": "gpu"}});
    assert_eq!(
        local["devices"]["config"],
        json!([{"source": "FromClass", "requests": ["r"], "opaque": class},
            {"source": "FromClaim", "requests": ["r"], "opaque": parameters("r")}])
    );
    let mut shared = four();
    shared["spec"].as_object_mut().unwrap().remove("nodeName");
    let zone = json!([{"key": "zone", "operator": "In", "values": ["of-a"]}]);
    shared["spec"]["nodeSelector"] = json!({"nodeSelectorTerms": [{"matchExpressions": zone}]});
    assert_eq!(allocated(shared.clone())["nodeSelector"], shared["spec"]["nodeSelector"]);
    let claims = [requests(json!([exactly("gpu", json!({}))]))];
    assert!(chosen(&needs(from_ref(&shared), &claims), "b").is_err());
    shared["spec"].as_object_mut().unwrap().remove("nodeSelector");
    shared["spec"]["perDeviceNodeSelection"] = true.into();
    shared["spec"]["devices"][1]["allNodes"] = true.into();
    assert_eq!(allocated(shared.clone())["nodeSelector"], Value::Null);
    assert_eq!(chosen(&needs(&[shared], &claims), "b").unwrap(), ["r:1"]);
}

fn pod(uid: &str) -> Meta {
    Meta { name: uid.into(), uid: uid.into(), ..Meta::default() }
}

#[test]
fn a_claim_is_allocated_once_and_used_by_several_pods() {
    let one = needs(&[four()], &[requests(json!([exactly("gpu", json!({}))]))]);
    let devices = one.allocate(&node("a")).unwrap().remove(0);
    let mut claim = json!({"metadata": {"name": "c0", "uid": "c0"}});
    assert!(reserve(&mut claim, &pod("p"), None).unwrap_err().contains("lost its devices"));
    assert_eq!(reserve(&mut claim, &pod("p"), Some(&devices)), Ok(true));
    assert_eq!(allocated_devices(&claim), devices.devices);
    assert!(reserve(&mut claim, &pod("q"), Some(&devices)).unwrap_err().contains("got allocated elsewhere"));
    assert_eq!(reserve(&mut claim, &pod("p"), None), Ok(false));
    assert_eq!(reserve(&mut claim, &pod("q"), None), Ok(true));
    assert!(release(&mut claim, "p", true) && !release(&mut claim, "p", true));
    assert_eq!(allocated_devices(&claim).len(), 1, "the other pod uses it");
    assert!(release(&mut claim, "q", false) && !allocated_devices(&claim).is_empty());
    assert!(release(&mut claim, "q", true) && allocated_devices(&claim).is_empty());
    let mut other = json!({"metadata": {"name": "c0", "uid": "new"}});
    assert!(reserve(&mut other, &pod("p"), Some(&devices)).unwrap_err().contains("got replaced"));
}

#[test]
fn an_unused_claim_on_a_full_node_loses_its_devices() {
    let here = json!({"nodeSelectorTerms": [{"matchFields": [
        {"key": "metadata.name", "operator": "In", "values": ["a"]}]}]});
    let mut claim = json!({"metadata": {"name": "c"}, "status": {
        "allocation": {"nodeSelector": here}, "reservedFor": [{"uid": "p"}]}});
    let needs = |claim: &Value| DeviceNeeds {
        allocated: vec![AllocatedClaim::read(claim, "p")],
        ..DeviceNeeds::default()
    };
    let elsewhere = needs(&claim).rejection(&node("b")).unwrap();
    assert_eq!(needs(&claim).rejection(&node("a")), None);
    let full = Rejection::resolvable("Insufficient cpu");
    let failure = |rejections: &[&Rejection]| FitError {
        rejections: rejections.iter().enumerate().map(|(at, one)| (at.to_string(), (*one).clone())).collect(),
        ..FitError::default()
    };
    assert_eq!(needs(&claim).to_deallocate(&failure(&[&full, &elsewhere])), Some("c"));
    assert_eq!(
        needs(&claim).to_deallocate(&failure(&[&full])),
        None,
        "its devices keep the pod from no node"
    );
    claim["status"]["reservedFor"] = json!([{"uid": "p"}, {"uid": "q"}]);
    assert_eq!(needs(&claim).to_deallocate(&failure(&[&full, &elsewhere])), None, "another pod uses it");
}

#[test]
fn extended_resources_get_a_claim_on_nodes_without_a_plugin_for_them() {
    let gpu = "example.com/gpu";
    let spec = json!({"containers": [{"name": "main", "resources": {"requests": {gpu: "2"}}}]});
    let definitions = Definitions { class: &class, compile: &compile, admin_access: false };
    let resource = ExtendedResource::read("pod", gpu, "fast", &container_requests(&spec), &definitions);
    let needs = DeviceNeeds {
        extended: vec![resource],
        inventory: Arc::new(Inventory::new(&[four()])),
        ..DeviceNeeds::default()
    };
    let mut node = node("a");
    node.allocatable.set("pods", 10);
    let found = needs.allocate(&node).unwrap().remove(0);
    assert_eq!((&*found.uid, found.devices.len()), ("pod", 2));
    let mapping =
        json!({"containerName": "main", "resourceName": gpu, "requestName": "container-0-request-0"});
    assert_eq!(found.extended.unwrap().mappings, [mapping]);
    let mut pod = Pod::from_tree(Meta::default(), &json!({"spec": spec}));
    assert!(
        resources(&pod, &Profile::default(), &node, &NodeInfo::default()).is_some(),
        "nobody provides the resource"
    );
    pod.devices = Some(Arc::new(needs));
    assert_eq!(resources(&pod, &Profile::default(), &node, &NodeInfo::default()), None);
    node.allocatable.set(gpu, 1);
    assert_eq!(pod.devices.as_ref().unwrap().allocate(&node), Ok(Vec::new()));
    assert!(
        resources(&pod, &Profile::default(), &node, &NodeInfo::default()).is_some(),
        "the plugin has too few"
    );
}

#[test]
fn scores_count_the_devices_of_an_extended_resource() {
    let gpu = "example.com/gpu";
    let spec = json!({"containers": [{"name": "main", "resources": {"requests": {gpu: "1"}}}]});
    let definitions = Definitions { class: &class, compile: &compile, admin_access: false };
    let with = |used: &[AllocatedDevice]| DeviceNeeds {
        extended: vec![ExtendedResource::read("pod", gpu, "fast", &container_requests(&spec), &definitions)],
        inventory: Arc::new(Inventory::new(&[four()])),
        in_use: in_use(used),
        ..DeviceNeeds::default()
    };
    let profile = Profile {
        strategy: Strategy::MostAllocated,
        scored: vec![(gpu.to_owned(), 1)],
        balanced: vec!["cpu".to_owned(), gpu.to_owned()],
        ..Profile::default()
    };
    let (mut node, info) = (node("a"), NodeInfo::default());
    node.allocatable.set("cpu", 1000);
    let mut pod = Pod::from_tree(Meta::default(), &json!({"spec": spec}));
    let first = with(&[]).allocate(&node).unwrap().remove(0).devices;
    // The class selects three of the four devices.
    for (used, expected) in [(&first[..0], 33), (&first[..1], 66)] {
        pod.devices = Some(Arc::new(with(used)));
        assert_eq!(score::allocated(&pod, &profile, &node, &info), expected);
        assert_eq!(
            score::balanced(&pod, &profile, &node, &info),
            66,
            "the devices are used more than the CPU"
        );
    }
}
