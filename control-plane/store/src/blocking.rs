//! Work that waits for the disk or needs long, on threads where it delays nobody.

use std::thread;

use tokio::{
    sync::mpsc,
    task::{self, JoinHandle},
};

#[cfg(test)]
use crate::simulation;

/// Runs blocking work.
pub(crate) fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    #[cfg(test)]
    if simulation::is_running() {
        return simulation::spawn(work);
    }
    task::spawn_blocking(work)
}

/// Runs blocking work that sends items to `queue`. Its argument sends one, and returns false once nobody receives them any more.
pub(crate) fn produce<T: Send + 'static>(
    queue: mpsc::Sender<T>,
    work: impl FnOnce(&mut dyn FnMut(T) -> bool) + Send + 'static,
) {
    #[cfg(test)]
    if simulation::is_running() {
        simulation::produce(queue, work);
        return;
    }
    task::spawn_blocking(move || work(&mut |item| queue.blocking_send(item).is_ok()));
}

/// Runs blocking work that receives the items of `queue`. `work` gets a function that waits for the next item.
pub(crate) fn consume<T: Send + 'static, R: Send + 'static>(
    mut queue: mpsc::Receiver<T>,
    work: impl FnOnce(&mut dyn FnMut() -> Option<T>) -> R + Send + 'static,
) -> JoinHandle<R> {
    #[cfg(test)]
    if simulation::is_running() {
        return simulation::consume(queue, work);
    }
    task::spawn_blocking(move || work(&mut || queue.blocking_recv()))
}

/// Runs two pieces of blocking work at the same time, and waits for both. The first one may panic.
pub(crate) fn both<A: Send, B>(
    first: impl FnOnce() -> A + Send,
    second: impl FnOnce() -> B,
) -> (thread::Result<A>, B) {
    #[cfg(test)]
    if simulation::is_running() {
        return (Ok(first()), second());
    }
    thread::scope(|scope| {
        let first = scope.spawn(first);
        let second = second();
        (first.join(), second)
    })
}
