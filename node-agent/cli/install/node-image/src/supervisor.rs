//! Process 1: starts the units, restarts them, collects their logs, reaps orphans, and stops everything in order.

use crate::control::{self, Request, SOCKET, Verb};
use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use signal_hook::consts::{SIGCHLD, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use skep_configuration::Paths;
use skep_local_node::{entries, units};
use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixDatagram, UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

/// Where containerd reports that it is ready, as it does to systemd. No other unit has `Type=notify`.
const NOTIFY_SOCKET: &str = "/run/skep/notify.sock";
/// How long `systemctl start` waits for that report; systemd's default.
const START_TIMEOUT: Duration = Duration::from_secs(90);
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// Time between SIGTERM and SIGKILL for `systemctl stop`.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// The same for the agent, the pods and the other units at the end of the container. Engines wait 10 s in all.
const END_TIMEOUTS: [Duration; 3] = [Duration::from_secs(1), Duration::from_secs(5), Duration::from_secs(3)];
/// Lines that are kept of each unit's log.
const LOG_LINES: usize = 2000;
/// Longest line of a log, and longest request.
const MAX_BYTES: u64 = 16 << 10;

#[derive(Default)]
struct Unit {
    is_wanted: bool,
    pid: Option<Pid>,
    /// Whether the process has yet to report that it is ready.
    is_starting: bool,
    /// Exits that nobody has asked for since the last explicit start.
    restarts: u32,
    log: VecDeque<String>,
    /// Number of all lines that it has logged.
    logged: usize,
}

struct State {
    units: BTreeMap<&'static str, Unit>,
    /// The process that sets the node up, while it runs.
    setup: Option<Pid>,
    has_failed: bool,
    is_ending: bool,
}

/// Children are started and reaped under this lock, so that none is reaped before its pid is known.
static STATE: Mutex<State> =
    Mutex::new(State { units: BTreeMap::new(), setup: None, has_failed: false, is_ending: false });

fn state() -> MutexGuard<'static, State> {
    STATE.lock().unwrap_or_else(PoisonError::into_inner)
}

fn with_unit<T>(name: &'static str, work: impl FnOnce(&mut Unit) -> T) -> T {
    work(state().units.entry(name).or_default())
}

/// Runs until SIGTERM or SIGINT, or until `setup` fails.
pub(super) fn run(mut setup: Command) -> Result<()> {
    let mut signals = Signals::new([SIGCHLD, SIGTERM, SIGINT])?;
    let listener = UnixListener::bind(SOCKET).with_context(|| format!("cannot listen at {SOCKET}"))?;
    let reports =
        UnixDatagram::bind(NOTIFY_SOCKET).with_context(|| format!("cannot listen at {NOTIFY_SOCKET}"))?;
    for socket in [SOCKET, NOTIFY_SOCKET] {
        fs::set_permissions(socket, fs::Permissions::from_mode(0o600))?;
    }
    thread::spawn(move || while receive_report(&reports).is_ok() {});
    state().setup = Some(spawn(&mut setup).context("cannot set the node up")?);
    thread::spawn(move || {
        listener.incoming().flatten().for_each(|stream| drop(thread::spawn(|| serve(stream))))
    });
    let handle = signals.handle();
    for signal in &mut signals {
        let mut state = state();
        reap(&mut state);
        if (signal != SIGCHLD || state.has_failed) && !std::mem::replace(&mut state.is_ending, true) {
            let handle = handle.clone();
            // This thread goes on reaping.
            thread::spawn(move || {
                end();
                handle.close();
            });
        }
    }
    ensure!(!state().has_failed, "the node could not be set up, see above");
    Ok(())
}

/// Starts a child in a process group of its own, so that Ctrl-C reaches only process 1.
fn spawn(command: &mut Command) -> io::Result<Pid> {
    Ok(Pid::from_raw(command.stdin(Stdio::null()).process_group(0).spawn()?.id().cast_signed()))
}

fn reap(state: &mut State) {
    while let Ok(status) = waitpid(None, Some(WaitPidFlag::WNOHANG)) {
        let (pid, how) = match status {
            WaitStatus::Exited(pid, code) => (pid, format!("with code {code}")),
            WaitStatus::Signaled(pid, signal, _) => (pid, format!("by {signal}")),
            _ => return,
        };
        if state.setup.take_if(|setup| *setup == pid).is_some() {
            state.has_failed = status != WaitStatus::Exited(pid, 0) && !state.is_ending;
        }
        let Some((&name, unit)) = state.units.iter_mut().find(|(_, unit)| unit.pid == Some(pid)) else {
            continue;
        };
        unit.pid = None;
        if unit.is_wanted {
            say(&format!("{name} has exited {how}, and is started again"));
            restart_later(name, unit);
        }
    }
}

fn restart_later(name: &'static str, unit: &mut Unit) {
    unit.restarts += 1;
    thread::spawn(move || {
        thread::sleep(RESTART_DELAY);
        launch(name);
    });
}

/// Starts the program of a unit, if it is wanted and does not run.
fn launch(name: &'static str) {
    let mut state = state();
    let is_ending = state.is_ending;
    let unit = state.units.entry(name).or_default();
    if is_ending || !unit.is_wanted || unit.pid.is_some() {
        return;
    }
    let started = io::pipe().and_then(|(log, output)| {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["run", name.trim_start_matches("skep-")]).stdout(output.try_clone()?).stderr(output);
        let mut files: Vec<_> = entries::paths(&control::drop_ins(name)).collect();
        files.sort();
        for file in files.iter().filter(|file| file.extension().is_some_and(|end| end == "conf")) {
            let text = fs::read_to_string(file)?;
            let (variables, others) = environment(&text);
            command.envs(variables);
            others.iter().for_each(|key| {
                say(&format!("warning: {key} in {} has no effect without systemd", file.display()))
            });
        }
        unit.is_starting = name == units::CONTAINERD;
        command.envs(unit.is_starting.then_some(("NOTIFY_SOCKET", NOTIFY_SOCKET)));
        unit.pid = Some(spawn(&mut command)?);
        thread::spawn(move || collect(name, log));
        Ok(())
    });
    if let Err(error) = started {
        say(&format!("cannot start {name}: {error}"));
        restart_later(name, unit);
    }
}

/// The variables in a drop-in file, and its other keys.
fn environment(text: &str) -> (Vec<(&str, &str)>, Vec<&str>) {
    let (mut variables, mut others) = (Vec::new(), Vec::new());
    for (key, value) in text
        .lines()
        .map(str::trim)
        .filter(|line| !line.starts_with(['#', ';']))
        .filter_map(|line| line.split_once('='))
    {
        if key.trim() != "Environment" {
            others.push(key);
            continue;
        }
        let mut is_quoted = false;
        let words = value.split(|c| {
            is_quoted ^= c == '"';
            c == ' ' && !is_quoted
        });
        variables.extend(
            words
                .filter_map(|word| word.split_once('='))
                .map(|(name, value)| (name.trim_matches('"'), value.trim_matches('"'))),
        );
    }
    (variables, others)
}

fn receive_report(socket: &UnixDatagram) -> io::Result<()> {
    let mut report = [0; 4096];
    let length = socket.recv(&mut report)?;
    if lines(&report[..length]).any(|line| line == "READY=1") {
        with_unit(units::CONTAINERD, |unit| unit.is_starting = false);
    }
    Ok(())
}

/// Waits until a unit is ready, if it is wanted.
fn await_ready(name: &'static str, timeout: Duration) -> Result<(), String> {
    let began = Instant::now();
    while with_unit(name, |unit| unit.is_wanted && (unit.pid.is_none() || unit.is_starting)) {
        if with_unit(name, |unit| unit.restarts > 0) {
            return Err(format!("{name} has exited before it was ready: see `journalctl -u {name}`"));
        }
        if began.elapsed() >= timeout {
            return Err(format!("{name} is not ready after {timeout:?}: see `journalctl -u {name}`"));
        }
        thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}

/// Copies the output of a unit to the container's log, and keeps its end.
fn collect(name: &'static str, output: impl Read) {
    for line in lines(output) {
        say(&format!("{name}: {line}"));
        with_unit(name, |unit| {
            unit.log.drain(..unit.log.len().saturating_sub(LOG_LINES - 1));
            unit.log.push_back(line);
            unit.logged += 1;
        });
    }
}

/// The lines of an output. Those beyond [`MAX_BYTES`] are divided.
fn lines(output: impl Read) -> impl Iterator<Item = String> {
    let mut output = BufReader::new(output);
    std::iter::from_fn(move || {
        let mut line = Vec::new();
        output.by_ref().take(MAX_BYTES).read_until(b'\n', &mut line).ok().filter(|bytes| *bytes > 0)?;
        Some(String::from_utf8_lossy(line.strip_suffix(b"\n").unwrap_or(&line)).into_owned())
    })
}

/// Writes a line to the container's log. Process 1 must not end if that is closed.
fn say(line: &str) {
    let _ = writeln!(io::stdout(), "{line}");
}

/// Sends SIGTERM to the processes that `running` lists, and SIGKILL to those that it still lists after `timeout`.
fn terminate(running: impl Fn() -> Vec<Pid>, timeout: Duration) {
    for (signal, limit) in [(Signal::SIGTERM, timeout), (Signal::SIGKILL, Duration::from_millis(200))] {
        running().into_iter().for_each(|pid| _ = kill(pid, signal));
        let began = Instant::now();
        while !running().is_empty() && began.elapsed() < limit {
            thread::sleep(Duration::from_millis(10));
        }
    }
}

fn stop(names: &[&'static str], timeout: Duration) {
    names.iter().for_each(|name| with_unit(name, |unit| unit.is_wanted = false));
    terminate(|| names.iter().filter_map(|name| with_unit(name, |unit| unit.pid)).collect(), timeout);
}

fn start(name: &'static str) {
    // The unit's `ConditionPathExists`.
    if name == units::CONTAINERD && Paths::below("/".as_ref()).machine_runtime().exists() {
        return;
    }
    with_unit(name, |unit| (unit.is_wanted, unit.restarts) = (true, 0));
    launch(name);
}

/// Stops the agent, which would start containers again; then the containers, which may still need the server and DNS; then the rest.
fn end() {
    say("Stopping the node");
    let [agent, pods, others] = END_TIMEOUTS;
    terminate(|| Vec::from_iter(state().setup), Duration::ZERO);
    stop(&[units::AGENT], agent);
    terminate(containers, pods);
    stop(units::ALL, others);
}

/// The first process of each container of a pod, except for sandboxes, whose end could kill the others.
fn containers() -> Vec<Pid> {
    let read = |pid: &str, file: &str| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
    let is_in_pod = |pid: &str| read(pid, "cgroup").contains(":/kubepods");
    let is_first = |pid: &String| {
        let status = read(pid, "status");
        let parent = status.lines().find_map(|line| line.strip_prefix("PPid:")).unwrap_or_default();
        is_in_pod(pid) && !is_in_pod(parent.trim()) && !status.starts_with("Name:\tskep-pause\n")
    };
    entries::names("/proc".as_ref())
        .filter(is_first)
        .filter_map(|pid| pid.parse().ok())
        .map(Pid::from_raw)
        .collect()
}

fn serve(mut stream: UnixStream) {
    let request: Result<Request, String> =
        serde_json::from_reader(BufReader::new((&stream).take(MAX_BYTES))).map_err(|error| error.to_string());
    let follows = request.as_ref().is_ok_and(|request| matches!(request.verb, Verb::Follow(_)));
    let mut sent = BTreeMap::new();
    // Empty answers are sent, too: their failure shows that the client has ended.
    loop {
        let answer = request.as_ref().map_err(String::clone).and_then(|request| answer(request, &mut sent));
        if stream.write_all(&serde_json::to_vec(&answer).unwrap_or_default()).is_err() || !follows {
            return;
        }
        thread::sleep(Duration::from_millis(200));
    }
}

/// `sent` has the number of lines that each unit had logged at the last answer.
fn answer(
    &Request { verb, units: ref names, waits }: &Request,
    sent: &mut BTreeMap<&'static str, usize>,
) -> Result<String, String> {
    if verb == Verb::Health {
        return Ok(format!("{}\n", health(&state())));
    }
    if verb == Verb::End {
        kill(Pid::this(), Signal::SIGTERM).map_err(|error| error.to_string())?;
        return Ok("The container stops. It starts again only if it has a restart policy.\n".to_owned());
    }
    let known = |name: &String| units::ALL.iter().copied().find(|unit| unit == name);
    let names = if names.is_empty() { units::ALL.to_vec() } else { names.iter().filter_map(known).collect() };
    let mut text = String::new();
    for &name in &names {
        match verb {
            Verb::Start => start(name),
            Verb::Stop => stop(&[name], STOP_TIMEOUT),
            Verb::TryRestart if !with_unit(name, |unit| unit.is_wanted) => {}
            Verb::Restart | Verb::TryRestart => {
                stop(&[name], STOP_TIMEOUT);
                start(name);
            }
            Verb::Withdraw => _ = with_unit(name, |unit| unit.pid.map(|pid| kill(pid, Signal::SIGUSR1))),
            Verb::Show => text += &with_unit(name, |unit| properties(name, unit)),
            Verb::IsActive => text.extend([with_unit(name, |unit| activity(unit).0), "\n"]),
            Verb::Log(lines) | Verb::Follow(lines) => with_unit(name, |unit| {
                let lines = sent.insert(name, unit.logged).map_or(lines, |before| unit.logged - before);
                let last = unit.log.iter().skip(unit.log.len().saturating_sub(lines));
                text.extend(last.flat_map(|line| [line, "\n"]));
            }),
            Verb::Health | Verb::End | Verb::Nothing => {}
        }
    }
    if waits && matches!(verb, Verb::Start | Verb::Restart | Verb::TryRestart) {
        names.into_iter().try_for_each(|name| await_ready(name, START_TIMEOUT))?;
    }
    Ok(text)
}

/// The state of the container, in systemd's words.
fn health(state: &State) -> &'static str {
    if state.is_ending {
        "stopping"
    } else if state.setup.is_some() {
        "starting"
    } else if state.units.values().any(|unit| unit.is_wanted && unit.pid.is_none()) {
        "degraded"
    } else if state.units.values().any(|unit| unit.is_wanted && unit.is_starting) {
        "starting"
    } else {
        "running"
    }
}

/// The state and the sub-state of a unit.
fn activity(unit: &Unit) -> (&'static str, &'static str) {
    match (unit.pid, unit.is_wanted) {
        (Some(_), _) if unit.is_starting => ("activating", "start"),
        (Some(_), _) => ("active", "running"),
        (None, true) => ("activating", "auto-restart"),
        (None, false) => ("inactive", "dead"),
    }
}

/// The output of `systemctl show`.
fn properties(name: &str, unit: &Unit) -> String {
    let (active, sub) = activity(unit);
    let status = unit.pid.and_then(|pid| fs::read_to_string(format!("/proc/{pid}/status")).ok());
    let kib =
        status.and_then(|text| text.split_once("VmRSS:")?.1.split_whitespace().next()?.parse::<u64>().ok());
    let memory = kib.map(|kib| format!("MemoryCurrent={}\n", kib << 10)).unwrap_or_default();
    format!(
        "Id={name}\nLoadState=loaded\nActiveState={active}\nSubState={sub}\nNRestarts={}\n{memory}\n",
        unit.restarts
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_lines_are_divided_and_long_requests_refused() {
        let long = "x".repeat(10 * MAX_BYTES as usize + 1);
        let read: Vec<String> = lines(format!("a\n\n{long}\nb").as_bytes()).collect();
        assert_eq!((read.len(), read.concat()), (14, format!("a{long}b")));

        let (mut client, server) = UnixStream::pair().unwrap();
        write!(client, r#"{{"verb": "Nothing", "units": ["{}"]}}"#, &long[..2 * MAX_BYTES as usize]).unwrap();
        serve(server);
        let mut answer = [0; 7];
        client.read_exact(&mut answer).unwrap();
        assert_eq!(&answer, br#"{"Err":"#);
    }

    #[test]
    fn a_follower_gets_each_line_once() {
        let (request, mut sent) = (
            Request { verb: Verb::Follow(1), units: vec![units::DNS.into()], waits: false },
            BTreeMap::new(),
        );
        let answers = ["a\nb\n", "", "c\nd\n"].map(|output| {
            collect(units::DNS, output.as_bytes());
            answer(&request, &mut sent).unwrap()
        });
        assert_eq!(answers, ["b\n", "", "c\nd\n"]);
    }

    #[test]
    fn drop_ins_set_variables() {
        let text =
            "[Service]\n# Environment=A=0\nEnvironment=RUST_LOG=info,a=debug \"B=b c\" C=\"d\"\nNice=1\n";
        assert_eq!(
            environment(text),
            (vec![("RUST_LOG", "info,a=debug"), ("B", "b c"), ("C", "d")], vec!["Nice"])
        );
    }

    #[test]
    fn containerd_has_started_only_when_it_reports_that_it_is_ready() {
        let name = units::CONTAINERD;
        with_unit(name, |unit| {
            (unit.is_wanted, unit.is_starting, unit.pid) = (true, true, Some(Pid::this()))
        });
        let (containerd, reports) = UnixDatagram::pair().unwrap();
        let after = |report: &str| {
            containerd.send(report.as_bytes()).unwrap();
            receive_report(&reports).unwrap();
            await_ready(name, Duration::ZERO)
        };
        assert!(after("STATUS=loading").unwrap_err().contains("is not ready after"));
        assert_eq!(health(&state()), "starting");
        assert_eq!(after("STATUS=serving\nREADY=1"), Ok(()));
        assert_eq!(health(&state()), "running");
        with_unit(name, |unit| (unit.pid, unit.restarts) = (None, 1));
        assert!(await_ready(name, START_TIMEOUT).unwrap_err().contains("has exited"));
    }
}
