//! Compares the real flags of a daemon with the table of settings, and with the command line that the installer builds.

use std::collections::BTreeSet;
use std::ffi::OsString;

use clap::Command;
use skep_settings::{Daemon, KEYS, of_flag};

/// Checks that each setting of a daemon is a flag with the help text and default of the table.
///
/// # Panics
/// When a flag is missing or differs.
pub fn check_flags(daemon: Daemon, command: &Command) {
    for key in KEYS.iter().filter(|key| key.is_flag_of(daemon)) {
        let mut flags = command.get_arguments();
        let flag = flags.find(|flag| of_flag(daemon, flag).is_some_and(|found| found.name == key.name));
        let help = flag.and_then(|flag| flag.get_help()).map(ToString::to_string);
        assert_eq!(help.as_deref(), Some(key.help), "the setting {} is not a flag of {daemon:?}", key.name);
        if let (Some(flag), Some(default)) = (flag, key.default) {
            assert_eq!(flag.get_default_values(), [default], "--{}", key.name);
        }
    }
}

/// Checks that the daemon accepts the `arguments` that the installer builds without settings, and that users of the installer can set
/// every other flag by a setting. `exempt` has the prefixes of the flags that need neither.
///
/// # Panics
/// When the arguments are refused, or a flag is set in both ways or in none.
pub fn check_command_line(daemon: Daemon, command: &Command, arguments: &[OsString], exempt: &[&str]) {
    let line = std::iter::once(daemon.program().into()).chain(arguments.iter().cloned());
    let refusal = command.clone().try_get_matches_from(line).err().map(|error| error.to_string());
    assert_eq!(refusal, None);
    let given: BTreeSet<&str> =
        arguments.iter().filter_map(|word| word.to_str()?.strip_prefix("--")).collect();
    for flag in command.get_arguments() {
        let Some(name) = flag.get_long() else { continue };
        if of_flag(daemon, flag).is_some_and(|key| key.to.contains(&daemon)) {
            assert!(!given.contains(name), "--{name} is given twice if its setting is set");
        } else {
            assert!(
                given.contains(name) || exempt.iter().any(|prefix| name.starts_with(prefix)),
                "add --{name} to the table of skep-settings, or to the installer's command line"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Arg;

    #[test]
    #[should_panic(expected = "the setting cluster-domain is not a flag of Dns")]
    fn a_setting_without_flag_is_named() {
        check_flags(Daemon::Dns, &Command::new("skep-dns"));
    }

    #[test]
    #[should_panic(expected = "add --new to the table")]
    fn a_flag_without_setting_is_named() {
        check_command_line(Daemon::Dns, &Command::new("skep-dns").arg(Arg::new("new").long("new")), &[], &[]);
    }
}
