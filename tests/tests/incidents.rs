//! `kubectl skep why` at the front of a shop names the cause of staged incidents, and blames nothing in healthy runs.
//!
//! `SKEP_SEED` chooses the places of the incidents. `SKEP_INCIDENTS=lock,healthy-3` runs only those with these names, and
//! `SKEP_OUTAGE_MINUTES` is the least time between the past outage and the question.

mod answers;
mod kinds;
mod objects;
pub(crate) mod shop;

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{env, thread};

use anyhow::{Result, anyhow, ensure};
use skep_testing::{Random, run};
use skep_tests::TestCluster;
use xtask::proc::in_parallel;

use kinds::{OF_NODES, OF_TIMES, OUTAGE, Stage, WITHOUT_TIMES};
use shop::Shop;

/// Shops that run at the same time.
const LANES: usize = 4;
const HEALTHY_RUNS: usize = 10;
/// The time in which a shop works before anything happens to it.
const BEFORE: Duration = Duration::from_secs(15);

type Run = (String, Stage);

fn runs(kinds: &[(&str, Stage)]) -> Vec<Run> {
    kinds.iter().map(|(name, stage)| ((*name).to_owned(), *stage)).collect()
}

mod slow {
    use super::*;

    #[test]
    fn why_names_the_cause_of_staged_incidents_and_blames_nothing_else() -> Result<()> {
        let seed = run::seed().unwrap_or(1);
        let healthy = (1..=HEALTHY_RUNS).map(|number| (format!("healthy-{number}"), kinds::healthy as Stage));
        let mut shared = [runs(OF_TIMES), runs(WITHOUT_TIMES), healthy.collect()].concat();
        let mut alone = runs(OF_NODES);
        let all: Vec<String> =
            shared.iter().chain(&alone).map(|(name, _)| name.clone()).chain([OUTAGE.to_owned()]).collect();
        let chosen: Vec<String> = match env::var("SKEP_INCIDENTS") {
            Ok(names) => names.split(',').map(str::to_owned).collect(),
            Err(_) if run::is_long() => all.clone(),
            Err(_) => {
                Random::new(seed).sample(runs(WITHOUT_TIMES), 2).into_iter().map(|(name, _)| name).collect()
            }
        };
        ensure!(
            chosen.iter().all(|name| all.contains(name)),
            "SKEP_INCIDENTS: choose from {}",
            all.join(",")
        );
        shared.retain(|(name, _)| chosen.contains(name));
        alone.retain(|(name, _)| chosen.contains(name));
        let minutes: u64 = env::var("SKEP_OUTAGE_MINUTES").map_or(Ok(2), |minutes| minutes.parse())?;

        let cluster = TestCluster::start_nodes(3)?;
        let lab = Lab { cluster: &cluster, seed, start: Instant::now(), failed: Mutex::default() };
        thread::scope(|scope| {
            let outage = chosen.iter().any(|name| name == OUTAGE).then(|| {
                scope.spawn(|| {
                    lab.attempt(OUTAGE, kinds::outage).map(|(shop, cause)| (shop, cause, Instant::now()))
                })
            });
            let queue = Mutex::new(shared.iter());
            let next = || queue.lock().ok()?.next();
            in_parallel(&[(); LANES], |()| {
                std::iter::from_fn(next).for_each(|run| lab.run(run));
                Ok(())
            })?;
            let outage = outage.map(|thread| thread.join().map_err(|_| anyhow!("a thread panicked")));
            if let Some((shop, cause, end)) = outage.transpose()?.flatten() {
                thread::sleep(Duration::from_secs(60 * minutes).saturating_sub(end.elapsed()));
                let answer =
                    shop.stays_healthy("--since 1m", || true).and_then(|_| shop.names(&cause, "--since 30m"));
                lab.report(
                    &shop,
                    answer.map(|text| format!("{} s after its end:\n{text}", end.elapsed().as_secs())),
                );
            }
            anyhow::Ok(())
        })?;
        alone.iter().for_each(|run| lab.run(run));
        let failed = lab.failed.into_inner()?;
        ensure!(
            failed.is_empty(),
            "see above; repeat with SKEP_SEED={seed} SKEP_INCIDENTS={}",
            failed.join(",")
        );
        Ok(())
    }
}

struct Lab<'a> {
    cluster: &'a TestCluster,
    seed: u64,
    start: Instant,
    /// The names of the runs that have failed.
    failed: Mutex<Vec<String>>,
}

impl<'a> Lab<'a> {
    fn run(&self, (name, stage): &Run) {
        if let Some((shop, answer)) = self.attempt(name, stage) {
            self.report(&shop, Ok(answer));
        }
    }

    /// Opens a shop, and does something to it after it has worked for some time. Reports a failure.
    fn attempt<T>(
        &self,
        name: &str,
        act: impl Fn(&Shop<'_>, &mut Random) -> Result<T>,
    ) -> Option<(Shop<'a>, T)> {
        let (shop, mut random) =
            (Shop { cluster: self.cluster, name: name.to_owned() }, Random::named(self.seed, name));
        let is_encrypted = kinds::is_encrypted(name, &mut random);
        let result = shop.open(&mut random, is_encrypted, &shop::STAGES).and_then(|()| {
            let end = Instant::now() + if run::is_long() { BEFORE } else { Duration::ZERO };
            shop.stays_healthy("", || Instant::now() >= end)
                .map_err(|error| error.context("before anything was staged"))?;
            act(&shop, &mut random)
        });
        match result {
            Ok(value) => Some((shop, value)),
            Err(error) => {
                self.report(&shop, Err(error));
                None
            }
        }
    }

    /// Prints the result of a run, and removes its shop.
    fn report(&self, shop: &Shop<'_>, result: Result<String>) {
        let (name, seconds) = (&shop.name, self.start.elapsed().as_secs());
        match result {
            Ok(text) => println!("=== right: {name} (at {seconds} s)\n{text}"),
            Err(error) => {
                let seen = shop.kubectl("logs deployment/client --tail=8").unwrap_or_default();
                let saved = shop
                    .save(self.seed, &error)
                    .map_or_else(|error| format!("{error:#}"), |dir| dir.display().to_string());
                println!(
                    "=== FAILED: {name} (at {seconds} s)\n{error:#}\nThe client's last failed or slow requests:\n{seen}Inputs: {saved}\n"
                );
                self.failed.lock().unwrap_or_else(PoisonError::into_inner).push(name.clone());
            }
        }
        let _ = self.cluster.api.delete(&format!("/api/v1/namespaces/{name}"));
    }
}
