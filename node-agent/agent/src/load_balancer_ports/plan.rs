//! Which ports of the node Services of type LoadBalancer may have.

use skep_object::load_balancer::NodePorts;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// After how many checks in a row with the opposite result a port changes its state. A server that is restarted keeps its port
/// meanwhile, and the short-lived socket of a UDP client takes none.
const CONFIRMATIONS: u8 = 3;

/// The state of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PortState {
    is_free: bool,
    /// Number of the last checks with the opposite result.
    contradictions: u8,
}

/// The states of all ports that Services want, by name.
#[derive(Debug, Default)]
pub(super) struct PortStates(BTreeMap<String, PortState>);

impl PortStates {
    /// Continues with what an agent reported before.
    pub(super) fn of(report: &NodePorts) -> Self {
        let state = |is_free: bool| PortState { is_free, contradictions: 0 };
        PortStates(report.iter().map(|(port, is_free)| (port.clone(), state(*is_free))).collect())
    }

    /// Drops ports that no Service wants any more, and decides on new ones.
    pub(super) fn follow(&mut self, wanted: &BTreeSet<String>, used: &BTreeSet<String>) {
        self.0.retain(|port, _| wanted.contains(port));
        for port in wanted {
            let new = PortState { is_free: !used.contains(port), contradictions: 0 };
            self.0.entry(port.clone()).or_insert(new);
        }
    }

    /// Takes the result of a regular check.
    pub(super) fn check(&mut self, used: &BTreeSet<String>) {
        for (port, state) in &mut self.0 {
            let is_free = !used.contains(port);
            if is_free == state.is_free {
                state.contradictions = 0;
                continue;
            }
            state.contradictions += 1;
            if state.contradictions == CONFIRMATIONS {
                *state = PortState { is_free, contradictions: 0 };
            }
        }
    }

    pub(super) fn report(&self) -> NodePorts {
        self.0.iter().map(|(port, state)| (port.clone(), state.is_free)).collect()
    }
}

/// Whether a server that is bound to `bound` gets connections to one of the node's addresses.
pub(super) fn answers(bound: IpAddr, node: &BTreeSet<IpAddr>) -> bool {
    bound.is_unspecified() || node.contains(&bound)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use skep_views::FromTree as _;
    use skep_views::NodeDetails;

    fn ports(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    fn is_free(states: &PortStates, port: &str) -> Option<bool> {
        states.report().get(port).copied()
    }

    #[test]
    fn a_server_that_is_restarted_keeps_its_port() {
        let mut states = PortStates::default();
        states.follow(&ports(&["80/TCP"]), &ports(&["80/TCP"]));
        for _ in 0..9 {
            states.check(&ports(&[]));
            states.check(&ports(&[]));
            states.check(&ports(&["80/TCP"]));
            assert_eq!(is_free(&states, "80/TCP"), Some(false));
        }
        (0..CONFIRMATIONS).for_each(|_| states.check(&ports(&[])));
        assert_eq!(is_free(&states, "80/TCP"), Some(true), "the server is gone");
    }

    #[test]
    fn an_agent_that_is_restarted_does_not_give_ports_away() {
        let mut states = PortStates::of(&NodePorts::from([("80/TCP".to_owned(), false)]));
        states.follow(&ports(&["80/TCP", "81/TCP"]), &ports(&[]));
        assert_eq!((is_free(&states, "80/TCP"), is_free(&states, "81/TCP")), (Some(false), Some(true)));
    }

    #[test]
    fn a_new_server_gets_its_port_back() {
        let mut states = PortStates::default();
        states.follow(&ports(&["80/TCP"]), &ports(&[]));
        states.check(&ports(&["80/TCP"]));
        assert_eq!(is_free(&states, "80/TCP"), Some(true), "perhaps a client's socket");
        (1..CONFIRMATIONS).for_each(|_| states.check(&ports(&["80/TCP"])));
        assert_eq!(is_free(&states, "80/TCP"), Some(false));
        states.follow(&ports(&[]), &ports(&[]));
        assert_eq!(states.report(), NodePorts::new());
    }

    #[test]
    fn servers_at_other_addresses_do_not_use_the_ports_of_the_node() {
        let node = json!({"status": {"addresses": [
            {"type": "Hostname", "address": "n"}, {"type": "InternalIP", "address": "192.0.2.1"}]}});
        let node = NodeDetails::from_tree(&node).ips().collect();
        let answers = |bound: &str| answers(bound.parse().unwrap(), &node);
        assert!(answers("0.0.0.0") && answers("::") && answers("192.0.2.1"));
        assert!(!answers("127.0.0.53") && !answers("172.17.0.1"));
    }
}
