use std::collections::BTreeSet;
use std::fs;

use super::*;
use crate::layout::Layout;
use crate::release::inputs::Tree;
use crate::{bench, commit, repository};

/// The files of this checkout.
fn tree() -> Tree {
    let root = Layout::find().root;
    let files =
        ["", ".cargo", ".config"].map(|folder| repository::files(&root.join(folder)).unwrap()).concat();
    let paths = files.iter().map(|file| file.strip_prefix(&root).unwrap().to_string_lossy().into_owned());
    Tree::new(&root, paths.map(|path| (path, String::new())).collect()).unwrap()
}

fn named(name: &str) -> &'static Step {
    STEPS.iter().find(|step| step.name == name).expect(name)
}

/// Each case has a file, steps that its edit outdates, and steps that stay valid.
fn assert_edits(cases: &[(&str, &str, &str)]) {
    let tree = tree();
    for (file, outdated, valid) in cases {
        let edited = tree.edited(file);
        let is_outdated = |name: &&str| named(name).digest(&tree) != named(name).digest(&edited);
        let found = Vec::from_iter(outdated.split(' ').chain(valid.split(' ')).filter(is_outdated));
        assert_eq!(found.join(" "), *outdated, "{file}");
    }
}

#[test]
fn an_edit_of_the_gateway_leaves_the_checks_of_the_store_and_the_kernels_valid() {
    assert_edits(&[(
        "node-agent/gateway/src/lib.rs",
        "cargo-install conformance-gateway bench-gateway debian e2e",
        "store bench-store kernels bpf server-upgrade bench-churn",
    )]);
}

#[test]
fn an_edit_of_a_crate_outdates_the_checks_of_the_crates_that_use_it() {
    assert_edits(&[
        ("control-plane/store/src/lib.rs", "store bench-store server-upgrade conformance", "kernels"),
        ("control-plane/controllers/src/lib.rs", "server-upgrade bench-churn", "store bench-store"),
        ("ebpf/programs/src/maps.rs", "kernels bpf bench-services cargo-install", "store"),
        ("node-agent/dataplane/src/lib.rs", "kernels bpf", "store"),
        ("docs/performance.md", "manual packages", "cargo-install conformance debian bench-start"),
    ]);
}

#[test]
fn an_edit_of_a_check_outdates_it() {
    assert_edits(&[
        ("control-plane/store/src/simulation/bugs.rs", "store", "kernels"),
        ("tests/support/src/lib.rs", "store kernels e2e", "cargo-install"),
        ("node-agent/dataplane/tests/sctp.rs", "kernels bpf", "store cargo-install bench-services"),
        ("xtask/src/kernels/table.rs", "kernels", "store conformance"),
        ("xtask/src/machines/power.rs", "power power-short", "cargo-install conformance"),
        ("xtask/src/machines/guest/steps.sh", "debian conformance-dummy systemd", "kernels"),
        ("xtask/src/containers/scenarios.sh", "containers docker-host bench-start", "store"),
        ("xtask/src/conformance/suite.rs", "conformance", "debian"),
        ("xtask/src/bench/churn.rs", "bench-churn", "conformance"),
        ("tests/tests/soak.rs", "soak", "cargo-install debian"),
        ("docs/backup.md", "restore", "debian"),
    ]);
    let (tree, store) = (tree(), named("store"));
    assert_ne!(store.digest(&tree), Step { action: Shell("xtask test store"), ..*store }.digest(&tree));
}

/// The inputs, with one for each path.
fn singles(inputs: &'static [Input]) -> Vec<Input> {
    let split = |input: &Input| match *input {
        Each(inputs) => singles(inputs),
        Paths(paths) => paths.chunks(1).map(Paths).collect(),
        Xtask(paths) => paths.chunks(1).map(Xtask).collect(),
        other => vec![other],
    };
    inputs.iter().flat_map(split).collect()
}

#[test]
fn each_named_path_and_crate_exists() {
    let (tree, mut seen) = (tree(), BTreeSet::new());
    for input in STEPS.iter().flat_map(|step| singles(step.inputs)) {
        assert!(!seen.insert(format!("{input:?}")) || !tree.files(&[input]).is_empty(), "{input:?}");
    }
}

#[test]
fn each_file_of_the_product_is_an_input_of_a_blocking_check() {
    let tree = tree();
    let blocking = STEPS.iter().filter(|step| step.kind == Blocking);
    let covered = BTreeSet::from_iter(tree.files(&Vec::from_iter(blocking.map(|step| Each(step.inputs)))));
    let programs = [crate::builder::BINARIES, crate::builder::STATIC].concat();
    let product =
        tree.files(&Vec::from_iter(programs.iter().map(|program| Crate(program.0)).chain([Product])));
    assert!(product.len() > 1000, "{}", product.len());
    for file in product {
        assert!(covered.contains(&file) && commit::PRODUCT.contains(file.0), "{}", file.0);
    }
}

#[test]
fn each_script_depends_on_the_code_of_its_command_and_on_the_lock_file() {
    let tree = tree();
    for step in STEPS {
        let files = tree.files(step.inputs);
        let modules = calls(step).into_iter().map(|call| match call[1] {
            "test" | "soak" => "xtask/src/gate/mod.rs",
            "bench" => "xtask/src/bench/mod.rs",
            "conformance" => "xtask/src/conformance/mod.rs",
            _ => "xtask/base/src/cli.rs",
        });
        for path in modules.chain(["Cargo.lock"]) {
            assert!(files.iter().any(|file| file.0 == path), "{}: {path}", step.name);
        }
    }
}

/// The words of each call of xtask in a step.
fn calls(step: &Step) -> Vec<Vec<&'static str>> {
    let Action::Shell(script) = step.action else { return Vec::new() };
    let commands =
        script.split([';', '&', '\n']).filter_map(|part| Some(part[part.find("xtask ")?..].trim()));
    commands.map(|call| call.split(' ').collect()).collect()
}

#[test]
fn steps_are_valid_commands_and_name_what_they_need() {
    for (number, step) in STEPS.iter().enumerate() {
        let is_earlier = |name: &&str| STEPS[..number].iter().any(|earlier| earlier.name == *name);
        assert!(step.after.iter().all(is_earlier) && !is_earlier(&step.name), "{}", step.name);
        assert!(step.after.iter().all(|name| named(name).kind == Build), "{}", step.name);
        let Action::Shell(script) = step.action else { continue };
        assert!(!calls(step).is_empty(), "{}", step.name);
        for call in calls(step) {
            crate::cli::definition()
                .try_get_matches_from(&call)
                .unwrap_or_else(|error| panic!("{call:?}: {error}"));
        }
        let variables = script.split("\"$").skip(1).filter_map(|rest| rest.split(['"', '/']).next());
        let flags = variables.filter(|name| *name != "target").map(|name| name.replace('_', "-"));
        assert_eq!(Vec::from_iter(flags), step.flags, "{}", step.name);
    }
}

#[test]
fn tests_that_one_step_skips_run_in_another() {
    let with = |flag: &str| {
        Vec::from_iter(STEPS.iter().flat_map(calls).filter_map(|call| {
            let value = |flag: &str| call.windows(2).find(|pair| pair[0] == flag).map(|pair| pair[1]);
            Some((value("--group"), value(flag)?))
        }))
    };
    let (mut omitted, focused) = (with("--skip"), with("--focus"));
    omitted.retain(|tests| !focused.contains(tests));
    assert!(omitted.is_empty(), "{omitted:?}");
}

#[test]
fn all_that_is_checked_for_a_release_is_a_step() {
    let calls: Vec<_> = STEPS.iter().flat_map(calls).collect();
    let is_step = |words: &[&str]| calls.iter().any(|call| words.iter().all(|word| call.contains(word)));
    let groups = crate::gate::long_groups();
    for group in groups.iter().filter(|group| **group != "advisories") {
        assert!(is_step(&["test", group]), "{group}");
    }
    for name in bench::names() {
        assert!(is_step(&["bench", name]), "{name}");
    }
    let text = fs::read_to_string(Layout::find().root.join("SPECIFICATION.md")).unwrap();
    let checks = text.lines().filter_map(|line| Some(line.split_once("checked for a release:")?.1));
    let commands =
        checks.flat_map(|check| check.split('`')).filter_map(|code| code.strip_prefix("cargo xtask "));
    // The groups are covered above, and the whole benchmark `failover` includes its part `api`.
    let others: Vec<_> =
        commands.filter(|line| !line.starts_with("test ") && *line != "bench failover --only api").collect();
    assert!(others.len() > 10, "{others:?}");
    for line in others {
        assert!(is_step(&Vec::from_iter(line.split(' ').filter(|word| *word != "DIR"))), "{line}");
    }
}

#[test]
fn the_variables_that_shorten_a_check_are_those_that_it_reads() {
    for (name, source) in [
        ("power-short", include_str!("../../machines/power.rs")),
        ("upgrade-last", include_str!("../../machines/upgrade.rs")),
    ] {
        let Shell(script) = named(name).action else { panic!("{name}") };
        let (variable, full) = script.split_once("=1 ").unwrap();
        assert!(source.contains(&format!("{variable:?}")), "{variable}");
        assert!(STEPS.iter().any(|step| matches!(step.action, Shell(other) if other == full)), "{full}");
    }
}

#[test]
fn steps_name_only_groups_that_exist() {
    for call in STEPS.iter().flat_map(calls).filter(|call| call[1] == "test") {
        for name in call[2..].iter().filter(|word| !word.starts_with(['-', '"'])) {
            assert!(crate::gate::GROUPS.iter().any(|group| group.name == *name), "{name}");
        }
    }
}
