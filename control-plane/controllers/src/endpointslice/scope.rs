//! The EndpointSlices that one round reads and writes: all of a Service, or only those that the changed pods or nodes need.

use super::plan::{MAX, Plan, Slice};
use crate::changes::Names;
use crate::reconcile::ignore_missing;
use crate::runtime::{Key, ObservedWrites};
use futures::future::join_all;
use skep_client::{Client, DeleteOptions, Indexer, Informer, WriteOptions};
use skep_object::well_known::{SERVICE_NAME, SLICE_MANAGED_BY};
use skep_object::{Object, Status};
use skep_views::collections::ENDPOINT_SLICES;
use skep_views::service::Port;
use skep_views::{EndpointSlice, Text};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

/// The revisions of a Service's slices, by name.
pub(crate) type Revisions = BTreeMap<Box<str>, u64>;

/// The address family and the ports of a slice, which all its endpoints share.
type Group = (Text, Box<[Port]>);

/// What a slice is chosen by.
struct Members {
    group: Group,
    /// The name of each endpoint's pod or node.
    names: Box<[Box<str>]>,
}

impl Members {
    fn of(slice: &Object) -> Arc<Self> {
        slice.derived(|slice| {
            let EndpointSlice { address_type, ports, endpoints } = slice.read().unwrap_or_default();
            let names = endpoints.into_iter().map(|endpoint| endpoint.target.name.into()).collect();
            Members { group: (address_type, ports), names }
        })
    }

    fn room(&self) -> usize {
        MAX.saturating_sub(self.names.len())
    }
}

/// Finds slices by the name of their Service and that of a pod or node.
const BY_MEMBER: Indexer = Indexer {
    name: "member",
    terms: |slice, add| {
        if let Some(service) = slice.meta().labels.get(SERVICE_NAME) {
            Members::of(slice).names.iter().for_each(|name| add((service, name)));
        }
    },
};

/// The slices of one round.
pub(crate) struct Scope {
    /// The pods or nodes whose endpoints may differ from those in the slices; `None` for all.
    pub(crate) changed: Option<Names>,
    /// In the order in which new endpoints should fill them.
    pub(crate) slices: Vec<Slice>,
    /// The address families of the Service's other slices.
    pub(super) elsewhere: BTreeSet<String>,
    revisions: Revisions,
}

impl Scope {
    /// Chooses among the slices that a controller manages for a Service. `since` has the result of [`Scope::apply`] in the last round
    /// and the changes since then. Without it, or if somebody else has changed a slice, all are chosen.
    pub(crate) fn new(
        informer: &Informer,
        key: &Key,
        manager: &str,
        since: Option<(Revisions, Names)>,
    ) -> Self {
        let mut own = informer.labelled(&key.namespace, SERVICE_NAME, &key.name);
        own.retain(|slice| is_managed_by(slice, manager) && !slice.meta().deleting());
        let revisions: Revisions =
            own.iter().map(|slice| (slice.meta().name.clone(), slice.revision())).collect();
        let changed = since.filter(|(last, _)| *last == revisions).map(|(_, changed)| changed);
        let (chosen, others) = match &changed {
            Some(changed) => choose(informer, key, own, changed),
            None => (own, Vec::new()),
        };
        let parse = |slice: &Arc<Object>| Slice { name: slice.meta().name.to_string(), tree: slice.value() };
        Scope {
            changed,
            slices: chosen.iter().map(parse).collect(),
            elsewhere: others.iter().map(|slice| Members::of(slice).group.0.to_string()).collect(),
            revisions,
        }
    }

    /// Writes the changes of a plan; returns the revisions of all slices after that.
    pub(crate) async fn apply(
        self,
        client: &dyn Client,
        key: &Key,
        plan: Plan,
        writes: &ObservedWrites,
    ) -> Result<Revisions, Status> {
        let mut revisions = self.revisions;
        let slices = ENDPOINT_SLICES.within(&*key.namespace);
        let (slices, options) = (&slices, &WriteOptions::default());
        let mut record = |written: Result<Arc<Object>, Status>| {
            written.map(|slice| {
                writes.record(key, slice.revision());
                revisions.insert(slice.meta().name.clone(), slice.revision());
            })
        };
        // New endpoints are written before old ones are removed, so that none is missing in between.
        for tree in plan.create {
            record(client.create(slices, tree, options).await)?;
        }
        let updates = plan
            .update
            .into_iter()
            .map(|(name, tree)| async move { client.update(&slices.object(name), tree, options).await });
        let updated: Vec<Result<(), Status>> = join_all(updates).await.into_iter().map(record).collect();
        updated.into_iter().collect::<Result<(), Status>>()?;
        for name in plan.delete {
            revisions.remove(&*name);
            ignore_missing(client.delete(&slices.object(name), &DeleteOptions::default()).await)?;
        }
        Ok(revisions)
    }
}

pub(super) fn is_managed_by(slice: &Object, manager: &str) -> bool {
    slice.meta().labels.get(SLICE_MANAGED_BY).is_some_and(|label| **label == *manager)
}

/// Splits slices into those that a round needs and the others. It needs those with a changed member, placeholders, and for each group
/// enough further ones to have room for all changed members. The first are filled first, since they are written anyway.
fn choose(
    informer: &Informer,
    key: &Key,
    own: Vec<Arc<Object>>,
    changed: &Names,
) -> (Vec<Arc<Object>>, Vec<Arc<Object>>) {
    let with_member = |name: &str| informer.indexed(&key.namespace, &BY_MEMBER, (&key.name, name));
    let touched: HashSet<Box<str>> =
        changed.iter().flat_map(|name| with_member(name)).map(|slice| slice.meta().name.clone()).collect();
    let is_needed =
        |slice: &Arc<Object>| touched.contains(&slice.meta().name) || Members::of(slice).names.is_empty();
    let (mut chosen, mut others): (Vec<_>, Vec<_>) = own.into_iter().partition(is_needed);
    let mut room: HashMap<Group, usize> = HashMap::new();
    for members in chosen.iter().map(|slice| Members::of(slice)) {
        *room.entry(members.group.clone()).or_default() += members.room();
    }
    chosen.extend(others.extract_if(.., |slice| {
        let members = Members::of(slice);
        let adds_room = members.room() > 0 && room.get(&members.group).copied().unwrap_or(0) < changed.len();
        if adds_room {
            *room.entry(members.group.clone()).or_default() += members.room();
        }
        adds_room
    }));
    (chosen, others)
}
