//! The steps of a release in their order.

use super::artifacts;
use super::steps::Action::{self, Call, Shell};
use super::steps::Kind::{Blocking, Build, Figures, Local, Periodic};
use super::steps::Lane::{Large, Small};
use super::steps::{Step, step};

/// The step that builds the programs.
pub(super) const PACKAGES: &str = "packages";

/// A blocking check of what the step [`PACKAGES`] has built.
const fn of_build(name: &'static str, about: &'static str, action: Action) -> Step {
    step(Blocking, name, about, action).after(&[PACKAGES])
}

/// Groups of the gate. With `CI=false`, its summary distinguishes tests that cannot run from those that fail.
macro_rules! long {
    ($groups:literal) => {
        Shell(concat!("CI=false xtask test --long ", $groups))
    };
}

macro_rules! suite {
    ($flags:literal) => {
        Shell(concat!(r#"xtask conformance --suite "$suite" --timeout 240 "#, $flags))
    };
}

/// A benchmark on two CPUs, for which its floors are recorded.
macro_rules! measure {
    ($bench:literal) => {
        Shell(concat!("taskset -c 0,1 xtask bench ", $bench, " --release"))
    };
}

/// A benchmark in a new cluster of optimized programs. `$up` are further flags for that cluster.
macro_rules! in_cluster {
    ($up:literal, $bench:literal) => {
        Shell(concat!(
            r#"xtask build && taskset -c 0,1 xtask up --no-build --no-demo --dir "$target/bench-cluster""#,
            $up,
            " && taskset -c 0,1 xtask bench ",
            $bench,
            r#" --release --dir "$target/bench-cluster";
            status=$?; xtask down --dir "$target/bench-cluster" && exit $status"#
        ))
    };
}

#[rustfmt::skip]
pub(super) const STEPS: &[Step] = &[
    step(Local, "advisories", "vulnerabilities of dependencies", Call(artifacts::advisories)),
    step(Build, "manual", "the manual, as an archive", Call(artifacts::manual)),
    step(Build, "chart", "the Helm chart", Call(artifacts::chart)),
    step(Build, PACKAGES, "packages and images", Call(artifacts::packages)),
    step(Build, "sign", "signatures and install script", Call(artifacts::sign)).with(&["sign"]).after(&["manual", "chart", PACKAGES]),
    step(Local, "install-script", "the script installs the packages", Call(artifacts::try_install_script)).after(&["sign"]),

    step(Blocking, "cargo-install-one", "`cargo install` of one crate", Call(artifacts::install_one_crate)),
    step(Blocking, "server-upgrade", "servers are upgraded under load", Shell("CI=false xtask test server-upgrade")),
    of_build("containers", "the node image in containers", long!("containers")),

    of_build("conformance", "Kubernetes' conformance tests", suite!("--procs 10")).with(&["suite"]),
    of_build("conformance-gateway", "the tests of Gateway API",
        Shell(r#"xtask conformance --suite "$gateway_suite" --timeout 240 --group gateway"#)).with(&["gateway-suite"]),
    of_build("conformance-policy", "network policies, without SCTP", suite!("--group network-policy --skip SCTPConnectivity"))
        .with(&["suite"]),
    of_build("conformance-network", "the chart as the pods' network",
        suite!(r#"--against "$kubernetes" --role network --sig network"#)).with(&["suite", "kubernetes"]),
    of_build("conformance-services", "the chart instead of kube-proxy",
        suite!(r#"--against "$kubernetes" --role services --sig network"#)).with(&["suite", "kubernetes"]),

    of_build("debian", "the package on Debian's releases", long!("debian")).in_lane(Large),
    of_build("arm", "the package on ARM64", long!("arm")).in_lane(Large),
    of_build("three-servers", "three machines form a cluster", long!("three-servers")).in_lane(Large),
    of_build("small", "a machine with 384 MiB", long!("small")).in_lane(Small),
    of_build("upgrade", "an upgrade from the last release", long!("upgrade")).in_lane(Small),
    of_build("restore", "a machine is rebuilt from S3", long!("restore")).in_lane(Small),
    of_build("power-short", "a loss of power for each clock",
        Shell("SKEP_EACH_CLOCK_ONCE=1 CI=false xtask test --long power")).in_lane(Small),

    of_build("bench-start", "start times", measure!(r#"start --against "$kubernetes""#)).with(&["kubernetes"]),
    of_build("bench-failover", "failover of addresses", measure!("failover --rounds 12")),
    of_build("bench-egress", "egress addresses", measure!("egress")),
    of_build("bench-agent", "an agent among 10,000 Services", measure!("dataplane --only agent")),
    of_build("bench-policies", "the delay of network policies", measure!("dataplane --only policies")),

    step(Periodic, "lints", "format, rules, licences, lints", long!("fmt tidy deny clippy ruff scripts doc")),
    step(Periodic, "unit", "single crates, large samples", long!("unit")),
    step(Periodic, "store", "the store, large samples", long!("store")),
    step(Periodic, "bpf", "eBPF programs, large samples", long!("bpf")),
    step(Periodic, "kernels", "eBPF programs on other kernels", long!("kernels")),
    step(Periodic, "api", "API servers with all clients", long!("api")),
    step(Periodic, "e2e", "clusters, large samples", long!("e2e")),
    step(Periodic, "ecosystem", "third-party programs", long!(r#"ecosystem --against "$against""#)).with(&["against"]),
    step(Periodic, "soak", "faults under load for 30 minutes", Shell("xtask soak")),
    step(Periodic, "sequences", "200 sequences of operating steps", long!("sequences")),
    step(Periodic, "busy", "clusters with full maps", long!("busy")),
    step(Periodic, "cargo-install", "`cargo install` of all crates", Call(artifacts::install_all_crates)),

    step(Periodic, "power", "ten losses of power", long!("power")),
    step(Periodic, "volumes", "local volumes on each file system", long!("volumes")),
    step(Periodic, "crowded", "firewalld, Docker, WireGuard, NFS", long!("crowded")),
    step(Periodic, "runtimes", "crun, a machine's own containerd", long!("runtimes")),
    step(Periodic, "docker-host", "the node image on cgroup v2", long!("docker-host")),
    step(Periodic, "systemd", "tests of cgroups on cgroup v2", long!("systemd")),
    step(Periodic, "encryption", "WireGuard between two machines", long!("encryption")),
    step(Periodic, "crio", "the package with CRI-O", long!(r#"crio --against "$against""#)).with(&["against"]),

    step(Periodic, "conformance-node", "Kubernetes' tests of nodes", suite!("--group node --procs 12 --skip PrivilegedPod"))
        .with(&["suite"]),
    step(Periodic, "conformance-dummy", "the test with dummy interfaces",
        Shell(r#"xtask conformance --suite "$suite" --group node --emulate --focus PrivilegedPod"#)).with(&["suite"]),
    step(Periodic, "conformance-sctp", "network policies, with SCTP", suite!("--group network-policy --focus SCTPConnectivity"))
        .with(&["suite"]),
    step(Periodic, "conformance-crio", "tests of nodes, with CRI-O", suite!(r#"--crio "$against/bin" --sig node"#))
        .with(&["suite", "against"]),
    step(Periodic, "conformance-extended", "Kubernetes' other tests",
        suite!("--group extended --procs 8 --skip-failed --skip Feature:DynamicResourceAllocation")).with(&["suite"]),
    step(Periodic, "conformance-devices", "Kubernetes' tests of DRA drivers",
        suite!("--group extended --agents 1 --dir /var/skep-dra --skip-failed --focus Feature:DynamicResourceAllocation")).with(&["suite"]),
    // The tests mount volumes in the namespace of process 1, which has to be a shell that reaps orphans.
    step(Periodic, "conformance-storage", "Kubernetes' tests of volumes", Shell(r#"unshare --pid --fork --mount-proc sh -c '
        xtask conformance --suite "$suite" --timeout 240 --group storage --procs 12 --apply "$snapshots"; exit $?'"#))
        .with(&["suite", "snapshots"]),

    step(Figures, "bench-idle", "an idle cluster", in_cluster!("", "idle")),
    step(Figures, "bench-pods", "starts of pods", in_cluster!("", "pods")),
    step(Figures, "bench-observe", "the cost of counting requests", in_cluster!("", "observe --rounds 12")),
    step(Figures, "bench-history", "a week of traffic", measure!("history")),
    step(Figures, "bench-budget", "servers under costly requests", in_cluster!(" --servers 3", "budget")),
    step(Figures, "bench-api", "comparison with kube-apiserver", measure!(r#"api --against "$kubernetes""#)).with(&["kubernetes"]),
    step(Figures, "bench-scale", "rollouts on thousands of nodes", measure!(r#"scale --long --against "$kubernetes""#))
        .with(&["kubernetes"]),
    step(Figures, "bench-burner", "kube-burner on nodes of kwok", measure!(r#"burner --against "$kubernetes""#)).with(&["kubernetes"]),
    step(Figures, "bench-node", "comparison with k3s", measure!(r#"node --against "$kubernetes""#)).with(&["kubernetes"]),
    step(Figures, "bench-everyday", "everyday work with kubectl", measure!(r#"everyday --against "$kubernetes""#)).with(&["kubernetes"]),
    step(Figures, "bench-store", "comparison with etcd", measure!(r#"store --against "$kubernetes""#)).with(&["kubernetes"]),
    step(Figures, "bench-definitions", "a server with many definitions", measure!("definitions")),
    step(Figures, "bench-churn", "a million deleted objects", measure!("churn")),
    step(Figures, "bench-gateway", "comparison with other proxies", measure!("gateway")),
    step(Figures, "bench-dataplane", "comparison with kube-proxy", measure!(r#"dataplane --against "$kubernetes""#)).with(&["kubernetes"]),
    step(Figures, "bench-lost-node", "a lost node, beside kube-proxy", measure!(r#"failover --against "$kubernetes""#))
        .with(&["kubernetes"]),
    step(Figures, "bench-services", "connections among 30,000 Services",
        Shell("taskset -c 1 xtask bench dataplane --only services --release")),
    step(Figures, "bench-node-port", "a busy node port", measure!("node-port --churn 10")),
];

#[cfg(test)]
mod tests;
