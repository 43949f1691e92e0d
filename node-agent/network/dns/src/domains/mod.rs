//! DNS names in network policies: tells the node's agent which addresses pods get for them, and lets a response wait until the agent has
//! allowed these. Otherwise a pod's first packets would be dropped.
//!
//! The agent says which names matter, by requests that wait for something new. What it has not confirmed is repeated, so nothing is lost
//! when either process restarts. Responses with addresses that it has allowed do not wait, nor does any without an agent.

mod limits;

use crate::core::addresses_of;
use hickory_proto::rr::{Name, Record};
use limits::Limits;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use skep_base::file::{self, Durability};
use skep_object::domain;
use skep_reports::{DomainRequest, DomainWatch, ResolvedDomain, ResolvedDomains};
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, timeout};

/// How long a response waits for the agent.
const LIMIT: Duration = Duration::from_millis(500);
/// Maximum number of responses that wait.
const MAX_WAITING: usize = 1000;
/// How long a request of the agent waits: less than its connection may last.
const REQUEST_TIME: Duration = Duration::from_secs(20);
/// After this time without a request, the agent is not expected back: another one may know nothing of the names.
const FORGET: Duration = Duration::from_secs(600);
/// Maximum number of names that are kept for the agent. The oldest make room.
const MAX_REPORTS: usize = 1024;
/// Maximum number of names whose allowed addresses are known.
const MAX_ALLOWED: usize = 1024;
/// Times to live are whole seconds, so the same record seems to expire a little earlier or later with each response.
const PRECISION: Duration = Duration::from_secs(2);
/// Maximum number of names in a response to the agent.
const MAX_BATCH: usize = 64;
/// Maximum number of addresses of a name.
const MAX_ADDRESSES: usize = 256;

/// A name whose addresses the agent has not confirmed.
struct Report {
    number: u64,
    name: Box<str>,
    addresses: Vec<IpAddr>,
    until: Instant,
    /// The value of `until` that was sent to the agent.
    sent: Option<Instant>,
}

struct State {
    watch: DomainWatch,
    /// When the agent asked last.
    asked: Instant,
    /// In the order of their numbers.
    reports: VecDeque<Report>,
    /// The last number.
    number: u64,
    /// The addresses that the agent has allowed, by name, and until when their records were valid.
    allowed: HashMap<Box<str>, HashMap<IpAddr, Instant>>,
}

/// The DNS names in network policies.
pub struct PolicyDomains {
    /// Which pods may look up only those.
    pub limits: Limits,
    /// Whether there are any.
    are_watched: AtomicBool,
    state: Mutex<State>,
    /// The number up to which the agent has confirmed all names.
    applied: watch::Sender<u64>,
    /// Notified of new names.
    resolved: Notify,
    /// Whether the agent has not answered in time, and not asked again since.
    is_late: AtomicBool,
    waiting: Semaphore,
    limit: Duration,
    /// Notified when the agent watches other names, which the next process has to know.
    changed: Notify,
    file: PathBuf,
}

/// What an earlier process has left in a file.
fn load<T: DeserializeOwned + Default>(file: &Path) -> io::Result<T> {
    match std::fs::read(file) {
        Ok(json) => Ok(serde_json::from_slice(&json)?),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        Err(error) => Err(error),
    }
}

/// A name as policies have it. None with bytes that they cannot have.
fn plain(name: &Name) -> Option<String> {
    let text = name.to_lowercase().to_ascii();
    let text = text.strip_suffix('.').unwrap_or(&text);
    (!text.contains('\\')).then(|| text.to_owned())
}

impl State {
    /// Whether the policies of a client have this name.
    fn matches(&self, client: IpAddr, name: &str) -> bool {
        let is_watched = |pattern: String| self.watch.patterns.contains(pattern.as_str());
        !self.watch.exempt.contains(&client) && domain::patterns_of(name).any(is_watched)
    }

    /// Keeps a name for the agent, and returns its number. None if the agent has allowed these addresses for as long.
    fn add(&mut self, name: String, mut addresses: Vec<IpAddr>, until: Instant) -> Option<u64> {
        addresses.truncate(MAX_ADDRESSES);
        if let Some(allowed) = self.allowed.get(name.as_str())
            && addresses.iter().all(|ip| allowed.get(ip).is_some_and(|known| until <= *known + PRECISION))
        {
            return None;
        }
        // Many clients ask for the same names.
        let same = |known: &&mut Report| *known.name == *name && known.addresses == addresses;
        if let Some(known) = self.reports.iter_mut().find(same) {
            known.until = known.until.max(until);
            return Some(known.number);
        }
        if self.reports.len() >= MAX_REPORTS {
            self.reports.pop_front();
        }
        self.number += 1;
        self.reports.push_back(Report {
            number: self.number,
            name: name.into(),
            addresses,
            until,
            sent: None,
        });
        Some(self.number)
    }

    /// What the agent has not confirmed, if there is anything. It is sent now.
    fn unconfirmed(&mut self) -> Option<ResolvedDomains> {
        let now = Instant::now();
        let resolved = |report: &mut Report| {
            report.sent = Some(report.until);
            ResolvedDomain {
                name: report.name.clone(),
                addresses: report.addresses.clone(),
                seconds: report.until.saturating_duration_since(now).as_secs().try_into().unwrap_or(u32::MAX),
            }
        };
        let number = self.reports.iter().take(MAX_BATCH).next_back()?.number;
        Some(ResolvedDomains {
            number,
            domains: self.reports.iter_mut().take(MAX_BATCH).map(resolved).collect(),
        })
    }

    /// Records that the agent has allowed the addresses up to this number. If a later response has made them valid for longer, the agent
    /// is told that next.
    fn confirm(&mut self, applied: u64) {
        let count = self.reports.partition_point(|report| report.number <= applied);
        let confirmed: Vec<Report> = self.reports.drain(..count).collect();
        let now = Instant::now();
        for report in confirmed {
            // Otherwise the number is of an earlier process.
            let Some(sent) = report.sent else { continue };
            if self.allowed.len() >= MAX_ALLOWED {
                self.allowed.retain(|_, addresses| addresses.values().any(|until| *until > now));
                if self.allowed.len() >= MAX_ALLOWED {
                    self.allowed.clear();
                }
            }
            let known = self.allowed.entry(report.name.clone()).or_default();
            known.retain(|_, until| *until > now);
            for address in &report.addresses {
                let until = known.entry(*address).or_insert(sent);
                *until = sent.max(*until);
            }
            if report.until > sent + PRECISION {
                self.number += 1;
                self.reports.push_back(Report { number: self.number, sent: None, ..report });
            }
        }
    }
}

impl PolicyDomains {
    /// Starts with the names that an earlier process has left in a directory.
    pub fn open(dir: &Path) -> Self {
        let file = dir.join("domains.json");
        let patterns: BTreeSet<Box<str>> = load(&file).unwrap_or_else(|error| {
            tracing::warn!(file = %file.display(), %error, "cannot read the names in network policies; the agent will send them again");
            BTreeSet::new()
        });
        // The clock, so that the agent's confirmations for an earlier process mean nothing.
        let number = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_nanos() as u64);
        PolicyDomains {
            limits: Limits::open(dir),
            are_watched: AtomicBool::new(!patterns.is_empty()),
            state: Mutex::new(State {
                watch: DomainWatch { patterns, exempt: BTreeSet::new() },
                asked: Instant::now(),
                reports: VecDeque::new(),
                number,
                allowed: HashMap::new(),
            }),
            applied: watch::Sender::new(0),
            resolved: Notify::new(),
            is_late: AtomicBool::new(true),
            waiting: Semaphore::new(MAX_WAITING),
            limit: LIMIT,
            changed: Notify::new(),
            file,
        }
    }

    /// Lets responses wait for another time than half a second.
    pub fn with_limit(self, limit: Duration) -> Self {
        Self { limit, ..self }
    }

    /// Tells the agent the addresses that a client gets, if its policies have one of these names. Returns the number for
    /// [`Self::wait_for_agent`], if the response has to wait.
    pub(crate) fn report<'a>(
        &self,
        client: IpAddr,
        names: impl Iterator<Item = &'a Name>,
        answers: &[Record],
    ) -> Option<u64> {
        if !self.are_watched.load(Ordering::Relaxed) {
            return None;
        }
        let now = Instant::now();
        let mut last = None;
        for name in names {
            let Some(text) = plain(name) else { continue };
            let state = &mut *self.state.lock();
            if now.saturating_duration_since(state.asked) > FORGET {
                state.watch = DomainWatch::default();
                state.reports.clear();
                state.allowed.clear();
                self.are_watched.store(false, Ordering::Relaxed);
                return None;
            }
            if state.matches(client, &text)
                && let Some((addresses, seconds)) = addresses_of(name, answers)
            {
                let until = now + Duration::from_secs(u64::from(seconds));
                last = last.max(state.add(text, addresses, until));
            }
        }
        last?;
        self.resolved.notify_waiters();
        last.filter(|_| !self.is_late.load(Ordering::Relaxed))
    }

    /// Waits until the agent has allowed the addresses with this number. After half a second it returns anyway, and no further response
    /// waits before the agent asks again: then pods reach new addresses as soon as it has caught up.
    pub(crate) async fn wait_for_agent(&self, number: u64) {
        let Ok(_turn) = self.waiting.try_acquire() else { return };
        let mut applied = self.applied.subscribe();
        let is_applied = timeout(self.limit, applied.wait_for(|applied| *applied >= number)).await.is_ok();
        if !is_applied && !self.is_late.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                "the agent did not allow the addresses of a DNS name in network policies in time; pods cannot reach new addresses until it does"
            );
        }
    }

    /// Responds to the agent as soon as there is something that it has not confirmed, or after a while with nothing.
    pub async fn respond(&self, request: DomainRequest) -> ResolvedDomains {
        if !self.update(request) {
            return ResolvedDomains::default();
        }
        let unconfirmed = async {
            loop {
                // Created first, so that it does not miss what is resolved meanwhile.
                let resolved = self.resolved.notified();
                let found = self.state.lock().unconfirmed();
                if let Some(found) = found {
                    return found;
                }
                resolved.await;
            }
        };
        timeout(REQUEST_TIME, unconfirmed).await.unwrap_or_default()
    }

    /// Applies a request; returns whether it has names.
    fn update(&self, request: DomainRequest) -> bool {
        let state = &mut *self.state.lock();
        state.asked = Instant::now();
        match request.applied {
            Some(applied) => {
                state.confirm(applied);
                self.applied.send_replace(applied);
            }
            // The agent has just started, and may have lost addresses.
            None => state.allowed.clear(),
        }
        if state.watch.patterns != request.watch.patterns {
            // The agent may have removed the addresses of names that had no policy.
            state.allowed.clear();
            self.changed.notify_one();
        }
        state.watch = request.watch;
        let are_watched = !state.watch.patterns.is_empty();
        if !are_watched {
            state.reports.clear();
        }
        self.are_watched.store(are_watched, Ordering::Relaxed);
        self.is_late.store(false, Ordering::Relaxed);
        are_watched
    }

    /// Writes the names for the next process.
    fn save(&self) -> io::Result<()> {
        let patterns = serde_json::to_vec(&self.state.lock().watch.patterns)?;
        file::replace(&self.file, &patterns, 0o600, Durability::Unsynced)
    }

    /// Writes the names after changes, forever.
    pub async fn keep(self: Arc<Self>) {
        loop {
            self.changed.notified().await;
            let domains = self.clone();
            let saved = tokio::task::spawn_blocking(move || domains.save()).await;
            if let Ok(Err(error)) = saved {
                tracing::warn!(file = %self.file.display(), %error, "cannot write the names in network policies; retrying at the next change");
            }
        }
    }
}

#[cfg(test)]
mod tests;
