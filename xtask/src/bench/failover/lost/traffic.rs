//! Steady requests, each on a new connection. They are sent in batches of a second, so that results arrive while the traffic goes on.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, anyhow, ensure};
use skep_images::load::Outcome;

use super::site::NODES;
use crate::cluster::program::START_TIMEOUT;
use crate::proc::{in_parallel, until};
use crate::run::{command, wrapped};

/// Starts its arguments for each line of its input. It joins a pod's cgroups only once, because that stops the creation of all threads of
/// the machine for a moment.
pub(super) const BATCHES: [&str; 3] = ["-c", r#"while read -r _; do "$@" & done; wait"#, "sh"];
/// The most batches of a client that may run at the same time.
const BACKLOG: usize = 30;

/// Unix time in seconds, which the clients report too.
pub(super) fn now() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

/// The Unix time by which all requests of a batch had begun.
pub(super) fn end(batch: &Outcome) -> f64 {
    batch.timeline.last_key_value().map_or(0.0, |(tenth, _)| (tenth + 1) as f64 / 10.0)
}

/// A source of requests.
pub(super) struct Client {
    /// Runs `sh` with [`BATCHES`] and `skep-demo` where the client is.
    pub(super) demo: Command,
    pub(super) target: SocketAddr,
    /// Requests per second.
    pub(super) rate: u64,
    pub(super) timeout_ms: u64,
}

impl Client {
    /// Begins a batch each second until `is_over`. No request waits for another one.
    fn run(&self, log: &Log, is_over: &AtomicBool) -> Result<()> {
        let mut load = wrapped(command(self.demo.get_program()), self.demo.get_args(), &self.demo);
        load.args(["load", &self.target.to_string(), "--timeout-ms", &self.timeout_ms.to_string()]);
        for flag in ["--requests", "--concurrency", "--rate"] {
            load.args([flag, &self.rate.to_string()]);
        }
        let mut shell = load.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let (mut input, output) = shell.stdin.take().zip(shell.stdout.take()).context("sh has no pipes")?;
        let (start, mut begun) = (Instant::now(), 0);
        thread::scope(|scope| {
            scope.spawn(|| {
                let lines = BufReader::new(output).lines().map_while(Result::ok);
                lines.flat_map(|line| serde_json::from_str(&line)).for_each(|batch| log.lock().push(batch));
            });
            while !is_over.load(Ordering::Relaxed)
                && begun < log.lock().len() + BACKLOG
                && writeln!(input).is_ok()
            {
                begun += 1;
                thread::sleep(Duration::from_secs(begun as u64).saturating_sub(start.elapsed()));
            }
            drop(input);
        });
        let was_steady = is_over.load(Ordering::Relaxed);
        shell.wait()?;
        ensure!(
            was_steady && log.lock().len() == begun,
            "the client of {} has failed or fallen behind: stop other programs that use the CPUs",
            self.target
        );
        Ok(())
    }
}

/// The batches of a client that have ended.
#[derive(Default)]
pub(super) struct Log(Mutex<Vec<Outcome>>);

impl Log {
    fn lock(&self) -> MutexGuard<'_, Vec<Outcome>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until all backends answer, and no request fails.
    fn settle(&self) -> Result<()> {
        let is_good = |batch: &Outcome| batch.failed == 0 && batch.answered.len() == NODES;
        ensure!(
            until(START_TIMEOUT, || self.lock().last().is_some_and(is_good)),
            "a client did not reach all backends within {} s: {:?}",
            START_TIMEOUT.as_secs(),
            self.lock().last()
        );
        Ok(())
    }

    /// As [`answered_after`].
    pub(super) fn answered_after(&self, backend: &str, moment: f64) -> Option<f64> {
        answered_after(&self.lock(), backend, moment)
    }
}

/// The seconds from `moment` to the end of the first later batch with an answer of this backend.
pub(super) fn answered_after(batches: &[Outcome], backend: &str, moment: f64) -> Option<f64> {
    let answered = batches.iter().filter(|batch| batch.answered.contains_key(backend));
    answered.map(|batch| end(batch) - moment).filter(|seconds| *seconds > 0.0).reduce(f64::min)
}

/// Waits until all clients reach all backends, and lets them send during `work`. Returns the batches of each client since then.
pub(super) fn during<T>(
    clients: &[&Client],
    work: impl FnOnce(&[Log]) -> Result<T>,
) -> Result<(T, Vec<Vec<Outcome>>)> {
    let logs: Vec<Log> = clients.iter().map(|_| Log::default()).collect();
    let (pairs, is_over) = (Vec::from_iter(clients.iter().zip(&logs)), AtomicBool::new(false));
    let (settled, outcome) = thread::scope(|scope| {
        let sending = scope.spawn(|| in_parallel(&pairs, |(client, log)| client.run(log, &is_over)));
        let outcome = logs.iter().try_for_each(Log::settle).and_then(|()| Ok((now(), work(&logs)?)));
        is_over.store(true, Ordering::Relaxed);
        sending.join().map_err(|_| anyhow!("a thread panicked"))?.and(outcome)
    })?;
    let batches = |log: &Log| log.lock().drain(..).filter(|batch| end(batch) > settled).collect();
    Ok((outcome, logs.iter().map(batches).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn return_is_the_first_later_batch_with_the_backend() {
        let batch = |last_tenth: u64, backend: &str| Outcome {
            timeline: [(last_tenth - 9, 10), (last_tenth, 10)].into(),
            answered: [(backend.to_owned(), 20)].into(),
            ..Outcome::default()
        };
        // A batch with slow requests ends after its successor.
        let batches = [batch(99, "lost"), batch(119, "other"), batch(139, "lost"), batch(129, "lost")];
        assert_eq!(answered_after(&batches, "lost", 10.5), Some(2.5));
        assert_eq!(answered_after(&batches, "lost", 14.0), None);
    }
}
