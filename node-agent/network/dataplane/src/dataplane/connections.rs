//! Connections: the conntrack table, and sockets connected to endpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use skep_abi::Owner;

use super::Dataplane;
use crate::cleaner::ConntrackCleanup;
use crate::error::Result;
use crate::model::Network;
use crate::remotes::Remotes;
use crate::shares::{Excess, Names};
use crate::socket_sweep::Places;
use crate::stale_sockets::SocketCleanup;
use crate::{replaced_maps, substitutes};

/// How long after its start an agent has added the network namespaces of all pods.
pub(super) const NAMESPACES_KNOWN: Duration = Duration::from_secs(60);

impl Dataplane {
    /// Removes expired entries from the tables that traffic fills, a bounded number per call, and makes room in those that are nearly
    /// full. Works on the tables that are due, or on all if it is called earlier. Returns when to call it again. Without this the
    /// tables fill up, and new connections are refused.
    ///
    /// # Errors
    /// When a table cannot be read or written.
    pub fn remove_expired_connections(&self) -> Result<ConntrackCleanup> {
        if self.converted_due.lock().take_if(|due| *due <= Instant::now()).is_some()
            && let Err(error) = self.remove_closed_sockets()
        {
            tracing::warn!(%error, "cannot remove the closed sockets of an earlier version");
        }
        self.cleaners
            .lock()
            .run(&self.pins, &Names { pins: &self.pins, services: &|it| self.service_names(it) })
    }

    /// Removes what an earlier version has stored about sockets that are closed. [`Dataplane::remove_expired_connections`] calls it once,
    /// when the network namespaces of all pods are known.
    ///
    /// # Errors
    /// When sockets cannot be listed, or a map cannot be changed.
    pub fn remove_closed_sockets(&self) -> Result<()> {
        let pods = self.inner.lock().namespaces.clone();
        replaced_maps::remove_closed(Places {
            pins: &self.pins,
            cgroup: &self.config.cgroup_root,
            pods: &pods,
        })
    }

    /// Delay before the next call; `None` if a table has become nearly full, so that
    /// [`Dataplane::remove_expired_connections`] should not wait.
    ///
    /// # Errors
    /// When a map cannot be read.
    pub fn look_at_connections(&self) -> Result<Option<Duration>> {
        self.cleaners.lock().look(&self.pins)
    }

    /// The owners that have reached their share of a table, or of the ports for SNAT.
    ///
    /// # Errors
    /// When a map cannot be read.
    pub fn excesses(&self) -> Result<Vec<Excess>> {
        self.cleaners
            .lock()
            .excesses(&self.pins, &Names { pins: &self.pins, services: &|it| self.service_names(it) })
    }

    fn service_names(&self, owners: &BTreeSet<Owner>) -> BTreeMap<Owner, String> {
        let services = &mut self.inner.lock().services;
        let ids = services.tables().services.values().map(|service| service.id);
        let ids: BTreeSet<u32> = ids.filter(|id| owners.contains(&Owner::service(*id))).collect();
        ids.into_iter().filter_map(|id| Some((Owner::service(id), services.name(id)?))).collect()
    }

    /// Lists the remaining backends of Services with many excluded ones.
    fn sync_substitutes(&self) -> Result<()> {
        let now = Remotes::now()?.as_nanos() as u64;
        let all = Remotes::open(&self.pins)?.all()?;
        let excluded: Vec<Network> =
            all.iter().filter(|(_, it)| it.is_excluded(now)).map(|it| it.0).collect();
        let lists = substitutes::plan(self.inner.lock().services.tables(), &excluded);
        substitutes::write(&self.pins, &lists)
    }

    /// Ends or moves the connections whose endpoint is gone; owners of aborted sockets get `ECONNABORTED`.
    ///
    /// - UDP sockets of a removed endpoint are connected to their Service again, or aborted if that is impossible. Those of an excluded
    ///   endpoint are connected again if the Service has another one.
    /// - TCP sockets of a removed endpoint are aborted when it stops responding. If an endpoint does not serve and its address is excluded,
    ///   all TCP connections to it are ended at once.
    /// - Large Services get a list of backends that are not excluded.
    ///
    /// Call it from a blocking thread after each [`Dataplane::sync_services`] and [`Dataplane::exclusions_changed`], and again when its
    /// result says so.
    ///
    /// # Errors
    /// When sockets cannot be listed or aborted; the next call retries.
    pub fn abort_stale_sockets(&self) -> Result<SocketCleanup> {
        if self.stale_sockets.may_have_exclusions() {
            self.sync_substitutes()?;
        }
        let pods = self.inner.lock().namespaces.clone();
        let places = Places { pins: &self.pins, cgroup: &self.config.cgroup_root, pods: &pods };
        self.stale_sockets.run(places, || self.inner.lock().services.endpoints())
    }

    /// Makes the next [`Dataplane::abort_stale_sockets`] look at the exclusions. Call it whenever a range is excluded or taken
    /// back, and at the start. It does not block.
    pub fn exclusions_changed(&self) {
        self.stale_sockets.exclusions_changed();
    }

    /// Whether the kernel supports aborting sockets; `None` before [`Dataplane::abort_stale_sockets`] has checked it.
    #[must_use]
    pub fn can_abort_sockets(&self) -> Option<bool> {
        self.stale_sockets.supported()
    }
}
