//! The node image with real container engines and their clients. Each scenario is a function of `scenarios.sh`, and has its own engine, in
//! namespaces that end with it.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, ensure};

use crate::apt::{self, Suite};
use crate::at_end::AtEnd;
use crate::builder::{self, Profile};
use crate::cannot_run::CannotRun;
use crate::cluster::containerd::DEMO_IMAGE;
use crate::layout::Layout;
use crate::run::command;
use crate::ui::Step;
use crate::{clients, kernel, kubectl, package, prereq, proc, python};

/// Name and description of each scenario. The second stage runs the first one.
const SCENARIOS: &[(&str, &str)] = &[
    ("docker", "two nodes in Docker, also after a restart with other addresses"),
    ("refusals", "containers that cannot be nodes say why"),
    ("servers", "three servers in Docker, and a snapshot of them in a new container"),
    ("compose", "the Compose file, beside a second cluster"),
    ("podman", "two nodes in Podman"),
    (
        "kind",
        "kind with two nodes, a port mapping, labels, a loaded image and a restart of Docker; then with dual stack",
    ),
    ("older_kind", "the same with the kind of Debian 13"),
    ("k3s", "the flags and the manifests folder of k3s"),
    (
        "k3s_agent",
        "a server and an agent in place of k3s, with an Ingress; then new containers with their volumes",
    ),
    ("testcontainers", "the module k3s of Testcontainers for Python"),
    ("testcontainers_go", "the same for Go, with a manifest and a loaded image"),
    ("testcontainers_java", "the same for Java"),
];
/// Time limit of a scenario, in seconds.
const TIMEOUT: &str = "900";
const TESTCONTAINERS: &[&str] = &["testcontainers==4.15.0"];

/// The image, and the programs that run it.
pub(crate) struct Engines<'a> {
    layout: &'a Layout,
    image: PathBuf,
}

impl<'a> Engines<'a> {
    /// Writes the image with the programs of the last build.
    pub(crate) fn ensure(layout: &'a Layout, profile: Profile) -> Result<Self> {
        prereq::kernel_ready()
            .and_then(|()| prereq::ensure(&[prereq::RUN, prereq::TEST, prereq::OTHER_PLUGIN]))
            .and_then(|()| docker(layout))
            .map_err(CannotRun::because)?;
        Ok(Engines { layout, image: package::node_image(layout, profile)? })
    }

    /// Runs a scenario, and returns what it has printed.
    pub(crate) fn run(&self, scenario: &str) -> Result<String> {
        let Layout { root, target } = self.layout;
        let tools = self.layout.tools();
        match scenario {
            "podman" => podman(&tools.join("podman"))?,
            "compose" => _ = unpacked(self.layout, "sid", &["docker-compose"])?,
            "older_kind" => _ = unpacked(self.layout, "trixie", &["kind"])?,
            "testcontainers" => _ = python::with_packages(self.layout, "testcontainers", TESTCONTAINERS)?,
            "testcontainers_go" => _ = clients::go_program(self.layout, "k3s")?,
            "testcontainers_java" => _ = clients::java_program(self.layout)?,
            _ => {}
        }
        let (dir, cgroup) =
            (target.join("containers").join(scenario), format!("skep-containers-{}", std::process::id()));
        let _ = fs::remove_dir_all(&dir);
        fs::create_dir_all(dir.join("bin"))?;
        symlink(kubectl::recent(self.layout)?, dir.join("bin/kubectl"))?;
        let log = dir.with_extension("log");
        let mut run = command("timeout");
        run.args([
            "--signal=KILL",
            TIMEOUT,
            "unshare",
            "--net",
            "--mount",
            "--pid",
            "--mount-proc",
            "--kill-child",
            "bash",
        ]);
        run.arg(root.join("xtask/src/containers/scenarios.sh")).arg(scenario).current_dir(&dir);
        run.env("ROOT", root).env("TOOLS", tools).env("ARCHIVE", &self.image).env("BIN", self.layout.bin());
        run.env("DEMO", DEMO_IMAGE).env("CGROUP", &cgroup);
        let cgroups: Vec<PathBuf> = kernel::cgroup_roots().iter().map(|root| root.join(&cgroup)).collect();
        let _end = AtEnd::new(move || cgroups.iter().for_each(|dir| _ = kernel::remove_cgroup(dir)))?;
        let output =
            run.stdin(Stdio::null()).stderr(fs::File::create(&log)?).output().context("cannot run bash")?;
        fs::remove_dir_all(&dir)?;
        ensure!(
            output.status.success(),
            "{scenario} failed; {} ends with:\n{}",
            log.display(),
            proc::tail(&log, 25)
        );
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

/// Runs the first scenario or `all`; with `long`, with optimized programs.
///
/// # Errors
/// When one fails, or something cannot be built or downloaded.
pub fn test(layout: &Layout, all: bool, long: bool) -> Result<()> {
    let profile = if long { Profile::Release } else { Profile::Tests };
    builder::build(layout, profile)?;
    let engines = Engines::ensure(layout, profile)?;
    let mut failures = Vec::new();
    for (name, about) in &SCENARIOS[..if all { SCENARIOS.len() } else { 1 }] {
        let step = Step::begin(*about);
        match engines.run(name) {
            Ok(_) => step.done(""),
            Err(error) => failures.push(format!("{error:#}")),
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

/// The folder with Docker and kind.
pub(crate) fn docker(layout: &Layout) -> Result<PathBuf> {
    unpacked(layout, "sid", &["docker.io", "docker-cli", "kind"])
}

/// The folder with these packages of Go programs, which need only the C library. It is named after the first one.
pub(crate) fn unpacked(layout: &Layout, suite: &str, packages: &[&str]) -> Result<PathBuf> {
    let root = layout.tools().join(format!("{}-{suite}", packages[0]));
    apt::unpack_once(&root, suite, packages, |_, package| Ok(vec![package.to_owned()]))?;
    Ok(root)
}

fn podman(root: &Path) -> Result<()> {
    let with_libraries = |suite: &Suite, package: &str| suite.closure(package, &["lib"]);
    apt::unpack_once(root, "bookworm", &["podman", "conmon", "netavark", "aardvark-dns"], with_libraries)
}
