//! Ends a large response whose client has stopped reading. Its rest would keep old versions of objects in memory, and a part of the budget
//! for encoded lists, as long as the connection lasts.

use bytes::Bytes;
use parking_lot::Mutex;
use skep_registry::hooks::BodyError;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

/// How long a client may take for one piece.
const LIMIT: Duration = Duration::from_secs(60);

pub(super) type Pieces = Box<dyn Iterator<Item = Bytes> + Send>;

/// The pieces of a body, or an error once they were dropped.
pub(super) struct UntilStalled {
    /// With the time by which the next one has to be taken.
    rest: Arc<Mutex<Option<(Pieces, Instant)>>>,
    /// The server does not poll a body while its client does not read, so a task drops the pieces. It ends with the body.
    _watcher: JoinSet<()>,
}

impl UntilStalled {
    pub(super) fn new(pieces: Pieces) -> Self {
        let rest = Arc::new(Mutex::new(Some((pieces, Instant::now() + LIMIT))));
        let (watched, mut watcher) = (Arc::downgrade(&rest), JoinSet::new());
        let deadline = move || {
            let rest = watched.upgrade()?;
            let mut rest = rest.lock();
            rest.take_if(|(_, deadline)| *deadline <= Instant::now());
            rest.as_ref().map(|(_, deadline)| *deadline)
        };
        watcher.spawn(async move {
            while let Some(deadline) = deadline() {
                sleep_until(deadline).await;
            }
        });
        Self { rest, _watcher: watcher }
    }
}

impl Iterator for UntilStalled {
    type Item = Result<Bytes, BodyError>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut rest = self.rest.lock();
        let Some((pieces, deadline)) = &mut *rest else {
            return Some(Err(BodyError::new("the client has not read the response for a minute")));
        };
        *deadline = Instant::now() + LIMIT;
        pieces.next().map(Ok)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::sleep;

    #[tokio::test(start_paused = true)]
    async fn a_slow_client_continues_and_a_stalled_one_frees_the_rest_and_gets_an_error() {
        let piece = Bytes::from(vec![0; 10]);
        let mut body = UntilStalled::new(Box::new(std::iter::repeat_n(piece.clone(), 9)));
        for _ in 0..3 {
            sleep(LIMIT * 3 / 4).await;
            assert_eq!(body.next().unwrap().unwrap(), piece);
        }
        assert!(!piece.is_unique());
        sleep(LIMIT * 5 / 4).await;
        assert!(piece.is_unique() && body.next().unwrap().is_err());
    }
}
