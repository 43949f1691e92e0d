//! Durations in Go's format: `1h30m`, `1.5s`.

use jiff::SignedDuration;
use std::time::Duration;

/// Units by their names, in seconds.
const UNITS: [(&str, f64); 8] = [
    ("ns", 1e-9),
    ("us", 1e-6),
    ("µs", 1e-6),
    ("μs", 1e-6),
    ("ms", 1e-3),
    ("s", 1.0),
    ("m", 60.0),
    ("h", 3600.0),
];

/// Parses a duration in Go's format, such as `1m30s`; a negative one becomes zero.
///
/// # Errors
/// With Go's message.
pub fn parse(text: &str) -> Result<Duration, String> {
    let invalid = || format!("time: invalid duration {text:?}");
    let mut rest = text.strip_prefix(['+', '-']).unwrap_or(text);
    if rest == "0" {
        return Ok(Duration::ZERO);
    }
    if rest.is_empty() {
        return Err(invalid());
    }
    let mut seconds = 0.0;
    while !rest.is_empty() {
        let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
        let (digits, tail) = rest.split_at(end);
        let amount: f64 = digits.parse().map_err(|_| invalid())?;
        let end = tail.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(tail.len());
        let (unit, tail) = tail.split_at(end);
        if unit.is_empty() {
            return Err(format!("time: missing unit in duration {text:?}"));
        }
        let known = UNITS.iter().find(|(name, _)| *name == unit);
        let (_, length) = known.ok_or_else(|| format!("time: unknown unit {unit:?} in duration {text:?}"))?;
        seconds += amount * length;
        rest = tail;
    }
    if text.starts_with('-') {
        return Ok(Duration::ZERO);
    }
    Duration::try_from_secs_f64(seconds).map_err(|_| invalid())
}

/// Parses a duration in a setting or an annotation, which must not be negative. It also accepts forms such as `1h 30m` and `PT1H`.
pub fn parse_signed(text: &str) -> Result<SignedDuration, String> {
    if text == "0" {
        return Ok(SignedDuration::ZERO);
    }
    let parsed = text.parse::<SignedDuration>().ok().filter(|time| !time.is_negative());
    parsed.ok_or_else(|| format!("{text:?} is no duration such as 30s or 1m30s"))
}

/// Formats a duration like Go does (`10s`, `1m20s`, `5m0s`).
pub fn format(d: SignedDuration) -> String {
    let (s, millis) = (d.as_secs(), d.subsec_millis());
    if s == 0 && millis != 0 {
        return format!("{millis}ms");
    }
    let fraction = format!(".{millis:03}");
    let fraction = fraction.trim_end_matches('0').trim_end_matches('.');
    if s < 60 {
        format!("{s}{fraction}s")
    } else if s < 3600 {
        format!("{}m{}{fraction}s", s / 60, s % 60)
    } else {
        format!("{}h{}m{}{fraction}s", s / 3600, s / 60 % 60, s % 60)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed_as_in_go() {
        for (text, millis) in [
            ("10s", 10_000),
            ("1h30m", 5_400_000),
            ("1.5s", 1_500),
            (".5s", 500),
            ("+2ms", 2),
            ("0", 0),
            ("-5s", 0),
        ] {
            assert_eq!(parse(text), Ok(Duration::from_millis(millis)), "{text}");
        }
        for (text, why) in [
            ("", "time: invalid duration \"\""),
            ("soon", "time: invalid duration \"soon\""),
            ("1.2.3s", "time: invalid duration \"1.2.3s\""),
            ("10", "time: missing unit in duration \"10\""),
            ("10d", "time: unknown unit \"d\" in duration \"10d\""),
        ] {
            assert_eq!(parse(text), Err(why.to_owned()));
        }
    }

    #[test]
    fn durations_are_written_like_gos() {
        for (millis, text) in [
            (0, "0s"),
            (250, "250ms"),
            (1_000, "1s"),
            (10_000, "10s"),
            (15_001, "15.001s"),
            (60_000, "1m0s"),
            (63_500, "1m3.5s"),
            (3_600_000, "1h0m0s"),
        ] {
            assert_eq!(format(SignedDuration::from_millis(millis)), text);
        }
    }
}
