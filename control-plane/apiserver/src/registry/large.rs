//! Work on large inputs: only a few at a time, and on other threads than those that serve the remaining requests.

use std::future::poll_fn;
use std::pin::Pin;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;

/// Size in bytes from which an input is large. Smaller ones take a few milliseconds.
const LARGE: usize = 64 << 10;
/// An input needs a slot for each multiple of this size.
const SLOT: usize = 128 << 10;
/// Size from which an input may have as many values as any, and so needs the most slots.
pub(crate) const LARGEST: usize = 4 * SLOT;
/// Room for two of the largest inputs. Each input may occupy a thread, and the runtime has 16 that may block.
const SLOTS: usize = 8;

tokio::task_local! {
    /// Set while a future has slots.
    static ADMITTED: ();
}

/// Whether an input with this size in bytes is large.
pub(crate) fn is_large(bytes: usize) -> bool {
    bytes >= LARGE
}

/// The queue of work on large inputs.
pub(crate) struct LargeWork(Semaphore);

impl LargeWork {
    pub(super) fn new() -> Self {
        LargeWork(Semaphore::new(SLOTS))
    }

    /// Does work on an input with this size in bytes. That on a large one waits for its turn, unless it is part of other such work, and
    /// keeps its slots until it ends, like its memory.
    pub(crate) async fn run<F: Future>(&self, bytes: usize, mut work: Pin<&mut F>) -> F::Output {
        if !is_large(bytes) || ADMITTED.try_with(|()| ()).is_ok() {
            return work.await;
        }
        // The semaphore is never closed.
        let _slots = self.0.acquire_many(bytes.min(LARGEST).div_ceil(SLOT) as u32).await;
        let has_threads = Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread;
        let apart = poll_fn(|context| match has_threads {
            // The other tasks of this thread move to another one meanwhile.
            true => tokio::task::block_in_place(|| work.as_mut().poll(context)),
            false => work.as_mut().poll(context),
        });
        ADMITTED.scope((), apart).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::pin::pin;
    use std::sync::{Arc, mpsc};

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn large_work_blocks_only_other_large_work() {
        let large = Arc::new(LargeWork::new());
        let (started, mut starts) = tokio::sync::mpsc::unbounded_channel();
        let mut running = Vec::new();
        for _ in 0..2 {
            let (large, started, (end, ended)) = (large.clone(), started.clone(), mpsc::channel::<()>());
            let task = tokio::spawn(async move {
                let block = async move {
                    started.send(()).unwrap();
                    ended.recv().unwrap_err()
                };
                // A part of large work needs no further slots.
                large.run(3 << 20, pin!(large.run(3 << 20, pin!(block)))).await;
            });
            starts.recv().await;
            running.push((end, task));
        }
        // Both block their threads, and the runtime has one worker.
        let small = large.clone();
        tokio::spawn(async move { small.run(LARGE - 1, pin!(async {})).await }).await.unwrap();
        assert!(large.run(LARGE, pin!(async {})).now_or_never().is_none());
        drop(running);
        large.run(LARGE, pin!(async {})).await;
    }
}
