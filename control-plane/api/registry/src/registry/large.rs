//! Work on large inputs: only a few at a time, and on other threads than those that serve the remaining requests.

use crate::request::UserInfo;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;

/// Size in bytes from which an input is large. Smaller ones take a few milliseconds.
const LARGE: usize = 64 << 10;
/// An input needs a slot for each multiple of this size.
const SLOT: usize = 128 << 10;
/// Size from which an input may have as many values as any, and so needs the most slots.
pub const LARGEST: usize = 4 * SLOT;
/// Room for two of the largest inputs. Each input may occupy a thread, and the runtime has 16 that may block.
const SLOTS: usize = 8;
/// Slots that one tenant may hold or wait for. The rest stays free while its webhooks are slow or its queue is long.
const SHARE: usize = SLOTS / 2;

tokio::task_local! {
    /// Set while a future has slots.
    static ADMITTED: ();
}

/// Whether an input with this size in bytes is large.
pub fn is_large(bytes: usize) -> bool {
    bytes >= LARGE
}

/// Does work that takes long. The other tasks of this thread move to another one meanwhile.
pub fn blocking<T>(work: impl FnOnce() -> T) -> T {
    let has_threads =
        Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
    if has_threads { tokio::task::block_in_place(work) } else { work() }
}

/// A user, or all service accounts of a namespace, whose administrator can make any number of them.
fn tenant(user: &UserInfo) -> &str {
    let account = user.name.strip_prefix("system:serviceaccount:").and(user.name.rsplit_once(':'));
    account.map_or(&user.name, |(namespace, _)| namespace)
}

/// The queue of work on large inputs.
pub struct LargeWork {
    slots: Semaphore,
    /// The shares of the tenants that have such work.
    shares: Mutex<HashMap<String, Weak<Semaphore>>>,
}

impl LargeWork {
    pub(super) fn new() -> Self {
        LargeWork { slots: Semaphore::new(SLOTS), shares: Mutex::default() }
    }

    fn share(&self, tenant: &str) -> Arc<Semaphore> {
        let mut shares = self.shares.lock();
        shares.get(tenant).and_then(Weak::upgrade).unwrap_or_else(|| {
            let share = Arc::new(Semaphore::new(SHARE));
            shares.retain(|_, share| share.strong_count() > 0);
            shares.insert(tenant.to_owned(), Arc::downgrade(&share));
            share
        })
    }

    /// Does a user's work on an input with this size in bytes. Work on a large input waits for free slots and keeps them until it ends,
    /// as it does its memory. Work within such work needs no further slots.
    pub async fn run<F: Future>(&self, user: &UserInfo, bytes: usize, mut work: Pin<&mut F>) -> F::Output {
        if !is_large(bytes) || ADMITTED.try_with(|()| ()).is_ok() {
            return work.await;
        }
        let (share, needed) = (self.share(tenant(user)), bytes.min(LARGEST).div_ceil(SLOT) as u32);
        // The semaphores are never closed.
        let _slots = (share.acquire_many(needed).await, self.slots.acquire_many(needed).await);
        let apart = poll_fn(|context| blocking(|| work.as_mut().poll(context)));
        ADMITTED.scope((), apart).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::pin::pin;
    use std::sync::mpsc;

    fn user(name: &str) -> UserInfo {
        UserInfo::new(name, &[])
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn large_work_blocks_only_other_large_work() {
        let large = Arc::new(LargeWork::new());
        let (started, mut starts) = tokio::sync::mpsc::unbounded_channel();
        let mut running = Vec::new();
        for user in ["ann", "ben"].map(user) {
            let (large, started, (end, ended)) = (large.clone(), started.clone(), mpsc::channel::<()>());
            let task = tokio::spawn(async move {
                let block = async move {
                    started.send(()).unwrap();
                    ended.recv().unwrap_err()
                };
                // A part of large work needs no further slots.
                large.run(&user, 3 << 20, pin!(large.run(&user, 3 << 20, pin!(block)))).await;
            });
            starts.recv().await;
            running.push((end, task));
        }
        // Both block their threads, and the runtime has one worker.
        let small = large.clone();
        tokio::spawn(async move { small.run(&user("ann"), LARGE - 1, pin!(async {})).await }).await.unwrap();
        assert!(large.run(&user("cat"), LARGE, pin!(async {})).now_or_never().is_none());
        drop(running);
        large.run(&user("cat"), LARGE, pin!(async {})).await;
    }

    #[tokio::test]
    async fn a_tenant_whose_work_hangs_leaves_room_for_others() {
        let large = LargeWork::new();
        let hang = async |number: usize| {
            let account = user(&format!("system:serviceaccount:d:{number}"));
            large.run(&account, LARGEST, pin!(std::future::pending::<()>())).await;
        };
        let mut hanging = Box::pin(futures::future::join_all((0..SLOTS).map(hang)));
        assert!(hanging.as_mut().now_or_never().is_none());
        let runs = |name| large.run(&user(name), LARGEST, pin!(async {})).now_or_never().is_some();
        assert!(runs("system:serviceaccount:e:0") && runs("ann") && !runs("system:serviceaccount:d:new"));
        drop(hanging);
        assert!(runs("ben"));
        assert_eq!(large.shares.lock().len(), 1);
    }
}
