//! `cargo xtask test`: the gate, in two stages. It runs groups of checks; each passes, fails, or reports why it cannot run on this machine.

mod advisories;
mod background;
mod classes;
pub mod databases;
pub mod ecosystem;
mod groups;
mod report;
mod scripts;
pub mod soak;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::thread;

use anyhow::{Context, Result, bail};
use clap::Args;

use crate::cache::{self, Cache};
use crate::kernels::verifier;
use crate::layout::Layout;
use crate::nextest::costs::Costs;
use crate::nextest::needs::Need;
use crate::nextest::{self, Nextest};
use crate::{builder, containers, kubectl, machines, pebble, prereq};
use background::Background;
use classes::Tests;
use groups::Gate;
pub(crate) use groups::no_vulnerabilities;
use report::{Clock, Report};

/// Arguments of `cargo xtask test`.
#[derive(Args, Default)]
pub struct TestArgs {
    /// Run only these groups.
    groups: Vec<String>,
    /// Run the second stage instead of the first: all other lints and tests of the gate.
    #[arg(long, conflicts_with_all = ["groups", "long"])]
    second_stage: bool,
    /// Run both stages with larger samples, and the groups `store`, `busy`, `server-upgrade`, `containers`, `docker-host`, `systemd`, `encryption`, `ecosystem` and `kernels`, too.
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
        match group.stage {
            _ if self.long && group.name == "machines" => false,
            Stage::Part if self.long && is_named("machines") => true,
            _ if !self.groups.is_empty() => is_named(group.name),
            Stage::First | Stage::Second if self.long => group.is_in_long,
            Stage::First => !self.second_stage,
            Stage::Second => self.second_stage,
            Stage::Long | Stage::Part => self.long,
            Stage::Against => self.long && self.against.is_some(),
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
    stage: Stage,
    pace: Pace,
    /// False if other groups do its work with `--long`.
    is_in_long: bool,
    run: Run,
}

/// What a group runs.
#[derive(Clone, Copy)]
enum Run {
    Call(fn(&Gate) -> Result<()>),
    /// Tests, in one run of nextest with those of the groups that follow directly.
    Nextest(Tests),
}

/// Which command runs a group that is not named.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// `cargo xtask test`.
    First,
    /// `--second-stage`.
    Second,
    /// `--long`.
    Long,
    /// `--long` with `--against`.
    Against,
    /// `--long`, and also `machines --long`.
    Part,
}

/// When a group begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Pace {
    /// After the previous group, while another thread prepares what the other groups need.
    Early,
    /// After the previous group.
    Next,
    /// In the background with the lowest priority, because it has no time limit. It gets the CPU time in which tests wait.
    Idle,
    /// In the background with the same priority as the tests.
    Beside,
    /// After the previous group and all in the background.
    Last,
}

type Call = fn(&Gate) -> Result<()>;

const fn first(name: &'static str, about: &'static str, run: Call) -> Group {
    Group { name, about, stage: Stage::First, pace: Pace::Early, is_in_long: true, run: Run::Call(run) }
}

const fn second(name: &'static str, about: &'static str, pace: Pace, run: Call) -> Group {
    Group { stage: Stage::Second, pace, ..first(name, about, run) }
}

const fn tests(name: &'static str, about: &'static str, tests: Tests) -> Group {
    let stage = if tests.is_first() { Stage::First } else { Stage::Second };
    Group { name, about, stage, pace: Pace::Next, is_in_long: true, run: Run::Nextest(tests) }
}

const fn group(name: &'static str, about: &'static str, stage: Stage, run: Call) -> Group {
    Group { stage, pace: Pace::Last, ..first(name, about, run) }
}

const fn part(name: &'static str, about: &'static str, run: Call) -> Group {
    group(name, about, Stage::Part, run)
}

impl Group {
    const fn not_in_long(self) -> Self {
        Self { is_in_long: false, ..self }
    }

    fn tests(&self) -> Option<Tests> {
        if let Run::Nextest(tests) = self.run { Some(tests) } else { None }
    }
}

/// Every group, in the order in which they begin.
pub const GROUPS: &[Group] = &[
    first("fmt", "format of every crate", groups::fmt),
    first("tidy", "dependency rules between crates, names, links in documents", groups::rules),
    first("deny", "licences and sources of dependencies", groups::deny),
    first("advisories", "known vulnerabilities of dependencies", groups::known_vulnerabilities),
    first("clippy", "compilation of the unit tests with lints, warnings denied", groups::clippy),
    tests("unit", "unit tests of the shipped crates", Tests::Unit),
    tests("smoke", "the tutorial, and a cluster of two nodes", Tests::Smoke).not_in_long(),
    second(
        "clippy-all",
        "the same for everything else, and lints of the eBPF programs",
        Pace::Early,
        groups::clippy_all,
    )
    .not_in_long(),
    second("ruff", "lints of the Python programs of the tests", Pace::Next, groups::ruff),
    second("scripts", "lints of shell scripts, JavaScript and the workflow", Pace::Next, groups::scripts),
    second(
        "doc",
        "documentation of the libraries, warnings denied, and its examples",
        Pace::Idle,
        groups::doc,
    ),
    second("clients", "lints of the Go and Java programs of the tests", Pace::Idle, groups::client_lints)
        .not_in_long(),
    // Before the containers of `machines`, which they would take for leaks.
    tests("alone", "clusters that must leave nothing on the machine", Tests::Alone).not_in_long(),
    second("machines", "the package on Debian with systemd", Pace::Beside, groups::whole_machines)
        .not_in_long(),
    tests(
        "integration",
        "the test programs of single crates, and the tests of the tools",
        Tests::Integration,
    )
    .not_in_long(),
    tests("bpf", "eBPF programs run by the kernel on test packets", Tests::Bpf),
    tests("api", "API servers without nodes, with kubectl and other clients", Tests::Api),
    tests("e2e", "clusters with containerd and kubectl", Tests::E2e),
    tests("slow", "kills, lost servers, failover, and clusters for single features", Tests::Slow)
        .not_in_long(),
    // After the clusters, whose pins it would take for leaks.
    second("docker", "a cluster of the node image in Docker", Pace::Next, groups::docker).not_in_long(),
    part("debian", "the package on one machine of each Debian release", groups::debian),
    part("three-servers", "three machines form a cluster, and one loses its power", groups::three_servers),
    part("crowded", "machines with firewalld, Docker, WireGuard and NFS", groups::crowded),
    part("runtimes", "crun, runc and a machine's own containerd", groups::runtimes),
    part("power", "a machine loses its power and starts with wrong clocks", groups::power),
    part("small", "a machine with 384 MiB serves a site", groups::small),
    part("restore", "a lost machine is rebuilt from S3 by the manual", groups::restore),
    part("upgrade", "two machines are upgraded from the last release", groups::upgrade),
    part("arm", "two ARM64 machines join a server", groups::arm),
    group("volumes", "PostgreSQL fills, grows and moves on each file system", Stage::Long, groups::volumes),
    group("store", "the tests of the store, optimized for its large samples", Stage::Long, groups::store),
    group("sequences", "200 sequences of an operator's steps lose no data", Stage::Long, groups::sequences),
    group(
        "busy",
        "Services, policies and DNS beside a neighbour that fills the maps",
        Stage::Long,
        groups::busy,
    ),
    group(
        "server-upgrade",
        "three servers of the last release are upgraded under load",
        Stage::Long,
        groups::server_upgrade,
    ),
    group(
        "containers",
        "the node image in Docker, Podman, kind and Testcontainers",
        Stage::Long,
        groups::all_containers,
    ),
    group(
        "docker-host",
        "the node image on a machine with only cgroup v2, under emulation",
        Stage::Long,
        groups::docker_host,
    ),
    group(
        "systemd",
        "tests that use cgroups, on a machine with only cgroup v2",
        Stage::Long,
        groups::systemd,
    ),
    group(
        "encryption",
        "WireGuard between two Debian machines, under emulation",
        Stage::Long,
        groups::encryption,
    ),
    group("crio", "the package on a machine with CRI-O, under emulation", Stage::Against, groups::crio),
    group("ecosystem", "third-party programs in and against clusters", Stage::Long, groups::ecosystem),
    group(
        "kernels",
        "the eBPF programs on other kernels, under emulation",
        Stage::Long,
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
    let gate = Gate { layout: layout.clone(), long, record, against, runs: Nextest::new(layout)? };
    let mut report = Report::new(skep_testing::run::is_ci());
    let groups = args.selected();
    let mut preparation = (groups.len() > 1).then(|| {
        let (layout, groups) = (layout.clone(), groups.clone());
        thread::spawn(move || prepare(&layout, &groups, long))
    });
    let mut background: Vec<Background> = Vec::new();
    let is_together = |group: &Group| !long && group.tests().is_some();
    let mut batches = groups.chunk_by(|a, b| is_together(a) && is_together(b)).peekable();
    while let Some(batch @ [group, ..]) = batches.next() {
        if group.pace != Pace::Early
            && let Some(thread) = preparation.take()
        {
            // This group may install or build the same things as the thread.
            let _ = thread.join();
        }
        let niceness = match group.pace {
            Pace::Idle => Some(19),
            Pace::Beside => Some(0),
            Pace::Early | Pace::Next | Pace::Last => None,
        };
        if group.pace == Pace::Last {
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
    let _ = preparation.map(thread::JoinHandle::join);
    background.into_iter().for_each(|process| process.finish(&mut report));
    if !cache::is_off()
        && let Err(error) = Cache::open().and_then(|cache| cache.save(layout))
    {
        eprintln!("warning: nothing is saved in the cache: {error}");
    }
    let costs = gate.runs.save_costs()?;
    if costs.count() > 0 {
        println!("\n{}\nEach test is in {}.", costs.render(30, 10), Costs::file(layout).display());
    }
    report.skips = gate.runs.skips()?;
    if long && names.is_empty() {
        for group in GROUPS.iter().filter(|group| group.stage == Stage::Against && !args.selects(group)) {
            report.skips.add(&format!("the group {}", group.name), "--against DIR");
        }
    }
    report.finish()
}

/// Runs one group, or several whose tests run together.
fn run(gate: &Gate, batch: &[&Group], report: &mut Report) {
    let clock = Clock::start();
    let (mut names, mut sets, mut provided) = (Vec::new(), Vec::new(), BTreeSet::new());
    for group in batch {
        eprintln!("\n=== {}: {}", group.name, group.about);
        let result = match group.run {
            Run::Call(run) => run(gate),
            Run::Nextest(tests) => {
                groups::needs(tests).iter().try_for_each(|need| match provided.insert(*need) {
                    true => groups::provide(gate, *need).inspect_err(|_| _ = provided.remove(need)),
                    false => Ok(()),
                })
            }
        };
        match (group.tests(), result) {
            (Some(tests), Ok(())) => {
                names.push(group.name);
                sets.push(tests);
            }
            (_, result) => report.add(group.name, clock.stop(), result),
        }
    }
    if !names.is_empty() {
        let result = groups::tests(gate, &sets);
        report.add(&names.join(", "), clock.stop(), result);
    }
}

/// Installs and builds what these groups need, while the workspace is compiled: the compiler leaves a CPU idle when only one large
/// crate is left. Groups that run at the same time must not install the same things, either. After a failure here, the group that needs
/// the step repeats it and reports the error.
fn prepare(layout: &Layout, groups: &[&Group], long: bool) {
    let has = |names: &[&str]| groups.iter().any(|group| names.contains(&group.name));
    let needs = BTreeSet::from_iter(groups.iter().filter_map(|group| group.tests()).flat_map(groups::needs));
    if !needs.is_empty() {
        let _ = prereq::ensure(&[prereq::RUN, prereq::TEST]);
        let _ = nextest::install(layout);
    }
    for need in [Need::Servers, Need::Clients].into_iter().filter(|need| needs.contains(need)) {
        let _ = need.provide(layout);
    }
    if has(&["scripts"]) {
        let _ = scripts::Linters::ensure(layout);
    }
    if has(&["clients"]) {
        let _ = prereq::ensure(&[crate::clients::JDK]);
    }
    if has(&["machines", "debian"]) {
        let _ = machines::prepare(layout, long);
    }
    if has(&["docker"]) {
        let _ = containers::docker(layout);
    }
    if needs.contains(&Need::Clients) {
        let _ = kubectl::oldest_and_newest(layout);
    }
    if has(&["smoke", "e2e", "slow"]) {
        let _ = pebble::programs(layout);
    }
    if has(&["slow"]) || has(&["e2e"]) && long {
        let _ = databases::REDIS.files(layout);
        let _ = databases::POSTGRESQL.files(layout);
        let _ = databases::SHOP.files(layout);
        let _ = soak::faketime(layout);
    }
    if has(&["machines", "debian"]) || needs.contains(&Need::Programs) {
        let _ = builder::build_static(layout);
    }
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
    fn the_stages_run_each_set_of_tests_and_long_runs_each_family() {
        let names = |args: TestArgs| args.selected().iter().map(|group| group.name).collect::<Vec<_>>();
        let first = names(TestArgs::default());
        assert_eq!(first, ["fmt", "tidy", "deny", "advisories", "clippy", "unit", "smoke"]);
        assert!(
            GROUPS.iter().filter(|group| group.tests().is_some()).all(|group| staged().contains(&group.name))
        );
        let of_stages = [
            "fmt",
            "tidy",
            "deny",
            "advisories",
            "clippy",
            "unit",
            "ruff",
            "scripts",
            "doc",
            "bpf",
            "api",
            "e2e",
        ];
        let long = names(TestArgs { long: true, ..TestArgs::default() });
        let named =
            |name: &str, long| names(TestArgs { groups: vec![name.to_owned()], long, ..TestArgs::default() });
        let parts =
            ["debian", "three-servers", "crowded", "runtimes", "power", "small", "restore", "upgrade", "arm"];
        let others = [
            "volumes",
            "store",
            "sequences",
            "busy",
            "server-upgrade",
            "containers",
            "docker-host",
            "systemd",
            "encryption",
            "ecosystem",
            "kernels",
        ];
        assert_eq!(long, [&of_stages[..], &parts, &others].concat());
        assert_eq!(named("machines", true), parts);
        assert_eq!(named("machines", false), ["machines"]);
        assert_eq!([named("arm", true), named("arm", false)], [["arm"]; 2]);
        assert!(
            names(TestArgs { long: true, against: Some("/".into()), ..TestArgs::default() })
                .contains(&"crio")
        );
    }
}
