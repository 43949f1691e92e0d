//! Finds the most recent missed start time of a schedule (`mostRecentScheduleTime`). Pure: no clock or I/O.

use jiff::{SignedDuration, Timestamp};
use skep_object::schedule::Schedule;
use std::time::Duration;

/// More missed start times than this cause a warning, since a clock may be wrong.
const MANY_MISSED: i64 = 100;
/// Tolerated clock skew.
const CLOCK_SKEW: SignedDuration = SignedDuration::from_millis(100);

/// A valid schedule that never occurs.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("time difference between two schedules is less than 1 second")]
pub(super) struct NeverOccurs;

/// Start times since the last run.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Missed {
    /// The start of the period that was searched.
    pub(super) since: Timestamp,
    /// The most recent one, if any.
    pub(super) latest: Option<Timestamp>,
    /// Their approximate number.
    pub(super) count: i64,
}

impl Missed {
    /// Whether the number suggests clock skew.
    pub(super) fn too_many(&self) -> bool {
        self.count > MANY_MISSED
    }
}

/// Finds the most recent start time after `last` and not before `now - deadline`.
pub(super) fn missed(
    schedule: &Schedule,
    last: Timestamp,
    deadline: Option<i64>,
    now: Timestamp,
) -> Result<Missed, NeverOccurs> {
    let earliest = deadline.and_then(|s| now.checked_sub(SignedDuration::from_secs(s)).ok());
    let since = earliest.map_or(last, |earliest| earliest.max(last));
    let first = schedule.next(since).ok_or(NeverOccurs)?;
    let second = schedule.next(first).ok_or(NeverOccurs)?;
    if now < first {
        return Ok(Missed { since, latest: None, count: 0 });
    }
    if now < second {
        return Ok(Missed { since, latest: Some(first), count: 0 });
    }
    let apart = second.as_second() - first.as_second();
    if apart < 1 {
        return Err(NeverOccurs);
    }
    // An estimate, since schedules may be uneven. Going back one more interval keeps it from being too late.
    let count = (now.as_second() - first.as_second()) / apart + 1;
    let estimate = first.checked_add(SignedDuration::from_secs((count - 2).saturating_mul(apart)));
    let mut latest = None;
    let mut next = estimate.ok().and_then(|estimate| schedule.next(estimate));
    while let Some(time) = next.filter(|time| *time <= now) {
        latest = Some(time);
        next = schedule.next(time);
    }
    Ok(Missed { since, latest, count })
}

/// Time until the next run (`nextScheduleTimeDuration`).
pub(super) fn until_next(schedule: &Schedule, last: Timestamp, now: Timestamp) -> Option<Duration> {
    let from = match missed(schedule, last, None, now) {
        Ok(Missed { latest: Some(latest), .. }) => latest,
        Ok(Missed { since, count: 0, .. }) => since,
        _ => now,
    };
    let wait = schedule.next(from)?.duration_since(now).checked_add(CLOCK_SKEW)?;
    Some(Duration::try_from(wait).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use jiff::tz::TimeZone;

    fn at(text: &str) -> Timestamp {
        format!("2026-01-05T{text}Z").parse().unwrap()
    }

    fn find(schedule: &str, last: &str, deadline: Option<i64>, now: &str) -> Missed {
        let schedule = Schedule::parse(schedule, &TimeZone::UTC).unwrap();
        missed(&schedule, at(last), deadline, at(now)).unwrap()
    }

    #[test]
    fn the_most_recent_missed_time_is_found() {
        let none = find("0 * * * *", "10:00:00", None, "10:59:59");
        assert_eq!((none.latest, none.count), (None, 0));
        let one = find("0 * * * *", "10:00:00", None, "11:30:00");
        assert_eq!(one.latest, Some(at("11:00:00")));
        let some = find("*/10 * * * *", "10:00:00", None, "10:35:00");
        assert_eq!((some.latest, some.count, some.too_many()), (Some(at("10:30:00")), 3, false));
        let many = find("* * * * *", "10:00:00", None, "11:45:30");
        assert_eq!((many.latest, many.too_many()), (Some(at("11:45:00")), true));
        // An uneven schedule: the first two times are four hours apart, the last two are not.
        let uneven = find("30 6-16/4 * * 1-5", "00:00:00", None, "15:00:00");
        assert_eq!(uneven.latest, Some(at("14:30:00")));
    }

    #[test]
    fn times_before_the_deadline_are_ignored() {
        let old = find("0 * * * *", "08:00:00", Some(60), "10:30:00");
        assert_eq!(old.latest, None);
        let fresh = find("0 * * * *", "08:00:00", Some(3600), "10:30:00");
        assert_eq!(fresh.latest, Some(at("10:00:00")));
        let never = Schedule::parse("0 0 31 2 *", &TimeZone::UTC).unwrap();
        assert_eq!(missed(&never, at("00:00:00"), None, at("01:00:00")), Err(NeverOccurs));
    }

    #[test]
    fn the_wait_is_until_the_next_scheduled_time() {
        let schedule = Schedule::parse("0 * * * *", &TimeZone::UTC).unwrap();
        let wait = |last: &str, now: &str| until_next(&schedule, at(last), at(now));
        let slack = Duration::from_millis(100);
        assert_eq!(wait("10:00:00", "10:59:00"), Some(Duration::from_secs(60) + slack));
        // The run that is due starts now, so the wait is until the next one.
        assert_eq!(wait("10:00:00", "11:15:00"), Some(Duration::from_secs(45 * 60) + slack));
    }
}
