//! Common code of the end-to-end tests: clusters, kubectl, and snapshots of the machine.
//!
//! The clusters are started by the same code as those of users, and removed when the test ends for any reason. Tests fail on
//! machines that cannot run them; `cargo xtask test` checks that before.

pub mod acme;
pub mod browser;
mod builds;
mod cluster;
pub mod connectivity;
pub mod differential;
pub mod dns;
pub mod drivers;
pub mod kube_proxy;
mod kubectl;
pub mod kubelet;
mod load;
mod machine;
pub mod matrix;
mod nodes;
mod number;
pub mod objects;
pub mod pods;
mod programs;
pub mod reach;
pub mod servers;
pub mod soak;
mod state;
pub mod traffic;
pub mod transcript;
mod volumes;

pub use builds::another_build;
pub use cluster::TestCluster;
pub use kubectl::Output;
pub use load::LoadClient;
pub use machine::Snapshot;
pub use xtask::proc::until;

/// Blocks until `holds` returns true; returns false at the time limit of tests. The pauses grow with the wait, because each attempt takes
/// CPU time from the clusters.
pub(crate) fn poll(mut holds: impl FnMut() -> bool) -> bool {
    let start = std::time::Instant::now();
    until(skep_testing::wait::LIMIT, || {
        std::thread::sleep((start.elapsed() / 5).min(std::time::Duration::from_millis(250)));
        holds()
    })
}

/// Size of a sample: the first number in the gate, the second with `cargo xtask test --long`.
pub fn sample((gate, long): (usize, usize)) -> usize {
    if skep_testing::run::is_long() { long } else { gate }
}

/// Versions of a client, the oldest first: the newest in the gate, all with `cargo xtask test --long`.
pub fn versions<T, const N: usize>(all: [T; N]) -> impl Iterator<Item = T> {
    all.into_iter().skip(sample((N - 1, 0)))
}
