//! Results that the programs of `xtask/bench` print, a line of JSON for each.

use std::io::{self, BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use super::scratch::kill_at_end;
use super::{Figure, Goal};
use crate::proc::Process;

/// Time limit for each result. With three members on a slow disk, some take a minute, and thousands of requests to webhooks take several.
const LIMIT: Duration = Duration::from_secs(600);
/// Interval between calls of `meanwhile`.
const INTERVAL: Duration = Duration::from_millis(100);

/// Runs a program and adds its results to `figures` as it prints them, so that those from before an error remain. Calls `meanwhile`
/// several times a second.
pub(super) fn read(
    program: &mut Command,
    figures: &mut Vec<Figure>,
    mut meanwhile: impl FnMut(),
) -> Result<()> {
    let name = Path::new(program.get_program());
    let name = name.file_name().unwrap_or(name.as_os_str()).to_string_lossy().into_owned();
    let mut child = program
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot start {name}"))?;
    let process = Process::now(i32::try_from(child.id())?);
    let _end = process.map(kill_at_end).transpose()?;
    let output = child.stdout.take().context("the benchmark has no standard output")?;
    let errors = child.stderr.take().context("the benchmark has no standard error")?;
    let errors = thread::spawn(move || io::read_to_string(errors));
    let (sender, lines) = mpsc::channel();
    thread::spawn(move || {
        let mut lines = BufReader::new(output).lines().map_while(Result::ok);
        lines.try_for_each(|line| sender.send(line))
    });
    let mut last = Instant::now();
    loop {
        match lines.recv_timeout(INTERVAL) {
            Ok(line) => {
                figures.push(parse(&line)?);
                last = Instant::now();
            }
            Err(RecvTimeoutError::Timeout) if last.elapsed() > LIMIT => bail!(
                "{name} had no result within {} s: stop other programs that use the disk or the CPUs",
                LIMIT.as_secs()
            ),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
        meanwhile();
    }
    let status = child.wait()?;
    let errors = errors.join().ok().and_then(Result::ok).unwrap_or_default();
    ensure!(status.success(), "{name} failed ({status}): {}", errors.trim_end());
    Ok(())
}

/// The result in a line, without a goal.
pub(super) fn parse(line: &str) -> Result<Figure> {
    let result: Value = serde_json::from_str(line).with_context(|| line.to_owned())?;
    let (name, unit) =
        (result["name"].as_str().unwrap_or_default(), result["unit"].as_str().unwrap_or_default());
    let value = result["value"].as_f64().with_context(|| format!("a result without a value: {line}"))?;
    Ok(Figure::new(name, value, unit, Goal::None))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::command;

    fn shell(script: &str) -> (Vec<Figure>, Result<()>) {
        let mut figures = Vec::new();
        let outcome = read(command("sh").args(["-c", script]), &mut figures, || {});
        (figures, outcome)
    }

    #[test]
    fn results_are_read_and_failures_have_the_cause() {
        let line = r#"{"name":"puts","value":7,"unit":"1/s","goal":null,"met":null}"#;
        let puts = [Figure::new("puts", 7.0, "1/s", Goal::None)];
        let (figures, outcome) = shell(&format!("echo '{line}'"));
        outcome.unwrap();
        assert_eq!(figures, puts);
        let (figures, outcome) = shell(&format!("echo '{line}'; echo the cause >&2; exit 3"));
        let error = outcome.unwrap_err().to_string();
        assert!(error.contains("the cause"), "{error}");
        assert_eq!(figures, puts, "the result from before the failure");
        assert!(shell("echo nonsense; exec sleep 60").1.is_err());
    }
}
