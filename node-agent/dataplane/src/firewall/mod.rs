//! Checks the host's own netfilter rules, which Skep never changes: whether they drop packets that a node needs, and
//! which rule does.
//!
//! [`Rules`] are parsed from the output of `iptables-save` and `nft -j list ruleset`, and evaluated for the first
//! packet of a connection as in the kernel. If a rule depends on something unknown, both of its results are followed.

mod connection;
mod legacy;
mod parse;
mod programs;

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::process::Command;

use nix::net::if_::InterfaceFlags;

use crate::config::Ipv4Cidr;

pub use connection::Connection;
pub use legacy::{IpFamily, legacy_chain};
pub use programs::ingress_programs;

/// A hook of netfilter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hook {
    /// Packets to the host itself.
    Input,
    /// Forwarded packets.
    Forward,
}

/// The first packet of a connection.
#[derive(Clone, Debug)]
pub struct Flow {
    /// What the connection is for.
    name: String,
    /// The hook that it passes.
    hook: Hook,
    /// The input interface.
    input: String,
    /// The output interface, if it is forwarded.
    output: String,
    source: IpAddr,
    destination: IpAddr,
    /// `tcp` or `udp`.
    protocol: &'static str,
    port: u16,
    /// The source addresses of such connections, for the remedy.
    network: String,
}

/// A port that a machine of a cluster serves.
#[derive(Clone, Copy, Debug)]
pub struct Port {
    /// The purpose of the connection, such as `DNS of pods`.
    pub name: &'static str,
    /// `tcp` or `udp`.
    pub protocol: &'static str,
    /// Its number.
    pub port: u16,
}

/// A machine of a cluster, as far as firewall rules matter.
#[derive(Clone, Copy, Debug)]
pub struct Machine<'a> {
    /// The interface to other machines.
    pub uplink: &'a str,
    /// Its address.
    pub address: Ipv4Addr,
    /// The pod CIDR.
    pub pods: Ipv4Cidr,
    /// Ports that pods connect to.
    pub from_pods: &'a [Port],
    /// Ports that other machines of the cluster connect to.
    pub from_machines: &'a [Port],
}

/// The interface on which other machines reach an address of this one; `None` if none has it but the loopback interface.
#[must_use]
pub fn interface_of(address: Ipv4Addr) -> Option<String> {
    let mut all =
        nix::ifaddrs::getifaddrs().ok()?.filter(|one| !one.flags.contains(InterfaceFlags::IFF_LOOPBACK));
    let found =
        all.find(|one| one.address.and_then(|own| Some(own.as_sockaddr_in()?.ip())) == Some(address))?;
    // The name of an alias has a suffix.
    found.interface_name.split(':').next().map(str::to_owned)
}

/// Name of a pod's interface.
const POD: &str = "skep00000000000";

impl Machine<'_> {
    /// Forwarded connections: from pods to external addresses, and the other way.
    #[must_use]
    pub fn forwarded(&self) -> [Flow; 2] {
        let outside = IpAddr::from([198, 51, 100, 7]); // documentation address (RFC 5737)
        let out = Flow {
            name: "traffic of pods".to_owned(),
            hook: Hook::Forward,
            input: POD.to_owned(),
            output: self.uplink.to_owned(),
            source: self.pod(),
            destination: outside,
            protocol: "tcp",
            port: 443,
            network: self.pod_network(),
        };
        let back = Flow {
            input: self.uplink.to_owned(),
            output: POD.to_owned(),
            source: outside,
            destination: self.pod(),
            ..out.clone()
        };
        [out, back]
    }

    /// Connections to the machine itself.
    #[must_use]
    pub fn received(&self) -> Vec<Flow> {
        let flow = |port: &Port, input: &str, source, network| Flow {
            name: format!("{} ({} port {})", port.name, port.protocol.to_uppercase(), port.port),
            hook: Hook::Input,
            input: input.to_owned(),
            output: String::new(),
            source,
            destination: self.address.into(),
            protocol: port.protocol,
            port: port.port,
            network,
        };
        let pods = self.from_pods.iter().map(|port| flow(port, POD, self.pod(), self.pod_network()));
        // Other machines are usually on the same network.
        let machines = self.from_machines.iter().map(|port| {
            flow(port, self.uplink, self.address.into(), "ADDRESS of each other node".to_owned())
        });
        pods.chain(machines).collect()
    }

    fn pod(&self) -> IpAddr {
        Ipv4Addr::from_bits(self.pods.addr.to_bits().saturating_add(2)).into()
    }

    fn pod_network(&self) -> String {
        format!("{}/{}", self.pods.addr, self.pods.prefix)
    }
}

/// What a condition compares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Field {
    Input,
    Output,
    Source,
    Destination,
    /// `ipv4` or `ipv6`.
    Family,
    Protocol,
    Port,
    /// State of the connection, which is `new`.
    State,
    /// Whether the kernel applied NAT to the connection, which is false.
    Translated,
    /// Type of the destination address, `local` or `unicast`.
    DestinationType,
    /// Mark of the packet, which is 0.
    Mark,
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Value {
    /// A word; with `*` at its end a prefix.
    Word(String),
    /// A network.
    Net(IpAddr, u8),
    /// An inclusive range of numbers.
    Range(u32, u32),
}

/// A condition: true if one of the values matches, or, if negated, none.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Condition {
    field: Field,
    negated: bool,
    values: Vec<Value>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Verdict {
    Accept,
    Drop,
    Return,
    Jump(String),
    Goto(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Rule {
    conditions: Vec<Condition>,
    verdict: Verdict,
    /// The rule as its tool shows it.
    text: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Chain {
    /// The hook, for a base chain.
    hook: Option<Hook>,
    drops: bool,
    rules: Vec<Rule>,
}

/// The rules of a network namespace: chains by table and name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    chains: BTreeMap<(String, String), Chain>,
}

/// A rule, or the policy of a chain, and where it is.
#[derive(Clone, Copy, Debug)]
struct RuleLocation<'a> {
    table: &'a str,
    chain: &'a str,
    rule: &'a str,
}

impl fmt::Display for RuleLocation<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, chain {} of table {}", self.rule, self.chain, self.table)
    }
}

/// What may happen to a packet in a chain: one of these, unless a rule depends on something unknown.
#[derive(Clone, Copy, Debug, Default)]
struct Outcomes<'a> {
    accepted: bool,
    /// The last rule that may drop the packet.
    dropped: Option<RuleLocation<'a>>,
    /// The packet may leave the chain without a verdict.
    returned: bool,
    /// The first rule of which it is unknown whether it applies.
    unknown: Option<RuleLocation<'a>>,
}

/// Maximum depth of jumps that is evaluated.
const MAX_DEPTH: usize = 16;

impl Condition {
    /// Whether a connection matches; `None` if that is unknown.
    fn matches(&self, flow: &Flow) -> Option<bool> {
        let word = |is: &str| {
            self.values.iter().any(|value| match value {
                Value::Word(word) => match word.strip_suffix('*') {
                    Some(start) => is.starts_with(start),
                    None => word == is,
                },
                _ => false,
            })
        };
        let number =
            |is: u32| self.values.iter().any(|v| matches!(v, Value::Range(a, b) if (*a..=*b).contains(&is)));
        let net = |is| {
            self.values.iter().any(|v| matches!(v, Value::Net(ip, prefix) if contains(*ip, *prefix, is)))
        };
        let found = match self.field {
            Field::Input => word(&flow.input),
            Field::Output => flow.hook == Hook::Forward && word(&flow.output),
            Field::Source => net(flow.source),
            Field::Destination => net(flow.destination),
            Field::Family => word(if flow.source.is_ipv4() { "ipv4" } else { "ipv6" }),
            Field::Protocol => word(flow.protocol),
            Field::Port => number(flow.port.into()),
            Field::State => word("new"),
            Field::Translated => false,
            Field::DestinationType => word(if flow.hook == Hook::Input { "local" } else { "unicast" }),
            Field::Mark => number(0),
            Field::Unknown => return None,
        };
        Some(found != self.negated)
    }
}

fn contains(net: IpAddr, prefix: u8, ip: IpAddr) -> bool {
    let (a, b, width) = match (net, ip) {
        (IpAddr::V4(a), IpAddr::V4(b)) => (u128::from(a.to_bits()), u128::from(b.to_bits()), 32),
        (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits(), b.to_bits(), 128),
        _ => return false,
    };
    let rest = u32::from(width - prefix.min(width));
    (a ^ b).checked_shr(rest).unwrap_or(0) == 0
}

impl Rules {
    /// Reads the rules of this network namespace. If no program that lists them is installed, the result is empty.
    #[must_use]
    pub fn read() -> Self {
        Self::try_read().unwrap_or_default()
    }

    /// Reads the rules of this network namespace with the programs that list them; `None` if none of these is installed,
    /// as in a container image.
    #[must_use]
    pub fn try_read() -> Option<Self> {
        // `PATH` may lack the directories of system administration programs.
        let path = std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin";
        let mut is_installed = false;
        let mut output_of = |program: &str, words: &[&str]| {
            let output = Command::new(program).args(words).env("PATH", &path).output();
            is_installed |= output.is_ok();
            output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
        };
        // `-t` omits the elements of large sets. `-n` would show numbers instead of states and protocols.
        let nftables = output_of("nft", &["-jt", "list", "ruleset"]);
        // With a table's name as argument, the legacy program would create that table.
        let (iptables, legacy) = (output_of("iptables-save", &[]), output_of("iptables-legacy-save", &[]));
        is_installed.then(|| Self::parse(&nftables, &iptables, &legacy))
    }

    /// Parses the output of `nft -jt list ruleset`, `iptables-save` and `iptables-legacy-save`.
    #[must_use]
    pub fn parse(nftables: &str, iptables: &str, legacy: &str) -> Self {
        let mut rules = Self::default();
        rules.add_nftables(nftables);
        rules.add_iptables(iptables);
        rules.add_table(legacy, "filter (iptables-legacy)");
        rules
    }

    /// One sentence with the rule that drops a connection, and the remedy; `None` if no rule certainly does.
    #[must_use]
    pub fn explain_drop(&self, flow: &Flow) -> Option<String> {
        let rule = self.certain_drop(flow)?;
        Some(format!("{} is blocked by the host's firewall ({rule}): {}", flow.name, self.remedy(rule, flow)))
    }

    /// The rule that drops a connection, with its chain and table; `None` if no rule certainly does.
    #[must_use]
    pub fn dropping_rule(&self, flow: &Flow) -> Option<String> {
        self.certain_drop(flow).map(|rule| rule.to_string())
    }

    fn certain_drop<'a>(&'a self, flow: &'a Flow) -> Option<RuleLocation<'a>> {
        self.outcomes(flow).find_map(|outcomes| outcomes.dropped.filter(|_| !outcomes.accepted))
    }

    /// One sentence about the connections that a rule with an unknown condition may drop; `None` if there are none.
    #[must_use]
    pub fn explain_doubt(&self, flows: &[Flow]) -> Option<String> {
        let doubt = |flow| self.outcomes(flow).find_map(|outcomes| outcomes.dropped.and(outcomes.unknown));
        let undecided = flows.iter().filter(|flow| self.explain_drop(flow).is_none());
        let doubts: Vec<(&Flow, RuleLocation<'_>)> =
            undecided.filter_map(|flow| Some((flow, doubt(flow)?))).collect();
        let &(first, rule) = doubts.first()?;
        let mut names: Vec<&str> = doubts.iter().map(|(flow, _)| flow.name.as_str()).collect();
        names.sort_unstable();
        names.dedup();
        Some(format!(
            "the host's firewall may block {}, depending on a condition that Skep cannot evaluate ({rule}): if it does, {}",
            names.join("; "),
            self.remedy(rule, first)
        ))
    }

    fn remedy(&self, rule: RuleLocation<'_>, flow: &Flow) -> String {
        let network = &flow.network;
        if rule.table.ends_with(" firewalld") {
            format!(
                "run `firewall-cmd --permanent --zone=trusted --add-source={network}` and `firewall-cmd --reload`"
            )
        } else if self.chains.keys().any(|(_, name)| name.starts_with("ufw-")) {
            let route = if flow.hook == Hook::Forward { "route " } else { "" };
            format!("run `ufw {route}allow from {network}`")
        } else {
            format!("accept packets from {network} there")
        }
    }

    /// The outcomes of each base chain that a connection passes.
    fn outcomes<'a>(&'a self, flow: &'a Flow) -> impl Iterator<Item = Outcomes<'a>> {
        let entries = self.chains.iter().filter(|(_, chain)| chain.hook == Some(flow.hook));
        entries.filter_map(|((table, name), chain)| {
            let mut outcomes = self.evaluate(table, name, flow, 0)?;
            if outcomes.returned && chain.drops {
                outcomes.dropped = Some(RuleLocation { table, chain: name, rule: "policy drop" });
            }
            outcomes.accepted |= outcomes.returned && !chain.drops;
            Some(outcomes)
        })
    }

    /// `None` for a target that is no chain.
    fn evaluate<'a>(
        &'a self,
        table: &'a str,
        name: &'a str,
        flow: &Flow,
        depth: usize,
    ) -> Option<Outcomes<'a>> {
        let chain = self.chains.get(&(table.to_owned(), name.to_owned())).filter(|_| depth < MAX_DEPTH)?;
        let (mut all, none) = (Outcomes::default(), Outcomes::default());
        for rule in &chain.rules {
            let matches: Vec<Option<bool>> = rule.conditions.iter().map(|c| c.matches(flow)).collect();
            if matches.contains(&Some(false)) {
                continue;
            }
            let here = Some(RuleLocation { table, chain: name, rule: &rule.text });
            let one = match &rule.verdict {
                Verdict::Accept => Outcomes { accepted: true, ..none },
                Verdict::Drop => Outcomes { dropped: here, ..none },
                Verdict::Return => Outcomes { returned: true, ..none },
                Verdict::Jump(to) | Verdict::Goto(to) => {
                    let unknown = Outcomes { accepted: true, unknown: here, ..none };
                    self.evaluate(table, to, flow, depth + 1).unwrap_or(unknown)
                }
            };
            let continues = one.returned && matches!(rule.verdict, Verdict::Jump(_));
            if continues && !one.accepted && one.dropped.is_none() {
                continue;
            }
            let is_certain = !matches.contains(&None);
            all = Outcomes {
                accepted: all.accepted || one.accepted,
                dropped: one.dropped.or(all.dropped),
                returned: all.returned || one.returned && !continues,
                unknown: all.unknown.or(if is_certain { one.unknown } else { here }),
            };
            if is_certain && !continues {
                return Some(all);
            }
        }
        Some(Outcomes { returned: true, ..all })
    }
}

#[cfg(test)]
mod tests;
