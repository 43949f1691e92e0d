//! `systemctl` and `journalctl` in the node image. They ask process 1, so the commands in the manual and in messages work there, too.

use anyhow::{Context, Result, anyhow, bail};
use serde::{Deserialize, Serialize};
use skep_local_node::units::{self, Action, Manager};
use std::io::Write;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

/// Where process 1 listens.
pub(super) const SOCKET: &str = "/run/skep/init.sock";

/// What process 1 is asked to do with units.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Verb {
    Start,
    Stop,
    Restart,
    /// Restart those that run.
    TryRestart,
    /// Make the agent withdraw its routes.
    Withdraw,
    Show,
    /// Only `ActiveState` of each.
    IsActive,
    /// The state of the whole container.
    Health,
    /// This number of last lines.
    Log(usize),
    /// The same, and then further answers with the new lines.
    Follow(usize),
    /// End the container, which its engine may start again.
    End,
    Nothing,
}

/// A request. The answer is a text or an error.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Request {
    pub(super) verb: Verb,
    pub(super) units: Vec<String>,
    /// Whether the answer waits until the started units are ready.
    #[serde(default)]
    pub(super) waits: bool,
}

/// Process 1, for Skep's own commands. They do not wait for a unit that they start, because they watch its program themselves.
pub(super) struct Supervisor;

impl Supervisor {
    fn ask(verb: Verb, units: &[&str]) -> Result<String> {
        let request =
            Request { verb, units: units.iter().map(|&unit| unit.to_owned()).collect(), waits: false };
        answers(&request)?.collect()
    }
}

impl Manager for Supervisor {
    fn apply(&self, action: Action, units: &[&str]) -> Result<()> {
        let verb = match action {
            Action::Start => Verb::Start,
            Action::Stop => Verb::Stop,
            Action::TryRestart => Verb::TryRestart,
            Action::Signal => Verb::Withdraw,
        };
        Self::ask(verb, units).map(drop)
    }

    fn show(&self, unit: &str, _: &str) -> Option<String> {
        Self::ask(Verb::Show, &[unit]).ok()
    }

    fn log(&self, unit: &str, lines: usize, _: bool) -> Option<String> {
        Self::ask(Verb::Log(lines), &[unit]).ok()
    }
}

/// Writes a line to the container's log, also from `docker exec`.
pub(super) fn log(line: &str) -> Result<()> {
    anyhow::ensure!(is_served(), "there is no process 1");
    Ok(writeln!(std::fs::File::options().append(true).open("/proc/1/fd/1")?, "{line}")?)
}

/// The folder of a unit's drop-in files, of which only the lines `Environment=` count.
pub(super) fn drop_ins(unit: &str) -> PathBuf {
    format!("/etc/systemd/system/{unit}.service.d").into()
}

/// Whether process 1 listens.
pub(super) fn is_served() -> bool {
    UnixStream::connect(SOCKET).is_ok()
}

fn answers(request: &Request) -> Result<impl Iterator<Item = Result<String>> + use<>> {
    let mut stream =
        UnixStream::connect(SOCKET).context("process 1 does not answer: see the container's log")?;
    stream.write_all(&serde_json::to_vec(request)?)?;
    stream.shutdown(Shutdown::Write)?;
    let answers = serde_json::Deserializer::from_reader(std::io::BufReader::new(stream))
        .into_iter::<Result<String, String>>();
    Ok(answers.map(|answer| answer?.map_err(|error| anyhow!(error))))
}

/// Runs one of the two programs.
pub(super) fn call(program: &str, arguments: &[String]) -> Result<()> {
    if let ("systemctl", [verb, unit]) = (program, arguments)
        && verb == "edit"
    {
        let folder = drop_ins(&named([unit.as_str()].into_iter())?.concat());
        std::fs::create_dir_all(&folder)?;
        let editor = std::env::var("EDITOR").unwrap_or_else(|_| "vi".to_owned());
        let error = Command::new(&editor).arg(folder.join("override.conf")).exec();
        return Err(error).with_context(|| format!("cannot run {editor}: unset EDITOR"));
    }
    let request = if program == "systemctl" { systemctl(arguments) } else { journalctl(arguments) }?;
    let is_quiet =
        request.verb == Verb::IsActive && arguments.iter().any(|word| word == "-q" || word == "--quiet");
    let mut text = None;
    for answer in answers(&request)? {
        let text = text.insert(answer?);
        // The reader of a pipe may have ended.
        if !is_quiet && std::io::stdout().write_all(text.as_bytes()).is_err() {
            break;
        }
    }
    let text = text.context("process 1 has ended")?;
    if request.verb == Verb::IsActive && !text.lines().any(|state| state == "active") {
        // The exit code of systemd.
        std::process::exit(3);
    }
    if request.verb == Verb::Health && text != "running\n" {
        bail!("the node is not ready: see `skep status`");
    }
    Ok(())
}

fn systemctl(arguments: &[String]) -> Result<Request> {
    let mut words = arguments.iter().map(String::as_str).filter(|word| !word.starts_with('-'));
    let verb = match words.next().unwrap_or("status") {
        "start" | "enable" => Verb::Start,
        "stop" | "disable" => Verb::Stop,
        "restart" => Verb::Restart,
        "try-restart" => Verb::TryRestart,
        "kill" if arguments.iter().any(|word| word == "--signal=SIGUSR1") => Verb::Withdraw,
        "show" | "status" => Verb::Show,
        "is-active" => Verb::IsActive,
        "is-system-running" => Verb::Health,
        "reboot" => Verb::End,
        "daemon-reload" => Verb::Nothing,
        other => bail!(
            "this image has no systemd, and cannot `systemctl {other}`: use start, stop, restart, status, is-active or edit"
        ),
    };
    let units = named(words)?;
    if units.is_empty() && matches!(verb, Verb::Start | Verb::Stop | Verb::Restart | Verb::TryRestart) {
        bail!("name a unit: {}", units::ALL.join(", "));
    }
    let waits = !arguments.iter().any(|word| word == "enable" || word == "--no-block");
    Ok(Request { verb, units, waits })
}

fn journalctl(arguments: &[String]) -> Result<Request> {
    let mut words = arguments.iter().flat_map(|word| word.splitn(2, '='));
    let (mut names, mut lines, mut follows) = (Vec::new(), None, false);
    while let Some(word) = words.next() {
        match word {
            "--unit" => names.extend(words.next()),
            "-n" | "--lines" => lines = words.next().and_then(|number| number.parse().ok()),
            "--follow" => follows = true,
            // Such as `-f` and `-xefu UNIT`.
            short if short.starts_with('-') && !short.starts_with("--") => {
                follows |= short.contains('f');
                names.extend(short.ends_with('u').then(|| words.next()).flatten());
            }
            _ => {}
        }
    }
    let verb =
        if follows { Verb::Follow(lines.unwrap_or(10)) } else { Verb::Log(lines.unwrap_or(usize::MAX)) };
    Ok(Request { verb, units: named(names.into_iter())?, waits: false })
}

/// The units that names stand for. kind knows them by the names in its own image.
fn named<'a>(names: impl Iterator<Item = &'a str>) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for name in names {
        match name.trim_end_matches(".service") {
            "skep-*" => found.extend(units::ALL),
            "kubelet" => found.push(units::AGENT),
            "containerd" => found.push(units::CONTAINERD),
            unit if units::ALL.contains(&unit) => found.push(unit),
            _ => bail!("there is no unit {name}: choose from {}", units::ALL.join(", ")),
        }
    }
    Ok(found.into_iter().map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<(Verb, String), String> {
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let request = if words[0] == "systemctl" { systemctl(&words[1..]) } else { journalctl(&words[1..]) };
        request.map(|request| (request.verb, request.units.join(" "))).map_err(|error| error.to_string())
    }

    #[test]
    fn commands_are_understood_or_refused_by_name() {
        for (line, verb, units) in [
            ("systemctl enable --quiet --now skep-dns skep-agent", Verb::Start, "skep-dns skep-agent"),
            ("systemctl try-restart skep-*.service", Verb::TryRestart, &*units::ALL.join(" ")),
            ("systemctl kill --kill-who=main --signal=SIGUSR1 skep-agent", Verb::Withdraw, "skep-agent"),
            ("systemctl is-active --quiet kubelet", Verb::IsActive, "skep-agent"),
            ("journalctl -u skep-server -f", Verb::Follow(10), "skep-server"),
            ("journalctl -xefu containerd", Verb::Follow(10), "skep-containerd"),
            ("systemctl reboot", Verb::End, ""),
            ("journalctl --no-pager -u kubelet.service", Verb::Log(usize::MAX), "skep-agent"),
            ("journalctl --unit=skep-dns --lines 20 --output cat", Verb::Log(20), "skep-dns"),
        ] {
            assert_eq!(read(line), Ok((verb, units.to_owned())), "{line}");
        }
        for (line, cause) in [
            ("systemctl mask skep-dns", "systemctl mask"),
            ("systemctl restart sshd", "no unit sshd"),
            ("systemctl stop", "name a unit"),
        ] {
            assert!(read(line).unwrap_err().contains(cause), "{line}");
        }
    }

    #[test]
    fn a_start_waits_unless_it_enables_or_must_not_block() {
        let waits = |words: [&str; 2]| {
            systemctl(&[words[0], words[1], "containerd"].map(str::to_owned)).unwrap().waits
        };
        let commands = [["restart", "-q"], ["start", "-q"], ["restart", "--no-block"], ["enable", "--now"]];
        assert_eq!(commands.map(waits), [true, true, false, false]);
    }
}
