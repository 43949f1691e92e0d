//! The environment variables that change a run of the tests.

/// The variable that asks for large samples.
pub const LONG: &str = "SKEP_TEST_LONG";

/// Whether `CI=true` or `CI=1` is set, with which a check that cannot run fails.
#[must_use]
pub fn is_ci() -> bool {
    std::env::var("CI").is_ok_and(|value| value == "true" || value == "1")
}

/// Whether tests use their large samples, as with `cargo xtask test --long`.
#[must_use]
pub fn is_long() -> bool {
    std::env::var_os(LONG).is_some()
}

/// The seed that `SKEP_SEED` chooses.
///
/// # Panics
/// When the value is no number.
#[must_use]
pub fn seed() -> Option<u64> {
    let text = std::env::var("SKEP_SEED").ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("SKEP_SEED={text}: give a number, such as 17")))
}
