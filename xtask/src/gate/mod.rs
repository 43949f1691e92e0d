//! `cargo xtask test`: the gate, in two stages. It runs groups of checks; each passes, fails, or reports why it cannot run on this machine.

mod advisories;
mod background;
pub mod databases;
pub mod ecosystem;
mod groups;
mod long;
mod nextest;
mod report;
mod scripts;
pub mod soak;

use std::fs;
use std::path::PathBuf;
use std::thread;

use anyhow::{Context, Result, bail};
use clap::Args;

use crate::kernels::verifier;
use crate::layout::Layout;
use crate::machines::image::Image;
use crate::machines::table::SUITES;
use crate::{builder, helm, kubectl, pebble, prereq, python};
use background::Background;
use groups::Gate;
pub(crate) use groups::no_vulnerabilities;
use report::{Clock, Report};

/// Arguments of `cargo xtask test`.
#[derive(Args, Default)]
pub struct TestArgs {
    /// Run only these groups.
    groups: Vec<String>,
    /// Run the second stage instead of the first: the groups `machines`, `clients`, `slow` and `docker`.
    #[arg(long, conflicts_with_all = ["groups", "long"])]
    second_stage: bool,
    /// Run both stages with larger samples, and the groups `store`, `server-upgrade`, `containers`, `docker-host`, `systemd`, `encryption`, `ecosystem` and `kernels`, too.
    #[arg(long)]
    long: bool,
    /// With the group `kernels`: download the kernels again, and record the verifier's statistics of each program in
    /// ebpf/verifier.tsv.
    #[arg(long)]
    record: bool,
    /// With the groups `ecosystem` and `crio`: the folder with autoscalers, a cloud controller manager, their manifests, and CRI-O.
    #[arg(long, value_name = "DIR")]
    against: Option<PathBuf>,
}

impl TestArgs {
    fn selects(&self, group: &Group) -> bool {
        let is_named = |name: &str| self.groups.iter().any(|named| named == name);
        match group.schedule {
            Schedule::Beside if self.long => false,
            Schedule::Part if self.long && is_named("machines") => true,
            _ if !self.groups.is_empty() => is_named(group.name),
            Schedule::First | Schedule::Next | Schedule::Idle => !self.second_stage,
            Schedule::Beside | Schedule::Second | Schedule::SecondIdle => self.second_stage,
            Schedule::Long | Schedule::Part => self.long,
            Schedule::Against => self.long && self.against.is_some(),
        }
    }

    fn selected(&self) -> Vec<&'static Group> {
        GROUPS.iter().filter(|group| self.selects(group)).collect()
    }
}

/// The names of the groups that the two stages run.
#[must_use]
pub fn staged() -> Vec<&'static str> {
    let stage = |second_stage| TestArgs { second_stage, ..TestArgs::default() }.selected();
    [false, true].into_iter().flat_map(stage).map(|group| group.name).collect()
}

/// The names of the groups that `--long` runs with `--against`.
#[cfg(test)]
pub(crate) fn long_groups() -> Vec<&'static str> {
    let args = TestArgs { long: true, against: Some(PathBuf::new()), ..TestArgs::default() };
    args.selected().iter().map(|group| group.name).collect()
}

/// A group of checks.
pub struct Group {
    /// Name on the command line.
    pub name: &'static str,
    /// What it checks.
    pub about: &'static str,
    /// When it runs.
    schedule: Schedule,
    run: Run,
}

/// How a group runs.
#[derive(Clone, Copy)]
enum Run {
    Alone(fn(&Gate) -> Result<()>),
    /// In one run of nextest with the next such groups. The function prepares the group's tests, and returns their filter.
    Together(fn(&Gate) -> Result<String>),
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
    /// In the second stage, in the background with a high priority: an emulated machine needs one whole CPU, or its periodic work leaves no
    /// time for the test. With `--long`, the groups with `Part` run instead.
    Beside,
    /// In the second stage. With `--long`, the groups of the first stage include its tests.
    Second,
    /// As `Idle`, but in the second stage.
    SecondIdle,
    /// After the previous group and all in the background, but only if it is named on the command line or with `--long`.
    Long,
    /// As `Long`, and it needs `--against`.
    Against,
    /// As `Long`, and also with `machines --long`.
    Part,
}

const fn group(
    name: &'static str,
    about: &'static str,
    schedule: Schedule,
    run: fn(&Gate) -> Result<()>,
) -> Group {
    Group { name, about, schedule, run: Run::Alone(run) }
}

const fn together(name: &'static str, about: &'static str, filter: fn(&Gate) -> Result<String>) -> Group {
    Group { name, about, schedule: Schedule::Next, run: Run::Together(filter) }
}

const fn part(name: &'static str, about: &'static str, run: fn(&Gate) -> Result<()>) -> Group {
    group(name, about, Schedule::Part, run)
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
    group("scripts", "lints of shell scripts, JavaScript and the workflow", Schedule::Next, groups::scripts),
    group(
        "doc",
        "documentation of the libraries, warnings denied, and its examples",
        Schedule::Idle,
        groups::doc,
    ),
    together("unit", "tests of single crates", groups::unit),
    together("bpf", "eBPF programs run by the kernel on test packets", groups::bpf),
    together("api", "API servers without nodes, with kubectl and other clients", groups::api),
    together("e2e", "clusters with containerd and kubectl", groups::e2e),
    group(
        "machines",
        "the package on Debian machines with systemd, under emulation",
        Schedule::Beside,
        groups::whole_machines,
    ),
    part("debian", "the package on one machine of each Debian release", groups::debian),
    part("three-servers", "three machines form a cluster, and one loses its power", groups::three_servers),
    part("crowded", "machines with firewalld, Docker, WireGuard and NFS", groups::crowded),
    part("runtimes", "crun and a machine's own containerd", groups::runtimes),
    part("power", "a machine loses its power and starts with wrong clocks", groups::power),
    part("small", "a machine with 384 MiB serves a site", groups::small),
    part("restore", "a lost machine is rebuilt from S3 by the manual", groups::restore),
    part("upgrade", "two machines are upgraded from the last and the first package", groups::upgrade),
    part("arm", "two ARM64 machines join a server", groups::arm),
    group(
        "clients",
        "lints of the Go and Java programs of the tests",
        Schedule::SecondIdle,
        groups::client_lints,
    ),
    group(
        "slow",
        "kills, lost servers, failover, and clusters for single features",
        Schedule::Second,
        groups::slow,
    ),
    group("docker", "a cluster of the node image in Docker", Schedule::Second, groups::docker),
    group("store", "the tests of the store, optimized for its large samples", Schedule::Long, groups::store),
    group(
        "sequences",
        "200 sequences of an operator's steps lose no data",
        Schedule::Long,
        groups::sequences,
    ),
    group(
        "server-upgrade",
        "three servers of the last release are upgraded under load",
        Schedule::Long,
        groups::server_upgrade,
    ),
    group(
        "containers",
        "the node image in Docker, Podman, kind and Testcontainers",
        Schedule::Long,
        groups::all_containers,
    ),
    group(
        "docker-host",
        "the node image on a machine with only cgroup v2, under emulation",
        Schedule::Long,
        groups::docker_host,
    ),
    group(
        "systemd",
        "tests that use cgroups, on a machine with only cgroup v2",
        Schedule::Long,
        groups::systemd,
    ),
    group(
        "encryption",
        "WireGuard between two Debian machines, under emulation",
        Schedule::Long,
        groups::encryption,
    ),
    group("crio", "the package on a machine with CRI-O, under emulation", Schedule::Against, groups::crio),
    group("ecosystem", "third-party programs in and against clusters", Schedule::Long, groups::ecosystem),
    group(
        "kernels",
        "the eBPF programs on other kernels, under emulation",
        Schedule::Long,
        groups::other_kernels,
    ),
];

/// Runs the groups that the arguments select.
///
/// # Errors
/// When a group does not exist or fails, and with `CI=true` also when one cannot run on this machine.
pub fn test(layout: &Layout, args: &TestArgs) -> Result<()> {
    let TestArgs { groups: ref names, long, record, ref against, .. } = *args;
    if let Some(unknown) = names.iter().find(|name| !GROUPS.iter().any(|group| group.name == **name)) {
        let known: Vec<&str> = GROUPS.iter().map(|group| group.name).collect();
        bail!("there is no test group {unknown}: choose from {}", known.join(", "));
    }
    if record && !names.iter().any(|name| name == "kernels") {
        bail!("only the group kernels can record: run `{}`", verifier::COMMAND);
    }
    let against = against
        .as_ref()
        .map(|dir| dir.canonicalize().with_context(|| format!("--against {}", dir.display())))
        .transpose()?;
    // Build scripts that generate code need these tools.
    prereq::ensure(&[prereq::BUILD])?;
    let skips = layout.target.join(format!("skipped-tests-{}", std::process::id()));
    fs::write(&skips, "").with_context(|| format!("{}", skips.display()))?;
    let gate =
        Gate { layout: layout.clone(), long, record, against, skips, has_programs: Default::default() };
    let mut report = Report::new(skep_testing::run::is_ci());
    let groups = args.selected();
    let is_compiled_first = groups.iter().any(|group| group.name == "clippy");
    let mut preparation = is_compiled_first.then(|| {
        let (layout, names) = (layout.clone(), groups.iter().map(|group| group.name).collect::<Vec<_>>());
        thread::spawn(move || prepare(&layout, &names, long))
    });
    if groups.iter().any(|group| group.name == "slow") {
        // Tests and groups that run at the same time must not install the same things.
        let _ = prereq::ensure(&[prereq::RUN, prereq::TEST, prereq::MACHINES]);
        prepare(layout, &["unit", "e2e", "slow"], long);
    }
    if groups.iter().any(|group| group.name == "clients") {
        // In the background, apt-get could find its lock taken.
        let _ = prereq::ensure(&[crate::clients::JDK]);
    }
    let mut background: Vec<Background> = Vec::new();
    let is_together = |group: &Group| !long && matches!(group.run, Run::Together(_));
    let mut batches = groups.chunk_by(|a, b| is_together(a) && is_together(b)).peekable();
    while let Some(batch @ [group, ..]) = batches.next() {
        if group.schedule != Schedule::First
            && let Some(thread) = preparation.take()
        {
            // This group may install or build the same things as the thread.
            let _ = thread.join();
        }
        let (is_alone, niceness) = match group.schedule {
            Schedule::First | Schedule::Next | Schedule::Second => (false, None),
            Schedule::Idle | Schedule::SecondIdle => (false, Some(19)),
            Schedule::Beside if args.second_stage => (false, Some(-10)),
            Schedule::Beside | Schedule::Long | Schedule::Against | Schedule::Part => (true, None),
        };
        if is_alone {
            background.drain(..).for_each(|process| process.finish(&mut report));
        }
        match niceness.filter(|_| batches.peek().is_some()) {
            None => run(&gate, batch, &mut report),
            Some(niceness) => match Background::start(layout, group, long, niceness) {
                Ok(process) => background.push(process),
                Err(error) => report.add(group.name, Default::default(), Err(error)),
            },
        }
    }
    background.into_iter().for_each(|process| process.finish(&mut report));
    let skips = fs::read_to_string(&gate.skips).with_context(|| format!("{}", gate.skips.display()))?;
    fs::remove_file(&gate.skips)?;
    skips.lines().filter_map(|line| line.split_once('\t')).for_each(|(test, needs)| report.skip(test, needs));
    if long && names.is_empty() {
        for group in GROUPS.iter().filter(|group| group.schedule == Schedule::Against && !args.selects(group))
        {
            report.skip(&format!("the group {}", group.name), "--against DIR");
        }
    }
    report.finish()
}

/// Runs one group, or several whose tests run together.
fn run(gate: &Gate, batch: &[&Group], report: &mut Report) {
    let clock = Clock::start();
    let (mut names, mut filters) = (Vec::new(), Vec::new());
    for group in batch {
        eprintln!("\n=== {}: {}", group.name, group.about);
        let result = match group.run {
            Run::Alone(run) => run(gate),
            Run::Together(prepare) => match prepare(gate) {
                Ok(filter) => {
                    names.push(group.name);
                    filters.push(filter);
                    continue;
                }
                Err(error) => Err(error),
            },
        };
        report.add(group.name, clock.stop(), result);
    }
    if !names.is_empty() {
        let result = groups::tests(gate, &filters);
        report.add(&names.join(", "), clock.stop(), result);
    }
}

/// Installs and builds what these groups need, while the workspace is compiled: the compiler leaves a CPU idle when only one large
/// crate is left. After a failure here, the group that needs the step repeats it and reports the error.
fn prepare(layout: &Layout, groups: &[&str], long: bool) {
    let needs = |names: &[&str]| names.iter().any(|name| groups.contains(name));
    if needs(&["unit", "api", "e2e"]) {
        let _ = prereq::ensure(&[prereq::RUN, prereq::TEST]);
    }
    if needs(&["unit"]) {
        let _ = nextest::install(layout);
        let _ = groups::install_servers(layout);
    }
    if needs(&["scripts"]) {
        let _ = scripts::Linters::ensure(layout);
    }
    if needs(&["machines", "debian"]) {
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
    if needs(&["slow"]) || needs(&["e2e"]) && long {
        let _ = databases::REDIS.files(layout);
        let _ = databases::POSTGRESQL.files(layout);
        let _ = databases::SHOP.files(layout);
        let _ = soak::faketime(layout);
    }
    if needs(&["machines", "debian", "api", "e2e"]) {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_group_is_refused_before_anything_runs() {
        let args = TestArgs { groups: vec!["units".to_owned()], ..TestArgs::default() };
        let error = test(&Layout::find(), &args).unwrap_err().to_string();
        assert!(error.contains("units") && error.contains("e2e"), "{error}");
    }

    #[test]
    fn emulated_machines_run_in_the_second_stage_and_with_long() {
        let names = |args: TestArgs| args.selected().iter().map(|group| group.name).collect::<Vec<_>>();
        let first = names(TestArgs::default());
        assert_eq!(first.last(), Some(&"e2e"));
        assert_eq!(staged(), [&first[..], &["machines", "clients", "slow", "docker"]].concat());
        let long = names(TestArgs { long: true, ..TestArgs::default() });
        let named =
            |name: &str, long| names(TestArgs { groups: vec![name.to_owned()], long, ..TestArgs::default() });
        let parts =
            ["debian", "three-servers", "crowded", "runtimes", "power", "small", "restore", "upgrade", "arm"];
        let others = [
            "store",
            "sequences",
            "server-upgrade",
            "containers",
            "docker-host",
            "systemd",
            "encryption",
            "ecosystem",
            "kernels",
        ];
        assert_eq!(long, [&first[..], &parts, &others].concat());
        assert_eq!(named("machines", true), parts);
        assert_eq!(named("machines", false), ["machines"]);
        assert_eq!([named("arm", true), named("arm", false)], [["arm"]; 2]);
        assert!(
            names(TestArgs { long: true, against: Some("/".into()), ..TestArgs::default() })
                .contains(&"crio")
        );
    }
}
