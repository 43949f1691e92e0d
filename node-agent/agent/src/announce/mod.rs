//! The addresses of load balancers, of EgressPolicies and of the API servers on this node: which of them it wants, for the election of their holders
//! ([`skep_announce`]) and for BGP.

mod holders;
mod plan;

pub(crate) use plan::{ForEgress, Served};

use crate::dataplane::DataplaneHandle;
use crate::status::AgentStatus;
use crate::uplink::Uplinks;
use crate::{optional, tasks};
use holders::{Holders, Purpose};
use skep_announce::{Announcer, Interest, Wish};
use skep_client::{Client, Collection, Informer, ListOptions, Recorder};
use skep_dataplane::ServiceView;
use skep_object::Object;
use skep_pools::{BgpPeer, EgressPolicy, Pool};
use skep_reports::AddressReport;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// How long a node goes on serving an address that it gives up, at most, for a successor and routers to notice.
const HANDOVER: Duration = Duration::from_millis(300);

/// An address of the API servers, on a machine with a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ApiAddress {
    pub(crate) address: IpAddr,
    /// Whether that server can answer requests.
    pub(crate) is_ready: bool,
}

/// The node's view of the cluster.
pub(crate) struct Cluster {
    pub(crate) client: Arc<dyn Client>,
    pub(crate) services: Informer,
    pub(crate) nodes: Informer,
    /// The complete object of this node.
    pub(crate) node: Informer,
    /// Its name.
    pub(crate) name: String,
    /// Whether it has Skep's pod network, and so egress addresses.
    pub(crate) has_pods: bool,
}

/// A BGP peer with which this node has a session, and how long it keeps the node's routes without an agent.
pub(crate) type Router = (Arc<BgpPeer>, Duration);

/// What the addresses follow, besides the API's objects. Nothing is removed before all of it is known.
#[derive(Clone, Default)]
struct Inputs {
    /// The Services that the maps have: a node attracts no traffic that it cannot serve yet.
    services: Option<ServiceView>,
    api: Option<Vec<ApiAddress>>,
    is_shutting_down: bool,
    /// The egress addresses that this node holds, with their terms.
    held: BTreeMap<IpAddr, u32>,
}

/// The addresses of this node; clones refer to the same ones.
#[derive(Clone)]
pub(crate) struct Addresses {
    inputs: watch::Sender<Inputs>,
    served: watch::Sender<Option<Arc<Vec<Served>>>>,
    api: watch::Sender<Vec<ApiAddress>>,
    egress: watch::Sender<Option<Vec<ForEgress>>>,
    routers: watch::Sender<Vec<Router>>,
    holders: Holders,
}

impl Addresses {
    /// Continues with the addresses of an earlier agent, which needs no API server, and follows the cluster from then on.
    pub(crate) fn start(
        cluster: Cluster,
        dataplane: &DataplaneHandle,
        uplinks: watch::Receiver<Uplinks>,
        status: AgentStatus,
    ) -> std::io::Result<Self> {
        let events = Recorder::start(cluster.client.clone(), "skep-agent", &cluster.name);
        let holders = Holders::new(&cluster.name, cluster.services.clone(), events, status);
        let announcer = Announcer::spawn(dataplane.0.clone(), Box::new(holders.clone()))?;
        let (inputs, served, api, egress, routers) = Default::default();
        let addresses = Self { inputs, served, api, egress, routers, holders };
        // Routers must not lose the routes of a holder when its agent restarts.
        let held = if cluster.has_pods {
            dataplane.0.egress_addresses().and_then(|map| map.held())
        } else {
            Ok(BTreeMap::new())
        };
        addresses.set_held(held.map_err(std::io::Error::other)?);
        let follow = |resource| {
            let collection = Collection::of(skep_pools::GROUP, skep_pools::VERSION, resource);
            optional::follow(cluster.client.clone(), collection, ListOptions::default())
        };
        let policies = if cluster.has_pods {
            follow(skep_pools::EGRESS_POLICIES)
        } else {
            watch::channel(Some(Arc::default())).1
        };
        tasks::spawn(addresses.clone().follow(
            announcer,
            [follow(skep_pools::POOLS), policies],
            uplinks,
            cluster,
        ));
        Ok(addresses)
    }

    /// The addresses of EgressPolicies; `None` until these and the pools are known.
    pub(crate) fn egress(&self) -> watch::Receiver<Option<Vec<ForEgress>>> {
        self.egress.subscribe()
    }

    /// Sets the egress addresses that this node holds, with their terms.
    pub(crate) fn set_held(&self, held: BTreeMap<IpAddr, u32>) {
        self.inputs.send_if_modified(|inputs| std::mem::replace(&mut inputs.held, held) != inputs.held);
    }

    /// Sets the BGP peers with which there is a session.
    pub(crate) fn set_routers(&self, routers: Vec<Router>) {
        self.routers.send_replace(routers);
    }

    /// How long all routers that get the addresses of a pool keep them without an agent; none without a session.
    pub(crate) fn routed_for(&self, pool: &Pool) -> Option<Duration> {
        self.routers.borrow().iter().filter(|(peer, _)| peer.gets(pool)).map(|(_, kept_for)| *kept_for).min()
    }

    /// The addresses of pools that this node serves; `None` until Services, EgressPolicies and pools are known.
    pub(crate) fn served(&self) -> watch::Receiver<Option<Arc<Vec<Served>>>> {
        self.served.subscribe()
    }

    /// The addresses of the API servers.
    pub(crate) fn api(&self) -> watch::Receiver<Vec<ApiAddress>> {
        self.api.subscribe()
    }

    /// Sets the addresses of the API servers; there are none on other machines. Call it at the start.
    pub(crate) fn set_api(&self, addresses: Vec<ApiAddress>) {
        self.inputs.send_modify(|inputs| inputs.api = Some(addresses));
    }

    /// Call it before Services are written to the maps. Hands over the addresses whose last local endpoint they remove, which until then
    /// still gets connections, and no SIGTERM.
    pub(crate) async fn prepare_for(&self, view: &ServiceView) {
        let held = self.holders.held();
        let lost = if held.is_empty() { Vec::new() } else { plan::without_endpoint(view, &held) };
        if lost.is_empty() {
            return;
        }
        self.set_services(view.clone());
        let _ = tokio::time::timeout(HANDOVER, self.holders.released(&lost)).await;
    }

    /// Sets the Services, after they have been written to the maps.
    pub(crate) fn set_services(&self, view: ServiceView) {
        self.inputs.send_modify(|inputs| inputs.services = Some(view));
    }

    /// Lets other nodes take the addresses while a shutdown of the machine waits for its pods.
    pub(crate) fn follow_shutdowns(&self, mut is_shutting_down: watch::Receiver<bool>) {
        let addresses = self.clone();
        tasks::spawn(async move {
            while is_shutting_down.changed().await.is_ok() {
                addresses.set_shutting_down(*is_shutting_down.borrow());
            }
        });
    }

    fn set_shutting_down(&self, is_shutting_down: bool) {
        self.inputs.send_modify(|inputs| inputs.is_shutting_down = is_shutting_down);
    }

    /// Hands the addresses over if the agent exits because the machine shuts down. After other exits, the programs go on serving them.
    pub(crate) async fn before_exit(&self) {
        if !self.report().is_empty() && crate::host::is_stopping().await {
            self.set_shutting_down(true);
            tokio::time::sleep(HANDOVER).await;
        }
    }

    /// What the node knows about each address.
    pub(crate) fn report(&self) -> Vec<AddressReport> {
        self.holders.report()
    }

    async fn follow(
        self,
        announcer: Announcer,
        [mut pools, mut policies]: [optional::Objects; 2],
        mut uplinks: watch::Receiver<Uplinks>,
        cluster: Cluster,
    ) {
        let (mut inputs, mut own) = (self.inputs.subscribe(), cluster.node.subscribe());
        let mut wished = None;
        loop {
            let Inputs { services, api, is_shutting_down, held } = inputs.borrow_and_update().clone();
            let (known, was_synced) = (parsed(&mut pools, Pool::of), cluster.node.is_synced());
            let own_node = cluster.node.get("", &cluster.name).filter(|_| !is_shutting_down);
            let egress = parsed(&mut policies, EgressPolicy::of).zip(known.as_ref()).filter(|_| was_synced);
            let egress = egress.map(|(policies, pools)| {
                plan::for_egress(&policies, pools, &cluster.name, own_node.as_deref())
            });
            let served = services.zip(known).zip(egress.as_ref()).map(|((view, pools), egress)| {
                let mut served = plan::served(&view, &pools, own_node.as_deref());
                // A Service can name any address of a pool as an external one.
                served.retain(|served| egress.iter().all(|one| one.address != served.address));
                served.extend(egress.iter().filter_map(|one| one.served(held.get(&one.address).copied())));
                Arc::new(served)
            });
            let are_all = served.is_some() && api.is_some();
            let mut api = api.unwrap_or_default();
            api.iter_mut().for_each(|address| address.is_ready &= !is_shutting_down);

            let all = wishes(
                served.as_deref().map_or(&[], Vec::as_slice),
                &api,
                &uplinks.borrow_and_update(),
                cluster.nodes.count(),
            );
            let mut purposes: BTreeMap<_, _> =
                all.iter().map(|(address, (_, purpose))| (*address, purpose.clone())).collect();
            for ForEgress { address, policies, .. } in egress.iter().flatten() {
                let purpose = purposes.entry(*address).or_default();
                (purpose.egress_policies, purpose.is_held) = (policies.clone(), held.contains_key(address));
            }
            self.holders.set_purposes(purposes);
            let wishes = (
                all.into_iter().map(|(address, (wish, _))| (address, wish)).collect::<BTreeMap<_, _>>(),
                are_all,
            );
            if wished.as_ref() != Some(&wishes) {
                announcer.set(wishes.0.clone(), are_all);
                wished = Some(wishes);
            }
            self.egress.send_if_modified(|known| std::mem::replace(known, egress) != *known);
            self.served.send_if_modified(|known| std::mem::replace(known, served) != *known);
            self.api.send_if_modified(|known| std::mem::replace(known, api) != *known);
            tokio::select! {
                _ = inputs.changed() => {}
                Ok(()) = pools.changed() => {}
                Ok(()) = policies.changed() => {}
                () = cluster.node.synced(), if !was_synced => {}
                Ok(()) = uplinks.changed() => {}
                Some(_) = own.recv() => {}
            }
        }
    }
}

/// The valid ones of some objects, once they are known.
fn parsed<T>(objects: &mut optional::Objects, parse: fn(&Object) -> Option<Arc<T>>) -> Option<Vec<Arc<T>>> {
    objects.borrow_and_update().as_ref().map(|all| all.iter().filter_map(|object| parse(object)).collect())
}

/// What the node wants to do about each address, and what that is for.
fn wishes(
    served: &[Served],
    api: &[ApiAddress],
    uplinks: &Uplinks,
    nodes: usize,
) -> BTreeMap<IpAddr, (Wish, Purpose)> {
    let of_services =
        served.iter().map(|Served { address, pool, interest, attracts, services, nodes: few, .. }| {
            let link = plan::link(&uplinks.segments, &pool.interfaces, *address).filter(|_| pool.layer2);
            let wish = Wish { interest: *interest, link, nodes: few.map_or(nodes, |few| few.min(nodes)) };
            (
                *address,
                (
                    wish,
                    Purpose {
                        services: services.clone(),
                        is_routed: pool.bgp && *attracts,
                        ..Purpose::default()
                    },
                ),
            )
        });
    let of_servers = api.iter().map(|&ApiAddress { address, is_ready }| {
        let interest = if is_ready { Interest::Willing } else { Interest::None };
        // Servers are few.
        let wish = Wish { interest, link: plan::link(&uplinks.segments, &[], address), nodes: 1 };
        (address, (wish, Purpose::default()))
    });
    of_services.chain(of_servers).collect()
}
