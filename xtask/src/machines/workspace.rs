//! Tests of the workspace that run in a machine, because the host may have another layout of cgroups, or a kernel without SCTP.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use super::image::{FILES_DISK, Image, write_disk};
use super::machine::Machine;
use super::table::{FOR_TESTS, SUITES, Suite};
use super::{check, run};
use crate::builder::{self, Profile};
use crate::kernels::guest::test_programs;
use crate::layout::Layout;
use crate::run::text;
use crate::{file, kubectl};

/// The program and the name of each test.
type Tests = &'static [(&'static str, &'static str)];

/// The host ignores it.
const SCTP: Tests = &[("traffic", "sctp_sockets_reach_services_and_external_servers")];

/// They create, read or compare cgroups.
const CGROUPS: Tests = &[
    ("without_package", "programs_without_a_package_become_a_node"),
    ("without_package", "node_uses_the_containerd_of_its_machine_and_leaves_other_containers_alone"),
    ("clusters", "containerd::imported_images_run_and_are_removed_with_the_cluster"),
    ("clusters", "pods::agent_admits_resizes_and_ends_pods"),
    ("clusters", "eviction::pods_above_their_limits_and_requests_are_evicted_first"),
    ("clusters", "connections::traffic_of_pods_is_reported_with_names"),
    ("clusters", "nodes::pods_are_reached_from_other_nodes_and_everything_is_removed"),
    ("clusters", "pressure::node_recovers_by_evicting_only_the_pod_that_caused_a_shortage"),
    ("clusters", "metrics::usage_is_shown_and_scales_a_deployment_up_and_down"),
];

/// Runs the test of SCTP sockets on Debian's kernel.
pub(super) fn sctp(layout: &Layout) -> Result<()> {
    test(layout, "sctp", &SUITES[0], SCTP, &[layout.bin().join("skep-ebpf.o")])
}

/// Runs the tests that depend on the layout of cgroups, with systemd and only cgroup v2.
pub(super) fn cgroups(layout: &Layout) -> Result<()> {
    let mut files = vec![
        kubectl::recent(layout)?,
        layout.bin().join("skep-ebpf.o"),
        layout.root.join("node-agent/install/tests/without-package.sh"),
    ];
    for (_, program) in [builder::BINARIES, builder::STATIC].concat() {
        files.extend([layout.bin().join(program), layout.target.join(Profile::Tests.dir()).join(program)]);
    }
    test(layout, "systemd", &FOR_TESTS, CGROUPS, &files)
}

fn test(layout: &Layout, name: &str, suite: &'static Suite, tests: Tests, files: &[PathBuf]) -> Result<()> {
    let image = Image::ensure(layout, suite)?;
    let disk = files_disk(layout, name, tests, files)?;
    let mut machine = Machine::start(layout, &image, name, None, &disk)?;
    run(&mut machine, &check("checkout", "only cgroup v2, and the files of the tests", 120), &[])?;
    let failures: Vec<String> = tests
        .iter()
        .filter_map(|(program, test)| run(&mut machine, &check("test", test, 240), &[program, test]).err())
        .map(|error| format!("{error:#}"))
        .collect();
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    machine.discard()
}

/// Builds the tests, and makes a disk with their programs and with `files`. Those keep their paths, which the programs contain.
fn files_disk(layout: &Layout, name: &str, tests: Tests, files: &[PathBuf]) -> Result<PathBuf> {
    builder::build(layout, Profile::Tests)?;
    let dir = layout.target.join(format!("machines/files-{name}"));
    let tree = dir.join("tree");
    let _ = fs::remove_dir_all(&tree);
    for file in files {
        let copy = tree.join("root").join(file.strip_prefix("/")?);
        fs::create_dir_all(copy.parent().unwrap_or(Path::new("/")))?;
        match file.extension() {
            None => file::strip(file, &copy)?,
            Some(_) => file::copy(file, &copy)?,
        }
    }
    let built =
        test_programs(&text(builder::binaries(layout, Profile::Tests)?.arg("--message-format=json"))?);
    for (name, program) in built.iter().filter(|(name, _)| tests.iter().any(|test| test.0 == name)) {
        file::strip(program, &tree.join(name))?;
    }
    fs::write(tree.join("steps.sh"), include_str!("guest/steps.sh"))?;
    fs::write(
        tree.join("target"),
        layout.target.to_str().context("the target directory's path is not UTF-8")?,
    )?;
    let disk = dir.join("disk");
    write_disk(&tree, &disk, FILES_DISK, "^has_journal")?;
    fs::remove_dir_all(&tree)?;
    Ok(disk)
}
