//! Versions of Skep's programs, as machines compare them before they join or upgrade a cluster.

/// The oldest version that can run beside this one. The script `preinst` of the packages and the Helm chart have it, too.
pub const OLDEST: &str = "0.4.0";

/// The release of a version: its first two numbers. Programs that differ in the third one alone work together.
pub fn of(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.trim_start_matches('v').split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

/// Whether servers of these versions can share their data.
pub fn is_same(one: &str, other: &str) -> bool {
    of(one).is_some_and(|release| of(other) == Some(release))
}

/// Whether a version is known, and of an earlier release than another one.
pub fn is_before(version: &str, other: &str) -> bool {
    of(version).is_some_and(|release| Some(release) < of(other))
}

/// The error for a program, such as `the server URL`, whose version is before [`OLDEST`].
pub fn too_old(program: &str, version: &str) -> String {
    format!(
        "{program} has version {version}, but a rolling upgrade starts from {OLDEST}: upgrade all machines to {OLDEST} first"
    )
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

    #[test]
    fn only_known_versions_of_earlier_releases_are_before() {
        assert!(is_before("0.3.9", "0.4.0") && is_before("0.9.0", "0.10.0"));
        for version in ["0.4.0", "0.4.1", "0.10.0", "1.0.0", ""] {
            assert!(!is_before(version, "0.4.2"), "{version}");
        }
    }
}
