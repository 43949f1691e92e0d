//! Prerequisites: programs and packages that the machine needs. Missing ones are installed with apt-get where possible.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

use crate::kernel;
use crate::run::{command, passthrough, text, which};
use crate::ui::Step;

/// Something that must be installed.
pub struct Prerequisite {
    /// Its name in messages.
    pub name: &'static str,
    /// Why Skep needs it.
    pub why: &'static str,
    /// Package on Debian and Ubuntu.
    pub package: &'static str,
    /// Whether it is installed.
    pub is_present: fn() -> bool,
}

/// For builds.
pub const BUILD: &[Prerequisite] = &[
    Prerequisite {
        name: "protoc",
        why: "the CRI client is generated from its protocol definition",
        package: "protobuf-compiler",
        is_present: || which("protoc").is_some(),
    },
    Prerequisite {
        name: "a C compiler and the C library's static archive",
        why: "the programs of the pause and demo images are linked statically",
        package: "libc6-dev",
        is_present: || has_c_library("cc"),
    },
];

/// For builds for ARM64 on x86-64.
pub const CROSS: &[Prerequisite] = &[
    Prerequisite {
        name: "a C compiler for ARM64",
        why: "compiles the C code of libraries, and links the programs",
        package: "gcc-aarch64-linux-gnu",
        is_present: || which("aarch64-linux-gnu-gcc").is_some(),
    },
    Prerequisite {
        name: "the C library for ARM64",
        why: "the programs are linked with it",
        package: "libc6-dev-arm64-cross",
        is_present: || has_c_library("aarch64-linux-gnu-gcc"),
    },
];

fn has_c_library(compiler: &str) -> bool {
    let archive = text(command(compiler).arg("-print-file-name=libc.a"));
    archive.is_ok_and(|archive| Path::new(archive.trim()).is_absolute())
}

/// The CNI plugin `loopback`, which containerd 1 needs beside skep-cni.
#[must_use]
pub fn loopback_plugin() -> Option<PathBuf> {
    ["/usr/lib/cni/loopback", "/opt/cni/bin/loopback"]
        .into_iter()
        .map(PathBuf::from)
        .find(|file| file.exists())
}

/// For clusters.
pub const RUN: &[Prerequisite] = &[
    Prerequisite {
        name: "containerd",
        why: "runs the containers; the cluster starts a separate instance",
        package: "containerd",
        is_present: || which("containerd").is_some() && which("ctr").is_some(),
    },
    Prerequisite {
        name: "crun",
        why: "starts the containers for containerd",
        package: "crun",
        is_present: || which("crun").is_some(),
    },
    Prerequisite {
        name: "runc",
        why: "starts the containers where crun cannot, and those of other clusters",
        package: "runc",
        is_present: || which("runc").is_some(),
    },
    Prerequisite {
        name: "the CNI plugin `loopback`",
        why: "sets up the loopback interfaces of pods for containerd",
        package: "containernetworking-plugins",
        is_present: || loopback_plugin().is_some(),
    },
    Prerequisite {
        name: "ip",
        why: "creates the network between the nodes of a cluster",
        package: "iproute2",
        is_present: || which("ip").is_some(),
    },
];

const OPENSSL: Prerequisite = Prerequisite {
    name: "openssl",
    why: "creates the certificates of servers in tests",
    package: "openssl",
    is_present: || which("openssl").is_some(),
};

/// For kube-apiserver, webhook servers and proxies.
pub const CERTIFICATES: &[Prerequisite] = &[OPENSSL];

/// For clusters in which another CNI plugin gives pods their network.
pub const OTHER_PLUGIN: &[Prerequisite] = &[Prerequisite {
    name: "iptables",
    why: "the CNI plugin `portmap` forwards host ports with it",
    package: "iptables",
    is_present: || which("iptables").is_some(),
}];

/// For clusters with CRI-O.
pub const CRIO: &[Prerequisite] = &[
    Prerequisite {
        name: "conmon",
        why: "monitors the containers of CRI-O",
        package: "conmon",
        is_present: || which("conmon").is_some(),
    },
    Prerequisite {
        name: "podman",
        why: "loads images into the storage of CRI-O",
        package: "podman",
        is_present: || which("podman").is_some(),
    },
];

/// For signatures of packages.
pub const GPG: Prerequisite = Prerequisite {
    name: "gpg",
    why: "packages are signed with it",
    package: "gnupg",
    is_present: || which("gpg").is_some() && which("gpg-agent").is_some(),
};

/// For the install script.
pub const GPGV: Prerequisite = Prerequisite {
    name: "gpgv",
    why: "the install script verifies signatures with it",
    package: "gpgv",
    is_present: || which("gpgv").is_some(),
};

const PYTHON: Prerequisite = Prerequisite {
    name: "python3 with venv",
    why: "the Python client and two linters come from PyPI",
    package: "python3-venv",
    is_present: || {
        let import = command("python3").args(["-c", "import ensurepip, venv"]).output();
        import.is_ok_and(|output| output.status.success())
    },
};

/// For the linters of scripts.
pub const LINTERS: &[Prerequisite] = &[
    PYTHON,
    Prerequisite {
        name: "Node.js with npm",
        why: "ESLint and TypeScript check the JavaScript of `kubectl skep map`",
        package: "npm",
        is_present: || which("node").is_some() && which("npm").is_some(),
    },
];

/// For unit tests and end-to-end tests.
pub const TEST: &[Prerequisite] = &[
    GPG,
    Prerequisite {
        name: "git",
        why: "the database of advisories is a repository",
        package: "git",
        is_present: || which("git").is_some(),
    },
    OPENSSL,
    Prerequisite {
        name: "iptables-save",
        why: "tests check that Skep writes no netfilter rule, and replace those of kube-proxy",
        package: "iptables",
        is_present: || which("iptables-save").is_some() && which("ip6tables-save").is_some(),
    },
    Prerequisite {
        name: "nft",
        why: "tests check that Skep writes no netfilter rule, and replace those of kube-proxy",
        package: "nftables",
        is_present: || which("nft").is_some(),
    },
    PYTHON,
    Prerequisite {
        name: "curl",
        why: "tests ask sites over HTTP and HTTPS",
        package: "curl",
        is_present: || which("curl").is_some(),
    },
    Prerequisite {
        name: "mkfs.btrfs",
        why: "a test limits volumes by quotas",
        package: "btrfs-progs",
        is_present: || which("mkfs.btrfs").is_some(),
    },
    Prerequisite {
        name: "chromium",
        why: "a test opens the page of `kubectl skep map`",
        package: "chromium",
        is_present: || which("chromium").is_some(),
    },
    Prerequisite {
        name: "tshark",
        why: "a test reads the files of `kubectl skep capture`",
        package: "tshark",
        is_present: || which("tshark").is_some(),
    },
];

/// For the containers and emulated machines on which the package is tested.
pub const MACHINES: &[Prerequisite] = &[
    OPENSSL,
    Prerequisite {
        name: "mmdebstrap",
        why: "installs Debian into a directory",
        package: "mmdebstrap",
        is_present: || which("mmdebstrap").is_some(),
    },
    Prerequisite {
        name: "mke2fs",
        why: "creates a machine's disk from a directory",
        package: "e2fsprogs",
        is_present: || which("mke2fs").is_some(),
    },
    Prerequisite {
        name: "xz",
        why: "decompresses the modules of some kernels",
        package: "xz-utils",
        is_present: || which("xz").is_some(),
    },
    Prerequisite {
        name: "ip",
        why: "creates the network between machines",
        package: "iproute2",
        is_present: || which("ip").is_some(),
    },
];

/// For such machines with ARM64.
pub const ARM_MACHINES: &[Prerequisite] = &[Prerequisite {
    name: "qemu for single programs",
    why: "runs the scripts of Debian's packages for ARM64",
    package: "qemu-user-static",
    is_present: || Path::new("/usr/lib/binfmt.d/qemu-aarch64.conf").exists(),
}];

/// Missing prerequisites.
#[must_use]
pub fn missing<'a>(groups: &[&'a [Prerequisite]]) -> Vec<&'a Prerequisite> {
    groups.iter().flat_map(|group| group.iter()).filter(|prerequisite| !(prerequisite.is_present)()).collect()
}

/// Lists the missing prerequisites and installs them.
///
/// # Errors
/// When one cannot be installed, with the remedy.
pub fn ensure(groups: &[&[Prerequisite]]) -> Result<()> {
    let missing = missing(groups);
    if missing.is_empty() {
        return Ok(());
    }
    eprintln!("Missing on this machine:");
    for prerequisite in &missing {
        eprintln!("  - {} (package {}): {}", prerequisite.name, prerequisite.package, prerequisite.why);
    }
    let packages: BTreeSet<&str> = missing.iter().map(|prerequisite| prerequisite.package).collect();
    install(&packages)?;
    match missing.iter().find(|prerequisite| !(prerequisite.is_present)()) {
        Some(prerequisite) => bail!(
            "{} was not found after installing the package {}: install it by hand and try again",
            prerequisite.name,
            prerequisite.package
        ),
        None => Ok(()),
    }
}

/// Installs packages with apt-get.
///
/// # Errors
/// Without apt-get or root, and when apt-get fails; the message has the remedy.
pub fn install(packages: &BTreeSet<&str>) -> Result<()> {
    let list = packages.iter().copied().collect::<Vec<_>>().join(" ");
    if which("apt-get").is_none() {
        bail!(
            "there is no apt-get to install missing packages: install your distribution's equivalents of {list}"
        );
    }
    if !nix::unistd::geteuid().is_root() {
        bail!(
            "missing packages can only be installed as root: run `sudo apt-get install --no-install-recommends {list}` and try again"
        );
    }
    eprintln!("Installing with apt-get: {list}");
    // Package lists may be missing or too old for the required versions.
    let step = Step::begin("updating the package lists");
    match text(command("apt-get").args(["update", "-qq"])) {
        Ok(_) => step.done(""),
        Err(why) => {
            drop(step);
            eprintln!("{why:#}; continuing with the old package lists");
        }
    }
    let mut install = command("apt-get");
    install.env("DEBIAN_FRONTEND", "noninteractive");
    install.args(["install", "--yes", "--no-install-recommends", "-qq"]).args(packages);
    passthrough(&mut install).with_context(|| format!("install these packages by hand and try again: {list}"))
}

/// Checks that this process is root, and that the kernel has eBPF and a cgroup2 hierarchy.
///
/// # Errors
/// What is missing, with the remedy.
pub fn kernel_ready() -> Result<()> {
    if !nix::unistd::geteuid().is_root() {
        bail!(
            "this command needs root for containers, eBPF and network namespaces: run it with `sudo env HOME=\"$HOME\" PATH=\"$PATH\" cargo xtask …`"
        );
    }
    if kernel::mounted("cgroup2").is_none() {
        bail!(
            "cgroup2 is not mounted: run `mount -t cgroup2 cgroup2 /sys/fs/cgroup/unified` (or boot with systemd.unified_cgroup_hierarchy=1)"
        );
    }
    if !Path::new("/sys/fs/bpf").is_dir() {
        bail!("this kernel has no BPF file system (CONFIG_BPF_SYSCALL): boot Linux 5.10 or later with eBPF");
    }
    let release = kernel::sysctl("kernel/osrelease")?;
    if version(&release).is_some_and(|version| version < (5, 10)) {
        bail!("Linux {release} is too old: boot 5.10 or later");
    }
    Ok(())
}

/// Major and minor version of a kernel release such as `6.1.0-18-amd64`.
fn version(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

/// Free space in GiB below which nodes evict pods.
pub const EVICTION_GIB: u64 = 1;
/// Space in GiB for images, logs and data of a cluster and its tests.
const CLUSTER_GIB: u64 = 1;

/// Checks that nodes whose data is in `dir` will take pods while this number of clusters runs.
///
/// # Errors
/// One sentence with the remedy: so little free space that the node would soon evict pods.
pub fn disk_ready(dir: &Path, clusters: u64) -> Result<()> {
    let parent = dir.ancestors().find(|dir| dir.exists()).unwrap_or(Path::new("/"));
    let disk = nix::sys::statvfs::statvfs(parent).with_context(|| format!("{}", parent.display()))?;
    enough_space(disk.blocks_available().saturating_mul(disk.fragment_size()), clusters)
        .with_context(|| format!("free some space on the disk of {}", parent.display()))
}

fn enough_space(available: u64, clusters: u64) -> Result<()> {
    const MIB: u64 = 1 << 20;
    let taken = clusters * CLUSTER_GIB;
    let needed = EVICTION_GIB + taken;
    if available < needed * 1024 * MIB {
        bail!(
            "only {} MiB of it are free, but {needed} GiB are needed: nodes evict pods below {EVICTION_GIB} GiB, and \
             clusters with their tests take up to {taken} GiB",
            available / MIB
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_on_which_nodes_would_evict_pods_is_refused() {
        assert!(enough_space(2 << 30, 1).is_ok());
        assert!(enough_space((2 << 30) - 1, 1).unwrap_err().to_string().contains("only 2047 MiB"));
        assert!(enough_space(2 << 30, 2).is_err(), "each cluster needs space of its own");
    }

    #[test]
    fn installed_prerequisites_are_not_missing() {
        const GROUP: &[Prerequisite] = &[
            Prerequisite { name: "a", why: "", package: "a", is_present: || true },
            Prerequisite { name: "b", why: "", package: "b", is_present: || false },
        ];
        assert_eq!(missing(&[GROUP]).iter().map(|prerequisite| prerequisite.name).collect::<Vec<_>>(), ["b"]);
    }

    #[test]
    fn kernel_versions_are_compared_as_numbers() {
        assert_eq!(version("6.1.0-18-amd64"), Some((6, 1)));
        assert!(version("5.9.12") < version("5.10.0"));
        assert_eq!(version("odd"), None);
    }
}
