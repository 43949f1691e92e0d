//! Details in which programs and people rely on the values of a kubelet.

use super::*;
use crate::pod::env::{self, ServiceView, Sources};
use crate::pod::sandbox::{self, Node};
use crate::pod::{log_request, spec};

fn variables(p: &Pod, name: &str, sources: &Sources) -> Result<Vec<(String, String)>, String> {
    let c = spec::find(p.spec.as_ref().unwrap(), name).unwrap();
    env::build(p, &c, sources).map_err(|error| error.to_string())
}

fn with_variable(from: &Value) -> Value {
    json!([{"name": "v", "env": [{"name": "V", "valueFrom": from}]}])
}

#[test]
fn the_former_name_of_the_field_with_the_node_works() {
    let containers = with_variable(&json!({"fieldRef": {"fieldPath": "spec.host"}}));
    let p = pod(json!({"nodeName": "n1", "containers": containers}));
    assert_eq!(variables(&p, "v", &Sources::default()), Ok(vec![("V".into(), "n1".into())]));
}

#[test]
fn an_ephemeral_container_has_the_limits_of_the_node() {
    let sources = Sources { allocatable: [("memory".to_owned(), 1000)].into(), ..Sources::default() };
    let of = |name: &str| {
        let from = json!({"resourceFieldRef": {"resource": "limits.memory", "containerName": name}});
        variables(&pod(json!({"ephemeralContainers": with_variable(&from)})), "v", &sources)
    };
    assert_eq!(of(""), Ok(vec![("V".into(), "1000".into())]));
    assert_eq!(of("other"), Err("container other not found".into()));
}

#[test]
fn a_service_with_the_name_of_the_api_servers_replaces_all_its_variables() {
    let service = |namespace: &str, port: i32| ServiceView {
        namespace: namespace.into(),
        name: "kubernetes".into(),
        ip: "10.96.0.1".into(),
        ports: vec![(String::new(), "TCP".into(), port)],
    };
    let services = [service("d", 80), service("default", 443)];
    for (links, present, absent) in [(true, 80, 443), (false, 443, 80)] {
        let all = env::service_env(&services, "d", links);
        assert_eq!(all["KUBERNETES_SERVICE_PORT"], present.to_string());
        assert!(!all.contains_key(&format!("KUBERNETES_PORT_{absent}_TCP")), "{all:?}");
    }
}

#[test]
fn the_runtime_gets_an_absolute_message_path_and_the_fs_group_first() {
    let p = pod(json!({"securityContext": {"fsGroup": 7, "supplementalGroups": [5]},
        "containers": [{"name": "c", "terminationMessagePath": "a/../said//end/"}]}));
    let c = &p.spec.as_ref().unwrap().containers[0];
    let config = spec::config(&p, c, spec::Parts::default(), &Node::default()).unwrap();
    assert_eq!(config.mounts[0].container_path, "/said/end");
    assert_eq!(config.linux.unwrap().security_context.unwrap().supplemental_groups, [7, 5]);
}

#[test]
fn an_overridden_hostname_is_shortened_and_an_alias_needs_no_name() {
    let p = pod(
        json!({"hostnameOverride": format!("{}.b", "a".repeat(62)), "hostAliases": [{"ip": "192.0.2.1"}]}),
    );
    assert_eq!(sandbox::hostname(&p), "a".repeat(62));
    assert!(sandbox::hosts_file(&p, &Node::default(), &[]).ends_with("HostAliases.\n192.0.2.1\t\n"));
}

#[test]
fn containers_share_twelve_kib_for_their_messages_and_debuggers_are_listed_by_name() {
    let named = |names: [&str; 2]| names.map(|name| json!({"name": name, "image": "i"}));
    let spec = json!({"restartPolicy": "Never", "containers": named(["a", "b"]), "ephemeralContainers": named(["z", "y"])});
    let mut world = World::with_sandbox(spec);
    world.put("y", 0, State::Running, 0);
    world.put("a", 0, State::Exited, 0);
    world.observed.containers[0].message = "m".repeat(4096);
    let status = world.step().status;
    let ended = container(&status, "a").state.clone().unwrap().terminated.unwrap();
    assert_eq!(ended.message.unwrap().len(), 3072);
    let debuggers = status.ephemeral_container_statuses.unwrap();
    assert_eq!(Vec::from_iter(debuggers.iter().map(|c| c.name.as_str())), ["y", "z"]);
    assert_eq!(debuggers[0].resources, Some(Default::default()));
}

#[test]
fn a_container_that_could_not_start_has_a_log_of_its_own() {
    let mut world = World::with_sandbox(json!({}));
    world.put("c", 0, State::Exited, 1);
    world.put("c", 1, State::Exited, 128);
    world.observed.containers[0].started_at = 0;
    assert_eq!(log_request::instance(&world.pod, &world.observed, "c", false).unwrap().attempt, 1);
}
