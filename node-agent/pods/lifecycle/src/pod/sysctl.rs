//! Kernel parameters of pods (`securityContext.sysctls`): the safe ones, and those that the administrator allows.
//! Source: kubelet `sysctl/allowlist.go`, `sysctl/safe_sysctls.go`, component-helpers `node/util/sysctl`.

use super::rules::host_network;
use k8s_openapi::api::core::v1::PodSpec;
use std::str::FromStr;

/// Name of a sysctl with dots between its parts. One with slashes there may have dots within a part, which become slashes: the parameter
/// `net/ipv4/conf/eth0.5/forwarding` is called `net.ipv4.conf.eth0/5.forwarding`.
pub fn dotted(name: &str) -> String {
    let swap = |c: char| match c {
        '.' => '/',
        '/' => '.',
        c => c,
    };
    match name.chars().find(|c| matches!(c, '.' | '/')) {
        Some('/') => name.chars().map(swap).collect(),
        _ => name.to_owned(),
    }
}

/// The kind of namespace in which a sysctl has a value of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Namespace {
    Ipc,
    Network,
}

impl Namespace {
    /// The namespace of a sysctl, or of all that begin with a prefix.
    fn of(name: &str) -> Option<Self> {
        let is_ipc = ["kernel.shm", "kernel.msg", "fs.mqueue."].iter().any(|prefix| name.starts_with(prefix));
        if name.starts_with("net.") {
            Some(Self::Network)
        } else if is_ipc || name == "kernel.sem" {
            Some(Self::Ipc)
        } else {
            None
        }
    }

    /// Why a pod cannot set a sysctl of this namespace: it shares the host's.
    fn conflict(self, name: &str, spec: &PodSpec) -> Option<String> {
        let (shared, word) = match self {
            Self::Ipc => (spec.host_ipc == Some(true), "ipc"),
            Self::Network => (host_network(spec), "net"),
        };
        shared.then(|| format!("{name:?} not allowed with host {word} enabled"))
    }
}

/// Safe sysctls, and the first kernel version in which they have a namespace.
const SAFE: [(&str, (u32, u32)); 14] = [
    ("kernel.shm_rmid_forced", (0, 0)),
    ("net.ipv4.ip_local_port_range", (0, 0)),
    ("net.ipv4.tcp_syncookies", (0, 0)),
    ("net.ipv4.ping_group_range", (0, 0)),
    ("net.ipv4.ip_unprivileged_port_start", (0, 0)),
    ("net.ipv4.ip_local_reserved_ports", (3, 16)),
    ("net.ipv4.tcp_keepalive_time", (4, 5)),
    ("net.ipv4.tcp_fin_timeout", (4, 6)),
    ("net.ipv4.tcp_keepalive_intvl", (4, 5)),
    ("net.ipv4.tcp_keepalive_probes", (4, 5)),
    ("net.ipv4.tcp_rmem", (4, 15)),
    ("net.ipv4.tcp_wmem", (4, 15)),
    ("net.ipv4.tcp_slow_start_after_idle", (4, 15)),
    ("net.ipv4.tcp_notsent_lowat", (4, 6)),
];

/// A sysctl that the administrator allows to pods besides the safe ones, or all that begin alike, as in `net.*`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SysctlPattern(String);

impl FromStr for SysctlPattern {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let pattern = dotted(text.trim());
        let prefix = pattern.strip_suffix('*').unwrap_or(&pattern);
        let known =
            |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '.' | '/' | '-' | '_');
        if prefix.is_empty() || !prefix.chars().all(known) {
            return Err(format!(
                "invalid sysctl {text:?}; use a name such as net.core.somaxconn, or a prefix such as kernel.msg*"
            ));
        }
        if Namespace::of(prefix).is_none() {
            return Err(format!(
                "the sysctl {text:?} has no namespace, so a pod would change it for the whole node; pods can set net.*, \
                 kernel.shm*, kernel.msg*, kernel.sem and fs.mqueue.*"
            ));
        }
        Ok(Self(pattern))
    }
}

impl SysctlPattern {
    fn matches(&self, name: &str) -> bool {
        match self.0.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => self.0 == name,
        }
    }
}

/// Why a pod cannot set one of its sysctls on a node with this kernel that also allows `more` than the safe ones.
pub fn problem(spec: &PodSpec, kernel: (u32, u32), more: &[SysctlPattern]) -> Option<String> {
    let list = spec.security_context.as_ref().and_then(|context| context.sysctls.as_ref());
    list.into_iter().flatten().find_map(|sysctl| {
        let name = dotted(&sysctl.name);
        let is_safe = SAFE.iter().any(|(safe, since)| *safe == name && kernel >= *since);
        match Namespace::of(&name) {
            Some(namespace) if is_safe || more.iter().any(|pattern| pattern.matches(&name)) => {
                namespace.conflict(&name, spec)
            }
            _ => Some(format!("{name:?} not allowlisted")),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn problem_of(name: &str, fields: Value, kernel: (u32, u32), more: &[&str]) -> Option<String> {
        let mut spec =
            json!({"containers": [], "securityContext": {"sysctls": [{"name": name, "value": "1"}]}});
        spec.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        let more: Vec<SysctlPattern> = more.iter().map(|pattern| pattern.parse().unwrap()).collect();
        problem(&serde_json::from_value(spec).unwrap(), kernel, &more)
    }

    #[test]
    fn only_safe_sysctls_are_allowed_without_configuration() {
        let of = |name: &str, fields: Value| problem_of(name, fields, (6, 1), &[]);
        assert_eq!(of("kernel.shm_rmid_forced", json!({})), None);
        assert_eq!(of("net/ipv4/tcp_syncookies", json!({})), None);
        assert_eq!(of("net.ipv4.tcp_slow_start_after_idle", json!({})), None);
        assert_eq!(of("net.ipv4.tcp_notsent_lowat", json!({})), None);
        assert_eq!(of("kernel.msgmax", json!({})).as_deref(), Some("\"kernel.msgmax\" not allowlisted"));
        let net = Some("\"net.ipv4.tcp_syncookies\" not allowed with host net enabled".to_owned());
        assert_eq!(of("net.ipv4.tcp_syncookies", json!({"hostNetwork": true})), net);
        let ipc = Some("\"kernel.shm_rmid_forced\" not allowed with host ipc enabled".to_owned());
        assert_eq!(of("kernel.shm_rmid_forced", json!({"hostIPC": true})), ipc);
        assert!(problem_of("net.ipv4.tcp_rmem", json!({}), (4, 14), &[]).is_some());
        assert_eq!(problem_of("net.ipv4.tcp_rmem", json!({}), (4, 15), &[]), None);
    }

    #[test]
    fn parts_of_a_name_are_separated_by_dots() {
        let rows = [
            ("kernel.sem", "kernel.sem"),
            ("net/core/somaxconn", "net.core.somaxconn"),
            ("net/ipv4/conf/eth0.5/forwarding", "net.ipv4.conf.eth0/5.forwarding"),
            ("net.ipv4.conf.eth0/5.forwarding", "net.ipv4.conf.eth0/5.forwarding"),
        ];
        for (name, parts) in rows {
            assert_eq!(dotted(name), parts);
            assert_eq!(problem_of(name, json!({}), (6, 1), &[name]), None);
        }
    }

    #[test]
    fn patterns_allow_what_begins_alike() {
        let of = |name: &str, fields: Value| {
            problem_of(name, fields, (6, 1), &["kernel.msg*", "net/core/somaxconn"])
        };
        assert_eq!(of("kernel.msgmax", json!({})), None);
        assert_eq!(of("net.core.somaxconn", json!({})), None);
        assert!(of("net.core.somaxconn2", json!({})).is_some());
        assert!(of("kernel.sem", json!({})).is_some());
        assert!(of("kernel.msgmax", json!({"hostIPC": true})).unwrap().contains("host ipc"));
        assert!(of("net.core.somaxconn", json!({"hostNetwork": true})).unwrap().contains("host net"));
    }

    #[test]
    fn patterns_of_the_whole_node_are_refused() {
        for good in ["net.*", "kernel.shm*", "kernel.sem", "fs.mqueue.*", "fs.mqueue.msg_max"] {
            assert_eq!(good.parse::<SysctlPattern>(), Ok(SysctlPattern(good.into())));
        }
        for node in ["vm.swappiness", "kernel.*", "fs.*", "kernel.panic"] {
            assert!(node.parse::<SysctlPattern>().unwrap_err().contains("has no namespace"), "{node}");
        }
        for bad in ["", "*", "net.*.x", "Net.core"] {
            assert!(bad.parse::<SysctlPattern>().unwrap_err().contains("invalid sysctl"), "{bad}");
        }
    }
}
