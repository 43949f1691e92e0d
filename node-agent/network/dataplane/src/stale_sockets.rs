//! Decides when to look for connections whose endpoint is removed ([`crate::stale_peers`]), excluded or lost
//! ([`crate::lost_endpoints`]), and ends or moves them ([`crate::socket_sweep`]).

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use skep_abi::socket::frontend_flags::SUPERSEDED;
use skep_abi::{Addr, Shared, SocketKey, SocketPeer, proto};

use crate::error::Result;
use crate::lost_endpoints::LostEndpoints;
use crate::model::{Protocol, ServiceView};
use crate::pins::{Pins, syscall};
use crate::remotes::Remotes;
use crate::shares::Accounts;
use crate::sock_diag::SockDiag;
use crate::socket_sweep::{Places, Sweep, Swept};
use crate::stale_peers::{Handled, LiveEndpoints, Peer, RUNS, is_avoided, is_stale};
use crate::{batch, conntrack};

/// Result of [`crate::Dataplane::abort_stale_sockets`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SocketCleanup {
    /// Number of aborted sockets.
    pub aborted: usize,
    /// Number of UDP sockets that were connected to their Service again.
    pub reconnected: usize,
    /// Number of connections with per-packet DNAT whose next packet gets a reset.
    pub forgotten: usize,
    /// Whether the kernel supports aborting sockets (`CONFIG_INET_DIAG_DESTROY`, `tcp_diag` and `udp_diag`). Without
    /// it, UDP of pods is translated by packet; other sockets only notice a removed endpoint by a timeout, if at all.
    pub supported: bool,
    /// When to call it again: soon after a removal, since a socket may just have been connecting to the endpoint, and
    /// periodically while TCP connections to removed endpoints are alive.
    pub retry_after: Option<Duration>,
}

/// Delay between the runs after a removal.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Interval of checks for TCP connections whose peers may become unresponsive.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// The reasons for a run, and the state between runs. Only a run waits for another one, which can take a second.
#[derive(Debug, Default)]
pub(crate) struct StaleSockets {
    has_removal: AtomicBool,
    has_other_exclusions: AtomicBool,
    supported: OnceLock<bool>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    stale: Handled,
    avoided: Handled,
    lost: LostEndpoints,
    /// Remaining runs that read the recorded peers.
    due: u8,
    /// Whether the last run kept TCP connections whose peers responded.
    kept_some: bool,
    has_exclusions: bool,
}

impl StaleSockets {
    /// Schedules runs.
    pub(crate) fn endpoint_removed(&self) {
        self.has_removal.store(true, Ordering::SeqCst);
    }

    /// Makes the next run read the exclusions.
    pub(crate) fn exclusions_changed(&self) {
        self.has_other_exclusions.store(true, Ordering::SeqCst);
    }

    /// Whether a range is excluded, or that has changed since the last run.
    pub(crate) fn may_have_exclusions(&self) -> bool {
        self.has_other_exclusions.load(Ordering::SeqCst) || self.state.lock().has_exclusions
    }

    /// Whether the kernel supports aborting sockets; `None` before the first run.
    pub(crate) fn supported(&self) -> Option<bool> {
        self.supported.get().copied()
    }

    fn check_support(&self) -> Result<bool> {
        if let Some(known) = self.supported() {
            return Ok(known);
        }
        let result =
            SockDiag::open().and_then(|diag| Ok(diag.can_abort(proto::TCP)? && diag.can_abort(proto::UDP)?));
        let supported = result.map_err(syscall("SOCK_DESTROY", "a nonexistent socket"))?;
        Ok(*self.supported.get_or_init(|| supported))
    }

    /// Does what is due. `services` returns the last view with its endpoints; it is called after the reasons for the run were taken, so
    /// that the view is not older than they are.
    pub(crate) fn run(
        &self,
        places: Places<'_>,
        services: impl FnOnce() -> Option<(Arc<ServiceView>, Arc<LiveEndpoints>)>,
    ) -> Result<SocketCleanup> {
        let (supported, state) = (self.check_support()?, &mut *self.state.lock());
        if self.has_removal.swap(false, Ordering::SeqCst) {
            state.due = RUNS;
        }
        let Some((view, endpoints)) = services() else {
            return Ok(SocketCleanup { supported, ..SocketCleanup::default() });
        };
        let changed = state.lost.follow(&view, conntrack::monotonic()?);
        if self.has_other_exclusions.swap(false, Ordering::SeqCst) {
            state.read_exclusions(places.pins).inspect_err(|_| self.exclusions_changed())?;
        }
        // A socket that had to keep an excluded backend may have another one now.
        if state.has_exclusions && changed.iter().flat_map(|s| &s.ports).any(|p| p.protocol == Protocol::Udp)
        {
            state.due = RUNS;
        }
        state.run(places, &endpoints, supported)
    }
}

impl State {
    fn read_exclusions(&mut self, pins: &Pins) -> Result<()> {
        let now = Remotes::now()?.as_nanos() as u64;
        self.has_exclusions = Remotes::open(pins)?.all()?.iter().any(|(_, remote)| remote.is_excluded(now));
        self.avoided = Handled::default();
        if self.has_exclusions {
            self.due = RUNS;
            self.lost.check_all();
        }
        Ok(())
    }

    /// The excluded ones of these addresses.
    fn excluded(&self, pins: &Pins, addresses: impl Iterator<Item = Addr>) -> Result<HashSet<Addr>> {
        let mut excluded = HashSet::new();
        let mut addresses = addresses.peekable();
        if self.has_exclusions && addresses.peek().is_some() {
            let remotes = Remotes::open(pins)?;
            for addr in addresses.collect::<HashSet<Addr>>() {
                excluded.extend(remotes.excludes(addr.into())?.then_some(addr));
            }
        }
        Ok(excluded)
    }

    fn run(
        &mut self,
        places: Places<'_>,
        endpoints: &LiveEndpoints,
        supported: bool,
    ) -> Result<SocketCleanup> {
        let excluded = self.excluded(places.pins, self.lost.addresses())?;
        let mut sweep = Sweep { lost: self.lost.lost(&excluded), ..Sweep::default() };
        if supported && (self.due > 0 || self.kept_some) {
            self.find_peers(places.pins, endpoints, &mut sweep)?;
        }
        let mut removed = BTreeMap::new();
        sweep.translated = conntrack::remove_to(places.pins, &sweep.lost, &mut removed)?;
        if !removed.is_empty() {
            Accounts::open(places.pins)?.count_removed(Shared::Connections, &removed)?;
        }
        let swept = if supported { sweep.run(places)? } else { Swept::default() };
        self.stale.repeat(&swept.kept);
        self.kept_some = !swept.kept.is_empty();
        self.due = if supported { self.due.saturating_sub(1) } else { 0 };
        let is_due = self.lost.ended() || self.due > 0;
        Ok(SocketCleanup {
            aborted: swept.aborted,
            reconnected: swept.reconnected,
            forgotten: sweep.translated.len(),
            supported,
            retry_after: if is_due { Some(RETRY_DELAY) } else { self.kept_some.then_some(POLL_INTERVAL) },
        })
    }

    /// Finds the stale and the avoided peers among those that the socket hooks recorded.
    fn find_peers(&mut self, pins: &Pins, endpoints: &LiveEndpoints, sweep: &mut Sweep) -> Result<()> {
        let (mut stale, mut udp) = (HashMap::new(), HashMap::new());
        batch::for_each::<SocketKey, SocketPeer>(pins, "SOCKETS", |key, found| {
            let (peer, frontend) = (Peer::of(key.cookie, found), &found.frontend);
            if frontend.flags & SUPERSEDED != 0 {
                // The socket reaches this backend by another address now.
            } else if is_stale(&peer, frontend, endpoints) {
                stale.insert(peer.as_listed(frontend), *frontend);
            } else if peer.protocol == proto::UDP && self.has_exclusions {
                udp.insert(peer, *frontend);
            }
        })?;
        let services: HashSet<u32> = udp.values().map(|frontend| frontend.service).collect();
        let substitutes =
            services.iter().filter_map(|id| endpoints.get(id)).flat_map(|live| &live.substitutes);
        let excluded = self.excluded(pins, udp.keys().map(|peer| peer.addr).chain(substitutes.copied()))?;
        udp.retain(|peer, frontend| is_avoided(peer, frontend, endpoints, &excluded));
        (sweep.stale, sweep.avoided) = (self.stale.due(stale), self.avoided.due(udp));
        Ok(())
    }
}
