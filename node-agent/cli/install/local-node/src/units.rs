//! The units of a node.

use anyhow::{Context, Result, bail};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

/// The container runtime.
pub const CONTAINERD: &str = "skep-containerd";
/// The server.
pub const SERVER: &str = "skep-server";
/// The DNS server.
pub const DNS: &str = "skep-dns";
/// The node agent.
pub const AGENT: &str = "skep-agent";
/// All units, which run on the first machine.
pub const ALL: &[&str] = &[CONTAINERD, SERVER, DNS, AGENT];
/// The units of workers.
pub const OF_WORKER: &[&str] = &[CONTAINERD, DNS, AGENT];

/// What a manager does with units.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Start them, now and at every boot.
    Start,
    /// Stop them in their order, and do not start them at a boot.
    Stop,
    /// Restart those that run.
    TryRestart,
    /// Send SIGUSR1 to their programs.
    Signal,
}

/// What runs the units: systemd, or process 1 of a container.
pub trait Manager: Sync {
    /// Acts on units.
    fn apply(&self, action: Action, units: &[&str]) -> Result<()>;
    /// Properties of a unit, as lines of `NAME=VALUE` with systemd's names. It may give others than those in the list.
    fn show(&self, unit: &str, properties: &str) -> Option<String>;
    /// The last lines of a unit's log: only its program's own if `is_plain`, and otherwise all with their times.
    fn log(&self, unit: &str, lines: usize, is_plain: bool) -> Option<String>;
}

static MANAGER: OnceLock<&dyn Manager> = OnceLock::new();

/// Chooses another manager than systemd. It has no effect after the first use of a unit.
pub fn use_manager(manager: &'static dyn Manager) {
    MANAGER.get_or_init(|| manager);
}

fn manager() -> &'static dyn Manager {
    *MANAGER.get_or_init(|| &Systemd)
}

struct Systemd;

impl Manager for Systemd {
    fn apply(&self, action: Action, units: &[&str]) -> Result<()> {
        let verb: &[&str] = match action {
            Action::Start => &["enable", "--quiet", "--now"],
            Action::Stop => &["disable", "--quiet", "--now"],
            Action::TryRestart => &["try-restart"],
            Action::Signal => &["kill", "--kill-who=main", "--signal=SIGUSR1"],
        };
        output("systemctl", &[verb, units].concat()).map(drop)
    }

    fn show(&self, unit: &str, properties: &str) -> Option<String> {
        output("systemctl", &["show", &format!("--property={properties}"), unit]).ok()
    }

    fn log(&self, unit: &str, lines: usize, is_plain: bool) -> Option<String> {
        let form: &[&str] = if is_plain { &["cat", "_TRANSPORT=stdout"] } else { &["short-iso"] };
        output(
            "journalctl",
            &[&["--no-pager", "--unit", unit, "--lines", &lines.to_string(), "--output"], form].concat(),
        )
        .ok()
    }
}

fn output(program: &str, arguments: &[&str]) -> Result<String> {
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).output().with_context(|| {
        format!("cannot run {program}: use a machine with systemd, or start `skep run containerd`, `server`, `dns` and `agent` yourself")
    })?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        bail!("`{program} {}` failed: {}", arguments.join(" "), message.trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Starts units now and at every boot. Running ones are not restarted.
pub fn start(units: &[&str]) -> Result<()> {
    manager().apply(Action::Start, units)
}

/// The function with which `skep init` and `skep join` start units. If they are repeated, it also restarts running ones, because these have
/// the settings of the earlier attempt.
pub fn starter(is_repeated: bool) -> fn(&[&str]) -> Result<()> {
    if !is_repeated {
        return start;
    }
    |units| {
        manager().apply(Action::TryRestart, units)?;
        start(units)
    }
}

/// Restarts a unit if it runs.
pub fn try_restart(unit: &str) -> Result<()> {
    manager().apply(Action::TryRestart, &[unit])
}

/// Makes the agent withdraw its BGP routes, which routers would keep for a while after its exit. Without a running agent, nothing happens.
pub fn withdraw_routes() {
    let _ = manager().apply(Action::Signal, &[AGENT]);
}

/// Stops and disables units, the last one first: of all, that is the agent, so that it does not start pods again.
pub fn stop(units: &[&str]) -> Result<()> {
    // Where a package was never installed there is no such unit.
    let is_installed =
        |unit: &str| state(unit).is_some_and(|unit| unit.get("LoadState") != Some("not-found"));
    let installed: Vec<&str> = units.iter().rev().copied().filter(|unit| is_installed(unit)).collect();
    if installed.is_empty() {
        return Ok(());
    }
    // In one call, because systemd reloads all units after each call. It keeps the given order.
    manager().apply(Action::Stop, &installed)
}

/// The output of `systemctl show` for a unit.
struct Properties(String);

impl Properties {
    fn get(&self, name: &str) -> Option<&str> {
        self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
    }

    fn restarts(&self) -> u32 {
        self.get("NRestarts").and_then(|text| text.parse().ok()).unwrap_or(0)
    }
}

fn state(unit: &str) -> Option<Properties> {
    manager().show(unit, "LoadState,ActiveState,SubState,NRestarts,MemoryCurrent").map(Properties)
}

/// What a unit may do in home directories: the value of its `ProtectHome`. Where there is no unit yet, `skep init` writes one that may
/// read them.
pub fn protect_home(unit: &str) -> String {
    let properties = manager().show(unit, "LoadState,ProtectHome").map(Properties);
    let value = properties.as_ref().and_then(|properties| match properties.get("LoadState") {
        Some("not-found") => Some("read-only"),
        _ => properties.get("ProtectHome"),
    });
    value.unwrap_or_default().to_owned()
}

/// A unit for `skep status`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unit {
    /// Its name, without `.service`.
    pub name: String,
    /// `running`, or another of systemd's sub-states.
    pub state: String,
    /// Memory of all its processes, in bytes.
    pub memory: Option<u64>,
}

impl Unit {
    /// Whether its program runs.
    pub fn runs(&self) -> bool {
        self.state == "running"
    }
}

/// The state of units, without those for which systemd reports none.
pub fn states(units: &[&str]) -> Vec<Unit> {
    let unit = |name: &&str| {
        let properties = state(name)?;
        let state = properties.get("SubState")?.to_owned();
        Some(Unit {
            name: (*name).to_owned(),
            state,
            memory: properties.get("MemoryCurrent").and_then(|text| text.parse().ok()),
        })
    };
    units.iter().filter_map(unit).collect()
}

/// Why a unit does not run; none if it runs or is starting.
pub fn trouble(unit: &str) -> Option<String> {
    let properties = state(unit)?;
    if properties.get("LoadState") == Some("not-found") {
        return Some(format!(
            "there is no unit {unit}: run `skep init` or `skep join` again, or install the package skep again"
        ));
    }
    let waiting =
        properties.get("SubState") == Some("auto-restart") || properties.get("ActiveState") == Some("failed");
    (waiting || properties.restarts() > 2).then(|| {
        let last = last_error(&last_lines(unit)).map(|line| format!(": {line}")).unwrap_or_default();
        format!("{unit} keeps failing{last} (see `journalctl -u {unit}`)")
    })
}

/// How often a unit's program has exited by itself and was started again.
pub fn restarts(unit: &str) -> u32 {
    state(unit).map_or(0, |properties| properties.restarts())
}

/// The warning with which a unit's log ends, without time and module.
pub fn last_warning(unit: &str) -> Option<String> {
    let line = last_lines(unit).pop()?;
    let (_, warning) = line.split_once(" WARN ")?;
    let (_, message) = warning.split_once(": ")?;
    Some(message.to_owned())
}

/// The last lines that a unit's program logged, without systemd's messages.
fn last_lines(unit: &str) -> Vec<String> {
    let text = manager().log(unit, 20, true).unwrap_or_default();
    text.lines().map(str::trim).filter(|line| !line.is_empty()).map(str::to_owned).collect()
}

/// Why a program has ended. If it refuses a flag, some advice follows the cause.
fn last_error(lines: &[String]) -> Option<&String> {
    let mut last = lines.iter().rev();
    last.clone().take(4).find(|line| line.starts_with("error: ")).or(last.next())
}

/// The last lines of a unit's log, with their times; none without a journal.
pub fn journal(unit: &str, lines: usize) -> Option<String> {
    manager().log(unit, lines, false)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_cause_of_an_exit_is_told_from_the_advice_after_it() {
        let cause = |log: &str| super::last_error(&Vec::from_iter(log.lines().map(str::to_owned))).cloned();
        assert_eq!(
            cause("error: old\nerror: invalid value\nFor more information, try '--help'.").unwrap(),
            "error: invalid value"
        );
        assert_eq!(cause("starting\nno space left").unwrap(), "no space left");
    }
}
