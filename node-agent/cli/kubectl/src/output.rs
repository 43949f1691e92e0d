//! Output for people and programs.

use std::io::{self, ErrorKind, Write};

/// Number of columns that lines should fit.
pub(crate) const WIDTH: usize = 80;

/// Minimum width of a column in which text is wrapped.
const NARROWEST: usize = 24;

/// Writes text. Returns whether somebody reads it: `head`, for example, ends when it has seen enough.
pub(crate) fn write(out: &mut impl Write, text: &str) -> io::Result<bool> {
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
        written => written.map(|()| true),
    }
}

/// Text for a terminal. Messages come from pods and from the network: control characters in them could manipulate the terminal.
pub(crate) fn printable(text: &str) -> String {
    text.replace(|c: char| c.is_control() && c != '\n', "?")
}

/// Like [`printable`], for text that has to stay on its line.
pub(crate) fn printable_line(text: &str) -> String {
    text.replace(char::is_control, "?")
}

/// Text for a terminal in lines that fit it. A line that is too long continues below its last column; three spaces separate columns.
/// Commands in backticks stay in one line, so that they can be copied.
pub(crate) fn wrapped(text: &str) -> String {
    text.lines().map(|line| wrapped_line(line) + "\n").collect()
}

fn wrapped_line(line: &str) -> String {
    let (before, last) = line.split_at(line.rfind("   ").map_or(0, |at| at + 3));
    let indent = before.chars().count();
    if line.chars().count() <= WIDTH || indent + NARROWEST > WIDTH {
        return line.to_owned();
    }
    fill(before, last)
}

/// `before` and the words of `text`, in lines that fit a terminal and are indented by the width of `before`.
pub(crate) fn fill(before: &str, text: &str) -> String {
    let indent = before.chars().count();
    let (mut wrapped, mut column) = (before.to_owned(), indent);
    let mut is_command = false;
    let words = text.split(|c: char| {
        is_command ^= c == '`';
        c == ' ' && !is_command
    });
    for word in words {
        let width = word.chars().count();
        if column > indent && column + 1 + width > WIDTH {
            wrapped.push_str(&format!("\n{:indent$}", ""));
            column = indent;
        } else if column > indent {
            wrapped.push(' ');
            column += 1;
        }
        wrapped.push_str(word);
        column += width;
    }
    wrapped
}

/// A warning for the terminal, wrapped and without control characters.
pub(crate) fn warning(text: &str) -> String {
    fill("Warning: ", &printable_line(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An output that fails.
    struct Broken(ErrorKind);

    impl Write for Broken {
        fn write(&mut self, _: &[u8]) -> io::Result<usize> {
            Err(self.0.into())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn readers_may_leave_early() {
        let write = |kind| write(&mut Broken(kind), "text").map_err(|error| error.kind());
        assert_eq!(write(ErrorKind::BrokenPipe), Ok(false));
        assert_eq!(write(ErrorKind::PermissionDenied), Err(ErrorKind::PermissionDenied));
        let mut out = Vec::new();
        assert!(super::write(&mut out, "text").unwrap());
        assert_eq!(out, b"text");
    }

    #[test]
    fn long_lines_continue_below_their_last_column() {
        let command = format!("`kubectl {}`", "word ".repeat(16));
        let text = format!("FAILS   route   {} {command}.\nok      route   short\n", "some words".repeat(9));
        let wrapped = wrapped(&text);
        let lines: Vec<&str> = wrapped.lines().collect();
        let (last, first) = lines.split_last().unwrap();
        assert_eq!(*last, "ok      route   short");
        assert!(first[0].starts_with("FAILS   route   some") && first.len() == 3, "{wrapped}");
        assert!(first[..2].iter().all(|line| line.chars().count() <= WIDTH), "{wrapped}");
        assert_eq!(first[2], format!("{:16}{command}.", ""));
        let wide = format!("{:70}   PROBLEMS", "NODE");
        assert_eq!(super::wrapped(&wide), wide + "\n", "there is no room below the last column");
    }

    #[test]
    fn control_characters_are_replaced() {
        let text = "a\x1b[2J\tb\nc";
        assert_eq!(printable(text), "a?[2J?b\nc");
        assert_eq!(printable_line(text), "a?[2J?b?c");
    }
}
