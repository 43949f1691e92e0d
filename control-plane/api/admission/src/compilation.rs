//! Compiles the expressions of policies and webhooks: when they change, and on threads that may block, because it can take long.
//! A request that arrives before the end waits for it.

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use std::sync::{Arc, OnceLock};
use tokio::task::spawn_blocking;

/// The result of a compilation, once it is complete.
pub(crate) type Compiled<T> = Shared<BoxFuture<'static, Result<Arc<T>, String>>>;

/// A compilation that takes place at most once.
pub(crate) struct Compilation<T>(OnceLock<Compiled<T>>);

impl<T> Default for Compilation<T> {
    fn default() -> Self {
        Compilation(OnceLock::new())
    }
}

impl<T: Send + Sync + 'static> Compilation<T> {
    /// Starts the compilation, unless it has started before. It goes on if nobody waits for its result.
    pub(crate) fn start(&self, compile: impl FnOnce() -> Result<T, String> + Send + 'static) -> Compiled<T> {
        let start = || {
            let running = spawn_blocking(move || skep_api::compiling::shared(compile).map(Arc::new));
            async move { running.await.unwrap_or_else(|why| Err(why.to_string())) }.boxed().shared()
        };
        self.0.get_or_init(start).clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::mpsc;

    #[tokio::test]
    async fn parallel_requests_wait_for_one_compilation_without_blocking_the_runtime() {
        let (compilation, runs) = (Compilation::default(), Arc::new(AtomicUsize::new(0)));
        let (permit, permitted) = mpsc::channel::<()>();
        let counted = runs.clone();
        let first = compilation.start(move || {
            permitted.recv().unwrap();
            Ok(counted.fetch_add(1, Ordering::Relaxed))
        });
        // Nobody waits for the first result any more.
        drop(first);
        let second = compilation.start(|| panic!("compiled again"));
        // The only thread of this runtime is free to end the compilation.
        let (compiled, ()) = tokio::join!(second, async { permit.send(()).unwrap() });
        assert_eq!(compiled, Ok(Arc::new(0)));
        assert_eq!(runs.load(Ordering::Relaxed), 1);
    }

    #[tokio::test]
    async fn compilation_that_panics_is_a_failure_of_its_expressions() {
        let compilation = Compilation::<()>::default();
        assert!(compilation.start(|| panic!("a defect")).await.is_err());
    }
}
