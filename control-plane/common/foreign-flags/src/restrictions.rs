//! Judges values that restrict access or keep data, by whether Skep is at least as strict.

use crate::{Verdict, set};
use skep_object::duration::parse;

/// Judges a list of cipher suites for a server that offers all of its own.
pub(crate) fn ciphers(list: &str) -> Verdict {
    let is_listed = |suite: &String| list.split(',').any(|name| name.trim().starts_with(suite));
    let mut offered = ["ECDSA", "RSA"].into_iter().flat_map(|key| {
        ["AES_128_GCM", "AES_256_GCM", "CHACHA20_POLY1305"]
            .map(|cipher| format!("TLS_ECDHE_{key}_WITH_{cipher}"))
    });
    if offered.all(|suite| is_listed(&suite)) {
        return Verdict::Harmless;
    }
    Verdict::Refused(
        "the agent offers all six suites with ECDHE and AEAD: list them all, or remove the flag".to_owned(),
    )
}

/// Judges the lifetime of certificates that last for `own` in Skep.
pub(crate) fn lifetime(own: &str, asked: &str) -> Verdict {
    let difference = format!("Skep's certificates last for {own}");
    match (parse(own), parse(asked)) {
        (Ok(own), Ok(asked)) if asked == own => Verdict::Harmless,
        (Ok(own), Ok(asked)) if asked > own => Verdict::Differs(difference),
        _ => Verdict::Refused(format!(
            "{difference}: remove it, and ask for less by the expirationSeconds of a request"
        )),
    }
}

/// Gives a setting the interval of a cron schedule that repeats at least daily.
pub(crate) fn schedule(setting: &str, cron: &str) -> Verdict {
    let is_number = |field: &str| field.parse::<u8>().is_ok();
    let step = |field: &str, unit: char| {
        let count = if field == "*" { 1 } else { field.strip_prefix("*/")?.parse::<u8>().ok()? };
        (count > 0).then(|| format!("{count}{unit}"))
    };
    let interval = match cron.split_whitespace().collect::<Vec<_>>()[..] {
        ["@hourly"] => Some("1h".to_owned()),
        ["@daily" | "@midnight"] => Some("24h".to_owned()),
        ["@every", interval] => Some(interval.to_owned()),
        [minute, hour, "*", "*", "*"] if is_number(minute) && is_number(hour) => Some("24h".to_owned()),
        [minute, hour, "*", "*", "*"] if is_number(minute) => step(hour, 'h'),
        [minute, "*", "*", "*", "*"] => step(minute, 'm'),
        _ => None,
    };
    let refused = || {
        Verdict::Refused(format!("Skep takes snapshots at a fixed interval: remove it, and set {setting}"))
    };
    interval.map_or_else(refused, |interval| set(setting, &interval))
}
