//! Divides IP addresses into classes, whose members all rules treat alike.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use skep_abi::Addr;
use skep_abi::policy::ANY_CLASS;
use skep_abi::proto::{TCP, UDP};
use skep_object::domain;

use crate::blocks::{Block, BlockMap};
use crate::digest::{Digest, Id, Numbers};
use crate::peer::{Members, Peer};
use crate::rule_set::RuleSet;
use crate::selection::PodSelectors;
use crate::{Cluster, Labels, NamedPort, Pod};

/// The port on which clients expect DNS.
pub const DNS_PORT: u16 = 53;

/// The classes of all addresses, as far as rules distinguish them: by the peers to which an address belongs, and by the ports with
/// names that rules have.
#[derive(Debug, Default)]
pub(crate) struct Classes {
    /// Class of each address that needs one of its own.
    pub(crate) addresses: BTreeMap<Addr, u64>,
    /// Class of all other addresses in a block.
    pub(crate) blocks: BTreeMap<(Addr, u32), u64>,
    /// Peers and ports of the members of each class.
    pub(crate) members: BTreeMap<u64, Vec<Id>>,
    /// The ports among them.
    pub(crate) ports: BTreeMap<Id, NamedPort>,
    /// Classes of DNS servers, which are not in `members`.
    pub(crate) servers: Vec<DnsClass>,
    numbers: Numbers,
}

/// The class of a [`Server`](crate::Server).
#[derive(Debug)]
pub(crate) struct DnsClass {
    /// Its number.
    pub(crate) class: u64,
    /// The peers to which its address belongs.
    pub(crate) peers: Vec<Id>,
    /// The peers to which the server belongs, and its named ports.
    pub(crate) as_pod: Vec<Id>,
    /// The ports on which it listens.
    pub(crate) ports: BTreeSet<u16>,
}

impl Classes {
    /// Divides the addresses by what these rules distinguish.
    pub(crate) fn new(cluster: &Cluster, sets: &BTreeMap<u64, RuleSet>) -> Self {
        let mut classes = Self::default();
        if sets.is_empty() {
            return classes;
        }
        let peers: BTreeMap<Id, &Peer> =
            sets.values().flat_map(|set| &set.peers).map(|(id, peer)| (*id, &**peer)).collect();
        let port_names: BTreeSet<&str> =
            sets.values().flat_map(|set| &set.port_names).map(|name| &**name).collect();
        let selectors = peers.values().filter_map(|peer| Some((peer.pod_selector()?, peer.id)));
        let mut pod_peers = PodSelectors::new(selectors, &cluster.namespaces);
        let (blocks, block_peers) = classes.add_blocks(&peers);
        let domain_peers = domain_peers(&peers, &cluster.domains);

        // Equal pods are matched once, whether they are shared or not.
        let (mut shared, mut equal) = (HashMap::new(), HashMap::new());
        let mut contents: Vec<Vec<Id>> = Vec::new();
        let mut known: HashMap<(usize, usize), u64> = HashMap::new();
        for (&address, pod) in &cluster.addresses {
            let index = *shared.entry(Arc::as_ptr(pod)).or_insert_with(|| {
                *equal.entry(&**pod).or_insert_with(|| {
                    contents.push(classes.contents(pod, &mut pod_peers, &port_names));
                    contents.len() - 1
                })
            });
            if contents[index].is_empty() || domain_peers.contains_key(&address) {
                // The class of its block applies, or a class is added below.
                continue;
            }
            let block = blocks.get(address.into()).copied().unwrap_or_default();
            let class = *known.entry((index, block)).or_insert_with(|| {
                classes.number([contents[index].as_slice(), block_peers[block].as_slice()].concat())
            });
            classes.addresses.insert(address.into(), class);
        }
        for (&address, of_domains) in &domain_peers {
            let block = blocks.get(address.into()).copied().unwrap_or_default();
            let pod = cluster.addresses.get(&address);
            let of_pod =
                pod.map(|pod| classes.contents(pod, &mut pod_peers, &port_names)).unwrap_or_default();
            let class =
                classes.number([&of_pod, &block_peers[block], of_domains].map(Vec::as_slice).concat());
            classes.addresses.insert(address.into(), class);
        }

        let mut servers: BTreeMap<IpAddr, BTreeSet<u16>> = BTreeMap::new();
        for server in &cluster.dns {
            servers.entry(server.address).or_default().insert(server.port);
        }
        let contents = classes.contents(&dns_pod(), &mut pod_peers, &port_names);
        for (address, ports) in servers {
            let block = blocks.get(address.into()).copied().unwrap_or_default();
            let of_domains = domain_peers.get(&address).map(Vec::as_slice).unwrap_or_default();
            let mut peers = [block_peers[block].as_slice(), of_domains].concat();
            peers.sort_unstable();
            classes.add_server(address, ports, &peers, &contents);
        }
        classes
    }

    /// Adds the classes of blocks. Returns the peers to which the addresses in each block belong, as indices to a list, whose first
    /// entry is empty.
    fn add_blocks(&mut self, peers: &BTreeMap<Id, &Peer>) -> (BlockMap<usize>, Vec<Vec<Id>>) {
        // The peers that begin, and those that end, with the smaller blocks within other blocks.
        let mut changes: BTreeMap<Block, (Vec<Id>, Vec<Id>)> = BTreeMap::new();
        changes.entry(Block::IPV4).or_default();
        for peer in peers.values() {
            let Members::Block(block, except) = &peer.members else { continue };
            changes.entry(*block).or_default().0.push(peer.id);
            for block in except {
                changes.entry(*block).or_default().1.push(peer.id);
            }
        }
        let mut blocks: BlockMap<usize> = BlockMap::new();
        let mut lists: Vec<Vec<Id>> = vec![Vec::new()];
        for (block, (begin, end)) in changes {
            let outer = blocks.get(block).copied().unwrap_or_default();
            // IPv4 addresses are in IPv6 blocks only because of their form.
            let mut list = if block == Block::IPV4 { Vec::new() } else { lists[outer].clone() };
            list.extend(begin);
            list.retain(|id| !end.contains(id));
            list.sort_unstable();
            if list == lists[outer] {
                continue;
            }
            let class = self.number(list.clone());
            self.blocks.insert(block.key(), class);
            blocks.insert(block, lists.len());
            lists.push(list);
        }
        (blocks, lists)
    }

    /// The peers to which a pod belongs by its labels, and its ports with names that rules have.
    fn contents(
        &mut self,
        pod: &Pod,
        pod_peers: &mut PodSelectors<'_, Id>,
        port_names: &BTreeSet<&str>,
    ) -> Vec<Id> {
        let mut contents = pod_peers.of(pod);
        for port in pod.ports.iter().filter(|port| port_names.contains(&*port.name)) {
            let mut digest = Digest::new("port");
            digest.text(&port.name);
            digest.number(port.protocol);
            digest.number(port.port);
            let id = digest.finish();
            self.ports.entry(id).or_insert_with(|| port.clone());
            contents.push(id);
        }
        contents
    }

    /// The class with these contents.
    fn number(&mut self, mut contents: Vec<Id>) -> u64 {
        if contents.is_empty() {
            return ANY_CLASS;
        }
        contents.sort_unstable();
        contents.dedup();
        let mut digest = Digest::new("class");
        digest.ids(&contents);
        let class = self.numbers.of(digest.finish());
        self.members.entry(class).or_insert(contents);
        class
    }

    fn add_server(&mut self, address: IpAddr, ports: BTreeSet<u16>, peers: &[Id], pod: &[Id]) {
        let mut as_pod = [peers, pod].concat();
        as_pod.sort_unstable();
        let mut digest = Digest::new("dns");
        digest.ids(peers);
        digest.ids(&as_pod);
        digest.length(ports.len());
        ports.iter().for_each(|port| digest.number(*port));
        let class = self.numbers.of(digest.finish());
        self.addresses.insert(address.into(), class);
        self.servers.push(DnsClass { class, peers: peers.to_vec(), as_pod, ports });
    }
}

/// The peers to which addresses belong by their DNS names, each once.
fn domain_peers(
    peers: &BTreeMap<Id, &Peer>,
    domains: &BTreeMap<Box<str>, Vec<IpAddr>>,
) -> BTreeMap<IpAddr, Vec<Id>> {
    let patterns = peers.values().filter_map(|peer| Some((peer.domain_pattern()?, peer.id)));
    let patterns: HashMap<&str, Id> = patterns.collect();
    let mut found: BTreeMap<IpAddr, Vec<Id>> = BTreeMap::new();
    if patterns.is_empty() {
        return found;
    }
    for (name, addresses) in domains {
        let matching =
            domain::patterns_of(name).filter_map(|pattern| patterns.get(pattern.as_str()).copied());
        let matching: Vec<Id> = matching.collect();
        if !matching.is_empty() {
            addresses.iter().for_each(|address| found.entry(*address).or_default().extend(&matching));
        }
    }
    for peers in found.values_mut() {
        peers.sort_unstable();
        peers.dedup();
    }
    found
}

/// What policies take a DNS server for.
#[must_use]
pub fn dns_pod() -> Pod {
    let port = |name: &str, protocol| NamedPort { name: name.into(), protocol, port: DNS_PORT };
    Pod {
        namespace: "kube-system".into(),
        labels: Arc::new(Labels::from([("k8s-app".into(), "kube-dns".into())])),
        ports: [port("dns", UDP), port("dns-tcp", TCP)].into(),
    }
}
