//! The traffic of a node's pods: reads what the eBPF programs have counted and reported, adds names, and serves and exports the figures.
//!
//! [`connections`] has who talks to whom, [`requests`] the calls within the connections, [`pods`] the packets of each pod, [`capture`]
//! their copies, and [`otlp`] the export. `skep_reports` has the shapes of the reports, which clients share.

pub mod capture;
mod cgroups;
pub mod connections;
pub mod otlp;
pub mod pods;
mod recent;
pub mod requests;
pub mod throttling;
mod workload;
