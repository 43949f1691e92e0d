//! Accepts connections despite temporary errors.

use std::io;
use std::time::Duration;

/// Delay after an error, in which other connections may end.
const RETRY: Duration = Duration::from_millis(50);

/// The next connection of a listener: `accept(|| listener.accept())`. An error, usually a lack of file descriptors, is logged once and
/// retried. Cancel-safe if the listener is.
pub async fn accept<T, F: Future<Output = io::Result<T>>>(mut attempt: impl FnMut() -> F) -> T {
    let mut is_logged = false;
    loop {
        match attempt().await {
            Ok(connection) => return connection,
            Err(error) if !is_logged => tracing::warn!(%error, "cannot accept a connection; retrying"),
            Err(_) => {}
        }
        is_logged = true;
        tokio::time::sleep(RETRY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn errors_are_retried_after_a_delay() {
        let mut results = vec![Ok(7), Err(io::ErrorKind::Other.into()), Err(io::ErrorKind::Other.into())];
        let began = tokio::time::Instant::now();
        assert_eq!(accept(|| std::future::ready(results.pop().unwrap())).await, 7);
        assert_eq!(began.elapsed(), 2 * RETRY);
    }
}
