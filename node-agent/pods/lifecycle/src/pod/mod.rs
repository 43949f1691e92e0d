//! What a pod needs and what to do next with it: admission, the configuration of sandbox
//! and containers, the state machine in [`plan`], and the status. Pure: no clock or I/O.

pub mod admit;
pub mod allocation;
pub mod apparmor;
pub mod backoff;
pub mod cgroups;
pub mod dns;
pub mod endpoint_removal;
pub mod env;
pub mod env_file;
mod final_status;
pub mod huge_pages;
pub mod ignored;
pub mod image_volume;
pub mod interrupted;
pub mod log_request;
pub mod manifest;
pub mod observed;
mod phase;
pub mod plan;
pub mod pod_level;
pub mod preempt;
pub mod probe;
pub mod reserved;
pub mod resize;
pub mod resources;
pub mod restart_all;
mod restart_reason;
pub mod rules;
pub mod runtime_features;
pub mod runtime_kind;
pub mod sandbox;
pub mod settings;
pub mod spec;
pub mod status;
pub mod swap;
pub mod sysctl;
pub mod termination_message;
#[cfg(test)]
mod tests;
pub mod user_namespace;
pub mod volume_mount;
