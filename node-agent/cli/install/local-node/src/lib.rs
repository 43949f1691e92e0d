//! The node and the server of this machine: their records, credentials and units, and calls to their programs and to the API.

pub mod address;
pub mod api;
pub mod api_address;
pub mod cluster_settings;
pub mod entries;
pub mod forwarding;
pub mod kubeconfigs;
pub mod last_snapshot;
pub mod machine_runtime;
pub mod own_node;
pub mod pod_network;
pub mod programs;
pub mod record;
pub mod secrets;
pub mod servers;
pub mod terminal;
pub mod units;
