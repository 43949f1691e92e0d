//! Settings, command lines of the daemons, and containerd's configuration, for installed machines and for clusters of a checkout.

pub mod cluster;
pub mod commands;
pub mod containerd;
pub mod crun;
pub mod files;
pub mod hardening;
pub mod paths;
pub mod proxy;
pub mod registries;
pub mod settings;
pub mod shim;
pub mod text;

pub use cluster::{Cluster, Node};
pub use paths::{NodeFiles, Paths};
pub use settings::Settings;
pub use skep_settings::api_address;

/// Reference of the sandbox image ("pause"). It has a version as its tag, so that it is never pulled.
pub const PAUSE_IMAGE: &str = concat!("localhost/skep-pause:", env!("CARGO_PKG_VERSION"));
