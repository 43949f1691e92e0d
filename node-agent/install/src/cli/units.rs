//! The systemd units of a node.

use anyhow::{Context, Result, bail};
use std::process::{Command, Stdio};

/// The container runtime.
pub(super) const CONTAINERD: &str = "skep-containerd";
/// The server.
pub(super) const SERVER: &str = "skep-server";
/// The DNS server.
pub(super) const DNS: &str = "skep-dns";
/// The node agent.
pub(super) const AGENT: &str = "skep-agent";
/// All units, which run on the first machine.
pub(super) const ALL: &[&str] = &[CONTAINERD, SERVER, DNS, AGENT];
/// The units of workers.
pub(super) const OF_WORKER: &[&str] = &[CONTAINERD, DNS, AGENT];

fn systemctl(arguments: &[&str]) -> Result<String> {
    let output = Command::new("systemctl").args(arguments).stdin(Stdio::null()).output().context(
        "cannot run systemctl: use a machine with systemd, or start `skep run containerd`, `server`, `dns` and `agent` yourself",
    )?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        bail!("`systemctl {}` failed: {}", arguments.join(" "), message.trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Starts units now and at every boot. Running ones are not restarted.
pub(super) fn start(units: &[&str]) -> Result<()> {
    systemctl(&[&["enable", "--quiet", "--now"], units].concat()).map(|_| ())
}

/// The function with which `skep init` and `skep join` start units. If they are repeated, it also restarts running ones, because these have
/// the settings of the earlier attempt.
pub(super) fn starter(is_repeated: bool) -> fn(&[&str]) -> Result<()> {
    if !is_repeated {
        return start;
    }
    |units| {
        systemctl(&[&["try-restart"], units].concat())?;
        start(units)
    }
}

/// Makes the agent withdraw its BGP routes, which routers would keep for a while after its exit. Without a running agent, nothing happens.
pub(super) fn withdraw_routes() {
    let _ = systemctl(&["kill", "--kill-who=main", "--signal=SIGUSR1", AGENT]);
}

/// Stops and disables units, the last one first: of all, that is the agent, so that it does not start pods again.
pub(super) fn stop(units: &[&str]) -> Result<()> {
    // Where a package was never installed there is no such unit.
    let is_installed =
        |unit: &str| state(unit).is_some_and(|unit| unit.get("LoadState") != Some("not-found"));
    let installed: Vec<&str> = units.iter().rev().copied().filter(|unit| is_installed(unit)).collect();
    if installed.is_empty() {
        return Ok(());
    }
    // In one call, because systemd reloads all units after each call. It keeps the given order.
    systemctl(&[&["disable", "--quiet", "--now"], &installed[..]].concat()).map(drop)
}

/// The output of `systemctl show` for a unit.
struct Properties(String);

impl Properties {
    fn get(&self, name: &str) -> Option<&str> {
        self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
    }
}

fn state(unit: &str) -> Option<Properties> {
    let properties = "--property=LoadState,ActiveState,SubState,NRestarts,MemoryCurrent";
    systemctl(&["show", properties, unit]).ok().map(Properties)
}

/// What a unit may do in home directories: the value of its `ProtectHome`. Where there is no unit yet, `skep init` writes one that may
/// read them.
pub(super) fn protect_home(unit: &str) -> String {
    let properties = systemctl(&["show", "--property=LoadState,ProtectHome", unit]).ok().map(Properties);
    let value = properties.as_ref().and_then(|properties| match properties.get("LoadState") {
        Some("not-found") => Some("read-only"),
        _ => properties.get("ProtectHome"),
    });
    value.unwrap_or_default().to_owned()
}

/// A unit for `skep status`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Unit {
    pub(super) name: String,
    /// `running`, or another of systemd's sub-states.
    pub(super) state: String,
    /// Memory of all its processes, in bytes.
    pub(super) memory: Option<u64>,
}

impl Unit {
    pub(super) fn runs(&self) -> bool {
        self.state == "running"
    }
}

/// The state of units, without those for which systemd reports none.
pub(super) fn states(units: &[&str]) -> Vec<Unit> {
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
pub(super) fn trouble(unit: &str) -> Option<String> {
    let properties = state(unit)?;
    if properties.get("LoadState") == Some("not-found") {
        return Some(format!(
            "there is no unit {unit}: run `skep init` or `skep join` again, or install the package skep again"
        ));
    }
    let restarts = properties.get("NRestarts").and_then(|text| text.parse::<u32>().ok()).unwrap_or(0);
    let waiting =
        properties.get("SubState") == Some("auto-restart") || properties.get("ActiveState") == Some("failed");
    (waiting || restarts > 2).then(|| {
        let last = last_line(unit).map(|line| format!(": {line}")).unwrap_or_default();
        format!("{unit} keeps failing{last} (see `journalctl -u {unit}`)")
    })
}

/// The warning with which a unit's log ends, without time and module.
pub(super) fn last_warning(unit: &str) -> Option<String> {
    let line = last_line(unit)?;
    let (_, warning) = line.split_once(" WARN ")?;
    let (_, message) = warning.split_once(": ")?;
    Some(message.to_owned())
}

/// The last line that a unit's program logged, without systemd's messages.
fn last_line(unit: &str) -> Option<String> {
    let text = journal(unit, &["--lines", "20", "--output", "cat", "_TRANSPORT=stdout"])?;
    text.lines().rev().find(|line| !line.trim().is_empty()).map(|line| line.trim().to_owned())
}

/// The log of a unit; none without a journal.
pub(super) fn journal(unit: &str, arguments: &[&str]) -> Option<String> {
    let output = Command::new("journalctl")
        .args(["--no-pager", "--unit", unit])
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}
