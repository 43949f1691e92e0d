//! Settings as flags of `skep init` and `skep join`.

use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use skep_configuration::settings::{KEYS, Key, Kind, Scope, Settings};
use std::path::absolute;

/// Every setting, for the machine that starts a cluster.
#[derive(Debug, Clone)]
pub struct AllSettings(pub Settings);

/// The settings for a machine that joins: its own, and those of a server together with the flag `--server`.
#[derive(Debug, Clone)]
pub struct JoinSettings(pub Settings);

fn augment(command: Command, included: fn(&Key) -> bool, adapt: fn(&Key, Arg) -> Arg) -> Command {
    KEYS.iter().filter(|key| included(key)).fold(command, |command, key| {
        let action = if key.kind.takes_several() { ArgAction::Append } else { ArgAction::Set };
        let arg = Arg::new(key.name).long(key.name).value_name(key.value_name).help(key.help_with_default());
        let mut arg = arg.action(action).allow_negative_numbers(true);
        if key.kind == Kind::Choice(&["true", "false"]) {
            arg = arg.num_args(0..=1).default_missing_value("true");
        }
        command.arg(adapt(key, arg.visible_aliases(key.aliases.iter().copied())))
    })
}

fn read(matches: &ArgMatches, included: fn(&Key) -> bool) -> Result<Settings, clap::Error> {
    let mut settings = Settings::default();
    for key in KEYS.iter().filter(|key| included(key)) {
        let Some(values) = matches.get_many::<String>(key.name) else { continue };
        let set = settings.set(key.name, values.map(|value| from_here(key.kind, value)));
        set.map_err(|error| clap::Error::raw(ErrorKind::ValueValidation, format!("{error}\n")))?;
    }
    Ok(settings)
}

/// A value as the daemons read it, which run in another directory than this command.
fn from_here(kind: Kind, value: &str) -> String {
    let is_path = matches!(kind, Kind::File | Kind::Path | Kind::PathOrNone);
    // A shell does not always replace `~`; such a path is refused later.
    let is_relative = is_path && !matches!(value, "" | "-") && !value.starts_with('~');
    let path = if is_relative { absolute(value).ok() } else { None };
    path.map_or_else(|| value.to_owned(), |path| path.to_string_lossy().into_owned())
}

fn all(_: &Key) -> bool {
    true
}

fn unchanged(_: &Key, arg: Arg) -> Arg {
    arg
}

fn joining(key: &Key) -> bool {
    key.scope != Scope::Fixed
}

fn only_for_servers(key: &Key, arg: Arg) -> Arg {
    if key.scope.needs_server() { arg.requires("server").help_heading("Options with --server") } else { arg }
}

macro_rules! flags {
    ($name:ident, $included:expr, $adapt:expr) => {
        impl Args for $name {
            fn augment_args(command: Command) -> Command {
                augment(command, $included, $adapt)
            }

            fn augment_args_for_update(command: Command) -> Command {
                augment(command, $included, $adapt)
            }
        }

        impl FromArgMatches for $name {
            fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
                read(matches, $included).map($name)
            }

            fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
                self.0.extend(read(matches, $included)?);
                Ok(())
            }
        }
    };
}

flags!(AllSettings, all, unchanged);
flags!(JoinSettings, joining, only_for_servers);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn negative_numbers_are_values() {
        let command = AllSettings::augment_args(Command::new("init"));
        let matches = command.try_get_matches_from(["init", "--container-log-max-size", "-1"]).unwrap();
        let AllSettings(settings) = AllSettings::from_arg_matches(&matches).unwrap();
        assert_eq!(settings.text("container-log-max-size").as_deref(), Some("-1"));
    }

    #[test]
    fn switch_without_a_value_is_on() {
        let gateway = |line: &str| {
            let matches = AllSettings::augment_args(Command::new("init")).get_matches_from(line.split(' '));
            AllSettings::from_arg_matches(&matches).unwrap().0.text("gateway")
        };
        assert_eq!(gateway("init --gateway --max-pods 9").as_deref(), Some("true"));
        assert_eq!(gateway("init --gateway false").as_deref(), Some("false"));
    }

    #[test]
    fn paths_are_those_of_the_directory_in_which_the_command_runs() {
        let command = AllSettings::augment_args(Command::new("init"));
        let line =
            ["init", "--audit-policy-file", "audit.yaml", "--audit-log-path=-", "--pod-manifest-path="];
        let AllSettings(settings) =
            AllSettings::from_arg_matches(&command.try_get_matches_from(line).unwrap()).unwrap();
        let expected = std::env::current_dir().unwrap().join("audit.yaml");
        assert_eq!(settings.text("audit-policy-file").as_deref(), expected.to_str());
        assert_eq!(settings.text("audit-log-path").as_deref(), Some("-"));
        assert_eq!(settings.text("pod-manifest-path").as_deref(), Some(""));
        let home = AllSettings::augment_args(Command::new("init"));
        let home = home.try_get_matches_from(["init", "--audit-policy-file=~/audit.yaml"]).unwrap();
        assert!(AllSettings::from_arg_matches(&home).is_err(), "a directory with the name ~");
    }
}
