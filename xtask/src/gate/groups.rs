//! What the groups of the gate check.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;

use anyhow::{Context, Result, bail, ensure};

use super::long;
use crate::at_end::AtEnd;
use crate::cannot_run::CannotRun;
use crate::kernels::verifier::{self, Ledger};
use crate::layout::Layout;
use crate::repository::Fault;
use crate::run::{captured, cargo, command, passthrough, which};
use crate::tools::{CARGO_DENY, NEXTEST};
use crate::{builder, containers, helm, kernel, kernels, kubectl, lints, machines, prereq, python, tidy};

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
}

impl Gate {
    fn cargo(&self, words: &[&str]) -> Command {
        let mut cargo = cargo();
        cargo.current_dir(&self.layout.root).args(words).arg("--target-dir").arg(&self.layout.target);
        cargo
    }

    /// Runs the tests that match a nextest filter, those of the second stage only with `--long`.
    fn tests(&self, filter: &str) -> Result<()> {
        match self.long {
            // Clusters under the load of `--long` do not wait.
            true if filter == WITH_NODES => self.nextest(filter, "--test-threads=num-cpus"),
            true => self.nextest(filter, &more_threads()),
            false => self.nextest(&format!("({filter}) and not {}", long::filter()), &more_threads()),
        }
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
        let mut tests = self.cargo(&[&["nextest", "run", "--locked", "--no-fail-fast"], build].concat());
        tests.args(["--profile", if self.long { "long" } else { "default" }, "-E", filter, flag]);
        if which("cargo-nextest").is_none() {
            let tools = self.layout.tools();
            NEXTEST.ensure(&tools, |install| {
                install.arg("--debug").env("CARGO_PROFILE_DEV_DEBUG", "0");
            })?;
            let path = env::var_os("PATH").unwrap_or_default();
            tests.env("PATH", env::join_paths(env::split_paths(&path).chain([tools.join("bin")]))?);
        }
        lints::add_if_kept(&mut tests, &self.layout)?;
        tests.env("SKEP_BPF_OBJECT", self.layout.bin().join("skep-ebpf.o"));
        tests.envs(variables.iter().cloned());
        tests.env("SKEP_BIN", self.layout.bin()).env("SKEP_TOOLS", self.layout.tools());
        tests.env("SKEP_BPF_POOL", bpf_pool(&self.layout));
        tests.envs(self.against.iter().map(|dir| (super::ecosystem::AGAINST, dir)));
        tests.env(skep_testing::skip::RECORD, &self.skips);
        if self.long {
            tests.env(skep_testing::run::LONG, "1");
        }
        let status = tests.stdin(Stdio::null()).status().context("cannot run cargo")?;
        ensure!(status.success(), "nextest ended with {status}; its summary above names the tests");
        Ok(())
    }
}

/// nextest's flag for one test more than there are CPUs, because many tests wait for timers or the disk.
fn more_threads() -> String {
    format!("--test-threads={}", thread::available_parallelism().map_or(1, usize::from) + 1)
}

/// A BPF file system in which tests of the eBPF programs leave them loaded for one another. Each checkout has its own, because the programs
/// differ.
fn bpf_pool(layout: &Layout) -> PathBuf {
    layout.target.join("bpf-pool")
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

pub(super) fn clippy(gate: &Gate) -> Result<()> {
    let mut build = gate.cargo(&["build", "--workspace", "--all-targets", "--locked", "--timings"]);
    lints::add(&mut build)?;
    let (workspace, programs) = thread::scope(|scope| {
        let programs = scope.spawn(|| lint_programs(gate));
        let workspace = passthrough(&mut build);
        (workspace, programs.join().unwrap_or_else(|_| bail!("a thread panicked")))
    });
    workspace?;
    lints::keep(&gate.layout)?;
    programs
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

/// Builds the documentation of all libraries into `target/doc` and runs its examples, which nextest does not. Compiles no library
/// again after the group `clippy`.
pub(super) fn doc(gate: &Gate) -> Result<()> {
    let mut doc = gate.cargo(&["test", "--doc", "--workspace", "--locked", "--no-fail-fast"]);
    lints::add_if_kept(&mut doc, &gate.layout)?;
    doc.env("RUSTDOC", gate.layout.root.join("xtask/src/gate/rustdoc.sh"));
    passthrough(doc.env("SKEP_DOC_DIR", gate.layout.target.join("doc")))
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
    let program = CARGO_DENY.ensure(&gate.layout.tools(), |_| {})?;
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

/// With `--long`, these tests send requests of the largest size. Without optimization, some of them reach nextest's time limit.
const GROWTH: &str = "package(skep-apiserver) and test(/^tests::budget::growth::/)";

pub(super) fn unit(gate: &Gate) -> Result<()> {
    // Some tests run programs such as `nft` in network namespaces of their own.
    prereq::ensure(&[prereq::RUN, prereq::TEST]).map_err(CannotRun::because)?;
    super::routers::install(&gate.layout).map_err(CannotRun::because)?;
    install_storage_servers(&gate.layout);
    // The gateway is compared with it.
    crate::apt::unpack_with_libraries("nginx", &gate.layout.tools().join("nginx"))
        .map_err(CannotRun::because)?;
    let filter = "not package(skep-tests) and not package(skep-operator) and not (package(skep-dataplane) and kind(test))";
    if !gate.long {
        return gate.tests(filter);
    }
    let others = gate.tests(&format!("{filter} and not ({GROWTH})"));
    let optimized = ["--package=skep-apiserver", "--lib", "--config=profile.dev.opt-level=1"];
    others.and(gate.nextest_of(&optimized, GROWTH, "--test-threads=num-cpus", &[]))
}

/// Installs an S3 server and a registry. Without them, their tests say that they are skipped.
fn install_storage_servers(layout: &Layout) {
    let registry =
        crate::apt::unpack_with_libraries("docker-registry", &layout.tools().join("docker-registry"));
    for error in [registry.err(), crate::conda::backup_programs(layout).err()].into_iter().flatten() {
        eprintln!("warning: {error:#}");
    }
}

pub(super) fn bpf(gate: &Gate) -> Result<()> {
    prereq::kernel_ready().map_err(CannotRun::because)?;
    if gate.long {
        builder::build_ebpf(&gate.layout)?;
    } else {
        builder::provide_ebpf(&gate.layout)?;
    }
    with_bpf_pool(gate, || gate.tests("package(skep-dataplane) and kind(test)"))?;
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

/// Runs tests while the [pool](bpf_pool) is mounted.
fn with_bpf_pool(gate: &Gate, tests: impl FnOnce() -> Result<()>) -> Result<()> {
    let mounted = kernel::ensure_mounted("bpf", Path::new("/sys/fs/bpf"))?;
    let pool = bpf_pool(&gate.layout);
    fs::create_dir_all(&pool).with_context(|| format!("{}", pool.display()))?;
    // A killed gate may have left its mount.
    kernel::unmount_below(&pool);
    kernel::ensure_mounted("bpf", &pool)?;
    // Unmounting unloads the programs that are pinned only there.
    let unmount = AtEnd::new(move || kernel::unmount_below(&pool))?;
    let result = tests();
    drop(unmount);
    if mounted {
        let _ = nix::mount::umount("/sys/fs/bpf");
    }
    result
}

pub(super) fn slow(gate: &Gate) -> Result<()> {
    prepare_clusters(gate)?;
    super::routers::install(&gate.layout).map_err(CannotRun::because)?;
    install_storage_servers(&gate.layout);
    with_bpf_pool(gate, || gate.nextest(&long::filter(), "--test-threads=num-cpus"))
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
    gate.nextest_with(
        "package(skep-server) and test(/^servers::upgrade::/)",
        "--run-ignored=only",
        &server,
    )
}

pub(super) fn arm(gate: &Gate) -> Result<()> {
    machines::test_arm(&gate.layout, gate.long)
}

/// The nextest filter for tests that start nodes, which change the machine. The configuration of nextest has the same one, and says which of
/// them run at the same time.
const WITH_NODES: &str = "(package(skep-tests) or package(skep-operator)) and kind(test) and not binary(operator) \
    and not test(/^(bad_input|clients|controllers|paging|policies|storage|traffic)::/)";
/// How many clusters these tests run at a time, if there are enough CPUs.
const CLUSTERS: u64 = 3;

pub(super) fn api(gate: &Gate) -> Result<()> {
    prepare_clusters(gate)?;
    gate.tests(&format!("(package(skep-tests) or package(skep-operator)) and not ({WITH_NODES})"))
}

pub(super) fn e2e(gate: &Gate) -> Result<()> {
    prepare_clusters(gate)?;
    gate.tests(WITH_NODES)
}

pub(super) fn ecosystem(gate: &Gate) -> Result<()> {
    super::ecosystem::Programs::ensure(&gate.layout).map_err(CannotRun::because)?;
    prepare_clusters(gate)?;
    gate.nextest("package(skep-tests) and test(/^ecosystem::/)", "--run-ignored=only")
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
    use serde_json::Value;

    use super::*;
    use crate::run::text;

    /// Beginnings of the names of tests that compare the machine before and after a cluster.
    const ALONE: &str = "containerd|down|dual_stack|networks|nodes|rotation|servers";
    /// Those of tests whose nodes are in network namespaces. The tests of the operator have such nodes, too.
    const IN_NAMESPACES: &str = "beside_kubelet|bgp|calls|cloud|csi|gateway|helm|isolation|kubectl|matrix|network_policy::policies|pools|pressure\
        |server_kill|services::load|services::rolling|soak|static_pods|trace|tutorial|volumes";

    #[test]
    fn nextest_runs_only_clusters_together_that_do_not_disturb_each_other() {
        let text = fs::read_to_string(Layout::find().root.join(".config/nextest.toml")).unwrap();
        let configuration: toml::Table = toml::from_str(&text).unwrap();
        assert_eq!(configuration["test-groups"]["machine"]["max-threads"].as_integer(), Some(1));
        let groups = configuration["test-groups"].as_table().unwrap().values();
        let clusters: i64 = groups.map(|group| group["max-threads"].as_integer().unwrap()).sum();
        assert_eq!(u64::try_from(clusters), Ok(CLUSTERS));
        // They apply to all profiles, and of each setting the first one.
        let overrides = configuration["profile"]["default"]["overrides"].as_array().unwrap();
        let with = |setting: &str| -> Vec<(&str, &str)> {
            let values = overrides.iter().filter_map(|one| Some((one.get(setting)?.as_str()?, one)));
            values.map(|(value, one)| (value, one["filter"].as_str().unwrap())).collect()
        };
        let alone = format!("package(skep-tests) and kind(test) and test(/^({ALONE})::/)");
        assert!(with("threads-required").contains(&("num-test-threads", alone.as_str())));
        let in_namespaces = format!(
            "kind(test) and (package(skep-operator) and not binary(operator) or package(skep-tests) and test(/^({IN_NAMESPACES})/))"
        );
        assert_eq!(with("test-group"), [("namespaces", in_namespaces.as_str()), ("machine", WITH_NODES)]);
    }

    /// The names of the tests below a folder, each with its source and that of the functions after it.
    fn tests_in(folder: &Path, module: &str) -> Vec<(String, String)> {
        let mut found = Vec::new();
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            let module = format!("{module}{}::", path.file_stem().unwrap().to_string_lossy());
            if path.is_dir() {
                found.extend(tests_in(&path, &module));
                continue;
            }
            let text = fs::read_to_string(&path).unwrap();
            let tests = text.split("#[test]\nfn ").skip(1);
            let name = |test: &str| format!("{module}{}", test.split('(').next().unwrap());
            found.extend(tests.map(|test| (name(test), test.to_owned())));
        }
        found
    }

    #[test]
    fn lists_of_tests_with_nodes_fit_what_they_start() {
        let folder = Layout::find().root.join("tests");
        let is_on = |list: &str, name: &str| list.split('|').any(|begin| name.starts_with(begin));
        let machine_is_node = |source: &str| {
            source.contains("TestCluster::start(") || source.contains("TestCluster::start_with")
        };
        let tests = tests_in(&folder.join("tests"), "");
        assert!(tests.len() > 40, "{}", tests.len());
        for (name, source) in tests {
            assert!(
                !machine_is_node(&source) || !is_on(IN_NAMESPACES, &name),
                "{name} is not in a namespace"
            );
            assert!(
                !source.contains("Snapshot::take") || is_on(ALONE, &name),
                "{name} would find other clusters"
            );
        }
        for (name, source) in tests_in(&folder.join("operator/tests"), "") {
            assert!(!machine_is_node(&source), "{name} is not in a namespace");
        }
    }

    /// `test = false` in a manifest saves the compilation of a test program, and would silence its tests.
    #[test]
    fn targets_that_are_not_compiled_as_tests_have_none() {
        let mut metadata = cargo();
        metadata.current_dir(Layout::find().root).args(["metadata", "--no-deps", "--format-version", "1"]);
        let metadata: Value = serde_json::from_str(&text(&mut metadata).unwrap()).unwrap();
        let packages = metadata["packages"].as_array().unwrap();
        let targets = packages.iter().flat_map(|package| package["targets"].as_array().unwrap());
        let mut checked = 0;
        let is_program = |target: &&Value| matches!(target["kind"][0].as_str(), Some("bin" | "lib"));
        for target in targets.filter(is_program).filter(|target| target["test"] == false) {
            let main = Path::new(target["src_path"].as_str().unwrap());
            let source = fs::read_to_string(main).unwrap();
            let modules = source.lines().filter_map(|line| {
                let name = line.trim_start_matches("pub ").strip_prefix("mod ")?.strip_suffix(';')?;
                Some(main.with_file_name(format!("{name}.rs")))
            });
            for file in modules.chain([main.to_owned()]) {
                let has_tests = match fs::read_to_string(&file) {
                    Ok(source) => source.contains("#[test]"),
                    Err(_) => fs::read_dir(file.with_extension(""))
                        .unwrap()
                        .any(|child| fs::read_to_string(child.unwrap().path()).unwrap().contains("#[test]")),
                };
                assert!(!has_tests, "{}", file.display());
                checked += 1;
            }
        }
        assert!(checked > 20, "{checked}");
    }
}
