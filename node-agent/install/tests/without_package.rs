//! A node whose programs lie in one directory, as after `cargo install`, with a real server, agent and containerd.

#![allow(clippy::unwrap_used, clippy::panic)] // helpers of tests

use skep_testing::skip;
use std::path::Path;
use std::process::Command;

#[test]
fn programs_without_a_package_become_a_node() {
    run("own_containerd");
}

mod slow {
    use super::*;

    #[test]
    fn node_uses_the_containerd_of_its_machine_and_leaves_other_containers_alone() {
        run("containerd_of_the_machine");
    }

    #[test]
    fn cluster_with_a_private_registry_comes_back_from_s3() {
        let has_servers = ["backup/bin/rclone", "docker-registry"]
            .iter()
            .all(|name| Path::new(&tools()).join(name).exists());
        if !skip::unless(has_servers, "rclone and docker-registry, which `cargo xtask test slow` installs") {
            run("registry_and_s3");
        }
    }
}

fn tools() -> String {
    std::env::var("SKEP_TOOLS").unwrap_or_default()
}

/// Runs a function of the script.
fn run(scenario: &str) {
    let has_containerd = Command::new("containerd").arg("--version").output().is_ok();
    if skip::unless_root() || skip::unless(has_containerd, "containerd") {
        return;
    }
    let programs = Path::new(env!("CARGO_BIN_EXE_skep")).parent().unwrap();
    for program in ["skep-server", "skep-agent", "skep-dns", "skep-cni"] {
        assert!(programs.join(program).exists(), "{program} is missing: run `cargo build -p {program}`");
    }
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/without-package.sh");
    let mut bash = Command::new("bash");
    bash.env("SHARED", tools()).env("AFTER_INSTALLATION", include_str!("../packaging/rpm/post"));
    let output = bash.arg(script).arg(programs).arg(scenario).output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(output.status.success(), "{}\n{}", text(&output.stdout), text(&output.stderr));
}
