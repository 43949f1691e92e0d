//! Checks the host's firewall and its other rules, which Skep never changes. They decide whether the eBPF programs or the kernel forward
//! the packets of pods ([`choice`]). Traffic that the firewall drops nevertheless is reported with the rule that causes it, and so
//! are rules that drop packets but do not apply.

mod changes;
mod choice;
mod ports;
mod survey;

pub(crate) use choice::HostRouting;

use crate::addresses::subnet;
use crate::dataplane::DataplaneHandle;
use crate::routes::TUNNEL_NAMES;
use crate::status::{AgentStatus, Subject};
use crate::uplink::Uplinks;
use changes::RuleChanges;
use choice::{Debounced, Finding, Kind};
use ports::ExternalPorts;
use skep_base::cidr::IpNet;
use skep_client::Informer;
use skep_client::PodCidrs;
use skep_dataplane::k8s::SERVICE_NAME_LABEL;
use skep_dataplane::{Forwarding, Ipv4Cidr};
use skep_firewall::{Machine, Port, Rules, interface_of};
use skep_object::Object;
use skep_observe::RoutingReport;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};
use survey::{Survey, Surveyed};
use tokio::sync::watch;

/// Interval between checks, which start the programs that list rules.
const PERIOD: Duration = Duration::from_secs(60);

/// Interval between surveys. There are no notifications about iptables-legacy, IPVS and the eBPF programs of others.
const SURVEY_PERIOD: Duration = Duration::from_secs(10);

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
    /// UDP port of the VXLAN or WireGuard tunnel.
    pub(crate) tunnel_port: u16,
}

/// Result of a check.
#[derive(Debug, Default, PartialEq, Eq)]
struct FirewallCheck {
    /// The blanket refusal to forward pod traffic.
    drops_pods: Option<String>,
    /// The problems for the other rules that drop, for the case that the firewall is bypassed.
    skipped: Vec<String>,
    /// The problem for any rule that drops forwarded pod traffic, for the case that the firewall is not bypassed.
    blocks_pods: Option<String>,
    problems: Vec<String>,
    /// What it may block, depending on rules that cannot be evaluated. Only logged, since nothing may be wrong.
    doubt: Option<String>,
}

impl FirewallCheck {
    /// The result if no program lists the rules, as in the image for clusters with a kubelet.
    fn without_rules() -> Self {
        Self { drops_pods: survey::dropping_chain(), ..Self::default() }
    }

    /// The results for two pod CIDRs together.
    fn merge(mut self, other: Self) -> Self {
        let further: Vec<String> =
            other.problems.into_iter().filter(|one| !self.problems.contains(one)).collect();
        self.problems.extend(further);
        Self {
            drops_pods: self.drops_pods.or(other.drops_pods),
            blocks_pods: self.blocks_pods.or(other.blocks_pods),
            doubt: self.doubt.or(other.doubt),
            ..self
        }
    }

    /// The problems while packets of pods take this path.
    fn problems_on(&self, path: Forwarding) -> Vec<String> {
        let of_pods = self.blocks_pods.iter().filter(|_| path != Forwarding::Bypass);
        let skipped = self.skipped.iter().filter(|_| path == Forwarding::Bypass);
        of_pods.chain(skipped).chain(&self.problems).cloned().collect()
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
        let tunnel = Port { name: "the tunnel from other nodes", protocol: "udp", port: self.tunnel_port };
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
        let to_machines = has_tunnel.then_some(Port { name: "the tunnel to other nodes", ..tunnel });
        let local = [machine.received(), machine.sent(to_machines.as_slice())].concat();
        let pods = subnet(self.pods.addr.into(), self.pods.prefix);
        let drops_pods = rules.reason_to_bypass(pods.as_slice(), uplinks).map(|rule| rule.to_string());
        let blocks_pods = forwarded.iter().find_map(|flow| rules.explain_drop(flow));
        let problems = rules.explain_drops(&local);
        let undecided = if drops_pods.is_some() { local } else { [local, forwarded].concat() };
        FirewallCheck {
            drops_pods,
            skipped: Vec::new(),
            blocks_pods,
            problems,
            doubt: rules.explain_doubt(&undecided),
        }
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

/// The task that checks the host's rules, and sets the path of packets.
pub(crate) struct Firewall {
    pub(crate) setting: HostRouting,
    pub(crate) traffic: RequiredTraffic,
    pub(crate) cidrs: PodCidrs,
    pub(crate) services: Informer,
    /// The cluster's EndpointSlices.
    pub(crate) slices: Informer,
    pub(crate) uplinks: watch::Receiver<Uplinks>,
    pub(crate) dataplane: DataplaneHandle,
    pub(crate) status: AgentStatus,
}

impl Firewall {
    /// Runs until the agent exits. Until the first check, the path stays as the former agent has left it.
    pub(crate) async fn watch(self) {
        let changes = RuleChanges::subscribe();
        let (mut debounced, mut logged, mut ports) = (Debounced::default(), Vec::new(), None);
        let _ = tokio::time::timeout(SYNC_TIMEOUT, self.slices.synced()).await;
        loop {
            let surveyed = self.survey().await;
            let (problems, doubt) = match self.apply(surveyed.clone(), &mut debounced, &mut ports).await {
                Ok(result) => result,
                Err(error) => (vec![format!("cannot check the host's firewall: {error}")], None),
            };
            let warnings: Vec<String> = problems.iter().cloned().chain(doubt).collect();
            warnings.iter().filter(|one| !logged.contains(*one)).for_each(|one| tracing::warn!("{one}"));
            logged = warnings;
            self.status.set_problems(Subject::Firewall, problems);
            let checked = Instant::now();
            loop {
                let is_due = changes.wait(SURVEY_PERIOD).await
                    || debounced.is_pending()
                    || debounced.relies_on_evaluation() && !surveyed.legacy.is_empty()
                    || checked.elapsed() >= PERIOD;
                if is_due || self.survey().await != surveyed {
                    break;
                }
            }
        }
    }

    async fn survey(&self) -> Surveyed {
        let mut interfaces = self.uplinks.borrow().names.clone();
        interfaces.extend(TUNNEL_NAMES.map(str::to_owned));
        let survey = Survey { pods: self.cidrs.all(), interfaces };
        let surveyed = tokio::task::spawn_blocking(move || survey.run()).await;
        surveyed.unwrap_or_else(|error| Surveyed::unreadable("the host", &error.into()))
    }

    /// Checks the firewall and sets the path. Returns the problems, and [`FirewallCheck::doubt`].
    async fn apply(
        &self,
        surveyed: Surveyed,
        debounced: &mut Debounced,
        ports: &mut Option<ExternalPorts>,
    ) -> anyhow::Result<(Vec<String>, Option<String>)> {
        let (check, surveyed) = self.check(surveyed, ports).await?;
        let dropping = check.drops_pods.clone().map(|name| Finding { kind: Kind::Drop, name });
        let found = debounced.update(surveyed.max(dropping), Instant::now());
        let (path, reason) = choice::choose(self.setting, found);
        let dataplane = self.dataplane.0.clone();
        tokio::task::spawn_blocking(move || dataplane.set_forwarding(path)).await??;
        let report = RoutingReport { ebpf: path != Forwarding::Kernel, reason };
        if self.status.host_routing().as_ref() != Some(&report) {
            tracing::info!(path = report.path(), reason = report.reason, "host routing");
            self.status.set_host_routing(report);
        }
        Ok((check.problems_on(path), check.doubt))
    }

    /// Reads and evaluates the rules. Returns what they block, and what else decides the path. Only a host with rules keeps `ports`.
    async fn check(
        &self,
        surveyed: Surveyed,
        ports: &mut Option<ExternalPorts>,
    ) -> anyhow::Result<(FirewallCheck, Option<Finding>)> {
        let (traffic, each) = (self.traffic, self.traffic.for_each_cidr(&self.cidrs));
        let servers = self.slices.labelled("kube-system", SERVICE_NAME_LABEL, "kube-dns");
        // None if the servers are pods in any of the CIDRs.
        let dns = each.iter().map(|traffic| dns_port(&servers, traffic.pods)).min().flatten();
        let (uplinks, dataplane) = (self.uplinks.borrow().clone(), self.dataplane.0.clone());
        let (setting, pods, services) = (self.setting, self.cidrs.all(), self.services.clone());
        let followed = ports.take();
        let check = move || {
            let (rules, chains) = (Rules::try_read(), surveyed.chains());
            let own = interface_of(traffic.node).or_else(|| uplinks.main_name()).unwrap_or_default();
            let mut check = if let Some(rules) = &rules {
                let has_tunnel = dataplane.has_tunnel()?;
                let checks =
                    each.iter().map(|traffic| traffic.check(rules, &own, &uplinks.names, has_tunnel, dns));
                checks.fold(FirewallCheck::default(), FirewallCheck::merge)
            } else {
                FirewallCheck::without_rules()
            };
            let rules = rules.unwrap_or_default();
            if setting == HostRouting::Auto && check.drops_pods.is_some() {
                check.skipped = rules.explain_skipped(&pods, &uplinks.names, &chains);
            }
            let mut followed = (setting != HostRouting::Ebpf && rules != Rules::default())
                .then(|| followed.unwrap_or_else(|| ExternalPorts::follow(&services)));
            if let Some(ports) = &mut followed {
                check.problems.extend(rules.explain_ineffective(&ports.all(traffic.node.into())));
            }
            anyhow::Ok(((check, surveyed.find(&rules, &own, traffic.tunnel_port)), followed))
        };
        let (result, followed) = tokio::task::spawn_blocking(check).await??;
        *ports = followed;
        Ok(result)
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
            Rules::parse("", &format!("*filter\n:INPUT {input}\n:FORWARD {forward}\nCOMMIT\n"))
        };
        let uplinks = ["eth0", "wg0"].map(str::to_owned);
        let judge = |rules: &Rules, has_tunnel| traffic.check(rules, "wg0", &uplinks, has_tunnel, Some(53));
        assert_eq!(judge(&filters("ACCEPT", "ACCEPT"), true), FirewallCheck::default());
        let forward = judge(&filters("ACCEPT", "DROP"), false);
        assert_eq!(forward.drops_pods.as_deref(), Some("policy drop, chain FORWARD of table ip filter"));
        assert!(forward.problems_on(Forwarding::Bypass).is_empty(), "{forward:?}");
        assert!(forward.problems_on(Forwarding::Kernel)[0].starts_with("traffic of pods is blocked"));
        let on_one = judge(&filters("ACCEPT", "ACCEPT\n-A FORWARD -i wg0 -j DROP"), false);
        assert!(
            on_one.drops_pods.is_none() && on_one.blocks_pods.is_some(),
            "a rule with a condition applies"
        );
        let but_one = filters("ACCEPT", "DROP\n-A FORWARD -i eth0 -j ACCEPT\n-A FORWARD -o eth0 -j ACCEPT");
        assert!(judge(&but_one, false).drops_pods.is_some(), "any uplink counts");
        let none = FirewallCheck::default();
        let open = filters("DROP\n-A INPUT -i wg0 -j ACCEPT\n-A INPUT -i skep+ -j ACCEPT", "ACCEPT");
        assert_eq!(judge(&open, true), none, "other nodes arrive on the interface with the node's address");
        let unknown = judge(&filters("DROP\n-A INPUT -m set --match-set a src -j ACCEPT", "ACCEPT"), false);
        assert!(unknown.problems.is_empty() && unknown.doubt.is_some(), "{unknown:?}");
        let input = judge(&filters("DROP", "ACCEPT"), false);
        assert!(input.drops_pods.is_none() && input.problems.len() == 1, "{input:?}");
        let names = "DNS of pods (TCP port 53); DNS of pods (UDP port 53); logs, exec and metrics of this node (TCP port 10250)";
        assert!(input.problems[0].starts_with(&format!("{names} are blocked")), "{input:?}");
        assert!(
            judge(&filters("DROP", "ACCEPT"), true).problems[0].starts_with(&format!("{names}; the tunnel"))
        );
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
