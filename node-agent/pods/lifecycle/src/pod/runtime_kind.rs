//! Where container runtimes differ although they serve the same interface.

use super::cgroups::Driver;

/// A container runtime. Unknown ones are treated as containerd.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum RuntimeKind {
    /// containerd.
    #[default]
    Containerd,
    /// CRI-O.
    CriO,
}

impl RuntimeKind {
    /// The runtime that reports this name with its version.
    pub fn named(name: &str) -> Self {
        if name == Self::CriO.name() { Self::CriO } else { Self::Containerd }
    }

    /// Its name, with which the ids of containers begin in the status of pods.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Containerd => "containerd",
            Self::CriO => "cri-o",
        }
    }

    /// Cgroup of a container or of a sandbox's own process, in the cgroup of its pod.
    pub fn cgroup(self, driver: Driver, pod: &str, id: &str) -> String {
        match (self, driver) {
            (Self::Containerd, Driver::Cgroupfs) => format!("{pod}/{id}"),
            (Self::Containerd, Driver::Systemd) => format!("{pod}/cri-containerd-{id}.scope"),
            (Self::CriO, Driver::Cgroupfs) => format!("{pod}/crio-{id}"),
            (Self::CriO, Driver::Systemd) => format!("{pod}/crio-{id}.scope"),
        }
    }
}
