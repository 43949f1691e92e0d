//! Whether the node's dataplane has excluded an address, because its machine does not answer.

use skep_abi::remote::QUERY_PORT;
use socket2::{Domain, Socket, Type};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

/// The maximum age of an answer where an old one could lose a request, and of any answer that excludes.
pub(crate) const FRESH: Duration = Duration::from_millis(100);
/// The same where an old answer only delays a request. With many endpoints, [`FRESH`] would cost most requests a query.
pub(crate) const RECENT: Duration = Duration::from_secs(1);

const EPERM: i32 = 1;

/// Finds out whether an endpoint is excluded now.
pub(crate) type Query = Arc<dyn Fn(SocketAddr) -> bool + Send + Sync>;

/// The [`Query`] of the dataplane, which sends no packet. Without Skep's dataplane, nothing is excluded.
pub(crate) fn ask_dataplane(mut address: SocketAddr) -> bool {
    address.set_port(QUERY_PORT);
    Socket::new(Domain::for_address(address), Type::DGRAM, None)
        .is_ok_and(|socket| socket.connect(&address.into()).is_err_and(|error| means_exclusion(&error)))
}

/// Before Linux 6.1, the dataplane cannot choose the error of a call that it refuses.
fn means_exclusion(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::HostUnreachable || error.raw_os_error() == Some(EPERM)
}

/// The last answer about an endpoint, which all workers share.
#[derive(Debug, Default)]
pub(crate) struct Answer {
    is_excluded: AtomicBool,
    /// In nanoseconds since the gateway's start; zero before the first query.
    given_at: AtomicU64,
}

impl Answer {
    /// The answer, unless it is too old. `now` is the time since the gateway's start.
    pub(crate) fn get(&self, now: Duration, max_age: Duration) -> Option<bool> {
        let (given_at, is_excluded) = (self.given_at.load(Acquire), self.is_excluded.load(Relaxed));
        let age = now.saturating_sub(Duration::from_nanos(given_at));
        (given_at != 0 && age < if is_excluded { FRESH } else { max_age }).then_some(is_excluded)
    }

    /// Returns the previous answer.
    pub(crate) fn replace(&self, now: Duration, is_excluded: bool) -> bool {
        let previous = self.is_excluded.swap(is_excluded, Relaxed);
        self.given_at.store(u64::try_from(now.as_nanos()).unwrap_or(u64::MAX).max(1), Release);
        previous
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_errors_of_the_dataplane_mean_exclusion() {
        let means = |number| means_exclusion(&io::Error::from_raw_os_error(number));
        // EHOSTUNREACH and EPERM; then EAGAIN, EACCES, EMFILE, EADDRNOTAVAIL and ENETUNREACH.
        assert_eq!(([113, 1].map(means), [11, 13, 24, 99, 101].map(means)), ([true; 2], [false; 5]));
        assert!(!ask_dataplane(([127, 0, 0, 1], 80).into()));
    }
}
