//! What the kubelet's jobs use of the machine: its capacity, clocks, disks, programs and sockets.

pub mod clock;
pub mod command;
pub mod disk_usage;
mod keep_alive;
pub mod machine;
pub mod record;
#[allow(missing_docs, reason = "each metric has its help text")]
pub mod timings;

pub use keep_alive::keep_alive;
