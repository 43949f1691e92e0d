//! Tasks of the agent.

use futures::future::BoxFuture;
use std::os::fd::OwnedFd;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Spawns a task that nobody waits for. As trait objects, all tasks have the same type, and tokio's part of them is compiled once.
pub fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    let task: BoxFuture<'static, ()> = Box::pin(task);
    tokio::spawn(task);
}

/// Registers a descriptor, so that a task can wait until it is readable.
pub fn readable(fd: OwnedFd) -> std::io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: an `OwnedFd` stays open and the same until it is dropped.
    #[allow(unsafe_code)]
    Ok(unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) }?)
}
