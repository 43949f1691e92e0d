//! The CIS Kubernetes Benchmark on this machine, by its files and by the command lines that its settings give the daemons.

use anstream::{print, println};
use anyhow::{Context, Result, bail};
use skep_configuration::{Paths, Settings, commands, hardening};
use skep_local_node::cluster_settings::Report;
use skep_local_node::record::{Record, Role};
use skep_local_node::terminal;
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::PathBuf;

/// The controls; the file explains its columns.
const CONTROLS: &str = include_str!("controls.tsv");

/// A line of the table.
struct Control {
    number: &'static str,
    test: Vec<&'static str>,
    subject: &'static str,
}

impl Control {
    fn is_of_agent(&self) -> bool {
        self.number.starts_with("4.")
    }
}

/// The controls of a machine with this role.
fn controls(role: Role) -> impl Iterator<Item = Control> {
    let all = CONTROLS.lines().filter(|line| !line.starts_with('#')).filter_map(|line| {
        let mut columns = line.split('\t');
        let (number, test, subject) = (columns.next()?, columns.next()?, columns.next()?);
        Some(Control { number, test: test.split(' ').collect(), subject })
    });
    all.filter(move |control| role == Role::Server || control.is_of_agent())
}

#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Pass,
    /// With the remedy.
    Fail(String),
    Manual,
    NotApplicable,
}

/// The existing files that the patterns stand for.
fn files(paths: &Paths, patterns: &[&str]) -> Vec<PathBuf> {
    let of = |pattern: &&str| match pattern.split_once("/*") {
        None => vec![paths.at(pattern)],
        Some((dir, end)) => {
            let all = fs::read_dir(paths.at(dir)).into_iter().flatten().flatten().map(|entry| entry.path());
            all.filter(|file| file.to_string_lossy().ends_with(end)).collect()
        }
    };
    patterns.iter().flat_map(of).filter(|file| file.exists()).collect()
}

/// The files of a `mode` test that allow too much, each with the mode that it should have.
fn too_open(paths: &Paths, mode: &str, patterns: &[&str]) -> Vec<(PathBuf, u32)> {
    let most = u32::from_str_radix(mode, 8).unwrap_or_default();
    let modes = files(paths, patterns)
        .into_iter()
        .filter_map(|file| Some((file.metadata().ok()?.mode() & 0o777, file)));
    modes.filter(|(mode, _)| mode & !most != 0).map(|(mode, file)| (file, mode & most)).collect()
}

/// The value of a flag on a command line.
fn value<'a>(line: &'a [String], flag: &str) -> Option<&'a str> {
    line.iter().enumerate().find_map(|(at, word)| match word.strip_prefix("--")?.strip_prefix(flag)? {
        "" => line.get(at + 1).map(String::as_str),
        rest => rest.strip_prefix('='),
    })
}

/// Tests a control; `line` is the command line of its daemon.
fn outcome(test: &[&str], paths: &Paths, line: &[String]) -> Outcome {
    let remedy = match *test {
        ["built-in"] => None,
        ["none"] => return Outcome::NotApplicable,
        ["mode", mode, ref patterns @ ..] => too_open(paths, mode, patterns)
            .first()
            .map(|(file, mode)| format!("run `chmod {mode:o} {}`", file.display())),
        ["root", ref patterns @ ..] => {
            let is_others =
                |file: &PathBuf| file.metadata().is_ok_and(|data| (data.uid(), data.gid()) != (0, 0));
            files(paths, patterns)
                .into_iter()
                .find(is_others)
                .map(|file| format!("run `chown root:root {}`", file.display()))
        }
        ["set", flag, ref wanted @ ..] => match value(line, flag) {
            Some(have) if wanted.is_empty() || have.split(',').any(|one| wanted.contains(&one)) => None,
            Some(_) if wanted.contains(&"?") => return Outcome::Manual,
            Some(_) => Some(format!("the setting {flag} needs {}", wanted.join(" or "))),
            None => Some(format!("set {}: {}, or {flag}", hardening::KEY, hardening::CIS)),
        },
        ["plugin", name, ref optional @ ..] => {
            let disabled = value(line, "disable-admission-plugins").unwrap_or_default();
            match disabled.split(',').any(|one| one.trim() == name) {
                true => Some(format!("remove {name} from the setting disable-admission-plugins")),
                false if optional.is_empty() => None,
                false => return outcome(&["set", "enable-admission-plugins", name], paths, line),
            }
        }
        ["least", flag, least] => {
            let number = |text: &str| text.parse::<u64>().ok();
            let have = value(line, flag).and_then(number).filter(|have| *have != 0);
            have.filter(|have| Some(*have) < number(least))
                .map(|_| format!("raise the setting {flag} to {least}"))
        }
        ["unless", flag] if value(line, flag).is_none() => None,
        _ => return Outcome::Manual,
    };
    remedy.map_or(Outcome::Pass, Outcome::Fail)
}

/// Tests all controls of a machine.
fn outcomes(paths: &Paths, settings: &Settings, record: &Record) -> Result<Vec<(Control, Outcome)>> {
    let texts = |line: Vec<std::ffi::OsString>| {
        line.iter().map(|word| word.to_string_lossy().into_owned()).collect::<Vec<_>>()
    };
    // As on the machine itself, since the table names its paths.
    let server = texts(commands::server(&Paths::below("/".as_ref()).data(), settings));
    let agent = texts(commands::agent(&record.cluster(settings)?, &record.node, &paths.node(), settings));
    let test = |control: Control| {
        let outcome = outcome(&control.test, paths, if control.is_of_agent() { &agent } else { &server });
        (control, outcome)
    };
    Ok(controls(record.role).map(test).collect())
}

/// Prints each control; fails if one does.
pub(super) fn report(paths: &Paths, settings: &Settings, record: &Record) -> Result<()> {
    println!("CIS Kubernetes Benchmark 1.12, by the files and settings of this machine:\n");
    let cluster = if record.role == Role::Server { Report::read(paths) } else { Report::default() };
    cluster.warn();
    let mut counts = [0; 4];
    for (control, outcome) in outcomes(paths, &cluster.in_effect(settings), record)? {
        let (at, word) = match outcome {
            Outcome::Pass => (0, "pass"),
            Outcome::Fail(_) => (1, "FAIL"),
            Outcome::Manual => (2, "manual"),
            Outcome::NotApplicable => (3, "n/a"),
        };
        counts[at] += 1;
        println!("{:8}{word:8}{}", control.number, control.subject);
        if let Outcome::Fail(remedy) = outcome {
            let indent = " ".repeat(16);
            print!("{}", terminal::wrap(&remedy, &indent, &indent));
        }
    }
    let [passed, failed, manual, other] = counts;
    println!("\n{passed} pass, {failed} fail, {manual} are to be checked by hand, {other} do not apply.");
    if failed > 0 {
        bail!(
            "this machine fails {failed} of the controls: after a change of its settings, restart Skep's units"
        );
    }
    Ok(())
}

/// Takes from files the permissions that the benchmark forbids. A package gives them back at each upgrade.
pub fn restrict_files(paths: &Paths, role: Role) -> Result<()> {
    for control in controls(role) {
        let ["mode", mode, ref patterns @ ..] = *control.test else { continue };
        for (file, mode) in too_open(paths, mode, patterns) {
            fs::set_permissions(&file, Permissions::from_mode(mode))
                .with_context(|| format!("cannot change the mode of {}", file.display()))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_configuration::{Cluster, Node};

    fn record(role: Role) -> Record {
        let node = Node { name: "a".into(), ips: vec!["192.0.2.1".parse().unwrap()] };
        Record::new(
            role,
            node,
            "https://192.0.2.1:6443".into(),
            Cluster::from_settings(&Settings::default()).unwrap(),
        )
    }

    /// The numbers of the controls that fail, without those of owners, which depend on who runs the test.
    fn failing(paths: &Paths, settings: &str, role: Role) -> Vec<&'static str> {
        let mut read = Settings::default();
        read.add_text(settings, "config.yaml".as_ref()).unwrap();
        let all = outcomes(paths, &read, &record(role)).unwrap().into_iter();
        let failed =
            all.filter(|(control, outcome)| control.test[0] != "root" && matches!(outcome, Outcome::Fail(_)));
        failed.map(|(control, _)| control.number).collect()
    }

    #[test]
    fn every_line_of_the_table_is_a_control_with_a_known_test() {
        let all: Vec<Control> = controls(Role::Server).collect();
        assert_eq!(all.len(), CONTROLS.lines().filter(|line| !line.starts_with('#')).count());
        for control in all {
            let outcome = outcome(&control.test, &Paths::below("/nonexistent".as_ref()), &[]);
            assert_eq!(outcome == Outcome::Manual, control.test == ["manual"], "{}", control.number);
            assert!(16 + control.subject.len() <= 80, "{}", control.number);
            if let ["set" | "least" | "unless", flag, ..] = *control.test {
                assert!(skep_configuration::settings::find(flag).is_some(), "{flag}");
            }
        }
    }

    #[test]
    fn the_level_meets_every_control_until_a_setting_takes_it_back() {
        let paths = Paths::below("/nonexistent".as_ref());
        assert_eq!(failing(&paths, "hardening: cis", Role::Server), [""; 0]);
        assert_eq!(failing(&paths, "hardening: basic", Role::Worker), ["4.2.13", "4.2.14"]);
        assert!(failing(&paths, "", Role::Server).contains(&"1.2.3"));
        for (setting, number) in [
            ("seccomp-default: false", "4.2.14"),
            ("enable-admission-plugins: [EventRateLimit]", "1.2.11"),
            ("server-args: [--audit-log-maxage=7]", "1.2.17"),
        ] {
            assert_eq!(failing(&paths, &format!("hardening: cis\n{setting}"), Role::Server), [number]);
        }
    }

    #[test]
    fn files_lose_the_permissions_that_fail() {
        let dir = std::env::temp_dir().join(format!("skep-benchmark-{}", std::process::id()));
        let paths = Paths::below(&dir);
        for file in
            ["/etc/skep/config.yaml.d/own.yaml", "/var/lib/skep/pki/ca.key", "/var/lib/skep/pki/ca.crt"]
        {
            skep_configuration::files::replace(&paths.at(file), b"", 0o644).unwrap();
        }
        skep_configuration::files::private_dir(&paths.data()).unwrap();
        assert_eq!(failing(&paths, "hardening: cis", Role::Server), ["1.1.21", "4.1.9"]);
        restrict_files(&paths, Role::Server).unwrap();
        assert_eq!(failing(&paths, "hardening: cis", Role::Server), [""; 0]);
        assert_eq!(paths.at("/var/lib/skep/pki/ca.crt").metadata().unwrap().mode() & 0o777, 0o644);
        fs::remove_dir_all(dir).unwrap();
    }
}
