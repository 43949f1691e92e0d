//! The node image: the package's files, with containerd, crun, runc, kubectl and a shell from Debian's packages.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde_json::json;

use super::contents::{place, write};
use super::{Package, VERSION, folder};
use crate::apt::Suite;
use crate::architecture::Architecture;
use crate::file::set_modes;
use crate::kernels::derived::Derived;
use crate::layout::Layout;
use crate::oci::{self, Files, Image};
use crate::run::{captured, command};
use crate::ui::Step;

/// The reference of the image, without a tag.
const NAME: &str = "localhost/skep-node";
/// The only suite with containerd 2 and a kubectl of the server's version.
const SUITE: &str = "sid";
/// Its packages, each with the files of it that the image gets; none for its libraries.
const PACKAGES: &[(&str, &[&str])] = &[
    ("busybox", &["usr/bin/busybox"]),
    ("ca-certificates", &[]),
    ("containerd", &["usr/bin/containerd", "usr/bin/containerd-shim-runc-v2", "usr/bin/ctr"]),
    ("crun", &["usr/bin/crun"]),
    ("kubectl", &["usr/bin/kubectl"]),
    ("libblake3-0", &[]),
    ("libc6", &[]),
    ("libcap2", &[]),
    ("libgcc-s1", &[]),
    ("libjson-c5", &[]),
    ("libseccomp2", &[]),
    ("libsystemd0", &[]),
    ("runc", &["usr/sbin/runc"]),
];
/// The commands of BusyBox that get a link. Its `ip` cannot create the interfaces that `skep check` tries.
const COMMANDS: &str = "awk cat chmod chown cp cut date df dmesg du echo env false find free grep gzip head hostname id kill less ln ls mkdir mount \
    mv nc netstat nslookup pidof ping printf ps readlink rm sed sh sleep sort stat sysctl tail tar tee test top touch tr true umount uname vi \
    wc wget which xargs";
/// Other links, with their targets.
const LINKS: &[(&str, &str)] = &[
    ("bin", "usr/bin"),
    ("lib", "usr/lib"),
    ("lib64", "usr/lib64"),
    ("sbin", "usr/sbin"),
    ("var/run", "/run"),
    ("etc/skep/config.yaml.d", "/var/lib/skep/config.yaml.d"),
    ("usr/bin/journalctl", "skep"),
    ("usr/bin/kubeadm", "skep"),
    ("usr/bin/systemctl", "skep"),
    // kind needs an object in each of its two manifests.
    ("kind/manifests/default-cni.yaml", "default-storage.yaml"),
];
/// Scripts in `/usr/bin`, with their content.
const SCRIPTS: &[(&str, &str)] = &[
    ("bash", "#!/bin/sh\nexec sh \"$@\"\n"),
    ("crictl", include_str!("../../../node-agent/cli/install/packaging/node/crictl")),
    ("k3s", include_str!("../../../node-agent/cli/install/packaging/node/k3s")),
    (
        "update-ca-certificates",
        include_str!("../../../node-agent/cli/install/packaging/node/update-ca-certificates"),
    ),
];
/// Small files, with their content.
const FILES: &[(&str, &str)] = &[
    (
        "usr/lib/skep/node-image.yaml",
        include_str!("../../../node-agent/cli/install/packaging/node/defaults.yaml"),
    ),
    (
        "etc/passwd",
        "root:x:0:0::/root:/bin/sh\nskep-dns:x:999:999::/:/bin/false\nnobody:x:65534:65534::/:/bin/false\n",
    ),
    ("etc/group", "root:x:0:\nskep-dns:x:999:\nnogroup:x:65534:\n"),
    ("etc/os-release", concat!("ID=skep\nPRETTY_NAME=\"Skep ", env!("CARGO_PKG_VERSION"), " node image\"\n")),
    // kind applies patches to it.
    ("etc/containerd/config.toml", "version = 2\n"),
    // kind chooses the format of kubeadm's configuration by it.
    ("kind/version", concat!("v", skep_object::kubernetes_version!(), ".0\n")),
    (
        "kind/manifests/default-storage.yaml",
        include_str!("../../../node-agent/cli/install/packaging/node/standard.yaml"),
    ),
];

/// Writes the image for the architecture of a package. Docker loads only archives with one architecture.
pub(super) fn archive(layout: &Layout, package: &Package) -> Result<PathBuf> {
    let debian = debian(layout, package.architecture)?;
    let tree = package.tree.with_extension("node");
    let _ = fs::remove_dir_all(&tree);
    fs::create_dir_all(&tree)?;
    for part in [&package.tree, debian.dir()] {
        captured(command("cp").arg("--archive").arg(part.join(".")).arg(&tree))?;
    }
    for (path, content) in FILES {
        write(&tree, path, content.as_bytes())?;
    }
    // A restore copies the volumes into `/var/lib/skep` before the first start.
    for dir in ["root", "run", "tmp", "usr/local/share/ca-certificates", "var/lib/skep", "var/log"] {
        fs::create_dir_all(tree.join(dir))?;
    }
    set_modes(&tree)?;
    for (name, content) in SCRIPTS {
        let path = format!("usr/bin/{name}");
        write(&tree, &path, content.as_bytes())?;
        captured(command("chmod").arg("755").arg(tree.join(path)))?;
    }
    captured(command("chmod").arg("1777").arg(tree.join("tmp")))?;
    let commands = COMMANDS.split(' ').map(|name| (format!("usr/bin/{name}"), "busybox"));
    for (link, target) in commands.chain(LINKS.iter().map(|(link, target)| ((*link).to_owned(), *target))) {
        symlink(target, place(&tree, &link)?).with_context(|| link.clone())?;
    }
    let references = [VERSION, "latest"].map(|tag| format!("{NAME}:{tag}"));
    let path = "/usr/sbin:/usr/bin";
    let entrypoint = &["/usr/bin/skep", "container"];
    let image =
        Image { reference: &references[0], files: Files::Tree(&tree), entrypoint, cmd: &[], user: "", path };
    const SECOND: u64 = 1_000_000_000;
    let more = json!({
        "Env": [format!("PATH={path}"), "KUBECONFIG=/etc/kubernetes/admin.conf", "CONTAINERD_NAMESPACE=k8s.io", "container=docker"],
        // Images cannot be unpacked onto the engine's own overlay.
        "Volumes": {"/var": {}},
        "ExposedPorts": {"6443/tcp": {}},
        "Healthcheck": {
            "Test": ["CMD", "systemctl", "is-system-running"],
            "Interval": 10 * SECOND, "StartPeriod": 300 * SECOND, "StartInterval": SECOND,
        },
    });
    let file = folder(layout).join(format!("skep-{VERSION}-node-{}.tar", package.architecture.debian));
    fs::create_dir_all(folder(layout))?;
    let to = fs::File::create(&file).with_context(|| format!("{}", file.display()))?;
    oci::write_named(&[image], &references.each_ref().map(String::as_str), &more, to)?;
    fs::remove_dir_all(tree)?;
    Ok(file)
}

/// The folder with the files from Debian; downloads them if it is missing.
fn debian(layout: &Layout, architecture: Architecture) -> Result<Derived> {
    let inputs = [SUITE, &format!("{PACKAGES:?}")];
    Derived::ensure(layout, &format!("node-{}", architecture.debian), &inputs, |tree| {
        download(architecture, tree)
    })
}

fn download(architecture: Architecture, tree: &Path) -> Result<()> {
    let step =
        Step::begin(format!("downloading containerd, crun, runc and kubectl for {}", architecture.debian));
    let work = tree.join("download");
    let suite = Suite::of(&work.join("apt"), SUITE, architecture)?;
    for (package, programs) in PACKAGES {
        let all = work.join(package);
        suite.unpack(package, &all).with_context(|| format!("cannot download {package}"))?;
        let copyright = format!("usr/share/doc/{package}/copyright");
        let libraries = ["usr/lib", "usr/lib64"].into_iter().filter(|_| programs.is_empty());
        let optional = libraries.chain([&*copyright]).filter(|path| all.join(path).exists());
        for path in programs.iter().copied().chain(optional) {
            let to = place(tree, path)?;
            captured(command("cp").args(["--archive", "--no-target-directory"]).arg(all.join(path)).arg(to))?;
        }
    }
    write(tree, "etc/ssl/certs/ca-certificates.crt", &bundle(&work.join("ca-certificates"))?)?;
    fs::remove_dir_all(work)?;
    step.done("");
    Ok(())
}

/// All certificates of the unpacked package `ca-certificates`, as its installation would join them.
fn bundle(package: &Path) -> Result<Vec<u8>> {
    let entries = fs::read_dir(package.join("usr/share/ca-certificates/mozilla"))?;
    let files: std::collections::BTreeSet<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    Ok(files.iter().map(fs::read).collect::<Result<Vec<_>, _>>()?.join(&b'\n'))
}

#[cfg(test)]
mod tests {
    #[test]
    fn kind_reads_the_version_that_nodes_report() {
        let (_, text) = super::FILES.iter().find(|(path, _)| *path == "kind/version").unwrap();
        assert_eq!(Vec::from_iter(text.lines()), [skep_object::version::KUBELET]);
    }
}
