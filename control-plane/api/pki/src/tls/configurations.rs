//! TLS configurations of clients that differ in the authorities that they trust.

use super::TlsError;
use parking_lot::Mutex;
use rustls::ClientConfig;
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use tokio::sync::OnceCell;

/// Maximum number of configurations that are kept.
const MAX_KEPT: usize = 256;

type Cell = Arc<OnceCell<Arc<ClientConfig>>>;

/// Configurations by what they are built from.
pub struct Configurations<K>(Mutex<HashMap<K, Cell>>);

impl<K> Default for Configurations<K> {
    fn default() -> Self {
        Configurations(Mutex::new(HashMap::new()))
    }
}

impl<K: Clone + Eq + Hash> Configurations<K> {
    /// The configuration for a key. The first call builds it, on a thread that may block: the system has more than a hundred
    /// authorities. A failure is not kept.
    ///
    /// # Errors
    /// Those of `build`.
    pub async fn get(
        &self,
        key: &K,
        build: impl FnOnce() -> Result<Arc<ClientConfig>, TlsError> + Send + 'static,
    ) -> Result<Arc<ClientConfig>, TlsError> {
        let cell = self.cell(key);
        let build = || async {
            let built = tokio::task::spawn_blocking(build).await;
            built.unwrap_or_else(|why| Err(TlsError::Interrupted(why)))
        };
        cell.get_or_try_init(build).await.cloned()
    }

    fn cell(&self, key: &K) -> Cell {
        let mut all = self.0.lock();
        if let Some(known) = all.get(key) {
            return known.clone();
        }
        if all.len() >= MAX_KEPT {
            all.clear();
        }
        let new = Cell::default();
        all.insert(key.clone(), new.clone());
        new
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};

    fn unverified() -> Result<Arc<ClientConfig>, TlsError> {
        Ok(skep_tls::unverified()?)
    }

    #[tokio::test]
    async fn concurrent_requests_build_a_configuration_once() {
        let (all, builds) = (Configurations::default(), Arc::new(AtomicUsize::new(0)));
        let get = async |key: &'static str| {
            let builds = builds.clone();
            let build = move || {
                builds.fetch_add(1, Ordering::Relaxed);
                unverified()
            };
            all.get(&key, build).await.unwrap()
        };
        let (one, two, other) = tokio::join!(get("a"), get("a"), get("b"));
        assert!(Arc::ptr_eq(&one, &two) && !Arc::ptr_eq(&one, &other));
        assert!(Arc::ptr_eq(&one, &get("a").await));
        assert_eq!(builds.load(Ordering::Relaxed), 2);
    }

    #[tokio::test]
    async fn failure_does_not_prevent_a_later_build() {
        let all = Configurations::default();
        let failed = all.get(&1, || Err(rustls::Error::DecryptError.into())).await;
        assert!(matches!(failed, Err(TlsError::Rustls(_))));
        assert!(all.get(&1, unverified).await.is_ok());
    }

    #[tokio::test]
    async fn number_of_configurations_is_limited() {
        let (all, one) = (Configurations::default(), unverified().unwrap());
        for key in 0..3 * MAX_KEPT {
            let one = one.clone();
            all.get(&key, move || Ok(one)).await.unwrap();
        }
        assert!(all.0.lock().len() <= MAX_KEPT);
    }
}
