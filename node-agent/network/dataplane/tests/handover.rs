//! An agent takes over from one with an older layout, with open connections of every kind, also after it was killed
//! before any of its system calls.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests
#![allow(unsafe_code)] // ptrace

use crate::common;

use aya::maps::{HashMap, Map, MapData};
use aya_obj::generated::{bpf_cmd, bpf_map_type};
use common::connected::{Connected, config, links, open, pins, view};
use common::{Netns, Sandbox, sandboxed, wire};
use nix::sys::ptrace;
use nix::sys::signal::{Signal, kill, raise};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, Pid, fork};
use skep_dataplane::{Config, Dataplane, Error, Uplinks};

/// The layout before this one.
const OLDER: u32 = skep_abi::LAYOUT - 1;

/// The maps that the made-up layout before this one lacks.
const LATER_MAPS: [&str; 29] = [
    "SUBSTITUTES",
    "HELD_FRAGMENTS",
    "LOCAL_BACKENDS",
    "UPLINKS",
    "TUNNEL",
    "NAMESPACES",
    "PACKET_CLIENTS",
    "PODS_CGROUP",
    "POLICY",
    "PEER_CLASSES",
    "BLOCK_CLASSES",
    "POD_POLICIES",
    "VERDICTS",
    "POLICY_FLOWS",
    "NODES",
    "POD_RANGES",
    "NO_SNAT",
    "ENCRYPTED_NODES",
    "POOL_ADDRESSES",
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

/// Changes the pins to a made-up layout before this one, which has the peers of sockets in a smaller map.
fn downgrade_pins(sandbox: &Sandbox) {
    let old = pins(sandbox, OLDER);
    std::fs::rename(pins(sandbox, skep_abi::LAYOUT), &old).unwrap();
    for name in LATER_MAPS {
        std::fs::remove_file(old.join("maps").join(name)).unwrap();
    }
    let at = old.join("maps/SOCKETS");
    let peers: HashMap<_, [u8; 16], [u8; 48]> =
        Map::HashMap(MapData::from_pin(&at).unwrap()).try_into().unwrap();
    let kind = bpf_map_type::BPF_MAP_TYPE_LRU_HASH as u32;
    let shape = aya_obj::Map::new_from_params(kind, 16, 48, 8_192, 0);
    let table = MapData::create(shape, "SOCKETS", None).unwrap();
    std::fs::remove_file(&at).unwrap();
    table.pin(&at).unwrap();
    let mut table: HashMap<_, [u8; 16], [u8; 48]> = Map::LruHashMap(table).try_into().unwrap();
    peers.iter().map(Result::unwrap).for_each(|(key, peer)| table.insert(key, peer, 0).unwrap());
}

#[test]
fn connections_survive_a_layout_change() {
    sandboxed(|sandbox| {
        let mut connected = Connected::new(sandbox);
        connected.assert_works();
        downgrade_pins(sandbox);
        let before = links(sandbox, OLDER);
        assert_eq!(before.len(), 10 + 2 + 4);
        connected.assert_works();

        let dataplane = open(sandbox);
        let opened = dataplane.opened();
        assert_eq!((opened.older_layout, opened.links_created), (Some(OLDER), 0), "{opened:?}");
        // At least the peer of the TCP socket in the cgroup.
        assert!(opened.entries_copied >= 1, "{opened:?}");
        assert_eq!(
            links(sandbox, skep_abi::LAYOUT),
            before,
            "links are kept, and only their programs are replaced"
        );
        assert!(!pins(sandbox, OLDER).exists());
        assert_eq!(dataplane.sync_services(&view()).unwrap().writes, 0, "all Service maps were adopted");
        connected.assert_port_can_be_shared();
        connected.assert_works();
        let counters = dataplane.counters().unwrap();
        for veth in connected.veths {
            let pod = counters.pods.iter().find(|p| p.pod.ifindex == veth).unwrap();
            assert!(pod.traffic.rx_packets > 30, "counters continue: {:?}", pod.traffic);
        }
        assert!(dataplane.list_attached().unwrap().iter().all(|p| p.attached));
        let status = dataplane.status().unwrap();
        let places: usize = status.programs.iter().map(|p| p.attach_points.len()).sum();
        assert_eq!(places, before.len());
        drop(connected.world);
    });
}

#[test]
fn all_uplinks_keep_their_links_over_a_layout_change() {
    sandboxed(|sandbox| {
        let far = [Netns::new(), Netns::new()];
        let [first, _] = [("uplink", &far[0]), ("second", &far[1])].map(|(name, to)| wire::veth(name, to));
        let all = [wire::uplinks("uplink").all, wire::uplinks("second").all].concat();
        let config = Config { uplinks: Uplinks { all, main: Some(first) }, ..sandbox.config() };
        drop(Dataplane::open(config.clone()).unwrap());
        downgrade_pins(sandbox);
        let before = links(sandbox, OLDER);
        drop(Dataplane::open(config).unwrap());
        assert_eq!(links(sandbox, skep_abi::LAYOUT), before);
    });
}

/// Whether a system call changes pins, programs, links or maps.
fn changes(number: u64, first: u64) -> bool {
    use bpf_cmd::*;
    let bpf = [
        BPF_MAP_CREATE,
        BPF_MAP_UPDATE_ELEM,
        BPF_MAP_DELETE_ELEM,
        BPF_PROG_LOAD,
        BPF_OBJ_PIN,
        BPF_LINK_CREATE,
        BPF_LINK_UPDATE,
        BPF_LINK_DETACH,
    ];
    let files = [
        #[cfg(target_arch = "x86_64")]
        libc::SYS_rename,
        libc::SYS_renameat,
        libc::SYS_renameat2,
        #[cfg(target_arch = "x86_64")]
        libc::SYS_unlink,
        libc::SYS_unlinkat,
        #[cfg(target_arch = "x86_64")]
        libc::SYS_mkdir,
        libc::SYS_mkdirat,
        #[cfg(target_arch = "x86_64")]
        libc::SYS_rmdir,
    ];
    if number == libc::SYS_bpf as u64 {
        bpf.iter().any(|cmd| *cmd as u64 == first)
    } else {
        files.iter().any(|file| *file as u64 == number)
    }
}

/// Runs an agent in a process of its own that is killed before its `at`th change. Returns the number of changes, and
/// whether it ended by itself.
fn agent_killed_at(sandbox: &Sandbox, at: usize) -> (usize, bool) {
    let config = config(sandbox);
    // SAFETY: the child only opens the dataplane and exits; of the locks of other threads, it only needs the
    // allocator's, which the C library keeps consistent over a fork.
    let child = match unsafe { fork() }.unwrap() {
        ForkResult::Parent { child } => child,
        ForkResult::Child => {
            let traced = ptrace::traceme().is_ok() && raise(Signal::SIGSTOP).is_ok();
            let opened = traced && Dataplane::open(config).is_ok();
            // SAFETY: exits without running destructors of other threads.
            unsafe { libc::_exit(if opened { 0 } else { 1 }) }
        }
    };
    assert!(matches!(waitpid(child, None).unwrap(), WaitStatus::Stopped(..)));
    ptrace::setoptions(child, ptrace::Options::PTRACE_O_TRACESYSGOOD | ptrace::Options::PTRACE_O_EXITKILL)
        .unwrap();
    let mut count = 0;
    loop {
        ptrace::syscall(child, None).unwrap();
        match waitpid(child, None).unwrap() {
            WaitStatus::PtraceSyscall(_) => {}
            WaitStatus::Exited(_, code) => {
                assert_eq!(code, 0, "the agent failed before it was killed");
                return (count, true);
            }
            other => panic!("{other:?}"),
        }
        if !about_to_change(child) {
            continue;
        }
        count += 1;
        if count == at {
            kill(child, Signal::SIGKILL).unwrap();
            while !matches!(waitpid(child, None).unwrap(), WaitStatus::Signaled(..)) {}
            return (count, false);
        }
    }
}

fn about_to_change(child: Pid) -> bool {
    let info = ptrace::syscall_info(child).unwrap();
    if info.op != libc::PTRACE_SYSCALL_INFO_ENTRY {
        return false;
    }
    // SAFETY: the kernel has filled this part for this operation.
    let entry = unsafe { info.u.entry };
    changes(entry.nr, entry.args[0])
}

mod slow {
    use super::*;

    #[test]
    fn interrupted_layout_change_is_completed_by_the_next_agent() {
        sandboxed(|sandbox| {
            let mut connected = Connected::new(sandbox);
            downgrade_pins(sandbox);
            let before = links(sandbox, OLDER);
            let (all, ended) = agent_killed_at(sandbox, usize::MAX);
            assert!(ended && all > 100, "{all} changes");
            connected.assert_works();
            // All of them with SKEP_TEST_LONG, else a sample.
            let step = if skep_testing::run::is_long() { 1 } else { all / 8 };
            for at in (1..=all).step_by(step) {
                downgrade_pins(sandbox);
                let (_, ended) = agent_killed_at(sandbox, at);
                connected.assert_works();
                let dataplane = open(sandbox);
                assert!(!ended || dataplane.opened().older_layout.is_none());
                assert_eq!(links(sandbox, skep_abi::LAYOUT), before, "killed before change {at} of {all}");
                assert!(!pins(sandbox, OLDER).exists(), "killed before change {at} of {all}");
                assert_eq!(dataplane.sync_services(&view()).unwrap().writes, 0);
                assert_eq!(dataplane.list_attached().unwrap().len(), 2);
                drop(dataplane);
                connected.assert_works();
            }
        });
    }
}

#[test]
fn newer_layout_in_use_is_refused() {
    sandboxed(|sandbox| {
        let newer = pins(sandbox, skep_abi::LAYOUT + 1);
        drop(sandbox.open());
        for dir in ["maps", "programs", "links"] {
            std::fs::create_dir_all(newer.join(dir)).unwrap();
        }
        drop(sandbox.open());
        assert!(!newer.exists(), "the newer layout was not in use");
        std::fs::rename(pins(sandbox, skep_abi::LAYOUT), &newer).unwrap();
        let before = links(sandbox, skep_abi::LAYOUT + 1);
        let error = Dataplane::open(sandbox.config()).unwrap_err();
        assert!(matches!(error, Error::Layout { found, .. } if found == skep_abi::LAYOUT + 1), "{error}");
        assert_eq!(links(sandbox, skep_abi::LAYOUT + 1), before);
    });
}

#[test]
fn failed_load_keeps_the_older_layout() {
    sandboxed(|sandbox| {
        let mut connected = Connected::new(sandbox);
        downgrade_pins(sandbox);
        let before = links(sandbox, OLDER);
        let object = std::env::temp_dir().join(format!("skep-dataplane-test-{}.o", std::process::id()));
        // A valid object, in which one program is missing.
        let mut bytes = std::fs::read(config(sandbox).object).unwrap();
        let (from, to) = (b"skep_to_net", b"skep_to_nut");
        while let Some(at) = bytes.windows(from.len()).position(|w| w == from) {
            bytes[at..at + to.len()].copy_from_slice(to);
        }
        std::fs::write(&object, bytes).unwrap();
        let error = Dataplane::open(Config { object: object.clone(), ..config(sandbox) }).unwrap_err();
        assert!(matches!(error, Error::Program { .. }), "{error}");
        std::fs::remove_file(object).unwrap();
        assert_eq!(links(sandbox, OLDER), before);
        connected.assert_works();
        assert_eq!(open(sandbox).opened().older_layout, Some(OLDER));
        connected.assert_works();
    });
}
