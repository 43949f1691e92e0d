//! A cluster of Kubernetes' own programs is moved to Skep, on the same machine.

use anyhow::{Context, Result, ensure};
use xtask::gate::databases::POSTGRESQL;
use xtask::gate::ecosystem::{AGAINST, Programs};
use xtask::layout::Layout;
use xtask::run::{command, passthrough};

use super::given_folder;

/// The programs of the old cluster.
const KUBERNETES: [&str; 5] =
    ["etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubelet"];

#[test]
#[ignore = "run by `cargo xtask test ecosystem`"]
fn an_imported_cluster_keeps_its_revisions_rows_and_releases() -> Result<()> {
    let needs = "Kubernetes' programs in bin/ of the folder of `cargo xtask test ecosystem --against DIR`";
    let Some(against) = given_folder(AGAINST, needs) else { return Ok(()) };
    let missing =
        Vec::from_iter(KUBERNETES.into_iter().filter(|name| !against.join("bin").join(name).exists()));
    ensure!(missing.is_empty(), "{}/bin lacks {}: copy them there", against.display(), missing.join(", "));
    let layout = Layout::find();
    let dir = tempfile::tempdir_in(&layout.target)?;
    let image = dir.path().join("database.tar");
    let programs = [xtask::helm::program(&layout)?, xtask::kubectl::recent(&layout)?];
    let folders = programs.iter().filter_map(|program| Some(program.parent()?.to_owned()));
    let folders = folders.chain([against.join("bin"), Programs::ensure(&layout)?.bin]);
    let tests = std::env::current_exe()?;
    let mut script = command("bash");
    script
        .arg(layout.root.join("tests/ecosystem/migration.sh"))
        .arg(tests.ancestors().nth(2).context("no folder")?);
    script.env("IMAGE", POSTGRESQL.archive(&layout, &image)?).env("ARCHIVE", image);
    script
        .env("PROGRAMS", std::env::join_paths(folders)?)
        .env("SHARED", std::env::join_paths([&layout.target, &against])?);
    passthrough(&mut script)
}
