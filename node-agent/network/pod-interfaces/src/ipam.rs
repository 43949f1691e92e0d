//! Allocation of pod IPs from the node's pod CIDRs. Allocations are written to disk before they are used.
//!
//! One file per attachment (sandbox and interface name), replaced atomically, and a copy of it.

use serde::{Deserialize, Serialize};
use skep_base::cidr::{self, IpNet};
use skep_base::file::{self, Durability};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};

/// A pod CIDR of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Range(IpNet);

impl Range {
    /// Parses `a.b.c.d/n`, with `n` up to 30, or `a:b::/n`, with `n` up to 126.
    pub fn parse(s: &str) -> Option<Self> {
        let net = cidr::parse(s)?.trunc();
        (1..=net.max_prefix_len() - 2).contains(&net.prefix_len()).then_some(Self(net))
    }

    /// Whether it is an IPv4 range.
    pub fn is_ipv4(&self) -> bool {
        self.0.addr().is_ipv4()
    }

    /// Whether it contains the address.
    pub fn contains(&self, ip: IpAddr) -> bool {
        self.0.contains(&ip)
    }

    /// The first free address after `last`, with wraparound.
    pub fn next_free(&self, last: Option<IpAddr>, used: &BTreeSet<IpAddr>) -> Option<IpAddr> {
        // Without the first two addresses (network and tunnel) and the last one (broadcast).
        let usable = 2..cidr::last_offset(&self.0);
        let next = last.and_then(|ip| cidr::offset(&self.0, ip)).map(|offset| offset + 1);
        let from = next.filter(|offset| usable.contains(offset)).unwrap_or(usable.start);
        let offsets = (from..usable.end).chain(usable.start..from);
        offsets.map(|offset| cidr::nth(&self.0, offset)).find(|ip| !used.contains(ip))
    }
}

/// Network attachment of a sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Format version.
    pub format: u32,
    /// Id of the sandbox.
    pub sandbox: String,
    /// The IPv4 address.
    pub ip: Ipv4Addr,
    /// The IPv6 address; `None` in IPv4 clusters and in files written before this field existed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ip6: Option<Ipv6Addr>,
    /// Interface name in the pod.
    pub ifname: String,
    /// Interface name on the host.
    pub host_ifname: String,
    /// Path of the pod's network namespace.
    pub netns: PathBuf,
    /// Pod uid.
    pub uid: String,
    /// Pod namespace.
    pub namespace: String,
    /// Pod name.
    pub name: String,
    /// Time of allocation in seconds since the epoch.
    pub since: i64,
    /// Whether bandwidth limits are, or were, applied.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub limited: bool,
}

impl Record {
    /// All addresses, IPv4 first.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        std::iter::once(IpAddr::V4(self.ip)).chain(self.ip6.map(IpAddr::V6))
    }
}

/// Name of a pod's first interface. Others are additional ones of the same pod.
pub const MAIN_INTERFACE: &str = "eth0";

const FORMAT: u32 = 1;
/// Extension of the second file of a record.
const COPY: &str = "copy";

/// Pod CIDRs of a node: IPv4, and IPv6 in dual-stack clusters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ranges {
    v4: Range,
    v6: Option<Range>,
}

impl Ranges {
    /// Parses `spec.podCIDRs` in any order; `None` without an IPv4 range.
    pub fn of<'a>(cidrs: impl IntoIterator<Item = &'a str>) -> Option<Self> {
        let all: Vec<Range> = cidrs.into_iter().filter_map(Range::parse).collect();
        let first = |v4: bool| all.iter().copied().find(|range| range.is_ipv4() == v4);
        Some(Self { v4: first(true)?, v6: first(false) })
    }

    /// Only the IPv4 range, for kernels without IPv6.
    pub fn without_ipv6(self) -> Self {
        Self { v6: None, ..self }
    }
}

/// All allocated pod IPs of this node.
#[derive(Debug)]
pub struct Ipam {
    dir: PathBuf,
    ranges: Option<Ranges>,
    last: Option<Ipv4Addr>,
    last6: Option<Ipv6Addr>,
    /// By sandbox id and interface name.
    records: BTreeMap<(String, String), Record>,
    lost: Vec<(String, String)>,
}

/// Whether a sandbox id can be used as a file name.
pub fn valid_id(id: &str) -> bool {
    !id.is_empty()
        && id.len() <= 128
        && id.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_'))
}

/// Whether the kernel accepts an interface name (`dev_valid_name`).
pub fn valid_ifname(name: &str) -> bool {
    let is_part = |b: u8| b.is_ascii_graphic() && !matches!(b, b'/' | b':');
    !matches!(name, "" | "." | "..") && name.len() <= 15 && name.bytes().all(is_part)
}

impl Ipam {
    /// Reads existing allocations. A damaged file is written again from its copy. Fails for the file of a newer version.
    pub fn open(dir: &Path) -> io::Result<Self> {
        std::fs::create_dir_all(dir)?;
        let mut files = BTreeSet::new();
        for e in std::fs::read_dir(dir)? {
            let path = e?.path();
            match path.extension().and_then(|x| x.to_str()) {
                // Earlier versions named unfinished files `.tmp`.
                Some("new" | "tmp") => std::fs::remove_file(&path)?,
                Some("json" | COPY) => drop(files.insert(path.with_extension("json"))),
                _ => {}
            }
        }
        let (mut records, mut lost) = (BTreeMap::new(), Vec::new());
        for path in files {
            let (original, copy) = (read(&path)?, read(&path.with_extension(COPY))?);
            let Some(r) = original.clone().or_else(|| copy.clone()) else {
                tracing::error!(file = %path.display(), "the record of a pod's address is damaged, so the sandbox with that id is disconnected");
                let name = path.file_stem().unwrap_or_default().to_string_lossy();
                let (sandbox, ifname) = name.split_once('.').unwrap_or((&name, MAIN_INTERFACE));
                lost.push((sandbox.to_owned(), ifname.to_owned()));
                continue;
            };
            let own = dir.join(file_name(&r.sandbox, &r.ifname));
            if original.is_some() && path != own {
                std::fs::rename(&path, own)?;
            }
            // The disk may be full.
            if original != copy
                && let Err(error) = write(dir, &r)
            {
                tracing::warn!(file = %path.display(), %error, "cannot write the record of a pod's address again");
            }
            records.insert((r.sandbox.clone(), r.ifname.clone()), r);
        }
        let last = records.values().max_by_key(|r: &&Record| r.since).map(|r| r.ip);
        let with_ip6 = records.values().filter(|r: &&Record| r.ip6.is_some());
        let last6 = with_ip6.max_by_key(|r| r.since).and_then(|r| r.ip6);
        Ok(Self { dir: dir.to_path_buf(), ranges: None, last, last6, records, lost })
    }

    /// Sandbox and interface of the allocations whose addresses are unknown. They must be disconnected and released before others are made.
    pub fn lost(&self) -> &[(String, String)] {
        &self.lost
    }

    /// Sets the ranges for new allocations. Existing ones stay.
    pub fn set_ranges(&mut self, ranges: Ranges) {
        self.ranges = Some(ranges);
    }

    /// The ranges, once known.
    pub fn ranges(&self) -> Option<Ranges> {
        self.ranges
    }

    /// The allocation of a sandbox's interface.
    pub fn get(&self, sandbox: &str, ifname: &str) -> Option<&Record> {
        self.records.get(&(sandbox.to_owned(), ifname.to_owned()))
    }

    /// All allocations.
    pub fn records(&self) -> impl Iterator<Item = &Record> {
        self.records.values()
    }

    /// Allocates one address per family to a sandbox's interface; returns the existing ones if there are any. No pod may use them before
    /// they are saved ([`Allocation::save`]).
    pub fn allocate(&mut self, mut wanted: Record) -> io::Result<Allocation> {
        let allocation = |record: Record| Allocation { dir: self.dir.clone(), record };
        if let Some(r) = self.get(&wanted.sandbox, &wanted.ifname) {
            return Ok(allocation(r.clone()));
        }
        let ranges = self.ranges.ok_or_else(|| io::Error::other("the node has no pod CIDR yet"))?;
        let used: BTreeSet<IpAddr> = self.records.values().flat_map(Record::addresses).collect();
        let full = || io::Error::other("no free IP address in the node's pod CIDR");
        let Some(IpAddr::V4(ip)) = ranges.v4.next_free(self.last.map(IpAddr::V4), &used) else {
            return Err(full());
        };
        wanted.ip = ip;
        wanted.ip6 = match ranges.v6.map(|range| range.next_free(self.last6.map(IpAddr::V6), &used)) {
            None => None,
            Some(Some(IpAddr::V6(ip))) => Some(ip),
            Some(_) => return Err(full()),
        };
        wanted.format = FORMAT;
        // The time orders the sandboxes of a pod, also after the clock was set back.
        let of_pod =
            self.records.values().filter(|r| r.name == wanted.name && r.namespace == wanted.namespace);
        wanted.since = of_pod.map(|r| r.since.saturating_add(1)).fold(wanted.since, i64::max);
        let allocated = allocation(wanted.clone());
        self.last = Some(wanted.ip);
        self.last6 = wanted.ip6.or(self.last6);
        self.records.insert((wanted.sandbox.clone(), wanted.ifname.clone()), wanted);
        Ok(allocated)
    }

    /// Records whether bandwidth limits are applied.
    pub fn set_limited(&mut self, sandbox: &str, ifname: &str, limited: bool) -> io::Result<()> {
        let Some(r) = self.get(sandbox, ifname).filter(|r| r.limited != limited) else { return Ok(()) };
        let changed = Record { limited, ..r.clone() };
        write(&self.dir, &changed)?;
        self.records.insert((sandbox.to_owned(), ifname.to_owned()), changed);
        Ok(())
    }

    /// Releases the addresses of a sandbox's interface.
    pub fn release(&mut self, sandbox: &str, ifname: &str) -> io::Result<Option<Record>> {
        let key = (sandbox.to_owned(), ifname.to_owned());
        if !self.records.contains_key(&key) && !self.lost.contains(&key) {
            return Ok(None);
        }
        let original = self.dir.join(file_name(sandbox, ifname));
        for path in [original.with_extension(COPY), original] {
            match std::fs::remove_file(path) {
                Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
                _ => {}
            }
        }
        file::sync_directory(&self.dir)?;
        self.lost.retain(|lost| *lost != key);
        Ok(self.records.remove(&key))
    }
}

/// The addresses of a sandbox's interface, which a later agent may not know yet.
#[derive(Debug)]
#[must_use]
pub struct Allocation {
    dir: PathBuf,
    record: Record,
}

impl Allocation {
    /// The addresses with what they belong to.
    pub fn record(&self) -> &Record {
        &self.record
    }

    /// Writes them to disk, and returns them when they are synced. Blocks, but not other allocations.
    pub fn save(self) -> io::Result<Record> {
        write(&self.dir, &self.record)?;
        Ok(self.record)
    }
}

fn write(dir: &Path, r: &Record) -> io::Result<()> {
    let record = serde_json::to_vec(r).map_err(io::Error::other)?;
    let path = dir.join(file_name(&r.sandbox, &r.ifname));
    file::replace(&path, &record, 0o644, Durability::New)?;
    // No pod outlasts a loss of power.
    file::replace(&path.with_extension(COPY), &record, 0o644, Durability::Unsynced)
}

/// The record in a file; `None` if that is missing or damaged.
fn read(path: &Path) -> io::Result<Option<Record>> {
    match std::fs::read(path).ok().and_then(|bytes| serde_json::from_slice::<Record>(&bytes).ok()) {
        Some(r) if r.format != FORMAT => {
            Err(io::Error::other(format!("{}: format {}", path.display(), r.format)))
        }
        found => Ok(found),
    }
}

/// File name of an attachment. (Sandbox ids contain no dots.)
fn file_name(sandbox: &str, ifname: &str) -> String {
    if ifname == MAIN_INTERFACE { format!("{sandbox}.json") } else { format!("{sandbox}.{ifname}.json") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(sandbox: &str) -> Record {
        Record {
            format: 0,
            sandbox: sandbox.into(),
            ip: Ipv4Addr::UNSPECIFIED,
            ip6: None,
            ifname: "eth0".into(),
            host_ifname: "skep0".into(),
            netns: PathBuf::from("/x"),
            uid: "u".into(),
            namespace: "n".into(),
            name: "p".into(),
            since: 1,
            limited: false,
        }
    }

    fn saved(ipam: &mut Ipam, wanted: Record) -> Record {
        ipam.allocate(wanted).unwrap().save().unwrap()
    }

    #[test]
    fn addresses_are_taken_before_they_are_on_disk() {
        let dir = tempfile::tempdir().unwrap();
        let mut i = Ipam::open(dir.path()).unwrap();
        i.set_ranges(Ranges::of(["10.244.7.8/29"]).unwrap());
        let (first, second) = (i.allocate(record("a")).unwrap(), i.allocate(record("b")).unwrap());
        assert_ne!(first.record().ip, second.record().ip);
        second.save().unwrap();
        let again = Ipam::open(dir.path()).unwrap();
        let known: Vec<&str> = again.records().map(|r| r.sandbox.as_str()).collect();
        assert_eq!(known, ["b"], "the first one was not saved");
    }

    #[test]
    fn allocates_unique_addresses_and_keeps_them() {
        let dir = std::env::temp_dir().join(format!("skep-ipam-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&dir);
        let mut i = Ipam::open(&dir).unwrap();
        assert!(i.allocate(record("a")).is_err(), "no range yet");
        i.set_ranges(Ranges::of(["10.244.7.9/29"]).unwrap());
        let allocated: Vec<String> =
            ["a", "b", "c", "d", "e"].iter().map(|s| saved(&mut i, record(s)).ip.to_string()).collect();
        assert_eq!(allocated, ["10.244.7.10", "10.244.7.11", "10.244.7.12", "10.244.7.13", "10.244.7.14"]);
        assert!(i.allocate(record("f")).is_err(), "full");
        assert_eq!(saved(&mut i, record("c")).ip.to_string(), "10.244.7.12");
        i.set_limited("c", MAIN_INTERFACE, true).unwrap();
        std::fs::write(dir.join("torn.tmp"), b"{").unwrap();
        drop(i);
        let mut i = Ipam::open(&dir).unwrap();
        let limited: Vec<&str> = i.records().filter(|r| r.limited).map(|r| r.sandbox.as_str()).collect();
        assert_eq!(limited, ["c"]);
        i.set_ranges(Ranges::of(["10.244.7.8/29"]).unwrap());
        assert!(i.allocate(record("f")).is_err(), "still full after reopening");
        assert_eq!(i.release("b", MAIN_INTERFACE).unwrap().unwrap().ip.to_string(), "10.244.7.11");
        assert!(i.release("b", MAIN_INTERFACE).unwrap().is_none());
        assert_eq!(saved(&mut i, record("f")).ip.to_string(), "10.244.7.11");
        std::fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn allocates_both_families() {
        let dir = std::env::temp_dir().join(format!("skep-ipam6-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&dir);
        let shown = |r: &Record| r.addresses().map(|ip| ip.to_string()).collect::<Vec<_>>().join(" ");
        let mut i = Ipam::open(&dir).unwrap();
        i.set_ranges(Ranges::of(["10.244.7.8/29"]).unwrap());
        assert_eq!(shown(&saved(&mut i, record("old"))), "10.244.7.10");
        let text = std::fs::read_to_string(dir.join("old.json")).unwrap();
        assert!(!text.contains("ip6"), "the file of an IPv4-only allocation has no new field: {text}");
        // `podCIDRs` may list the families in any order.
        i.set_ranges(Ranges::of(["fd00:10:244:7::/64", "10.244.7.8/29"]).unwrap());
        assert_eq!(shown(&saved(&mut i, record("a"))), "10.244.7.11 fd00:10:244:7::2");
        assert_eq!(shown(&saved(&mut i, record("old"))), "10.244.7.10", "existing allocations are kept");
        drop(i);
        let mut i = Ipam::open(&dir).unwrap();
        i.set_ranges(Ranges::of(["10.244.7.8/29", "fd00:10:244:7::/64"]).unwrap());
        assert_eq!(shown(i.get("a", MAIN_INTERFACE).unwrap()), "10.244.7.11 fd00:10:244:7::2");
        assert_eq!(shown(&saved(&mut i, record("b"))), "10.244.7.12 fd00:10:244:7::3");
        assert_eq!(shown(&i.release("a", MAIN_INTERFACE).unwrap().unwrap()), "10.244.7.11 fd00:10:244:7::2");
        assert_eq!(Ranges::of(["fd00::/64"]), None);
        std::fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn two_interfaces_of_a_sandbox_have_different_addresses() {
        let dir = std::env::temp_dir().join(format!("skep-ipam-two-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&dir);
        let second = || Record { ifname: "net1".into(), ..record("a") };
        let mut i = Ipam::open(&dir).unwrap();
        i.set_ranges(Ranges::of(["10.244.7.8/29"]).unwrap());
        let allocated = [record("a"), second(), second()].map(|wanted| saved(&mut i, wanted).ip.octets()[3]);
        assert_eq!(allocated, [10, 11, 11]);
        // Written by a version that supported one interface per sandbox.
        std::fs::rename(dir.join("a.net1.json"), dir.join("other.json")).unwrap();
        let mut i = Ipam::open(&dir).unwrap();
        i.release("a", "net1").unwrap().unwrap();
        let left: Vec<_> = Ipam::open(&dir).unwrap().records().map(|r| r.ifname.clone()).collect();
        assert_eq!(left, [MAIN_INTERFACE]);
        std::fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn released_address_is_reused_last() {
        let r = Range::parse("10.0.0.0/24").unwrap();
        let used = BTreeSet::from(["10.0.0.2".parse().unwrap()]);
        assert_eq!(r.next_free(Some("10.0.0.5".parse().unwrap()), &used), Some("10.0.0.6".parse().unwrap()));
        assert_eq!(
            r.next_free(Some("10.0.0.254".parse().unwrap()), &used),
            Some("10.0.0.3".parse().unwrap())
        );
        for bad in ["10.0.0.0/31", "10.0.0.0/0", "fd00::/127", "fd00::", "x/24", "10.0.0.0/33"] {
            assert!(Range::parse(bad).is_none(), "{bad}");
        }
        let six = Range::parse("fd00:0:0:7::9/64").unwrap();
        let next =
            |last: &str| six.next_free(Some(last.parse().unwrap()), &BTreeSet::new()).unwrap().to_string();
        assert_eq!(next("fd00:0:0:7::9"), "fd00:0:0:7::a");
        assert_eq!(next("10.0.0.9"), "fd00:0:0:7::2");
        assert_eq!(next("fd00::7:ffff:ffff:ffff:ffff"), "fd00:0:0:7::2", "wraps around");
        assert!(six.contains("fd00:0:0:7::".parse().unwrap()) && !six.contains("fd00::9".parse().unwrap()));
        assert!(r.contains("10.0.0.9".parse().unwrap()) && !r.contains("10.0.1.9".parse().unwrap()));
    }

    #[test]
    fn rejects_identifiers_with_paths() {
        assert!(valid_id("0123abc"));
        for bad in ["", "../x", "a/b", "a.json"] {
            assert!(!valid_id(bad));
        }
        assert!(valid_ifname("eth0.100"));
        for bad in ["", ".", "..", "a/b", "a b", "sixteen_letters_"] {
            assert!(!valid_ifname(bad));
        }
    }

    #[test]
    fn a_damaged_record_is_written_again_or_reported_as_lost() {
        for damage in skep_testing::damage::Damage::ALL {
            let dir = tempfile::tempdir().unwrap();
            let mut i = Ipam::open(dir.path()).unwrap();
            i.set_ranges(Ranges::of(["10.244.7.8/29"]).unwrap());
            let (a, b) = (saved(&mut i, record("a")), saved(&mut i, record("b")));
            assert!(b.since > a.since, "both are of one pod");
            for file in ["a.json", "a.copy", "a.json"] {
                damage.apply(&dir.path().join(file)).unwrap();
                assert_eq!(
                    Ipam::open(dir.path()).unwrap().get("a", MAIN_INTERFACE),
                    Some(&a),
                    "{file} {damage:?}"
                );
            }
            damage.apply(&dir.path().join("a.copy")).unwrap();
            std::fs::write(dir.path().join("a.json"), "{").unwrap();
            let mut i = Ipam::open(dir.path()).unwrap();
            assert_eq!(
                (i.records().collect::<Vec<_>>(), i.lost()),
                (vec![&b], &[("a".into(), "eth0".into())][..])
            );
            i.release("a", MAIN_INTERFACE).unwrap();
            assert!(i.lost().is_empty() && Ipam::open(dir.path()).unwrap().lost().is_empty());
        }
    }
}
