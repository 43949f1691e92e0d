//! An address as hosts on the nodes' network see it. A client with the kernel's ordinary neighbour cache connects every 10 ms, and an observer
//! asks who answers for the address. They are separate hosts, so that the questions do not refresh the client's cache.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};

use super::neighbours::{Mac, Question};
use crate::cluster::{Config, lan};
use crate::kernel;
use crate::proc::until;

/// Time between two attempts of the client.
const EVERY: Duration = Duration::from_millis(10);
/// Time limit for an address to have one holder.
const TIMEOUT: Duration = Duration::from_secs(60);
/// An address has settled after so many questions with the same reply, and so many answers.
const SETTLED: usize = 5;
/// Host number of the observer.
const OBSERVER: u8 = 100;

/// When the client begins its next attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pace {
    /// On time, also if earlier ones are still waiting.
    Steady,
    /// Not before the last one has ended.
    OneAtATime,
}

/// The client and the observer.
pub struct Watcher {
    /// Mount point of the client's network namespace.
    pub client: PathBuf,
    observer: PathBuf,
    addresses: (Ipv4Addr, Ipv6Addr),
}

impl Watcher {
    /// Connects both hosts to the first network of a cluster. They are removed with the cluster.
    ///
    /// # Errors
    /// When they cannot be created.
    pub fn new(config: &Config) -> Result<Self> {
        let network = config.lan.context("the nodes are not in network namespaces")?;
        Ok(Watcher {
            client: lan::external_client(config)?,
            observer: lan::external_host(config, "observer", OBSERVER)?,
            addresses: (network.node(OBSERVER), network.node6(OBSERVER)),
        })
    }

    /// The hosts that answer for an address now.
    ///
    /// # Errors
    /// When the question cannot be sent.
    pub fn holders(&self, address: IpAddr) -> Result<BTreeSet<Mac>> {
        Question::new(&self.observer, self.addresses, address)?.ask()
    }

    /// Watches an address during `work`. Each `attempt` runs on the client, and returns whether it was answered.
    ///
    /// # Errors
    /// Those of `work`, and when a host is gone.
    pub fn watch<T>(
        &self,
        address: IpAddr,
        pace: Pace,
        attempt: impl Fn() -> bool + Sync,
        work: impl FnOnce(&Watch) -> Result<T>,
    ) -> Result<(T, Log)> {
        let question = Question::new(&self.observer, self.addresses, address)?;
        let watch = Watch { address, log: Mutex::default(), is_over: AtomicBool::new(false) };
        let outcome = thread::scope(|scope| {
            let client =
                scope.spawn(|| kernel::in_netns(Some(&self.client), || watch.connect(pace, &attempt)));
            let observer = scope.spawn(|| watch.observe(question));
            let outcome = work(&watch);
            watch.is_over.store(true, Ordering::Relaxed);
            for host in [client, observer] {
                host.join().map_err(|_| anyhow!("a thread panicked"))??;
            }
            outcome
        })?;
        Ok((outcome, std::mem::take(&mut *watch.log())))
    }
}

/// An address that is being watched.
pub struct Watch {
    address: IpAddr,
    log: Mutex<Log>,
    is_over: AtomicBool,
}

impl Watch {
    fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn connect(&self, pace: Pace, attempt: &(dyn Fn() -> bool + Sync)) {
        let record = || {
            let (begun, is_answered) = (Instant::now(), attempt());
            let mut log = self.log();
            if is_answered {
                log.answers.push(begun..Instant::now());
            } else {
                log.unanswered += 1;
            }
        };
        thread::scope(|scope| {
            let mut next = Instant::now();
            while !self.is_over.load(Ordering::Relaxed) {
                match pace {
                    Pace::Steady => drop(scope.spawn(record)),
                    Pace::OneAtATime => record(),
                }
                next = Instant::now().max(next + EVERY);
                thread::sleep(next.saturating_duration_since(Instant::now()));
            }
        });
    }

    fn observe(&self, mut question: Question) -> Result<()> {
        while !self.is_over.load(Ordering::Relaxed) {
            let holders = question.ask()?;
            self.log().replies.push((Instant::now(), holders));
        }
        Ok(())
    }

    /// Waits until exactly one host answers for the address, which is not `former`, and the client gets answers. Returns that host.
    ///
    /// # Errors
    /// At the time limit.
    pub fn await_holder(&self, former: Option<Mac>) -> Result<Mac> {
        let begun = Instant::now();
        let mut holder = None;
        let _ = until(TIMEOUT, || {
            holder = self.log().settled_after(begun).filter(|&holder| Some(holder) != former);
            holder.is_some()
        });
        holder.with_context(|| {
            let log = self.log();
            let answers = log.answers.iter().filter(|answer| answer.start > begun).count();
            let holders = log.replies.last().map(|(_, holders)| holders.clone()).unwrap_or_default();
            let (address, new) = (self.address, if former.is_some() { "new " } else { "" });
            format!(
                "{address} did not work with one {new}holder within {} s: {holders:02x?} answer for it, and the client got {answers} answers",
                TIMEOUT.as_secs()
            )
        })
    }
}

/// What client and observer have seen.
#[derive(Debug, Default)]
pub struct Log {
    /// The attempts that were answered, in the order of their ends.
    answers: Vec<std::ops::Range<Instant>>,
    /// Number of the other attempts.
    pub unanswered: usize,
    /// For each question of the observer, when it ended and who replied.
    replies: Vec<(Instant, BTreeSet<Mac>)>,
}

impl Log {
    /// The longest time between two answers.
    #[must_use]
    pub fn longest_gap(&self) -> Duration {
        self.answers.windows(2).map(|pair| pair[1].end - pair[0].end).max().unwrap_or_default()
    }

    /// How often a host began to answer for the address, apart from the first one.
    #[must_use]
    pub fn moves(&self) -> usize {
        let replies: Vec<_> =
            self.replies.iter().map(|(_, hosts)| hosts).filter(|hosts| !hosts.is_empty()).collect();
        replies.windows(2).map(|pair| pair[1].difference(pair[0]).count()).sum()
    }

    /// The time from `moment` until exactly one host replied to all further questions.
    #[must_use]
    pub fn one_holder_after(&self, moment: Instant) -> Duration {
        let last =
            self.replies.iter().rev().take_while(|(at, hosts)| *at > moment && hosts.len() == 1).last();
        last.map_or(Duration::MAX, |(at, _)| *at - moment)
    }

    /// The host that alone has replied to the latest questions, if these and some answered attempts began after `moment`.
    fn settled_after(&self, moment: Instant) -> Option<Mac> {
        let (_, hosts) = self.replies.last()?;
        let same = self.replies.iter().rev().take_while(|(at, others)| *at > moment && others == hosts);
        let (since, _) = same.clone().last()?;
        let answers = self.answers.iter().filter(|answer| answer.start > *since);
        let is_settled = hosts.len() == 1 && same.count() >= SETTLED && answers.count() >= SETTLED;
        hosts.first().copied().filter(|_| is_settled)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_moves_and_second_holders_are_found() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let replies: [&[u8]; 7] = [&[1], &[], &[1], &[2], &[1, 2], &[2], &[2]];
        let replies = replies.map(|hosts| hosts.iter().map(|&host| [host; 6]).collect());
        let log = Log {
            // The second answer is late.
            answers: vec![at(0)..at(1), at(10)..at(301), at(300)..at(302)],
            replies: (1..).map(|number| at(20 * number)).zip(replies).collect(),
            ..Log::default()
        };
        assert_eq!(log.longest_gap(), Duration::from_millis(300));
        assert_eq!(log.moves(), 2);
        assert_eq!(log.one_holder_after(at(70)), Duration::from_millis(50));
        assert_eq!(log.settled_after(start), None);
    }
}
