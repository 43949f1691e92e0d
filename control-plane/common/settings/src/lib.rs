//! The settings of Skep, each declared once in [`KEYS`]: name, kind of value, default, help text, and the programs that get it.
//!
//! The installer derives its keys, checks and command lines from the table, and `docs/configuration.md` is generated from it. A daemon
//! declares only the typed field of each flag, and [`describe`] adds the rest:
//!
//! ```
//! use clap::Parser;
//! use skep_settings::{Daemon, describe};
//!
//! #[derive(Parser)]
//! #[command(mut_args = describe(Daemon::Agent))]
//! struct Flags {
//!     #[arg(long)]
//!     max_pods: u32,
//! }
//! assert_eq!(Flags::parse_from(["skep-agent"]).max_pods, 110);
//! ```

pub mod api_address;
pub mod import;
mod key;
mod kind;
pub mod pod_network;
pub mod shared;
pub mod snapshot;
mod table;
pub mod value;

pub use key::{Daemon, Key, Scope};
pub use kind::Kind;
pub use table::KEYS;

use clap::Arg;

/// The values of the setting `hardening`.
pub const HARDENING_LEVELS: [&str; 3] = ["off", "basic", "cis"];
/// The port of a `peer-address` that has none.
pub const PEER_PORT: u16 = 6444;
/// The variable by which `skep run` tells the agent that it gets valid credentials at each start, from the server of its machine.
pub const ISSUED_AT_START: &str = "SKEP_CREDENTIALS_AT_START";
/// The path at which servers show and change the settings of the cluster.
pub const PATH: &str = "/skep/v1/settings";

/// The setting with this name or alias.
#[must_use]
pub fn find(name: &str) -> Option<&'static Key> {
    KEYS.iter().find(|key| key.name == name || key.aliases.contains(&name))
}

/// The default of a setting; empty if it has none.
#[must_use]
pub fn default_of(name: &str) -> &'static str {
    find(name).and_then(|key| key.default).unwrap_or_default()
}

/// The setting that declares a flag of a daemon, if there is one.
#[must_use]
pub fn of_flag(daemon: Daemon, flag: &Arg) -> Option<&'static Key> {
    let name = flag.get_long().unwrap_or(flag.get_id().as_str());
    KEYS.iter().find(|key| key.name == name && key.is_flag_of(daemon))
}

/// A function for [`clap::Command::mut_args`] that gives each flag of a setting its help text, value name and default.
///
/// Like clap's own checks of a definition, it asserts in debug builds that the flag does not declare help or default a second time.
pub fn describe(daemon: Daemon) -> impl Fn(Arg) -> Arg {
    move |flag| {
        let Some(key) = of_flag(daemon, &flag) else { return flag };
        let has_second_default = key.default.is_some() && !flag.get_default_values().is_empty();
        debug_assert!(
            flag.get_help().is_none() && !has_second_default,
            "--{} is a setting: declare its help text and default only in skep-settings",
            key.name
        );
        let flag = flag.help(key.help).value_name(key.value_name);
        match key.default {
            Some(default) => flag.default_value(default).required(false),
            None => flag,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn settings_have_unique_names_and_a_help_text() {
        let mut names = BTreeSet::new();
        for key in KEYS {
            assert!(!key.help.is_empty() && !key.help.ends_with('.'), "{}", key.name);
            for name in key.aliases.iter().chain([&key.name]) {
                assert!(names.insert(name), "{name} is declared twice");
            }
        }
    }

    #[test]
    fn the_store_has_no_paths_or_arguments_and_nothing_about_backups() {
        for key in KEYS.iter().filter(|key| key.scope.is_stored()) {
            let is_local = matches!(key.kind, Kind::File | Kind::Path | Kind::PathOrNone | Kind::Arguments);
            assert!(!is_local && !key.name.starts_with("snapshot-"), "{}", key.name);
        }
    }

    #[test]
    fn defaults_are_valid_settings() {
        let is_refused =
            |key: &&Key| key.default.is_some_and(|text| value::read(key.kind, &[text.to_owned()]).is_err());
        let refused: Vec<&str> = KEYS.iter().filter(is_refused).map(|key| key.name).collect();
        // Only the agent's flag takes -1; for no limit, the setting is omitted.
        assert_eq!(refused, ["pod-max-pids"]);
    }

    #[test]
    fn only_the_flags_of_the_daemon_are_described() {
        let port = || Arg::new("port").long("port").required(true);
        let of_agent = describe(Daemon::Agent)(port());
        assert_eq!(of_agent.get_default_values(), ["10250"]);
        assert!(of_agent.get_help().is_some() && !of_agent.is_required_set());
        let of_dns = describe(Daemon::Dns)(port());
        assert!(of_dns.get_help().is_none() && of_dns.is_required_set());
    }

    #[test]
    #[cfg(debug_assertions)]
    #[should_panic(expected = "--max-pods is a setting")]
    fn a_second_default_is_refused() {
        let _ = describe(Daemon::Agent)(Arg::new("max_pods").long("max-pods").default_value("110"));
    }
}
