//! Reads the records of the eBPF programs in batches, and adds what is not in them. The programs write all of them while somebody
//! listens, and otherwise those within their quotas.

use super::Refusal;
use super::events::{self, Clocks};
use super::flows::FlowKind;
use super::source::{ConnectionSource, EventReader};
use super::{Shared, read_clocks, service_name};
use anyhow::Context;
use parking_lot::Mutex;
use skep_abi::{DropReason, Event};
use skep_agent_common::tasks;
use skep_dataplane::PodAttachment;
use skep_reports::{FlowEvent, ServiceName};
use std::collections::HashMap;
use std::convert::Infallible;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::unix::AsyncFd;
use tokio::time::{sleep, timeout};

/// Minimum interval between batches while somebody listens: the buffer then has room for 500,000 records a second.
const LIVE_PAUSE: Duration = Duration::from_millis(20);
/// The same at other times.
const PAUSE: Duration = Duration::from_millis(250);
/// Time after a record at which the number of omitted ones is read again: more than a period of the programs' quotas.
const SETTLED: Duration = Duration::from_millis(1200);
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
struct RecordConverter {
    shared: Arc<Shared>,
    /// By number, for one batch.
    services: HashMap<u32, ServiceName>,
    /// The interfaces of this node's pods by their index, and when they were listed.
    interfaces: (HashMap<u32, PodAttachment>, Option<Instant>),
}

impl RecordConverter {
    /// Sends the waiting records to the listeners, and keeps them. Returns whether there was any. Blocks.
    fn publish(&mut self, records: &mut dyn EventReader) -> anyhow::Result<bool> {
        let (shared, clocks) = (self.shared.clone(), read_clocks()?);
        let Shared { flows, past, dropped, .. } = &*shared;
        let is_live = flows.has_listeners();
        let (mut has_read, mut omitted_failures) = (false, 0);
        self.services.clear();
        records.read(&mut |record| {
            has_read = true;
            let kind = events::kind(&record);
            let is_failure = kind != FlowKind::Connection;
            // Otherwise the programs have limited the records.
            if is_live && !flows.admits(kind) {
                omitted_failures += u64::from(is_failure);
            } else if let Some(event) = self.event(&record, &clocks) {
                past.add(&event);
                if event.is_reported() && record.ifindex < skep_abi::policy::node::HOST {
                    shared.seen.lock().reported(&event, clocks.now.as_second());
                }
                if is_live {
                    flows.send(event);
                }
            }
        })?;
        let omitted = records.take_omitted()?;
        past.omit(omitted + omitted_failures, clocks.now);
        for packet in records.take_packets() {
            has_read = true;
            dropped.send(clocks.time_of(packet.at), packet);
        }
        if is_live {
            flows.omit(omitted);
            flows.report_omitted();
        }
        Ok(has_read)
    }

    fn event(&mut self, record: &Event, clocks: &Clocks) -> Option<FlowEvent> {
        let mut event = events::flow_event(record, clocks, &self.shared.names.lock())?;
        self.shared.domains.lock().complete(&event.client, &mut event.server);
        if let Some(service) = self.service(record.edge.service) {
            event.service = Some(service);
        }
        if record.reason == DropReason::Policy as u8
            && let Some(interface) = self.subject(record.ifindex)
        {
            let direction = events::direction(record, &interface.addresses);
            Refusal { policies: event.policies, rule: event.rule } = (self.shared.policies)(
                &interface,
                direction,
                events::connection(record, direction),
                event.is_reported(),
            );
            direction.name().clone_into(&mut event.direction);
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
        self.services.insert(id, name.clone());
        Some(name)
    }

    /// The interface whose policies have decided; for those of the node, one without a pod.
    fn subject(&mut self, ifindex: u32) -> Option<PodAttachment> {
        if ifindex < skep_abi::policy::node::HOST {
            return self.interface(ifindex).cloned();
        }
        let (uid, namespace, name) = Default::default();
        Some(PodAttachment { ifindex, addresses: Vec::new(), uid, namespace, name })
    }

    /// None if its pod has just gone.
    fn interface(&mut self, ifindex: u32) -> Option<&PodAttachment> {
        let (known, listed) = &mut self.interfaces;
        if !known.contains_key(&ifindex) && listed.is_none_or(|at| at.elapsed() >= LIST_INTERVAL) {
            *listed = Some(Instant::now());
            let attached = self.shared.source.list_attached().unwrap_or_default().into_iter();
            *known = attached.map(|one| (one.pod.ifindex, one.pod)).collect();
        }
        known.get(&ifindex)
    }
}

/// The reader of the records.
struct Records {
    readable: AsyncFd<OwnedFd>,
    /// Shared with the thread of a batch, which goes on if nobody waits for it.
    batch: Arc<Mutex<(Box<dyn EventReader>, RecordConverter)>>,
}

impl Records {
    fn open(shared: Arc<Shared>) -> anyhow::Result<Self> {
        let reader = shared.source.events()?;
        let fd = reader.as_fd().try_clone_to_owned()?;
        let readable = tasks::readable(fd)?;
        let converter =
            RecordConverter { shared, services: HashMap::new(), interfaces: (HashMap::new(), None) };
        Ok(Records { readable, batch: Arc::new(Mutex::new((reader, converter))) })
    }

    /// Publishes batches with this pause after each. Without records, it does not wake up.
    async fn follow(&self, pause: Duration) -> anyhow::Result<Infallible> {
        loop {
            let batch = self.batch.clone();
            let publish = move || {
                let (reader, converter) = &mut *batch.lock();
                let has_read = converter.publish(&mut **reader);
                // Listeners are also told of omitted DNS queries.
                has_read.map(|has_read| has_read || converter.shared.flows.has_listeners())
            };
            let is_active = tokio::task::spawn_blocking(publish).await??;
            sleep(pause).await;
            let limit = if is_active { SETTLED } else { Duration::MAX };
            if let Ok(ready) = timeout(limit, self.readable.readable()).await {
                ready?.clear_ready();
            }
        }
    }
}

impl Shared {
    /// Publishes records, and DNS queries while somebody listens.
    pub(super) async fn publish_events(self: &Arc<Self>) -> anyhow::Result<Infallible> {
        let records = Records::open(self.clone()).context("cannot open the records of connections")?;
        loop {
            tokio::select! {
                failed = records.follow(PAUSE) => return failed,
                () = self.flows.wanted() => {}
            }
            let _watch = Watch::begin(&*self.source)?;
            tokio::select! {
                failed = records.follow(LIVE_PAUSE) => return failed,
                () = self.dns.follow(|event| self.publish_query(event)) => {}
                () = self.flows.unwanted() => {}
            }
        }
    }
}
