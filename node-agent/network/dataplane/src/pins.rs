//! Paths of the pins, and the table of programs and maps.

use std::fs;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::{Path, PathBuf};

use aya_obj::generated::bpf_attach_type;
use nix::fcntl::{Flock, FlockArg};
use nix::mount::{MsFlags, mount};
use nix::sys::statfs::{BPF_FS_MAGIC, statfs};

use crate::error::{Error, Result};
use crate::sys;

/// Every map that a node always has, by its name, which is also the name of its pin.
pub(crate) const MAPS: &[&str] = &[
    "CONFIG",
    "META",
    "SERVICES",
    "SLOTS",
    "BACKENDS",
    "LOCAL_BACKENDS",
    "NODE_ADDRS",
    "UPLINKS",
    "TUNNEL",
    "RANGES",
    "SUBSTITUTES",
    "USAGE",
    "ALLOWANCES",
    "AFFINITIES",
    "SOCKETS",
    "FLOWS",
    "CONNTRACK",
    "FRAGMENTS",
    "HELD_FRAGMENTS",
    "ENDPOINTS",
    "PODS",
    "COUNTERS",
    "DROPS",
    "NAMESPACES",
    "PACKET_CLIENTS",
    "PODS_CGROUP",
    "POLICY",
    "POD_POLICIES",
    "PEER_CLASSES",
    "BLOCK_CLASSES",
    "VERDICTS",
    "POLICY_FLOWS",
    "NODES",
    "POD_RANGES",
    "NO_SNAT",
    "ENCRYPTED_NODES",
    "POOL_ADDRESSES",
    "EGRESS_RULES",
    "EGRESS_ADDRESSES",
    "EGRESS_MARKS",
    "EGRESS_NODES",
    "EGRESS_LINK",
    "SIGHTINGS",
    "REMOTES",
    "DOUBTS",
    "STREAMS",
    "EDGES",
    "DATAGRAMS",
    "CAPTURES",
    "EVENTS",
    "OMITTED",
    "HTTP_OMITTED",
];

/// Where a program is attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AttachPoint {
    /// The node's cgroup, with this hook.
    Cgroup(bpf_attach_type),
    /// The cgroups of pods whose requests are counted, with this hook.
    PodCgroup(bpf_attach_type),
    /// The host's side of each pod's veth pair.
    Pod(Direction),
    /// Each uplink.
    Uplink(Direction),
    /// The VXLAN interface to nodes on other networks, if there is one.
    Tunnel(Direction),
    /// The ingress of the VXLAN interface for egress addresses, if there is one.
    EgressLink,
    /// The driver of the main uplink (XDP).
    Xdp,
}

/// Direction of traffic on an interface, seen from the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    Ingress,
    Egress,
}

impl Direction {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Ingress => "ingress",
            Self::Egress => "egress",
        }
    }

    pub(crate) const fn tcx(self) -> bpf_attach_type {
        match self {
            Self::Ingress => bpf_attach_type::BPF_TCX_INGRESS,
            Self::Egress => bpf_attach_type::BPF_TCX_EGRESS,
        }
    }
}

/// A program of the object.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Hook {
    /// Name of the program and of its pin.
    pub(crate) program: &'static str,
    /// Where it is attached.
    pub(crate) point: AttachPoint,
    /// Name of the attach point in reports.
    pub(crate) label: &'static str,
}

impl Hook {
    /// Whether all traffic works without the program, so that a kernel may refuse it.
    pub(crate) fn is_optional(&self) -> bool {
        matches!(self.point, AttachPoint::Xdp | AttachPoint::Cgroup(bpf_attach_type::BPF_CGROUP_SOCK_OPS))
    }
}

const fn cgroup(program: &'static str, at: bpf_attach_type, label: &'static str) -> Hook {
    Hook { program, point: AttachPoint::Cgroup(at), label }
}

const fn http(program: &'static str, at: bpf_attach_type, label: &'static str) -> Hook {
    Hook { program, point: AttachPoint::PodCgroup(at), label }
}

/// How the names of links begin that [`Pins::http_link`] returns.
const HTTP_LINK: &str = "http_";

/// The program of the interface for egress addresses.
pub(crate) const FROM_EGRESS: Hook =
    Hook { program: "skep_from_egress", point: AttachPoint::EgressLink, label: "ingress" };

/// The programs that are always loaded.
pub(crate) const HOOKS: &[Hook] = &[
    // The first one removes what the next ones store.
    cgroup("skep_release", bpf_attach_type::BPF_CGROUP_INET_SOCK_RELEASE, "release"),
    cgroup("skep_connect4", bpf_attach_type::BPF_CGROUP_INET4_CONNECT, "connect4"),
    cgroup("skep_connect6", bpf_attach_type::BPF_CGROUP_INET6_CONNECT, "connect6"),
    cgroup("skep_sendmsg4", bpf_attach_type::BPF_CGROUP_UDP4_SENDMSG, "sendmsg4"),
    cgroup("skep_sendmsg6", bpf_attach_type::BPF_CGROUP_UDP6_SENDMSG, "sendmsg6"),
    cgroup("skep_recvmsg4", bpf_attach_type::BPF_CGROUP_UDP4_RECVMSG, "recvmsg4"),
    cgroup("skep_recvmsg6", bpf_attach_type::BPF_CGROUP_UDP6_RECVMSG, "recvmsg6"),
    cgroup("skep_getpeer4", bpf_attach_type::BPF_CGROUP_INET4_GETPEERNAME, "getpeername4"),
    cgroup("skep_getpeer6", bpf_attach_type::BPF_CGROUP_INET6_GETPEERNAME, "getpeername6"),
    cgroup("skep_stream", bpf_attach_type::BPF_CGROUP_SOCK_OPS, "sockops"),
    Hook { program: "skep_from_pod", point: AttachPoint::Pod(Direction::Ingress), label: "ingress" },
    Hook { program: "skep_to_pod", point: AttachPoint::Pod(Direction::Egress), label: "egress" },
    Hook { program: "skep_from_net", point: AttachPoint::Uplink(Direction::Ingress), label: "ingress" },
    Hook { program: "skep_to_net", point: AttachPoint::Uplink(Direction::Egress), label: "egress" },
    Hook { program: "skep_from_tunnel", point: AttachPoint::Tunnel(Direction::Ingress), label: "ingress" },
    Hook { program: "skep_to_tunnel", point: AttachPoint::Tunnel(Direction::Egress), label: "egress" },
    FROM_EGRESS,
    Hook { program: "skep_from_wire", point: AttachPoint::Xdp, label: "xdp" },
];

/// The programs of pods whose requests are counted: two for only HTTP/1, and two for all protocols. They are loaded on demand.
pub(crate) const CALL_HOOKS: &[Hook] = &[
    http("skep_http_request", bpf_attach_type::BPF_CGROUP_INET_INGRESS, "ingress"),
    http("skep_http_response", bpf_attach_type::BPF_CGROUP_INET_EGRESS, "egress"),
    http("skep_calls_in", bpf_attach_type::BPF_CGROUP_INET_INGRESS, "ingress"),
    http("skep_calls_out", bpf_attach_type::BPF_CGROUP_INET_EGRESS, "egress"),
];

/// The pins of a node in one layout.
#[derive(Clone, Debug)]
pub(crate) struct Pins {
    root: PathBuf,
}

/// The directory of a node, for all layouts. Names in the BPF file system cannot contain dots, and DNS subdomains
/// cannot contain underscores, so dots become underscores.
pub(crate) fn node_dir(bpffs: &Path, cluster: &str, node: &str) -> Result<PathBuf> {
    let part = |what: &str, name: &str| {
        let ok = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-' || c == '.';
        if name.is_empty() || name.len() > 253 || !name.chars().all(ok) {
            return Err(Error::Invalid(format!("{what} {name:?} is not a DNS subdomain")));
        }
        Ok(name.replace('.', "_"))
    };
    Ok(bpffs.join("skep").join(part("cluster name", cluster)?).join(part("node name", node)?))
}

impl Pins {
    /// The pins of the current layout.
    pub(crate) fn of(bpffs: &Path, cluster: &str, node: &str) -> Result<Self> {
        let root = node_dir(bpffs, cluster, node)?.join(format!("v{}", skep_abi::LAYOUT));
        Ok(Self { root })
    }

    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    /// The pins of other layouts, each with the layout's number.
    pub(crate) fn others(&self) -> Result<Vec<(u32, Self)>> {
        let Some(dir) = self.root.parent() else { return Ok(Vec::new()) };
        let entries = match fs::read_dir(dir) {
            Ok(entries) => entries,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(e) => return Err(file("cannot list", dir)(e)),
        };
        let mut others = Vec::new();
        for entry in entries {
            let root = entry.map_err(file("cannot list", dir))?.path();
            let name = root.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            let layout = name.strip_prefix('v').and_then(|number| number.parse().ok());
            if let Some(layout) = layout.filter(|_| root != self.root) {
                others.push((layout, Self { root }));
            }
        }
        Ok(others)
    }

    pub(crate) fn map(&self, name: &str) -> PathBuf {
        self.root.join("maps").join(name)
    }

    pub(crate) fn program(&self, name: &str) -> PathBuf {
        self.root.join("programs").join(name)
    }

    pub(crate) fn links(&self) -> PathBuf {
        self.root.join("links")
    }

    /// The link of a hook with one attach point on the node, or of the main uplink.
    pub(crate) fn node_link(&self, hook: &Hook) -> PathBuf {
        let kind = match hook.point {
            AttachPoint::Cgroup(_) | AttachPoint::PodCgroup(_) => "cgroup",
            AttachPoint::Tunnel(_) => "tunnel",
            AttachPoint::EgressLink => "egress",
            AttachPoint::Uplink(_) | AttachPoint::Xdp | AttachPoint::Pod(_) => "uplink",
        };
        self.links().join(format!("{kind}_{}", hook.label))
    }

    /// The link of a hook on a pod's interface.
    pub(crate) fn pod_link(&self, ifindex: u32, direction: Direction) -> PathBuf {
        self.links().join(format!("pod_{ifindex}_{}", direction.name()))
    }

    /// The link of a hook on the cgroup of a pod, which has this ID.
    pub(crate) fn http_link(&self, cgroup: u64, hook: &Hook) -> PathBuf {
        self.links().join(format!("{HTTP_LINK}{cgroup}_{}", hook.label))
    }

    /// Whether a link is one of [`Self::http_link`].
    pub(crate) fn is_http_link(link: &Path) -> bool {
        link.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(HTTP_LINK.as_bytes()))
    }

    /// The link of a hook on an uplink.
    pub(crate) fn uplink_link(&self, ifindex: u32, direction: Direction) -> PathBuf {
        self.links().join(format!("uplink_{ifindex}_{}", direction.name()))
    }

    /// Creates the directories, mounts the BPF file system if necessary, and locks the pins.
    pub(crate) fn prepare(&self, bpffs: &Path) -> Result<Vec<Flock<fs::File>>> {
        mount_bpffs(bpffs).map_err(|source| Error::Bpffs { path: bpffs.to_owned(), source })?;
        for dir in ["maps", "programs", "links"] {
            let dir = self.root.join(dir);
            fs::create_dir_all(&dir).map_err(file("cannot create", &dir))?;
        }
        self.lock()
    }

    /// Locks the pins of all layouts, so that only one agent, of any version, uses them.
    pub(crate) fn lock(&self) -> Result<Vec<Flock<fs::File>>> {
        let mut locks = vec![lock(&self.root)?];
        for (_, other) in self.others()? {
            locks.push(lock(&other.root)?);
        }
        Ok(locks)
    }
}

fn lock(at: &Path) -> Result<Flock<fs::File>> {
    let dir = fs::File::open(at).map_err(file("cannot open", at))?;
    Flock::lock(dir, FlockArg::LockExclusiveNonblock).map_err(|(_, errno)| match errno {
        nix::errno::Errno::EWOULDBLOCK => Error::Locked { path: at.to_owned() },
        other => file("cannot lock", at)(other.into()),
    })
}

/// Adds the failed action and its path to an I/O error.
pub(crate) fn file(action: &'static str, path: &Path) -> impl Fn(io::Error) -> Error + use<> {
    let path = path.to_owned();
    move |source| Error::File { action, path: path.clone(), source }
}

/// Adds the `bpf(2)` command and its object to an error.
pub(crate) fn syscall(call: &'static str, what: impl Into<String>) -> impl FnOnce(io::Error) -> Error {
    let what = what.into();
    move |source| Error::Syscall { call, what, source }
}

fn mount_bpffs(at: &Path) -> io::Result<()> {
    match statfs(at) {
        Ok(stat) if stat.filesystem_type() == BPF_FS_MAGIC => return Ok(()),
        Ok(_) => {}
        Err(nix::errno::Errno::ENOENT) => fs::create_dir_all(at)?,
        Err(errno) => return Err(errno.into()),
    }
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    mount(Some("bpf"), at, Some("bpf"), flags, Some("mode=0700"))?;
    Ok(())
}

/// Opens a pin; `None` if there is none.
pub(crate) fn open_pin(at: &Path) -> Result<Option<OwnedFd>> {
    match sys::obj_get(at) {
        Ok(fd) => Ok(Some(fd)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(syscall("BPF_OBJ_GET", at.display().to_string())(e)),
    }
}

/// Opens a pinned program.
pub(crate) fn open_program(pins: &Pins, name: &str) -> Result<OwnedFd> {
    let missing = || Error::Program { name: name.to_owned(), reason: "its pin is missing".to_owned() };
    open_pin(&pins.program(name))?.ok_or_else(missing)
}

/// Pins an object atomically in place of another one.
pub(crate) fn replace_pin(fd: &OwnedFd, at: &Path) -> Result<()> {
    let mut name = at.file_name().unwrap_or_default().to_owned();
    name.push("_new");
    let temporary = at.with_file_name(name);
    match fs::remove_file(&temporary) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(file("cannot remove", &temporary)(e)),
        _ => {}
    }
    sys::obj_pin(fd.as_fd(), &temporary).map_err(syscall("BPF_OBJ_PIN", temporary.display().to_string()))?;
    fs::rename(&temporary, at).map_err(file("cannot rename to", at))
}

/// Removes a pin. False if there is none.
pub(crate) fn unpin(at: &Path) -> Result<bool> {
    match fs::remove_file(at) {
        Ok(()) => Ok(true),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(e) => Err(file("cannot remove", at)(e)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_names_map_to_unique_paths_without_dots() {
        let dir = |node| node_dir(Path::new("/b"), "skep", node);
        assert_eq!(dir("n1.example.org").unwrap(), Path::new("/b/skep/skep/n1_example_org"));
        assert_ne!(dir("a.b").unwrap(), dir("a-b").unwrap());
        for bad in ["", "..", "a/b", "a_b", "A"] {
            let result = dir(bad);
            assert!(result.is_err() || bad == "..", "{bad}: {result:?}");
        }
        assert_eq!(dir("..").unwrap(), Path::new("/b/skep/skep/__"), "dots cannot leave the directory");
    }
}
