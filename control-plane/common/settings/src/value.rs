//! Checks the values of settings, and normalizes them to the form that the daemons parse.

use crate::Kind;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

/// Characters that word processors and web pages substitute for quotation marks and spaces. Parsers treat them as letters.
const LOOKALIKES: [char; 8] =
    ['\u{201c}', '\u{201d}', '\u{201e}', '\u{2018}', '\u{a0}', '\u{202f}', '\u{200b}', '\u{2060}'];

/// Reads the values of a key of this kind. The error says what is wrong with them.
pub fn read(kind: Kind, values: &[String]) -> Result<Vec<String>, String> {
    let mut read = Vec::new();
    for value in values {
        check(value)?;
        let value = value.trim();
        let parts: Vec<&str> = if kind.takes_several() && kind != Kind::Arguments {
            // Lists from variables, such as `$no_proxy,10.0.0.0/8`, may have empty parts.
            value.split(',').map(str::trim).filter(|part| !part.is_empty()).collect()
        } else {
            vec![value]
        };
        if parts.is_empty() {
            return Err(format!("is {value:?}, but must be {}", form(kind)));
        }
        for part in parts {
            let one = one(kind, part).ok_or_else(|| format!("is {part:?}, but must be {}", form(kind)))?;
            read.push(one);
        }
    }
    match read.first() {
        Some(first) if kind == Kind::Arguments && !first.starts_with('-') => {
            Err(format!("is {first:?}, but must be {}", form(kind)))
        }
        _ => Ok(read),
    }
}

/// As [`read`], for one text with commas between its items. An empty text is an empty list.
pub fn normal(kind: Kind, text: &str) -> Result<String, String> {
    if text.is_empty() && kind.takes_several() {
        return Ok(String::new());
    }
    read(kind, &[text.to_owned()]).map(|items| items.join(","))
}

/// Refuses a text with a character that only looks like a quotation mark or a space.
pub fn check(text: &str) -> Result<(), String> {
    match text.chars().find(|c| LOOKALIKES.contains(c)) {
        Some(c) => Err(format!(
            "has the character U+{:04X}, which only looks like a quotation mark or a space: replace it with the ASCII character",
            u32::from(c)
        )),
        None => Ok(()),
    }
}

/// One value in the form that the daemons read; none if it is invalid.
fn one(kind: Kind, value: &str) -> Option<String> {
    let is_valid = match kind {
        Kind::Number(least, most) => {
            let number = value.parse::<u32>().ok().filter(|number| (least..=most).contains(number));
            return number.map(|number| number.to_string());
        }
        Kind::Choice(words) => return choice(words, value).map(str::to_owned),
        Kind::Duration => return duration(value),
        Kind::Size => return size(value),
        Kind::AddressOrNone | Kind::AddressWithPort | Kind::PathOrNone if value.is_empty() => true,
        Kind::Address | Kind::AddressOrNone | Kind::Addresses => return address(value),
        Kind::AddressWithPort => return address_with_port(value),
        Kind::Domain => {
            let name = value.strip_suffix('.').unwrap_or(value).to_lowercase();
            return is_dns_name(&name).then_some(name);
        }
        Kind::Count => matches!(value, "0" | "1" | "2"),
        Kind::Ranges => skep_base::cidr::parse(value).is_some(),
        Kind::Networks => value == "primary" || skep_base::cidr::parse(value).is_some(),
        Kind::Mirrors => is_mirror(value),
        Kind::Labels | Kind::Pairs => value.split_once('=').is_some_and(|(name, _)| !name.is_empty()),
        Kind::Taints => is_taint(value),
        // Audit events may also go to the standard output.
        Kind::Path => value == "-" || Path::new(value).is_absolute(),
        Kind::PathOrNone | Kind::File => Path::new(value).is_absolute(),
        Kind::Socket => {
            let path = value.strip_prefix("unix://").unwrap_or(value);
            return Path::new(path).is_absolute().then(|| path.to_owned());
        }
        Kind::Arguments => is_argument(value),
        Kind::Text | Kind::List | Kind::Joined | Kind::JoinedOrNone => !value.is_empty(),
    };
    is_valid.then(|| value.to_owned())
}

/// What a value of this kind must be.
pub fn form(kind: Kind) -> String {
    let text = match kind {
        Kind::Number(least, most) => return format!("a number from {least} to {most}"),
        Kind::Choice(words) => return format!("one of {}", words.join(", ")),
        Kind::Count => "0, 1 or 2",
        Kind::Duration => "a duration with its unit, such as 30s, 1h30m or 7d",
        Kind::Size => "a size such as 10Mi, or -1 for no limit",
        Kind::Address => "an address such as 192.0.2.1",
        Kind::AddressOrNone => "an address such as 10.96.0.10",
        Kind::AddressWithPort => "an address such as 192.0.2.1 or 192.0.2.1:6444",
        Kind::Addresses => {
            "an address such as 192.0.2.1, or one of each IP family such as 192.0.2.1,2001:db8::1"
        }
        Kind::Ranges => {
            "a range such as 10.244.0.0/16, or one of each IP family such as 10.244.0.0/16,fd00:10:244::/56"
        }
        Kind::Networks => "a list of ranges such as 10.0.0.0/8,fd00::/8, or primary",
        Kind::Domain => "a name of letters, digits, - and ., such as node-1 or cluster.local",
        Kind::Mirrors => "a registry with URLs, such as docker.io: [\"https://mirror.example.org\"]",
        Kind::Labels => "a label such as disk=ssd",
        Kind::Pairs => "a name with its value, such as memory=512Mi",
        Kind::Taints => "a taint such as dedicated=db:NoSchedule",
        Kind::PathOrNone | Kind::Path => "an absolute path such as /srv/volumes",
        Kind::Socket => "a socket such as unix:///run/crio/crio.sock",
        Kind::File => "an absolute path such as /etc/skep/audit.yaml",
        Kind::Arguments => {
            "one flag, such as --oidc-issuer-url=https://login.example.com; write several as a list"
        }
        Kind::Text | Kind::List | Kind::Joined | Kind::JoinedOrNone => "a non-empty string",
    };
    text.to_owned()
}

/// The word that a value means: tools that rewrite YAML change the letter case, and write `false` for `off`.
fn choice(words: &[&'static str], value: &str) -> Option<&'static str> {
    let value = value.to_ascii_lowercase();
    let is_meant = |word: &str| match value.as_str() {
        "yes" | "y" | "t" | "on" | "1" | "true" => matches!(word, "true" | "on"),
        "no" | "n" | "f" | "off" | "0" | "false" => matches!(word, "false" | "off"),
        other => word.eq_ignore_ascii_case(other),
    };
    words.iter().copied().find(|word| is_meant(word))
}

/// Units of time by their names, in milliseconds.
const TIMES: [(&[&str], u32); 5] = [
    (&["d", "day", "days"], 86_400_000),
    (&["h", "hr", "hrs", "hour", "hours"], 3_600_000),
    (&["m", "min", "mins", "minute", "minutes"], 60_000),
    (&["s", "sec", "secs", "second", "seconds"], 1000),
    (&["ms", "msec", "millisecond", "milliseconds"], 1),
];

/// A time such as `1h30m`, `90 seconds` or `7d`, in one unit that all daemons know; none if it has no clear meaning.
pub fn duration(text: &str) -> Option<String> {
    match text {
        "" => return None,
        "0" => return Some(text.to_owned()),
        _ => {}
    }
    let (mut rest, mut total) = (text, 0.0_f64);
    while !rest.is_empty() {
        let (amount, after) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit() && c != '.')?);
        let after = after.trim_start();
        let (unit, after) = after.split_at(after.find(|c: char| !c.is_alphabetic()).unwrap_or(after.len()));
        let (_, length) = TIMES.iter().find(|(names, _)| names.contains(&unit))?;
        total += amount.parse::<f64>().ok()? * f64::from(*length);
        rest = after.trim_start();
    }
    let millis = total.round() as u64;
    let units: [(&str, u64); 4] = [("h", 3_600_000), ("m", 60_000), ("s", 1000), ("ms", 1)];
    let (unit, length) = units.into_iter().find(|(_, length)| millis.is_multiple_of(*length))?;
    Some(format!("{}{unit}", millis / length))
}

/// The units of sizes in Kubernetes.
const SIZES: [&str; 12] = ["k", "M", "G", "T", "P", "E", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"];

/// A size such as `10Mi`, `10MiB` or `10 MB`, as Kubernetes writes it. `10m` is a hundredth of a byte there, and elsewhere ten megabytes.
fn size(text: &str) -> Option<String> {
    let (amount, unit) = text.split_at(text.find(|c: char| c.is_ascii_alphabetic()).unwrap_or(text.len()));
    let amount = amount.trim();
    amount.parse::<f64>().ok()?;
    let is_exponent = unit.strip_prefix(['e', 'E']).is_some_and(|power| power.parse::<i8>().is_ok());
    let unit = match unit.strip_suffix(['b', 'B']).unwrap_or(unit) {
        "" => "",
        _ if is_exponent => unit,
        _ if matches!(unit, "m" | "e") => return None,
        name => SIZES.into_iter().find(|known| known.eq_ignore_ascii_case(name))?,
    };
    Some(format!("{amount}{unit}"))
}

/// An address, which may be in the brackets of URLs.
fn address(text: &str) -> Option<String> {
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    bare.parse::<IpAddr>().is_ok().then(|| bare.to_owned())
}

/// An address of a machine, which may have a port.
fn address_with_port(text: &str) -> Option<String> {
    if let Ok(at) = text.parse::<SocketAddr>() {
        return (at.port() > 0 && !at.ip().is_unspecified()).then(|| text.to_owned());
    }
    address(text).filter(|text| text.parse::<IpAddr>().is_ok_and(|ip| !ip.is_unspecified()))
}

/// Whether a text is a DNS name in lower case.
pub fn is_dns_name(text: &str) -> bool {
    let label = |part: &str| {
        let good = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
        let ends = [part.bytes().next(), part.bytes().last()].iter().all(|byte| byte.is_some_and(good));
        ends && part.len() <= 63 && part.bytes().all(|byte| good(byte) || byte == b'-')
    };
    text.len() <= 253 && text.split('.').all(label)
}

fn is_taint(text: &str) -> bool {
    let effects = ["NoSchedule", "PreferNoSchedule", "NoExecute"];
    text.rsplit_once(':').is_some_and(|(key, effect)| !key.is_empty() && effects.contains(&effect))
}

fn is_mirror(text: &str) -> bool {
    text.split_once('=').is_some_and(|(registry, url)| {
        // It becomes the name of a directory.
        let is_named = !registry.is_empty() && !registry.starts_with('.') && !registry.contains(['/', ' ']);
        is_named && (url.starts_with("https://") || url.starts_with("http://"))
    })
}

/// Whether a text is a single argument. The daemon would read further flags in it as part of the first flag's value.
fn is_argument(text: &str) -> bool {
    let name = text.split('=').next().unwrap_or_default();
    let is_flag = text.starts_with('-');
    !text.is_empty() && !(is_flag && (name.contains(char::is_whitespace) || text.contains(" --")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_one(kind: Kind, value: &str) -> Result<String, String> {
        read(kind, &[value.to_owned()]).map(|values| values.join("|"))
    }

    #[test]
    fn one_meaning_has_one_form() {
        const SWITCH: Kind = Kind::Choice(&["true", "false"]);
        const XDP: Kind = Kind::Choice(&["off", "auto", "always"]);
        for (kind, values, expected) in [
            (SWITCH, &["true", "True", "TRUE", "yes", "on", " 1 "][..], "true"),
            (SWITCH, &["false", "No", "off", "n", "0"], "false"),
            (XDP, &["off", "OFF", "false", "no"], "off"),
            (Kind::Choice(&["None", "Static"]), &["Static", "static"], "Static"),
            (Kind::Choice(&["on", "off"]), &["on", "true"], "on"),
            (Kind::Number(1, 65535), &["6443", " 6443\t", "06443"], "6443"),
            (Kind::Address, &["2001:db8::1", "[2001:db8::1]"], "2001:db8::1"),
            (Kind::AddressWithPort, &["2001:db8::1", "[2001:db8::1]"], "2001:db8::1"),
            (Kind::Domain, &["cluster.local", "Cluster.Local", "cluster.local."], "cluster.local"),
            (Kind::Duration, &["5m", "5 min", "300s", "5 minutes", "4m60s", "4m 60s", "0.5m 270 sec"], "5m"),
            (Kind::Duration, &["7d", "168h", "7 days", "6d24h"], "168h"),
            (Kind::Duration, &["1h30m", "90m", "1.5h"], "90m"),
            (Kind::Duration, &["650ms", "0.65s"], "650ms"),
            (Kind::Size, &["10Mi", "10MiB", "10 MiB", "10mib"], "10Mi"),
            (Kind::Size, &["10M", "10MB", "10 mb"], "10M"),
            (Kind::Size, &["2G", "2g", "2 GB"], "2G"),
            (Kind::Size, &["1e7"], "1e7"),
            (Kind::List, &["a,b", "a, b", " a ,b, ", ",a,,b"], "a|b"),
        ] {
            for value in values {
                assert_eq!(read_one(kind, value).as_deref(), Ok(expected), "{value:?}");
            }
        }
        assert_eq!(read_one(Kind::Duration, "0").as_deref(), Ok("0"));
        assert_eq!(read_one(Kind::Size, "-1").as_deref(), Ok("-1"));
    }

    #[test]
    fn values_without_a_clear_meaning_are_refused() {
        for (kind, values) in [
            (Kind::Choice(&["true", "false"]), &["maybe", "", "2"][..]),
            (Kind::Choice(&["off", "auto", "always"]), &["on", "true"]),
            (Kind::Duration, &["30", "5M", "h", "-5m", "soon", "", "1.2.3s", "5 apples"]),
            (Kind::Size, &["10m", "", "big", "Mi", "10 apples", "10Mx", "10n"]),
            (Kind::List, &["", " ", ",", ",,"]),
            (Kind::JoinedOrNone, &["", " "]),
            (Kind::File, &["audit.yaml", "~/audit.yaml", ""]),
            (Kind::Domain, &["a_b", "-a", "a..b", "", "b\u{fc}cher.example"]),
            (Kind::Mirrors, &["..=https://a", "docker.io=https://a,https://b"]),
            (Kind::Arguments, &["--a=1 --b=2", "--a 1", "a=1", ""]),
            (Kind::Text, &["\u{201c}a\u{201d}", "a\u{a0}b", "\u{2018}a\u{2019}"]),
        ] {
            for value in values {
                assert!(read_one(kind, value).is_err(), "{kind:?} {value:?}");
            }
        }
        let flag_and_value = ["--a".to_owned(), "b c".to_owned()];
        assert_eq!(read(Kind::Arguments, &flag_and_value).as_deref(), Ok(&flag_and_value[..]));
    }
}
