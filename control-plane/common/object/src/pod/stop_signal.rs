//! Signals that stop containers, in `lifecycle.stopSignal` (KEP-4960).

/// The signals of Linux by name.
const LINUX: &[(&str, u32)] = &[
    ("SIGABRT", 6),
    ("SIGALRM", 14),
    ("SIGBUS", 7),
    ("SIGCHLD", 17),
    ("SIGCLD", 17),
    ("SIGCONT", 18),
    ("SIGFPE", 8),
    ("SIGHUP", 1),
    ("SIGILL", 4),
    ("SIGINT", 2),
    ("SIGIO", 29),
    ("SIGIOT", 6),
    ("SIGKILL", 9),
    ("SIGPIPE", 13),
    ("SIGPOLL", 29),
    ("SIGPROF", 27),
    ("SIGPWR", 30),
    ("SIGQUIT", 3),
    ("SIGRTMAX", 64),
    ("SIGRTMAX-1", 63),
    ("SIGRTMAX-10", 54),
    ("SIGRTMAX-11", 53),
    ("SIGRTMAX-12", 52),
    ("SIGRTMAX-13", 51),
    ("SIGRTMAX-14", 50),
    ("SIGRTMAX-2", 62),
    ("SIGRTMAX-3", 61),
    ("SIGRTMAX-4", 60),
    ("SIGRTMAX-5", 59),
    ("SIGRTMAX-6", 58),
    ("SIGRTMAX-7", 57),
    ("SIGRTMAX-8", 56),
    ("SIGRTMAX-9", 55),
    ("SIGRTMIN", 34),
    ("SIGRTMIN+1", 35),
    ("SIGRTMIN+10", 44),
    ("SIGRTMIN+11", 45),
    ("SIGRTMIN+12", 46),
    ("SIGRTMIN+13", 47),
    ("SIGRTMIN+14", 48),
    ("SIGRTMIN+15", 49),
    ("SIGRTMIN+2", 36),
    ("SIGRTMIN+3", 37),
    ("SIGRTMIN+4", 38),
    ("SIGRTMIN+5", 39),
    ("SIGRTMIN+6", 40),
    ("SIGRTMIN+7", 41),
    ("SIGRTMIN+8", 42),
    ("SIGRTMIN+9", 43),
    ("SIGSEGV", 11),
    ("SIGSTKFLT", 16),
    ("SIGSTOP", 19),
    ("SIGSYS", 31),
    ("SIGTERM", 15),
    ("SIGTRAP", 5),
    ("SIGTSTP", 20),
    ("SIGTTIN", 21),
    ("SIGTTOU", 22),
    ("SIGURG", 23),
    ("SIGUSR1", 10),
    ("SIGUSR2", 12),
    ("SIGVTALRM", 26),
    ("SIGWINCH", 28),
    ("SIGXCPU", 24),
    ("SIGXFSZ", 25),
];

/// The number of a signal on Linux.
pub fn number(name: &str) -> Option<u32> {
    LINUX.iter().find(|(known, _)| *known == name).map(|(_, number)| *number)
}

/// The signals that containers of an operating system can have; `None` if it is not known.
pub fn names(os: &str) -> Option<Vec<&'static str>> {
    match os {
        "linux" => Some(LINUX.iter().map(|(name, _)| *name).collect()),
        "windows" => Some(vec!["SIGKILL", "SIGTERM"]),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_have_the_numbers_of_linux() {
        for (name, expected) in [
            ("SIGTERM", Some(15)),
            ("SIGWINCH", Some(28)),
            ("SIGRTMIN+3", Some(37)),
            ("SIGRTMAX-14", Some(50)),
            ("TERM", None),
            ("SIGRTMIN+16", None),
        ] {
            assert_eq!(number(name), expected, "{name}");
        }
    }
}
