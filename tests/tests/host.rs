//! Tests in which the machine itself is the node. They run one at a time.

mod agent_kill;
mod bandwidth;
mod connections;
mod databases;
mod devices;
mod dns;
mod eviction;
mod metrics;
mod pods;
mod service_mesh;
mod status;
mod streams;
