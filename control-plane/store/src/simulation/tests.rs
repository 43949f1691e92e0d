//! The tests. Each seed runs in a process of its own, a child of the test, because libraries have counters that begin with the process.

use std::{
    collections::VecDeque,
    fmt::Write,
    process::Command,
    sync::Mutex,
    thread,
    time::{Duration, Instant},
};

use super::{Bug, run};

/// The test that child processes run.
const RUN: &str = "simulation::tests::slow::simulation_of_failing_machines";
const SEED: &str = "SKEP_SEED";
const BUG: &str = "SKEP_BUG";
/// Seeds of the gate, and how long others are tried with `SKEP_TEST_LONG`.
const SEEDS: u64 = 16;
const LONG: Duration = Duration::from_secs(600);
/// Before the results in the output of a child.
const VIOLATION: &str = "violation: ";
const DIGEST: &str = "events: ";

/// The result of a child process.
struct Child {
    seed: u64,
    violation: Option<String>,
    digest: String,
    output: String,
}

/// Runs a seed in a child process.
fn run_child(seed: u64, bug: Option<Bug>) -> Child {
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args([RUN, "--exact", "--nocapture"]).env(SEED, seed.to_string()).env_remove(BUG);
    if let Some(bug) = bug {
        child.env(BUG, format!("{bug:?}"));
    }
    let output = child.output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let after =
        |mark: &str| text.lines().find_map(|line| line.split_once(mark)).map(|(_, rest)| rest.to_owned());
    let (violation, digest) = (after(VIOLATION), after(DIGEST));
    let output = format!("{text}\n{}", String::from_utf8_lossy(&output.stderr));
    let digest = digest.unwrap_or_else(|| panic!("seed {seed} has no result:\n{output}"));
    Child { seed, violation, digest, output }
}

/// Runs the seed that the environment names, in this process. Returns false if there is none.
fn run_here() -> bool {
    let Some(seed) = skep_testing::run::seed() else { return false };
    let name = std::env::var(BUG).ok();
    let bug =
        name.as_deref().map(|name| Bug::named(name).expect("SKEP_BUG must be the name of a planted bug"));
    let outcome = run::run(seed, bug, std::env::var_os("SKEP_EVENTS").is_some());
    println!("{DIGEST}{:08x}", outcome.digest);
    if let Some(violation) = outcome.violation {
        println!("{VIOLATION}{violation}");
        let bug = name.map_or_else(String::new, |name| format!(" {BUG}={name}"));
        let command = format!(
            "{SEED}={seed}{bug} SKEP_EVENTS=1 cargo xtask check store simulation_of_failing -- --no-capture"
        );
        panic!("{violation}\n\nThe last events:\n{}\n\nTo see all: {command}\n", outcome.trace.join("\n"));
    }
    true
}

/// Does work for each item, in as many threads as there are CPUs.
fn in_parallel<T: Send, R: Send>(items: impl IntoIterator<Item = T>, work: impl Fn(T) -> R + Sync) -> Vec<R> {
    let queue = Mutex::new(items.into_iter().collect::<VecDeque<T>>());
    let results = Mutex::new(Vec::new());
    let work_off = || {
        loop {
            let item = queue.lock().unwrap().pop_front();
            let Some(item) = item else { return };
            let result = work(item);
            results.lock().unwrap().push(result);
        }
    };
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(work_off);
        }
    });
    results.into_inner().unwrap()
}

#[test]
fn simulation_of_a_seed_is_the_same_each_time() {
    if skep_testing::run::seed().is_some() {
        return;
    }
    for children in in_parallel([3, 4], |seed| [run_child(seed, None), run_child(seed, None)]) {
        assert_eq!(children[0].digest, children[1].digest, "seed {}", children[0].seed);
    }
}

/// How a planted bug was found, or that it was not.
fn find(bug: Bug) -> (Bug, Option<String>) {
    let begun = Instant::now();
    let others = (1..=Bug::SEEDS).filter(|seed| *seed != bug.known_seed());
    for seed in [bug.known_seed()].into_iter().chain(others) {
        if let Some(violation) = run_child(seed, Some(bug)).violation {
            return (bug, Some(format!("seed {seed}, {:?}: {violation}", begun.elapsed())));
        }
    }
    (bug, None)
}

fn find_all(bugs: &[Bug]) {
    if skep_testing::run::seed().is_some() {
        return;
    }
    let (mut table, mut missed) = (String::new(), Vec::new());
    for (bug, found) in in_parallel(bugs.iter().copied(), find) {
        match found {
            Some(found) => writeln!(table, "{bug:?}: {found}").unwrap(),
            None => missed.push(bug),
        }
    }
    println!("{table}");
    assert!(missed.is_empty(), "not found in {} seeds: {missed:?}; found:\n{table}", Bug::SEEDS);
}

mod slow {
    use super::*;

    #[test]
    fn simulation_of_failing_machines() {
        if run_here() {
            return;
        }
        let is_long = skep_testing::run::is_long();
        let begun = Instant::now();
        // Other seeds each time, if there is time.
        let first = if is_long { crate::identity::random() >> 32 } else { 1 };
        let mut seeds = first..;
        loop {
            for child in in_parallel(seeds.by_ref().take(SEEDS as usize), |seed| run_child(seed, None)) {
                assert!(child.violation.is_none(), "seed {}:\n{}", child.seed, child.output);
            }
            if !is_long || begun.elapsed() > LONG {
                break;
            }
        }
        println!("{} seeds from {first} on in {:?}", seeds.start - first, begun.elapsed());
    }

    #[test]
    fn simulation_finds_bugs_on_disks() {
        find_all(Bug::DISKS);
    }

    #[test]
    fn simulation_finds_bugs_of_clusters() {
        find_all(Bug::CLUSTERS);
    }

    #[test]
    fn simulation_finds_bugs_of_watches() {
        find_all(Bug::WATCHES);
    }
}
