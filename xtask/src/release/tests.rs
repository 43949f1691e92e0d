use std::panic::{AssertUnwindSafe, catch_unwind};

use super::steps::{Lane, step};
use super::*;
use crate::commit::RELEASE_RECORD;

const fn empty(kind: Kind, name: &'static str) -> Step {
    step(kind, name, "", Action::Shell(""))
}

const TABLE: &[Step] = &[
    empty(Kind::Build, "build"),
    empty(Kind::Build, "sign").with(&["sign"]).after(&["build"]),
    empty(Kind::Local, "install").after(&["sign"]),
    empty(Kind::Blocking, "test"),
    empty(Kind::Periodic, "soak"),
    empty(Kind::Periodic, "fuzz"),
    empty(Kind::Figures, "bench"),
];
const AN_HOUR: Choice<'_> = Choice::Stalest(Duration::from_secs(3600));
const ALL: [&str; 4] = ["build", "sign", "install", "test"];
const FILES: [&str; 3] = ["build", "sign", "install"];
const NONE: [&str; 0] = [];

/// A repository with one commit, and a directory for results.
struct Checkout {
    root: tempfile::TempDir,
    dir: tempfile::TempDir,
}

impl Checkout {
    fn new() -> Self {
        let checkout = Checkout { root: tempfile::tempdir().unwrap(), dir: tempfile::tempdir().unwrap() };
        checkout.git(&["init", "--initial-branch=main"]);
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

    fn missing(&self) -> Vec<&'static str> {
        self.results().missing().iter().map(|step| step.name).collect()
    }

    fn edit(&self, file: &str) {
        self.write(file);
        self.commit();
    }

    fn repeat_only(&self, names: &[&str]) -> Result<()> {
        self.results().repeat_only(&Vec::from_iter(names.iter().map(|name| (*name).to_owned())))
    }

    fn state(&self, name: &str) -> &'static str {
        self.results().state(name)
    }

    /// Changes a field of a check's record.
    fn set(&self, name: &str, field: &str, value: impl Into<serde_json::Value>) {
        let file = self.root.path().join(RELEASE_RECORD);
        let mut records: serde_json::Value = crate::json::read(&file).unwrap().unwrap();
        records[name][field] = value.into();
        fs::write(file, records.to_string()).unwrap();
    }

    /// Runs as a new process would, and returns the steps that ran and whether the command succeeds.
    fn choose(
        &self,
        choice: Choice<'_>,
        flags: &[&str],
        step: impl Fn(&str) -> Result<()> + Sync,
    ) -> Result<(Vec<&'static str>, bool)> {
        let ran = Mutex::new(Vec::new());
        let outcomes = schedule::run(self.results(), choice, flags, |one, _| {
            ran.lock().unwrap().push(one.name);
            step(one.name)
        })?;
        Ok((ran.into_inner().unwrap(), is_success(choice, &outcomes, &self.results())))
    }

    fn run_with(
        &self,
        names: &[&str],
        flags: &[&str],
        step: impl Fn(&str) -> Result<()> + Sync,
    ) -> Result<Vec<&'static str>> {
        let names = Vec::from_iter(names.iter().map(|name| (*name).to_owned()));
        Ok(self
            .choose(if names.is_empty() { Choice::Missing } else { Choice::Named(&names) }, flags, step)?
            .0)
    }

    fn stalest(&self) -> Vec<&'static str> {
        self.choose(AN_HOUR, &[], |_| Ok(())).unwrap().0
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
    assert_eq!(checkout.missing(), NONE);
    // The files of the former run may be overwritten in part.
    interrupt(&["build"], "build");
    assert_eq!(checkout.missing(), ["build", "sign", "install"]);
}

#[test]
fn failed_and_skipped_steps_leave_the_release_incomplete() {
    let checkout = Checkout::new();
    let fails = |name: &str| if name == "build" { bail!("no space") } else { Ok(()) };
    assert_eq!(checkout.run_with(&[], &["sign"], fails).unwrap(), ["build", "test"]);
    assert_eq!(checkout.missing(), ["build", "sign", "install"]);
    assert_eq!(checkout.run_with(&[], &[], |_| Ok(())).unwrap(), ["build"]);
    assert_eq!(checkout.missing(), ["sign", "install"]);
    assert_eq!(checkout.run(&["install"]).unwrap_err().to_string(), "the step install needs the step sign");
    assert_eq!(checkout.run(&[]).unwrap(), ["sign", "install"]);
}

#[test]
fn a_named_step_runs_again_and_outdates_the_steps_that_use_its_output() {
    let checkout = Checkout::new();
    assert!(checkout.run(&["tests"]).unwrap_err().to_string().contains("no step tests"));
    assert_eq!(checkout.run(&[]).unwrap(), ALL);
    assert_eq!(checkout.run(&["build"]).unwrap(), ["build"]);
    assert_eq!(checkout.missing(), ["sign", "install"]);
}

#[test]
fn results_count_only_for_their_commit() {
    let checkout = Checkout::new();
    assert_eq!(checkout.run(&[]).unwrap(), ALL);
    checkout.write("README.md");
    for error in [checkout.run(&[]).unwrap_err(), checkout.repeat_only(&[]).unwrap_err()] {
        assert!(error.to_string().ends_with("commit or remove them\n?? README.md"), "{error}");
    }
    checkout.commit();
    assert_eq!((checkout.state("test"), checkout.missing()), ("earlier", ALL.to_vec()));
    assert_eq!(checkout.run(&[]).unwrap(), ALL);
}

#[test]
fn a_commit_of_the_records_repeats_no_check_and_the_files_are_built_from_it() {
    let checkout = Checkout::new();
    assert_eq!(checkout.run(&[]).unwrap(), ALL);
    checkout.write("tests/conformance/record.json");
    assert_eq!(checkout.run(&[]).unwrap(), NONE);
    assert!(!commit::has_everything(checkout.root.path()).unwrap());
    checkout.commit();
    assert_eq!(checkout.run(&[]).unwrap(), FILES);
    assert!(commit::has_everything(checkout.root.path()).unwrap());
    assert_eq!((checkout.state("test"), checkout.missing()), ("passed", vec![]));
}

#[test]
fn a_release_on_a_branch_is_complete_while_main_moves_on() {
    let checkout = Checkout::new();
    checkout.git(&["switch", "--create", "release"]);
    assert_eq!(checkout.run(&[]).unwrap(), ALL);
    checkout.commit();
    assert_eq!(checkout.run(&[]).unwrap(), FILES);
    checkout.git(&["switch", "main"]);
    checkout.edit("feature");
    checkout.git(&["switch", "release"]);
    assert_eq!(checkout.missing(), NONE);
}

#[test]
fn after_a_fix_the_named_checks_run_again_and_the_record_says_which_are_kept() {
    let steps = [TABLE[0], empty(Kind::Blocking, "one"), empty(Kind::Blocking, "two")];
    let checkout = Checkout::new();
    let results = || Results::read(&steps, checkout.root.path(), checkout.dir.path()).unwrap();
    let run = || schedule::run(results(), Choice::Missing, &[], |_, _| Ok(())).unwrap().len();
    let states = || steps.map(|step| results().state(step.name));
    assert_eq!(run(), 3);
    let first = results().commit;
    checkout.edit("fix");
    results().repeat_only(&["one".to_owned()]).unwrap();
    assert_eq!(states(), ["earlier", "to repeat", "kept"]);
    assert_eq!((run(), states()), (2, ["passed", "passed", "kept"]));
    assert!(results().missing().is_empty());
    let list = Vec::from_iter(results().render().split_whitespace()).join(" ");
    assert!(list.contains(&format!("two kept {first:.8} (1 kept, 2 passed)")), "{list}");
    let record = fs::read_to_string(checkout.root.path().join(RELEASE_RECORD)).unwrap();
    let ["{", one, two, "}"] = Vec::from_iter(record.lines())[..] else { panic!("{record}") };
    let fix = results().commit;
    assert!(one.contains(&format!(r#""commit":"{fix}""#)) && !one.contains("kept_for"), "{one}");
    assert!(two.contains(&format!(r#""commit":"{first}""#)), "{two}");
    assert!(two.contains(&format!(r#""kept_for":"{fix}""#)), "{two}");
}

#[test]
fn a_pass_is_kept_for_one_commit_and_a_named_check_stays_due() {
    let checkout = Checkout::new();
    checkout.run(&["test", "soak"]).unwrap();
    for fix in ["one", "two"] {
        checkout.edit(fix);
        assert_eq!((checkout.state("test"), checkout.missing()), ("earlier", ALL.to_vec()));
        checkout.repeat_only(&[]).unwrap();
        assert_eq!(["test", "soak"].map(|name| checkout.state(name)), ["kept", "earlier"]);
        assert_eq!(checkout.run(&[]).unwrap(), FILES);
    }
    for name in ["tests", "build", "soak"] {
        let error = checkout.repeat_only(&["test", name]).unwrap_err().to_string();
        assert!(error.starts_with(&format!("{name} is no check")) && checkout.state("test") == "kept");
    }
    checkout.repeat_only(&["test"]).unwrap();
    checkout.edit("three");
    checkout.repeat_only(&[]).unwrap();
    assert_eq!(checkout.run(&[]).unwrap(), ALL);
    checkout.repeat_only(&["test"]).unwrap();
    assert_eq!(checkout.state("test"), "passed");
}

#[test]
fn a_pass_of_another_version_or_branch_cannot_be_kept() {
    for case in ["version", "branch", "unknown commit"] {
        let checkout = Checkout::new();
        checkout.edit("feature");
        checkout.run(&["test"]).unwrap();
        match case {
            "version" => checkout.set("test", "version", "0.1.0"),
            "branch" => checkout.git(&["switch", "--create", "release", "HEAD~"]),
            _ => checkout.set("test", "commit", "0123456789ab"),
        }
        assert_eq!(checkout.state("test"), "outdated", "{case}");
        checkout.edit("fix");
        checkout.repeat_only(&[]).unwrap();
        assert_eq!((checkout.state("test"), checkout.missing()), ("outdated", ALL.to_vec()), "{case}");
        checkout.set("test", "kept_for", checkout.results().commit);
        assert_eq!(checkout.missing(), ALL, "{case}");
    }
}

#[test]
fn a_failure_cannot_be_kept() {
    let checkout = Checkout::new();
    checkout.run_with(&["test"], &[], |_| bail!("a leak")).unwrap();
    checkout.edit("fix");
    for names in [&[][..], &["test"]] {
        checkout.repeat_only(names).unwrap();
        assert_eq!((checkout.state("test"), checkout.missing()), ("FAILED", ALL.to_vec()));
    }
}

#[test]
fn another_machine_makes_the_files_again_and_repeats_no_check() {
    let checkout = Checkout::new();
    assert_eq!(checkout.run(&[]).unwrap(), ALL);
    checkout.commit();
    let other = Checkout { dir: tempfile::tempdir().unwrap(), ..checkout };
    assert_eq!(other.run(&[]).unwrap(), FILES);
}

#[test]
fn other_checks_are_listed_and_do_not_block_unless_they_have_failed() {
    let checkout = Checkout::new();
    checkout.run(&["soak"]).unwrap();
    let commit = checkout.results().commit;
    checkout.edit("soak/new");
    assert_eq!(checkout.choose(Choice::Missing, &["sign"], |_| Ok(())).unwrap(), (ALL.to_vec(), true));
    let list = Vec::from_iter(checkout.results().render().split_whitespace()).join(" ");
    let end = format!("soak earlier {commit:.8} fuzz not run bench not run (1 earlier, 2 not run)");
    assert!(list.ends_with(&end), "{list}");
    assert!(!checkout.choose(AN_HOUR, &[], |_| bail!("a leak")).unwrap().1);
    assert_eq!(checkout.missing(), ["soak", "fuzz", "bench"]);
}

#[test]
fn a_failure_blocks_until_the_check_passes_on_another_commit() {
    let checkout = Checkout::new();
    checkout.run_with(&["soak"], &[], |_| bail!("a leak")).unwrap();
    checkout.commit();
    assert_eq!(checkout.run(&[]).unwrap(), ALL);
    checkout.run_with(&["soak"], &[], |_| Err(Interrupted.into())).unwrap_err();
    checkout.run_with(&["soak"], &[], |_| Err(CannotRun(String::new()).into())).unwrap();
    for _ in 0..2 {
        let again = checkout.choose(Choice::Named(&["soak".to_owned()]), &[], |_| Ok(())).unwrap();
        assert_eq!((again, checkout.missing()), ((vec!["soak"], false), vec!["soak"]));
    }
    assert!(checkout.results().render().contains("passed only when repeated"));
    checkout.edit("soak/fix");
    checkout.repeat_only(&[]).unwrap();
    assert_eq!(checkout.missing(), ["build", "sign", "install", "soak"]);
    assert_eq!(checkout.run(&[]).unwrap(), ["build", "sign", "install", "soak"]);
    assert_eq!(checkout.missing(), NONE);
}

#[test]
fn a_check_that_cannot_run_or_is_interrupted_has_neither_failed_nor_passed() {
    let checkout = Checkout::new();
    checkout.run_with(&["test"], &[], |_| Err(CannotRun(String::new()).into())).unwrap();
    assert_eq!((checkout.state("test"), checkout.missing()), ("cannot run", ALL.to_vec()));
    checkout.run_with(&["test"], &[], |_| Err(Interrupted.into())).unwrap_err();
    assert_eq!(checkout.state("test"), "unfinished");
    checkout.run(&["test"]).unwrap();
    assert_eq!(checkout.state("test"), "passed");
}

#[test]
fn the_stalest_checks_run_first_if_they_fit_into_the_time() {
    let checkout = Checkout::new();
    checkout.run(&["soak", "fuzz"]).unwrap();
    checkout.edit("one");
    checkout.set("fuzz", "tried", 1);
    assert_eq!(checkout.stalest(), ["bench", "fuzz", "soak"]);
    assert_eq!(checkout.stalest(), NONE);
    checkout.edit("two");
    checkout.set("soak", "seconds", 3601);
    assert_eq!(checkout.stalest(), ["fuzz"]);
    checkout.set("soak", "seconds", 600);
    let after = |seconds| AN_HOUR.obstacle(&checkout.results(), &TABLE[4], &[], Duration::from_secs(seconds));
    assert_eq!([3000, 3001].map(after), [None, Some("needs 10 min".to_owned())]);
}

#[test]
fn figures_are_measured_once_for_a_version() {
    let checkout = Checkout::new();
    assert_eq!(checkout.stalest(), ["soak", "fuzz", "bench"]);
    checkout.edit("soak/new");
    checkout.set("soak", "tried", 1);
    assert_eq!((checkout.stalest(), checkout.state("bench")), (vec!["soak", "fuzz"], "earlier"));
    checkout.set("bench", "version", "0.1.0");
    assert_eq!(checkout.stalest(), ["bench"]);
}

#[test]
fn the_files_are_made_without_checks_and_without_a_key() {
    let (checkout, layout) = (Checkout::new(), Layout::find());
    let release = release(&layout, checkout.dir.path());
    for name in ["skep.deb", "install.sh", "SHA256SUMS.asc"] {
        fs::write(release.files().join(name), "").unwrap();
    }
    let finish = || finish_files(&release, &checkout.results());
    assert!(finish().unwrap_err().to_string().contains("the step build has not passed"));
    assert_eq!(checkout.choose(Choice::Files, &[], |_| Ok(())).unwrap().0, ["build"]);
    finish().unwrap();
    assert_eq!(fs::read_dir(release.files()).unwrap().count(), 2);
    assert_eq!(checkout.choose(Choice::Files, &["sign"], |_| Ok(())).unwrap().0, ["sign"]);
    finish().unwrap();
    fs::write(release.files().join("skep.deb"), "other").unwrap();
    assert!(finish().unwrap_err().to_string().contains("files have changed"));
}

#[test]
fn two_lanes_run_at_the_same_time_and_other_steps_alone() {
    let check = |name| empty(Kind::Blocking, name);
    let steps = [
        check("first").in_lane(Lane::Large),
        check("second").in_lane(Lane::Large),
        check("beside").in_lane(Lane::Small),
        check("alone"),
    ];
    let (checkout, events) = (Checkout::new(), Mutex::new(Vec::new()));
    let results = || Results::read(&steps, checkout.root.path(), checkout.dir.path()).unwrap();
    let wait = |count: usize| {
        assert!(proc::until(Duration::from_secs(120), || events.lock().unwrap().len() >= count))
    };
    schedule::run(results(), Choice::Missing, &[], |step, _| {
        wait(usize::from(step.name == "first"));
        events.lock().unwrap().push(step.name);
        if step.name == "beside" {
            wait(3);
            events.lock().unwrap().push("its end");
        }
        Ok(())
    })
    .unwrap();
    assert_eq!(*events.lock().unwrap(), ["beside", "first", "second", "its end", "alone"]);
    assert!(results().missing().is_empty());
}

#[test]
fn the_choices_of_steps_exclude_each_other() {
    let parses = |line: &str| {
        crate::cli::definition().try_get_matches_from(format!("xtask release {line}").split(' ')).is_ok()
    };
    assert_eq!(["soak api", "--stalest 60", "--files-only --sign a"].map(parses), [true; 3]);
    assert_eq!(["soak --list", "--stalest 0", "--files-only --stalest 5"].map(parses), [false; 3]);
    assert_eq!(["--repeat arm debian", "--repeat", "soak --repeat arm"].map(parses), [true, false, false]);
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
fn the_recorded_results_belong_to_steps_and_their_list_fits_the_terminal() {
    let (checkout, file) = (Checkout::new(), Layout::find().root.join(RELEASE_RECORD));
    fs::copy(&file, checkout.root.path().join(RELEASE_RECORD)).unwrap();
    for name in ["conformance", "soak"] {
        checkout.set(name, "outcome", "cannot-run");
    }
    let results = Results::read(STEPS, checkout.root.path(), checkout.dir.path()).unwrap();
    let records: BTreeMap<String, serde_json::Value> = crate::json::read(&file).unwrap().unwrap();
    for name in records.keys() {
        assert_ne!(results.state(name), "not run", "{name}");
    }
    let list = results.render();
    assert!(list.lines().all(|line| line.chars().count() <= 80), "{list}");
}

fn release<'a>(layout: &'a Layout, dir: &Path) -> Release<'a> {
    for name in ["files", "logs"] {
        fs::create_dir(dir.join(name)).unwrap();
    }
    let (addresses, paths) =
        (Addresses::read(&layout.root).unwrap(), [("gateway-suite", "/a b".into())].into());
    Release { layout, dir: dir.to_owned(), addresses, key: None, paths }
}

#[test]
fn a_script_gets_its_flags_and_its_failure_names_the_log() {
    let (layout, dir) = (Layout::find(), tempfile::tempdir().unwrap());
    let release = release(&layout, dir.path());
    let script =
        Action::Shell(r#"echo "$CI $SKEP_CACHE $gateway_suite $SKEP_RUN $SKEP_RELEASE_FILES" >&2; exit 3"#);
    let step = step(Kind::Blocking, "one", "", script).after(&[PACKAGES]).in_lane(Lane::Small);
    let error = release.execute(&step, &ui::Step::begin("one"), &tempfile::tempfile().unwrap()).unwrap_err();
    let end = format!("logs/one.log ends with:\ntrue off /a b one {}", release.files().display());
    assert!(error.to_string().ends_with(&end), "{error}");
}

#[test]
fn the_end_of_a_script_tells_failures_from_skips_and_interruptions() {
    assert!(include_str!("../gate/report.rs").contains(SKIPPED));
    let log = tempfile::NamedTempFile::new().unwrap();
    for (script, text, expected) in [
        ("exit 0", "no group failed", Outcome::Passed),
        ("exit 0", SKIPPED, Outcome::CannotRun),
        ("exit 1", SKIPPED, Outcome::Failed),
        ("exit 1", "error: cannot run here: no SCTP\nok  removed", Outcome::CannotRun),
        ("exit 1", "error: cannot run here: no SCTP\nerror: failed: unit", Outcome::Failed),
        ("exit 130", "", Outcome::Unfinished),
        ("kill -TERM $$", "", Outcome::Unfinished),
        ("exit 139", "", Outcome::Failed),
    ] {
        fs::write(&log, text).unwrap();
        let result = verdict(command("sh").args(["-c", script]).status().unwrap(), log.path());
        assert_eq!(schedule::outcome(&result), expected, "{script}: {text}");
    }
}
