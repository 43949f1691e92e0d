//! Reads the records of the eBPF programs while somebody listens, on a blocking thread, and adds what is not in them.

use super::events::{self, Clocks};
use super::source::ConnectionSource;
use super::{Shared, read_clocks, service_name};
use anyhow::{Context, bail};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, poll};
use skep_abi::{DropReason, Event};
use skep_observe::{FlowEvent, ServiceName};
use std::collections::HashMap;
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

/// Maximum time until the end of the last stream is noticed, in milliseconds.
const WAIT_MILLIS: u16 = 500;
/// Number of records after which that is checked although there are more.
const BATCH: usize = 4096;
/// Maximum number of remembered names of Services.
const MAX_SERVICES: usize = 1024;
/// Minimum interval between lists of the pods' interfaces.
const LIST_INTERVAL: Duration = Duration::from_secs(1);

/// Lets the programs write records while it exists.
struct Watch<'a>(&'a dyn ConnectionSource);

impl<'a> Watch<'a> {
    fn begin(source: &'a dyn ConnectionSource) -> anyhow::Result<Self> {
        let watch = Watch(source);
        source.watch_events(true).context("cannot enable connection records")?;
        Ok(watch)
    }
}

impl Drop for Watch<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.0.watch_events(false) {
            tracing::warn!(%error, "cannot disable connection records; a restart of the agent tries again");
        }
    }
}

/// Converts records to events, with what only the dataplane knows.
struct RecordConverter<'a> {
    shared: &'a Shared,
    /// By number.
    services: HashMap<u32, ServiceName>,
    /// Addresses of the pods of this node by interface, and when they were listed.
    interfaces: (HashMap<u32, Vec<IpAddr>>, Option<Instant>),
}

impl RecordConverter<'_> {
    fn event(&mut self, record: &Event, clocks: &Clocks) -> Option<FlowEvent> {
        let mut event = events::flow_event(record, clocks, &self.shared.names.lock())?;
        if let Some(service) = self.service(record.edge.service) {
            event.service = Some(service);
        }
        if record.reason == DropReason::Policy as u8 {
            let direction = events::direction(record, self.addresses(record.ifindex));
            event.policies = (self.shared.policies)(record.ifindex, direction);
        }
        Some(event)
    }

    fn service(&mut self, id: u32) -> Option<ServiceName> {
        if id == 0 {
            return None;
        }
        if let Some(known) = self.services.get(&id) {
            return Some(known.clone());
        }
        let name = service_name(&*self.shared.source, id)?;
        if self.services.len() >= MAX_SERVICES {
            self.services.clear();
        }
        self.services.insert(id, name.clone());
        Some(name)
    }

    /// Addresses of the pod with this interface; none if it has just gone.
    fn addresses(&mut self, ifindex: u32) -> &[IpAddr] {
        let (known, listed) = &mut self.interfaces;
        if !known.contains_key(&ifindex) && listed.is_none_or(|at| at.elapsed() >= LIST_INTERVAL) {
            *listed = Some(Instant::now());
            let attached = self.shared.source.list_attached().unwrap_or_default().into_iter();
            *known = attached.map(|one| (one.pod.ifindex, one.pod.addresses)).collect();
        }
        known.get(&ifindex).map_or(&[], Vec::as_slice)
    }
}

impl Shared {
    /// Publishes records until nobody listens any more. Blocks.
    pub(super) fn publish_records(&self) -> anyhow::Result<()> {
        let mut records = self.source.events().context("cannot open the records of connections")?;
        let _watch = Watch::begin(&*self.source)?;
        let mut converter =
            RecordConverter { shared: self, services: HashMap::new(), interfaces: (HashMap::new(), None) };
        while self.flows.has_listeners() {
            match poll(&mut [PollFd::new(records.as_fd(), PollFlags::POLLIN)], WAIT_MILLIS) {
                Ok(_) | Err(Errno::EINTR) => {}
                Err(error) => bail!("cannot wait for records of connections: {error}"),
            }
            let clocks = read_clocks()?;
            for record in std::iter::from_fn(|| records.next_event()).take(BATCH) {
                if self.flows.admits(events::kind(&record))
                    && let Some(event) = converter.event(&record, &clocks)
                {
                    self.flows.send(event);
                }
            }
            self.flows.omit(records.take_omitted()?);
            self.flows.report_omitted();
        }
        Ok(())
    }
}
