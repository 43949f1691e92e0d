//! A cluster of Kubernetes' own programs that only runs pods: it has a network for them, but no proxy of Services.

use std::path::Path;

use anyhow::Result;

pub use super::kubelet::RESOLV_CONF;
use super::{Cluster, PROGRAMS};
use crate::api::Api;
use crate::cluster::Config;
use crate::layout::Layout;
use crate::prereq;

/// Starts the cluster that `create` records, with the programs in `folder`, and removes it after `work`.
///
/// # Errors
/// When a program is missing or does not start, and those of `create` and `work`.
pub fn with<T>(
    layout: &Layout,
    folder: &Path,
    create: impl FnOnce() -> Result<Config>,
    work: impl FnOnce(&Config, &Api) -> Result<T>,
) -> Result<T> {
    let programs = super::programs(folder, PROGRAMS)?;
    prereq::ensure(&[prereq::RUN, prereq::CERTIFICATES, prereq::OTHER_PLUGIN])?;
    let cluster = Cluster::start(layout, &programs, create()?, false)?;
    cluster.install_plugin()?;
    cluster.await_nodes()?;
    work(&cluster.config, &cluster.api)
}
