//! The commands that set a machine up, show its state and reset it.

pub mod bootstrap_token;
pub mod bundle;
mod first_pool;
pub mod flags;
pub mod import;
pub mod init;
pub mod join;
pub mod kubeconfig;
pub mod reset;
pub mod restore;
pub mod snapshot;
pub mod status;
mod system_files;
pub mod token;
mod volumes;
