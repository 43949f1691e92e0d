//! The Debian releases of the test machines, and the configuration that all machines share.

use crate::architecture::Architecture;
use crate::kernels::table::OLD_CPU;

/// A release of Debian.
pub struct Suite {
    /// The name of its image.
    pub name: &'static str,
    /// The name of its installed packages, which images with different kernels share.
    pub system: &'static str,
    /// Its name in the archive.
    pub release: &'static str,
    /// What it runs on.
    pub computer: Computer,
    /// Packages besides [`PACKAGES`].
    pub more: &'static [&'static str],
    /// Their units, which the tests start where they need them.
    pub disabled: &'static [&'static str],
    /// Name and version for output, with its version of containerd.
    pub title: &'static str,
    /// Whether it is tested only with `--long`.
    pub long: bool,
}

/// An emulated computer.
pub struct Computer {
    /// That of its processor.
    pub architecture: Architecture,
    /// The variant of Debian's kernel: the end of its release, and of the name of its package.
    pub kernel: &'static str,
    /// The emulator's model of the processor.
    pub cpu: &'static str,
    /// Options of the emulator besides [`HARDWARE`]. The second serial port is for steps.
    pub options: &'static [&'static str],
}

/// On a busy host, a guest may wait for CPU time. It would then consider its timer broken without `no_timer_check`, and its clock without
/// `tsc=reliable`.
pub const KERNEL: &str =
    "console=ttyS0 quiet mitigations=off no_timer_check tsc=reliable audit=0 systemd.show_status=0";

const PC: Computer = Computer {
    architecture: Architecture::AMD64,
    kernel: "cloud-amd64",
    cpu: OLD_CPU,
    options: &["-machine", "pc", "-serial", "chardev:steps", "-append", KERNEL],
};

const fn arm(kernel: &'static str, cpu: &'static str) -> Computer {
    let options = &[
        "-machine",
        "virt",
        // The board has only the port of the console. qemu 7.2 crashes when it saves a card with two ports.
        "-device",
        "pci-serial",
        "-device",
        "pci-serial,chardev=steps",
        "-append",
        "console=ttyAMA0 quiet mitigations=off audit=0 systemd.show_status=0",
    ];
    Computer { architecture: Architecture::ARM64, kernel, cpu, options }
}

const fn plain(name: &'static str, title: &'static str, long: bool) -> Suite {
    Suite { name, system: name, release: name, computer: PC, more: &[], disabled: &[], title, long }
}

/// Every release that is tested.
pub const SUITES: &[Suite] = &[
    plain("bookworm", "Debian 12 (containerd 1.6)", false),
    plain("trixie", "Debian 13 (containerd 1.7)", true),
    plain("sid", "Debian unstable (containerd 2)", true),
];

/// A machine with other software that nodes often have.
pub const CROWDED: Suite = Suite {
    name: "crowded",
    system: "crowded",
    more: &["docker.io", "firewalld", "nfs-kernel-server", "nftables", "ufw", "wireguard-tools"],
    disabled: &[
        "docker.service",
        "docker.socket",
        "firewalld",
        "nfs-server",
        "nfs-client.target",
        "rpcbind",
        "rpcbind.socket",
    ],
    ..plain("bookworm", "Debian 12 with firewalld, Docker, ufw, WireGuard and NFS", true)
};

/// The smallest machine that is supported.
pub const SMALL: Suite = Suite {
    name: "small",
    computer: Computer {
        options: &["-m", "384", "-machine", "pc", "-serial", "chardev:steps", "-append", KERNEL],
        ..PC
    },
    ..plain("bookworm", "Debian 12 with 384 MiB", true)
};

/// A machine whose runtimes are changed.
pub const RUNTIMES: Suite = Suite { name: "runtimes", ..plain("bookworm", "Debian 12", true) };

/// A machine for CRI-O, whose default runtime is crun. Podman loads images, and depends on the rest of what CRI-O needs.
pub const WITH_PODMAN: Suite = Suite {
    name: "podman",
    system: "podman",
    more: &["podman"],
    disabled: &["containerd"],
    ..plain("trixie", "Debian 13 with Podman", true)
};

/// A machine for the tests that start clusters from a checkout.
pub const FOR_TESTS: Suite = Suite {
    name: "tests",
    system: "tests",
    more: &["containernetworking-plugins", "iptables", "nftables"],
    ..plain("bookworm", "Debian 12 with the programs that tests need", true)
};

/// ARM64 with the processor and the pages of a Raspberry Pi 5.
pub const ARM_16K: Suite = Suite {
    name: "arm-16k",
    system: "arm",
    computer: arm("arm64-16k", "cortex-a76"),
    more: &["cloud-init", "linux-image-arm64-16k", "linux-image-cloud-arm64"],
    disabled: &["containerd"],
    ..plain("trixie", "Debian 13 on ARM64 with pages of 16 KiB", true)
};

/// ARM64 with the processor of a Raspberry Pi 4, which has only the instructions of ARMv8.0.
pub const ARM_4K: Suite = Suite {
    name: "arm-4k",
    computer: arm("cloud-arm64", "cortex-a72"),
    title: "Debian 13 on ARM64 with pages of 4 KiB",
    ..ARM_16K
};

/// Installed packages besides the kernel: those of a small cloud server, and the dependencies of Skep's package, because machines have no access
/// to a mirror.
pub const PACKAGES: &[&str] = &[
    "systemd-sysv",
    "systemd-resolved",
    "dbus",
    "udev",
    "kmod",
    "procps",
    "iproute2",
    "curl",
    "containerd",
    "crun",
    "runc",
    // The only program in the initramfs.
    "busybox-static",
];

/// Files of the machines, with their modes.
pub const FILES: &[(&str, u32, &str)] = &[
    ("etc/hostname", 0o644, "machine\n"),
    ("etc/hosts", 0o644, "127.0.0.1 localhost\n127.0.1.1 machine\n"),
    ("etc/machine-id", 0o444, "5ce95ce95ce95ce95ce95ce95ce95ce9\n"),
    // The disk is mounted before systemd starts. With an entry for it, systemd would wait until udev finds it again.
    ("etc/fstab", 0o644, ""),
    ("etc/systemd/network/10-uplink.netdev", 0o644, include_str!("guest/uplink.netdev")),
    ("etc/systemd/network/20-uplink.network", 0o644, include_str!("guest/uplink.network")),
    ("etc/systemd/system/registry.socket", 0o644, include_str!("guest/registry.socket")),
    ("etc/systemd/system/registry@.service", 0o644, include_str!("guest/registry@.service")),
    ("etc/systemd/system/steps.service", 0o644, include_str!("guest/steps.service")),
    ("etc/systemd/system/steps.target", 0o644, include_str!("guest/steps.target")),
    ("usr/local/sbin/steps", 0o755, include_str!("guest/steps")),
];

/// Symbolic links of the machines, with their targets.
pub const LINKS: &[(&str, &str)] = &[
    ("etc/resolv.conf", "/run/systemd/resolve/stub-resolv.conf"),
    ("etc/systemd/system/default.target", "steps.target"),
];

/// Units to enable, which a minimal installation does not: those that cloud images enable, and the test's own.
pub const ENABLED: &[&str] = &["systemd-networkd", "systemd-resolved", "registry.socket"];

/// Units that the tests do not need. Each takes up to seconds under emulation.
pub const MASKED: &[&str] = &[
    "apt-daily-upgrade.timer",
    "apt-daily.timer",
    "dpkg-db-backup.timer",
    "e2scrub_all.timer",
    "e2scrub_reap",
    "fstrim.timer",
    "getty@tty1",
    "modprobe@dm_mod",
    "modprobe@drm",
    "modprobe@efi_pstore",
    "modprobe@loop",
    "serial-getty@ttyAMA0",
    "serial-getty@ttyS0",
    "systemd-hwdb-update",
    "systemd-journal-catalog-update",
    "systemd-pcrphase",
    "systemd-pcrphase-sysinit",
    "systemd-update-utmp",
];

/// Options of the emulator for every machine. A machine can be resumed only with the options with which it was saved. With a second
/// processor, the kernel can panic: it replaces instructions that the emulator has already translated for the other one, such as a
/// breakpoint.
pub const HARDWARE: &[&str] = &[
    "-accel",
    "tcg,thread=multi",
    "-smp",
    "1",
    "-m",
    "2560",
    "-nodefaults",
    "-no-user-config",
    "-display",
    "none",
    "-nic",
    "none",
    "-serial",
    "file:console",
    // The saved state omits that the machine was paused, so the emulator starts the machine after loading it.
    "-global",
    "migration.store-global-state=off",
];
