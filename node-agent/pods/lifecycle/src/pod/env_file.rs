//! Files with environment variables, `NAME='value'` in each line, to which containers refer by `fileKeyRef`.
//! Source: kubelet `util/env`, KEP-3721.

const BLANK: [char; 2] = [' ', '\t'];

/// The value of a variable. An empty one counts as missing.
pub fn find(text: &str, name: &str) -> Result<Option<String>, String> {
    let mut lines = text.lines().zip(1..);
    while let Some((line, number)) = lines.next() {
        let line = line.trim_start_matches(BLANK);
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let invalid = |why: &str| format!("line {number} {why}; write NAME='value'");
        let (found, value) = line.split_once('=').ok_or_else(|| invalid("has no \"=\""))?;
        if found.is_empty() || found.ends_with(|last: char| BLANK.contains(&last)) {
            return Err(invalid("has no name directly before \"=\""));
        }
        // As in a shell, a blank after "=" ends the value.
        if value.starts_with(BLANK) {
            if found == name {
                return Ok(None);
            }
            continue;
        }
        let mut rest =
            value.strip_prefix('\'').ok_or_else(|| invalid("has a value without single quotes"))?;
        let mut value = String::new();
        let end = loop {
            if let Some((last, end)) = rest.split_once('\'') {
                value.push_str(last);
                break end.trim_start_matches(BLANK);
            }
            value.push_str(rest);
            value.push('\n');
            (rest, _) = lines.next().ok_or_else(|| invalid("has no closing quote"))?;
        };
        if !end.is_empty() && !end.starts_with('#') {
            return Err(invalid("has text after the closing quote"));
        }
        if found == name {
            return Ok(Some(value).filter(|value| !value.is_empty()));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_read_as_written_between_quotes() {
        let text =
            "# a comment\n\n  A='1' # one\r\nB='$A \"x\" \\n'\nC='first\n\n# last'\nD= 'none'\nE=''\nA='2'\n";
        for (name, expected) in [
            ("A", Some("1")),
            ("B", Some("$A \"x\" \\n")),
            ("C", Some("first\n\n# last")),
            ("D", None),
            ("E", None),
            ("F", None),
        ] {
            assert_eq!(find(text, name).unwrap().as_deref(), expected, "{name}");
        }
    }

    #[test]
    fn invalid_lines_are_refused_with_their_number() {
        for (line, why) in [
            ("A", "has no \"=\""),
            ("='1'", "has no name"),
            ("A ='1'", "has no name directly before"),
            ("A=1", "without single quotes"),
            ("A=\"1\"", "without single quotes"),
            ("A='1'2", "has text after"),
            ("A='1\nB=2", "has no closing quote"),
        ] {
            let error = find(&format!("X='0'\n{line}"), "B").unwrap_err();
            assert!(error.starts_with("line 2 ") && error.contains(why), "{line:?}: {error}");
        }
        assert_eq!(find("X='0'\nA", "X"), Ok(Some("0".into())), "later lines do not matter");
    }
}
