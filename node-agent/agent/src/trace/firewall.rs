//! Whether the host's firewall blocks a connection.

use super::{Tracer, text};
use crate::addresses::NodeIps;
use skep_dataplane::Forwarding;
use skep_dataplane::trace::{FirstPacket, LiveMaps};
use skep_firewall::{Connection, Flow, Machine, Port, Rules, interface_of};
use skep_reports::TraceStep;
use skep_views::{NodeDetails, View as _};

const STAGE: &str = "firewall";

/// Where a packet passes the host's network stack.
#[derive(Clone, Copy, Debug)]
pub(super) struct Interfaces<'a> {
    /// The interface on which it arrives.
    pub(super) input: &'a str,
    /// The interface on which it leaves; `None` if it is for the host itself.
    pub(super) output: Option<&'a str>,
}

impl Tracer {
    /// The step for a packet on this node; `None` for IPv6, whose rules are not read.
    pub(super) fn firewall_step(
        &self,
        maps: &LiveMaps,
        packet: &FirstPacket,
        interfaces: Interfaces<'_>,
    ) -> Result<Option<TraceStep>, String> {
        if !packet.source.is_ipv4() {
            return Ok(None);
        }
        let pods = self.pod_cidrs.all().into_iter().find(|pods| pods.contains(&packet.source));
        let network = pods.map_or_else(|| packet.source.to_string(), |pods| pods.to_string());
        let connection = Connection {
            input: interfaces.input,
            output: interfaces.output,
            source: packet.source,
            destination: packet.destination.ip(),
            protocol: packet.protocol,
            port: packet.destination.port(),
            network: &network,
        };
        let (rules, flow) = (Rules::read(), Flow::from(connection));
        let of_replies = || interfaces.output.and_then(|_| rules.explain_drop(&flow.clone().replies()));
        let why = rules.explain_drop(&flow).or_else(of_replies);
        let is_bypassed = interfaces.output.is_some()
            && match maps.forwarding().map_err(text)? {
                Forwarding::Kernel => false,
                Forwarding::BetweenPods => {
                    pods.is_some() && self.pod_cidrs.any(|pods| pods.contains(&connection.destination))
                }
                Forwarding::Ebpf | Forwarding::Bypass => true,
            };
        Ok(Some(explain(&self.flags.node_name, why.as_deref(), is_bypassed)))
    }

    /// The step for the tunnel's own packets, if the firewall drops them.
    pub(super) fn tunnel_step(&self) -> Option<TraceStep> {
        let address = NodeIps::of_node(&NodeDetails::decode(self.informers.node.list().first()?))?.v4;
        let from_machines = &[Port { name: "the tunnel", protocol: "udp", port: self.flags.tunnel_port }];
        let (uplink, pods) = (&interface_of(address)?, self.flags.cluster_cidr.v4);
        let flows = Machine { uplink, address, pods, from_pods: &[], from_machines }.received();
        let why = Rules::read().explain_drops(&flows).pop()?;
        Some(explain(&self.flags.node_name, Some(&why), false))
    }
}

fn explain(node: &str, why: Option<&str>, is_bypassed: bool) -> TraceStep {
    match why {
        None if is_bypassed => TraceStep::pass(STAGE, format!("eBPF routes it past {node}'s own firewall")),
        None => TraceStep::pass(STAGE, format!("no rule of {node}'s own firewall certainly blocks it")),
        Some(_) if is_bypassed => TraceStep::pass(
            STAGE,
            format!("{node}'s own firewall would block it, but eBPF routes it past the rules"),
        ),
        Some(why) => {
            let (finding, remedy) = why.rsplit_once(": ").unwrap_or((why, "accept it there"));
            TraceStep::fail(STAGE, format!("on {node}, {finding}"), remedy)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_reports::TraceOutcome;

    #[test]
    fn blocking_rule_is_the_cause_unless_it_is_bypassed() {
        let why = "the connection is blocked by the host's firewall (rule `-m comment: a`, chain INPUT): accept packets there";
        let step = explain("node-1", Some(why), false);
        assert_eq!((step.outcome, step.remedy.as_str()), (TraceOutcome::Fail, "accept packets there"));
        assert!(
            step.finding.starts_with("on node-1, the connection is blocked")
                && step.finding.ends_with("INPUT)")
        );
        assert_eq!(explain("node-1", Some(why), true).outcome, TraceOutcome::Pass);
        for (is_bypassed, finding) in [(false, "no rule of node-1's"), (true, "eBPF routes it past node-1's")]
        {
            let step = explain("node-1", None, is_bypassed);
            assert!(step.outcome == TraceOutcome::Pass && step.finding.starts_with(finding), "{step:?}");
        }
    }
}
