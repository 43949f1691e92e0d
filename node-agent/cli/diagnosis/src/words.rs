//! Figures and lists in sentences.

use jiff::{SignedDuration, Timestamp};

/// `3 ms` or `1.5 s`.
pub(crate) fn time(seconds: f64) -> String {
    match seconds {
        ..0.001 => format!("{:.1} ms", seconds * 1e3),
        ..0.9995 => format!("{:.0} ms", seconds * 1e3),
        ..10.0 => format!("{seconds:.1} s"),
        ..120.0 => format!("{seconds:.0} s"),
        _ => format!("{:.0} min", seconds / 60.0),
    }
}

/// The time of day that was `age` seconds before `now`.
pub(crate) fn clock(now: Timestamp, age: f64) -> String {
    let then = SignedDuration::try_from_secs_f64(age).ok().and_then(|age| now.checked_sub(age).ok());
    then.unwrap_or(now).strftime("%H:%M:%S UTC").to_string()
}

/// `a and b`, or `a, b and 98 more`.
pub fn listed(names: impl IntoIterator<Item = impl ToString>) -> String {
    let names = Vec::from_iter(names.into_iter().map(|name| name.to_string()));
    match names.as_slice() {
        [] => String::new(),
        [one] => one.clone(),
        [first, second] => format!("{first} and {second}"),
        [first, second, third] => format!("{first}, {second} and {third}"),
        [first, second, more @ ..] => format!("{first}, {second} and {} more", more.len()),
    }
}

/// `1 pod` or `3 pods`.
pub(crate) fn counted(number: f64, noun: &str) -> String {
    let number = number.round();
    format!("{number} {noun}{}", if number == 1.0 { "" } else { "s" })
}

/// A command for a shell. Names come from the network, too, so characters that a shell would interpret are replaced.
pub(crate) fn kubectl(arguments: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || " -_./:=,".contains(c);
    format!("kubectl {}", arguments.replace(|c| !is_plain(c), "_"))
}
