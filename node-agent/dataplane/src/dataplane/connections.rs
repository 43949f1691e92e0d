//! Connections: the conntrack table, and sockets connected to endpoints.

use super::Dataplane;
use crate::conntrack;
use crate::conntrack_cleaner::ConntrackCleanup;
use crate::error::Result;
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

    /// Aborts sockets that are connected through a Service to an endpoint that was removed; their owners get
    /// `ECONNABORTED`. Call it after [`Dataplane::sync_services`], and again when its result says so. It does nothing
    /// if no endpoint was removed.
    ///
    /// # Errors
    /// When sockets cannot be listed or aborted; the next call retries.
    pub fn abort_stale_sockets(&self) -> Result<SocketCleanup> {
        let Some(endpoints) = self.inner.lock().services.endpoints() else {
            return Ok(SocketCleanup::default());
        };
        self.stale_sockets.lock().run(&self.pins, &self.config.cgroup_root, &endpoints)
    }

    /// Whether the kernel supports aborting sockets; `None` before [`Dataplane::abort_stale_sockets`] has checked it.
    #[must_use]
    pub fn can_abort_sockets(&self) -> Option<bool> {
        self.stale_sockets.lock().supported()
    }
}
