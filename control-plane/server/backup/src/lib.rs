//! Copies of snapshots in an S3 bucket. They are encrypted before they leave the machine, since they have the keys of the cluster.
//!
//! [`Uploads`] follows the server's regular snapshots, and [`fetch()`] gets one back.

mod access;
mod fetch;
mod s3;
mod sealed;
#[cfg(test)]
mod tests;
mod uploads;

pub use access::{Access, Location};
pub use fetch::{Fetched, fetch};
pub use uploads::Uploads;

/// Runs work that blocks on the disk.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    tokio::task::spawn_blocking(work).await?
}
