//! What the groups of the gate check.

use std::path::PathBuf;
use std::process::Command;
use std::sync::OnceLock;
use std::thread;

use anyhow::{Result, bail, ensure};
use serde_json::Value;

use super::long;
use super::nextest::{CLUSTERS, WITH_NODES, slots, with_bpf_pool};
use crate::cannot_run::CannotRun;
use crate::kernels::verifier::{self, Ledger};
use crate::layout::Layout;
use crate::repository::Fault;
use crate::run::{captured, cargo, command, passthrough, text};
use crate::tools::CARGO_DENY;
use crate::{builder, clients, conda, containers, helm, kernels, kubectl, machines, prereq, python, tidy};

/// What all groups need to know.
pub(super) struct Gate {
    pub(super) layout: Layout,
    /// Whether the long tests run, and all with larger samples.
    pub(super) long: bool,
    /// Whether the group `kernels` records the verifier's statistics.
    pub(super) record: bool,
    /// The folder with further programs for the groups `ecosystem` and `crio`.
    pub(super) against: Option<PathBuf>,
    /// The file in which tests record their skips.
    pub(super) skips: PathBuf,
    /// Set once `api` has prepared what `e2e` needs, too.
    pub(super) has_programs: OnceLock<()>,
}

impl Gate {
    pub(super) fn cargo(&self, words: &[&str]) -> Command {
        let mut cargo = cargo();
        cargo.current_dir(&self.layout.root).args(words).arg("--target-dir").arg(&self.layout.target);
        cargo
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

/// Builds everything. `xtask/lints.sh` makes the lints a part of each build.
pub(super) fn clippy(gate: &Gate) -> Result<()> {
    for variable in ["RUSTC_WORKSPACE_WRAPPER", "CARGO_BUILD_RUSTC_WORKSPACE_WRAPPER"] {
        ensure!(std::env::var_os(variable).is_none(), "{variable} turns the lints off: unset it");
    }
    let build = |flag| gate.cargo(&["build", "--workspace", "--all-targets", "--locked", flag]);
    let (workspace, programs) = thread::scope(|scope| {
        let programs = scope.spawn(|| lint_programs(gate));
        let workspace = passthrough(&mut build("--timings"));
        (workspace, programs.join().unwrap_or_else(|_| bail!("a thread panicked")))
    });
    workspace?;
    // Cargo repeats the warnings of crates that are compiled already.
    let warnings = warnings(&text(&mut build("--message-format=json"))?);
    ensure!(warnings.is_empty(), "warnings are not allowed:\n{warnings}");
    programs
}

/// The texts of the warnings among cargo's messages, each once.
fn warnings(messages: &str) -> String {
    let messages = messages.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let warnings = messages.filter(|line| line["message"]["level"] == "warning");
    let texts = warnings.map(|line| line["message"]["rendered"].as_str().unwrap_or("a warning").to_owned());
    std::collections::BTreeSet::from_iter(texts).into_iter().collect()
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

const UNIT: &str =
    "not package(skep-tests) and not package(skep-operator) and not (package(skep-dataplane) and kind(test))";
const BPF: &str = "package(skep-dataplane) and kind(test)";
/// The libraries whose large samples need optimization, other than the store.
const SAMPLED: &[&str] =
    &["skep-apiserver", "skep-controllers", "skep-pods", "skep-policy", "skep-scheduler"];
const OPTIMIZED: &str = "--cargo-profile=samples";

/// Runs the tests of several groups at once, so that no CPU waits for the last test of a group. With `--long`, each group comes alone.
pub(super) fn tests(gate: &Gate, filters: &[String]) -> Result<()> {
    let all = filters.join(") or (");
    let run = || match all.as_str() {
        _ if !gate.long => gate.nextest(&format!("(({all})) and not {}", long::filter()), &slots(2)),
        UNIT => large_samples(gate),
        // Clusters under the load of `--long` do not wait.
        WITH_NODES => gate.nextest(&all, &slots(0)),
        _ => gate.nextest(&format!("({all})"), &slots(1)),
    };
    match filters.iter().any(|filter| filter == BPF) {
        true => with_bpf_pool(gate, run).and_then(|()| compare_with_verifier(gate)),
        false => run(),
    }
}

fn large_samples(gate: &Gate) -> Result<()> {
    let sampled = format!("kind(lib) and package(/^({})$/)", SAMPLED.join("|"));
    let others = gate.nextest(&format!("{UNIT} and not package(skep-store) and not ({sampled})"), &slots(1));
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

pub(super) fn unit(gate: &Gate) -> Result<String> {
    // Some tests run programs such as `nft` in network namespaces of their own.
    prereq::ensure(&[prereq::RUN, prereq::TEST]).map_err(CannotRun::because)?;
    install_servers(&gate.layout).map_err(CannotRun::because)?;
    Ok(UNIT.to_owned())
}

/// Installs the servers that tests of single crates talk to.
pub(super) fn install_servers(layout: &Layout) -> Result<()> {
    // Without an S3 server and a registry, their tests say that they are skipped.
    let registry =
        crate::apt::unpack_with_libraries("docker-registry", &layout.tools().join("docker-registry"));
    for error in [registry.err(), conda::backup_programs(layout).err()].into_iter().flatten() {
        eprintln!("warning: {error:#}");
    }
    crate::routers::install(layout)?;
    crate::apt::unpack_with_libraries("nginx", &layout.tools().join("nginx"))
}

pub(super) fn bpf(gate: &Gate) -> Result<String> {
    prereq::kernel_ready().map_err(CannotRun::because)?;
    if gate.long {
        builder::build_ebpf(&gate.layout)?;
    } else {
        builder::provide_ebpf(&gate.layout)?;
    }
    Ok(BPF.to_owned())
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

pub(super) fn slow(gate: &Gate) -> Result<()> {
    prepare_clusters(gate)?;
    install_servers(&gate.layout).map_err(CannotRun::because)?;
    // With the emulated machine beside them, these tests keep the CPUs busy.
    with_bpf_pool(gate, || gate.nextest(&long::filter(), &slots(0)))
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

pub(super) fn api(gate: &Gate) -> Result<String> {
    prepare_clusters(gate)?;
    let _ = gate.has_programs.set(());
    Ok(format!("(package(skep-tests) or package(skep-operator)) and not ({WITH_NODES})"))
}

pub(super) fn e2e(gate: &Gate) -> Result<String> {
    if gate.has_programs.get().is_none() {
        prepare_clusters(gate)?;
    }
    Ok(WITH_NODES.to_owned())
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
    prereq::kernel_ready()
        .and_then(|()| prereq::disk_ready(&gate.layout.target, CLUSTERS))
        .and_then(|()| prereq::ensure(&[prereq::RUN, prereq::TEST]))
        .map_err(CannotRun::because)?;
    let kubectl = kubectl::recent(&gate.layout).map_err(CannotRun::because)?;
    eprintln!("kubectl: {}", kubectl.display());
    builder::build(&gate.layout, builder::Profile::Tests)?;
    python::with_client(&gate.layout).map_err(CannotRun::because)?;
    // Installed here, so that parallel tests do not race. The tests that need Helm report a failure.
    let _ = helm::both_versions(&gate.layout);
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn each_kind_of_target_is_linted_and_its_warnings_outlast_the_build() {
        let files = ["build.rs", "src/lib.rs", "src/main.rs", "tests/a.rs", "examples/a.rs"];
        for is_tested in [true, false] {
            let dir = tempfile::tempdir().unwrap();
            let manifest = format!(
                "[package]\nname = 'a'\nedition = '2024'\n[lib]\ntest = {is_tested}\nbench = false\n\
                 [[bin]]\nname = 'a'\ntest = {is_tested}\nbench = false\n[workspace]\n"
            );
            fs::write(dir.path().join("Cargo.toml"), manifest).unwrap();
            for file in files.map(|file| dir.path().join(file)) {
                fs::create_dir_all(file.parent().unwrap()).unwrap();
                fs::write(file, "#![allow(unused)]\npub fn main() { return; }\n").unwrap();
            }
            let mut build = cargo();
            build.current_dir(&dir).args([
                "build",
                "--all-targets",
                "--message-format=json",
                "--target-dir=out",
            ]);
            build.arg("--config").arg(Layout::find().root.join(".cargo/config.toml"));
            for _ in 0..2 {
                let found = warnings(&text(&mut build).unwrap());
                assert!(files.iter().all(|file| found.contains(file)), "{is_tested}: {found}");
            }
        }
    }
}
