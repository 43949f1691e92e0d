//! `skep settings`: shows and changes the settings of the cluster, which the servers keep in the store.

use crate::api::{self, Api};
use crate::terminal;
use anstream::print;
use anyhow::{Context, Result, bail};
use http::Method;
use serde::Deserialize;
use serde_json::Value;
use skep_configuration::{Paths, Settings, hardening};
use skep_settings::{KEYS, PATH, Scope};
use std::collections::BTreeMap;

/// A change of the settings.
#[derive(Debug, clap::Subcommand)]
pub enum Action {
    /// Change settings for all servers
    Set {
        /// A setting such as gateway=true; a list has commas
        #[arg(value_name = "KEY=VALUE", required = true, value_parser = pair)]
        pairs: Vec<(String, String)>,
    },
    /// Give settings their defaults again
    Unset {
        /// Name of a setting
        #[arg(value_name = "KEY", required = true)]
        keys: Vec<String>,
    },
}

fn pair(text: &str) -> Result<(String, String), &'static str> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE, such as gateway=true")?;
    Ok((key.to_owned(), value.to_owned()))
}

/// What a server says about the settings.
#[derive(Debug, Default, Deserialize)]
pub struct Report {
    settings: BTreeMap<String, Row>,
    /// What does not work with these settings.
    pub problems: Vec<String>,
    /// What may surprise the user.
    pub warnings: Vec<String>,
}

#[derive(Debug, Deserialize)]
struct Row {
    /// The value in the cluster.
    value: Option<String>,
    /// The value with which the server has started.
    running: Option<String>,
    /// The value of the server's own flag.
    line: Option<String>,
}

fn call(api: &Api, changes: Option<&Value>) -> Result<Report> {
    match api.call(if changes.is_some() { Method::PATCH } else { Method::GET }, PATH, changes) {
        Err(refusal) if refusal.code == 503 => bail!("{refusal}: see `skep status`"),
        Err(refusal) if refusal.code >= 500 => bail!("{refusal}: see `journalctl -u skep-server`"),
        answer => serde_json::from_value(answer?).context("skep-server is of another version than skep"),
    }
}

impl Report {
    /// Asks this machine's server. Without an answer, the report has a warning.
    pub fn read(paths: &Paths) -> Report {
        api::administrator(paths).and_then(|api| call(&api, None)).unwrap_or_else(|error| Report {
            warnings: vec![format!("the cluster's settings are unknown: {error:#}")],
            ..Report::default()
        })
    }

    /// Prints problems and warnings.
    pub fn warn(&self) {
        self.problems.iter().chain(&self.warnings).for_each(|text| terminal::report("warning", text));
    }

    /// The machine's settings with the values that its server uses instead. Lines that were edited since its start stay.
    pub fn in_effect(&self, settings: &Settings) -> Settings {
        let mut effective = hardening::expand(settings, Some(&Paths::below("/".as_ref()).data()));
        // The level would imply a removed setting again.
        effective.remove(hardening::KEY);
        for key in KEYS.iter().filter(|key| key.scope == Scope::Cluster) {
            let line = effective.text(key.name);
            let Some(row) = self.settings.get(key.name).filter(|row| line.is_none() || line == row.line)
            else {
                continue;
            };
            effective.remove(key.name);
            if let Some(value) = &row.running {
                // A value that only the server can read counts as not set.
                let _ = effective.set(key.name, Some(value).filter(|value| !value.is_empty()));
            }
        }
        effective
    }

    /// The settings as lines of a table: those in `changes`, or all.
    fn table(&self, changes: Option<&Value>) -> String {
        let keys = KEYS.iter().filter(|key| changes.is_none_or(|changes| changes.get(key.name).is_some()));
        let lines = keys.filter_map(|key| {
            let value = self.settings.get(key.name)?.value.as_deref();
            let value = value.map_or("(default)", |value| if value.is_empty() { "(none)" } else { value });
            // A long name has a line of its own.
            let (above, name) =
                if key.name.len() > 30 { (format!("{}\n", key.name), "") } else { (String::new(), key.name) };
            Some(above + &terminal::wrap(&value.replace(',', ", "), &format!("{name:32}"), &" ".repeat(32)))
        });
        lines.collect()
    }
}

/// Runs the command.
pub fn run(paths: &Paths, action: Option<Action>) -> Result<()> {
    let changes: Option<Value> = action.map(|action| match action {
        Action::Set { pairs } => pairs.into_iter().collect(),
        Action::Unset { keys } => keys.into_iter().map(|key| (key, Value::Null)).collect(),
    });
    let report = call(&api::administrator(paths)?, changes.as_ref())?;
    print!("{}", report.table(changes.as_ref()));
    report.warn();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn report(settings: Value) -> Report {
        Report { settings: serde_json::from_value(settings).unwrap(), ..Report::default() }
    }

    #[test]
    fn the_table_fits_80_columns_and_tells_none_from_the_default() {
        let stored = KEYS.iter().filter(|key| key.scope.is_stored());
        let all = report(stored.map(|key| (key.name, json!({"value": key.default}))).collect());
        assert!(all.table(None).lines().all(|line| line.len() <= 80));
        let columns: Vec<_> = all.table(None).lines().filter_map(|line| line.rfind("  ")).collect();
        assert!(columns.iter().all(|column| *column == columns[0]), "{}", all.table(None));
        let change = json!({"external-ip-ranges": null});
        assert_eq!(all.table(Some(&change)), format!("{:32}(default)\n", "external-ip-ranges"));
        assert!(report(json!({"external-ip-ranges": {"value": ""}})).table(None).ends_with("(none)\n"));
    }

    #[test]
    fn checks_judge_the_value_of_the_cluster_unless_the_line_is_new() {
        let mut settings = Settings::default();
        settings.set("hardening", ["cis"]).unwrap();
        let level = |line: Value| {
            let report = report(json!({"pod-security-default": {"running": "privileged", "line": line}}));
            hardening::expand(&report.in_effect(&settings), None).text_or_default("pod-security-default")
        };
        assert_eq!([level("restricted".into()), level(Value::Null)], ["privileged", "restricted"]);
        let unset = report(json!({"external-ip-ranges": {"line": ""}})).in_effect(&settings);
        assert_eq!(hardening::expand(&unset, None).text("external-ip-ranges"), None);
    }
}
