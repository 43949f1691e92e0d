//! Upgrades from version 0.4.0 and downgrades to it: its eBPF programs and today's agent adopt one another's pins, with
//! open connections of every kind.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests
#![allow(unsafe_code)] // bpf(2)

use crate::common;

use std::ffi::CString;
use std::fs;
use std::io;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};
use std::path::Path;

use aya::EbpfLoader;
use aya::maps::{Array, Map, MapData, MapInfo};
use aya::programs::links::{FdLink, PinnedLink};
use aya::programs::{Program, ProgramInfo};
use aya_obj::generated::{bpf_cmd, bpf_map_type};
use common::connected::{Connected, links, open, pins, view};
use common::policies::entries;
use common::{Sandbox, sandboxed, wire};

/// The eBPF object of version 0.4.0, without debug information.
const OBJECT: &[u8] = aya::include_bytes_aligned!("fixtures/skep-ebpf-0.4.0.o");
/// The layout of that version.
const LAYOUT: u32 = 4;

/// The maps that it pins at its start.
const MAPS: [&str; 43] = [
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
    "AFFINITY",
    "UDP_REVERSE",
    "UDP_STICKY",
    "TCP_PEERS",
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
    "POOL_ADDRESSES",
    "SIGHTINGS",
    "REMOTES",
    "DOUBTS",
    "STREAMS",
    "EDGES",
    "EVENTS",
    "OMITTED",
    "HTTP_MESSAGES",
    "HTTP_OMITTED",
];
/// Those that today's programs lack.
const REMOVED_MAPS: [&str; 5] = ["HTTP_MESSAGES", "AFFINITY", "UDP_REVERSE", "UDP_STICKY", "TCP_PEERS"];

fn bpf<T>(command: bpf_cmd, attributes: &T) -> i32 {
    // SAFETY: the attributes are a live prefix of `union bpf_attr` for this command.
    let result =
        unsafe { libc::syscall(libc::SYS_bpf, command as libc::c_long, attributes, size_of::<T>()) } as i32;
    assert!(result >= 0, "{command:?}: {}", io::Error::last_os_error());
    result
}

/// Replaces the program of a pinned link.
fn replace_program(link: &Path, program: &impl std::os::fd::AsFd) {
    let path = CString::new(link.to_str().unwrap()).unwrap();
    // Address of the path, descriptor, flags.
    let link = bpf(bpf_cmd::BPF_OBJ_GET, &[path.as_ptr() as u64, 0]);
    // SAFETY: the kernel returned a new descriptor.
    let link = unsafe { OwnedFd::from_raw_fd(link) };
    // Link, new program, flags, old program.
    bpf(bpf_cmd::BPF_LINK_UPDATE, &[link.as_raw_fd() as u32, program.as_fd().as_raw_fd() as u32, 0, 0]);
}

/// Does what an agent of version 0.4.0 does with these pins at its start: loads its programs with the pinned maps,
/// replaces the programs of its links, removes unknown pins, and removes the index from the names of the main uplink's links.
fn start_released_agent(sandbox: &Sandbox) {
    let pins = pins(sandbox, LAYOUT);
    let known = aya_obj::Object::parse(OBJECT).unwrap();
    let mut loader = EbpfLoader::new();
    loader.btf(None);
    for name in MAPS {
        loader.map_pin_path(name, sandbox.map(name));
    }
    for name in MAPS.into_iter().filter(|name| !REMOVED_MAPS.contains(name)) {
        let (found, known) = (MapInfo::from_pin(sandbox.map(name)).unwrap(), &known.maps[name]);
        assert_eq!(
            (found.key_size(), found.value_size(), found.map_flags()),
            (known.key_size(), known.value_size(), known.map_flags()),
            "{name} has the entries that version 0.4.0 knows"
        );
        // That version accepts any size of these two, and of LRU maps.
        let has_any_size = ["CONNTRACK", "LOCAL_BACKENDS"].contains(&name)
            || known.map_type() == bpf_map_type::BPF_MAP_TYPE_LRU_HASH as u32;
        let sizes = (found.max_entries(), known.max_entries());
        assert!(sizes.0 == sizes.1 || has_any_size, "{name}: {sizes:?}");
        assert_eq!(found.map_type().unwrap() as u32, known.map_type(), "{name}");
    }
    let mut object = loader.load(OBJECT).unwrap();

    let link = |name: &str| pins.join("links").join(name);
    let program_of =
        |name: &str| FdLink::from(PinnedLink::from_pin(link(name)).unwrap()).info().unwrap().program_id();
    let mut unchanged: Vec<String> = links(sandbox, LAYOUT).into_keys().collect();
    for (name, program) in object.programs_mut() {
        let at = pins.join("programs").join(name);
        // Some programs are loaded on demand.
        let Ok(replaced) = ProgramInfo::from_pin(&at) else { continue };
        match program {
            Program::CgroupSockAddr(program) => program.load(),
            Program::SchedClassifier(program) => program.load(),
            Program::SockOps(program) => program.load(),
            Program::Xdp(program) => program.load(),
            other => panic!("{other:?}"),
        }
        .unwrap();
        fs::remove_file(&at).unwrap();
        program.pin(&at).unwrap();
        for name in unchanged.extract_if(.., |name| program_of(name) == replaced.id()) {
            replace_program(&link(&name), program.fd().unwrap());
        }
    }
    assert_eq!(unchanged, ["cgroup_release"], "version 0.4.0 has a program for each other link");
    for entry in fs::read_dir(sandbox.map("")).unwrap().map(Result::unwrap) {
        if !MAPS.iter().any(|name| entry.file_name() == *name) {
            fs::remove_file(entry.path()).unwrap();
        }
    }
    fs::remove_file(sandbox.program("skep_release")).unwrap();
    for direction in ["ingress", "egress"] {
        let numbered = format!("uplink_{}_{direction}", wire::index("uplink"));
        fs::rename(link(&numbered), link(&format!("uplink_{direction}"))).unwrap();
    }
    let map = MapData::from_pin(pins.join("maps/META")).unwrap();
    let mut meta: Array<_, [u8; 48]> = Map::Array(map).try_into().unwrap();
    let mut bytes = meta.get(&0, 0).unwrap();
    bytes[8..40].fill(1); // the object's hash
    meta.set(0, bytes, 0).unwrap();
}

/// Pins a map of version 0.4.0 with this size, as an upgrade finds it.
pub(crate) fn pin_map(sandbox: &Sandbox, name: &str, size: u32) {
    let at = sandbox.map(name);
    fs::create_dir_all(at.parent().unwrap()).unwrap();
    EbpfLoader::new().btf(None).map_pin_path(name, &at).map_max_entries(name, size).load(OBJECT).unwrap();
}

#[test]
fn upgrade_from_and_downgrade_to_version_0_4_0_keep_connections_and_services() {
    sandboxed(|sandbox| {
        // With it, the maps have their full sizes from the beginning.
        pin_map(sandbox, "SLOTS", skep_abi::limits::SLOTS);
        let mut connected = Connected::new(sandbox);
        let before = links(sandbox, LAYOUT);
        for _ in 0..2 {
            start_released_agent(sandbox);
            assert!(REMOVED_MAPS.iter().all(|name| sandbox.map(name).exists()));
            connected.reopen_sockets();
            connected.assert_works();

            let dataplane = open(sandbox);
            let opened = dataplane.opened();
            assert_eq!((opened.maps_created, opened.links_created), (14, 0), "{opened:?}");
            assert_ne!(opened.programs_loaded, 0, "{opened:?}");
            assert_eq!(dataplane.sync_services(&view()).unwrap().writes, 0, "Services were kept");
            assert!(dataplane.list_attached().unwrap().iter().all(|pod| pod.attached));
            // The node's two open sockets, and the three that `assert_works` has closed.
            assert_eq!(entries(&dataplane, "SOCKETS"), 5);
            dataplane.remove_closed_sockets().unwrap();
            assert_eq!(entries(&dataplane, "SOCKETS"), 2);
            assert_ne!(entries(&dataplane, "AFFINITIES"), 0);
            drop(dataplane);
            connected.assert_works();
            assert_eq!(links(sandbox, LAYOUT), before, "only their programs were replaced");
            assert!(!REMOVED_MAPS.iter().any(|name| sandbox.map(name).exists()));
        }
    });
}
