//! `docs/configuration.md`: an introduction written by hand, and below it one generated section for each program.

use std::fs::{self, File};

use clap::{Arg, ArgAction, Command};
use skep_settings::{Daemon, of_flag};

use crate::root;

/// Set by `cargo xtask docs`: sections are written instead of compared.
pub const WRITE: &str = "SKEP_WRITE_DOCS";

/// Introduces the flags of a daemon.
const SETTINGS: &str = "Each [setting](#settings) that applies to this program is also a flag, with `--` before its key. The other flags:\n\n";

/// Compares a section with the page, or writes it there.
///
/// # Panics
/// When the page differs, or cannot be read or written.
pub fn check(title: &str, section: &str) {
    let docs = root().join("docs");
    let path = docs.join("configuration.md");
    if std::env::var_os(WRITE).is_none() {
        let page = fs::read_to_string(&path).unwrap_or_default();
        let stale = replaced(&page, title, section) != page;
        assert!(!stale, "docs/configuration.md is stale about {title}: run `cargo xtask docs`");
        return;
    }
    // Tests of several programs write at the same time.
    let lock = File::open(&docs).and_then(|docs| docs.lock().map(|()| docs));
    let page = fs::read_to_string(&path).unwrap_or_default();
    let temporary = docs.join("configuration.md.new");
    let written = fs::write(&temporary, replaced(&page, title, section))
        .and_then(|()| fs::rename(&temporary, &path))
        .and(lock);
    assert!(written.is_ok(), "{}: {written:?}", path.display());
}

/// The page with this section in the place of the one with the same title, or at its end.
fn replaced(page: &str, title: &str, section: &str) -> String {
    let heading = format!("\n## {title}\n");
    let (before, after) = match page.find(&heading) {
        Some(start) => {
            let rest = &page[start + heading.len()..];
            (&page[..start], rest.find("\n## ").map_or("", |end| &rest[end..]))
        }
        None => (page, ""),
    };
    format!("{before}{heading}\n{}\n{after}", section.trim())
}

/// The section of a daemon: its flags that are not settings, and the flags of its subcommands.
#[must_use]
pub fn program(daemon: Daemon, command: &Command) -> String {
    let mut command = command.clone();
    command.build();
    let mut text = about(&command);
    text.push_str(SETTINGS);
    text.push_str(&flags(command.get_arguments().filter(|flag| of_flag(daemon, flag).is_none())));
    for part in command.get_subcommands().filter(|part| part.get_name() != "help") {
        text.push_str(&format!(
            "\n### {} {}\n\n{}{}",
            command.get_name(),
            part.get_name(),
            about(part),
            flags(part.get_arguments())
        ));
    }
    text
}

fn about(command: &Command) -> String {
    let about = command.get_long_about().or(command.get_about()).map(ToString::to_string).unwrap_or_default();
    format!("{}\n\n", sentence(&about))
}

fn flags<'a>(flags: impl Iterator<Item = &'a Arg>) -> String {
    let mut rows = Vec::new();
    for flag in flags.filter(|flag| !flag.is_hide_set()) {
        if matches!(
            flag.get_action(),
            ArgAction::Help | ArgAction::Version | ArgAction::HelpShort | ArgAction::HelpLong
        ) {
            continue;
        }
        let mut name = match (flag.get_long(), flag.get_short()) {
            (Some(long), Some(short)) => format!("-{short}, --{long}"),
            (Some(long), None) => format!("--{long}"),
            (None, Some(short)) => format!("-{short}"),
            (None, None) => String::new(),
        };
        if flag.get_action().takes_values() {
            let values: Vec<&str> =
                flag.get_value_names().unwrap_or_default().iter().map(|name| name.as_str()).collect();
            name = format!("{name} {}", values.join(" ")).trim().to_owned();
        }
        let defaults: Vec<_> =
            flag.get_default_values().iter().map(|value| value.to_string_lossy()).collect();
        let default = match defaults.as_slice() {
            [] if flag.is_required_set() => "required".to_owned(),
            [] => String::new(),
            some if flag.get_action().takes_values() => format!("`{}`", some.join(",")),
            _ => String::new(),
        };
        let help = flag.get_long_help().or(flag.get_help()).map(ToString::to_string).unwrap_or_default();
        rows.push([format!("`{name}`"), default, sentence(&help)]);
    }
    table(&["flag", "default", "meaning"], &rows)
}

/// One line that ends in a full stop.
#[must_use]
pub fn sentence(text: &str) -> String {
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    if line.is_empty() || line.ends_with(['.', ':', '?']) { line } else { line + "." }
}

/// A table in Markdown.
#[must_use]
pub fn table<const N: usize>(head: &[&str; N], rows: &[[String; N]]) -> String {
    let line = |cells: Vec<String>| {
        format!("| {} |\n", cells.join(" | ").replace("|  |", "| |").replace("|  |", "| |"))
    };
    let escaped = |cell: &String| cell.replace('|', "\\|");
    let mut text = line(head.iter().map(|cell| (*cell).to_owned()).collect());
    text.push_str(&format!("|{}\n", "---|".repeat(N)));
    rows.iter().for_each(|row| text.push_str(&line(row.iter().map(escaped).collect())));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_section_is_replaced_and_the_others_stay() {
        let page = "# Page\n\nText.\n\n## a\n\nold\n\n## b\n\nkept\n";
        assert_eq!(replaced(page, "a", "new"), "# Page\n\nText.\n\n## a\n\nnew\n\n## b\n\nkept\n");
        assert_eq!(replaced(page, "b", "new"), "# Page\n\nText.\n\n## a\n\nold\n\n## b\n\nnew\n");
        let longer = replaced(page, "c", "new");
        assert_eq!(longer, format!("{page}\n## c\n\nnew\n"));
        assert_eq!(replaced(&longer, "c", "new"), longer);
    }

    #[test]
    fn flags_are_rows_with_defaults() {
        let port = Arg::new("port").long("port").value_name("PORT").default_value("1").help("Port | door");
        let file = Arg::new("file").short('f').value_name("FILE").required(true).help("File.");
        let setting = Arg::new("cache-mib").long("cache-mib");
        let text = program(Daemon::Dns, &Command::new("x").about("Does it").args([port, setting, file]));
        let rows = "| `--port PORT` | `1` | Port \\| door. |\n| `-f FILE` | required | File. |\n";
        assert_eq!(
            text,
            format!("Does it.\n\n{SETTINGS}| flag | default | meaning |\n|---|---|---|\n{rows}")
        );
    }
}
