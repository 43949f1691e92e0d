//! Other people's programs for the group `ecosystem`, from conda-forge, Debian and PyPI.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;

use crate::apt::Suite;
use crate::conda::{self, once};
use crate::layout::Layout;
use crate::python;
use crate::run::{captured, command};

/// The variable by which the tests get the folder of `--against`.
pub const AGAINST: &str = "SKEP_AGAINST";
/// Packages of conda-forge.
const CONDA: &[&str] =
    &["argocd-cli=3.4.3", "coredns=1.8.4", "prometheus=2.34.0", "redis-server=8.8.0", "traefik=3.7.1"];
/// Packages of PyPI. A checkout of the Python client 36 needs `six`.
const PYTHON: &[&str] =
    &["ansible==12.3.0", "jsonpatch==1.33", "kopf==1.45.2", python::CLIENT, "pytest==9.2.0", "six==1.17.0"];

/// Where the programs are.
pub struct Programs {
    /// The folder with those of conda-forge.
    pub bin: PathBuf,
    /// The Python interpreter; its folder has the commands of the packages.
    pub python: PathBuf,
    /// The files of an image with BusyBox, Python and nginx, which the tests of the Python client run.
    pub image: PathBuf,
}

impl Programs {
    /// Installs what is missing.
    ///
    /// # Errors
    /// Without micromamba, and when a download fails.
    pub fn ensure(layout: &Layout) -> Result<Self> {
        let dir = layout.tools().join("ecosystem");
        let conda = conda::install(&dir, &format!("conda-{}", CONDA.join("-").replace('=', "-")), CONDA)?;
        let image = once(&dir, "image", |to| image(&Suite::open(&dir.join("apt"), "bookworm")?, to))?;
        let python = python::with_packages(layout, "ecosystem/python", PYTHON)?;
        Ok(Programs { bin: conda.join("bin"), python, image })
    }
}

fn image(suite: &Suite, root: &Path) -> Result<()> {
    let mut packages = suite.closure("python3.11", &["python3", "lib", "zlib1g"])?;
    packages.extend(suite.closure("nginx", &["nginx", "lib"])?);
    packages.push("busybox-static".to_owned());
    packages.sort();
    packages.dedup();
    suite.unpack_several(&packages, root)?;
    captured(command("chroot").arg(root).args(["/bin/busybox", "--install", "-s", "/bin"]))?;
    std::os::unix::fs::symlink("python3.11", root.join("usr/bin/python"))?;
    fs::create_dir_all(root.join("tmp"))?;
    fs::write(root.join("etc/passwd"), "root:x:0:0::/:/bin/sh\n")?;
    fs::write(root.join("etc/group"), "root:x:0:\n")?;
    let server = "server { listen 80; root /usr/share/nginx/html; }";
    Ok(fs::write(
        root.join("etc/nginx/nginx.conf"),
        format!("daemon off; user root; pid /tmp/pid; events {{}} http {{ {server} }}\n"),
    )?)
}
