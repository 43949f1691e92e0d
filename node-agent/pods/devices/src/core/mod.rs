//! Decisions about CPUs, memory and devices, and the messages to their plugins.

pub mod alignment;
pub mod allocated_devices;
pub mod assignment;
pub mod cpu_topology;
pub mod cpus;
pub mod device_claims;
pub mod device_health;
pub mod device_plugin;
pub mod devices;
pub mod dra_plugin;
pub mod memory;
pub mod pod_resources;
pub mod policy_options;
