//! Versions of Skep's programs, as machines compare them before they join a cluster.

/// The release of a version: its first two numbers. Programs that differ in the third one alone work together.
pub fn of(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.trim_start_matches('v').split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

/// Whether servers of these versions can share their data.
pub fn is_same(one: &str, other: &str) -> bool {
    of(one).is_some_and(|release| of(other) == Some(release))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_differ_in_the_first_two_numbers() {
        assert!(is_same("0.1.0", "0.1.3") && is_same("v0.1.0", "0.1.0"));
        for other in ["0.2.0", "1.1.0", "0.0.9", "0", "", "a.b.c"] {
            assert!(!is_same("0.1.0", other) && !is_same(other, "0.1.0"), "{other}");
        }
        assert!(!is_same("", ""), "unknown versions are not the same");
    }
}
