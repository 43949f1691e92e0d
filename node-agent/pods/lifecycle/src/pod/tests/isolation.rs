//! What the runtime is told about the isolation of pods.

use super::*;
use crate::pod::sandbox::{self, Node};
use crate::pod::user_namespace::{FORMAT, Mapping};
use crate::pod::{resources, spec};
use k8s_cri::v1 as cri;

fn container(p: &Pod, parts: spec::Parts) -> cri::ContainerConfig {
    let node = Node { data_dir: "/data".into(), ..Node::default() };
    spec::config(p, &p.spec.as_ref().unwrap().containers[0], parts, &node).unwrap()
}

fn security(p: &Pod) -> cri::LinuxContainerSecurityContext {
    container(p, spec::Parts::default()).linux.unwrap().security_context.unwrap()
}

fn sandbox_security(p: &Pod, users: Option<Mapping>) -> cri::LinuxSandboxSecurityContext {
    sandbox::config(p, 0, &Node::default(), users).linux.unwrap().security_context.unwrap()
}

#[test]
fn all_parts_of_a_pod_share_its_user_namespace() {
    let p = pod(json!({"hostUsers": false}));
    let users = Some(Mapping { format: FORMAT, first: 131_072 });
    let volume = cri::Mount { container_path: "/v".into(), ..cri::Mount::default() };
    let made = container(&p, spec::Parts { users, mounts: vec![volume], ..spec::Parts::default() });
    let own = made.linux.unwrap().security_context.unwrap().namespace_options.unwrap().userns_options;
    let shared = sandbox_security(&p, users).namespace_options.unwrap().userns_options;
    assert!(own.is_some() && own == shared, "the runtime refuses a container with other users");
    assert_eq!(made.mounts.len(), 2);
    for mount in &made.mounts {
        assert_eq!((mount.uid_mappings[0].host_id, &mount.gid_mappings), (131_072, &mount.uid_mappings));
    }
    assert_eq!(sandbox_security(&p, None).namespace_options.unwrap().userns_options, None);
}

#[test]
fn selinux_label_of_a_container_replaces_that_of_the_pod() {
    let p = |own: Value| {
        pod(json!({"securityContext": {"seLinuxOptions": {"level": "s0:c1", "type": "pod_t"}},
            "containers": [{"name": "c", "securityContext": {"seLinuxOptions": own}}]}))
    };
    let label = |p: &Pod| security(p).selinux_options.map(|label| (label.r#type, label.level));
    assert_eq!(label(&p(Value::Null)), Some(("pod_t".into(), "s0:c1".into())));
    assert_eq!(label(&p(json!({"type": "own_t"}))), Some(("own_t".into(), String::new())));
    assert_eq!(sandbox_security(&p(Value::Null), None).selinux_options.unwrap().level, "s0:c1");
    assert_eq!(label(&pod(json!({}))), None);
}

#[test]
fn groups_of_the_image_are_left_out_on_request() {
    let p = pod(json!({"securityContext": {"supplementalGroupsPolicy": "Strict"}}));
    let strict = i32::from(cri::SupplementalGroupsPolicy::Strict);
    assert_eq!(security(&p).supplemental_groups_policy, strict);
    assert_eq!(sandbox_security(&p, None).supplemental_groups_policy, strict);
    assert_ne!(security(&pod(json!({}))).supplemental_groups_policy, strict);
}

#[test]
fn profiles_of_the_node_are_never_dropped() {
    let p = |seccomp: Value| {
        pod(json!({"containers": [{"name": "c", "securityContext": {"seccompProfile": seccomp,
            "appArmorProfile": {"type": "Localhost", "localhostProfile": "own"}}}]}))
    };
    let found = security(&p(json!({"type": "Localhost", "localhostProfile": "a/b.json"})));
    assert_eq!(found.seccomp.unwrap().localhost_ref, "/data/seccomp/a/b.json");
    assert_eq!(found.apparmor.unwrap().localhost_ref, "own");
    let without_file = security(&p(json!({"type": "Localhost"}))).seccomp.unwrap();
    assert_eq!(without_file.profile_type(), cri::security_profile::ProfileType::Localhost);
}

#[test]
fn the_pod_has_room_for_its_virtual_machine() {
    let with = |limits: Value, overhead: Value| {
        let p = pod(
            json!({"overhead": overhead, "containers": [{"name": "c", "resources": {"limits": limits}}]}),
        );
        p.spec.unwrap()
    };
    let overhead = json!({"cpu": "100m", "memory": "64Mi"});
    let limited = with(json!({"cpu": "200m", "memory": "64Mi"}), overhead.clone());
    let (all, containers) = (resources::pod_kernel(&limited), resources::containers_kernel(&limited));
    assert_eq!((all.quota, all.memory, all.shares), (30_000, 128 << 20, 307));
    assert_eq!((containers.quota, containers.memory, containers.shares), (20_000, 64 << 20, 204));
    assert_eq!(resources::overhead(&limited).unwrap().memory, 64 << 20);
    let free = resources::pod_kernel(&with(json!({}), overhead));
    assert_eq!((free.quota, free.memory, free.shares), (0, 0, 102), "no limit");
    assert_eq!(resources::overhead(&with(json!({}), Value::Null)), None);
}

#[test]
fn status_shows_which_mounts_are_read_only_with_everything_below() {
    let mounts = json!([{"name": "v", "mountPath": "/a", "readOnly": true, "recursiveReadOnly": "IfPossible"},
        {"name": "v", "mountPath": "/b", "readOnly": true}]);
    let mut world = World::with_sandbox(json!({"containers": [{"name": "c", "volumeMounts": mounts}]}));
    world.put("c", 0, State::Running, 0);
    world.observed.containers[0].read_only_trees = vec!["/a".into()];
    let status = world.plan().status.container_statuses.unwrap().remove(0);
    let modes: Vec<_> = status.volume_mounts.unwrap().into_iter().map(|m| m.recursive_read_only).collect();
    assert_eq!(modes, [Some("Enabled".to_owned()), Some("Disabled".to_owned())]);
}
