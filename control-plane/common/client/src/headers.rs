//! Headers of responses.

use http::HeaderMap;
use http::header::RETRY_AFTER;
use std::time::Duration;

/// The pause that a response asks for, in seconds or until a date.
pub fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?;
    let until = || {
        let date = jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(text).ok()?;
        Some(date.duration_since(jiff::Timestamp::now()).try_into().unwrap_or_default())
    };
    text.parse().map(Duration::from_secs).ok().or_else(until)
}
