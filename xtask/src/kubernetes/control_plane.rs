//! Kubernetes' control plane on the loopback address, for nodes that are simulated.

use std::path::Path;

use anyhow::{Result, ensure};

use super::apiserver::KubeApiserver;
use super::{READY_TIMEOUT, has_default_account};
use crate::api::Api;
use crate::proc::{self, until};
use crate::run::command;

/// The programs of [`start`].
pub(crate) const PROGRAMS: &[&str] = &["etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler"];

/// Starts the programs with their files in `dir`. Nodes are authorized as in kubeadm's clusters and get their ranges from `pods`.
/// Controllers and scheduler have no limit on the rate of their requests.
pub(crate) fn start(programs: &Path, dir: &Path, pods: &str) -> Result<KubeApiserver> {
    let flags = ["--authorization-mode=Node,RBAC", "--enable-admission-plugins=NodeRestriction"];
    let server = KubeApiserver::local(programs, dir, &flags.map(str::to_owned))?;
    let api = Api::open(&server.kubeconfig)?;
    let has = |path: &str| until(READY_TIMEOUT, || api.get(path).is_ok_and(|found| found.status == 200));
    let limit = READY_TIMEOUT.as_secs();
    ensure!(has("/readyz"), "kube-apiserver was not ready within {limit} s: {}", server.hint());
    let component = |name: &str| {
        let mut program = command(programs.join(name));
        program.arg("--kubeconfig").arg(&server.kubeconfig).args(["--leader-elect=false", "--secure-port=0"]);
        program.args(["--kube-api-qps=100000", "--kube-api-burst=100000"]);
        program
    };
    let mut manager = component("kube-controller-manager");
    manager
        .args(server.signing_flags())
        .args(["--allocate-node-cidrs=true", &format!("--cluster-cidr={pods}")]);
    // There are none. By default, the directory is created in `/usr`.
    manager.arg(format!("--flex-volume-plugin-dir={}", dir.join("volume-plugins").display()));
    let log = dir.join("kube-controller-manager.log");
    server.spawn(&manager, &log)?;
    server.spawn(&component("kube-scheduler"), &dir.join("kube-scheduler.log"))?;
    ensure!(
        until(READY_TIMEOUT, || has_default_account(&api)),
        "kube-controller-manager created no ServiceAccount within {limit} s: {}",
        proc::last_message(&log)
    );
    Ok(server)
}
