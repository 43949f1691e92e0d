//! The difference between this machine's clock and that of a server, which tells its time in whole seconds.

use jiff::{SignedDuration, Timestamp};

const SECOND: SignedDuration = SignedDuration::from_secs(1);

/// Bounds for how far this machine's clock is ahead of the other one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Difference {
    least: SignedDuration,
    most: SignedDuration,
}

impl Difference {
    pub(super) const UNKNOWN: Difference =
        Difference { least: SignedDuration::MIN, most: SignedDuration::MAX };

    /// The other clock showed `theirs`, without the fraction of the second, at some time between `before` and `after`.
    pub(super) fn new(before: Timestamp, theirs: Timestamp, after: Timestamp) -> Self {
        Difference {
            least: before.duration_since(theirs).saturating_sub(SECOND),
            most: after.duration_since(theirs),
        }
    }

    /// What two comparisons say together. Several of them, spread over a second, are more exact than one.
    pub(super) fn and(self, other: Self) -> Self {
        Difference { least: self.least.max(other.least), most: self.most.min(other.most) }
    }

    /// Lower bound of the clock skew; zero if the clocks may be the same.
    pub(super) fn certain(self) -> SignedDuration {
        match (self.least, self.most) {
            // One of the clocks was set meanwhile.
            (least, most) if least > most => SignedDuration::ZERO,
            (least, _) if least.is_positive() => least,
            (_, most) if most.is_negative() => most,
            _ => SignedDuration::ZERO,
        }
    }
}

/// A warning for a difference beyond a second.
pub(super) fn warning(ahead: SignedDuration) -> Option<String> {
    let direction = if ahead.is_positive() { "ahead of" } else { "behind" };
    (ahead.abs() > SECOND).then(|| {
        format!(
            "the clock of this machine is at least {:.1} s {direction} the other server's, so times in the cluster would jump when \
             another server leads: set the clocks of all servers with `timedatectl set-ntp true`",
            ahead.abs().as_secs_f64()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares the clocks five times within a second. Each request takes 30 ms.
    fn measured(ahead: SignedDuration) -> SignedDuration {
        let start: Timestamp = "2026-05-01T12:00:00.4Z".parse().unwrap();
        let at = |milliseconds: i64| start + SignedDuration::from_millis(milliseconds);
        let one = |milliseconds: i64| {
            let theirs = (at(milliseconds + 15) - ahead).as_second();
            let theirs = Timestamp::from_second(theirs).unwrap();
            Difference::new(at(milliseconds), theirs, at(milliseconds + 30))
        };
        [0, 230, 460, 690, 920].map(one).into_iter().fold(Difference::UNKNOWN, Difference::and).certain()
    }

    #[test]
    fn a_difference_beyond_a_second_is_found_although_the_server_tells_whole_seconds() {
        for milliseconds in [-900, -100, 0, 100, 900] {
            let found = measured(SignedDuration::from_millis(milliseconds));
            assert!(found.abs() < SECOND, "{milliseconds}: {found:?}");
        }
        for milliseconds in [-90_000, -1300, 1300, 90_000] {
            let found = measured(SignedDuration::from_millis(milliseconds));
            let missing = SignedDuration::from_millis(milliseconds) - found;
            assert!(
                found.abs() > SECOND && missing.abs() < SignedDuration::from_millis(300),
                "{milliseconds}: {found:?}"
            );
        }
    }

    #[test]
    fn a_clock_that_is_set_meanwhile_is_not_reported() {
        let time = |text: &str| text.parse::<Timestamp>().unwrap();
        let (now, later) = (time("2026-05-01T12:00:00Z"), time("2026-05-01T13:00:00Z"));
        let (ahead, behind) = (Difference::new(later, now, later), Difference::new(now, later, now));
        assert!(ahead.certain().is_positive() && behind.certain().is_negative());
        assert_eq!(ahead.and(behind).certain(), SignedDuration::ZERO);
        assert_eq!(Difference::UNKNOWN.certain(), SignedDuration::ZERO);
    }

    #[test]
    fn a_warning_says_in_which_direction_the_clock_is_wrong() {
        let of = |milliseconds| warning(SignedDuration::from_millis(milliseconds)).unwrap_or_default();
        assert!(of(1500).contains("1.5 s ahead of") && of(-7200).contains("7.2 s behind"));
        assert_eq!(of(-900), "");
    }
}
