//! What the agent's top crate shares with the crates below it: the node's status, tasks, plain HTTP, and small views of API objects.

pub mod collected;
pub mod dns_http;
pub mod gateway;
pub mod optional;
pub mod plain_http;
pub mod pod_ports;
pub mod pod_view;
pub mod pods_cgroup;
pub mod status;
pub mod subnets;
pub mod tasks;
