//! Work that must be done before this process ends, also if SIGINT or SIGTERM ends it.

use std::process::{Child, Command, ExitStatus};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sys::signal::Signal;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::proc::Process;
use crate::run::describe;

type Work = Box<dyn FnOnce() + Send>;

/// The work that is not done yet, with the numbers of its owners; the newest comes last.
static PENDING: Mutex<Vec<(u64, Work)>> = Mutex::new(Vec::new());

/// Whether SIGTERM is ending this process.
static IS_TERMINATED: AtomicBool = AtomicBool::new(false);

/// Owns work that is done when this is dropped, or when a signal ends the process.
#[must_use]
pub struct AtEnd(u64);

impl AtEnd {
    /// Registers the work, which must not register more.
    ///
    /// # Errors
    /// When the signals cannot be handled.
    pub fn new(work: impl FnOnce() + Send + 'static) -> Result<Self> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        handle_signals()?;
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        pending().push((number, Box::new(work)));
        Ok(Self(number))
    }
}

impl Drop for AtEnd {
    fn drop(&mut self) {
        // Locked until the work is done: after a signal, the process ends only then.
        let mut pending = pending();
        if let Some(at) = pending.iter().position(|(number, _)| *number == self.0) {
            let (_, work) = pending.remove(at);
            work();
        }
    }
}

/// Does `work`. If that fails, or a signal ends this process meanwhile, `otherwise` is called.
///
/// # Errors
/// Those of `work`, and when the signals cannot be handled.
pub fn or_else<T>(work: impl FnOnce() -> Result<T>, otherwise: impl FnOnce() + Send + 'static) -> Result<T> {
    let is_done = Arc::new(AtomicBool::new(false));
    let seen = is_done.clone();
    let _end = AtEnd::new(move || {
        if !seen.load(Ordering::Relaxed) {
            otherwise();
        }
    })?;
    let result = work()?;
    is_done.store(true, Ordering::Relaxed);
    Ok(result)
}

/// Starts a program that is killed at the end, unless it has exited.
///
/// # Errors
/// When it cannot start, or the signals cannot be handled.
pub fn spawn(command: &mut Command) -> Result<(Child, AtEnd)> {
    handle_signals()?;
    let child = command.spawn().with_context(|| format!("cannot start {}", describe(command)))?;
    let process = Process::now(child.id().cast_signed());
    let end = AtEnd::new(move || process.iter().for_each(|process| process.signal(Signal::SIGKILL)))?;
    Ok((child, end))
}

/// Runs a program, and passes SIGTERM on to it. Ctrl-C reaches it anyway, and a second signal would cut its own clean-up short.
///
/// # Errors
/// When it cannot start, or the signals cannot be handled.
pub fn status(command: &mut Command) -> Result<ExitStatus> {
    handle_signals()?;
    let mut child = command.spawn().with_context(|| format!("cannot start {}", describe(command)))?;
    let process = Process::now(child.id().cast_signed());
    let _end = AtEnd::new(move || {
        if let Some(process) = process.filter(|_| IS_TERMINATED.load(Ordering::Relaxed)) {
            process.signal(Signal::SIGTERM);
            let _ = process.wait_gone(Duration::from_secs(30));
        }
    })?;
    Ok(child.wait()?)
}

fn pending() -> MutexGuard<'static, Vec<(u64, Work)>> {
    PENDING.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Does all work, the newest first.
fn finish(pending: &mut Vec<(u64, Work)>) {
    while let Some((_, work)) = pending.pop() {
        work();
    }
}

/// Starts the thread that waits for the signals, once.
fn handle_signals() -> Result<()> {
    static HANDLED: AtomicBool = AtomicBool::new(false);
    if HANDLED.swap(true, Ordering::Relaxed) {
        return Ok(());
    }
    // Not by blocking the signals: programs that this one starts would inherit that.
    let mut signals = Signals::new([SIGINT, SIGTERM]).context("cannot handle SIGINT and SIGTERM")?;
    thread::spawn(move || {
        if let Some(signal) = signals.forever().next() {
            IS_TERMINATED.store(signal == SIGTERM, Ordering::Relaxed);
            // Locked until the process has ended, so that no other thread begins more.
            let mut pending = pending();
            finish(&mut pending);
            std::process::exit(128 + signal);
        }
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_failed_work_has_a_consequence() {
        let failures = Arc::new(AtomicU64::new(0));
        let count = || {
            let failures = failures.clone();
            move || {
                failures.fetch_add(1, Ordering::Relaxed);
            }
        };
        assert_eq!(or_else(|| Ok(5), count()).unwrap(), 5);
        assert_eq!(failures.load(Ordering::Relaxed), 0);
        assert!(or_else(|| Err::<(), _>(anyhow::anyhow!("no disk")), count()).is_err());
        assert_eq!(failures.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn a_program_is_killed_at_the_end() {
        let (mut child, end) = spawn(Command::new("sleep").arg("60")).unwrap();
        drop(end);
        assert_eq!(child.wait().unwrap().code(), None);
    }

    #[test]
    fn work_is_done_once_and_the_newest_first() {
        let done: Arc<Mutex<Vec<u8>>> = Arc::default();
        let work = |number: u8| {
            let done = done.clone();
            move || done.lock().unwrap().push(number)
        };
        let (first, second) = (AtEnd::new(work(1)).unwrap(), AtEnd::new(work(2)).unwrap());
        drop(first);
        assert_eq!(*done.lock().unwrap(), [1]);
        drop(second);
        assert_eq!(*done.lock().unwrap(), [1, 2]);
        let mut pending: Vec<(u64, Work)> = vec![(0, Box::new(work(3))), (1, Box::new(work(4)))];
        finish(&mut pending);
        assert_eq!(*done.lock().unwrap(), [1, 2, 4, 3]);
    }
}
