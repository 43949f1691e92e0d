//! What tests need beside their own programs.

use anyhow::Result;

use super::CLUSTERS;
use crate::builder::{self, Profile};
use crate::cannot_run::CannotRun;
use crate::layout::Layout;
use crate::{apt, conda, helm, kubectl, prereq, python, routers};

/// Something that the tests of a crate need.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// Servers of other projects, and programs such as `nft`.
    Servers,
    /// The eBPF object, and a kernel that loads it.
    Ebpf,
    /// Skep's programs, and what clusters need.
    Programs,
    /// Helm, and the Python client of Kubernetes.
    Clients,
}

impl Need {
    /// Those of a crate.
    #[must_use]
    pub fn of(package: &str) -> &'static [Need] {
        match package {
            "skep-archives" | "skep-backup" | "skep-bgp" | "skep-firewall" | "skep-gateway" => {
                &[Need::Servers]
            }
            "skep-dataplane" => &[Need::Servers, Need::Ebpf],
            "skep" => &[Need::Servers, Need::Programs],
            "skep-operator" | "skep-tests" => &[Need::Programs, Need::Clients],
            _ => &[],
        }
    }

    /// Installs or builds it.
    ///
    /// # Errors
    /// [`CannotRun`] if the machine lacks something, and when a build fails.
    pub fn provide(self, layout: &Layout) -> Result<()> {
        match self {
            Need::Servers => servers(layout).map_err(CannotRun::because),
            Need::Ebpf => {
                prereq::kernel_ready().map_err(CannotRun::because)?;
                builder::provide_ebpf(layout)
            }
            Need::Programs => programs(layout),
            Need::Clients => {
                python::with_client(layout).map_err(CannotRun::because)?;
                // Installed here, so that parallel tests do not race. The tests that need Helm report a failure.
                let _ = helm::both_versions(layout);
                Ok(())
            }
        }
    }
}

fn servers(layout: &Layout) -> Result<()> {
    prereq::ensure(&[prereq::RUN, prereq::TEST])?;
    // Without an S3 server, a registry and a newer containerd, their tests say that they are skipped.
    let registry = apt::unpack_with_libraries("docker-registry", &layout.tools().join("docker-registry"));
    let alone = |_: &apt::Suite, package: &str| Ok(vec![package.to_owned()]);
    let containerd = apt::unpack_once(&layout.tools().join("containerd-sid"), "sid", &["containerd"], alone);
    for error in
        [registry.err(), containerd.err(), conda::backup_programs(layout).err()].into_iter().flatten()
    {
        eprintln!("warning: {error:#}");
    }
    routers::install(layout)?;
    apt::unpack_with_libraries("nginx", &layout.tools().join("nginx"))
}

fn programs(layout: &Layout) -> Result<()> {
    prereq::kernel_ready()
        .and_then(|()| prereq::disk_ready(&layout.target, CLUSTERS))
        .and_then(|()| prereq::ensure(&[prereq::RUN, prereq::TEST]))
        .map_err(CannotRun::because)?;
    let kubectl = kubectl::recent(layout).map_err(CannotRun::because)?;
    eprintln!("kubectl: {}", kubectl.display());
    builder::build(layout, Profile::Dev)
}
