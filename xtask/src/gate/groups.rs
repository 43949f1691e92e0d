//! What the groups of the gate check.

use std::path::PathBuf;
use std::process::Command;
use std::thread;

use anyhow::{Result, bail};

use super::classes::{OF_CRATES, Tests, first_stage};
use crate::cannot_run::CannotRun;
use crate::kernels::verifier::{self, Ledger};
use crate::layout::Layout;
use crate::nextest::needs::Need;
use crate::nextest::{self, Nextest, slots, with_bpf_pool};
use crate::repository::Fault;
use crate::run::{captured, cargo, command, passthrough};
use crate::tools::CARGO_DENY;
use crate::workspace::Workspace;
use crate::{builder, clients, conda, containers, kernels, lints, machines, python, tidy};

/// What all groups need to know.
pub(super) struct Gate {
    pub(super) layout: Layout,
    /// Whether the long tests run, and all with larger samples.
    pub(super) long: bool,
    /// Whether the group `kernels` records the verifier's statistics.
    pub(super) record: bool,
    /// The folder with further programs for the groups `ecosystem` and `crio`.
    pub(super) against: Option<PathBuf>,
    pub(super) runs: Nextest,
}

impl Gate {
    pub(super) fn cargo(&self, words: &[&str]) -> Command {
        let mut cargo = cargo();
        cargo.current_dir(&self.layout.root).args(words).arg("--target-dir").arg(&self.layout.target);
        cargo
    }

    /// Runs nextest with a filter and a flag, on the build of the whole workspace.
    fn nextest(&self, filter: &str, flag: &str) -> Result<()> {
        self.nextest_with(filter, flag, &[])
    }

    /// The same with more variables in the environment.
    pub(super) fn nextest_with(&self, filter: &str, flag: &str, variables: &[(&str, String)]) -> Result<()> {
        self.nextest_of(&["--workspace"], filter, flag, variables)
    }

    /// The same with the flags of cargo that select the build.
    fn nextest_of(
        &self,
        build: &[&str],
        filter: &str,
        flag: &str,
        variables: &[(&str, String)],
    ) -> Result<()> {
        let mut tests = self.runs.command(self.long)?;
        tests.args(build).args(["-E", filter, flag]).envs(variables.iter().cloned());
        nextest::run(tests.envs(self.against.iter().map(|dir| (super::ecosystem::AGAINST, dir))))
    }
}

/// Manifest of the eBPF programs, which are a separate workspace.
const PROGRAMS: &str = "ebpf/programs/Cargo.toml";

pub(super) fn fmt(gate: &Gate) -> Result<()> {
    passthrough(cargo().current_dir(&gate.layout.root).args(["fmt", "--all", "--check"]))?;
    for manifest in [PROGRAMS, crate::fuzz::DRIVER] {
        let arguments = ["fmt", "--manifest-path", manifest, "--check"];
        passthrough(cargo().current_dir(&gate.layout.root).args(arguments))?;
    }
    Ok(())
}

/// Builds the tests of the first stage, and with `--long` everything.
pub(super) fn clippy(gate: &Gate) -> Result<()> {
    if gate.long {
        return clippy_all(gate);
    }
    let programs = first_stage(&Workspace::read(&gate.layout)?);
    lint(gate, &Vec::from_iter(["test", "--no-run"].into_iter().chain(programs.iter().map(String::as_str))))
}

pub(super) fn clippy_all(gate: &Gate) -> Result<()> {
    thread::scope(|scope| {
        let programs = scope.spawn(|| lint_programs(gate));
        let workspace = lint(gate, &["build", "--workspace", "--all-targets"]);
        workspace.and(programs.join().unwrap_or_else(|_| bail!("a thread panicked")))
    })
}

fn lint(gate: &Gate, build: &[&str]) -> Result<()> {
    lints::build(gate.cargo(build).args(["--locked", "--timings"]))?;
    lints::deny_warnings(gate.cargo(build).arg("--locked"))
}

/// Checks the eBPF programs for this machine's target: for BPF, `core` would have to be built from source.
fn lint_programs(gate: &Gate) -> Result<()> {
    let mut programs = cargo();
    programs.current_dir(&gate.layout.root).args(["clippy", "--release", "--manifest-path", PROGRAMS]);
    programs.arg("--target-dir").arg(gate.layout.target.join("ebpf-clippy"));
    // As in the build: they use a function that is not stable.
    programs.env("RUSTC_BOOTSTRAP", "1");
    passthrough(programs.args(["--", "-D", "warnings"]))
}

pub(super) fn ruff(gate: &Gate) -> Result<()> {
    let python = python::with_client(&gate.layout).map_err(CannotRun::because)?;
    passthrough(command(python).current_dir(&gate.layout.root).args([
        "-m",
        "ruff",
        "check",
        "--no-cache",
        "tests",
    ]))
}

pub(super) fn scripts(gate: &Gate) -> Result<()> {
    super::scripts::check(&gate.layout)
}

pub(super) fn client_lints(gate: &Gate) -> Result<()> {
    clients::lint(&gate.layout, gate.long)
}

/// Checks the documentation of all libraries and runs its examples, which nextest does not. Compiles no library
/// again after the group `clippy`.
pub(super) fn doc(gate: &Gate) -> Result<()> {
    let mut doc = gate.cargo(&["test", "--doc", "--workspace", "--locked", "--no-fail-fast"]);
    passthrough(doc.env("RUSTDOC", gate.layout.root.join("xtask/src/gate/rustdoc.sh")))
}

pub(super) fn rules(gate: &Gate) -> Result<()> {
    no_faults(&tidy::check(&gate.layout, &super::staged())?)
}

fn no_faults(faults: &[Fault]) -> Result<()> {
    for fault in faults {
        eprintln!("{}: {}", fault.at, fault.what);
    }
    if !faults.is_empty() {
        bail!("{} violations of the rules (see above)", faults.len());
    }
    Ok(())
}

pub(super) fn deny(gate: &Gate) -> Result<()> {
    no_faults(&tidy::licences::check(&gate.layout)?)?;
    if !gate.long {
        return Ok(());
    }
    let program = conda::tool(&gate.layout, &CARGO_DENY)?;
    // cargo-deny reads the dependencies for all platforms; a build downloads only those for this one.
    captured(cargo().current_dir(&gate.layout.root).args(["fetch", "--locked"]))?;
    let mut deny = command(program);
    deny.current_dir(&gate.layout.root);
    passthrough(deny.args(["--offline", "check", "licenses", "bans", "sources"]))
}

pub(super) fn known_vulnerabilities(gate: &Gate) -> Result<()> {
    no_vulnerabilities(&gate.layout)
}

pub(crate) fn no_vulnerabilities(layout: &Layout) -> Result<()> {
    no_faults(&super::advisories::check(layout)?)
}

/// The libraries whose large samples need optimization, other than the store.
const SAMPLED: &[&str] = &[
    "skep-apiserver",
    "skep-controllers",
    "skep-pods-lifecycle",
    "skep-pods-volumes",
    "skep-policy",
    "skep-scheduler",
];
const OPTIMIZED: &str = "--cargo-profile=samples";

/// Runs the tests of several groups at once, so that no CPU waits for the last test of a group. With `--long`, each group comes alone.
pub(super) fn tests(gate: &Gate, sets: &[Tests]) -> Result<()> {
    let run = || match sets {
        [Tests::Unit] if gate.long => large_samples(gate),
        // Clusters under the load of `--long` do not wait.
        [set] if gate.long => gate.nextest(&set.family(), &slots(usize::from(*set != Tests::E2e))),
        _ => {
            let build = match sets.iter().all(|set| set.is_first()) {
                true => first_stage(&Workspace::read(&gate.layout)?),
                false => vec!["--workspace".to_owned()],
            };
            let build = Vec::from_iter(build.iter().map(String::as_str));
            let filters = Vec::from_iter(sets.iter().map(|set| format!("({})", set.filter())));
            gate.nextest_of(&build, &filters.join(" or "), &slots(2), &[])
        }
    };
    let has = |set| sets.contains(&set);
    if has(Tests::Bpf) || has(Tests::Slow) { with_bpf_pool(&gate.layout, run) } else { run() }?;
    if has(Tests::Bpf) { compare_with_verifier(gate) } else { Ok(()) }
}

/// What a set of tests needs.
pub(super) fn needs(set: Tests) -> &'static [Need] {
    match set {
        Tests::Unit | Tests::Integration => &[Need::Servers],
        Tests::Bpf => &[Need::Ebpf],
        Tests::Smoke | Tests::Alone => &[Need::Programs],
        Tests::Api | Tests::E2e => &[Need::Programs, Need::Clients],
        Tests::Slow => &[Need::Servers, Need::Programs, Need::Clients],
    }
}

pub(super) fn provide(gate: &Gate, need: Need) -> Result<()> {
    need.provide(&gate.layout)?;
    if gate.long && need == Need::Ebpf { builder::build_ebpf(&gate.layout) } else { Ok(()) }
}

fn large_samples(gate: &Gate) -> Result<()> {
    let sampled = format!("kind(lib) and package(/^({})$/)", SAMPLED.join("|"));
    let others =
        gate.nextest(&format!("{OF_CRATES} and not package(skep-store) and not ({sampled})"), &slots(1));
    let packages = SAMPLED.iter().flat_map(|name| ["--package", name]);
    others.and(gate.nextest_of(
        &Vec::from_iter(packages.chain(["--lib", OPTIMIZED])),
        &sampled,
        &slots(0),
        &[],
    ))
}

pub(super) fn store(gate: &Gate) -> Result<()> {
    gate.nextest_of(&["--package=skep-store", OPTIMIZED], "all()", &slots(1), &[])
}

pub(super) fn sequences(gate: &Gate) -> Result<()> {
    conda::backup_programs(&gate.layout).map_err(CannotRun::because)?;
    let count = [("SKEP_SEQUENCES", "200".to_owned())];
    gate.nextest_with("package(=skep) and test(/^sequences::/)", "--no-capture", &count)
}

/// One test at a time, so that the fill levels are printed, and the neighbours leave CPU time. The test of large policies is a neighbour
/// itself, and needs the room that the others would take.
pub(super) fn busy(gate: &Gate) -> Result<()> {
    prepare_clusters(gate)?;
    let tests = "package(skep-tests) and kind(test) and test(/^(services|matrix|dual_stack|network_policy|host::dns)::/) \
                 and not test(/^network_policy::large::/)";
    gate.nextest_with(tests, "--no-capture", &[(crate::busy::VARIABLE, "1".to_owned())])
}

fn compare_with_verifier(gate: &Gate) -> Result<()> {
    let (release, counts) = verifier::running(&gate.layout)?;
    let ledger = Ledger::read(&gate.layout)?;
    match ledger.of(&release) {
        Some((known, _)) => {
            eprintln!("comparing the verifier's statistics on {release} with those recorded for {known}")
        }
        None => eprintln!("no verifier statistics are recorded for {release}: comparing only bytes of code"),
    }
    verifier::ensure_no_faults(&ledger.faults(&release, &counts))
}

pub(super) fn docker(gate: &Gate) -> Result<()> {
    containers::test(&gate.layout, false, gate.long)
}

pub(super) fn all_containers(gate: &Gate) -> Result<()> {
    containers::test(&gate.layout, true, gate.long)
}

pub(super) fn docker_host(gate: &Gate) -> Result<()> {
    machines::docker::test(&gate.layout, gate.long)
}

pub(super) fn systemd(gate: &Gate) -> Result<()> {
    machines::test_systemd(&gate.layout)
}

pub(super) fn other_kernels(gate: &Gate) -> Result<()> {
    kernels::test(&gate.layout, gate.record)
}

pub(super) fn whole_machines(gate: &Gate) -> Result<()> {
    machines::test(&gate.layout)
}

pub(super) fn debian(gate: &Gate) -> Result<()> {
    machines::test_releases(&gate.layout, gate.long)
}

pub(super) fn three_servers(gate: &Gate) -> Result<()> {
    machines::test_three_servers(&gate.layout, gate.long)
}

pub(super) fn crowded(gate: &Gate) -> Result<()> {
    machines::test_crowded(&gate.layout, gate.long)
}

pub(super) fn encryption(gate: &Gate) -> Result<()> {
    machines::test_encryption(&gate.layout, gate.long)
}

pub(super) fn power(gate: &Gate) -> Result<()> {
    machines::test_power(&gate.layout, gate.long)
}

pub(super) fn volumes(gate: &Gate) -> Result<()> {
    let database = |file: &std::path::Path| super::databases::POSTGRESQL.archive(&gate.layout, file);
    machines::test_volumes(&gate.layout, gate.long, &database)
}

pub(super) fn restore(gate: &Gate) -> Result<()> {
    machines::test_restore(&gate.layout, gate.long)
}

pub(super) fn small(gate: &Gate) -> Result<()> {
    machines::test_small(&gate.layout)
}

pub(super) fn runtimes(gate: &Gate) -> Result<()> {
    machines::test_runtimes(&gate.layout, gate.long)
}

pub(super) fn crio(gate: &Gate) -> Result<()> {
    let advice = "give --against DIR, with CRI-O's programs crio and pinns in DIR/bin";
    let against = gate.against.as_ref().ok_or_else(|| CannotRun(advice.to_owned()))?;
    machines::test_crio(&gate.layout, gate.long, &against.join("bin"))
}

pub(super) fn upgrade(gate: &Gate) -> Result<()> {
    machines::test_upgrade(&gate.layout, gate.long)
}

pub(super) fn server_upgrade(gate: &Gate) -> Result<()> {
    let server = crate::released::servers(&gate.layout)?;
    gate.nextest_with("package(skep-server) and test(/^servers::upgrade::/)", "--run-ignored=only", &server)
}

pub(super) fn arm(gate: &Gate) -> Result<()> {
    machines::test_arm(&gate.layout, gate.long)
}

pub(super) fn ecosystem(gate: &Gate) -> Result<()> {
    super::ecosystem::Programs::ensure(&gate.layout).map_err(CannotRun::because)?;
    prepare_clusters(gate)?;
    // This also compiles client-go, which would take longer than a test may.
    let lints = clients::lint(&gate.layout, true);
    gate.nextest("package(skep-tests) and test(/^ecosystem::/)", "--run-ignored=only").and(lints)
}

/// Builds and installs what tests need that start clusters and use clients of Kubernetes.
pub(super) fn prepare_clusters(gate: &Gate) -> Result<()> {
    needs(Tests::E2e).iter().try_for_each(|need| provide(gate, *need))
}
