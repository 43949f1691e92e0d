//! PostgreSQL on each file system: it moves there, fills its claim and grows, and its node loses the power meanwhile.
//!
//! The server, the clients and the other end of the moves are in a container, and remember what was acknowledged. With `--long`, the node
//! is emulated. Otherwise it is a container too, in which only the disk of the volumes loses what was not synced.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::thread;

use anyhow::Result;

use super::image::{FILES_DISK, Image, write_disk};
use super::machine::Machine;
use super::multi_node::{INIT, INSTALL, JOIN_COMMAND, NETWORK, NODES, join_arguments, with_machines};
use super::network::Network;
use super::system::System;
use super::table::SUITES;
use super::{Check, check, packed, result_of, run, sharing};
use crate::apt::Suite;
use crate::architecture::Architecture;
use crate::builder::Profile;
use crate::cross;
use crate::kernels::derived::Derived;
use crate::layout::Layout;
use crate::run::{captured, command};
use crate::ui::Step;

/// The end of a move at which the emulated node loses its power.
#[derive(Clone, Copy, PartialEq)]
enum Cut {
    Target,
    Source,
}

/// The kinds of `step_disk`. Those with quotas have a hard limit, and keep their power during moves.
const DISKS: [(&str, Option<Cut>); 6] = [
    ("ext4", Some(Cut::Target)),
    ("xfs", Some(Cut::Source)),
    ("btrfs", Some(Cut::Target)),
    ("ext4-quota", None),
    ("xfs-quota", None),
    ("btrfs-quota", None),
];
/// Those that many kernels lack, so that they need an emulated one.
const PROJECTS: [&str; 2] = ["ext4-quota", "xfs-quota"];
/// With this variable, only the disks that it names are tested, with commas between them.
const ONLY: &str = "SKEP_DISKS";
/// The programs that format disks, and their libraries that a small Debian lacks.
const TOOLS: [&str; 5] = ["btrfs-progs", "xfsprogs", "libinih1", "liblzo2-2", "liburcu8"];

const IMAGE: Check = check("database_image", "adding the image of PostgreSQL", 120);
const JOIN: Check = check("join", "skep join", 480);
const DISK: Check = check("disk", "a new disk for the volumes", 120);
const DATABASE: Check = check("database", "PostgreSQL with rows, on the first node", 240);
const MOVE_BEGINS: Check = check("move_begins", "a move copies the data", 240);
const MOVE: Check = check("move", "after the move, PostgreSQL has all acknowledged rows", 360);
const FILL: Check = check("fill", "PostgreSQL fills its claim, and goes on when that has grown", 480);
const WRITES: Check = check("writes_and_growth", "PostgreSQL writes while its claim grows", 240);
const ROWS: Check = check("rows", "the claim has grown, and PostgreSQL has all acknowledged rows", 360);
const CRASH: Check = check("crash", "the disk loses what was not synced, and its users are killed", 120);
const END: Check = check("database_ends", "the volumes are purged", 240);
const EMPTY: Check = check("no_volumes", "nothing is left on the disk", 60);

/// `database` writes the image of PostgreSQL to a file, and returns its reference.
pub(super) fn test(layout: &Layout, long: bool, database: &dyn Fn(&Path) -> Result<String>) -> Result<()> {
    let system = System::ensure(layout, &SUITES[0])?;
    let image = long.then(|| Image::ensure(layout, &SUITES[0])).transpose()?;
    let tools = tools(layout)?;
    // No other group follows that would need the tests of the workspace.
    let profile = if long { Profile::Release } else { Profile::Dev };
    let lock = sharing::lock(layout, "package")?;
    let programs = cross::build_all(layout, profile, Architecture::HOST)?;
    drop(lock);
    let tree = packed(layout, &programs, &[])?;
    captured(command("cp").arg("-a").arg(tools).arg(tree.join("tools")))?;
    let reference = database(&tree.join("postgresql.tar"))?;
    // The common script ends with the call of the step.
    fs::write(
        tree.join("steps.sh"),
        [include_str!("guest/volumes.sh"), include_str!("guest/steps.sh")].concat(),
    )?;
    let start = |network: &Network, number: usize, name: &str| match image.as_ref().filter(|_| number == 2) {
        None => Machine::in_container(layout, &system, name, &network.branch(number)?, &tree),
        Some(image) => {
            let disk = tree.with_file_name("disk");
            write_disk(&tree, &disk, FILES_DISK, "^has_journal")?;
            Machine::start(layout, image, name, Some(&network.card(number)?), &disk)
        }
    };
    with_machines(2, start, |_, machines| {
        let [server, node] = machines else { anyhow::bail!("expected two machines") };
        set_up(server, node)?;
        let only = std::env::var(ONLY).ok();
        let is_wanted = |disk: &str| match &only {
            Some(only) => only.split(',').any(|name| name == disk),
            None => long || !PROJECTS.contains(&disk),
        };
        DISKS
            .into_iter()
            .filter(|(disk, _)| is_wanted(disk))
            .try_for_each(|disk| scenario(server, node, &reference, disk, long))
    })?;
    Ok(fs::remove_dir_all(tree)?)
}

fn tools(layout: &Layout) -> Result<PathBuf> {
    let unpack = |dir: &Path| {
        let packages = BTreeSet::from(TOOLS.map(str::to_owned));
        Suite::open(&dir.join("apt"), SUITES[0].release)?.unpack_several(&packages, &dir.join("tree"))?;
        Ok(fs::remove_dir_all(dir.join("apt"))?)
    };
    Ok(Derived::ensure(layout, "file-system-tools", &TOOLS, unpack)?.dir().join("tree"))
}

fn set_up(server: &mut Machine, node: &mut Machine) -> Result<()> {
    let prepare = |machine: &mut Machine, number: &str| {
        run(machine, &NETWORK, &[number])?;
        run(machine, &INSTALL, &[])?;
        run(machine, &IMAGE, &[])
    };
    thread::scope(|scope| {
        let other = scope.spawn(|| prepare(node, "2"));
        prepare(server, "1")?;
        run(server, &INIT, &[])?;
        result_of(other)
    })?;
    let output = run(server, &JOIN_COMMAND, &[])?;
    run(node, &JOIN, &join_arguments(&output)?)?;
    run(server, &NODES, &["machine1", "machine2"]).map(drop)
}

fn scenario(
    server: &mut Machine,
    node: &mut Machine,
    image: &str,
    (disk, cut): (&str, Option<Cut>),
    is_emulated: bool,
) -> Result<()> {
    run(node, &DISK, &[disk])?;
    let cut_power = |node: &mut Machine| {
        if !is_emulated {
            return run(node, &CRASH, &[]).map(drop);
        }
        node.power_off()?;
        let step = Step::begin(format!("{disk}: the node starts after a loss of power"));
        node.power_on()?;
        step.done("");
        anyhow::Ok(())
    };
    let move_to = |server: &mut Machine, node: &mut Machine, to: &str, end: Cut| {
        if cut == Some(end) {
            run(server, &MOVE_BEGINS, &[to])?;
            cut_power(node)?;
        }
        run(server, &MOVE, &[to])
    };
    run(server, &DATABASE, &[image])?;
    move_to(server, node, "machine2", Cut::Target)?;
    run(server, &FILL, &[disk])?;
    if cut.is_some() {
        run(server, &WRITES, &[])?;
        cut_power(node)?;
        run(server, &ROWS, &[])?;
    }
    move_to(server, node, "machine1", Cut::Source)?;
    run(server, &END, &[])?;
    run(node, &EMPTY, &[]).map(drop)
}
