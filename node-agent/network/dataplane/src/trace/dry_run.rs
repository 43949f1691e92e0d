//! Runs the programs of pods' interfaces on test packets (`BPF_PROG_TEST_RUN`).
//!
//! They are loaded once more for that: with the node's configuration, Services and rules, but with counters and tables of
//! connections of their own. So a test packet is not counted, leaves no connection behind, and does not depend on
//! existing ones. Nor does it count as unanswered traffic to another machine.

use std::fs;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::path::Path;

use aya::maps::lpm_trie::LpmTrie;
use aya::maps::{HashMap, Map, MapData, PerCpuHashMap};
use aya::programs::{Program, TestRun as _, TestRunOptions};
use aya::{Ebpf, EbpfLoader};
use skep_abi::config::stage;
use skep_abi::pod::DIR_RX;
use skep_abi::{Addr, DropCount, DropKey, DropReason, LocalEndpoint, Remote};

use super::FirstPacket;
use super::packet;
use crate::config::Config;
use crate::error::{Error, Result};
use crate::maps::{Maps, Raw, map_error, open};
use crate::pins::{HOOKS, MAPS, Pins, syscall};
use crate::raw_map::RawMap;
use crate::{load, programs};

/// The maps that the programs write to.
const OWN_MAPS: [&str; 17] = [
    "AFFINITIES",
    "FLOWS",
    "USAGE",
    "ALLOWANCES",
    "CONNTRACK",
    "FRAGMENTS",
    "ENDPOINTS",
    "COUNTERS",
    "DROPS",
    "POLICY_FLOWS",
    "EDGES",
    "DATAGRAMS",
    "CAPTURES",
    "EVENTS",
    "OMITTED",
    "REMOTES",
    "DOUBTS",
];
/// The maps that keep their size: copied entries must fit, and a ring buffer has whole pages.
const FULL_SIZE: [&str; 5] = ["ENDPOINTS", "EVENTS", "OMITTED", "REMOTES", "DOUBTS"];

/// Number of entries of the other maps.
const ENTRIES: u32 = 1_024;

/// The own maps whose entries influence the verdicts on later packets.
const TABLES: [&str; 7] =
    ["AFFINITIES", "FLOWS", "CONNTRACK", "FRAGMENTS", "ENDPOINTS", "DROPS", "POLICY_FLOWS"];

const FROM_POD: &str = "skep_from_pod";
const TO_POD: &str = "skep_to_pod";

/// The programs of pods' interfaces, loaded for test packets.
pub struct DryRun {
    ebpf: Ebpf,
    /// The node's own `REMOTES`.
    remotes: RemoteMap<MapData>,
}

type RemoteMap<T> = LpmTrie<T, Raw<Addr>, Raw<Remote>>;

impl std::fmt::Debug for DryRun {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("DryRun")
    }
}

/// What a program did with a test packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TestVerdict {
    /// The packet passed, with this destination.
    Pass(SocketAddr),
    /// The packet was dropped or refused.
    Drop {
        /// Why.
        reason: DropReason,
        /// The interface whose pod's rules decided.
        ifindex: u32,
        /// Whether it was dropped on the way to that pod.
        inbound: bool,
    },
}

fn missing(name: &str) -> Error {
    Error::Program { name: name.to_owned(), reason: "the object does not have it".to_owned() }
}

impl DryRun {
    /// Loads the programs from the object that the node's programs come from, which takes up to a second.
    ///
    /// # Errors
    /// When the node's programs come from another object, or the kernel refuses these.
    pub fn load(config: &Config, object: &Path) -> Result<Self> {
        let pins = Pins::of(&config.bpffs, &config.cluster, &config.node)?;
        let maps = Maps::open(&pins)?;
        let bytes = fs::read(object).map_err(|source| Error::Object { path: object.to_owned(), source })?;
        let meta = maps.meta()?;
        if meta.complete != stage::COMPLETE || meta.object != load::digest(&bytes) {
            return Err(Error::Invalid(format!(
                "the node's eBPF programs do not come from {}: restart the agent, which replaces them",
                object.display()
            )));
        }
        let mut loader = EbpfLoader::new();
        loader.btf(None);
        for name in MAPS {
            if !OWN_MAPS.contains(name) {
                loader.map_pin_path(name, pins.map(name));
            } else if !FULL_SIZE.contains(name) {
                loader.map_max_entries(name, ENTRIES);
            }
        }
        let mut ebpf = loader.load(&bytes)?;
        let hooks: Vec<_> = HOOKS.iter().filter(|hook| [FROM_POD, TO_POD].contains(&hook.program)).collect();
        for (_, program) in programs::load_all(&mut ebpf, &hooks) {
            program?;
        }
        copy_endpoints(&maps, &mut ebpf)?;
        Ok(Self { ebpf, remotes: open!(pins, "REMOTES", LpmTrie) })
    }

    /// Prepares the programs for another trace, as if they had just been loaded: forgets earlier test packets, and reads
    /// the addresses of pods again.
    ///
    /// # Errors
    /// When a map cannot be read or written; then load them anew.
    pub fn renew(&mut self, config: &Config) -> Result<()> {
        for name in TABLES {
            let map = self.ebpf.map(name).ok_or_else(|| missing(name))?;
            let (Map::HashMap(data) | Map::LruHashMap(data) | Map::PerCpuHashMap(data)) = map else {
                return Err(missing(name));
            };
            let fd = data.fd().as_fd().try_clone_to_owned().map_err(syscall("dup", name))?;
            RawMap::new(name, fd)?.clear()?;
        }
        let pins = Pins::of(&config.bpffs, &config.cluster, &config.node)?;
        copy_endpoints(&Maps::open(&pins)?, &mut self.ebpf)
    }

    /// What happens to a packet from the pod of an interface. If the receiver is on this node, too, that may include its
    /// rules.
    ///
    /// # Errors
    /// When the kernel cannot run the program.
    pub fn from_pod(&mut self, ifindex: u32, packet: &FirstPacket) -> Result<TestVerdict> {
        self.copy_remotes()?;
        self.run(FROM_POD, ifindex, packet)
    }

    /// What happens to a packet from the host's network stack to the pod of an interface.
    ///
    /// # Errors
    /// When the kernel cannot run the program.
    pub fn to_pod(&mut self, ifindex: u32, packet: &FirstPacket) -> Result<TestVerdict> {
        self.run(TO_POD, ifindex, packet)
    }

    fn run(&mut self, name: &'static str, ifindex: u32, packet: &FirstPacket) -> Result<TestVerdict> {
        let Some(Program::SchedClassifier(program)) = self.ebpf.program(name) else {
            return Err(missing(name));
        };
        let bytes = packet::build(packet)?;
        // `struct __sk_buff`, of which only the interface is set.
        let mut context = [0_u8; 192];
        context[40..44].copy_from_slice(&ifindex.to_ne_bytes());
        let mut out = vec![0_u8; bytes.len() + 64];
        let options = TestRunOptions {
            data_in: Some(&bytes),
            data_out: Some(&mut out),
            ctx_in: Some(&context),
            ..TestRunOptions::default()
        };
        let failed = |reason: String| Error::Program { name: name.to_owned(), reason };
        let result = program.test_run(options).map_err(|error| failed(error.to_string()))?;
        if let Some(key) = self.take_drop()? {
            let reason = DropReason::from_number(key.reason)
                .ok_or_else(|| failed(format!("unknown reason {} for a drop", key.reason)))?;
            return Ok(TestVerdict::Drop { reason, ifindex: key.ifindex, inbound: key.direction == DIR_RX });
        }
        let changed = out.get(..result.data_size_out as usize).unwrap_or_default();
        let to = packet::destination(changed).ok_or_else(|| failed("it destroyed the packet".to_owned()))?;
        Ok(TestVerdict::Pass(to))
    }

    /// Copies the exclusions. They last only seconds, so each packet needs the present ones.
    fn copy_remotes(&mut self) -> Result<()> {
        let map = self.ebpf.map_mut("REMOTES").ok_or_else(|| missing("REMOTES"))?;
        let mut copy = RemoteMap::try_from(map).map_err(map_error("REMOTES"))?;
        let copied = copy.keys().collect::<Result<Vec<_>, _>>().and_then(|old| {
            old.iter().try_for_each(|key| copy.remove(key))?;
            self.remotes
                .iter()
                .try_for_each(|entry| entry.and_then(|(key, remote)| copy.insert(&key, remote, 0)))
        });
        copied.map_err(map_error("REMOTES"))
    }

    /// Removes the record of a dropped packet.
    fn take_drop(&mut self) -> Result<Option<DropKey>> {
        let map = self.ebpf.map_mut("DROPS").ok_or_else(|| missing("DROPS"))?;
        let mut drops: PerCpuHashMap<&mut MapData, Raw<DropKey>, Raw<DropCount>> =
            PerCpuHashMap::try_from(map).map_err(map_error("DROPS"))?;
        let keys = drops.keys().collect::<Result<Vec<_>, _>>().map_err(map_error("DROPS"))?;
        keys.iter().try_for_each(|key| drops.remove(key)).map_err(map_error("DROPS"))?;
        Ok(keys.into_iter().map(|key| key.0).find(|key| key.reason != DropKey::REPORTED))
    }
}

/// Copies the addresses of the node's pods, which programs mark when they translate a connection.
fn copy_endpoints(maps: &Maps, ebpf: &mut Ebpf) -> Result<()> {
    let map = ebpf.map_mut("ENDPOINTS").ok_or_else(|| missing("ENDPOINTS"))?;
    let mut copy: HashMap<&mut MapData, Raw<Addr>, Raw<LocalEndpoint>> =
        HashMap::try_from(map).map_err(map_error("ENDPOINTS"))?;
    for (_, record) in maps.pods()? {
        for addr in record.addrs.into_iter().filter(|addr| !addr.is_zero()) {
            if let Some(endpoint) = maps.endpoint(addr)? {
                copy.insert(Raw(addr), Raw(endpoint), 0).map_err(map_error("ENDPOINTS"))?;
            }
        }
    }
    Ok(())
}
