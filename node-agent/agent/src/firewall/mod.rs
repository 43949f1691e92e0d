//! Checks the host's firewall and its other rules. They decide whether the eBPF programs or the kernel forward the packets of pods
//! ([`choice`]). Where the kernel does although the firewall refuses to forward by default, the task keeps Skep's accept rule before that
//! refusal. Traffic that the firewall drops nevertheless is reported with the rule that causes it.

mod changes;
mod choice;
mod ports;

pub(crate) use choice::HostRouting;

use crate::addresses::subnet;
use crate::dataplane::DataplaneHandle;
use crate::routes::{TUNNEL_NAMES, egress_link};
use crate::status::{AgentStatus, Subject};
use crate::uplink::Uplinks;
use changes::RuleChanges;
use choice::Debounced;
use ports::ExternalPorts;
use skep_base::cidr::IpNet;
use skep_client::Informer;
use skep_client::PodCidrs;
use skep_dataplane::{Forwarding, Ipv4Cidr};
use skep_firewall::survey::{self, Survey, Surveyed};
use skep_firewall::{
    Acceptance, Findings, Machine, Policy, Port, Rules, explain_diversions, explain_missing_rule,
    interface_of,
};
use skep_object::Object;
use skep_object::well_known::SERVICE_NAME;
use skep_pod_interfaces::Network;
use skep_reports::RoutingReport;
use skep_views::{EndpointSlice, View as _};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};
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

/// The result of a check.
#[derive(Debug, Default)]
struct Checked {
    findings: Findings,
    /// Why the accept rule is missing although pods need it.
    obstacles: Vec<String>,
    /// Whether there is a blanket refusal.
    refuses: bool,
}

/// What a check passes on to the next one.
#[derive(Default)]
struct Remembered {
    debounced: Debounced,
    /// Only a host with rules has them.
    ports: Option<ExternalPorts>,
    policy: Policy,
}

/// Keeps the accept rule where the path needs it, and deletes it elsewhere. Returns what the firewall then does to forwarded packets.
fn keep_accept_rule(
    (rules, policy): (&Rules, &mut Policy),
    setting: HostRouting,
    path: Forwarding,
    pods: &[IpNet],
    uplinks: &[String],
) -> Checked {
    let is_needed = setting == HostRouting::Auto && path != Forwarding::Bypass;
    let acceptance = if is_needed { rules.acceptance(pods, uplinks) } else { Acceptance::default() };
    let mut checked = Checked::default();
    if path != Forwarding::Bypass {
        checked.findings = rules.explain_forwarded(&acceptance, pods, uplinks);
    }
    let mut failures = rules.keep(&acceptance);
    let may_have_policy = setting == HostRouting::Auto || rules.has_accept_rule();
    if let Some(Err(error)) = may_have_policy.then(|| policy.keep(rules, &acceptance)) {
        if is_needed || rules.has_accept_rule() {
            failures.push(("firewalld".to_owned(), error.to_string()));
        } else {
            checked
                .findings
                .warnings
                .push(format!("firewalld is not prepared for Skep's accept rule yet: {error}"));
        }
    }
    for (place, cause) in failures {
        if is_needed {
            checked.obstacles.push(explain_missing_rule(&place, &cause));
        } else {
            let problem =
                format!("Skep cannot delete its accept rule from {place}, because {cause}: delete it there");
            checked.findings.problems.push(problem);
        }
    }
    checked.obstacles.extend(acceptance.obstacles);
    checked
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
    fn check(self, rules: &Rules, own: &str, has_tunnel: bool, dns: Option<u16>) -> Findings {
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
        let to_machines = has_tunnel.then_some(Port { name: "the tunnel to other nodes", ..tunnel });
        let local = [machine.received(), machine.sent(to_machines.as_slice())].concat();
        Findings {
            problems: rules.explain_drops(&local),
            warnings: Vec::from_iter(rules.explain_doubt(&local)),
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
    let slice =
        slices.iter().map(|slice| EndpointSlice::decode(slice)).find(|slice| slice.address_type != "IPv6")?;
    let pods = subnet(pods.addr.into(), pods.prefix)?;
    if slice.ips().any(|ip| pods.contains(&ip)) {
        return None;
    }
    slice.ports.iter().find(|port| port.name == "dns")?.number()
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
    pub(crate) network: Network,
    pub(crate) status: AgentStatus,
}

impl Firewall {
    /// Runs until the agent exits. Until the first check, the path stays as the former agent has left it.
    pub(crate) async fn watch(self) {
        let changes = RuleChanges::subscribe();
        let (mut remembered, mut logged, mut cut_off_since) = (Remembered::default(), Vec::new(), None);
        let _ = tokio::time::timeout(SYNC_TIMEOUT, self.slices.synced()).await;
        loop {
            let surveyed = self.survey().await;
            let applied = self.apply(surveyed.clone(), &mut remembered).await;
            let Checked { findings, obstacles, refuses } = applied.unwrap_or_else(|error| {
                let problems = vec![format!("cannot check the host's firewall: {error}")];
                Checked { findings: Findings { problems, warnings: Vec::new() }, ..Checked::default() }
            });
            // Warnings are only logged, since nothing may be wrong.
            let warnings = [&obstacles[..], &findings.problems, &findings.warnings].concat();
            warnings.iter().filter(|one| !logged.contains(*one)).for_each(|one| tracing::warn!("{one}"));
            logged = warnings;
            let checked = Instant::now();
            // A change can fail while the firewall is being reloaded.
            cut_off_since = obstacles.first().map(|_| cut_off_since.unwrap_or(checked));
            let lasts = cut_off_since.is_some_and(|since| checked - since >= SURVEY_PERIOD);
            self.network.set_fault(obstacles.first().filter(|_| lasts).cloned());
            self.status.set_problems(Subject::AcceptRule, obstacles);
            self.status.set_problems(Subject::Firewall, findings.problems);
            loop {
                let debounced = &remembered.debounced;
                let is_due = changes.wait(SURVEY_PERIOD).await
                    || debounced.is_pending()
                    || cut_off_since.is_some()
                    || (refuses || debounced.relies_on_evaluation()) && !surveyed.legacy.is_empty()
                    || checked.elapsed() >= PERIOD;
                if is_due || self.survey().await != surveyed {
                    break;
                }
            }
        }
    }

    /// The names of the uplinks and of the tunnels.
    fn interfaces(&self) -> Vec<String> {
        let mut interfaces = self.uplinks.borrow().names.clone();
        interfaces.extend(TUNNEL_NAMES.into_iter().chain([egress_link::NAME]).map(str::to_owned));
        interfaces
    }

    async fn survey(&self) -> Surveyed {
        let survey = Survey { pods: self.cidrs.all(), interfaces: self.interfaces() };
        let surveyed = tokio::task::spawn_blocking(move || survey.run()).await;
        surveyed.unwrap_or_else(|error| Surveyed::unreadable("the host", &error.into()))
    }

    /// Checks the firewall and sets the path.
    async fn apply(&self, surveyed: Surveyed, remembered: &mut Remembered) -> anyhow::Result<Checked> {
        let (traffic, each) = (self.traffic, self.traffic.for_each_cidr(&self.cidrs));
        let servers = self.slices.labelled("kube-system", SERVICE_NAME, "kube-dns");
        // None if the servers are pods in any of the CIDRs.
        let dns = each.iter().map(|traffic| dns_port(&servers, traffic.pods)).min().flatten();
        let (uplinks, dataplane) = (self.uplinks.borrow().clone(), self.dataplane.0.clone());
        let (setting, pods, services) = (self.setting, self.cidrs.all(), self.services.clone());
        let (interfaces, followed) = (self.interfaces(), remembered.ports.take());
        let (mut next, mut policy) = (remembered.debounced.clone(), std::mem::take(&mut remembered.policy));
        let apply = move || {
            let listed = Rules::try_read();
            let unlisted = if listed.is_none() { survey::dropping_chain() } else { None };
            let rules = listed.unwrap_or_default();
            let own = interface_of(traffic.node).or_else(|| uplinks.main_name()).unwrap_or_default();
            let refusal = rules.refusal(&pods, &uplinks.names, &surveyed.chains());
            let refuses = refusal.is_some();
            let found = surveyed.find(&rules, refusal, &own, traffic.tunnel_port);
            let (path, reason) = choice::choose(setting, next.update(found, Instant::now()));
            // The accept rule is there for as long as the kernel forwards.
            if path == Forwarding::Bypass {
                dataplane.set_forwarding(path)?;
            }
            // A firewall that does not refuse on an uplink gets no rule for the tunnel's sake.
            let names = if refuses { &interfaces } else { &uplinks.names };
            let Checked { mut findings, mut obstacles, .. } =
                keep_accept_rule((&rules, &mut policy), setting, path, &pods, names);
            dataplane.set_forwarding(path)?;
            let unlisted = unlisted.filter(|_| setting == HostRouting::Auto);
            let cause = "`nft` is not installed: install the package nftables";
            obstacles.extend(unlisted.map(|chain| explain_missing_rule(&chain, cause)));
            findings.problems.extend(explain_diversions(&pods));
            let has_tunnel = dataplane.has_tunnel()?;
            for local in each.iter().map(|traffic| traffic.check(&rules, &own, has_tunnel, dns)) {
                let further: Vec<String> =
                    local.problems.into_iter().filter(|one| !findings.problems.contains(one)).collect();
                findings.problems.extend(further);
                findings.warnings.extend(local.warnings);
            }
            let mut followed = (setting != HostRouting::Ebpf && rules != Rules::default())
                .then(|| followed.unwrap_or_else(|| ExternalPorts::follow(&services)));
            if let Some(ports) = &mut followed {
                findings.problems.extend(rules.explain_ineffective(&ports.all(traffic.node.into())));
            }
            let report = RoutingReport { ebpf: path != Forwarding::Kernel, reason };
            let remembered = Remembered { debounced: next, ports: followed, policy };
            anyhow::Ok((Checked { findings, obstacles, refuses }, report, remembered))
        };
        let (result, report, next) = tokio::task::spawn_blocking(apply).await??;
        *remembered = next;
        if self.status.host_routing().as_ref() != Some(&report) {
            tracing::info!(path = report.path(), reason = report.reason, "host routing");
            self.status.set_host_routing(report);
        }
        Ok(result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routes::isolated::isolated;
    use std::process::Command;

    #[test]
    fn the_accept_rule_is_there_only_while_the_kernel_forwards_by_the_agents_choice() {
        isolated(async || {
            let (pods, uplinks) = (["10.244.0.0/16".parse().unwrap()], ["eth0".to_owned()]);
            let iptables = |words: &str| {
                let done = Command::new("iptables-nft").args(words.split(' ')).output().unwrap();
                assert!(done.status.success(), "{done:?}");
                String::from_utf8(done.stdout).unwrap()
            };
            iptables("-P FORWARD DROP");
            for (setting, path, entries, problems) in [
                (HostRouting::Auto, Forwarding::Kernel, 2, 0),
                (HostRouting::Auto, Forwarding::Bypass, 0, 0),
                (HostRouting::Auto, Forwarding::Kernel, 2, 0),
                (HostRouting::Kernel, Forwarding::Kernel, 0, 1),
                (HostRouting::Ebpf, Forwarding::Bypass, 0, 0),
            ] {
                let Checked { findings, obstacles, .. } = keep_accept_rule(
                    (&Rules::read(), &mut Policy::default()),
                    setting,
                    path,
                    &pods,
                    &uplinks,
                );
                assert_eq!(obstacles, [""; 0]);
                let found =
                    (iptables("-S FORWARD").matches("10.244.0.0/16").count(), findings.problems.len());
                assert_eq!(found, (entries, problems), "{setting:?} {path:?}: {findings:?}");
            }
        });
    }

    #[test]
    fn drops_of_the_nodes_own_traffic_are_reported() {
        let traffic = RequiredTraffic {
            node: [192, 0, 2, 10].into(),
            pods: "10.244.0.0/16".parse().unwrap(),
            port: 10_250,
            tunnel_port: 4789,
        };
        let filters = |input: &str, forward: &str| {
            Rules::parse("", &format!("*filter\n:INPUT {input}\n:FORWARD {forward}\nCOMMIT\n"))
        };
        let judge = |rules: &Rules, has_tunnel| traffic.check(rules, "wg0", has_tunnel, Some(53));
        let none = Findings::default();
        assert_eq!(judge(&filters("ACCEPT", "DROP"), true), none);
        let open = filters("DROP\n-A INPUT -i wg0 -j ACCEPT\n-A INPUT -i skep+ -j ACCEPT", "ACCEPT");
        assert_eq!(judge(&open, true), none, "other nodes arrive on the interface with the node's address");
        let unknown = judge(&filters("DROP\n-A INPUT -m set --match-set a src -j ACCEPT", "ACCEPT"), false);
        assert!(unknown.problems.is_empty() && unknown.warnings.len() == 1, "{unknown:?}");
        let input = judge(&filters("DROP", "ACCEPT"), false);
        assert_eq!(input.problems.len(), 1, "{input:?}");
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
