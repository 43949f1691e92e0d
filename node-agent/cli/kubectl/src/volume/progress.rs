//! What a long command is doing, on the standard error output.

use crate::output::{WIDTH, printable_line};
use std::io::{IsTerminal as _, stderr};
use std::time::{Duration, Instant};

/// One line that is rewritten on a terminal. Elsewhere, each stage has a line, and one more every ten seconds.
#[derive(Default)]
pub(super) struct Progress {
    last: Option<(String, Instant)>,
}

impl Progress {
    pub(super) fn show(&mut self, stage: &str, detail: &str) {
        let is_terminal = stderr().is_terminal();
        let interval = Duration::from_millis(if is_terminal { 200 } else { 10_000 });
        if self.last.as_ref().is_some_and(|(last, at)| last == stage && at.elapsed() < interval) {
            return;
        }
        self.last = Some((stage.to_owned(), Instant::now()));
        let line: String = printable_line(&format!("{stage}{detail}")).chars().take(WIDTH - 1).collect();
        if is_terminal { eprint!("\r{line}\x1b[K") } else { eprintln!("{line}") }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.last.is_some() && stderr().is_terminal() {
            eprint!("\r\x1b[K");
        }
    }
}
