//! Eviction of pods from a node that runs short of memory, disk or process ids, or that exceed their limits for disk.
//! Source: kubelet `eviction/eviction_manager.go`, `eviction/helpers.go`, `eviction/api/types.go`.

pub mod pressure;
pub mod storage;
pub mod thresholds;
pub mod victim;

use crate::pressure::Condition;
use skep_pods_host::disk_usage::{DiskUsage, sum};
use skep_pods_host::machine::Level;
use skep_pods_volumes::local::Filling;
use std::collections::BTreeMap;

/// A resource of the node that can run short, in the order in which shortages are handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Signal {
    /// Memory.
    Memory,
    /// What all pods together may use of it.
    PodMemory,
    /// Bytes on the file system with volumes and logs.
    NodeDisk,
    /// Inodes there.
    NodeInodes,
    /// Bytes on the file system of the container runtime.
    ImageDisk,
    /// Inodes there.
    ImageInodes,
    /// Process ids.
    Pids,
}

impl Signal {
    /// The signals that have thresholds of their own.
    pub const ALL: [Self; 6] =
        [Self::Memory, Self::NodeDisk, Self::NodeInodes, Self::ImageDisk, Self::ImageInodes, Self::Pids];

    /// Name in flags and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Memory => "memory.available",
            Self::PodMemory => "allocatableMemory.available",
            Self::NodeDisk => "nodefs.available",
            Self::NodeInodes => "nodefs.inodesFree",
            Self::ImageDisk => "imagefs.available",
            Self::ImageInodes => "imagefs.inodesFree",
            Self::Pids => "pid.available",
        }
    }

    /// The resource in messages.
    pub fn resource(self) -> &'static str {
        match self {
            Self::Memory | Self::PodMemory => "memory",
            Self::NodeDisk | Self::ImageDisk => "ephemeral-storage",
            Self::NodeInodes | Self::ImageInodes => "inodes",
            Self::Pids => "pids",
        }
    }

    /// The condition of the node that reports a shortage.
    pub fn condition(self) -> Condition {
        match self {
            Self::Memory | Self::PodMemory => Condition::Memory,
            Self::Pids => Condition::Pids,
            _ => Condition::Disk,
        }
    }
}

/// Current levels; without those that cannot be read.
pub type Levels = BTreeMap<Signal, Level>;

/// What a container uses.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ContainerUsage {
    /// Name in the pod spec.
    pub name: String,
    /// Working set in bytes.
    pub memory: u64,
    /// Its writable layer.
    pub layer: DiskUsage,
    /// Its logs.
    pub logs: DiskUsage,
}

/// What a pod uses.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PodUsage {
    /// Running containers.
    pub containers: Vec<ContainerUsage>,
    /// Ephemeral volumes on the node's disk, by name.
    pub volumes: BTreeMap<String, DiskUsage>,
    /// Other files in the pod's directory, such as its `/etc/hosts`.
    pub other: DiskUsage,
    /// The local volumes on the node's disk to which it may write.
    pub claims: Vec<Filling>,
    /// Working set in bytes.
    pub memory: u64,
    /// Number of processes and threads.
    pub processes: u64,
}

impl PodUsage {
    /// The writable layers of all containers.
    fn layers(&self) -> DiskUsage {
        sum(self.containers.iter().map(|c| c.layer))
    }

    /// Logs, volumes and other files.
    fn files(&self) -> DiskUsage {
        sum(self.containers.iter().map(|c| c.logs).chain(self.volumes.values().copied()).chain([self.other]))
    }

    /// Everything on disk.
    fn disk(&self) -> DiskUsage {
        sum([self.layers(), self.files()])
    }
}
