//! Completion in shells: by a script for `kubectl-skep`, and through kubectl. kubectl runs `kubectl_complete-skep` with the words after
//! `skep`, the last of which is incomplete, and reads a candidate from each line. The last line is a directive for the shell.

use clap::{Arg, Command, ValueHint};

/// The first argument with which `kubectl_complete-skep` calls this program.
pub(crate) const ARGUMENT: &str = "__complete";
/// The directive with which the shell offers file names.
const FILES: &str = ":0\n";
/// The directive with which it offers only the candidates.
const NO_FILES: &str = ":4\n";

/// The script for direct calls of this program.
pub(crate) fn script(root: Command, shell: clap_complete::Shell) -> String {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut root.name(crate::AGENT), crate::AGENT, &mut script);
    // For bash, clap_complete 4.6 writes the hyphen of a program's name in two ways, so that no subcommand would be recognized.
    String::from_utf8_lossy(&script).replace("kubectl__subcmd__skep", "kubectl__skep")
}

/// The answer to kubectl.
pub(crate) fn answer(mut root: Command, words: &[String]) -> String {
    root.build();
    let (current, before) = words.split_last().map_or(("", words), |(last, rest)| (last.as_str(), rest));
    let (mut command, mut awaited) = (&root, None);
    for word in before {
        if awaited.take().is_some() {
            continue;
        }
        match command.find_subcommand(word) {
            Some(subcommand) => command = subcommand,
            None => awaited = flag(command, word).filter(|flag| takes_next_word(flag)),
        }
    }
    // kubectl's scripts put the flag before the candidates for `--flag=value`.
    let joined = current.split_once('=').and_then(|(name, value)| Some((flag(command, name)?, value)));
    match awaited.map(|flag| (flag, current)).or(joined) {
        Some((flag, _)) if flag.get_value_hint() == ValueHint::AnyPath => FILES.to_owned(),
        Some((flag, value)) => lines(values(flag), value),
        None if current.starts_with('-') => {
            let flags = command.get_arguments().filter(|flag| !flag.is_hide_set());
            lines(
                flags.filter_map(|flag| Some(line(&format!("--{}", flag.get_long()?), flag.get_help()))),
                current,
            )
        }
        None => {
            let commands = command.get_subcommands().filter(|command| !command.is_hide_set());
            let commands = commands.map(|command| line(command.get_name(), command.get_about()));
            lines(commands.chain(command.get_positionals().flat_map(values)), current)
        }
    }
}

/// The flag that a word such as `--output` or `-o` names.
fn flag<'a>(command: &'a Command, word: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|flag| {
        flag.get_long().is_some_and(|long| word == format!("--{long}"))
            || flag.get_short().is_some_and(|short| word == format!("-{short}"))
    })
}

fn takes_next_word(flag: &Arg) -> bool {
    flag.get_action().takes_values() && !flag.is_require_equals_set()
}

fn values(argument: &Arg) -> impl Iterator<Item = String> {
    argument.get_possible_values().into_iter().map(|value| line(value.get_name(), value.get_help()))
}

/// A candidate, with its description after a tab.
fn line(candidate: &str, description: Option<&impl ToString>) -> String {
    match description.map(ToString::to_string).as_deref().and_then(|text| text.lines().next()) {
        Some(description) => format!("{candidate}\t{description}\n"),
        None => format!("{candidate}\n"),
    }
}

fn lines(all: impl Iterator<Item = String>, beginning: &str) -> String {
    all.filter(|line| line.starts_with(beginning)).collect::<String>() + NO_FILES
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    /// The candidates and the directive for a command line, without descriptions.
    fn completed(line: &str) -> String {
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let answer = super::answer(crate::Flags::command(), &words);
        answer.lines().filter_map(|line| line.split('\t').next()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn commands_flags_and_their_values_are_completed() {
        for (line, expected) in [
            ("t", "top trace :4"),
            ("policy s", "suggest :4"),
            ("flows --d", "--drops --dns :4"),
            ("policy check --kubec", "--kubeconfig :4"),
            ("status -o ", "table json :4"),
            ("status --output=j", "json :4"),
            ("completion z", "zsh :4"),
            ("check ingresses -f ", ":0"),
            ("--kubeconfig=", ":0"),
            ("status node1 ", ":4"),
            ("nonsense", ":4"),
        ] {
            assert_eq!(completed(line), expected, "{line}");
        }
    }

    #[test]
    fn bash_completes_the_flags_of_a_subcommand() {
        let script = super::script(crate::Flags::command(), clap_complete::Shell::Bash);
        let call = r#"COMP_WORDS=(kubectl-skep flows --dr) COMP_CWORD=2; _kubectl__skep kubectl-skep --dr flows; echo "${COMPREPLY[@]}""#;
        let output =
            std::process::Command::new("bash").args(["-c", &format!("{script}\n{call}")]).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout), "--drops\n");
    }

    #[test]
    fn the_value_of_a_flag_is_no_command() {
        assert_eq!(completed("-n policy s"), "status :4");
        assert_eq!(completed("--insecure-skip-tls-verify policy s"), "suggest :4");
        assert_eq!(completed("--context "), ":4");
        assert!(super::answer(crate::Flags::command(), &[]).starts_with("status\tShow the state"));
    }
}
