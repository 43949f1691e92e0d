//! Signs of a wrong clock.

use crate::join::discovery;
use jiff::{SignedDuration, Timestamp};
use std::collections::BTreeSet;

/// The same as that of the alert `SkepClockWrong`.
const TOLERANCE: SignedDuration = SignedDuration::from_mins(1);

/// Compares this machine's clock with those of the servers at these URLs, as far as they answer.
pub(super) fn warnings(servers: &BTreeSet<String>) -> Vec<String> {
    let compare = |url: &str| warning(url, discovery::unverified_clock_difference(url).ok()?);
    std::thread::scope(|scope| {
        let threads: Vec<_> = servers.iter().map(|url| scope.spawn(move || compare(url))).collect();
        threads.into_iter().filter_map(|thread| thread.join().ok()?).collect()
    })
}

fn warning(server: &str, ahead: SignedDuration) -> Option<String> {
    let direction = if ahead.is_positive() { "ahead of" } else { "behind" };
    (ahead.abs() > TOLERANCE).then(|| {
        format!(
            "the clock of this machine is {:#} {direction} that of the server at {}: run `timedatectl set-ntp true` on both machines",
            SignedDuration::from_secs(ahead.abs().as_secs()),
            server.trim_start_matches("https://")
        )
    })
}

/// A warning if the certificate in a file is not valid yet. That needs no second machine.
pub(super) fn before_certificate(file: &str, start: Timestamp, now: Timestamp) -> Option<String> {
    (start.duration_since(now) > TOLERANCE).then(|| {
        format!("the clock shows {now:.0}, but the certificate in {file} is valid from {start}: set the clock with `timedatectl set-ntp true`")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_is_more_than_a_minute_off_is_named() {
        let of = |seconds| warning("https://a:6443", SignedDuration::from_secs(seconds)).unwrap_or_default();
        assert_eq!([-60, 0, 60].map(of), ["", "", ""]);
        assert!(of(7200).contains("is 2h ahead of that of the server at a:6443"), "{}", of(7200));
        assert!(of(-90).contains("is 1m 30s behind"), "{}", of(-90));
        let (early, late) = (Timestamp::UNIX_EPOCH, "2026-05-01T12:00:00Z".parse().unwrap());
        assert!(before_certificate("a", late, early).unwrap().contains("the clock shows 1970"));
        assert_eq!(before_certificate("a", early, late), None);
    }
}
