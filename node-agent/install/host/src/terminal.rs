//! Formats messages: wrapped to 80 columns on a terminal, and on one line in files and logs, so that they can be searched.

use std::io::IsTerminal;

/// Columns of a terminal.
const WIDTH: usize = 80;

/// Prints an error or a warning.
pub fn report(label: &str, message: &str) {
    let text = format!("{label}: {message}");
    eprint!("{}", if std::io::stderr().is_terminal() { wrap(&text, "", "  ") } else { format!("{text}\n") });
}

/// A text in lines of at most 80 columns. The first begins with `first`, others with `next`. Commands in backticks stay in one line, so
/// that they can be copied.
pub fn wrap(text: &str, first: &str, next: &str) -> String {
    let mut wrapped = String::new();
    for (number, line) in text.lines().enumerate() {
        let mut indent = if number == 0 { first.to_owned() } else { String::new() };
        let own = line.len() - line.trim_start().len();
        indent.push_str(&line[..own]);
        let (mut column, mut is_first) = (indent.chars().count(), true);
        wrapped.push_str(&indent);
        for word in words(line) {
            let length = word.chars().count();
            if !is_first && column + 1 + length > WIDTH {
                wrapped.push('\n');
                wrapped.push_str(next);
                column = next.chars().count();
                is_first = true;
            }
            if !is_first {
                wrapped.push(' ');
                column += 1;
            }
            wrapped.push_str(&word);
            column += length;
            is_first = false;
        }
        wrapped.push('\n');
    }
    wrapped
}

/// The words of a line; text between backticks is one word.
fn words(line: &str) -> Vec<String> {
    let mut words: Vec<String> = Vec::new();
    for word in line.split_whitespace() {
        match words.last_mut() {
            Some(last) if last.matches('`').count() % 2 == 1 => {
                last.push(' ');
                last.push_str(word);
            }
            _ => words.push(word.to_owned()),
        }
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_end_before_column_80_and_commands_are_not_broken() {
        let sentence = "a word and another ".repeat(10);
        let text = wrap(&format!("{sentence}then `a command` and `a long command`."), "- ", "  ");
        assert!(text.lines().all(|line| line.chars().count() <= WIDTH), "{text}");
        assert!(text.starts_with("- a word") && text.lines().skip(1).all(|line| line.starts_with("  ")));
        assert_eq!(text.split_whitespace().count(), 1 + 40 + 7, "{text}");
        let command = format!("`skep join {}`", ["word"; 20].join(" "));
        assert!(wrap(&format!("run {command} there"), "", "").lines().any(|line| line == command));
    }

    #[test]
    fn lists_keep_their_lines() {
        assert_eq!(wrap("error: this is left:\n  a\n  b", "", "  "), "error: this is left:\n  a\n  b\n");
    }
}
