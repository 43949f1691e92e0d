//! Reads `table.txt`, whose first lines describe its form.

use std::sync::LazyLock;

/// Patterns, and what to do with the keys that match one.
pub(crate) struct Row {
    pub(crate) section: &'static str,
    pub(crate) patterns: Vec<&'static str>,
    /// Verbs with their arguments.
    pub(crate) actions: Vec<(&'static str, &'static str)>,
}

pub(crate) static ROWS: LazyLock<Vec<Row>> = LazyLock::new(|| {
    let (mut rows, mut section, mut patterns) = (Vec::new(), "", Vec::new());
    for line in include_str!("table.txt").lines().filter(|line| !line.starts_with('#')) {
        if let Some(name) = line.strip_prefix('[') {
            section = name.trim_end_matches(']');
            continue;
        }
        let (left, actions) = line.split_once("=> ").unwrap_or((line, ""));
        patterns.extend(left.split_whitespace());
        if !actions.is_empty() {
            let actions = actions.split("; ").map(|action| action.split_once(' ').unwrap_or((action, "")));
            rows.push(Row { section, patterns: std::mem::take(&mut patterns), actions: actions.collect() });
        }
    }
    rows
});

/// The value of a switch as the table writes it, and other values as they are.
pub(crate) fn spelled<'a>(section: &str, name: &str, value: &'a str) -> &'a str {
    let mut patterns = ROWS.iter().filter(|row| row.section == section).flat_map(|row| &row.patterns);
    if !patterns.any(|pattern| matches!(pattern.strip_prefix(name), Some("=true" | "=false"))) {
        return value;
    }
    match value.to_ascii_lowercase().as_str() {
        "1" | "t" | "true" | "y" | "yes" | "on" => "true",
        "0" | "f" | "false" | "n" | "no" | "off" => "false",
        _ => value,
    }
}

/// The first row of a section for a key, and the part of the name that a `*` stands for.
pub(crate) fn find<'a>(section: &str, name: &'a str, value: &str) -> Option<(&'static Row, &'a str)> {
    let rest = |pattern: &&str| {
        let (pattern, wanted) = pattern.split_once('=').unwrap_or((pattern, value));
        let rest = pattern
            .strip_suffix('*')
            .map_or((pattern == name).then_some(""), |start| name.strip_prefix(start));
        rest.filter(|_| wanted == value)
    };
    let mut rows = ROWS.iter().filter(|row| row.section == section);
    rows.find_map(|row| Some((row, row.patterns.iter().find_map(rest)?)))
}
