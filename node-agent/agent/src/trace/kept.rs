//! Keeps what a trace had to load: people often trace several connections, one after the other.

use crate::tasks;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long a value is kept after its last use.
const LIFETIME: Duration = Duration::from_secs(30);

/// At most one value, with the time of its last use.
pub(super) struct Kept<T>(Arc<Mutex<Option<(T, Instant)>>>);

impl<T> Default for Kept<T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<T: Send + 'static> Kept<T> {
    /// The value of an earlier call, if `renew` succeeds, else one from `load`. Needs a thread of the tokio runtime, and
    /// waits while another caller uses the value.
    pub(super) fn get<E>(
        &self,
        renew: impl FnOnce(&mut T) -> Result<(), E>,
        load: impl FnOnce() -> Result<T, E>,
    ) -> Result<MappedMutexGuard<'_, T>, E> {
        let mut kept = self.0.lock();
        let former = kept.take().and_then(|(mut value, _)| renew(&mut value).is_ok().then_some(value));
        let value = match former {
            Some(value) => value,
            None => {
                let value = load()?;
                tasks::spawn(remove_later(self.0.clone()));
                value
            }
        };
        Ok(MutexGuard::map(kept, |kept| &mut kept.insert((value, Instant::now())).0))
    }
}

async fn remove_later<T: Send>(kept: Arc<Mutex<Option<(T, Instant)>>>) {
    let mut pause = LIFETIME;
    loop {
        tokio::time::sleep(pause).await;
        match remove_unused(&kept) {
            Some(left) => pause = left,
            None => return,
        }
    }
}

/// Removes the value if its time is over; otherwise returns when to try again.
fn remove_unused<T>(kept: &Mutex<Option<(T, Instant)>>) -> Option<Duration> {
    // Somebody uses it.
    let Some(mut kept) = kept.try_lock() else { return Some(LIFETIME) };
    let left = LIFETIME.saturating_sub(kept.as_ref()?.1.elapsed());
    if left.is_zero() {
        *kept = None;
        return None;
    }
    Some(left)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[tokio::test(start_paused = true)]
    async fn a_value_is_removed_half_a_minute_after_its_last_use() {
        let (kept, loads) = (Kept::default(), Cell::new(0));
        let load = || {
            loads.set(loads.get() + 1);
            Ok::<u32, &str>(loads.get())
        };
        assert_eq!(kept.get(|_| Ok(()), load).map(|value| *value), Ok(1));
        for _ in 0..4 {
            tokio::time::sleep(Duration::from_secs(20)).await;
            assert_eq!(kept.get(|_| Ok(()), load).map(|value| *value), Ok(1));
        }
        tokio::time::sleep(LIFETIME + Duration::from_secs(1)).await;
        assert!(kept.0.lock().is_none());
        assert_eq!(kept.get(|_| Ok(()), load).map(|value| *value), Ok(2));
        assert_eq!(kept.get(|_| Err("outdated"), load).map(|value| *value), Ok(3));
        let failed = kept.get(|_| Err("outdated"), || Err("refused")).map(|value| *value);
        assert_eq!(failed, Err("refused"));
        assert!(kept.0.lock().is_none());
    }
}
