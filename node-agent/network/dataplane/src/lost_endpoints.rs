//! Finds lost TCP endpoints: the cluster has withdrawn them, and their address is excluded. Pure: decides by views of the Services, the
//! excluded addresses and the time.
//!
//! An endpoint is withdrawn if it does not serve, even if its Service publishes it as ready, or if it has recently left the view.
//! It is not lost while any Service uses it,
//! or lists it with [`ServiceSpec::keeps_unreachable`].

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use skep_abi::Addr;

use crate::model::{Protocol, ServiceSpec, ServiceView};
use crate::services::difference;
use crate::stale_peers::{AddrPort, RUNS};

/// How long an endpoint is remembered after it has left the view. Later, its address probably belongs to another pod.
const MEMORY: Duration = Duration::from_secs(3600);
/// Maximum number of remembered endpoints.
const REMEMBERED: usize = 16_384;

/// The endpoints that may be lost.
#[derive(Debug, Default)]
pub(crate) struct LostEndpoints {
    view: Option<Arc<ServiceView>>,
    /// Endpoints that were withdrawn, and when; the oldest first.
    recent: VecDeque<(AddrPort, Duration)>,
    /// Endpoints to look at, with the number of their remaining runs.
    due: HashMap<AddrPort, u8>,
}

/// The TCP endpoints of a Service on other machines, and whether it uses them.
fn endpoints(service: &ServiceSpec) -> impl Iterator<Item = (AddrPort, bool)> {
    let ports = service.ports.iter().filter(|port| port.protocol == Protocol::Tcp);
    let remote = ports.flat_map(|port| &port.endpoints).filter(|e| !e.local);
    remote.map(|e| ((e.addr.into(), e.port.to_be()), e.serving))
}

/// The same for all Services that give up unreachable endpoints.
fn losable(view: &ServiceView) -> impl Iterator<Item = (AddrPort, bool)> {
    view.services.iter().filter(|service| !service.keeps_unreachable).flat_map(|service| endpoints(service))
}

impl LostEndpoints {
    /// Makes the endpoints due that were withdrawn since the last view. Returns the Services that are new or have changed. The cost
    /// depends on those Services.
    pub(crate) fn follow(&mut self, view: &Arc<ServiceView>, now: Duration) -> Vec<Arc<ServiceSpec>> {
        while self.recent.pop_front_if(|(_, at)| *at + MEMORY < now).is_some() {}
        let Some(last) = self.view.replace(view.clone()) else { return Vec::new() };
        let [old, new] = difference(&last, view);
        let [before, after] = [&old, &new].map(|part| losable(part).collect::<HashSet<_>>());
        let changed = before.symmetric_difference(&after).map(|(endpoint, _)| *endpoint);
        let withdrawn: HashSet<AddrPort> = changed.filter(|e| !after.contains(&(*e, true))).collect();
        for endpoint in withdrawn {
            if self.recent.len() == REMEMBERED {
                self.recent.pop_front();
            }
            self.recent.push_back((endpoint, now));
            self.due.insert(endpoint, RUNS);
        }
        new.services
    }

    /// Makes all withdrawn endpoints due, because other addresses are excluded now.
    pub(crate) fn check_all(&mut self) {
        let listed = self.view.iter().flat_map(|view| losable(view));
        let unused = listed.filter(|(_, is_used)| !is_used).map(|(endpoint, _)| endpoint);
        let withdrawn = unused.chain(self.recent.iter().map(|(endpoint, _)| *endpoint));
        self.due.extend(withdrawn.map(|endpoint| (endpoint, RUNS)));
    }

    /// The addresses of the endpoints that are due.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = Addr> {
        self.due.keys().map(|(addr, _)| *addr)
    }

    /// The lost endpoints among those that are due. The others are not due any more.
    pub(crate) fn lost(&mut self, excluded: &HashSet<Addr>) -> HashSet<AddrPort> {
        self.due.retain(|(addr, _), _| excluded.contains(addr));
        let view = self.view.as_ref().filter(|_| !self.due.is_empty());
        for service in view.iter().flat_map(|view| &view.services) {
            for (endpoint, _) in
                endpoints(service).filter(|(_, is_used)| *is_used || service.keeps_unreachable)
            {
                self.due.remove(&endpoint);
            }
        }
        self.due.keys().copied().collect()
    }

    /// Records that the connections to the lost endpoints were ended. Returns whether another run is due.
    pub(crate) fn ended(&mut self) -> bool {
        self.due.retain(|_, runs| {
            *runs -= 1;
            *runs > 0
        });
        !self.due.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Endpoint, PortSpec};
    use std::net::IpAddr;

    const ADDR: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 244, 1, 5));
    const READY: Endpoint = Endpoint::ready(ADDR, 8080, false);
    const UNREADY: Endpoint = Endpoint { ready: false, serving: false, ..READY };

    fn service(endpoints: &[Endpoint]) -> ServiceSpec {
        let (name, protocol, endpoints) = (String::new(), Protocol::Tcp, endpoints.to_vec());
        let ports = vec![PortSpec { name, protocol, port: 80, node_port: None, endpoints }];
        ServiceSpec { ports, ..ServiceSpec::default() }
    }

    fn keeping(endpoints: &[Endpoint]) -> ServiceSpec {
        ServiceSpec { keeps_unreachable: true, ..service(endpoints) }
    }

    fn after(views: &[&[ServiceSpec]]) -> LostEndpoints {
        let mut state = LostEndpoints::default();
        for services in views {
            state.follow(&Arc::new(services.iter().cloned().collect()), Duration::ZERO);
        }
        state
    }

    fn count(state: &mut LostEndpoints) -> usize {
        state.lost(&HashSet::from([ADDR.into()])).len()
    }

    #[test]
    fn only_withdrawn_endpoints_are_lost_whichever_happens_first() {
        let leaving = Endpoint { ready: false, terminating: true, ..READY };
        let published = Endpoint { serving: false, ..READY };
        let mut udp = service(&[UNREADY]);
        udp.ports[0].protocol = Protocol::Udp;
        let (used, kept) = (service(&[READY]), keeping(&[READY]));
        for (first, then, lost) in [
            (&used, vec![service(&[UNREADY])], 1),
            (&used, vec![service(&[])], 1),
            (&used, vec![], 1),
            (&kept, vec![service(&[UNREADY])], 1),
            (&used, vec![service(&[READY])], 0),
            (&used, vec![service(&[leaving])], 0),
            (&used, vec![service(&[published])], 1),
            (&used, vec![service(&[UNREADY]), service(&[READY])], 0),
            (&used, vec![service(&[UNREADY]), keeping(&[UNREADY])], 0),
            (&kept, vec![keeping(&[UNREADY])], 0),
            (&kept, vec![keeping(&[])], 0),
            (&service(&[]), vec![udp], 0),
        ] {
            let views = [std::slice::from_ref(first), &then];
            assert_eq!(count(&mut after(&views)), lost, "excluded first: {views:?}");
            let mut state = after(&views);
            assert!(state.lost(&HashSet::new()).is_empty() && !state.ended());
            state.check_all();
            assert_eq!(count(&mut state), lost, "withdrawn first: {views:?}");
        }
    }

    #[test]
    fn lost_endpoint_is_handled_twice_however_often_its_service_changes() {
        let mut state = after(&[&[service(&[UNREADY])]]);
        state.check_all();
        let runs = (1..5).map(|port| {
            let other = Endpoint::ready([10, 244, 2, 5].into(), port, false);
            state.follow(&Arc::new(ServiceView::from_iter([service(&[UNREADY, other])])), Duration::ZERO);
            (count(&mut state), state.ended())
        });
        assert_eq!(Vec::from_iter(runs), [(1, true), (1, false), (0, false), (0, false)]);
    }

    #[test]
    fn removed_endpoints_are_remembered_within_limits() {
        let many = Vec::from_iter((1..=20_000).map(|port| Endpoint { port, ..READY }));
        let mut state = after(&[&[service(&many)], &[]]);
        for (now, remembered) in [(MEMORY, REMEMBERED), (MEMORY * 2, 0)] {
            state.lost(&HashSet::new());
            state.follow(&Arc::default(), now);
            state.check_all();
            assert_eq!(count(&mut state), remembered);
        }
    }
}
