//! Changes that `up` makes to the machine itself: mounts and sysctls. They are recorded first, so that `down` can revert them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use nix::errno::Errno;
use nix::mount::umount;
use serde::{Deserialize, Serialize};

use super::config::Config;
use super::lock;
use crate::kernel;

/// Sysctls that are set if the machine itself is a node. Nodes in namespaces have separate ones.
const SYSCTLS: &[(&str, &str)] = &[("net/ipv4/ip_forward", "1")];
/// The same for IPv6. The agent sets it; here, only the previous value is recorded.
const IPV6_FORWARDING: &str = "net/ipv6/conf/all/forwarding";
/// File systems that are mounted: bpffs for pins, tracefs for tracepoints.
const FILE_SYSTEMS: &[(&str, &str)] = &[("bpf", "/sys/fs/bpf"), ("tracefs", "/sys/kernel/tracing")];

/// Changes to revert. The record is below `/run`, because the changes do not survive a reboot either.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Undo {
    /// Mount points of file systems that `up` mounted.
    mounted: Vec<PathBuf>,
    /// Previous values of sysctls.
    sysctls: BTreeMap<String, String>,
    /// The same for sysctls that only kubelets change.
    #[serde(default)]
    kubelet_sysctls: BTreeMap<String, String>,
    /// The network namespace to which `sysctls` belong.
    #[serde(default)]
    namespace: Option<PathBuf>,
}

/// Directories below `/run` of the other clusters on this machine.
fn others(run_dir: &Path) -> Vec<PathBuf> {
    let mut all = kernel::subdirectories(Path::new("/run/skep"));
    all.retain(|dir| dir != run_dir);
    all
}

/// The value that a sysctl had before clusters changed it. `others` are the records of the other clusters.
fn original(name: &str, others: &[Undo]) -> Result<String> {
    match others.iter().find_map(|other| other.sysctls.get(name)) {
        Some(value) => Ok(value.clone()),
        None => kernel::sysctl(name),
    }
}

impl Undo {
    fn file(run_dir: &Path) -> PathBuf {
        run_dir.join("undo.json")
    }

    fn read(run_dir: &Path) -> Self {
        fs::read(Self::file(run_dir))
            .ok()
            .and_then(|bytes| serde_json::from_slice(&bytes).ok())
            .unwrap_or_default()
    }

    fn write(&self, run_dir: &Path) -> Result<()> {
        fs::create_dir_all(run_dir)?;
        let file = Self::file(run_dir);
        fs::write(&file, serde_json::to_vec(self)?).with_context(|| format!("{}", file.display()))
    }

    /// Mounts file systems and sets sysctls, and records each change. The caller has the lock of the machine.
    ///
    /// # Errors
    /// When a file system cannot be mounted or a sysctl cannot be set.
    pub fn prepare(config: &Config) -> Result<()> {
        let run = config.run_dir();
        let mut undo = Self { namespace: fs::read_link("/proc/thread-self/ns/net").ok(), ..Self::read(&run) };
        undo.write(&run)?;
        let mut others: Vec<Self> = others(&run).iter().map(|other| Self::read(other)).collect();
        others.retain(|other| other.namespace == undo.namespace);
        for &(kind, at) in FILE_SYSTEMS {
            let at = Path::new(at);
            if kernel::ensure_mounted(kind, at)? {
                undo.mounted.push(at.to_path_buf());
                undo.write(&run)?;
            }
        }
        for &(name, value) in if config.lan.is_none() { SYSCTLS } else { &[] } {
            let previous = original(name, &others)?;
            if previous != value {
                undo.sysctls.entry(name.to_owned()).or_insert(previous);
                undo.write(&run)?;
                kernel::set_sysctl(name, value)?;
            }
        }
        if config.lan.is_none() && config.ipv6.is_some() {
            for name in [IPV6_FORWARDING.to_owned()].into_iter().chain(accept_ra_of_default_routes()) {
                let previous = original(&name, &others)?;
                undo.sysctls.entry(name).or_insert(previous);
            }
            undo.write(&run)?;
        }
        Ok(())
    }

    /// Records the values of these sysctls, which the cluster's kubelets will change.
    ///
    /// # Errors
    /// When the record cannot be written.
    pub fn expect_kubelets(config: &Config, sysctls: &[&str]) -> Result<()> {
        let _lock = lock::machine()?;
        let run = config.run_dir();
        let others: Vec<Self> = others(&run).iter().map(|other| Self::read(other)).collect();
        let mut undo = Self::read(&run);
        for &name in sysctls {
            // Kubelets of another cluster may have changed it already.
            let original = others.iter().find_map(|other| other.kubelet_sysctls.get(name).cloned());
            // The kernel may lack it.
            if let Some(value) = original.or_else(|| kernel::sysctl(name).ok()) {
                undo.kubelet_sysctls.entry(name.to_owned()).or_insert(value);
            }
        }
        undo.write(&run)
    }

    /// The sysctls to restore when this cluster is removed. Those that kubelets of one of the `others` have changed, too, are restored with
    /// that cluster.
    fn only_own(&self, others: &[Self]) -> BTreeMap<String, String> {
        let mut own = self.kubelet_sysctls.clone();
        own.retain(|name, _| !others.iter().any(|other| other.kubelet_sysctls.contains_key(name)));
        own
    }

    /// Moves the changes that another cluster needs to its record; returns whether there were any.
    fn hand_over(&mut self, other: &mut Self) -> bool {
        let before = (self.mounted.len(), self.sysctls.len());
        other.mounted.append(&mut self.mounted);
        if other.namespace == self.namespace {
            other.sysctls.append(&mut self.sysctls);
        }
        before != (self.mounted.len(), self.sysctls.len())
    }

    /// Reverts all changes. If there is another cluster, the record is moved to that one instead, because it needs them, too.
    /// Returns what could not be reverted. The caller has the lock of the machine.
    #[must_use]
    pub fn revert(config: &Config) -> Vec<String> {
        let run = config.run_dir();
        let mut undo = Self::read(&run);
        let others = others(&run);
        let records: Vec<Self> = others.iter().map(|other| Self::read(other)).collect();
        let mut left = restore(&undo.only_own(&records));
        for (dir, mut other) in others.iter().zip(records) {
            if undo.hand_over(&mut other) {
                left.extend(other.write(dir).err().map(|error| format!("{error:#}")));
            }
        }
        left.extend(restore(&undo.sysctls));
        for at in undo.mounted.iter().rev() {
            // Unmounting bpffs would destroy the pins of other programs.
            let used = at.ends_with("bpf") && holds_pins(at);
            // Somebody may have unmounted it already.
            if !used
                && let Err(error) = umount(at)
                && error != Errno::EINVAL
            {
                left.push(format!("cannot unmount {}: {error}", at.display()));
            }
        }
        left
    }
}

/// Sets sysctls to these values; returns what could not be set.
fn restore(sysctls: &BTreeMap<String, String>) -> Vec<String> {
    let set = |(name, value): (&String, &String)| kernel::set_sysctl(name, value).err();
    sysctls.iter().filter_map(set).map(|error| format!("{error:#}")).collect()
}

/// The sysctls `accept_ra` of the interfaces with a default route. The agent changes them, because a host with IPv6 forwarding
/// ignores router advertisements by default.
fn accept_ra_of_default_routes() -> Vec<String> {
    let read = |file: &str| fs::read_to_string(file).unwrap_or_default();
    let (v4, v6) = (read("/proc/net/route"), read("/proc/net/ipv6_route"));
    let names = default_interfaces(&v4, &v6);
    let sysctls = names.into_iter().map(|name| format!("net/ipv6/conf/{name}/accept_ra"));
    sysctls.filter(|name| kernel::sysctl(name).is_ok()).collect()
}

/// The interfaces with a default route of either family, from the texts of `/proc/net/route` and `/proc/net/ipv6_route`.
fn default_interfaces<'a>(v4: &'a str, v6: &'a str) -> BTreeSet<&'a str> {
    let of_v4 = v4.lines().skip(1).filter_map(|line| {
        let mut fields = line.split_whitespace();
        let name = fields.next()?;
        (fields.next()? == "00000000").then_some(name)
    });
    // The kernel's own unreachable default route belongs to `lo`.
    let of_v6 = v6.lines().filter(|line| line.starts_with("00000000000000000000000000000000 00 "));
    let of_v6 = of_v6.filter_map(|line| line.split_whitespace().next_back()).filter(|name| *name != "lo");
    of_v4.chain(of_v6).collect()
}

/// Whether a BPF file system contains anything but the kernel's own two iterators.
fn holds_pins(at: &Path) -> bool {
    let Ok(entries) = fs::read_dir(at) else { return false };
    let mut names = entries.flatten().map(|entry| entry.file_name());
    names.any(|name| name != "maps.debug" && name != "progs.debug")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sysctls_are_handed_over_only_within_a_network_namespace() {
        let at = |name: &str| Undo { namespace: Some(name.into()), ..Undo::default() };
        let mut own = Undo { sysctls: BTreeMap::from([("a".to_owned(), "0".to_owned())]), ..at("host") };
        assert!(!own.hand_over(&mut at("other")));
        let mut other = at("host");
        assert!(own.hand_over(&mut other));
        assert_eq!((own.sysctls.len(), other.sysctls.len()), (0, 1));
    }

    #[test]
    fn value_before_the_first_cluster_is_recorded() {
        let name = "kernel/ostype";
        let sysctls = BTreeMap::from([(name.to_owned(), "before".to_owned())]);
        let other = Undo { sysctls, ..Undo::default() };
        assert_eq!(original(name, &[Undo::default(), other]).unwrap(), "before");
        assert_eq!(original(name, &[Undo::default()]).unwrap(), "Linux");
    }

    #[test]
    fn default_routes_of_both_families_count() {
        let v4 = "Iface\tDestination\tGateway\neth0\t00000000\t010200C0\neth1\t000200C0\t00000000\n";
        let v6 = |to: &str, interface: &str| {
            let none = "0".repeat(32);
            format!("{to} {none} 00 {none} 00000400 00000001 00000000 00000003 {interface:>8}\n")
        };
        let default = format!("{} 00", "0".repeat(32));
        let v6 =
            [v6(&format!("{} 40", "20010db8".repeat(4)), "eth2"), v6(&default, "eth3"), v6(&default, "lo")];
        assert_eq!(default_interfaces(v4, &v6.concat()).into_iter().collect::<Vec<_>>(), ["eth0", "eth3"]);
    }

    #[test]
    fn sysctls_stay_while_kubelets_of_another_cluster_run() {
        let undo = |names: &[&str]| {
            let kubelet_sysctls = names.iter().map(|&name| (name.to_owned(), "0".to_owned())).collect();
            Undo { kubelet_sysctls, ..Undo::default() }
        };
        let (both, one) = (undo(&["kernel/panic", "vm/panic_on_oom"]), undo(&["kernel/panic"]));
        assert_eq!(both.only_own(&[Undo::default()]).len(), 2);
        assert_eq!(
            both.only_own(&[Undo::default(), one]).into_keys().collect::<Vec<_>>(),
            ["vm/panic_on_oom"]
        );
    }
}
