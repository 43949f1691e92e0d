//! Pure: what the shim reads of a container's OCI specification, and which sandboxes need no pause container.

use serde::Deserialize;
use serde::de::IgnoredAny;
use skep_shim_names::NO_PAUSE;
use std::collections::BTreeMap;
use std::path::PathBuf;

const KIND: &str = "io.kubernetes.cri.container-type";
const SANDBOX_ID: &str = "io.kubernetes.cri.sandbox-id";

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Spec {
    hostname: String,
    annotations: BTreeMap<String, String>,
    hooks: Option<BTreeMap<String, IgnoredAny>>,
    linux: Linux,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Linux {
    namespaces: Vec<Namespace>,
    sysctl: BTreeMap<String, String>,
    mount_label: String,
}

#[derive(Debug, Deserialize)]
struct Namespace {
    #[serde(rename = "type")]
    kind: Kind,
    /// Without it, the namespace is new.
    path: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Kind {
    Network,
    Ipc,
    Uts,
    Pid,
    Mount,
    Cgroup,
    #[serde(other)]
    Other,
}

/// What the containers of a pod share. They use the machine's namespace for a part that is absent.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Shared {
    pub(crate) network: Option<PathBuf>,
    pub(crate) has_ipc: bool,
    pub(crate) hostname: Option<String>,
    /// Files below `/proc/sys`, with their values.
    pub(crate) sysctls: Vec<(String, String)>,
}

impl Spec {
    /// The id of the sandbox, if this is another container of a pod.
    pub(crate) fn sandbox(&self) -> Option<&str> {
        self.annotation(SANDBOX_ID).filter(|_| self.annotation(KIND) == Some("container"))
    }

    fn annotation(&self, key: &str) -> Option<&str> {
        self.annotations.get(key).map(String::as_str)
    }

    fn namespace(&self, kind: Kind) -> Option<&Namespace> {
        self.linux.namespaces.iter().find(|namespace| namespace.kind == kind)
    }

    /// Whether the kernel ends all processes of the container with the first one.
    pub(crate) fn has_own_processes(&self) -> bool {
        self.namespace(Kind::Pid).is_some_and(|namespace| namespace.path.is_none())
    }

    /// Whether the container would take a namespace from a thread that has only the machine's of that kind.
    pub(crate) fn joins_machine_through(&self, thread: u32) -> bool {
        let folder = PathBuf::from(format!("/proc/{thread}"));
        let is_shared = |kind| matches!(kind, Kind::Network | Kind::Ipc | Kind::Uts);
        let mut others = self.linux.namespaces.iter().filter(|namespace| !is_shared(namespace.kind));
        others.any(|namespace| namespace.path.as_ref().is_some_and(|path| path.starts_with(&folder)))
    }

    /// What to set up for a sandbox. `None` if this is no sandbox, or if it asks for anything else, which an OCI runtime must do or refuse.
    pub(crate) fn shared(&self) -> Option<Shared> {
        let is_plain = |namespace: &Namespace| match namespace.kind {
            Kind::Network => namespace.path.is_some(),
            Kind::Other => false,
            _ => namespace.path.is_none(),
        };
        let is_plain = self.annotation(KIND) == Some("sandbox")
            && self.annotation(NO_PAUSE) == Some("true")
            && self.has_own_processes()
            && self.linux.namespaces.iter().all(is_plain)
            && self.linux.mount_label.is_empty()
            && self.hooks.as_ref().is_none_or(BTreeMap::is_empty);
        let sysctl = |(name, value): (&String, &String)| {
            self.namespace(namespace_of(name)?)?;
            Some((name.replace('.', "/"), value.clone()))
        };
        is_plain.then_some(Shared {
            network: self.namespace(Kind::Network).and_then(|namespace| namespace.path.clone()),
            has_ipc: self.namespace(Kind::Ipc).is_some(),
            hostname: self.namespace(Kind::Uts).map(|_| self.hostname.clone()),
            sysctls: self.linux.sysctl.iter().map(sysctl).collect::<Option<_>>()?,
        })
    }
}

/// The namespace to which a setting of the kernel belongs; `None` if it may concern the whole machine.
fn namespace_of(sysctl: &str) -> Option<Kind> {
    const OF_IPC: [&str; 8] =
        ["msgmax", "msgmnb", "msgmni", "sem", "shmall", "shmmax", "shmmni", "shm_rmid_forced"];
    match sysctl.split_once('.').filter(|_| !sysctl.contains('/'))? {
        ("net", _) => Some(Kind::Network),
        ("fs", name) if name.starts_with("mqueue.") => Some(Kind::Ipc),
        ("kernel", name) if OF_IPC.contains(&name) => Some(Kind::Ipc),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    /// A sandbox as containerd describes it, with one change.
    fn sandbox(change: impl FnOnce(&mut Value)) -> Spec {
        let mut spec = json!({
            "hostname": "web",
            "annotations": {KIND: "sandbox", SANDBOX_ID: "1", NO_PAUSE: "true"},
            "linux": {
                "namespaces": [
                    {"type": "pid"}, {"type": "mount"}, {"type": "ipc"}, {"type": "uts"}, {"type": "network", "path": "/run/netns/a"},
                ],
                "sysctl": {"kernel.shmmax": "1", "net.core.somaxconn": "2"},
            },
        });
        change(&mut spec);
        serde_json::from_value(spec).unwrap()
    }

    #[test]
    fn a_plain_sandbox_needs_no_pause_container() {
        let sysctls = [("kernel/shmmax", "1"), ("net/core/somaxconn", "2")];
        let expected = Shared {
            network: Some("/run/netns/a".into()),
            has_ipc: true,
            hostname: Some("web".into()),
            sysctls: sysctls.map(|(name, value)| (name.into(), value.into())).into(),
        };
        assert_eq!(sandbox(|_| ()).shared(), Some(expected));
        let of_machine = sandbox(|spec| spec["linux"] = json!({"namespaces": [{"type": "pid"}]}));
        assert_eq!(of_machine.shared(), Some(Shared::default()));
    }

    #[test]
    fn all_other_sandboxes_keep_their_pause_container() {
        let changes: [fn(&mut Value); 11] = [
            |spec| spec["annotations"][NO_PAUSE] = json!(""),
            |spec| spec["annotations"][KIND] = json!("container"),
            |spec| spec["linux"]["namespaces"][0] = json!({"type": "cgroup"}),
            |spec| spec["linux"]["namespaces"][1] = json!({"type": "user"}),
            |spec| spec["linux"]["namespaces"][2]["path"] = json!("/proc/1/ns/ipc"),
            |spec| spec["linux"]["mountLabel"] = json!("system_u:object_r:container_file_t:s0"),
            |spec| spec["hooks"] = json!({"createRuntime": [{"path": "/hook"}]}),
            // These would change settings of the machine.
            |spec| spec["linux"]["namespaces"][2] = json!({"type": "cgroup"}),
            |spec| spec["linux"]["namespaces"][4] = json!({"type": "cgroup"}),
            |spec| spec["linux"]["sysctl"]["kernel.core_pattern"] = json!("|/a"),
            |spec| spec["linux"]["sysctl"]["net./../kernel/panic"] = json!("1"),
        ];
        for (at, change) in changes.into_iter().enumerate() {
            assert_eq!(sandbox(change).shared(), None, "{at}");
        }
    }

    #[test]
    fn a_container_may_take_only_the_shared_namespaces_from_the_holder() {
        for (kind, path, expected) in [
            ("network", "/proc/7/ns/net", false),
            ("pid", "/proc/7/ns/pid", true),
            ("user", "/proc/7/ns/user", true),
            ("pid", "/proc/77/ns/pid", false),
        ] {
            let spec = sandbox(|spec| spec["linux"]["namespaces"] = json!([{"type": kind, "path": path}]));
            assert_eq!(spec.joins_machine_through(7), expected, "{path}");
        }
    }
}
