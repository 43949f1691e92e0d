//! User namespaces of pods (`hostUsers: false`): which users and groups of the machine a pod gets.
//! Sources: KEP-127, kubelet `userns_manager.go`, `getKubeletMappings`.

use super::runtime_features::RuntimeFeatures;
use k8s_cri::v1 as cri;
use k8s_openapi::api::core::v1::{PodSpec, Volume};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ops::Range;

/// Number of users and groups of a pod. Those of each pod begin at a multiple of it.
pub const LENGTH: u32 = 1 << 16;

/// Version of the format of [`Mapping`].
pub const FORMAT: u32 = 1;

/// The users and groups of the machine that a pod has, as on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mapping {
    /// Version of the format.
    pub format: u32,
    /// The ID on the machine of the pod's user 0 and group 0.
    pub first: u32,
}

impl Mapping {
    /// The mapping for a block of [`LENGTH`] IDs.
    fn of_block(block: u32) -> Self {
        Self { format: FORMAT, first: block * LENGTH }
    }

    /// The mapping of users, which is also that of groups.
    pub fn ids(self) -> Vec<cri::IdMapping> {
        vec![cri::IdMapping { host_id: self.first, container_id: 0, length: LENGTH }]
    }

    /// The user namespace for the container runtime.
    pub fn namespace(self) -> cri::UserNamespace {
        cri::UserNamespace { mode: i32::from(cri::NamespaceMode::Pod), uids: self.ids(), gids: self.ids() }
    }
}

/// Whether a pod has to run in a user namespace of its own.
pub fn is_required(spec: &PodSpec) -> bool {
    spec.host_users == Some(false)
}

/// Whether a sandbox has a user namespace of its own.
pub fn has_own(sandbox: &cri::PodSandboxStatus) -> bool {
    let namespaces = sandbox.linux.as_ref().and_then(|linux| linux.namespaces.as_ref()?.options.as_ref());
    let users = namespaces.and_then(|options| options.userns_options.as_ref());
    users.is_some_and(|users| users.mode == i32::from(cri::NamespaceMode::Pod))
}

/// First kernels with ID-mapped mounts: of disks, and of volumes in memory.
const MAPPED_DISKS: (u32, u32) = (5, 12);
const MAPPED_MEMORY: (u32, u32) = (6, 3);

/// Why pods of a runtime handler cannot have the user namespace that this pod requires.
pub fn refusal(
    spec: &PodSpec,
    handler: &str,
    features: &RuntimeFeatures,
    kernel: (u32, u32),
) -> Option<String> {
    let supported = features.handler(handler).map(|handler| handler.user_namespaces);
    if supported != Some(true) {
        let who = if handler.is_empty() {
            "runtime does".to_owned()
        } else {
            format!("RuntimeClass handler {handler:?} does")
        };
        let unknown = supported.is_none() && !features.handlers().is_empty();
        let why = match (unknown, handler) {
            (true, _) => format!(": the handler {handler:?} is not known"),
            (false, "") => "; containerd 2.0 with runc 1.2 does".to_owned(),
            (false, _) => String::new(),
        };
        return Some(format!("can't set `spec.hostUsers: false`, {who} not support user namespaces{why}"));
    }
    let in_memory = spec.volumes.iter().flatten().any(is_in_memory);
    let (needed, what) = if in_memory {
        (MAPPED_MEMORY, "volumes in memory, such as Secrets and tokens")
    } else {
        (MAPPED_DISKS, "volumes")
    };
    (kernel < needed).then(|| {
        format!(
            "can't set `spec.hostUsers: false`, Linux {}.{} does not support user namespaces for {what}; upgrade to {}.{} or later",
            kernel.0, kernel.1, needed.0, needed.1
        )
    })
}

fn is_in_memory(v: &Volume) -> bool {
    let memory = v.empty_dir.as_ref().is_some_and(|e| e.medium.as_deref() == Some("Memory"));
    memory || v.secret.is_some() || v.projected.is_some()
}

/// The user whose subordinate IDs pods get.
const USER: &str = "kubelet";

/// The blocks of [`LENGTH`] IDs that pods may get: the subordinate IDs of the user `kubelet`, or all except the first block.
/// `subuid` and `subgid` are the contents of the files in `/etc`.
pub fn blocks(subuid: &str, subgid: &str, max_pods: u32) -> Result<Range<u32>, String> {
    let (users, groups) = (lines_of(subuid), lines_of(subgid));
    if users != groups || users.len() > 1 {
        return Err(format!(
            "/etc/subuid and /etc/subgid must have the same single line for the user {USER}, or none: correct them"
        ));
    }
    let Some(line) = users.first() else { return Ok(1..u32::MAX / LENGTH + 1) };
    let numbers = line.split_once(':').and_then(|(first, count)| {
        Some((first.trim().parse::<u32>().ok()?, count.trim().parse::<u32>().ok()?))
    });
    let usable = numbers.filter(|(first, count)| {
        *first >= LENGTH
            && first.is_multiple_of(LENGTH)
            && count.is_multiple_of(LENGTH)
            && count / LENGTH >= max_pods
            && u64::from(*first) + u64::from(*count) <= 1u64 << 32
    });
    let (first, count) = usable.ok_or_else(|| {
        format!(
            "the line {USER}:{line} in /etc/subuid and /etc/subgid cannot be used: first ID and number of IDs must be multiples of \
             {LENGTH}, with {LENGTH} IDs for each of {max_pods} pods; correct it, or remove it to use the default"
        )
    })?;
    Ok(first / LENGTH..first / LENGTH + count / LENGTH)
}

/// The first ID and the number of IDs in each line for the user.
fn lines_of(file: &str) -> Vec<&str> {
    file.lines().filter_map(|line| line.trim().strip_prefix(USER)?.strip_prefix(':')).collect()
}

/// The search for a free block starts within this many blocks. By default their IDs are below 2³¹, since some programs fail with larger ones.
const SPREAD: usize = 32_000;

/// A mapping that no other pod has. It depends on the pod's `uid`, so that a pod seldom gets the users of one that has just ended.
pub fn choose(blocks: Range<u32>, used: &[Mapping], uid: &str) -> Result<Mapping, String> {
    let hash = uid.bytes().fold(0_usize, |hash, byte| hash.wrapping_mul(131).wrapping_add(byte.into()));
    let start = hash % blocks.len().clamp(1, SPREAD);
    let used: BTreeSet<u32> = used.iter().map(|mapping| mapping.first / LENGTH).collect();
    let free = blocks.clone().skip(start).chain(blocks).find(|block| !used.contains(block));
    free.map(Mapping::of_block).ok_or_else(|| {
        format!("all user IDs for pods are in use: give the user {USER} more in /etc/subuid and /etc/subgid")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn spec(volumes: Value) -> PodSpec {
        serde_json::from_value(json!({"hostUsers": false, "containers": [], "volumes": volumes})).unwrap()
    }

    fn features(handlers: &[(&str, bool)]) -> RuntimeFeatures {
        let handler = |(name, user_namespaces): &(&str, bool)| cri::RuntimeHandler {
            name: (*name).into(),
            features: Some(cri::RuntimeHandlerFeatures {
                user_namespaces: *user_namespaces,
                ..cri::RuntimeHandlerFeatures::default()
            }),
        };
        RuntimeFeatures::of_status(&cri::StatusResponse {
            runtime_handlers: handlers.iter().map(handler).collect(),
            ..cri::StatusResponse::default()
        })
    }

    #[test]
    fn runtimes_without_user_namespaces_refuse_the_pod() {
        let (plain, new) = (spec(json!([])), (6, 12));
        let all = features(&[("", true), ("vm", false)]);
        assert_eq!(refusal(&plain, "", &all, new), None);
        let old = "runtime does not support user namespaces; containerd 2.0 with runc 1.2 does";
        for (handler, features, expected) in [
            ("", &features(&[]), old),
            ("", &features(&[("", false)]), old),
            ("vm", &all, "RuntimeClass handler \"vm\" does not support user namespaces"),
            (
                "x",
                &all,
                "RuntimeClass handler \"x\" does not support user namespaces: the handler \"x\" is not known",
            ),
        ] {
            let expected = format!("can't set `spec.hostUsers: false`, {expected}");
            assert_eq!(refusal(&plain, handler, features, new), Some(expected));
        }
    }

    #[test]
    fn sandbox_of_a_version_without_user_namespaces_has_none() {
        let sandbox = |users: Option<cri::UserNamespace>| {
            let options = cri::NamespaceOption { userns_options: users, ..cri::NamespaceOption::default() };
            let namespaces = Some(cri::Namespace { options: Some(options) });
            let linux = Some(cri::LinuxPodSandboxStatus { namespaces });
            cri::PodSandboxStatus { linux, ..cri::PodSandboxStatus::default() }
        };
        let of_node =
            cri::UserNamespace { mode: i32::from(cri::NamespaceMode::Node), ..cri::UserNamespace::default() };
        assert!(has_own(&sandbox(Some(Mapping::of_block(2).namespace()))));
        assert!(!has_own(&sandbox(Some(of_node))) && !has_own(&sandbox(None)));
        assert!(!has_own(&cri::PodSandboxStatus::default()));
    }

    #[test]
    fn old_kernels_refuse_pods_by_their_volumes() {
        let all = features(&[("", true)]);
        let disk = spec(json!([{"name": "a", "emptyDir": {}}, {"name": "b", "configMap": {"name": "c"}}]));
        assert_eq!(refusal(&disk, "", &all, (5, 12)), None);
        assert!(refusal(&disk, "", &all, (5, 10)).unwrap().ends_with("upgrade to 5.12 or later"));
        for volume in [
            json!({"name": "a", "emptyDir": {"medium": "Memory"}}),
            json!({"name": "a", "secret": {"secretName": "s"}}),
            json!({"name": "a", "projected": {"sources": []}}),
        ] {
            let memory = spec(json!([volume]));
            assert!(refusal(&memory, "", &all, (6, 1)).unwrap().ends_with("upgrade to 6.3 or later"));
            assert_eq!(refusal(&memory, "", &all, (6, 3)), None);
        }
    }

    #[test]
    fn subordinate_ids_of_the_kubelet_are_used() {
        let others = "root:100000:65536\nkubelet2:65536:65536\n";
        assert_eq!(blocks(others, others, 110), Ok(1..65536));
        let own = format!("{others}kubelet:131072:7208960\n");
        assert_eq!(blocks(&own, &own, 110), Ok(2..112));
        assert!(blocks(&own, &own, 111).unwrap_err().contains("each of 111 pods"), "too few for the pods");
        assert!(blocks(&own, others, 110).unwrap_err().contains("must have the same single line"));
        for bad in ["0:7208960", "100000:7208960", "65536:7208961", "4294901760:7208960", "a:b", "65536"] {
            let file = format!("kubelet:{bad}\n");
            assert!(blocks(&file, &file, 110).unwrap_err().contains(&format!("kubelet:{bad}")), "{bad}");
        }
    }

    #[test]
    fn pods_never_share_users() {
        let mut used = Vec::new();
        for first in [131_072, 196_608] {
            let mapping = choose(2..4, &used, "").unwrap();
            assert_eq!(mapping.first, first);
            used.push(mapping);
        }
        assert!(choose(2..4, &used, "").unwrap_err().contains("all user IDs for pods are in use"));
        used.remove(0);
        assert_eq!(choose(2..4, &used, "a").map(|mapping| mapping.first), Ok(131_072));
        assert_ne!(choose(1..9, &[], "a"), choose(1..9, &[], "b"));
        let namespace = used[0].namespace();
        assert_eq!((namespace.mode, &namespace.uids), (0, &namespace.gids));
        assert_eq!((namespace.uids[0].host_id, namespace.uids[0].length), (196_608, 65_536));
    }
}
