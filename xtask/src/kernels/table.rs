//! The kernels that are tested, with the tests that cannot pass on them.

/// The cloud kernel of a Debian suite.
pub struct Kernel {
    /// The suite.
    pub suite: &'static str,
    /// Major and minor version; `None` for a suite whose kernel is always the newest.
    pub series: Option<&'static str>,
    /// Tests that must fail on this kernel, with the reason.
    pub unsupported: &'static [(&'static str, &'static str)],
}

/// The emulated x86-64 CPU. It is an old model, because programs would use newer vector instructions, which are slow under emulation.
pub const OLD_CPU: &str = "Nehalem,+aes,+pclmulqdq";

/// The package that depends on a suite's current kernel.
pub const PACKAGE: &str = "linux-image-cloud-amd64";
/// Prefixes of the packages with a kernel and its modules.
pub const PARTS: &[&str] = &["linux-image-", "linux-binary-", "linux-modules-"];
/// Modules that the tests need, in the order of their dependencies.
pub const MODULES: &[&str] = &[
    "drivers/net/veth",
    "net/sched/sch_ingress",
    "net/sched/cls_bpf",
    LIBCRC32C,
    "net/ipv4/udp_tunnel",
    "net/ipv6/ip6_udp_tunnel",
    "net/sctp/sctp",
    "net/ipv4/inet_diag",
    "net/ipv4/tcp_diag",
    "net/ipv4/udp_diag",
];
/// A dependency of SCTP that is built in since Linux 6.15.
pub const LIBCRC32C: &str = "lib/libcrc32c";

/// The modules of the dataplane's tests that are run: those with real sockets and interfaces, whose results depend on the kernel.
/// Tests with single packets have the same results on all kernels.
pub const TESTS: &[&str] = &["connections", "http", "policy_updates", "sockets", "traffic"];

/// Why Services cannot be reached at loopback addresses.
const NO_COOKIE: &str = "eBPF programs cannot read the cookie of a network namespace before Linux 5.14";

/// All kernels, oldest first.
pub const KERNELS: &[Kernel] = &[
    Kernel {
        suite: "bullseye",
        series: Some("5.10"),
        unsupported: &[
            ("node_port_is_served_on_all_addresses_and_loopback", NO_COOKIE),
            ("host_ports_reach_pods_by_address_and_protocol", NO_COOKIE),
            ("udp_sockets_of_pods_are_counted_once_for_each_backend", NO_COOKIE),
            ("refused_calls_to_a_service_without_endpoints_have_failed", NO_COOKIE),
        ],
    },
    Kernel { suite: "bookworm", series: Some("6.1"), unsupported: &[] },
    Kernel { suite: "trixie", series: Some("6.12"), unsupported: &[] },
    Kernel { suite: "sid", series: None, unsupported: &[] },
];
