//! CPUs, memory and devices that containers have for themselves: from the node ([`manager`]) or by ResourceClaims ([`claims`]).

pub mod claims;
pub mod core;
pub mod manager;
pub mod numa;
pub mod topology;
