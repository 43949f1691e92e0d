use std::fs;

use super::*;
use crate::bench;
use crate::layout::Layout;

fn named(name: &str) -> &'static Step {
    STEPS.iter().find(|step| step.name == name).expect(name)
}

/// The words of each call of xtask in a step.
fn calls(step: &Step) -> Vec<Vec<&'static str>> {
    let Action::Shell(script) = step.action else { return Vec::new() };
    let commands =
        script.split([';', '&', '\n']).filter_map(|part| Some(part[part.find("xtask ")?..].trim()));
    commands.map(|call| call.split(' ').collect()).collect()
}

#[test]
fn steps_are_valid_commands_and_name_what_they_need() {
    for (number, step) in STEPS.iter().enumerate() {
        let is_earlier = |name: &&str| STEPS[..number].iter().any(|earlier| earlier.name == *name);
        assert!(step.after.iter().all(is_earlier) && !is_earlier(&step.name), "{}", step.name);
        assert!(step.after.iter().all(|name| named(name).kind == Build), "{}", step.name);
        let Action::Shell(script) = step.action else { continue };
        assert!(!calls(step).is_empty(), "{}", step.name);
        for call in calls(step) {
            crate::cli::definition()
                .try_get_matches_from(&call)
                .unwrap_or_else(|error| panic!("{call:?}: {error}"));
        }
        let variables = script.split("\"$").skip(1).filter_map(|rest| rest.split(['"', '/']).next());
        let flags = variables.filter(|name| *name != "target").map(|name| name.replace('_', "-"));
        assert_eq!(Vec::from_iter(flags), step.flags, "{}", step.name);
    }
}

#[test]
fn tests_that_one_step_skips_run_in_another() {
    let with = |flag: &str| {
        Vec::from_iter(STEPS.iter().flat_map(calls).filter_map(|call| {
            let value = |flag: &str| call.windows(2).find(|pair| pair[0] == flag).map(|pair| pair[1]);
            Some((value("--group"), value(flag)?))
        }))
    };
    let (mut omitted, focused) = (with("--skip"), with("--focus"));
    omitted.retain(|tests| !focused.contains(tests));
    assert!(omitted.is_empty(), "{omitted:?}");
}

#[test]
fn all_that_is_checked_outside_the_gate_is_a_step() {
    let calls: Vec<_> = STEPS.iter().flat_map(calls).collect();
    let is_step = |words: &[&str]| calls.iter().any(|call| words.iter().all(|word| call.contains(word)));
    let groups = crate::gate::long_groups();
    for group in groups.iter().filter(|group| **group != "advisories") {
        assert!(is_step(&["test", group]), "{group}");
    }
    for name in bench::names() {
        assert!(is_step(&["bench", name]), "{name}");
    }
    let text = fs::read_to_string(Layout::find().root.join("SPECIFICATION.md")).unwrap();
    let kinds = crate::tidy::promises::OUTSIDE_THE_GATE;
    let checks = text.lines().flat_map(|line| kinds.map(|kind| Some(line.split_once(kind)?.1))).flatten();
    let commands =
        checks.flat_map(|check| check.split('`')).filter_map(|code| code.strip_prefix("cargo xtask "));
    // The groups are covered above, and the whole benchmark `failover` includes its part `api`.
    let others: Vec<_> =
        commands.filter(|line| !line.starts_with("test ") && *line != "bench failover --only api").collect();
    assert!(others.len() > 10, "{others:?}");
    for line in others {
        assert!(is_step(&Vec::from_iter(line.split(' ').filter(|word| *word != "DIR"))), "{line}");
    }
}

#[test]
fn the_variable_that_shortens_a_check_is_the_one_that_it_reads() {
    let Shell(script) = named("power-short").action else { panic!("no script") };
    let (variable, full) = script.split_once("=1 ").unwrap();
    assert!(include_str!("../../machines/power.rs").contains(&format!("{variable:?}")), "{variable}");
    assert!(STEPS.iter().any(|step| matches!(step.action, Shell(other) if other == full)), "{full}");
}

#[test]
fn steps_name_only_groups_that_exist() {
    for call in STEPS.iter().flat_map(calls).filter(|call| call[1] == "test") {
        for name in call[2..].iter().filter(|word| !word.starts_with(['-', '"'])) {
            assert!(crate::gate::GROUPS.iter().any(|group| group.name == *name), "{name}");
        }
    }
}
