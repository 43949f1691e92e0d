//! The progress of long commands, on standard error.

use std::cell::Cell;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

/// On a terminal, one line that changes and is removed on drop; elsewhere, a line every ten seconds.
pub(super) struct Progress {
    is_terminal: bool,
    shown: Cell<Instant>,
}

const CLEAR_LINE: &str = "\r\x1b[K";

impl Progress {
    pub(super) fn new() -> Progress {
        Progress { is_terminal: std::io::stderr().is_terminal(), shown: Cell::new(Instant::now()) }
    }

    /// Prints a line that stays.
    pub(super) fn note(text: &str) {
        let clear = if std::io::stderr().is_terminal() { CLEAR_LINE } else { "" };
        eprintln!("{clear}note: {:.74}", text.replace(char::is_control, "?"));
    }

    pub(super) fn show(&self, text: &str) {
        let text = text.replace(char::is_control, "?");
        if self.is_terminal {
            eprint!("{CLEAR_LINE}{text:.79}");
        } else if self.shown.get().elapsed() >= Duration::from_secs(10) {
            self.shown.set(Instant::now());
            eprintln!("{text}");
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.is_terminal {
            eprint!("{CLEAR_LINE}");
        }
    }
}
