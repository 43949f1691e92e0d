//! Writes the policies that allow what was seen. Pure.

use super::records::{End, Link, NEVER_SEEN, Records};
use super::selectors::{JOB_NAME, Labels, Selector, is_renewed, selector};
use super::services::{Port, Service};
use crate::output::{fill, printable_line};
use skep_base::cidr::IpNet;
use skep_policy::DNS_PORT;
use skep_reports::SeenPod;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

type Ports<'a> = BTreeSet<(Port<'a>, &'a str)>;
/// The lines of a peer in YAML, and the comment that names it.
type Peer = (Vec<String>, String);

/// The line before a rule that is commented out.
const WIDE: &str = "# This rule allows more than was seen. Narrow it, or remove its `# `.";

/// What [`policies`] returns.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Suggested {
    /// The policies as YAML.
    pub(super) text: String,
    /// What is incomplete about them.
    pub(super) notes: Vec<String>,
}

impl Suggested {
    /// Whether a rule is commented out.
    pub(super) fn needs_decision(&self) -> bool {
        self.text.contains(WIDE)
    }
}

/// Whether the lines of a peer stand for a whole namespace, or for all addresses.
fn is_wide(lines: &[String]) -> bool {
    lines
        .iter()
        .any(|line| line == "podSelector: {}" || line.starts_with("ipBlock:") && line.contains("/0\""))
}

/// What a workload needs.
#[derive(Default)]
struct Rules<'a> {
    ingress: BTreeMap<Peer, Ports<'a>>,
    egress: BTreeMap<Peer, Ports<'a>>,
    /// As `NAME:PORT`.
    domains: BTreeSet<String>,
}

struct Suggestion<'a> {
    namespace: &'a str,
    /// By namespace.
    pods: BTreeMap<&'a str, Vec<&'a SeenPod>>,
    pod_ranges: BTreeSet<IpNet>,
    /// By namespace and workload.
    selectors: BTreeMap<(&'a str, &'a str), Selector<'a>>,
    notes: BTreeSet<String>,
}

/// A text in YAML, in quotes unless it surely needs none.
fn scalar(text: &str) -> String {
    let is_word = text.starts_with(|first: char| first.is_ascii_alphabetic())
        && text.chars().all(|one| one.is_ascii_alphanumeric() || "-./_".contains(one));
    let has_type = ["true", "false", "yes", "no", "y", "n", "on", "off", "null", "nan", "inf"]
        .contains(&&*text.to_lowercase());
    if is_word && !has_type {
        text.to_owned()
    } else {
        serde_json::Value::from(printable_line(text)).to_string()
    }
}

/// The lines of a field with a label selector.
fn label_selector(field: &str, labels: &Labels<'_>) -> Vec<String> {
    let pairs: Vec<String> =
        labels.iter().map(|(key, value)| format!("{}: {}", scalar(key), scalar(value))).collect();
    match &pairs[..] {
        [] => vec![format!("{field}: {{}}")],
        [one] => vec![format!("{field}:"), format!("  matchLabels: {{{one}}}")],
        _ => [format!("{field}:"), "  matchLabels:".to_owned()]
            .into_iter()
            .chain(pairs.iter().map(|pair| format!("    {pair}")))
            .collect(),
    }
}

fn pods_in(namespace: Option<&str>, labels: &Labels<'_>) -> Vec<String> {
    let namespace = namespace
        .map(|name| label_selector("namespaceSelector", &[("kubernetes.io/metadata.name", name)].into()));
    [namespace.unwrap_or_default(), label_selector("podSelector", labels)].concat()
}

impl<'a> Suggestion<'a> {
    fn selector(&mut self, pod: &'a SeenPod) -> &Selector<'a> {
        let SeenPod { namespace, workload, .. } = pod;
        self.selectors.entry((namespace, workload)).or_insert_with(|| {
            let found = selector(workload, &[self.pods.get(&**namespace).map_or(&[][..], Vec::as_slice), &[pod]].concat());
            if found.labels.is_empty() {
                self.notes.insert(format!(
                    "{namespace}/{workload} has no stable label, so it gets no policy, and a rule for it has to allow its whole namespace. Add a label to its pod template."
                ));
            } else if !found.also.is_empty() {
                self.notes.insert(format!("The labels of {namespace}/{workload} also select {}.", found.also.join(", ")));
            }
            if found.labels.contains_key(JOB_NAME) {
                self.notes.insert(format!(
                    "{namespace}/{workload} is selected by the name of its Job, so Jobs with other names are refused. Add a label to its pod template."
                ));
            }
            found
        })
    }

    /// The peers that stand for a side.
    fn peers(&mut self, end: &End<'a>) -> Vec<Peer> {
        let blocks = match end {
            End::Pod(pod) => {
                let namespace = Some(&*pod.namespace).filter(|name| *name != self.namespace);
                vec![pods_in(namespace, &self.selector(pod).labels)]
            }
            End::Dns => {
                let dns = skep_policy::dns_pod();
                vec![pods_in(
                    Some(&dns.namespace),
                    &dns.labels.iter().map(|(key, value)| (&**key, &**value)).collect(),
                )]
            }
            End::Machines { addresses, has_more: false, .. } => addresses
                .iter()
                .map(|address| vec![format!("ipBlock: {{cidr: \"{}\"}}", IpNet::from(*address))])
                .collect(),
            End::Machines { addresses, .. } => {
                let families: BTreeSet<bool> = addresses.iter().map(IpAddr::is_ipv4).collect();
                families.into_iter().map(|is_ipv4| self.all_but_pods(is_ipv4)).collect()
            }
            End::Domain(..) | End::Unknown(_) => Vec::new(),
        };
        blocks.into_iter().map(|lines| (lines, end.to_string())).collect()
    }

    /// The peers for a server and all other pods of a Service, also later ones. A selector that the other includes is left out.
    fn peers_behind(&mut self, service: &Service, server: &End<'a>) -> Vec<Peer> {
        let all: Labels<'_> =
            service.view.spec.selector_labels().filter(|(key, _)| !is_renewed(key)).collect();
        let (&End::Pod(pod), false) = (server, all.is_empty()) else { return self.peers(server) };
        let own = self.selector(pod).labels.clone();
        let includes = |wide: &Labels<'_>, narrow: &Labels<'_>| {
            wide.iter().all(|(key, value)| narrow.get(*key).is_some_and(|other| other == value))
        };
        if !own.is_empty() && includes(&own, &all) {
            return self.peers(server);
        }
        let is_enough = includes(&all, &own) || (own.is_empty() && service.selects(pod));
        let mut peers = if is_enough { Vec::new() } else { self.peers(server) };
        let namespace = Some(&*service.namespace).filter(|name| *name != self.namespace);
        peers.push((pods_in(namespace, &all), service.to_string()));
        peers
    }

    fn all_but_pods(&self, is_ipv4: bool) -> Vec<String> {
        let pods = self.pod_ranges.iter().filter(|range| range.addr().is_ipv4() == is_ipv4);
        let except: Vec<String> = pods.map(|range| format!("\"{range}\"")).collect();
        vec![format!(
            "ipBlock: {{cidr: \"{}\", except: [{}]}}",
            if is_ipv4 { "0.0.0.0/0" } else { "::/0" },
            except.join(", ")
        )]
    }

    /// Adds a connection to the rules of its client or its server.
    fn add(&mut self, rules: &mut Rules<'a>, link: &Link<'a>, is_client: bool) {
        let (other, peers) =
            if is_client { (&link.server, &mut rules.egress) } else { (&link.client, &mut rules.ingress) };
        self.notes.extend(link.gap());
        self.notes
            .extend(link.reason.iter().map(|reason| format!("{reason}, so both are allowed the same work.")));
        if let End::Machines { has_more: true, .. } = other {
            let Link { client, server, port, protocol, .. } = link;
            self.notes.insert(format!("{client} to {server}, {port}/{protocol}: there were too many addresses to list, so a rule has to allow all but those of pods."));
        }
        if !is_client && matches!(other, End::Machines { name: "nodes", .. }) {
            self.notes.insert(format!(
                "{} has nodes as clients. If they pass on external clients, the addresses change when a load balancer moves: allow all \
                 nodes and those clients, or remove `from` in that rule.",
                link.server
            ));
        }
        // A client repeats a query over TCP if the response is long.
        let dns = ["TCP", "UDP"].map(|protocol| (Port::Number(DNS_PORT), protocol));
        let port = link.service.map_or(Port::Number(link.port), |(_, target)| target);
        let ports = if link.port == DNS_PORT { &dns[..] } else { &[(port, link.protocol)] };
        let found = match link.service {
            Some((service, _)) if is_client => self.peers_behind(service, other),
            _ => self.peers(other),
        };
        for peer in found {
            peers.entry(peer).or_default().extend(ports);
        }
        if let End::Domain(name, _) = other {
            rules.domains.insert(format!("{name}:{}", link.port));
            // The lookup may be older than the period.
            self.peers(&End::Dns).into_iter().for_each(|peer| peers.entry(peer).or_default().extend(dns));
        }
    }
}

/// The lines of the rules for one direction. Peers with the same ports share a rule. Unless they are allowed, wide peers get rules of their
/// own, which are commented out as a whole: a rule without peers would allow everything.
fn direction(field: &str, side: &str, peers: &BTreeMap<Peer, Ports<'_>>, allows_wide: bool) -> Vec<String> {
    let mut by_ports: BTreeMap<_, BTreeMap<&[String], &str>> = BTreeMap::new();
    for ((lines, name), ports) in peers {
        let withheld = (!allows_wide && is_wide(lines)).then_some(&lines[..]);
        by_ports.entry((withheld, ports)).or_default().insert(lines, name);
    }
    let mut out = Vec::from_iter((!peers.is_empty()).then(|| format!("{field}:")));
    for ((withheld, ports), peers) in by_ports {
        out.extend(withheld.map(|_| WIDE.to_owned()));
        let start = out.len();
        out.push(format!("- {side}:"));
        for (lines, name) in peers {
            let first = format!("  - {} # {}", lines[0], printable_line(name));
            out.extend([first].into_iter().chain(lines[1..].iter().map(|line| format!("    {line}"))));
        }
        let port = |(port, protocol): &(Port<'_>, &str)| {
            let port = match port {
                Port::Number(number) => number.to_string(),
                Port::Name(name) => scalar(name),
            };
            match *protocol {
                "TCP" => format!("{{port: {port}}}"),
                other => format!("{{port: {port}, protocol: {}}}", scalar(other)),
            }
        };
        let ports: Vec<String> = ports.iter().map(port).collect();
        match ports.len() {
            ..=3 => out.push(format!("  ports: [{}]", ports.join(", "))),
            _ => out.extend(
                ["  ports:".to_owned()].into_iter().chain(ports.iter().map(|port| format!("  - {port}"))),
            ),
        }
        if withheld.is_some() {
            out[start..].iter_mut().for_each(|line| line.insert_str(0, "# "));
        }
    }
    out
}

fn policy(
    namespace: &str,
    workload: &str,
    labels: &Labels<'_>,
    rules: &Rules<'_>,
    allows_wide: bool,
) -> String {
    let (name, namespace) = (scalar(&format!("{workload}-seen")), scalar(namespace));
    let mut text = format!(
        "---\napiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata:\n  name: {name}\n  namespace: {namespace}\n"
    );
    if !rules.domains.is_empty() {
        let domains: Vec<String> = rules.domains.iter().map(|domain| printable_line(domain)).collect();
        text += &format!(
            "  annotations:\n    skep.dev/egress-domains: >-\n      {}\n",
            domains.join(",\n      ")
        );
    }
    let types = vec!["policyTypes: [Ingress, Egress]".to_owned()];
    let spec = [
        label_selector("podSelector", labels),
        types,
        direction("ingress", "from", &rules.ingress, allows_wide),
        direction("egress", "to", &rules.egress, allows_wide),
    ];
    text + "spec:\n" + &spec.concat().iter().map(|line| format!("  {line}\n")).collect::<String>()
}

/// The policies for a namespace; `None` if it had no pods.
pub(super) fn policies(records: &Records, namespace: &str, allows_wide: bool) -> Option<Suggested> {
    let mut pods: BTreeMap<&str, Vec<&SeenPod>> = BTreeMap::new();
    records.pods().for_each(|pod| pods.entry(&pod.namespace).or_default().push(pod));
    // A workload that is gone needs a policy only if it had connections, as a CronJob has.
    let running = pods.get(namespace)?.iter().filter(|pod| pod.until.is_none());
    let mut workloads: BTreeMap<&str, (&SeenPod, Rules<'_>)> =
        running.map(|pod| (&*pod.workload, (*pod, Rules::default()))).collect();
    let mut suggestion = Suggestion {
        namespace,
        pods,
        pod_ranges: records.pod_ranges(),
        selectors: BTreeMap::new(),
        notes: BTreeSet::new(),
    };
    for link in records.links() {
        for (end, is_client) in [(&link.client, true), (&link.server, false)] {
            if let &End::Pod(pod) = end
                && pod.namespace == namespace
            {
                suggestion.add(
                    &mut workloads.entry(&pod.workload).or_insert_with(|| (pod, Rules::default())).1,
                    &link,
                    is_client,
                );
            }
        }
    }
    let mut policies = String::new();
    for (workload, (pod, rules)) in workloads {
        let labels = suggestion.selector(pod).labels.clone();
        if labels.is_empty() {
            continue;
        }
        if rules.ingress.is_empty() && rules.egress.is_empty() {
            suggestion
                .notes
                .insert(format!("{namespace}/{workload} had no connections, so its policy refuses all."));
        }
        policies += &policy(namespace, workload, &labels, &rules, allows_wide);
    }
    let notes: Vec<String> = records.notes().into_iter().chain(suggestion.notes).collect();
    let head = [
        format!("These policies allow the connections that were seen {}.", records.period()),
        NEVER_SEEN.to_owned(),
    ];
    let comment = |note: &String| fill("# ", &printable_line(note)).replace("\n ", "\n#") + "\n";
    Some(Suggested { text: head.iter().chain(&notes).map(comment).collect::<String>() + &policies, notes })
}
