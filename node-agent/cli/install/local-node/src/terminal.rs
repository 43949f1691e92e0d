//! Formats messages: wrapped to 80 columns on a terminal, and on one line in files and logs, so that they can be searched.

pub use skep_base::text::wrap;
use std::io::IsTerminal;

/// Prints an error or a warning.
pub fn report(label: &str, message: &str) {
    let text = format!("{label}: {message}");
    eprint!("{}", if std::io::stderr().is_terminal() { wrap(&text, "", "  ") } else { format!("{text}\n") });
}
