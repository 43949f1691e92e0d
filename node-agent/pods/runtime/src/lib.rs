//! The container runtime: its interface ([`cri`]), the [`logs`] that it writes, and probes of its containers ([`prober`]).

pub mod cri;
pub mod logs;
pub mod prober;
