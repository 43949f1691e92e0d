//! `cargo xtask conformance`: runs tests of Kubernetes' own suite, or that of Gateway API, against a new cluster and records which of them pass.

pub mod beside_kubelet;
mod gateway;
pub mod group;
pub mod images;
pub mod ledger;
pub mod report;
mod runtime;
pub mod suite;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};

use crate::cannot_run::CannotRun;
use crate::cluster::{self, Config, down, up};
use crate::layout::Layout;
use crate::prereq::Prerequisite;
use crate::ui::Step;
use crate::{builder, busy, prereq};
use beside_kubelet::Role;
use group::Group;
use images::Extent;
use ledger::Ledger;
use report::Report;
use suite::{Selection, Suite, Target};

/// Arguments of `cargo xtask conformance`.
#[derive(Args)]
pub struct ConformanceArgs {
    /// Test binary of the suite: `e2e.test` of Kubernetes 1.36. `kubectl`, and `ginkgo` for parallel tests, are found in the same
    /// folder or on PATH. For --group gateway: `conformance.test` of Gateway API 1.6, with `echo-basic`, `coredns` and `crds/` beside it.
    #[arg(long)]
    suite: PathBuf,
    /// Folder with the programs of the suite's images (`agnhost`, `etcd`, `images/…`) [default: the folder of --suite, if it has `agnhost`].
    /// The images are built from these programs and from the distribution's packages.
    #[arg(long, conflicts_with = "images")]
    programs: Option<PathBuf>,
    /// Folder with the suite's images as OCI archives (`*.tar`).
    #[arg(long)]
    images: Option<PathBuf>,
    /// Test Skep's agent in an upstream cluster, started from this folder: etcd, and kube-apiserver, kube-controller-manager,
    /// kube-scheduler and kubelet of Kubernetes 1.33 or later. The chart installs the agent.
    #[arg(long, value_name = "DIR", requires = "role")]
    against: Option<PathBuf>,
    /// Role of the agent in the `--against` cluster.
    #[arg(long, value_enum, requires = "against")]
    role: Option<Role>,
    /// Run the nodes with CRI-O instead of containerd: a folder with `crio` and `pinns`. The results have a record of their own.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["against", "group"])]
    crio: Option<PathBuf>,
    /// Use the containerd and the OCI runtime on PATH also if they are too old for some tests.
    #[arg(long, requires = "no_ledger", conflicts_with_all = ["against", "crio", "emulate"])]
    installed_runtime: bool,
    /// Run a few tests, selected by --focus, on an emulated Debian machine, whose kernel has `dummy` interfaces. The machine is
    /// slow, and has only the images `pause`, `busybox` and `agnhost`.
    #[arg(long, requires = "focus", conflicts_with_all = [
        "against", "crio", "images", "procs", "agents", "apply", "hardening", "agent_args", "keep", "no_build",
    ])]
    emulate: bool,
    /// Which tests to run and record.
    #[arg(long, value_enum, default_value_t)]
    group: Group,
    /// Run and record only tests of this special interest group, such as `network`.
    #[arg(long, value_name = "NAME")]
    sig: Option<String>,
    /// Run only tests of the group whose name matches this regular expression.
    #[arg(long)]
    focus: Option<String>,
    /// Skip tests whose name matches this regular expression.
    #[arg(long)]
    skip: Option<String>,
    /// Skip the tests that the record lists as failed, with the reason.
    #[arg(long)]
    skip_failed: bool,
    /// Run only the tests in this file, one name per line.
    #[arg(long)]
    tests: Option<PathBuf>,
    /// Number of parallel processes. Tests marked `[Serial]` run alone, after the others.
    #[arg(long, default_value_t = 3)]
    procs: u32,
    /// Number of nodes, which are in network namespaces. The group `storage` has one, and `extended` three.
    #[arg(long, default_value_t = 2, default_value_ifs([("group", "storage", "1"), ("group", "extended", "3")]))]
    agents: u8,
    /// File or folder with objects that the tests need, such as the definitions and the controller of VolumeSnapshots.
    #[arg(long, value_name = "PATH")]
    apply: Option<PathBuf>,
    /// The setting `hardening` of the cluster. `cis` omits AlwaysPullImages, since the images are imported.
    #[arg(long, value_name = "LEVEL", default_value = "basic", value_parser = skep_configuration::hardening::LEVELS, conflicts_with = "against")]
    hardening: String,
    /// Argument for all agents, such as `--host-routing=kernel`; can be repeated.
    #[arg(long = "agent-arg", value_name = "ARG", allow_hyphen_values = true)]
    agent_args: Vec<String>,
    /// Run the tests beside a neighbour that keeps the eBPF maps of all nodes at their limits.
    #[arg(long, conflicts_with_all = ["against", "emulate"])]
    busy: bool,
    /// Time limit for all tests, in minutes.
    #[arg(long, default_value_t = 60)]
    timeout: u32,
    /// Directory of the cluster; the reports are written next to it [default: target/conformance]. By default, the cluster of
    /// the storage tests is in /var/skep-csi instead.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Keep the cluster after the tests. `cargo xtask down --dir …` removes it.
    #[arg(long)]
    keep: bool,
    /// Use the binaries of the last build.
    #[arg(long)]
    no_build: bool,
    /// Do not record the results in `tests/conformance`.
    #[arg(long)]
    no_ledger: bool,
}

/// Runs the suite; the exit code is 1 if a selected test fails.
///
/// # Errors
/// When the suite or the cluster cannot be started, or no test runs.
pub fn run(layout: &Layout, args: &ConformanceArgs) -> Result<ExitCode> {
    let crio = args.crio.as_deref().map(cluster::crio::folder).transpose().map_err(CannotRun::because)?;
    let record = crio.as_ref().map(|_| ledger::OF_CRIO).or(ledger::file_of(args.group, args.role));
    let record = record.context(match args.group {
        Group::NetworkPolicy => {
            "--role services leaves network policies to the other CNI plugin, and `ptp` ignores them: use --role network"
        }
        Group::Gateway => "the gateway runs only in clusters of Skep: omit --against and --role",
        _ => "with --role, the tests of this group would test the kubelet: omit --against and --role",
    })?;
    args.group.check_nodes(args.agents)?;
    args.group.check_emulation(args.emulate)?;
    args.group.machine_ready().map_err(CannotRun::because)?;
    let suite = Suite::find(&args.suite).map_err(CannotRun::because)?;
    let others = other_programs(args).map_err(CannotRun::because)?;
    let programs = image_programs(&suite, args);
    prereq::kernel_ready().map_err(CannotRun::because)?;
    let named_dir = args.dir.clone().unwrap_or_else(|| layout.target.join("conformance"));
    let dir =
        if args.group == Group::Storage { group::short_dir(args.dir.as_deref())? } else { named_dir.clone() };
    cluster::record::ensure_none(&dir)
        .and_then(|()| cluster::new::ensure_empty(&dir))
        .and_then(|()| prereq::disk_ready(&dir, 1))
        .and_then(|()| prereq::ensure(&prerequisites(args, programs.is_some())))
        .map_err(CannotRun::because)?;
    let tests_nodes = !matches!(args.group, Group::NetworkPolicy | Group::Gateway) && args.role.is_none();
    if tests_nodes && crio.is_none() && !args.emulate && !args.installed_runtime {
        runtime::ensure_recent(layout, args.group).map_err(CannotRun::because)?;
    }
    let reports = std::path::absolute(named_dir.with_extension("reports"))?;
    fs::create_dir_all(&reports).with_context(|| format!("{}", reports.display()))?;

    let hardening = args.against.is_none().then(|| args.hardening.clone());
    let gateway = args.group == Group::Gateway;
    let create = || -> Result<Config> {
        let config = cluster::new::cluster(&dir, "conformance", Some((args.agents, 1)), None, |config| {
            Ok(Config { hardening, crio, gateway, agent_args: args.agent_args.clone(), ..config })
        })?;
        if args.keep {
            eprintln!("the cluster will be kept: KUBECONFIG={}", config.kubeconfig().display());
        }
        Ok(config)
    };
    let listed = args.tests.as_deref().map(read_names).transpose()?;
    let sig = args.sig.as_ref().map(|name| format!("sig-{name}"));
    let skip = skipped(args, &layout.root.join(record))?;
    let selection = Selection {
        group: args.group,
        sig: sig.as_deref(),
        focus: args.focus.as_deref(),
        skip: skip.as_deref(),
        names: listed.as_ref(),
    };
    // Prints and records the results; returns the exit code.
    let conclude = |version: &str, commit: Option<String>, known: &BTreeSet<String>, report: &Report| {
        print!("{}", report.render());
        println!("\nThe logs of the tests are in {}", reports.display());
        let has_passed = report.has_passed()?;
        let regresses =
            !args.no_ledger && record_results(layout, record, version, commit.as_deref(), known, report)?;
        Ok(if has_passed && !regresses { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    };
    if args.group == Group::Gateway {
        let commit = build(layout, args)?;
        let config = create()?;
        let work =
            |config: &Config, _: &Path| gateway::run(layout, config, &suite, args, &selection, &reports);
        let gateway::Run { version, known, mut report } = on_cluster(layout, &config, args, work)?;
        gateway::fail_dropped_tests(&Ledger::read(&layout.root.join(record))?, &known, &mut report);
        return conclude(&version, commit, &known, &report);
    }

    let step = Step::begin("listing the suite's tests");
    let mut known = suite.names(&reports, &Selection::all(args.group)).map_err(CannotRun::because)?;
    if let Some(sig) = &sig {
        known.retain(|name| report::sig(name) == sig);
        ensure!(!known.is_empty(), "--sig: no test of this group (--group) begins with [{sig}]");
    }
    if let Some(unknown) = listed.iter().flatten().find(|name| !known.contains(*name)) {
        bail!("--tests: the suite has no test {unknown:?} in this group (--group, --sig)");
    }
    if args.emulate {
        check_emulated(&suite.names(&reports, &selection)?)?;
    } else if args.group == Group::NetworkPolicy && !kernel_has_sctp() {
        check_without_sctp(&suite.names(&reports, &selection)?)?;
    }
    step.done(&format!("{} tests", known.len()));

    let commit = build(layout, args)?;
    let archives = image_archives(layout, programs.as_deref(), args).map_err(CannotRun::because)?;
    let work = |config: &Config, kubeconfig: &Path| {
        images::load(config, &archives)?;
        images::serve(config, &archives)?;
        if let Some(manifests) = &args.apply {
            suite.apply(kubeconfig, manifests)?;
        }
        if args.group == Group::Extended {
            suite.add_zones(kubeconfig, config.nodes.iter().map(|node| node.name.as_str()))?;
        }
        let kubelet_dir =
            (args.agents == 1 && args.role.is_none()).then(|| config.agent_data(&config.nodes[0]));
        let target = Target { kubeconfig, kubelet_dir: kubelet_dir.as_deref(), nodes: args.agents };
        suite.run(target, &reports, &selection, args.procs, args.timeout)
    };
    let report = match others {
        Some((programs, role)) => beside_kubelet::start(layout, &programs, create, role, args.keep)
            .and_then(|cluster| work(&cluster.config, cluster.kubeconfig())),
        None if args.emulate => suite.run_emulated(layout, &archives, &reports, &selection, args.timeout),
        None => on_cluster(layout, &create()?, args, work),
    }?;
    if args.group.has_idle_tests() {
        known = report.names();
    }
    conclude(&suite.version()?, commit, &known, &report)
}

/// Builds the programs, unless `--no-build` is given. Returns the commit that they were built from, if that is certain.
fn build(layout: &Layout, args: &ConformanceArgs) -> Result<Option<String>> {
    if args.no_build {
        return Ok(None);
    }
    let commit = || crate::commit::clean(&layout.root).ok();
    let before = commit();
    builder::build(layout, if args.emulate { builder::Profile::Tests } else { builder::Profile::Release })?;
    // The checkout may have changed during the build.
    Ok(commit().filter(|now| Some(now) == before.as_ref()))
}

/// A part of the names of the tests that need SCTP in the kernel.
const SCTP: &str = "SCTPConnectivity";

fn kernel_has_sctp() -> bool {
    socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_CLOEXEC, SockProtocol::Sctp).is_ok()
}

/// The regular expression for the tests to skip.
fn skipped(args: &ConformanceArgs, record: &Path) -> Result<Option<String>> {
    let ledger = if args.skip_failed { Ledger::read(record)? } else { Ledger::default() };
    let patterns = Vec::from_iter(args.skip.iter().cloned().chain(ledger.explained().map(suite::escape)));
    Ok((!patterns.is_empty()).then(|| patterns.join("|")))
}

/// Refuses a selection of tests that cannot pass on a kernel without SCTP.
fn check_without_sctp(tests: &BTreeSet<String>) -> Result<(), CannotRun> {
    match tests.iter().any(|name| name.contains(SCTP)) {
        true => Err(CannotRun(format!("the kernel has no SCTP: run `modprobe sctp`, or add --skip {SCTP}"))),
        false => Ok(()),
    }
}

/// Refuses a selection of tests that cannot pass on the emulated machine, or would take hours there.
fn check_emulated(tests: &BTreeSet<String>) -> Result<()> {
    const MOST: usize = 10;
    ensure!(
        (1..=MOST).contains(&tests.len()),
        "the emulated machine runs 1 to {MOST} tests, and {} are selected: change --focus",
        tests.len()
    );
    // The client of the SCTP tests fails with EPIPE there, probably because their server closes without reading.
    ensure!(
        !tests.iter().any(|name| name.contains(SCTP)),
        "the tests of SCTP fail on the emulated machine: omit --emulate, and use a kernel with SCTP"
    );
    Ok(())
}

/// Writes the results into a record; returns whether a test has failed that passed before.
fn record_results(
    layout: &Layout,
    record: &str,
    version: &str,
    commit: Option<&str>,
    known: &BTreeSet<String>,
    report: &Report,
) -> Result<bool> {
    let file = layout.root.join(record);
    let mut ledger = Ledger::read(&file)?;
    let regressions = ledger.record(version, commit, known, report);
    ledger.write(&file)?;
    println!("{} of {} tests are recorded as passed in {record}", ledger.passed(), ledger.tests.len());
    for name in &regressions {
        println!("passed before, but failed now: {name}");
    }
    Ok(!regressions.is_empty())
}

/// What this machine must have. `builds_images` says whether the suite's images are built here.
fn prerequisites(args: &ConformanceArgs, builds_images: bool) -> Vec<&'static [Prerequisite]> {
    let mut groups = vec![prereq::BUILD, prereq::RUN];
    // kube-apiserver needs certificates, and so does an image of the suite.
    if args.against.is_some() || builds_images {
        groups.push(prereq::CERTIFICATES);
    }
    if args.crio.is_some() {
        groups.push(prereq::CRIO);
    }
    if args.role == Some(Role::Services) {
        groups.push(prereq::OTHER_PLUGIN);
    }
    groups
}

/// The folder with Kubernetes' programs and the agent's role, if the tests run on a cluster of these.
fn other_programs(args: &ConformanceArgs) -> Result<Option<(PathBuf, Role)>> {
    let Some((folder, role)) = args.against.as_ref().zip(args.role) else { return Ok(None) };
    Ok(Some((beside_kubelet::programs(folder)?, role)))
}

/// The folder with the programs of the suite's images, unless there are finished images.
fn image_programs(suite: &Suite, args: &ConformanceArgs) -> Option<PathBuf> {
    let beside = suite.folder().filter(|folder| args.images.is_none() && folder.join("agnhost").is_file());
    args.programs.clone().or_else(|| beside.map(Path::to_path_buf))
}

/// The archives of the suite's images.
fn image_archives(layout: &Layout, programs: Option<&Path>, args: &ConformanceArgs) -> Result<Vec<PathBuf>> {
    let extent = if args.emulate { Extent::Basic } else { Extent::All };
    match (programs, &args.images) {
        (_, Some(folder)) => images::archives(folder),
        (Some(programs), None) => {
            images::build(layout, programs, extent, &layout.target.join("conformance-images"))
        }
        (None, None) => {
            eprintln!(
                "tests whose pods need an image will fail: the suite's folder has no `agnhost`; add --programs or --images"
            );
            Ok(Vec::new())
        }
    }
}

/// Calls `work` with a cluster of Skep and its kubeconfig, and removes the cluster unless it is kept.
fn on_cluster<T>(
    layout: &Layout,
    config: &Config,
    args: &ConformanceArgs,
    work: impl FnOnce(&Config, &Path) -> Result<T>,
) -> Result<T> {
    let _removal = if args.keep { None } else { Some(down::at_end(config)?) };
    if args.busy { busy::up(config, layout) } else { up::up(config, layout) }?;
    let result = work(config, &config.kubeconfig())?;
    if args.busy {
        busy::check(config)?;
    }
    Ok(result)
}

fn read_names(file: &Path) -> Result<BTreeSet<String>> {
    let text = fs::read_to_string(file).with_context(|| format!("{}", file.display()))?;
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    Ok(lines.map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: ConformanceArgs,
    }

    fn args(line: &str) -> ConformanceArgs {
        let words = ["conformance", "--suite", "e2e.test"].into_iter().chain(line.split_whitespace());
        Line::parse_from(words).args
    }

    #[test]
    fn storage_tests_get_one_node_only() {
        let nodes = |line: &str| {
            let args = args(line);
            args.group.check_nodes(args.agents).map(|()| args.agents).map_err(|error| error.to_string())
        };
        assert_eq!(
            (nodes("--group storage"), nodes("--group node"), nodes("--agents 3")),
            (Ok(1), Ok(2), Ok(3))
        );
        assert!(nodes("--group storage --agents 2").unwrap_err().ends_with("omit --agents"));
    }

    #[test]
    fn tests_with_a_recorded_reason_are_skipped_on_request() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("record.json");
        let tests = r#"{"a [b]": {"state": "failed", "missing": "c"}, "d": {"state": "failed"}, "e": {"state": "passed"}}"#;
        fs::write(&file, format!(r#"{{"suite": "", "tests": {tests}}}"#)).unwrap();
        let found =
            ["", "--skip x", "--skip x --skip-failed"].map(|line| skipped(&args(line), &file).unwrap());
        assert_eq!(found, [None, Some("x".to_owned()), Some(r"x|a \[b\]".to_owned())]);
    }

    #[test]
    fn emulation_refuses_what_its_machine_would_ignore() {
        let is_accepted = |line: &str| {
            let words = format!("conformance --suite e2e.test --emulate {line}");
            Line::try_parse_from(words.split(' '))
                .is_ok_and(|Line { args }| args.group.check_emulation(args.emulate).is_ok())
        };
        assert!(is_accepted("--focus x --group node") && !is_accepted("--group node"));
        for flag in ["--group storage", "--group gateway", "--hardening cis", "--agents 2", "--no-build"] {
            assert!(!is_accepted(&format!("--focus x {flag}")), "{flag}");
        }
    }

    #[test]
    fn emulation_takes_few_tests_and_none_of_sctp() {
        let is_accepted =
            |count: usize| check_emulated(&(0..count).map(|test| test.to_string()).collect()).is_ok();
        assert_eq!([0, 1, 10, 11].map(is_accepted), [false, true, true, false]);
        assert!(check_emulated(&["Netpol [Feature:SCTPConnectivity] a".to_owned()].into()).is_err());
    }

    #[test]
    fn only_three_tests_of_policies_need_sctp() {
        let record = ledger::file_of(Group::NetworkPolicy, None).unwrap();
        let names = Ledger::read(&Layout::find().root.join(record)).unwrap().tests.into_keys();
        assert_eq!(names.filter(|name| check_without_sctp(&[name.clone()].into()).is_err()).count(), 3);
    }

    #[test]
    fn programs_of_images_are_found_beside_the_suite() {
        let dir = std::env::temp_dir().join(format!("skep-xtask-suite-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        for name in ["e2e.test", "kubectl"] {
            fs::write(dir.join(name), "").unwrap();
        }
        let suite = Suite::find(&dir.join("e2e.test")).unwrap();
        let programs = |line: &str| image_programs(&suite, &args(line));
        assert_eq!(programs(""), None);
        fs::write(dir.join("agnhost"), "").unwrap();
        assert_eq!(programs(""), Some(fs::canonicalize(&dir).unwrap()));
        assert_eq!(programs("--images i"), None);
        assert_eq!(programs("--programs p"), Some("p".into()));
        fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn programs_for_certificates_and_host_ports_are_required_where_they_are_used() {
        let packages = |line: &str| -> BTreeSet<&'static str> {
            let args = args(line);
            let groups = prerequisites(&args, args.programs.is_some());
            groups.into_iter().flatten().map(|prerequisite| prerequisite.package).collect()
        };
        for line in ["--programs p", "--against d --role network", "--against d --role services"] {
            assert!(packages(line).contains("openssl"), "{line}");
        }
        assert!(packages("--against d --role services").contains("iptables"));
        let images = packages("--images i");
        assert!(!images.contains("openssl") && !images.contains("iptables"), "{images:?}");
    }
}
