//! Tests of the workspace that run in a machine, because the host may have another layout of cgroups.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use anyhow::{Context, Result};

use super::image::Image;
use super::machine::Machine;
use super::table::FOR_TESTS;
use super::{check, into_disk, new_tree, run};
use crate::builder::{self, Profile};
use crate::kernels::guest::test_programs;
use crate::layout::Layout;
use crate::proc::in_parallel;
use crate::run::text;
use crate::{file, kubectl};

/// How many machines share the tests, if there is a CPU for each.
const MACHINES: usize = 2;

/// They create, read or compare cgroups themselves. Each has its program and its name. The longest come first.
const TESTS: &[(&str, &str)] = &[
    ("clusters", "host::pods::resizing_changes_the_cgroups_of_pods"),
    (
        "install",
        "without_package::slow::node_uses_the_containerd_of_its_machine_and_leaves_other_containers_alone",
    ),
    ("clusters", "runtime::only_pods_that_share_processes_have_a_pause_container"),
    ("clusters", "alone::nodes::a_node_has_a_cgroup_that_is_removed_with_the_cluster"),
    ("install", "without_package::programs_without_a_package_become_a_node"),
    ("clusters", "alone::containerd::imported_images_run_and_are_removed_with_the_cluster"),
];

/// Runs the tests that depend on the layout of cgroups, with systemd and only cgroup v2.
pub(super) fn cgroups(layout: &Layout) -> Result<()> {
    let mut files = vec![
        kubectl::recent(layout)?,
        layout.bin().join("skep-ebpf.o"),
        layout.root.join("node-agent/cli/install/tests/without-package.sh"),
    ];
    for (_, program) in [builder::BINARIES, builder::STATIC].concat() {
        files.extend([layout.bin().join(program), layout.target.join(Profile::Tests.dir()).join(program)]);
    }
    let image = Image::ensure(layout, &FOR_TESTS)?;
    let disk = files_disk(layout, &files)?;
    let cpus = thread::available_parallelism().map_or(1, usize::from);
    let next = AtomicUsize::new(0);
    in_parallel(&Vec::from_iter(1..=cpus.min(TESTS.len()).min(MACHINES)), |number| {
        let mut machine = Machine::start(layout, &image, &format!("systemd-{number}"), None, &disk)?;
        run(&mut machine, &check("checkout", "only cgroup v2, and the files of the tests", 120), &[])?;
        while let Some((program, test)) = TESTS.get(next.fetch_add(1, Ordering::Relaxed)) {
            run(&mut machine, &check("test", test, 240), &[program, test])?;
        }
        machine.discard()
    })?;
    Ok(())
}

/// Builds the tests, and makes a disk with their programs and with `files`. The files keep their paths, because the paths are
/// compiled into the tests.
fn files_disk(layout: &Layout, files: &[PathBuf]) -> Result<PathBuf> {
    builder::build(layout, Profile::Tests)?;
    let tree = new_tree(layout, "files-systemd")?;
    for file in files {
        let copy = tree.join("root").join(file.strip_prefix("/")?);
        fs::create_dir_all(copy.parent().unwrap_or(Path::new("/")))?;
        match file.extension() {
            None => file::strip(file, &copy)?,
            Some(_) => file::copy(file, &copy)?,
        }
    }
    let built = built_tests(layout)?;
    for (name, program) in built.iter().filter(|(name, _)| TESTS.iter().any(|test| test.0 == name)) {
        file::strip(program, &tree.join(name))?;
    }
    fs::write(
        tree.join("target"),
        layout.target.to_str().context("the target directory's path is not UTF-8")?,
    )?;
    into_disk(&tree)
}

/// Builds the integration tests of the workspace, and returns their names and programs.
pub(super) fn built_tests(layout: &Layout) -> Result<Vec<(String, PathBuf)>> {
    Ok(test_programs(&text(builder::binaries(layout, Profile::Tests)?.arg("--message-format=json"))?))
}
