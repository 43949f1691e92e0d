//! Connections: the conntrack table, and sockets connected to endpoints.

use super::Dataplane;
use crate::conntrack;
use crate::conntrack_cleaner::ConntrackCleanup;
use crate::error::Result;
use crate::socket_sweep::Places;
use crate::stale_sockets::SocketCleanup;
use std::time::Duration;

impl Dataplane {
    /// Removes expired connections from the conntrack table, with the entries of both directions, a bounded number per
    /// call; from a nearly full table also those that are being opened or closed. Returns when to call it again. Without
    /// this the table fills up, and new connections are refused.
    ///
    /// # Errors
    /// When the table cannot be read or written.
    pub fn remove_expired_connections(&self) -> Result<ConntrackCleanup> {
        conntrack::remove_expired(&self.pins, &mut self.conntrack.lock())
    }

    /// Delay before the next call; `None` if the conntrack table is nearly full, so that
    /// [`Dataplane::remove_expired_connections`] should not wait. Reads a small part of the table.
    ///
    /// # Errors
    /// When the table cannot be read.
    pub fn look_at_connections(&self) -> Result<Option<Duration>> {
        conntrack::look(&self.pins)
    }

    /// Ends or moves the connections whose endpoint is gone; owners of aborted sockets get `ECONNABORTED`.
    ///
    /// - UDP sockets of a removed endpoint are connected to their Service again, or aborted if that is impossible. Those of an excluded
    ///   endpoint are connected again if the Service has another one.
    /// - TCP sockets of a removed endpoint are aborted when it stops responding. If an endpoint does not serve and its address is excluded,
    ///   all TCP connections to it are ended at once.
    ///
    /// Call it from a blocking thread after each [`Dataplane::sync_services`] and [`Dataplane::exclusions_changed`], and again when its
    /// result says so.
    ///
    /// # Errors
    /// When sockets cannot be listed or aborted; the next call retries.
    pub fn abort_stale_sockets(&self) -> Result<SocketCleanup> {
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
