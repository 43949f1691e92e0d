//! `cargo xtask test`: the gate. It runs groups of checks; each passes, fails, or reports why it cannot run on this machine.

mod advisories;
mod background;
pub mod databases;
pub mod ecosystem;
mod groups;
mod long;
pub mod routers;
mod scripts;

use std::path::Path;
use std::thread;
use std::time::Instant;

use anyhow::{Context, Result, bail};

use crate::cannot_run::{CannotRun, NotChecked};
use crate::kernels::verifier;
use crate::layout::Layout;
use crate::machines::image::Image;
use crate::machines::table::SUITES;
use crate::ui::Table;
use crate::{builder, helm, kubectl, pebble, prereq, python};
use background::Background;
use groups::Gate;

/// A group of checks.
pub struct Group {
    /// Name on the command line.
    pub name: &'static str,
    /// What it checks.
    pub about: &'static str,
    /// When it runs.
    schedule: Schedule,
    run: fn(&Gate) -> Result<()>,
}

/// When a group runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Schedule {
    /// After the previous group, while another thread prepares what the other groups need.
    First,
    /// After the previous group.
    Next,
    /// In the background with the lowest priority, because it has no time limit. It gets the CPU time in which tests wait.
    Idle,
    /// After the previous group and all in the background, but only if it is named on the command line or with `--long`.
    Long,
    /// As `Long`, but only if it is named: with `--long`, another group includes it, or it needs `--against`.
    Named,
}

const fn group(
    name: &'static str,
    about: &'static str,
    schedule: Schedule,
    run: fn(&Gate) -> Result<()>,
) -> Group {
    Group { name, about, schedule, run }
}

/// Every group, the quick ones first.
pub const GROUPS: &[Group] = &[
    group("fmt", "format of every crate", Schedule::First, groups::fmt),
    group(
        "tidy",
        "dependency rules between crates, names, links in documents",
        Schedule::First,
        groups::rules,
    ),
    group("deny", "licences and sources of dependencies", Schedule::First, groups::deny),
    group(
        "advisories",
        "known vulnerabilities of dependencies",
        Schedule::First,
        groups::known_vulnerabilities,
    ),
    group("clippy", "compilation of everything with lints, warnings denied", Schedule::First, groups::clippy),
    group("ruff", "lints of the Python programs of the tests", Schedule::Next, groups::ruff),
    group(
        "scripts",
        "lints of shell scripts, lints and types of JavaScript",
        Schedule::Next,
        groups::scripts,
    ),
    group(
        "doc",
        "documentation of the libraries, warnings denied, and its examples",
        Schedule::Idle,
        groups::doc,
    ),
    group("unit", "tests of single crates", Schedule::Next, groups::unit),
    group("bpf", "eBPF programs run by the kernel on test packets", Schedule::Next, groups::bpf),
    group("api", "API servers without nodes, with kubectl and other clients", Schedule::Next, groups::api),
    group("e2e", "clusters with containerd and kubectl", Schedule::Next, groups::e2e),
    group(
        "machines",
        "the package on Debian machines with systemd, under emulation",
        Schedule::Long,
        groups::whole_machines,
    ),
    group(
        "encryption",
        "WireGuard between two Debian machines, under emulation",
        Schedule::Long,
        groups::encryption,
    ),
    group(
        "runtimes",
        "crun and a machine's own containerd, under emulation",
        Schedule::Named,
        groups::runtimes,
    ),
    group("crio", "the package on a machine with CRI-O, under emulation", Schedule::Named, groups::crio),
    group(
        "upgrade",
        "two machines with the last release are upgraded, under emulation",
        Schedule::Named,
        groups::upgrade,
    ),
    group("arm", "two ARM64 machines join a server, under emulation", Schedule::Named, groups::arm),
    group("ecosystem", "third-party programs in and against clusters", Schedule::Long, groups::ecosystem),
    group(
        "kernels",
        "the eBPF programs on other kernels, under emulation",
        Schedule::Long,
        groups::other_kernels,
    ),
];

/// Runs the named groups, or all. `long` enables long groups, long tests and larger samples. With `record`, the group `kernels` records the
/// verifier's statistics. `against` is the folder with further programs for the groups `ecosystem` and `crio`.
///
/// # Errors
/// When a group does not exist or fails, and with `CI=true` also when one cannot run on this machine.
pub fn test(
    layout: &Layout,
    names: &[String],
    long: bool,
    record: bool,
    against: Option<&Path>,
) -> Result<()> {
    if let Some(unknown) = names.iter().find(|name| !GROUPS.iter().any(|group| group.name == **name)) {
        let known: Vec<&str> = GROUPS.iter().map(|group| group.name).collect();
        bail!("there is no test group {unknown}: choose from {}", known.join(", "));
    }
    if record && !names.iter().any(|name| name == "kernels") {
        bail!("only the group kernels can record: run `{}`", verifier::COMMAND);
    }
    let against = against
        .map(|dir| dir.canonicalize().with_context(|| format!("--against {}", dir.display())))
        .transpose()?;
    // Build scripts that generate code need these tools.
    prereq::ensure(&[prereq::BUILD])?;
    let gate = Gate { layout: layout.clone(), long, record, against };
    let ci = is_ci();
    let table = Table::new(&["GROUP", "RESULT", "SECONDS", ""]);
    let mut report = Report { table, failed: Vec::new(), reasons: Vec::new(), ci };
    let is_selected = |group: &&Group| match names {
        [] => group.schedule != Schedule::Named && (long || group.schedule != Schedule::Long),
        names => names.iter().any(|name| name == group.name),
    };
    let groups: Vec<&Group> = GROUPS.iter().filter(is_selected).collect();
    let is_compiled_first = groups.iter().any(|group| group.name == "clippy");
    let mut preparation = is_compiled_first.then(|| {
        let (layout, names) = (layout.clone(), groups.iter().map(|group| group.name).collect::<Vec<_>>());
        thread::spawn(move || prepare(&layout, &names, long))
    });
    let mut background: Vec<Background> = Vec::new();
    for (number, group) in groups.iter().enumerate() {
        if group.schedule != Schedule::First
            && let Some(thread) = preparation.take()
        {
            // This group may install or build the same things as the thread.
            let _ = thread.join();
        }
        if matches!(group.schedule, Schedule::Long | Schedule::Named) {
            background.drain(..).for_each(|process| process.finish(&mut report));
        }
        eprintln!("\n=== {}: {}", group.name, group.about);
        if group.schedule == Schedule::Idle && number + 1 < groups.len() {
            background.push(Background::start(layout, group, long)?);
            continue;
        }
        let begun = Instant::now();
        report.add(group, begun, (group.run)(&gate));
    }
    background.into_iter().for_each(|process| process.finish(&mut report));
    println!("\n{}", report.table.render());
    // Repeated here, because CI systems may keep only the end of a long log.
    report.reasons.iter().for_each(|reason| eprintln!("{reason}\n"));
    if !report.failed.is_empty() {
        let why = if ci { " (with CI=true a group that cannot run is a failure)" } else { "" };
        bail!("failed: {}{why}", report.failed.join(", "));
    }
    println!("no group failed");
    Ok(())
}

/// Whether `CI=true` is set, with which a check that cannot run fails.
#[must_use]
pub fn is_ci() -> bool {
    std::env::var("CI").is_ok_and(|value| value == "true" || value == "1")
}

/// Installs and builds what these groups need, while the workspace is compiled: the compiler leaves a CPU idle when only one large
/// crate is left. After a failure here, the group that needs the step repeats it and reports the error.
fn prepare(layout: &Layout, groups: &[&str], long: bool) {
    let needs = |names: &[&str]| names.iter().any(|name| groups.contains(name));
    if needs(&["unit", "api", "e2e"]) {
        let _ = prereq::ensure(&[prereq::RUN, prereq::TEST]);
    }
    if needs(&["unit"]) {
        let _ = routers::install(layout);
    }
    if needs(&["scripts"]) {
        let _ = scripts::Linters::ensure(layout);
    }
    if needs(&["machines"]) {
        let _ = prepare_machines(layout, long);
    }
    if needs(&["api", "e2e"]) {
        let _ = python::with_client(layout);
        let _ = helm::both_versions(layout);
        let _ = kubectl::oldest_and_newest(layout);
    }
    if needs(&["e2e"]) {
        let _ = pebble::programs(layout);
    }
    if needs(&["e2e"]) && long {
        let _ = databases::REDIS.files(layout);
        let _ = databases::POSTGRESQL.files(layout);
    }
    if needs(&["machines", "api", "e2e"]) {
        let _ = builder::build_static(layout);
    }
}

/// Makes the disks of the emulated machines, and boots them for the first time.
fn prepare_machines(layout: &Layout, long: bool) -> Result<()> {
    if std::env::consts::ARCH != "x86_64" || !nix::unistd::geteuid().is_root() {
        return Ok(());
    }
    prereq::ensure(&[prereq::MACHINES])?;
    for suite in SUITES.iter().filter(|suite| long || !suite.long) {
        Image::ensure(layout, suite)?;
    }
    Ok(())
}

/// The result of a group that this machine cannot run.
const CANNOT_RUN: &str = "cannot run here";

/// The results of the groups.
struct Report {
    table: Table,
    /// Names of the groups that make the command fail.
    failed: Vec<&'static str>,
    /// Why groups failed.
    reasons: Vec<String>,
    ci: bool,
}

impl Report {
    fn add(&mut self, group: &Group, begun: Instant, result: Result<()>) {
        let (result, detail) = match result {
            Ok(()) => ("passed", String::new()),
            Err(why) if why.is::<NotChecked>() => ("not checked", why.to_string()),
            Err(why) if why.is::<CannotRun>() => {
                if self.ci {
                    self.failed.push(group.name);
                }
                (CANNOT_RUN, why.to_string())
            }
            Err(error) => {
                self.failed.push(group.name);
                self.reasons.push(format!("{}: FAILED: {error:#}", group.name));
                ("FAILED", format!("{error:#}"))
            }
        };
        if !detail.is_empty() {
            eprintln!("{}: {result}: {detail}", group.name);
        }
        let first = detail.lines().next().unwrap_or_default().to_owned();
        let seconds = begun.elapsed().as_secs().to_string();
        self.table.row([group.name.to_owned(), result.to_owned(), seconds, first]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_group_is_refused_before_anything_runs() {
        let error = test(&Layout::find(), &["units".to_owned()], false, false, None).unwrap_err().to_string();
        assert!(error.contains("units") && error.contains("e2e"), "{error}");
    }

    #[test]
    fn a_missing_database_is_reported_but_fails_no_run() {
        let table = Table::new(&["GROUP", "RESULT", "SECONDS", ""]);
        let mut report = Report { table, failed: Vec::new(), reasons: Vec::new(), ci: true };
        report.add(&GROUPS[0], Instant::now(), Err(NotChecked("no database".to_owned()).into()));
        assert!(report.failed.is_empty() && report.table.render().contains("no database"));
        report.add(&GROUPS[0], Instant::now(), Err(CannotRun("no root".to_owned()).into()));
        assert_eq!(report.failed.len(), 1);
    }

    #[test]
    fn emulated_machines_run_alone() {
        let schedule = |name: &str| GROUPS.iter().find(|group| group.name == name).unwrap().schedule;
        assert_eq!([schedule("machines"), schedule("kernels")], [Schedule::Long; 2]);
    }
}
