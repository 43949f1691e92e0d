//! Checks the host's firewall, which Skep never changes. If it drops forwarded pod traffic, the dataplane
//! bypasses it; if it drops traffic to the node itself, the problem is reported with the rule that causes it.

mod changes;
mod forward_chains;

use crate::addresses::subnet;
use crate::dataplane::DataplaneHandle;
use crate::status::{AgentStatus, Subject};
use crate::uplink::Uplinks;
use changes::RuleChanges;
use skep_base::cidr::IpNet;
use skep_client::Informer;
use skep_client::PodCidrs;
use skep_dataplane::Ipv4Cidr;
use skep_dataplane::firewall::{Machine, Port, Rules, interface_of};
use skep_dataplane::k8s::SERVICE_NAME_LABEL;
use skep_object::Object;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Interval between checks. Changed nftables rules are checked earlier, but there are no notifications about iptables-legacy.
const PERIOD: Duration = Duration::from_secs(60);

/// Port of the nodes' DNS servers in a cluster that has no EndpointSlice for them yet.
const DEFAULT_DNS_PORT: u16 = 10_053;

/// How long the first check waits for the EndpointSlices, which contain the port of the nodes' DNS servers.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// Traffic that the firewall has to accept.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequiredTraffic {
    /// The node's address.
    pub(crate) node: Ipv4Addr,
    /// Pod CIDR range of the cluster.
    pub(crate) pods: Ipv4Cidr,
    /// Port of the agent's HTTPS server.
    pub(crate) port: u16,
    /// UDP port of the VXLAN tunnel.
    pub(crate) tunnel_port: u16,
}

/// Result of a check.
#[derive(Debug, Default, PartialEq, Eq)]
struct FirewallCheck {
    /// Whether forwarded pod traffic is dropped.
    drops_pods: bool,
    problems: Vec<String>,
    /// What it may block, depending on rules that cannot be evaluated. Only logged, since nothing may be wrong.
    doubt: Option<String>,
}

impl FirewallCheck {
    /// The result if no program lists the rules, as in the image for clusters with a kubelet.
    fn without_rules() -> Self {
        let dropped = forward_chains::drop_packets();
        let dropped =
            dropped.inspect_err(|error| tracing::debug!(%error, "cannot list the chains of nftables"));
        Self { drops_pods: dropped.unwrap_or(false), ..Self::default() }
    }

    /// The results for two pod CIDRs together.
    fn merge(mut self, other: Self) -> Self {
        let further: Vec<String> =
            other.problems.into_iter().filter(|one| !self.problems.contains(one)).collect();
        self.problems.extend(further);
        Self { drops_pods: self.drops_pods || other.drops_pods, doubt: self.doubt.or(other.doubt), ..self }
    }

    /// Whether the dataplane has to bypass the firewall. The first check without dropped traffic does not end
    /// that, since a firewall has no rules for a moment while it is reloaded.
    fn needs_bypass(&self, before: Option<&Self>) -> bool {
        self.drops_pods || before.is_some_and(|before| before.drops_pods)
    }
}

impl RequiredTraffic {
    /// The same traffic for each IPv4 pod CIDR of the cluster.
    fn for_each_cidr(self, cidrs: &PodCidrs) -> Vec<Self> {
        let of = |net: IpNet| match net {
            IpNet::V4(net) => {
                Some(Self { pods: Ipv4Cidr { addr: net.addr(), prefix: net.prefix_len() }, ..self })
            }
            IpNet::V6(_) => None,
        };
        cidrs.all().into_iter().filter_map(of).collect()
    }

    /// `dns` is the port of the node's DNS server, to which pods connect. Other nodes arrive on the interface `own`.
    fn check(
        self,
        rules: &Rules,
        own: &str,
        uplinks: &[String],
        has_tunnel: bool,
        dns: Option<u16>,
    ) -> FirewallCheck {
        let dns = |protocol| dns.map(|port| Port { name: "DNS of pods", protocol, port });
        let from_pods: Vec<Port> = ["udp", "tcp"].into_iter().filter_map(dns).collect();
        let agent = Port { name: "logs, exec and metrics of this node", protocol: "tcp", port: self.port };
        let tunnel = Port { name: "VXLAN traffic from other nodes", protocol: "udp", port: self.tunnel_port };
        let from_machines = [agent, tunnel];
        let machine = Machine {
            uplink: own,
            address: self.node,
            pods: self.pods,
            from_pods: &from_pods,
            from_machines: &from_machines[..if has_tunnel { 2 } else { 1 }],
        };
        let forwarded: Vec<_> =
            uplinks.iter().flat_map(|uplink| Machine { uplink, ..machine }.forwarded()).collect();
        let received = machine.received();
        let drops_pods = forwarded.iter().any(|flow| rules.explain_drop(flow).is_some());
        let problems = received.iter().filter_map(|flow| rules.explain_drop(flow)).collect();
        let doubt = rules.explain_doubt(&if drops_pods { received } else { [received, forwarded].concat() });
        FirewallCheck { drops_pods, problems, doubt }
    }
}

/// The port of the DNS servers in the nodes' network, from the EndpointSlices of the Service `kube-dns`; `None` if the servers have
/// addresses of pods. The range of these is `pods`.
fn dns_port(slices: &[Arc<Object>], pods: Ipv4Cidr) -> Option<u16> {
    if slices.is_empty() {
        return Some(DEFAULT_DNS_PORT);
    }
    // Rules for IPv6 are not checked.
    let slice = slices.iter().map(|slice| slice.value()).find(|slice| slice["addressType"] != "IPv6")?;
    let pods = subnet(pods.addr.into(), pods.prefix)?;
    let endpoints = slice["endpoints"].as_array().into_iter().flatten();
    let addresses = endpoints.flat_map(|one| one["addresses"].as_array().into_iter().flatten());
    if addresses.filter_map(|ip| ip.as_str()?.parse::<IpAddr>().ok()).any(|ip| pods.contains(&ip)) {
        return None;
    }
    let port = slice["ports"].as_array()?.iter().find(|port| port["name"] == "dns")?;
    port["port"].as_u64()?.try_into().ok()
}

/// Runs until the agent exits. `slices` are the cluster's EndpointSlices.
pub(crate) async fn watch(
    traffic: RequiredTraffic,
    cidrs: PodCidrs,
    slices: Informer,
    uplinks: watch::Receiver<Uplinks>,
    dataplane: DataplaneHandle,
    status: AgentStatus,
) {
    let mut changes = RuleChanges::subscribe();
    let (mut known, mut bypassed): (Option<Arc<FirewallCheck>>, bool) = (None, false);
    let _ = tokio::time::timeout(SYNC_TIMEOUT, slices.synced()).await;
    loop {
        let (each, servers) =
            (traffic.for_each_cidr(&cidrs), slices.labelled("kube-system", SERVICE_NAME_LABEL, "kube-dns"));
        // None if the servers are pods in any of the CIDRs.
        let dns = each.iter().map(|traffic| dns_port(&servers, traffic.pods)).min().flatten();
        let (now, p, before) = (uplinks.borrow().clone(), dataplane.0.clone(), known.clone());
        let result = tokio::task::spawn_blocking(move || {
            let check = match Rules::try_read() {
                Some(rules) => {
                    let own = interface_of(traffic.node).or_else(|| now.main_name()).unwrap_or_default();
                    let has_tunnel = p.has_tunnel()?;
                    let checks =
                        each.iter().map(|traffic| traffic.check(&rules, &own, &now.names, has_tunnel, dns));
                    checks.fold(FirewallCheck::default(), FirewallCheck::merge)
                }
                None => FirewallCheck::without_rules(),
            };
            let bypass = check.needs_bypass(before.as_deref());
            p.bypass_forward(bypass)?;
            Ok::<_, skep_dataplane::Error>((Arc::new(check), bypass))
        });
        match result.await.map_err(|e| e.to_string()).and_then(|r| r.map_err(|e| e.to_string())) {
            Ok((check, bypass)) => {
                bypassed = bypass;
                status.set_problems(Subject::Firewall, check.problems.clone());
                if known.as_ref() != Some(&check) {
                    if check.drops_pods {
                        tracing::info!(
                            "the host's firewall drops forwarded pod traffic; the dataplane bypasses it"
                        );
                    }
                    check.problems.iter().chain(&check.doubt).for_each(|problem| tracing::warn!("{problem}"));
                    known = Some(check);
                }
            }
            Err(error) => status
                .set_problems(Subject::Firewall, vec![format!("cannot check the host's firewall: {error}")]),
        }
        // Two checks during one reload of the firewall must not end the bypass.
        match bypassed {
            true => tokio::time::sleep(PERIOD).await,
            false => changes.wait(PERIOD).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forwarded_drops_are_bypassed_and_others_reported() {
        let traffic = RequiredTraffic {
            node: [192, 0, 2, 10].into(),
            pods: "10.244.0.0/16".parse().unwrap(),
            port: 10_250,
            tunnel_port: 4789,
        };
        let filters = |input: &str, forward: &str| {
            Rules::parse("", &format!("*filter\n:INPUT {input}\n:FORWARD {forward}\nCOMMIT\n"), "")
        };
        let uplinks = ["eth0", "wg0"].map(str::to_owned);
        let judge = |rules: &Rules, has_tunnel| traffic.check(rules, "wg0", &uplinks, has_tunnel, Some(53));
        assert_eq!(judge(&filters("ACCEPT", "ACCEPT"), true), FirewallCheck::default());
        let forward = judge(&filters("ACCEPT", "DROP"), false);
        assert_eq!(forward, FirewallCheck { drops_pods: true, ..FirewallCheck::default() });
        let none = FirewallCheck::default();
        assert!(forward.needs_bypass(None) && none.needs_bypass(Some(&forward)), "it may be reloading");
        assert!(!none.needs_bypass(Some(&none)) && !none.needs_bypass(None));
        assert_eq!(
            judge(&filters("ACCEPT", "ACCEPT\n-A FORWARD -i wg0 -j DROP"), false),
            forward,
            "any uplink counts"
        );
        let open = filters("DROP\n-A INPUT -i wg0 -j ACCEPT\n-A INPUT -i skep+ -j ACCEPT", "ACCEPT");
        assert_eq!(judge(&open, true), none, "other nodes arrive on the interface with the node's address");
        let unknown = judge(&filters("DROP\n-A INPUT -m set --match-set a src -j ACCEPT", "ACCEPT"), false);
        assert!(unknown.problems.is_empty() && unknown.doubt.is_some(), "{unknown:?}");
        let input = judge(&filters("DROP", "ACCEPT"), false);
        assert!(!input.drops_pods && input.problems.len() == 3, "{input:?}");
        assert!(input.problems[0].starts_with("DNS of pods (UDP port 53) is blocked"), "{input:?}");
        assert_eq!(judge(&filters("DROP", "ACCEPT"), true).problems.len(), 4, "and the tunnel");
    }

    #[test]
    fn the_dns_port_is_the_one_of_the_clusters_service() {
        let pods = "10.244.0.0/16".parse().unwrap();
        let slice = |kind: &str, address: &str| {
            let family = if address.contains(':') { "IPv6" } else { "IPv4" };
            let tree = serde_json::json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
                "metadata": {"name": "kube-dns"}, "addressType": family,
                "endpoints": [{"addresses": [address], "targetRef": {"kind": kind, "name": "a"}}],
                "ports": [{"name": "metrics", "port": 9153}, {"name": "dns", "port": 5353}]});
            Arc::new(Object::from_value(tree, 1, &[]).unwrap())
        };
        assert_eq!(dns_port(&[slice("Node", "192.0.2.1")], pods), Some(5353));
        assert_eq!(dns_port(&[slice("Pod", "192.0.2.1")], pods), Some(5353), "in its node's network");
        let both = [slice("Pod", "fd00::5"), slice("Pod", "10.244.1.5")];
        assert_eq!(dns_port(&both, pods), None);
        assert_eq!(dns_port(&[], pods), Some(DEFAULT_DNS_PORT));
    }
}
