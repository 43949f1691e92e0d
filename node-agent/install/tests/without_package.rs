//! A node whose programs lie in one directory, as after `cargo install`, with a real server, agent and containerd.

#![allow(clippy::unwrap_used, clippy::panic)] // helpers of tests

use std::path::Path;
use std::process::Command;

#[test]
fn programs_without_a_package_become_a_node() {
    run("own_containerd");
}

#[test]
fn node_uses_the_containerd_of_its_machine_and_leaves_other_containers_alone() {
    run("containerd_of_the_machine");
}

/// Runs a function of the script.
fn run(scenario: &str) {
    let has_containerd = Command::new("containerd").arg("--version").output().is_ok();
    if !nix::unistd::geteuid().is_root() || !has_containerd || !Path::new("/sys/fs/cgroup/unified").exists() {
        assert!(
            std::env::var("CI").as_deref() != Ok("true"),
            "this test needs root, containerd and cgroup v1"
        );
        return eprintln!("NOT RUN: this test needs root, containerd and cgroup v1");
    }
    let programs = Path::new(env!("CARGO_BIN_EXE_skep")).parent().unwrap();
    for program in ["skep-server", "skep-agent", "skep-dns", "skep-cni"] {
        assert!(programs.join(program).exists(), "{program} is missing: run `cargo build -p {program}`");
    }
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/without-package.sh");
    let output = Command::new("bash").arg(script).arg(programs).arg(scenario).output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(output.status.success(), "{}\n{}", text(&output.stdout), text(&output.stderr));
}
