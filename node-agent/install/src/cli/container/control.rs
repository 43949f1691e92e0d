//! `systemctl` and `journalctl` in the node image. They ask process 1, so the commands in the manual and in messages work there, too.

use crate::cli::units;
use anyhow::{Context, Result, anyhow, bail};
use serde::{Deserialize, Serialize};
use std::io::Write;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;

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
    /// The state of the whole container.
    Health,
    /// This number of last lines.
    Log(usize),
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

/// Whether process 1 listens.
pub(super) fn is_served() -> bool {
    UnixStream::connect(SOCKET).is_ok()
}

/// Runs one of the two programs.
pub(super) fn call(program: &str, arguments: &[String]) -> Result<()> {
    let request = if program == "systemctl" { systemctl(arguments) } else { journalctl(arguments) }?;
    let mut stream =
        UnixStream::connect(SOCKET).context("process 1 does not answer: see the container's log")?;
    stream.write_all(&serde_json::to_vec(&request)?)?;
    stream.shutdown(Shutdown::Write)?;
    let answer: Result<String, String> = serde_json::from_reader(std::io::BufReader::new(stream))?;
    let text = answer.map_err(|error| anyhow!(error))?;
    // The reader of a pipe may have ended.
    let _ = std::io::stdout().write_all(text.as_bytes());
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
        "is-system-running" => Verb::Health,
        "reboot" => Verb::End,
        "daemon-reload" => Verb::Nothing,
        other => bail!(
            "this image has no systemd, and cannot `systemctl {other}`: use start, stop, restart or status"
        ),
    };
    let units = named(words)?;
    if units.is_empty() && matches!(verb, Verb::Start | Verb::Stop | Verb::Restart | Verb::TryRestart) {
        bail!("name a unit: {}", units::ALL.join(", "));
    }
    // The setup uses `enable`. If that failed, the container would end, and nobody could correct the settings in it.
    let waits = !arguments.iter().any(|word| word == "enable" || word == "--no-block");
    Ok(Request { verb, units, waits })
}

fn journalctl(arguments: &[String]) -> Result<Request> {
    let mut words = arguments.iter().flat_map(|word| word.splitn(2, '='));
    let (mut names, mut lines) = (Vec::new(), usize::MAX);
    while let Some(word) = words.next() {
        match word {
            "-u" | "--unit" => names.extend(words.next()),
            "-n" | "--lines" => lines = words.next().and_then(|number| number.parse().ok()).unwrap_or(lines),
            "-f" | "--follow" => bail!("this image has no journal to follow: use `docker logs --follow`"),
            _ => {}
        }
    }
    Ok(Request { verb: Verb::Log(lines), units: named(names.into_iter())?, waits: false })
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
            ("journalctl -f", "docker logs"),
        ] {
            assert!(read(line).unwrap_err().contains(cause), "{line}");
        }
    }

    #[test]
    fn a_start_waits_unless_it_is_that_of_the_setup_or_must_not_block() {
        let waits = |words: [&str; 2]| {
            systemctl(&[words[0], words[1], "containerd"].map(str::to_owned)).unwrap().waits
        };
        let commands = [["restart", "-q"], ["start", "-q"], ["restart", "--no-block"], ["enable", "--now"]];
        assert_eq!(commands.map(waits), [true, true, false, false]);
    }
}
