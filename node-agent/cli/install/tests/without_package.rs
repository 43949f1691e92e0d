//! A node whose programs lie in one directory, as after `cargo install`, with a real server, agent and containerd.

#![allow(clippy::unwrap_used, clippy::panic)] // helpers of tests

use skep_configuration::containerd::Version;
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

    #[test]
    fn containerd_2_takes_over_from_containerd_1_under_running_pods() {
        let has_tools =
            ["containerd-sid", "docker-registry"].iter().all(|name| Path::new(&tools()).join(name).exists());
        let own = Command::new("/usr/bin/containerd").arg("--version").output();
        let own = own.ok().and_then(|output| Version::parse(&String::from_utf8_lossy(&output.stdout)));
        if !skip::unless(
            has_tools,
            "containerd 2 and docker-registry, which `cargo xtask test slow` installs",
        ) && !skip::unless(own.is_some_and(|own| own.0 == 1), "containerd 1 in /usr/bin")
        {
            run_in("containerd-upgrade.sh", "upgrade");
        }
    }
}

fn tools() -> String {
    std::env::var("SKEP_TOOLS").unwrap_or_default()
}

fn run(scenario: &str) {
    run_in("without-package.sh", scenario);
}

/// Runs a function of a script.
fn run_in(script: &str, scenario: &str) {
    let has_containerd = Command::new("containerd").arg("--version").output().is_ok();
    if skip::unless_root() || skip::unless(has_containerd, "containerd") {
        return;
    }
    let programs = Path::new(env!("CARGO_BIN_EXE_skep")).parent().unwrap();
    for program in ["skep-server", "skep-agent", "skep-dns", "skep-cni"] {
        assert!(programs.join(program).exists(), "{program} is missing: run `cargo build -p {program}`");
    }
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests").join(script);
    let mut bash = Command::new("bash");
    bash.env("SHARED", tools()).env("AFTER_INSTALLATION", include_str!("../packaging/rpm/post"));
    let output = bash.arg(script).arg(programs).arg(scenario).output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(output.status.success(), "{}\n{}", text(&output.stdout), text(&output.stderr));
}
