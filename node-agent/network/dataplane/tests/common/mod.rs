//! Shared by the kernel tests: a network namespace, a BPF file system and a cgroup for each test, which the kernel
//! removes however the test ends. In a [`pool`], the next test removes what one has left.
#![allow(unreachable_pub)]
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

pub mod connected;
pub mod driver;
pub mod exposed;
pub mod foreign;
pub mod node;
pub mod packet;
pub mod policies;
pub mod pool;
pub mod table;
pub mod wire;
pub mod world;

use std::cell::Cell;
use std::fs;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use aya::util::KernelVersion;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use skep_dataplane::{Config, Dataplane, Forwarding, LbMode, TcMode, Uplinks, XdpMode};
use skep_testing::skip;

use pool::Slot;

/// Moving the process between cgroups allows only one test at a time per process.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

/// The environment of one test.
pub struct Sandbox {
    pub dir: PathBuf,
    pub cgroup: PathBuf,
    pub home_cgroup: PathBuf,
    /// How a new [`world::node`] forwards packets.
    pub forwarding: Cell<Forwarding>,
    _slot: Option<Slot>,
    _turn: MutexGuard<'static, ()>,
}

/// The object in `SKEP_BPF_OBJECT`, or that of the last `cargo xtask build`.
pub fn object() -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    std::env::var_os("SKEP_BPF_OBJECT")
        .map_or_else(|| root.join("target/skep/bin/skep-ebpf.o"), PathBuf::from)
}

/// Runs a test in a sandbox, in a thread with namespaces of its own. Skips it if the machine lacks what a sandbox needs.
pub fn sandboxed(test: impl FnOnce(&Sandbox) + Send + 'static) {
    run(|| None, test);
}

/// As [`sandboxed`], for tests to which it makes no difference that an earlier one has loaded the programs.
pub fn preloaded(test: impl FnOnce(&Sandbox) + Send + 'static) {
    run(Slot::take, test);
}

fn run(slot: fn() -> Option<Slot>, test: impl FnOnce(&Sandbox) + Send + 'static) {
    let built = format!("the eBPF object {} (run `cargo xtask build`)", object().display());
    if skip::unless_root()
        || skip::unless(object().is_file(), &built)
        || skip::unless(mounted("cgroup2").is_some(), "a cgroup2 mount")
    {
        return;
    }
    // A skip is recorded with the name of its thread.
    let name = std::thread::current().name().unwrap_or_default().to_owned();
    let run = std::thread::Builder::new().name(name).spawn(move || {
        let turn = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
        let sandbox = Sandbox::new(slot(), turn);
        test(&sandbox);
    });
    if let Err(panic) = run.unwrap().join() {
        std::panic::resume_unwind(panic);
    }
}

impl Sandbox {
    fn new(slot: Option<Slot>, turn: MutexGuard<'static, ()>) -> Self {
        unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS).unwrap();
        mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>).unwrap();
        wire::disable_ipv6();
        wire::up(1);
        let name = format!("skep-dataplane-test-{}", std::process::id());
        let dir = std::env::temp_dir().join(&name);
        fs::create_dir_all(&dir).unwrap();
        match &slot {
            Some(slot) => mount(Some(&slot.dir), &dir, None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap(),
            None => mount(Some("bpf"), &dir, Some("bpf"), MsFlags::empty(), None::<&str>).unwrap(),
        }
        let cgroups = mounted("cgroup2").unwrap();
        let cgroup = cgroups.join(&name);
        fs::create_dir_all(&cgroup).unwrap();
        let own = fs::read_to_string("/proc/self/cgroup").unwrap();
        let own = own.lines().find_map(|l| l.strip_prefix("0::/")).unwrap_or_default();
        let (home_cgroup, forwarding) = (cgroups.join(own), Cell::new(Forwarding::Ebpf));
        let sandbox = Self { dir, cgroup, home_cgroup, forwarding, _slot: slot, _turn: turn };
        sandbox.clear();
        sandbox
    }

    /// Removes everything from the pins but the programs.
    pub fn clear(&self) {
        pool::clear(&self.pins());
    }

    /// The configuration of a node without an uplink.
    pub fn config(&self) -> Config {
        Config {
            cluster: "test".into(),
            node: "n1.example.org".into(),
            bpffs: self.dir.clone(),
            cgroup_root: self.cgroup.clone(),
            object: object(),
            cluster_cidr: "10.244.0.0/16".parse().unwrap(),
            service_cidr: "10.96.0.0/16".parse().unwrap(),
            cluster_cidr6: Some("fd00:10:244::/56".parse().unwrap()),
            service_cidr6: Some("fd00:10:96::/112".parse().unwrap()),
            uplinks: Uplinks::default(),
            node_addr: None,
            node_addr6: None,
            tc: TcMode::Probe,
            xdp: XdpMode::Off,
            lb: LbMode::Snat,
            node_port_networks: Vec::new(),
            map_scale: 1,
            memory: u64::MAX,
        }
    }

    /// Opens the dataplane.
    pub fn open(&self) -> Dataplane {
        Dataplane::open(self.config()).unwrap_or_else(|e| panic!("{e}"))
    }

    /// Moves this process into the node's cgroup.
    pub fn enter_cgroup(&self) {
        fs::write(self.cgroup.join("cgroup.procs"), "0").unwrap();
    }

    /// Moves this process back to where it came from. Its sockets stay in the node's cgroup.
    pub fn leave_cgroup(&self) {
        fs::write(self.home_cgroup.join("cgroup.procs"), "0").unwrap();
    }

    /// Path of a pinned program.
    pub fn program(&self, name: &str) -> PathBuf {
        self.pins().join("programs").join(name)
    }

    /// Path of a pinned map.
    pub fn map(&self, name: &str) -> PathBuf {
        self.pins().join("maps").join(name)
    }

    fn pins(&self) -> PathBuf {
        self.dir.join(format!("skep/test/n1_example_org/v{}", skep_abi::LAYOUT))
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        if KernelVersion::current().is_ok_and(|kernel| kernel < KernelVersion::new(6, 6, 0)) {
            // Without TCX, the programs are tc filters, which stay attached as long as their interfaces exist. They would write into the
            // maps of the next test.
            wire::remove_interfaces();
        }
        let _ = fs::write(self.home_cgroup.join("cgroup.procs"), "0");
        let _ = fs::remove_dir(&self.cgroup);
        let _ = umount2(&self.dir, MntFlags::MNT_DETACH);
        let _ = fs::remove_dir(&self.dir);
    }
}

/// The mount point of a file system of this type.
pub fn mounted(kind: &str) -> Option<PathBuf> {
    let mounts = fs::read_to_string("/proc/self/mounts").ok()?;
    mounts.lines().find_map(|line| {
        let mut words = line.split(' ');
        let (at, found) = (words.nth(1)?, words.next()?);
        (found == kind).then(|| PathBuf::from(at))
    })
}

/// Another network namespace, kept by a descriptor.
pub struct Netns(pub fs::File);

impl Netns {
    /// Creates one, with its loopback interface up.
    pub fn new() -> Self {
        let thread = std::thread::spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            wire::disable_ipv6();
            wire::up(1);
            fs::File::open("/proc/thread-self/ns/net").unwrap()
        });
        Self(thread.join().unwrap())
    }

    /// Its path for this process.
    pub fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }

    /// Runs a function inside, in a thread of its own.
    pub fn run<T: Send + 'static>(&self, f: impl FnOnce() -> T + Send + 'static) -> T {
        self.spawn(f).join().unwrap()
    }

    /// Starts a function inside.
    pub fn spawn<T: Send + 'static>(
        &self,
        f: impl FnOnce() -> T + Send + 'static,
    ) -> std::thread::JoinHandle<T> {
        let file = self.0.try_clone().unwrap();
        std::thread::spawn(move || {
            setns(&file, CloneFlags::CLONE_NEWNET).unwrap();
            f()
        })
    }
}
