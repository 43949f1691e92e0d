//! The names that the manual of the last release or Kubernetes promises. A name that is gone breaks users' programs and scripts.

use std::collections::{BTreeMap, BTreeSet};

use clap::Command;

/// Columns: kind, program or folder, name, detail.
const TABLE: &str = include_str!("../released.tsv");

/// One released name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Row {
    /// `flag`, `metric`, `event`, …
    pub(crate) kind: &'static str,
    /// The program, subcommand, writer or folder that has it.
    pub(crate) owner: &'static str,
    /// The name.
    pub(crate) name: &'static str,
    /// The default of a flag, the labels of a metric.
    pub(crate) detail: &'static str,
}

pub(crate) fn rows() -> impl Iterator<Item = Row> {
    TABLE.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).map(|line| {
        let mut columns = line.split('\t');
        let mut next = || columns.next().unwrap_or_default();
        Row { kind: next(), owner: next(), name: next(), detail: next() }
    })
}

fn rows_of(kind: &'static str, owner: &str) -> Vec<Row> {
    let found: Vec<Row> = rows().filter(|row| row.kind == kind && row.owner == owner).collect();
    assert!(!found.is_empty(), "released.tsv has no {kind} of {owner}");
    found
}

fn report(gone: &[String]) {
    assert!(
        gone.is_empty(),
        "names of the released version are gone or changed; users' scripts rely on them, so bring them back, \
         or remove them from released.tsv and give the step to take in the changelog:\n  {}",
        gone.join("\n  ")
    );
}

/// Checks flags, their defaults, subcommands, and that released command lines are still understood.
///
/// # Panics
/// When one of them is gone.
pub fn check_command(program: &str, command: &Command) {
    let mut command = command.clone();
    command.build();
    let mut gone = Vec::new();
    let below = |row: &Row| {
        row.owner == program || row.owner.strip_prefix(program).is_some_and(|s| s.starts_with(' '))
    };
    for row in rows().filter(|row| matches!(row.kind, "flag" | "command-line")).filter(below) {
        let words: Vec<&str> = row.owner[program.len()..].split_whitespace().collect();
        let Some(part) = words.iter().try_fold(&command, |at, word| at.find_subcommand(word)) else {
            gone.push(format!("subcommand `{}`", row.owner));
            continue;
        };
        if row.kind == "command-line" {
            let line = std::iter::once(program).chain(words).chain(row.name.split_whitespace());
            if let Err(error) = command.clone().try_get_matches_from(line) {
                let why = error.to_string();
                let why = why.lines().find(|line| !line.is_empty()).unwrap_or_default();
                gone.push(format!("command line `{} {}`: {why}", row.owner, row.name));
            }
            continue;
        }
        let Some(flag) = part.get_arguments().find(|flag| is_called(flag, row.name)) else {
            gone.push(format!("flag `{}` of `{}`", row.name, row.owner));
            continue;
        };
        let defaults: Vec<_> =
            flag.get_default_values().iter().map(|value| value.to_string_lossy()).collect();
        if !row.detail.is_empty() && defaults.join(",") != row.detail {
            gone.push(format!(
                "`{} {}` defaults to {:?}, not {:?}",
                row.owner,
                row.name,
                defaults.join(","),
                row.detail
            ));
        }
    }
    gone.dedup();
    report(&gone);
}

fn is_called(flag: &clap::Arg, name: &str) -> bool {
    match name.strip_prefix("--") {
        Some(long) => {
            flag.get_long_and_visible_aliases().unwrap_or_default().contains(&long)
                || flag.get_all_aliases().unwrap_or_default().contains(&long)
        }
        None => name.strip_prefix('-').and_then(|short| short.chars().next()) == flag.get_short(),
    }
}

/// Checks the metrics that a writer makes, with their labels. `text` is in the Prometheus format and has a sample of each.
///
/// # Panics
/// When a metric or a label of it is gone.
pub fn check_metrics(writer: &str, text: &str) {
    let mut labels: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let (name, rest) = line.split_once('{').unwrap_or((line.split(' ').next().unwrap_or_default(), ""));
        let series =
            ["_bucket", "_sum", "_count"].iter().find_map(|end| name.strip_suffix(end)).unwrap_or(name);
        // Values of labels have no `="` in them here.
        let found = rest.split("=\"").filter_map(|part| part.rsplit([',', '"', '{']).next());
        for name in [name, series] {
            labels.entry(name).or_default().extend(found.clone());
        }
    }
    let mut gone = Vec::new();
    for row in rows_of("metric", writer) {
        match labels.get(row.name) {
            None => gone.push(format!("metric `{}`", row.name)),
            Some(found) => {
                let missing =
                    row.detail.split(',').filter(|label| !label.is_empty() && !found.contains(label));
                gone.extend(missing.map(|label| format!("label `{label}` of the metric `{}`", row.name)));
            }
        }
    }
    report(&gone);
}

/// Checks names that are in a table, such as the choices of settings.
///
/// # Panics
/// When one is gone.
pub fn check_names<'a>(kind: &'static str, owner: &str, present: impl IntoIterator<Item = &'a str>) {
    let present: Vec<&str> = present.into_iter().collect();
    let gone = rows_of(kind, owner).into_iter().filter(|row| !present.contains(&row.name));
    report(&gone.map(|row| format!("{kind} `{}`", row.name)).collect::<Vec<_>>());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::source;
    use clap::Arg;
    use skep_settings::{KEYS, Kind};

    /// Kinds whose names are whole string literals of the product's code in their folder, except tests and comments.
    /// `metric-text` is a name, a part of a name or a label of a metric that no test passes to [`check_metrics`].
    const LITERALS: &[&str] = &[
        "annotation",
        "condition",
        "controller",
        "environment",
        "event",
        "http",
        "identity",
        "interface",
        "metric-text",
        "object",
        "path",
        "reason",
    ];
    /// Kinds that other tests check on the real definitions.
    const DEFINED: &[&str] = &["choice", "command-line", "flag", "image", "metric", "setting", "variable"];

    /// A literal without the names of variables in its placeholders: `{node}` becomes `{}`.
    fn unnamed(literal: &str) -> String {
        let mut parts = literal.split('{');
        let first = parts.next().unwrap_or_default().to_owned();
        parts.fold(first, |text, part| {
            let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
            text + "{" + part.trim_start_matches(is_name)
        })
    }

    #[test]
    fn names_in_the_code_are_those_of_the_released_version() {
        let mut texts = BTreeMap::new();
        let mut gone = Vec::new();
        for row in rows() {
            assert!(
                LITERALS.contains(&row.kind) || DEFINED.contains(&row.kind),
                "released.tsv: kind {}",
                row.kind
            );
            if LITERALS.contains(&row.kind) {
                let code = texts.entry(row.owner).or_insert_with(|| {
                    source::literals_below(row.owner)
                        .iter()
                        .map(|text| unnamed(text))
                        .collect::<BTreeSet<_>>()
                });
                let name = unnamed(row.name);
                // A caller may put the server's address before a path, or a function that it calls.
                let path = name.strip_prefix("{}").filter(|_| row.kind == "http").unwrap_or(&name);
                if !code.contains(&name) && !code.contains(path) {
                    gone.push(format!("{} `{}` of {}", row.kind, row.name, row.owner));
                }
            }
        }
        report(&gone);
    }

    #[test]
    fn released_settings_keep_their_defaults() {
        let is_kept = |row: &Row| {
            let key = KEYS.iter().find(|key| key.name == row.name || key.aliases.contains(&row.name));
            key.is_some_and(|key| row.detail.is_empty() || key.default == Some(row.detail))
        };
        let gone = rows_of("setting", "skep").into_iter().filter(|row| !is_kept(row));
        report(&gone.map(|row| format!("setting `{}: {}`", row.name, row.detail)).collect::<Vec<_>>());
    }

    #[test]
    fn released_settings_keep_their_choices() {
        let mut choices = Vec::new();
        for key in KEYS.iter() {
            if let Kind::Choice(words) = key.kind {
                choices.extend(words.iter().map(|word| format!("{}={word}", key.name)));
            }
        }
        check_names("choice", "skep", choices.iter().map(String::as_str));
    }

    #[test]
    fn log_levels_follow_rust_log() {
        for program in ["control-plane/server", "node-agent/agent", "node-agent/network/dns"] {
            let main = crate::root().join(program).join("src/main.rs");
            let text = std::fs::read_to_string(&main).unwrap();
            assert!(
                text.contains("EnvFilter::try_from_default_env()"),
                "{} does not read RUST_LOG",
                main.display()
            );
        }
    }

    #[test]
    #[should_panic(expected = "flag `--secure-port` of `skep-server`")]
    fn a_missing_flag_is_named() {
        check_command("skep-server", &Command::new("skep-server"));
    }

    #[test]
    #[should_panic(expected = "defaults to \"443\", not \"6443\"")]
    fn a_changed_default_is_named() {
        let port = Arg::new("port").long("secure-port").default_value("443");
        check_command("skep-server", &Command::new("skep-server").arg(port));
    }

    #[test]
    #[should_panic(expected = "label `type` of the metric `skep_dns_requests_total`")]
    fn a_missing_label_is_named() {
        check_metrics("dns", "skep_dns_requests_total{proto=\"udp\"} 1\n");
    }

    #[test]
    #[should_panic(expected = "choice `xdp=off`")]
    fn a_missing_choice_is_named() {
        check_names("choice", "skep", ["xdp=auto"]);
    }
}
