//! Commands with their expected output, from the `console` blocks of a Markdown page.

/// In expected output, stands for any text within a line; alone in a line, for any number of lines.
const ANY: &str = "…";

/// A command and its expected output.
#[derive(Debug, PartialEq, Eq)]
pub struct Example {
    /// A line for the shell, followed by its here-document if it has one.
    pub command: String,
    /// Standard output and standard error.
    pub output: String,
}

/// The examples of a page. A command begins with `$ `; after `<<EOF`, it continues up to the line `EOF`.
#[must_use]
pub fn examples(page: &str) -> Vec<Example> {
    let mut examples: Vec<Example> = Vec::new();
    for block in page.split("```console\n").skip(1) {
        let mut in_document = false;
        for line in block.lines().take_while(|line| *line != "```") {
            match (line.strip_prefix("$ "), examples.last_mut()) {
                (_, Some(example)) if in_document => {
                    example.command.extend([line, "\n"]);
                    in_document = line != "EOF";
                }
                (Some(command), _) => {
                    examples.push(Example { command: format!("{command}\n"), output: String::new() });
                    in_document = command.ends_with("<<EOF");
                }
                (None, Some(example)) => example.output.extend([line, "\n"]),
                (None, None) => {}
            }
        }
    }
    examples
}

impl Example {
    /// Whether `output` is the expected one. Empty lines and the width of columns do not count.
    #[must_use]
    pub fn accepts(&self, output: &str) -> bool {
        lines_match(&normalized(&self.output), &normalized(output))
    }
}

fn normalized(text: &str) -> Vec<String> {
    let lines = text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "));
    lines.filter(|line| !line.is_empty()).collect()
}

fn lines_match(patterns: &[String], lines: &[String]) -> bool {
    match (patterns, lines) {
        ([any, rest @ ..], _) if any == ANY => {
            (0..=lines.len()).any(|skip| lines_match(rest, &lines[skip..]))
        }
        ([pattern, patterns @ ..], [line, lines @ ..]) => {
            line_matches(pattern, line) && lines_match(patterns, lines)
        }
        _ => patterns.is_empty() && lines.is_empty(),
    }
}

fn line_matches(pattern: &str, line: &str) -> bool {
    let Some((prefix, pattern)) = pattern.split_once(ANY) else { return pattern == line };
    line.strip_prefix(prefix).is_some_and(|rest| {
        (0..=rest.len()).filter_map(|skip| rest.get(skip..)).any(|rest| line_matches(pattern, rest))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_console_blocks_are_examples() {
        let page = "```sh\nup\n```\n```console\n$ cat <<EOF\n$ a\nEOF\nb\n$ true\n```\ntext\n```console\n$ ls\nc\nd\n```\n";
        let expected = [("cat <<EOF\n$ a\nEOF\n", "b\n"), ("true\n", ""), ("ls\n", "c\nd\n")];
        let expected =
            expected.map(|(command, output)| Example { command: command.into(), output: output.into() });
        assert_eq!(examples(page), expected);
    }

    #[test]
    fn only_placeholders_and_spacing_may_differ() {
        for (expected, output, is_accepted) in [
            ("a   b\n", "a b\n\n", true),
            ("pvc-… Bound …s", "pvc-1é Bound 12s", true),
            ("…\ndone", "done", true),
            ("a\n…\ndone", "a\nb\nc\ndone", true),
            ("", "", true),
            ("", "warning", false),
            ("a", "", false),
            ("a", "ab", false),
            ("a …", "a b\nc", false),
            ("… Ready", "node NotReady", false),
            ("…\ndone", "done\nerror", false),
        ] {
            let example = Example { command: String::new(), output: expected.into() };
            assert_eq!(example.accepts(output), is_accepted, "{expected:?} and {output:?}");
        }
    }
}
