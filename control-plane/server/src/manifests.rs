//! Flags for the manifests folder.

use clap::Args;
use clap::builder::{BoolishValueParser, OsStringValueParser, TypedValueParser};
use std::path::PathBuf;

/// Flags for the manifests folder.
#[derive(Args, Debug, Clone)]
pub(crate) struct ManifestFlags {
    #[arg(long, value_parser = OsStringValueParser::new().map(PathBuf::from))]
    manifests_dir: PathBuf,
    #[arg(long, action = clap::ArgAction::Set, value_parser = BoolishValueParser::new())]
    manifests_prune: bool,
}

impl ManifestFlags {
    /// The settings of the server with this number; none if it has no folder.
    pub(crate) fn config(&self, member: skep_store::MemberId) -> Option<skep_manifests::Config> {
        let dir = Some(self.manifests_dir.clone()).filter(|dir| !dir.as_os_str().is_empty())?;
        Some(skep_manifests::Config { dir, prunes: self.manifests_prune, server: format!("{member:016x}") })
    }
}
