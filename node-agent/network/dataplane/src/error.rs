//! Errors of the dataplane.

use std::io;
use std::path::PathBuf;

/// Errors of the dataplane's user-space side.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The eBPF object could not be read.
    #[error("cannot read the eBPF object {path}: {source}")]
    Object {
        /// The file.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// No BPF file system is mounted at the given place, and none could be mounted.
    #[error("no BPF file system at {path}, and it could not be mounted: {source}")]
    Bpffs {
        /// The mount point.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// A directory or file of the pins, or of the cgroup hierarchy, could not be used.
    #[error("{action} {path}: {source}")]
    File {
        /// What was tried.
        action: &'static str,
        /// On what.
        path: PathBuf,
        /// Why it failed.
        source: io::Error,
    },
    /// Another process uses the pins of this node.
    #[error("another agent uses the pins in {path}: stop that agent first")]
    Locked {
        /// The directory.
        path: PathBuf,
    },
    /// The pins have a layout that this version does not know.
    #[error(
        "the pins in {path} have layout {found}, and this build knows {known}: run the build that made them or a later one, \
         or remove them, which ends the connections of the node's pods"
    )]
    Layout {
        /// The directory.
        path: PathBuf,
        /// The layout version of the pins.
        found: u32,
        /// The layout of this version.
        known: u32,
    },
    /// The object could not be loaded.
    #[error("cannot load the eBPF object: {0}")]
    Load(#[from] aya::EbpfError),
    /// The kernel refused a program, or the object lacks it.
    #[error("eBPF program {name}: {reason}")]
    Program {
        /// The program's name.
        name: String,
        /// The reason, with the verifier's last lines.
        reason: String,
    },
    /// A map could not be opened, read or written.
    #[error("eBPF map {name}: {source}")]
    Map {
        /// The map's name.
        name: &'static str,
        /// Why.
        source: aya::maps::MapError,
    },
    /// A map is too small for the network policies. All entries that fit are in force.
    #[error(
        "eBPF map {name} has room for {size} entries, but the network policies need {needed}: connections that the missing \
         ones would allow are denied. Use fewer or larger address ranges, or fewer different ports and selectors, or raise the \
         setting ebpf-map-scale"
    )]
    PoliciesTooLarge {
        /// The map's name.
        name: &'static str,
        /// Number of entries that the policies need.
        needed: usize,
        /// Number of entries that fit.
        size: usize,
    },
    /// The map of the nodes' addresses is too small.
    #[error("eBPF map NODES has no room for the addresses of all nodes: raise the setting ebpf-map-scale")]
    TooManyNodes,
    /// A `bpf(2)` call failed.
    #[error("{call} for {what}: {source}")]
    Syscall {
        /// The command.
        call: &'static str,
        /// The object of the call.
        what: String,
        /// Why it failed.
        source: io::Error,
    },
    /// An interface does not exist in this network namespace, or has no address of the needed family.
    #[error("interface {name}: {reason}")]
    Interface {
        /// The name or index of the interface.
        name: String,
        /// What is missing.
        reason: String,
    },
    /// An invalid argument.
    #[error("{0}")]
    Invalid(String),
}

impl Error {
    /// Whether a map is full (`E2BIG` of `BPF_MAP_UPDATE_ELEM`, or `ENOSPC` for a longest-prefix table).
    #[must_use]
    pub fn is_full(&self) -> bool {
        matches!(self, Self::PoliciesTooLarge { .. } | Self::TooManyNodes)
            || matches!(self.errno(), Some(libc::E2BIG | libc::ENOSPC))
    }

    /// The error number of a `bpf(2)` call.
    pub(crate) fn errno(&self) -> Option<i32> {
        match self {
            Self::Map { source: aya::maps::MapError::SyscallError(error), .. } => {
                error.io_error.raw_os_error()
            }
            Self::Syscall { source, .. } => source.raw_os_error(),
            _ => None,
        }
    }
}

/// Result of the dataplane's functions.
pub type Result<T, E = Error> = std::result::Result<T, E>;
