//! Upgrades from version 0.1.0 and downgrades to it: its eBPF programs and today's agent adopt one another's pins, with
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
use aya::programs::Program;
use aya_obj::generated::{bpf_cmd, bpf_map_type};
use common::connected::{Connected, LATER_MAPS, config, links, open, pins, view};
use common::{Sandbox, sandboxed, wire};
use skep_dataplane::{Dataplane, Uplinks};

/// The eBPF object of version 0.1.0, without debug information.
const OBJECT: &[u8] = aya::include_bytes_aligned!("fixtures/skep-ebpf-0.1.0.o");
/// The layout of that version.
const LAYOUT: u32 = 4;

const MAPS: [&str; 17] = [
    "CONFIG",
    "META",
    "SERVICES",
    "SLOTS",
    "BACKENDS",
    "NODE_ADDRS",
    "RANGES",
    "AFFINITY",
    "UDP_REVERSE",
    "UDP_STICKY",
    "TCP_PEERS",
    "CONNTRACK",
    "FRAGMENTS",
    "ENDPOINTS",
    "PODS",
    "COUNTERS",
    "DROPS",
];

/// Pins of the links of a node with one uplink, by program.
fn released_links(veths: [u32; 2]) -> Vec<(&'static str, String)> {
    let mut links: Vec<(&str, String)> = [
        ("skep_connect4", "cgroup_connect4"),
        ("skep_connect6", "cgroup_connect6"),
        ("skep_sendmsg4", "cgroup_sendmsg4"),
        ("skep_sendmsg6", "cgroup_sendmsg6"),
        ("skep_recvmsg4", "cgroup_recvmsg4"),
        ("skep_recvmsg6", "cgroup_recvmsg6"),
        ("skep_getpeer4", "cgroup_getpeername4"),
        ("skep_getpeer6", "cgroup_getpeername6"),
        ("skep_from_net", "uplink_ingress"),
        ("skep_to_net", "uplink_egress"),
    ]
    .map(|(program, link)| (program, link.to_owned()))
    .into();
    for veth in veths {
        links.push(("skep_from_pod", format!("pod_{veth}_ingress")));
        links.push(("skep_to_pod", format!("pod_{veth}_egress")));
    }
    links
}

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

/// Does what an agent of version 0.1.0 does with these pins at its start: loads its programs with the pinned maps,
/// writes its configuration, and replaces the programs of the links that it knows.
fn start_released_agent(sandbox: &Sandbox, veths: [u32; 2]) {
    let pins = pins(sandbox, LAYOUT);
    let known = aya_obj::Object::parse(OBJECT).unwrap();
    let mut loader = EbpfLoader::new();
    loader.btf(None).override_global("HAS_SET_RETVAL", &0_u32, true);
    for name in MAPS {
        let at = pins.join("maps").join(name);
        let (found, known) = (MapInfo::from_pin(&at).unwrap(), &known.maps[name]);
        assert_eq!(
            (found.key_size(), found.value_size(), found.map_flags()),
            (known.key_size(), known.value_size(), known.map_flags()),
            "{name} has the entries that version 0.1.0 knows"
        );
        // That version accepts larger maps: the conntrack table, and the LRU maps of machines with many processors.
        let may_be_larger =
            name == "CONNTRACK" || known.map_type() == bpf_map_type::BPF_MAP_TYPE_LRU_HASH as u32;
        let sizes = (found.max_entries(), known.max_entries());
        assert!(sizes.0 == sizes.1 || may_be_larger && sizes.0 > sizes.1, "{name}: {sizes:?}");
        assert_eq!(found.map_type().unwrap() as u32, known.map_type(), "{name}");
        loader.map_pin_path(name, at);
    }
    let mut object = loader.load(OBJECT).unwrap();

    let map = MapData::from_pin(pins.join("maps/CONFIG")).unwrap();
    let mut config: Array<_, [u8; 144]> = Map::Array(map).try_into().unwrap();
    let mut bytes = config.get(&0, 0).unwrap();
    bytes[20..24].copy_from_slice(&wire::index("uplink").to_ne_bytes());
    bytes[24..28].copy_from_slice(&14_u32.to_ne_bytes()); // bytes of an Ethernet header
    config.set(0, bytes, 0).unwrap();

    for (name, program) in object.programs_mut() {
        match program {
            Program::CgroupSockAddr(program) => program.load(),
            Program::SchedClassifier(program) => program.load(),
            Program::Xdp(program) => program.load(),
            other => panic!("{other:?}"),
        }
        .unwrap();
        let at = pins.join("programs").join(name);
        fs::remove_file(&at).unwrap();
        program.pin(&at).unwrap();
        for (_, link) in released_links(veths).iter().filter(|(of, _)| *of == name) {
            replace_program(&pins.join("links").join(link), program.fd().unwrap());
        }
    }
    let map = MapData::from_pin(pins.join("maps/META")).unwrap();
    let mut meta: Array<_, [u8; 48]> = Map::Array(map).try_into().unwrap();
    let mut bytes = meta.get(&0, 0).unwrap();
    bytes[8..40].fill(1); // the object's hash
    meta.set(0, bytes, 0).unwrap();
}

/// Pins a map of version 0.1.0, as an upgrade finds it; returns its size.
pub(crate) fn pin_map(sandbox: &Sandbox, name: &str) -> usize {
    let at = sandbox.map(name);
    fs::create_dir_all(at.parent().unwrap()).unwrap();
    EbpfLoader::new().btf(None).map_pin_path(name, &at).load(OBJECT).unwrap();
    MapInfo::from_pin(&at).unwrap().max_entries() as usize
}

#[test]
fn upgrade_from_and_downgrade_to_version_0_1_0_keep_connections_and_services() {
    sandboxed(|sandbox| {
        pin_map(sandbox, "SLOTS");
        let mut connected = Connected::new(sandbox);
        let veths = connected.veths;
        let before = links(sandbox, LAYOUT);
        start_released_agent(sandbox, veths);
        for later in LATER_MAPS {
            fs::remove_file(pins(sandbox, LAYOUT).join("maps").join(later)).unwrap();
        }
        // From here on the pins are those of version 0.1.0.
        connected.assert_works();
        for maps_created in [LATER_MAPS.len(), 0] {
            let dataplane = open(sandbox);
            let opened = dataplane.opened();
            assert_eq!((opened.maps_created, opened.links_created), (maps_created, 0), "{opened:?}");
            assert_ne!(opened.programs_loaded, 0, "{opened:?}");
            assert_eq!(dataplane.sync_services(&view()).unwrap().writes, 0, "Services were kept");
            assert!(dataplane.list_attached().unwrap().iter().all(|pod| pod.attached));
            drop(dataplane);
            connected.assert_works();

            start_released_agent(sandbox, veths);
            connected.assert_works();
            assert_eq!(links(sandbox, LAYOUT), before, "only their programs were replaced");
        }
    });
}

/// An agent of version 0.1.0 would attach its programs a second time if it did not find the links of the main uplink.
#[test]
fn links_of_the_main_uplink_keep_the_names_of_version_0_1_0() {
    sandboxed(|sandbox| {
        let far = [common::Netns::new(), common::Netns::new()];
        let [first, second] =
            [("uplink", &far[0]), ("second", &far[1])].map(|(name, to)| wire::veth(name, to));
        let both = |main| Uplinks {
            all: [wire::uplinks("uplink").all, wire::uplinks("second").all].concat(),
            main: Some(main),
        };
        let dataplane = Dataplane::open(config(sandbox)).unwrap();
        let attached = || {
            let links = links(sandbox, LAYOUT);
            let id = |name: String| links.get(&name).copied();
            let numbered = |index: u32| id(format!("uplink_{index}_ingress"));
            (id("uplink_ingress".into()), numbered(first), numbered(second))
        };
        let (Some(main), None, None) = attached() else { panic!("{:?}", attached()) };
        dataplane.sync_uplinks(&both(first)).unwrap();
        let (Some(still), None, Some(other)) = attached() else { panic!("{:?}", attached()) };
        assert_eq!(still, main);
        dataplane.sync_uplinks(&both(second)).unwrap();
        assert_eq!(attached(), (Some(other), Some(main), None), "the same links with other names");
        dataplane.sync_uplinks(&wire::uplinks("second")).unwrap();
        assert_eq!(attached(), (Some(other), None, None));
        dataplane.sync_uplinks(&Uplinks { all: both(second).all, main: None }).unwrap();
        assert!(matches!(attached(), (Some(id), Some(_), None) if id == other));
    });
}
