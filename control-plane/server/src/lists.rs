//! Parsers for flags whose value is a comma-separated list.

/// The values of one flag, which may be none. clap would read a `Vec` as a flag that is repeated.
pub(crate) type List<T> = Box<[T]>;

/// Parses each item of a list, and skips empty items.
pub(crate) fn list<T>(text: &str, read: impl Fn(&str) -> Result<T, String>) -> Result<List<T>, String> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty()).map(read).collect()
}

/// Parses a list of strings.
pub(crate) fn names(text: &str) -> Result<List<String>, String> {
    list(text, |name| Ok(name.to_owned()))
}

/// An item of a list, without surrounding spaces.
pub(crate) fn trimmed(text: &str) -> Result<String, String> {
    Ok(text.trim().to_owned())
}
