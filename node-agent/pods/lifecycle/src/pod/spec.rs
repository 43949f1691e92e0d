//! Configuration of containers. Source: kubelet `generateContainerConfig`, `security_context.go`.

use super::env::{Budget, TooLarge};
use super::huge_pages::limits;
use super::resources::{kernel, oom_score, with_pod_limits};
use super::sandbox::{Node, groups_policy, id, labels, linux_resources, namespaces, seccomp, selinux};
use super::user_namespace::Mapping;
use super::{apparmor, restart_all, rules, swap, volume_mount};
use k8s_cri::v1 as cri;
use k8s_openapi::api::core::v1::{Container, EphemeralContainer, Pod, PodSpec};
use std::collections::{BTreeMap, HashMap};

/// Annotation with the image in the spec, to detect changes.
pub const IMAGE_ANNOTATION: &str = "io.kubernetes.container.image";
/// Annotation with the `terminationMessagePolicy`.
pub const MESSAGE_POLICY: &str = "io.kubernetes.container.terminationMessagePolicy";
/// Annotation with the `terminationMessagePath`.
pub const MESSAGE_PATH: &str = "io.kubernetes.container.terminationMessagePath";
/// Label with the container's name.
pub const NAME_LABEL: &str = "io.kubernetes.container.name";

/// User of an image.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ImageUser {
    /// Numeric user, if the image has one.
    pub uid: Option<i64>,
    /// User name otherwise.
    pub name: String,
}

/// Error in a container's configuration (`CreateContainerConfigError`).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// `runAsNonRoot` is set, but the spec's user is root.
    #[error("container's runAsUser breaks non-root policy (pod: {pod:?}, container: {container})")]
    RootBySpec {
        /// The pod.
        pod: String,
        /// The container.
        container: String,
    },
    /// `runAsNonRoot` is set, but the image's user is root.
    #[error("container has runAsNonRoot and image will run as root (pod: {pod:?}, container: {container})")]
    RootByImage {
        /// The pod.
        pod: String,
        /// The container.
        container: String,
    },
    /// `runAsNonRoot` is set, but the image's user is a name, which cannot be verified.
    #[error(
        "container has runAsNonRoot and image has non-numeric user ({user}), cannot verify user is non-root (pod: {pod:?}, container: {container})"
    )]
    UserByName {
        /// The image's user.
        user: String,
        /// The pod.
        pod: String,
        /// The container.
        container: String,
    },
    /// The AppArmor profile is invalid.
    #[error("Cannot enforce AppArmor: {0}")]
    AppArmor(String),
    /// The command is too large.
    #[error(transparent)]
    TooLarge(#[from] TooLarge),
}

/// Converts an ephemeral container to a container.
pub fn ephemeral(e: &EphemeralContainer) -> Container {
    Container {
        name: e.name.clone(),
        image: e.image.clone(),
        command: e.command.clone(),
        args: e.args.clone(),
        working_dir: e.working_dir.clone(),
        env: e.env.clone(),
        env_from: e.env_from.clone(),
        resources: e.resources.clone(),
        volume_mounts: e.volume_mounts.clone(),
        volume_devices: e.volume_devices.clone(),
        termination_message_path: e.termination_message_path.clone(),
        termination_message_policy: e.termination_message_policy.clone(),
        image_pull_policy: e.image_pull_policy.clone(),
        security_context: e.security_context.clone(),
        stdin: e.stdin,
        stdin_once: e.stdin_once,
        tty: e.tty,
        restart_policy: Some("Never".into()),
        ..Container::default()
    }
}

/// The regular, init or ephemeral container with that name.
pub fn find(spec: &PodSpec, name: &str) -> Option<Container> {
    spec.containers
        .iter()
        .chain(spec.init_containers.iter().flatten())
        .find(|c| c.name == name)
        .cloned()
        .or_else(|| spec.ephemeral_containers.iter().flatten().find(|e| e.name == name).map(ephemeral))
}

/// Number of the signal that stops a container, if its spec has one.
pub fn stop_signal(c: &Container) -> Option<u32> {
    skep_object::pod::stop_signal::number(c.lifecycle.as_ref()?.stop_signal.as_deref()?)
}

/// Verifies `runAsNonRoot`.
pub fn check_user(pod: &Pod, c: &Container, image: &ImageUser) -> Result<(), ConfigError> {
    let of_pod = pod.spec.as_ref().and_then(|s| s.security_context.as_ref());
    let own = c.security_context.as_ref();
    let required = own.and_then(|s| s.run_as_non_root).or(of_pod.and_then(|s| s.run_as_non_root));
    if required != Some(true) {
        return Ok(());
    }
    let (pod_name, container) = (rules::describe(pod), c.name.clone());
    match own.and_then(|s| s.run_as_user).or(of_pod.and_then(|s| s.run_as_user)) {
        Some(0) => Err(ConfigError::RootBySpec { pod: pod_name, container }),
        Some(_) => Ok(()),
        None if image.uid.is_some_and(|u| u != 0) => Ok(()),
        None if image.uid.is_none() && !image.name.is_empty() => {
            Err(ConfigError::UserByName { user: image.name.clone(), pod: pod_name, container })
        }
        None => Err(ConfigError::RootByImage { pod: pod_name, container }),
    }
}

const MASKED: [&str; 12] = [
    "/proc/asound",
    "/proc/acpi",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/sys/firmware",
    "/sys/devices/virtual/powercap",
];
const READ_ONLY: [&str; 5] = ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

fn security(
    pod: &Pod,
    spec: &PodSpec,
    c: &Container,
    parts: &Parts,
    node: &Node,
) -> Result<cri::LinuxContainerSecurityContext, ConfigError> {
    let image = &parts.user;
    let of_pod = spec.security_context.as_ref();
    let own = c.security_context.as_ref();
    let privileged = own.and_then(|s| s.privileged) == Some(true);
    let user = own.and_then(|s| s.run_as_user).or(of_pod.and_then(|s| s.run_as_user));
    let group = own.and_then(|s| s.run_as_group).or(of_pod.and_then(|s| s.run_as_group));
    let uid = user.or(if image.name.is_empty() { image.uid } else { None });
    let mut ns = namespaces(spec, parts.users);
    if let Some(t) = &parts.target {
        ns.pid = i32::from(cri::NamespaceMode::Target);
        ns.target_id.clone_from(t);
    }
    let mut groups = Vec::from_iter(of_pod.and_then(|s| s.fs_group));
    groups.extend(of_pod.iter().flat_map(|s| s.supplemental_groups.iter().flatten()));
    for group in parts.volume_groups.iter().copied().map(i64::from) {
        if !groups.contains(&group) {
            groups.push(group);
        }
    }
    let caps = own.and_then(|s| s.capabilities.as_ref());
    let is_masked = !privileged && own.and_then(|s| s.proc_mount.as_deref()) != Some("Unmasked");
    let paths = |list: &[&str]| -> Vec<String> {
        list.iter().filter(|_| is_masked).map(|s| (*s).to_owned()).collect()
    };
    let mut masked_paths = paths(&MASKED);
    masked_paths.extend(node.masked_paths.iter().filter(|_| is_masked).cloned());
    let profile =
        own.and_then(|s| s.seccomp_profile.as_ref()).or(of_pod.and_then(|s| s.seccomp_profile.as_ref()));
    let label =
        own.and_then(|s| s.se_linux_options.as_ref()).or(of_pod.and_then(|s| s.se_linux_options.as_ref()));
    Ok(cri::LinuxContainerSecurityContext {
        capabilities: Some(cri::Capability {
            add_capabilities: caps.and_then(|c| c.add.clone()).unwrap_or_default(),
            drop_capabilities: caps.and_then(|c| c.drop.clone()).unwrap_or_default(),
            add_ambient_capabilities: Vec::new(),
        }),
        privileged,
        namespace_options: Some(ns),
        selinux_options: selinux(label),
        run_as_user: uid.map(|value| cri::Int64Value { value }),
        run_as_group: group
            .filter(|_| uid.is_some() || !image.name.is_empty())
            .map(|value| cri::Int64Value { value }),
        run_as_username: if uid.is_none() { image.name.clone() } else { String::new() },
        readonly_rootfs: own.and_then(|s| s.read_only_root_filesystem) == Some(true),
        supplemental_groups: groups,
        supplemental_groups_policy: groups_policy(of_pod),
        no_new_privs: own.and_then(|s| s.allow_privilege_escalation) == Some(false),
        masked_paths,
        readonly_paths: paths(&READ_ONLY),
        seccomp: Some(if privileged { seccomp(None, node) } else { seccomp(profile, node) }),
        apparmor: apparmor::profile(pod, c).map_err(ConfigError::AppArmor)?,
        ..cri::LinuxContainerSecurityContext::default()
    })
}

/// Inputs for a container's configuration, beside the pod.
#[derive(Debug, Clone, Default)]
pub struct Parts {
    /// Attempt number, which is the restart count.
    pub attempt: u32,
    /// How often the pod was restarted as a whole.
    pub pod_restarts: u32,
    /// Id of the image.
    pub image: String,
    /// User of the image.
    pub user: ImageUser,
    /// Environment variables, in order.
    pub env: Vec<(String, String)>,
    /// Mounts, in order.
    pub mounts: Vec<cri::Mount>,
    /// Block devices.
    pub devices: Vec<cri::Device>,
    /// Groups that the pod's PersistentVolumes ask for.
    pub volume_groups: Vec<u32>,
    /// Container whose process namespace an ephemeral container joins.
    pub target: Option<String>,
    /// Users and groups of a pod with a user namespace.
    pub users: Option<Mapping>,
    /// Whether the container has CPUs for itself.
    pub has_own_cpus: bool,
}

/// CRI configuration of a container.
pub fn config(
    pod: &Pod,
    c: &Container,
    parts: Parts,
    node: &Node,
) -> Result<cri::ContainerConfig, ConfigError> {
    check_user(pod, c, &parts.user)?;
    let empty = PodSpec::default();
    let spec = pod.spec.as_ref().unwrap_or(&empty);
    let vars: BTreeMap<String, String> = parts.env.iter().cloned().collect();
    let mut budget = Budget::of("the command and its arguments");
    let mut words =
        |list: &Option<Vec<String>>| budget.expand_all(list.as_deref().unwrap_or_default(), &vars);
    let mut all = labels(pod);
    all.insert(NAME_LABEL.into(), c.name.clone());
    let limited = with_pod_limits(spec, c);
    let settings = node.settings.throttled(kernel(Some(&limited)), parts.has_own_cpus);
    let mut resources = linux_resources(&settings, oom_score(spec, c, node.memory));
    if node.cgroup_v2 && !node.settings.single_process_oom_kill {
        // The OOM killer ends the whole container, which is then restarted, instead of one of its processes.
        resources.unified.insert("memory.oom.group".into(), "1".into());
    }
    resources.unified.extend(swap::limit(pod, c, node));
    resources.hugepage_limits = limits(&limited, &node.huge_pages);
    let uid = id(pod).uid;
    let security_context = security(pod, spec, c, &parts, node)?;
    let mut mounts = parts.mounts;
    let message_path = c
        .termination_message_path
        .clone()
        .filter(|p| !p.is_empty())
        .unwrap_or_else(|| "/dev/termination-log".into());
    mounts.push(cri::Mount {
        container_path: volume_mount::absolute(&message_path),
        host_path: node.termination_file(uid, &c.name, parts.attempt).to_string_lossy().into_owned(),
        selinux_relabel: true,
        ..cri::Mount::default()
    });
    if let Some(users) = parts.users {
        // Files have the same owners in the container as on disk.
        for mount in &mut mounts {
            (mount.uid_mappings, mount.gid_mappings) = (users.ids(), users.ids());
        }
    }
    Ok(cri::ContainerConfig {
        metadata: Some(cri::ContainerMetadata { name: c.name.clone(), attempt: parts.attempt }),
        image: Some(cri::ImageSpec {
            image: parts.image,
            user_specified_image: c.image.clone().unwrap_or_default(),
            ..cri::ImageSpec::default()
        }),
        command: words(&c.command)?,
        args: words(&c.args)?,
        working_dir: c.working_dir.clone().unwrap_or_default(),
        envs: parts.env.into_iter().map(|(key, value)| cri::KeyValue { key, value }).collect(),
        mounts,
        devices: parts.devices,
        labels: all,
        annotations: HashMap::from([
            (IMAGE_ANNOTATION.to_owned(), c.image.clone().unwrap_or_default()),
            (
                MESSAGE_POLICY.to_owned(),
                c.termination_message_policy.clone().unwrap_or_else(|| "File".into()),
            ),
            (MESSAGE_PATH.to_owned(), message_path),
            ("io.kubernetes.container.restartCount".to_owned(), parts.attempt.to_string()),
            (restart_all::ANNOTATION.to_owned(), parts.pod_restarts.to_string()),
        ]),
        log_path: format!("{}/{}.log", c.name, parts.attempt),
        stdin: c.stdin == Some(true),
        stdin_once: c.stdin_once == Some(true),
        tty: c.tty == Some(true),
        linux: Some(cri::LinuxContainerConfig {
            resources: Some(resources),
            security_context: Some(security_context),
        }),
        ..cri::ContainerConfig::default()
    })
}
