//! A cluster of three machines under a steady load, with faults from a seeded schedule. After each fault, everything has to work again without
//! a person, and no acknowledged write may be missing.

mod daemons;
mod faults;
mod schedule;
mod workload;

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use skep_testing::Random;

use crate::TestCluster;
use daemons::Daemons;
use schedule::Round;
use workload::Workload;

/// Number of machines; each has a server and a node.
const MACHINES: u8 = 3;

/// What a soak does.
#[derive(Debug, Clone, Copy)]
pub struct Soak {
    /// Seed of the schedule.
    pub seed: u64,
    /// No fault begins after this time.
    pub duration: Duration,
    /// Time after the end of a fault in which everything has to work.
    pub recovery: Duration,
}

/// Ends the threads of a soak when it is dropped, also after a panic.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Soak {
    /// Runs it, and prints a line for each round.
    ///
    /// # Errors
    /// The first check that fails, with the seed and the folder into which the logs were copied.
    pub fn run(self) -> Result<()> {
        let cluster = daemons::start_cluster()?;
        let result = self.run_in(&cluster);
        if let Err(error) = result {
            let logs = daemons::keep_logs(&cluster)?;
            let again = format!("cargo xtask soak --seed {}", self.seed);
            return Err(error.context(format!("the logs are in {}; to repeat it: {again}", logs.display())));
        }
        let left = cluster.stop();
        if !left.is_empty() {
            bail!("not removed: {}", left.join(", "));
        }
        Ok(())
    }

    fn run_in(self, cluster: &TestCluster) -> Result<()> {
        let (daemons, stop) = (Daemons::take_over(cluster)?, AtomicBool::new(false));
        thread::scope(|scope| {
            let _stop = Stop(&stop);
            scope.spawn(|| daemons.supervise(&stop));
            let workload = Workload::create(cluster)?;
            workload.await_recovery(2 * skep_testing::wait::LIMIT).context("before the first fault")?;
            thread::scope(|scope| {
                let _stop = Stop(&stop);
                workload.spawn(scope, &stop);
                self.bring_faults(&daemons, &workload)
            })
        })
    }

    fn bring_faults(self, daemons: &Daemons<'_>, workload: &Workload<'_>) -> Result<()> {
        let (began, mut slowest) = (Instant::now(), Duration::ZERO);
        let rounds = schedule::rounds(self.seed).take_while(|_| began.elapsed() < self.duration);
        for (number, Round { faults, seconds, seed }) in (1..).zip(rounds) {
            let names: Vec<String> = faults.iter().map(ToString::to_string).collect();
            let what = format!("round {number}, {seconds} s: {}", names.join(" and "));
            let round = || {
                let mut random = Random::new(seed);
                workload.roll_out(number)?;
                faults.iter().try_for_each(|fault| fault.begin(daemons, &mut random))?;
                thread::sleep(Duration::from_secs(seconds));
                faults.iter().try_for_each(|fault| fault.end(daemons))?;
                let took = workload.await_recovery(self.recovery)?;
                daemons.check_logs().map(|()| took)
            };
            eprintln!("{what}");
            let took = round().with_context(|| format!("after {what}"))?;
            eprintln!("  recovered in {:.1} s", took.as_secs_f64());
            slowest = slowest.max(took);
        }
        eprintln!(
            "seed {}: slowest recovery {:.1} s\n{}",
            self.seed,
            slowest.as_secs_f64(),
            workload.summary()
        );
        Ok(())
    }
}
