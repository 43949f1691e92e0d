//! Seeded sequences of an operator's steps, with the real `skep` and `skep-server`, and rclone as the S3 server. After each step, the
//! newest backup of each server restores, the snapshots from before upgrades and removals are still there, every volume has its files, and
//! each cluster has its writes and its gateway.
//!
//! A seed fixes the steps, but not the winner of an election or the exact point of an interruption.
//!
//! | variable | effect |
//! |---|---|
//! | `SKEP_SEED` | runs the sequence of this seed |
//! | `SKEP_SEQUENCES` | runs this number of sequences, from `SKEP_SEED` or 0 on |
//! | `SKEP_PROGRAMS` | names a directory with other builds of the two programs |

#![allow(clippy::unwrap_used, clippy::panic)] // helpers of tests

mod backups;
mod machine;
mod steps;
mod world;

use machine::Machine;
use skep_testing::{run, skip};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::{env, thread};

/// These sequences have every action. They start a copy beside its cluster, restore a local file after a reset, and elect a server that
/// was not given `gateway`. After a change of the draws, choose seeds with these steps again.
const SEEDS: [u64; 3] = [7, 15, 102];
const STEPS: usize = 7;
const MACHINES: usize = 3;
/// A sequence mostly waits.
const PER_CPU: usize = 4;

mod slow {
    use super::*;

    #[test]
    fn no_sequence_of_an_operators_steps_loses_data() {
        let rclone = PathBuf::from(env::var_os("SKEP_TOOLS").unwrap_or_default()).join("backup/bin/rclone");
        if skip::unless_root()
            || skip::unless(rclone.exists(), "rclone, which `cargo xtask test slow` installs")
        {
            return;
        }
        let built = Path::new(env!("CARGO_BIN_EXE_skep")).parent().unwrap();
        let programs =
            env::var_os("SKEP_PROGRAMS").map_or(built.to_owned(), PathBuf::from).canonicalize().unwrap();
        assert!(
            programs.join("skep-server").exists(),
            "skep-server is missing: run `cargo build -p skep-server`"
        );
        let seeds = match (run::seed(), env::var("SKEP_SEQUENCES").ok().map(|count| count.parse().unwrap())) {
            (None, None) => SEEDS.to_vec(),
            (first, count) => (first.unwrap_or(0)..).take(count.unwrap_or(1)).collect(),
        };
        let (dir, seeds, failed) =
            (tempfile::tempdir().unwrap(), Mutex::new(seeds.into_iter()), Mutex::new(vec![]));
        let work = || {
            for seed in std::iter::from_fn(|| seeds.lock().unwrap().next()) {
                // The namespaces of a sequence end with its thread.
                let (own, sequence) = (thread::Builder::new().name(format!("seed {seed}")), || {
                    passes(seed, dir.path(), &programs, &rclone)
                });
                if !thread::scope(|scope| own.spawn_scoped(scope, sequence).unwrap().join().unwrap_or(false))
                {
                    failed.lock().unwrap().push(seed);
                }
            }
        };
        thread::scope(|scope| {
            for _ in 0..PER_CPU * thread::available_parallelism().map_or(1, usize::from).min(4) {
                scope.spawn(work);
            }
        });
        let failed = failed.into_inner().unwrap();
        assert!(failed.is_empty(), "the seeds {failed:?} have failed: repeat one with SKEP_SEED");
    }
}

/// Runs a sequence and prints its steps; after a failure also the ends of the servers' logs.
fn passes(seed: u64, dir: &Path, programs: &Path, rclone: &Path) -> bool {
    machine::isolate(dir);
    let machines = Vec::from_iter((0..MACHINES).map(|number| Machine::boot(dir, programs, number)));
    let backups = backups::Backups::start(dir, rclone, Machine::boot(dir, programs, MACHINES));
    let mut story = Vec::new();
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        let mut operator = steps::Operator::begin(world::World::new(&machines, backups), seed, &mut story);
        (0..STEPS).for_each(|_| operator.step());
    }));
    if let Err(panic) = &outcome {
        story.push(format!("FAILED: {}", panic.downcast_ref::<String>().map_or("see above", String::as_str)));
        for (number, log) in machines.iter().map(Machine::log).enumerate() {
            let last = log.lines().skip(log.lines().count().saturating_sub(15));
            story.extend(last.map(|line| format!("  machine {number}: {line}")));
        }
    }
    eprintln!("SKEP_SEED={seed}\n  {}", story.join("\n  "));
    outcome.is_ok()
}
