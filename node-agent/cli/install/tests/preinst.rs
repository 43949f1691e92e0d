//! The script that the Debian package, the RPM and the install script run before they replace files, on a made-up machine.

#![allow(clippy::unwrap_used)] // helpers of tests

use skep_client::release::OLDEST;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Command;

const UNITS: [&str; 3] = ["skep-server", "skep-dns", "skep-agent"];

struct Machine(tempfile::TempDir);

impl Machine {
    /// A machine with a stopped installation.
    fn new(version: &str) -> Machine {
        let machine = Machine(tempfile::tempdir().unwrap());
        for file in ["run/systemd/system/unit", "var/lib/skep/admin.kubeconfig"] {
            machine.write(file, "");
        }
        machine.write("var/lib/skep/store/format", "skep-store 1\n");
        machine.program("bin/skep", &format!("echo skep {version}"));
        // The ID of a unit's process is its name.
        let systemctl = r#"for unit; do :; done
            if [ "$1" != show ]; then [ -d "$ROOT/proc/$unit" ]; elif [ -d "$ROOT/proc/$unit" ]; then echo "$unit"; else echo 0; fi"#;
        machine.program("bin/systemctl", systemctl);
        machine.program("bin/kubectl-skep", "exit 1");
        machine
    }

    fn write(&self, path: &str, text: &str) -> PathBuf {
        let file = self.0.path().join(path);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(&file, text).unwrap();
        file
    }

    fn program(&self, path: &str, script: &str) {
        let file = self.write(path, &format!("#!/bin/sh\n{script}\n"));
        fs::set_permissions(file, fs::Permissions::from_mode(0o755)).unwrap();
    }

    fn start(&self, unit: &str, version: &str) {
        self.program(&format!("proc/{unit}/exe"), &format!("echo {unit} {version}"));
    }

    /// The message of the script, if it fails.
    fn refusal(&self) -> Option<String> {
        let root = self.0.path().to_str().unwrap();
        let mut script = include_str!("../packaging/deb/preinst").replace("@STORE_FORMAT@", "3");
        for dir in ["/run/systemd/", "/proc/", "/sys/fs/", "/var/lib/", "/usr/"] {
            script = script.replace(dir, &format!("{root}{dir}"));
        }
        let mut shell = Command::new("sh");
        shell.env("PATH", format!("{root}/bin:/usr/bin:/bin")).env("ROOT", root);
        let output = shell.args(["-uc", &script]).output().unwrap();
        let message = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.success(), message.is_empty(), "{message}");
        (!message.is_empty()).then_some(message)
    }

    fn assert_refused(&self, cause: &str) {
        let message = self.refusal().unwrap();
        let step = format!("Upgrade all machines to {OLDEST} first");
        assert!(message.contains(cause) && message.contains(&step), "{message}");
    }
}

#[test]
fn a_running_program_before_the_oldest_version_is_refused() {
    for unit in UNITS {
        // Its file has been replaced already.
        let machine = Machine::new(OLDEST);
        for version in ["0.1.0", "0.2.0", "0.3.12"] {
            machine.start(unit, version);
            machine.assert_refused(&format!("{unit} runs with version {version}"));
        }
        for version in [OLDEST, env!("CARGO_PKG_VERSION"), "0.10.0", "10.3.0"] {
            machine.start(unit, version);
            assert_eq!(machine.refusal(), None, "{unit} {version}");
        }
    }
}

#[test]
fn an_old_installation_is_accepted_only_without_its_ebpf_programs() {
    let (old, recent) = (Machine::new("0.3.0"), Machine::new(OLDEST));
    assert_eq!(old.refusal(), None);
    for machine in [&old, &recent] {
        machine.write("sys/fs/bpf/skep/skep/node-1/v4/links/uplink_ingress", "");
    }
    old.assert_refused("eBPF programs of version 0.3.0");
    assert_eq!(recent.refusal(), None);
}

#[test]
fn a_server_refuses_while_another_machine_is_too_old() {
    let machine = Machine::new(OLDEST);
    machine.start("skep-server", OLDEST);
    let status = |version: &str| {
        let table = format!("NODE     VERSION   SERVICES\nnode-1   {OLDEST}     3\nnode-2   {version}     3");
        // It fails if any node does not answer.
        machine.program("bin/kubectl-skep", &format!("echo '{table}'; exit 1"));
    };
    status("0.3.0");
    machine.assert_refused("node node-2 runs with version 0.3.0");
    status(OLDEST);
    assert_eq!(machine.refusal(), None);
}

#[test]
fn a_node_keeps_the_last_programs_that_have_passed_a_check() {
    let machine = Machine::new(OLDEST);
    let names = ["bin/skep", "bin/skep-server", "bin/skep-agent", "bin/skep-dns", "lib/skep/skep-cni"];
    let (usr, former) = (machine.0.path().join("usr"), machine.0.path().join("usr/lib/skep/former"));
    // Returns the versions of the former programs.
    let install = |version: &str| {
        assert_eq!(machine.refusal(), None);
        for name in names {
            let _ = fs::remove_file(usr.join(name));
            machine.write(&format!("usr/{name}"), version);
        }
        names.map(|name| fs::read_to_string(former.join(name)).unwrap_or_default()).concat()
    };
    assert_eq!([install("1"), install("2")], ["", ""], "it is in no cluster");
    machine.write("var/lib/skep/node.json", "");
    assert_eq!([install("3"), install("4")], ["22222", "22222"]);
    // So a check ends that has passed, and so does a script that was interrupted.
    fs::remove_file(former.join("bin/skep")).unwrap();
    assert_eq!(install("5"), "44444");
    fs::remove_dir_all(machine.0.path().join("var/lib/skep/store")).unwrap();
    fs::remove_file(former.join("bin/skep")).unwrap();
    assert_eq!(install("6"), "55555", "it has no server");
}

#[test]
fn the_chart_has_the_same_oldest_version() {
    let helpers = include_str!("../../../../charts/skep/templates/_helpers.tpl");
    assert!(helpers.contains(&format!("$oldest := {OLDEST:?}")));
}
