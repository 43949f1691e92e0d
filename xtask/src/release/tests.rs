use std::panic::{AssertUnwindSafe, catch_unwind};

use super::steps::{Kind, shell};
use super::*;
use crate::commit::RELEASE_RECORD;

const TABLE: &[Step] = &[
    shell("build", "", "").of(Kind::Build),
    shell("sign", "", "").with(&["sign"]).after(&["build"]).of(Kind::Short),
    shell("install", "", "").after(&["sign"]).of(Kind::Short),
    shell("test", "", ""),
];
const ALL: [&str; 4] = ["build", "sign", "install", "test"];
const NONE: [&str; 0] = [];

/// A repository with one commit, and a directory for results.
struct Checkout {
    root: tempfile::TempDir,
    dir: tempfile::TempDir,
}

impl Checkout {
    fn new() -> Self {
        let checkout = Checkout { root: tempfile::tempdir().unwrap(), dir: tempfile::tempdir().unwrap() };
        checkout.git(&["init"]);
        checkout.write("tests/source");
        checkout.write("node-agent/source");
        checkout.commit();
        checkout
    }

    fn git(&self, arguments: &[&str]) {
        let mut git = command("git");
        git.env_clear().current_dir(&self.root).args(["-c", "user.name=a", "-c", "user.email=a@a.test"]);
        captured(git.args(arguments)).unwrap();
    }

    fn write(&self, file: &str) {
        let file = self.root.path().join(file);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, "").unwrap();
    }

    fn commit(&self) {
        self.git(&["add", "."]);
        self.git(&["commit", "--message=change"]);
    }

    fn results(&self) -> Results<'_> {
        Results::read(TABLE, self.root.path(), self.dir.path()).unwrap()
    }

    /// Runs as a new process would, and returns the steps that ran.
    fn run_with(
        &self,
        names: &[&str],
        flags: &[&str],
        step: impl Fn(&str) -> Result<()>,
    ) -> Result<Vec<&'static str>> {
        let mut ran = Vec::new();
        self.results().run(
            &Vec::from_iter(names.iter().map(|name| (*name).to_owned())),
            flags,
            |one, _| {
                ran.push(one.name);
                step(one.name).map(|()| 0)
            },
        )?;
        Ok(ran)
    }

    fn run(&self, names: &[&str]) -> Result<Vec<&'static str>> {
        self.run_with(names, &["sign"], |_| Ok(()))
    }
}

#[test]
fn an_interrupted_release_continues_with_the_interrupted_step() {
    let checkout = Checkout::new();
    let interrupt = |names: &[&str], at: &str| {
        let step = |name: &str| if name == at { panic!("interrupted") } else { Ok(()) };
        catch_unwind(AssertUnwindSafe(|| checkout.run_with(names, &["sign"], step))).unwrap_err();
    };
    interrupt(&[], "install");
    assert!(checkout.results().render().contains("unfinished"));
    assert_eq!(checkout.run(&[]).unwrap(), ["install", "test"]);
    assert_eq!(checkout.run(&[]).unwrap(), NONE);
    assert_eq!(checkout.results().missing(), NONE);
    // The files of the former run may be overwritten in part.
    interrupt(&["build"], "build");
    assert_eq!(checkout.results().missing(), ["build", "sign", "install"]);
}

#[test]
fn failed_and_skipped_steps_leave_the_release_incomplete() {
    let checkout = Checkout::new();
    let fails = |name: &str| if name == "build" { bail!("no space") } else { Ok(()) };
    assert_eq!(checkout.run_with(&[], &["sign"], fails).unwrap(), ["build", "test"]);
    assert_eq!(checkout.results().missing(), ["build", "sign", "install"]);
    assert_eq!(checkout.run_with(&[], &[], |_| Ok(())).unwrap(), ["build"]);
    assert_eq!(checkout.results().missing(), ["sign", "install"]);
    assert_eq!(checkout.run(&["install"]).unwrap_err().to_string(), "the step install needs the step sign");
    assert_eq!(checkout.run(&[]).unwrap(), ["sign", "install"]);
}

#[test]
fn a_named_step_runs_again_and_outdates_the_steps_that_use_its_output() {
    let checkout = Checkout::new();
    assert!(checkout.run(&["tests"]).unwrap_err().to_string().contains("no step tests"));
    assert_eq!(checkout.run(&[]).unwrap(), ALL);
    assert_eq!(checkout.run(&["build"]).unwrap(), ["build"]);
    assert_eq!(checkout.results().missing(), ["sign", "install"]);
}

#[test]
fn results_count_only_for_their_commit() {
    let checkout = Checkout::new();
    assert_eq!(checkout.run(&[]).unwrap(), ALL);
    checkout.write("tests/conformance/record.json");
    assert_eq!(checkout.run(&[]).unwrap(), NONE);
    checkout.commit();
    assert_eq!(checkout.run(&[]).unwrap(), NONE);
    checkout.write("node-agent/new");
    assert!(checkout.run(&[]).unwrap_err().to_string().ends_with("commit or remove them\n?? node-agent/new"));
    checkout.commit();
    assert_eq!(checkout.results().missing(), ALL);
    assert_eq!(checkout.run(&[]).unwrap(), ALL);
}

#[test]
fn changes_outside_the_product_outdate_only_the_short_steps() {
    let checkout = Checkout::new();
    assert_eq!(checkout.run(&[]).unwrap(), ALL);
    for file in ["README.md", "tests/new.rs", "node-agent/tests/new.rs", "xtask/src/bench/new.rs"] {
        checkout.write(file);
        assert!(checkout.run(&[]).unwrap_err().to_string().contains("commit or remove them"), "{file}");
        checkout.commit();
        assert_eq!(checkout.run(&[]).unwrap(), ["sign", "install"], "{file}");
    }
}

#[test]
fn another_machine_makes_the_files_again_and_repeats_no_check() {
    let checkout = Checkout::new();
    assert_eq!(checkout.run(&[]).unwrap(), ALL);
    checkout.commit();
    let other = Checkout { dir: tempfile::tempdir().unwrap(), ..checkout };
    assert_eq!(other.run(&[]).unwrap(), ["build", "sign", "install"]);
}

#[test]
fn missed_goals_stay_visible_and_do_not_stop_the_release() {
    let checkout = Checkout::new();
    checkout.results().run(&["test".to_owned()], &[], |_, _| Ok(3)).unwrap();
    assert!(checkout.results().render().contains("missed 3 goals"));
    assert_eq!(checkout.results().missing(), ["build", "sign", "install"]);
}

#[test]
fn a_step_during_which_the_checkout_changes_does_not_pass() {
    for is_committed in [false, true] {
        let checkout = Checkout::new();
        let change = |_: &str| {
            checkout.write("node-agent/new");
            if is_committed {
                checkout.commit();
            }
            Ok(())
        };
        let error = checkout.run_with(&[], &[], change).unwrap_err();
        assert_eq!(error.to_string(), "the result of build does not count");
        assert!(fs::read_to_string(checkout.dir.path().join("results.json")).unwrap().contains("unfinished"));
    }
}

#[test]
fn damaged_results_are_refused() {
    let checkout = Checkout::new();
    for file in [checkout.dir.path().join("results.json"), checkout.root.path().join(RELEASE_RECORD)] {
        fs::write(&file, "{\"build\":").unwrap();
        let error = Results::read(TABLE, checkout.root.path(), checkout.dir.path()).err().unwrap();
        assert!(error.to_string().contains("remove their file"));
        fs::remove_file(file).unwrap();
    }
}

#[test]
fn the_list_of_steps_fits_the_terminal() {
    let checkout = Checkout::new();
    let mut results = Results::read(STEPS, checkout.root.path(), checkout.dir.path()).unwrap();
    results.run(&["bench-idle".to_owned()], &[], |_, _| Ok(25)).unwrap();
    let list = results.render();
    assert!(list.lines().all(|line| line.chars().count() <= 80), "{list}");
}

#[test]
fn a_script_gets_its_flags_and_its_failure_names_the_log() {
    let (layout, dir) = (Layout::find(), tempfile::tempdir().unwrap());
    fs::create_dir(dir.path().join("logs")).unwrap();
    let (addresses, paths) =
        (Addresses::read(&layout.root).unwrap(), [("gateway-suite", "/a b".into())].into());
    let release = Release { layout: &layout, dir: dir.path().to_owned(), addresses, key: None, paths };
    let step = shell("one", "", r#"echo "$CI $gateway_suite" >&2; exit 3"#);
    let error = release.execute(&step, &ui::Step::begin("one"), &tempfile::tempfile().unwrap()).unwrap_err();
    assert!(error.to_string().ends_with("logs/one.log ends with:\ntrue /a b"), "{error}");
    let step = shell("two", "", "echo '< 1, MISSED'; echo '< 2, met'; echo '< 3, MISSED'");
    assert_eq!(release.execute(&step, &ui::Step::begin("two"), &tempfile::tempfile().unwrap()).unwrap(), 2);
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
        // A step outdates only records in the same file.
        let is_check =
            |name: &&str| STEPS.iter().any(|other| other.name == *name && other.kind == Kind::Check);
        assert!(
            step.after.is_empty() || !(is_check(&step.name) || step.after.iter().any(is_check)),
            "{}",
            step.name
        );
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
fn only_the_tests_of_sctp_are_skipped_by_one_step_and_run_by_no_other() {
    let with = |flag: &str| {
        Vec::from_iter(STEPS.iter().flat_map(calls).filter_map(|call| {
            let value = |flag: &str| call.windows(2).find(|pair| pair[0] == flag).map(|pair| pair[1]);
            Some((value("--group"), value(flag)?))
        }))
    };
    let (mut omitted, focused) = (with("--skip"), with("--focus"));
    omitted.retain(|tests| !focused.contains(tests));
    assert_eq!(omitted, [(Some("network-policy"), "SCTPConnectivity")]);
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
