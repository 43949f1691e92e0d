//! Regular expressions.

use skep_api::compiling::Pattern;

/// Compiles a regular expression.
///
/// # Errors
/// The reason why it is invalid.
pub(crate) fn compile(text: &str) -> Result<Pattern, String> {
    let pattern = Pattern::new(text);
    match pattern.error() {
        None => Ok(pattern),
        Some(why) => Err(why.to_owned()),
    }
}
