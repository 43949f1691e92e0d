//! The steps of a release, in their order.

use anyhow::Result;

use super::{Release, artifacts};
use crate::commit::{self, Files};

/// A step.
pub(super) struct Step {
    pub(super) name: &'static str,
    pub(super) about: &'static str,
    /// The flags of `cargo xtask release` that it needs.
    pub(super) flags: &'static [&'static str],
    /// The earlier steps whose output it uses.
    pub(super) after: &'static [&'static str],
    pub(super) kind: Kind,
    pub(super) action: Action,
}

/// What outdates the result of a step, and where that result is kept.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// A check of the product. Its result is in the repository, so that another machine can continue.
    Check,
    /// A build of the product. Its result is beside the files.
    Build,
    /// A short step that also reads documents or tools. Its result is beside the files.
    Short,
}

impl Kind {
    /// The files whose change outdates a result.
    pub(super) const fn inputs(self) -> Files {
        match self {
            Kind::Check | Kind::Build => commit::PRODUCT,
            Kind::Short => commit::ALL,
        }
    }
}

/// What a step does.
#[derive(Clone, Copy)]
pub(super) enum Action {
    Call(fn(&Release<'_>) -> Result<()>),
    /// A script of sh, whose output is logged. It has the program `xtask`, `$target`, and a variable for each flag with a path.
    Shell(&'static str),
}

const fn call(name: &'static str, about: &'static str, function: fn(&Release<'_>) -> Result<()>) -> Step {
    Step { name, about, flags: &[], after: &[], kind: Kind::Check, action: Action::Call(function) }
}

pub(super) const fn shell(name: &'static str, about: &'static str, script: &'static str) -> Step {
    Step { name, about, flags: &[], after: &[], kind: Kind::Check, action: Action::Shell(script) }
}

impl Step {
    pub(super) const fn with(self, flags: &'static [&'static str]) -> Self {
        Step { flags, ..self }
    }

    pub(super) const fn after(self, after: &'static [&'static str]) -> Self {
        Step { after, ..self }
    }

    pub(super) const fn of(self, kind: Kind) -> Self {
        Step { kind, ..self }
    }
}

/// A script that runs a benchmark in a new cluster of optimized programs. `$up` are further flags for that cluster.
macro_rules! in_cluster {
    ($up:literal, $bench:literal) => {
        concat!(
            r#"xtask build && xtask up --no-build --no-demo --dir "$target/bench-cluster""#,
            $up,
            " && xtask bench ",
            $bench,
            r#" --promises --dir "$target/bench-cluster";
            status=$?; xtask down --dir "$target/bench-cluster" && exit $status"#
        )
    };
}

#[rustfmt::skip]
pub(super) const STEPS: &[Step] = &[
    call("advisories", "known vulnerabilities of dependencies", artifacts::advisories).of(Kind::Short),
    call("manual", "the manual, as an archive", artifacts::manual).of(Kind::Short),
    call("chart", "the Helm chart", artifacts::chart).of(Kind::Short),
    call("packages", "packages and images, x86-64 and ARM64", artifacts::packages).of(Kind::Build),
    call("sign", "install script, checksums, signature", artifacts::sign)
        .with(&["sign"]).after(&["manual", "chart", "packages"]).of(Kind::Short),
    call("install-script", "the script installs these packages", artifacts::try_install_script).after(&["sign"]).of(Kind::Short),
    call("cargo-install", "`cargo install --git`, elsewhere", artifacts::cargo_install),

    shell("server-upgrade", "three servers are upgraded under load", "xtask test server-upgrade"),
    shell("lints", "format, rules, licences, lints, docs", "xtask test --long fmt tidy deny clippy ruff scripts doc")
        .of(Kind::Short),
    shell("unit", "single crates, with large samples", "xtask test --long unit"),
    shell("bpf", "eBPF programs, with large samples", "xtask test --long bpf"),
    shell("api", "API servers with all clients", "xtask test --long api"),
    shell("e2e", "clusters, with large samples", "xtask test --long e2e"),
    // The parts of `test machines --long`, which takes hours as a whole.
    shell("debian", "the package on each Debian release", "xtask test --long debian"),
    shell("three-servers", "three machines form a cluster", "xtask test --long three-servers"),
    shell("crowded", "firewalld, Docker, WireGuard and NFS", "xtask test --long crowded"),
    shell("runtimes", "crun and a machine's own containerd", "xtask test --long runtimes"),
    shell("power", "losses of power and wrong clocks", "xtask test --long power"),
    shell("small", "a machine with 384 MiB", "xtask test --long small"),
    shell("restore", "a lost machine is rebuilt from S3", "xtask test --long restore"),
    shell("upgrade", "the first package is upgraded", "xtask test --long upgrade"),
    shell("arm", "the package on ARM64", "xtask test --long arm"),
    shell("containers", "Docker, Podman, kind, Testcontainers", "xtask test --long containers"),
    shell("docker-host", "the node image with only cgroup v2", "xtask test --long docker-host"),
    shell("systemd", "tests of cgroups with only cgroup v2", "xtask test --long systemd"),
    shell("encryption", "WireGuard between two machines", "xtask test --long encryption"),
    shell("crio", "the package with CRI-O", r#"xtask test --long crio --against "$against""#).with(&["against"]),
    shell("ecosystem", "third-party programs", r#"xtask test --long ecosystem --against "$against""#).with(&["against"]),
    shell("kernels", "the eBPF programs on other kernels", "xtask test --long kernels"),
    shell("soak", "faults under load for 30 minutes", "xtask soak"),

    shell("conformance", "Kubernetes' conformance tests", r#"xtask conformance --suite "$suite" --timeout 240"#).with(&["suite"]),
    shell("conformance-node", "those of nodes",
        r#"xtask conformance --suite "$suite" --timeout 240 --group node --procs 12 --skip PrivilegedPod"#)
        .with(&["suite"]),
    shell("conformance-dummy", "the one that needs dummy interfaces",
        r#"xtask conformance --suite "$suite" --group node --emulate --focus PrivilegedPod"#)
        .with(&["suite"]),
    shell("conformance-crio", "those of nodes, with CRI-O",
        r#"xtask conformance --suite "$suite" --timeout 240 --crio "$against/bin" --sig node"#)
        .with(&["suite", "against"]),
    // The tests mount volumes in the namespace of process 1, which has to be a shell that reaps orphans.
    shell("conformance-storage", "those of volumes", r#"unshare --pid --fork --mount-proc sh -c '
        xtask conformance --suite "$suite" --timeout 240 --group storage --procs 12 --apply "$snapshots"; exit $?'"#)
        .with(&["suite", "snapshots"]),
    shell("conformance-policy", "those of policies, without SCTP",
        r#"xtask conformance --suite "$suite" --timeout 240 --group network-policy --skip SCTPConnectivity"#)
        .with(&["suite"]),
    shell("conformance-network", "the chart as the network of Kubernetes",
        r#"xtask conformance --suite "$suite" --timeout 240 --against "$kubernetes" --role network --sig network"#)
        .with(&["suite", "kubernetes"]),
    shell("conformance-services", "the chart instead of kube-proxy",
        r#"xtask conformance --suite "$suite" --timeout 240 --against "$kubernetes" --role services --sig network"#)
        .with(&["suite", "kubernetes"]),
    shell("conformance-gateway", "the tests of Gateway API", r#"xtask conformance --suite "$gateway_suite" --timeout 240 --group gateway"#)
        .with(&["gateway-suite"]),

    // These give the figures of docs/performance.md.
    shell("bench-start", "start times", r#"xtask bench start --promises --against "$kubernetes""#).with(&["kubernetes"]),
    shell("bench-idle", "an idle cluster", in_cluster!("", "idle")),
    shell("bench-pods", "starts of pods", in_cluster!("", "pods")),
    shell("bench-observe", "the cost of counting requests", in_cluster!("", "observe --rounds 12")),
    shell("bench-budget", "three servers under costly requests", in_cluster!(" --servers 3", "budget")),
    shell("bench-api", "comparison with kube-apiserver", r#"xtask bench api --promises --against "$kubernetes""#).with(&["kubernetes"]),
    shell("bench-scale", "rollouts on thousands of nodes", r#"xtask bench scale --promises --long --against "$kubernetes""#)
        .with(&["kubernetes"]),
    shell("bench-store", "comparison with etcd", r#"xtask bench store --promises --against "$kubernetes""#).with(&["kubernetes"]),
    shell("bench-definitions", "a server with many definitions", "xtask bench definitions --promises"),
    shell("bench-churn", "a million deleted objects", "xtask bench churn --promises"),
    shell("bench-failover", "failover of addresses", "xtask bench failover --promises --rounds 12"),
    shell("bench-gateway", "comparison with other proxies", "xtask bench gateway --promises"),
    shell("bench-dataplane", "comparison with kube-proxy", r#"xtask bench dataplane --promises --against "$kubernetes""#)
        .with(&["kubernetes"]),
    shell("bench-services", "connections among 30,000 Services", "taskset -c 1 xtask bench dataplane --promises --only services"),
    shell("bench-agent", "an agent among 10,000 Services", "xtask bench dataplane --promises --only agent"),
    shell("bench-policies", "the delay of network policies", "xtask bench dataplane --promises --only policies"),
    shell("bench-node-port", "a busy node port", "xtask bench node-port --promises --churn 10"),
];
