//! The period and the traffic that a command is about. Pure: no clock or I/O.

use anyhow::{Result, ensure};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, civil};
use skep_object::duration;
use skep_reports::{HistoryQuery, TrafficFilter, WEEK};

pub(crate) const MINUTE: u32 = 60;
pub(crate) const HOUR: u32 = 3600;
pub(crate) const DAY: u32 = 24 * HOUR;

/// Parses a positive duration, which may be a number of days, as seconds.
pub(crate) fn seconds(text: &str) -> Result<u32, &'static str> {
    let days = text.strip_suffix('d').and_then(|days| days.parse::<u32>().ok()?.checked_mul(DAY));
    let seconds = days.or_else(|| duration::parse(text).ok()?.as_secs().try_into().ok());
    seconds.filter(|seconds| *seconds > 0).ok_or("expected a duration such as 30s, 10m, 12h or 7d")
}

/// Formats seconds as Kubernetes does.
pub(crate) fn length(seconds: f64) -> String {
    duration::format(SignedDuration::from_secs(seconds.round() as i64))
}

/// A time as users write it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Time {
    Ago(u32),
    At(Timestamp),
    /// The last one with this time of day, in UTC.
    OfDay(civil::Time),
}

impl Time {
    fn parse(text: &str) -> Result<Self, &'static str> {
        let in_utc = || TimeZone::UTC.to_timestamp(text.parse::<civil::DateTime>().ok()?).ok();
        // Without a colon, a number could be a time of day.
        let of_day = || text.parse().ok().filter(|_| text.contains(':')).map(Self::OfDay);
        let at = || text.parse().ok().or_else(in_utc).map(Self::At);
        let time = seconds(text).ok().map(Self::Ago).or_else(at).or_else(of_day);
        time.ok_or(
            "expected a duration such as 10m or 2d, or a time in UTC such as 14:05 or 2027-01-31T14:05",
        )
    }

    /// Seconds since 1970.
    fn before(self, now: i64) -> i64 {
        match self {
            Self::Ago(seconds) => now - i64::from(seconds),
            Self::At(at) => at.as_second(),
            Self::OfDay(time) => {
                now - (now - time.duration_since(civil::Time::MIN).as_secs()).rem_euclid(DAY.into())
            }
        }
    }
}

/// Some time of the last week.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Period {
    /// Its length.
    pub(crate) seconds: u32,
    /// Its end in seconds since 1970; `None` for now.
    pub(crate) until: Option<u32>,
}

impl Period {
    pub(crate) const fn last(seconds: u32) -> Self {
        Period { seconds, until: None }
    }

    /// The query for its figures, in intervals of this length.
    pub(crate) fn query(self, step: u32) -> HistoryQuery {
        HistoryQuery { since: self.seconds, until: self.until, step: Some(step), ..HistoryQuery::default() }
    }
}

/// Two times for people, such as `from 2027-01-31 14:05:00 to 14:06:00 UTC`.
pub(crate) fn text(from: Timestamp, until: Timestamp) -> String {
    let is_same_day = from.strftime("%F").to_string() == until.strftime("%F").to_string();
    format!(
        "from {} to {} UTC",
        from.strftime("%F %T"),
        until.strftime(if is_same_day { "%T" } else { "%F %T" })
    )
}

/// The flags for a period.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct PeriodFlags {
    /// Show the past, from this time on: a duration before now such as 10m or 2d, or a time in UTC such as 14:05 or 2027-01-31T14:05.
    /// Nodes keep a week.
    #[arg(long, value_name = "TIME", value_parser = Time::parse)]
    since: Option<Time>,
    /// The end of that period, in the same form. Default: now.
    #[arg(long, value_name = "TIME", value_parser = Time::parse, requires = "since")]
    until: Option<Time>,
}

impl PeriodFlags {
    pub(crate) const fn is_set(&self) -> bool {
        self.since.is_some()
    }

    /// `None` without `--since`. What is more than a week before its end is left out.
    pub(crate) fn period(&self, now: Timestamp) -> Result<Option<Period>> {
        let Some(since) = self.since else { return Ok(None) };
        // Rounded down, so that a period from a whole minute does not reach into the one before.
        let (now, from) = (now.as_second(), since.before(now.as_second()));
        // A time of day that is yet to come is still that after the beginning.
        let until = self.until.map(|until| match until {
            Time::OfDay(_) if matches!(since, Time::OfDay(_) | Time::At(_)) => {
                until.before(from + i64::from(DAY))
            }
            _ => until.before(now),
        });
        let until = until.filter(|until| *until < now);
        let seconds = until.unwrap_or(now) - from;
        ensure!(
            seconds > 0,
            "--since must be before {}; times are in UTC",
            if until.is_some() { "--until" } else { "now" }
        );
        let until = until.map(|until| until.clamp(0, u32::MAX.into()) as u32);
        Ok(Some(Period { seconds: seconds.min(WEEK.into()) as u32, until }))
    }
}

/// The flags that select traffic by its sides. Of several values for one flag, one must match.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct FilterFlags {
    /// Only traffic from or to this address, CIDR, node, or pod, workload or Service as NAME or NAMESPACE/NAME; can be repeated.
    #[arg(long = "peer", value_name = "PEER")]
    peers: Vec<String>,
    /// Only traffic to this port of the server, which behind a Service is the target port; can be repeated.
    #[arg(long = "port", value_name = "PORT")]
    ports: Vec<u16>,
    /// Only traffic to hosts with this DNS name or one below it, and queries for such names; can be repeated.
    #[arg(long = "name", value_name = "NAME")]
    names: Vec<String>,
}

impl FilterFlags {
    pub(crate) fn filter(&self) -> TrafficFilter {
        let FilterFlags { peers, ports, names } = self.clone();
        TrafficFilter { namespaces: Vec::new(), peers, ports, names }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_positive_durations_are_accepted() {
        assert_eq!(["10m", "1h30s", "7d"].map(seconds), [Ok(600), Ok(3630), Ok(WEEK)]);
        assert!(
            ["10", "", "0s", "0d", "99999999d", "-5m", "2000000h"]
                .iter()
                .all(|text| Time::parse(text).is_err())
        );
    }

    #[test]
    fn periods_are_written_as_durations_or_times() {
        let now: Timestamp = "2027-01-31T10:00:00.9Z".parse().unwrap();
        let ago = |seconds: u32| Some(now.as_second() as u32 - seconds);
        for (since, until, expected) in [
            ("10m", "", Some((600, None))),
            ("30d", "", Some((WEEK, None))),
            ("2h", "1h", Some((HOUR, ago(HOUR)))),
            ("09:00", "09:01", Some((60, ago(3540)))),
            ("09:00", "11:00", Some((HOUR, None))),
            ("23:30", "00:30", Some((HOUR, ago(9 * HOUR + 1800)))),
            ("2027-01-29 09:00", "09:30", Some((1800, ago(2 * DAY + 1800)))),
            ("2027-01-31T10:00:00+02:00", "2027-01-31T09:00Z", Some((HOUR, ago(HOUR)))),
            ("2027-01-31", "", Some((10 * HOUR, None))),
            ("1h", "2h", None),
            ("2027-02-01", "", None),
        ] {
            let flags =
                PeriodFlags { since: Some(Time::parse(since).unwrap()), until: Time::parse(until).ok() };
            let found = flags.period(now).ok().flatten().map(|period| (period.seconds, period.until));
            assert_eq!(found, expected, "{since} to {until}");
        }
    }
}
