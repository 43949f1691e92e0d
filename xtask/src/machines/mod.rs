//! `cargo xtask test machines`: the package on whole machines, as users install it. Debian with systemd runs in a container or
//! under emulation; the package is installed, and a cluster is created, used, upgraded, rebooted and removed.

mod arm;
pub(crate) mod client;
mod container;
mod crio;
mod crowded;
pub mod docker;
mod encryption;
pub mod image;
pub mod machine;
mod multi_node;
pub mod network;
mod power;
mod restore;
mod runtimes;
mod sctp;
pub(crate) mod sharing;
mod small;
mod system;
pub mod table;
mod upgrade;
mod volumes;
mod workspace;

use std::fs;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail};

use crate::architecture::Architecture;
use crate::builder::{Profile, Programs};
use crate::cannot_run::CannotRun;
use crate::layout::Layout;
use crate::oci::{self, Files};
use crate::pebble;
use crate::proc::map_in_parallel;
use crate::ui::Step;
use crate::{cross, kubectl, package, prereq};
use image::{FILES_DISK, Image, write_disk};
use machine::Machine;
use network::Network;
use system::System;
use table::{SUITES, Suite};

/// A step of the tests: the function `step_NAME` of `guest/steps.sh`, which runs in a machine.
struct Check {
    step: &'static str,
    about: &'static str,
    /// Time limit while nothing else runs on the host.
    seconds: u64,
}

/// Factor for the time limits of steps, because other machines and other groups of tests run at the same time.
const BUSY: u64 = 6;

const fn check(step: &'static str, about: &'static str, seconds: u64) -> Check {
    Check { step, about, seconds }
}

/// A cluster on one machine is created and used.
const INSTALLATION: &[Check] = &[
    check("install", "installing the package, which starts nothing", 120),
    check("images", "adding an image archive and the mirror of a registry", 30),
    check("init_gateway", "skep init --gateway", 240),
    check("pods", "pods with probes, from the archive and the mirror", 240),
    check("connectivity", "the machine and pods reach pods by address, Service and name", 120),
    check("dns", "the DNS server has a user of its own, without capabilities", 60),
    check("node", "logs, network namespaces and name servers of pods", 60),
    check("site", "the tutorial's site answers over HTTPS, with a certificate by ACME", 240),
    check("udev", "udev leaves the pods' interfaces alone", 60),
    check("networkd", "a restart of systemd-networkd", 60),
    check("connectivity", "pods are reached as before", 120),
];

/// It survives an upgrade and a reboot. Without optimization, that doubles the time under emulation, so it needs `--long`.
const MAINTENANCE: &[Check] = &[
    UPGRADE,
    REBOOT,
    check("rebooted", "pods run again", 360),
    check("connectivity", "pods are reached as before", 120),
];

/// Other packages of the distribution change.
const NEIGHBOURS: &[Check] = &[
    check("new_containerd", "a new containerd takes over and touches no container", 60),
    check("logind", "a shutdown waits for pods beside unattended-upgrades", 120),
];

/// It is removed.
const REMOVAL: &[Check] = &[
    check("reset", "skep reset leaves nothing behind", 180),
    check("purge", "removing the package leaves nothing behind", 90),
];

/// Without it, the step `udev` could pass in a container only because udev does nothing there.
const UDEV_WORKS: Check = check("udev_works", "udev changes the addresses of other interfaces", 30);
const UPGRADE: Check = check("upgrade", "an upgrade touches no container", 240);
/// Ends when the machine has started again. Its time limit is that of a start, so `seconds` is not used.
const REBOOT: Check = check("reboot", "a reboot", 0);

/// Makes what does not depend on Skep's build: for [`test()`], or with `long` for [`test_releases`]. Does nothing on a host that cannot run
/// them.
///
/// # Errors
/// When something cannot be installed or downloaded, or a machine does not boot.
pub fn prepare(layout: &Layout, long: bool) -> Result<()> {
    if unsuitable_host().is_some() {
        return Ok(());
    }
    ensure_host()?;
    if long {
        return SUITES.iter().try_for_each(|suite| Image::ensure(layout, suite).map(drop));
    }
    System::ensure(layout, &SUITES[0])?;
    sctp::Kernel::ensure(layout).map(drop)
}

/// Tests the package in a container with the first release. Meanwhile, an emulated machine tests SCTP, which the host's kernel may lack.
///
/// # Errors
/// When a step fails on a machine, or when something cannot be built.
pub fn test(layout: &Layout) -> Result<()> {
    ensure_host()?;
    container::ensure_kernel()?;
    // Debian's packages are fetched while Skep is built.
    let (system, kernel, programs) = thread::scope(|scope| {
        let system = scope.spawn(|| System::ensure(layout, &SUITES[0]));
        let programs = scope.spawn(|| build(layout, false, Architecture::HOST));
        let kernel = sctp::Kernel::ensure(layout);
        (result_of(system), kernel, result_of(programs))
    });
    let (system, kernel, programs) = (system?, kernel?, programs?);
    thread::scope(|scope| {
        let sctp = scope.spawn(|| kernel.test(layout));
        let package = in_container(layout, &system, &programs).context(SUITES[0].title);
        all_of([package, result_of(sctp).context("SCTP")])
    })
}

fn in_container(layout: &Layout, system: &System, programs: &[Programs]) -> Result<()> {
    let (files, network) = (packed(layout, programs, &[])?, Network::create()?);
    let step = Step::begin(format!("starting {} in a container", SUITES[0].title));
    let mut machine = Machine::in_container(layout, system, "container", &network.branch(1)?, &files)?;
    step.done("");
    for check in [&[UDEV_WORKS], INSTALLATION, NEIGHBOURS, REMOVAL].into_iter().flatten() {
        run(&mut machine, check, &[])?;
    }
    machine.discard()?;
    Ok(fs::remove_dir_all(files)?)
}

fn result_of<T>(thread: thread::ScopedJoinHandle<'_, Result<T>>) -> Result<T> {
    thread.join().unwrap_or_else(|_| bail!("a thread panicked"))
}

/// Fails with the errors of all results.
fn all_of(results: impl IntoIterator<Item = Result<()>>) -> Result<()> {
    let failures =
        Vec::from_iter(results.into_iter().filter_map(|result| Some(format!("{:#}", result.err()?))));
    if failures.is_empty() { Ok(()) } else { bail!("{}", failures.join("\n")) }
}

/// Tests the package on an emulated machine of one release. With `long`, tests the package that users get, with optimized programs, on all releases,
/// also through an upgrade and a reboot.
///
/// # Errors
/// As [`test()`].
pub fn test_releases(layout: &Layout, long: bool) -> Result<()> {
    ensure_host()?;
    let suites = SUITES.iter().filter(|suite| long || !suite.long);
    // Debian's packages are fetched while Skep's is built.
    let (images, files) = thread::scope(|scope| {
        let files = scope.spawn(|| files_disk(layout, long, Architecture::HOST, &[]));
        let images = suites.map(|suite| Ok((suite, Image::ensure(layout, suite)?)));
        let images = images.collect::<Result<Vec<_>>>();
        (images, result_of(files))
    });
    let (images, files) = (images?, files?);
    // The machines wait much of the time, so the tests take less time in parallel.
    all_of(map_in_parallel(&images, |(suite, image)| {
        single_node(layout, image, suite, &files, long).context(suite.title)
    }))
}

/// Tests a cluster of three machines; with `long`, with optimized programs.
///
/// # Errors
/// As [`test()`].
pub fn test_three_servers(layout: &Layout, long: bool) -> Result<()> {
    on_first_release(layout, long, multi_node::test)
}

/// Tests two machines with other software; with `long`, with optimized programs.
///
/// # Errors
/// As [`test()`].
pub fn test_crowded(layout: &Layout, long: bool) -> Result<()> {
    ensure_host()?;
    crowded::test(layout, &files_disk(layout, long, Architecture::HOST, &[])?)
}

/// Runs the workspace's tests that use cgroups on a machine with systemd and only cgroup v2.
///
/// # Errors
/// As [`test()`].
pub fn test_systemd(layout: &Layout) -> Result<()> {
    ensure_host()?;
    workspace::cgroups(layout)
}

/// Tests the encryption of pod traffic on two machines; with `long`, with optimized programs.
///
/// # Errors
/// As [`test()`].
pub fn test_encryption(layout: &Layout, long: bool) -> Result<()> {
    on_first_release(layout, long, encryption::test)
}

/// Tests losses of power, wrong clocks and a new address; with `long`, with optimized programs.
///
/// # Errors
/// As [`test()`].
pub fn test_power(layout: &Layout, long: bool) -> Result<()> {
    on_first_release(layout, long, power::test)
}

/// Tests the rebuilding of a lost machine; with `long`, with optimized programs.
///
/// # Errors
/// As [`test()`].
pub fn test_restore(layout: &Layout, long: bool) -> Result<()> {
    ensure_host()?;
    restore::test(layout, long)
}

/// Tests local volumes on each file system; with `long`, with optimized programs under emulation. `database` writes the image of
/// PostgreSQL to a file, and returns its reference.
///
/// # Errors
/// As [`test()`].
pub fn test_volumes(layout: &Layout, long: bool, database: &dyn Fn(&Path) -> Result<String>) -> Result<()> {
    ensure_host()?;
    container::ensure_kernel()?;
    volumes::test(layout, long, database)
}

/// Tests the machine with little memory, always with optimized programs.
///
/// # Errors
/// As [`test()`].
pub fn test_small(layout: &Layout) -> Result<()> {
    ensure_host()?;
    small::test(layout, &files_disk(layout, true, Architecture::HOST, &[])?)
}

/// Tests the package for ARM64; with `long`, with optimized programs.
///
/// # Errors
/// As [`test()`].
pub fn test_arm(layout: &Layout, long: bool) -> Result<()> {
    ensure_host()?;
    arm::test(layout, long)
}

/// Tests other container runtimes; with `long`, with optimized programs.
///
/// # Errors
/// As [`test()`].
pub fn test_runtimes(layout: &Layout, long: bool) -> Result<()> {
    ensure_host()?;
    runtimes::test(layout, &files_disk(layout, long, Architecture::HOST, &[])?)
}

/// Tests the package with CRI-O, whose programs are in the folder `programs`; with `long`, with optimized programs of Skep.
///
/// # Errors
/// As [`test()`].
pub fn test_crio(layout: &Layout, long: bool, programs: &Path) -> Result<()> {
    ensure_host()?;
    crio::test(layout, long, programs)
}

/// Tests the upgrade from the last release in containers; with `long`, to optimized programs under emulation.
///
/// # Errors
/// As [`test()`].
pub fn test_upgrade(layout: &Layout, long: bool) -> Result<()> {
    ensure_host()?;
    upgrade::test(layout, long)
}

/// Runs a test with the image of the first Debian release, and the disk with the package.
fn on_first_release(
    layout: &Layout,
    long: bool,
    test: fn(&Layout, &Image, &Path) -> Result<()>,
) -> Result<()> {
    ensure_host()?;
    let image = Image::ensure(layout, &SUITES[0])?;
    test(layout, &image, &files_disk(layout, long, Architecture::HOST, &[])?)
}

/// Why this host cannot run machines.
fn unsuitable_host() -> Option<&'static str> {
    if std::env::consts::ARCH != "x86_64" {
        return Some("the machines get programs of this host, so this test runs only on x86-64");
    }
    (!nix::unistd::geteuid().is_root()).then_some("installing Debian for a machine needs root")
}

/// Fails if this host cannot run machines.
fn ensure_host() -> Result<()> {
    if let Some(why) = unsuitable_host() {
        return Err(CannotRun(why.to_owned()).into());
    }
    prereq::ensure(&[prereq::MACHINES]).map_err(CannotRun::because)
}

fn single_node(layout: &Layout, image: &Image, suite: &Suite, files: &Path, long: bool) -> Result<()> {
    let mut machine = Machine::start(layout, image, suite.name, None, files)?;
    for check in [INSTALLATION, if long { MAINTENANCE } else { &[] }, REMOVAL].into_iter().flatten() {
        run(&mut machine, check, &[])?;
    }
    machine.discard()
}

/// Runs a step, shows its progress and returns its output. When it fails, the machine's logs are fetched.
fn run(machine: &mut Machine, check: &Check, arguments: &[&str]) -> Result<String> {
    let step = Step::begin(format!("{}: {}", machine.name(), check.about));
    let result = if check.step == REBOOT.step {
        machine.reboot().map(|()| String::new())
    } else {
        let limit = Duration::from_secs(check.seconds * BUSY);
        machine.run_with_notes(check.step, arguments, limit, |text| step.note(text))
    };
    match result {
        Ok(output) => {
            step.done("");
            Ok(output)
        }
        Err(error) => {
            drop(step);
            let logs = machine.logs().display().to_string();
            Err(error.context(format!("{}; logs are in {logs}", check.about)))
        }
    }
}

/// Builds the packages for this host and for `target`, and makes the disk that carries them into machines with the scripts, what these
/// need, and `more` files.
fn files_disk(layout: &Layout, long: bool, target: Architecture, more: &[&Path]) -> Result<PathBuf> {
    into_disk(&files_tree(layout, long, target, more)?)
}

/// Creates the folder with the content of [`files_disk`].
fn files_tree(layout: &Layout, long: bool, target: Architecture, more: &[&Path]) -> Result<PathBuf> {
    packed(layout, &build(layout, long, target)?, more)
}

/// Builds the programs for this host and for `target`; with `long`, optimized ones.
fn build(layout: &Layout, long: bool, target: Architecture) -> Result<Vec<Programs>> {
    let _lock = sharing::lock(layout, "package")?;
    cross::build_all(layout, if long { Profile::Release } else { Profile::Tests }, target)
}

/// As [`files_tree`], with programs that are built already.
fn packed(layout: &Layout, built: &[Programs], more: &[&Path]) -> Result<PathBuf> {
    let tree = new_tree(layout, "files")?;
    let _lock = sharing::lock(layout, "package")?;
    let mut demos = Vec::new();
    for programs in built {
        fs::copy(
            package::deb(layout, programs)?,
            tree.join(format!("skep-{}.deb", programs.architecture.name)),
        )?;
        demos.push(fs::read(programs.layout.bin().join("skep-demo")).context("skep-demo")?);
    }
    let needed = [
        ("kubectl".as_ref(), kubectl::recent(layout)?),
        ("skep-demo".as_ref(), layout.bin().join("skep-demo")),
        ("pebble".as_ref(), pebble::programs(layout)?.join("pebble")),
    ];
    let more = more.iter().filter_map(|file| Some((file.file_name()?, file.to_path_buf())));
    for (name, file) in more.chain(needed) {
        fs::copy(&file, tree.join(name)).with_context(|| format!("{}", file.display()))?;
    }
    for (name, text) in [
        ("pods.yaml", include_str!("guest/pods.yaml")),
        ("registry-request", include_str!("guest/registry-request")),
    ] {
        fs::write(tree.join(name), text)?;
    }
    pebble::configure(&tree, std::net::Ipv4Addr::LOCALHOST, 86_400)?;
    let variants = demos.iter().map(|program| oci::Image {
        reference: "localhost/imported:1",
        files: Files::Program("/skep-demo", program),
        entrypoint: &["/skep-demo"],
        cmd: &["serve"],
        user: "",
        path: "/",
    });
    let image = tree.join("image.tar");
    oci::write_variants(&variants.collect::<Vec<_>>(), fs::File::create(&image)?)?;
    tar::Archive::new(fs::File::open(&image)?).unpack(tree.join("registry"))?;
    Ok(tree)
}

/// Creates the folder for the files of the disk `name`, with the script of the steps.
fn new_tree(layout: &Layout, name: &str) -> Result<PathBuf> {
    let tree = layout.target.join("machines").join(sharing::own(name)).join("tree");
    let _ = fs::remove_dir_all(&tree);
    fs::create_dir_all(&tree)?;
    fs::write(tree.join("steps.sh"), include_str!("guest/steps.sh"))?;
    Ok(tree)
}

/// Writes a folder of [`new_tree`] to a disk, and removes the folder.
fn into_disk(tree: &Path) -> Result<PathBuf> {
    let disk = tree.with_file_name("disk");
    write_disk(tree, &disk, FILES_DISK, "^has_journal")?;
    fs::remove_dir_all(tree)?;
    Ok(disk)
}
