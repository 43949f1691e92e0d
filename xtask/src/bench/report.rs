//! Results as tables that fit a terminal with 80 columns.

use std::collections::BTreeSet;

use super::Figure;
use crate::ui::Table;

/// Columns of the terminal.
const WIDTH: usize = 80;
/// Minimum width of names.
const MIN_NAME: usize = 20;
/// Spaces between the columns of a table.
const GAP: usize = 3;

/// Breaks a text into lines of at most `width` characters. All but the first one begin with `indent`.
pub(super) fn wrap(text: &str, width: usize, indent: &str) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.chars().count() + 1 + word.chars().count() <= width => {
                line.push(' ');
                line.push_str(word);
            }
            Some(_) => lines.push(format!("{indent}{word}")),
            None => lines.push(word.to_owned()),
        }
    }
    lines
}

/// A text in lines that fit the terminal.
pub(super) fn paragraph(text: &str) -> String {
    wrap(text, WIDTH, "").join("\n")
}

/// The names of benchmarks, and what they measure.
pub(super) fn list<'a>(benches: impl Iterator<Item = (&'a str, &'a str)>) -> String {
    let benches: Vec<_> = benches.collect();
    let names = benches.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    let mut table = Table::new(&["BENCH", "MEASURES"]);
    for (name, about) in benches {
        let mut name = name.to_owned();
        for line in wrap(about, WIDTH - GAP - names, "") {
            table.row([std::mem::take(&mut name), line]);
        }
    }
    table.render()
}

/// Results in their order. Those of two programs that are compared are in one row, with their ratio.
pub(super) fn render(figures: &[Figure]) -> String {
    let mut tables: Vec<Vec<Vec<String>>> = Vec::new();
    let mut rest = figures;
    while let Some(figure) = rest.first() {
        let (head, row, count) = match comparison(rest) {
            Some((head, row)) => (head, row, 3),
            None => (["FIGURE", "VALUE", "UNIT", "GOAL"].map(str::to_owned).to_vec(), single(figure), 1),
        };
        match tables.last_mut() {
            Some(table) if table.first() == Some(&head) => table.push(row),
            _ => tables.push(vec![head, row]),
        }
        rest = &rest[count..];
    }
    let waivers: BTreeSet<&str> = figures.iter().filter_map(|figure| figure.waiver.as_deref()).collect();
    let waivers = waivers.into_iter().map(|waiver| paragraph(waiver) + "\n");
    tables.iter().map(|rows| render_table(rows)).chain(waivers).collect::<Vec<_>>().join("\n")
}

fn single(figure: &Figure) -> Vec<String> {
    vec![figure.name.clone(), value(figure), figure.unit.clone(), goal(figure)]
}

/// Heading and row of the first three results, if they are named `NAME: OTHER`, `NAME: ours` and `NAME: ratio`. What precedes a colon in
/// the name, such as `3 members`, becomes part of the heading.
fn comparison(figures: &[Figure]) -> Option<(Vec<String>, Vec<String>)> {
    let [theirs, ours, ratio, ..] = figures else { return None };
    let (name, other) = theirs.name.rsplit_once(": ")?;
    let is = |figure: &Figure, part: &str| figure.name.strip_prefix(name) == Some(part);
    if !is(ours, ": ours") || !is(ratio, ": ratio") {
        return None;
    }
    let (about, name) = name.split_once(": ").unwrap_or(("FIGURE", name));
    let other = other.to_uppercase();
    let head = [about, other.as_str(), "OURS", "UNIT", "RATIO", "GOAL"].map(str::to_owned);
    let [theirs, own, quotient] = [theirs, ours, ratio].map(value);
    Some((head.to_vec(), vec![name.to_owned(), theirs, own, ours.unit.clone(), quotient, goal(ratio)]))
}

fn value(figure: &Figure) -> String {
    match figure.interval.map(|ends| ends.map(number)) {
        Some([lower, upper]) => format!("{} ({lower}-{upper})", number(figure.value)),
        None => number(figure.value),
    }
}

fn number(value: f64) -> String {
    if value.abs() < 1000.0 { format!("{value:.2}") } else { format!("{value:.0}") }
}

fn goal(figure: &Figure) -> String {
    match (&figure.goal, figure.met) {
        (Some(goal), Some(true)) => format!("{goal}, met"),
        (Some(goal), _) if figure.waiver.is_some() => format!("{goal}, waived"),
        (Some(goal), _) => format!("{goal}, MISSED"),
        (None, _) => String::new(),
    }
}

/// A table, with its heading first. The names in the first column get the space that the others leave.
fn render_table(rows: &[Vec<String>]) -> String {
    let Some((head, rows)) = rows.split_first() else { return String::new() };
    let width = |column: usize| {
        let cells = rows.iter().chain([head]).filter_map(|row| row.get(column));
        cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
    };
    let others: usize = (1..head.len()).map(|column| GAP + width(column)).sum();
    let names = WIDTH.saturating_sub(others).max(MIN_NAME);
    let mut table = Table::new(&head.iter().map(String::as_str).collect::<Vec<_>>());
    for row in rows {
        let Some((name, values)) = row.split_first() else { continue };
        let mut lines = wrap(name, names, "  ");
        let last = lines.pop().unwrap_or_default();
        for line in lines {
            table.row([line]);
        }
        table.row([last].into_iter().chain(values.iter().cloned()));
    }
    table.render()
}

#[cfg(test)]
mod tests {
    use super::super::{BENCHES, Goal};
    use super::*;

    fn fits(text: &str) -> bool {
        text.lines().all(|line| line.chars().count() <= WIDTH)
    }

    #[test]
    fn compared_programs_share_a_row() {
        let of =
            |part: &str, value, goal| Figure::new(&format!("3 members: puts: {part}"), value, "1/s", goal);
        let figures = [
            Figure::new("alone", 1.5, "s", Goal::Below(1.0)),
            of("etcd", 2000.0, Goal::None),
            of("ours", 5000.0, Goal::None),
            of("ratio", 2.5, Goal::AtLeast(2.0)),
        ];
        let text = render(&figures);
        let words = |line: &str| line.split_whitespace().map(str::to_owned).collect::<Vec<_>>().join(" ");
        let lines: Vec<String> = text.lines().map(words).collect();
        assert_eq!(
            lines,
            [
                "FIGURE VALUE UNIT GOAL",
                "alone 1.50 s < 1, MISSED",
                "",
                "3 members ETCD OURS UNIT RATIO GOAL",
                "puts 2000 5000 1/s 2.50 >= 2, met",
            ]
        );
    }

    #[test]
    fn waived_goals_are_explained_once() {
        let figure =
            Figure { waiver: Some("A reason.".into()), ..Figure::new("a", 2.0, "", Goal::Below(1.0)) };
        let text = render(&[figure.clone(), figure]);
        assert!(text.ends_with("< 1, waived\n\nA reason.\n"), "{text}");
    }

    #[test]
    fn long_names_are_broken() {
        let name =
            "time from a change of an endpoint until the first connection follows it, beside 10,000 Services";
        let text = render(&[Figure::new(name, 12345.0, "% of a core", Goal::AtMost(1000.0))]);
        assert!(fits(&text), "{text}");
        let words = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        assert!(words(name).iter().all(|word| words(&text).contains(word)), "{text}");
        assert!(text.trim_end().ends_with("12345   % of a core   <= 1000, MISSED"), "{text}");
    }

    #[test]
    fn list_of_benchmarks_fits_the_terminal() {
        let text = list(BENCHES.iter().map(|bench| (bench.name, bench.about)));
        assert!(fits(&text) && BENCHES.iter().all(|bench| text.contains(bench.name)), "{text}");
    }
}
