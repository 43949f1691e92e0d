//! Divides IP addresses into classes, whose members all rules treat alike.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use skep_abi::Addr;
use skep_abi::policy::ANY_CLASS;
use skep_abi::proto::{TCP, UDP};
use skep_object::domain;

use crate::blocks::{Block, BlockMap};
use crate::budget::{Budget, KEPT, Limit};
use crate::digest::{Digest, Id, Numbers};
use crate::peer::{Members, Peer};
use crate::rule_set::RuleSet;
use crate::selection::PodSelectors;
use crate::{Cluster, Labels, NamedPort, Pod};

/// The port on which clients expect DNS.
pub const DNS_PORT: u16 = 53;

/// The size of the patterns for DNS names that uses up a budget of work. The DNS server gets all of them in one request.
const MAX_PATTERN_BYTES: usize = 1 << 20;

/// The addresses of pods by namespace. Equal pods are listed once, so that they are matched once.
pub(crate) struct PodAddresses<'a>(BTreeMap<&'a str, Vec<(&'a Pod, Vec<IpAddr>)>>);

impl<'a> PodAddresses<'a> {
    pub(crate) fn new(cluster: &'a Cluster) -> Self {
        let (mut shared, mut equal) = (HashMap::new(), HashMap::new());
        let mut pods: Vec<(&Pod, Vec<IpAddr>)> = Vec::new();
        for (&address, pod) in &cluster.addresses {
            let index = *shared.entry(Arc::as_ptr(pod)).or_insert_with(|| {
                *equal.entry(&**pod).or_insert_with(|| {
                    pods.push((pod, Vec::new()));
                    pods.len() - 1
                })
            });
            pods[index].1.push(address);
        }
        let mut by_namespace: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        pods.into_iter().for_each(|entry| by_namespace.entry(&entry.0.namespace).or_default().push(entry));
        Self(by_namespace)
    }
}

/// The classes of all addresses, as far as rules distinguish them: by the groups of peers to which an address belongs ([`RuleSet`]), and
/// by the ports with names that rules have.
#[derive(Debug, Default)]
pub(crate) struct Classes {
    /// Class of each address that needs one of its own.
    pub(crate) addresses: BTreeMap<Addr, u64>,
    /// Class of all other addresses in a block.
    pub(crate) blocks: Vec<((Addr, u32), u64)>,
    /// Groups and ports of the members of each class.
    pub(crate) members: BTreeMap<u64, Vec<Id>>,
    /// The ports among them.
    pub(crate) ports: BTreeMap<Id, NamedPort>,
    /// Classes of DNS servers, which are not in `members`.
    pub(crate) servers: BTreeMap<u64, DnsClass>,
}

/// The class of a [`Server`](crate::Server).
#[derive(Debug)]
pub(crate) struct DnsClass {
    /// The groups to which its address belongs.
    pub(crate) groups: Vec<Id>,
    /// The groups to which the server belongs, and its named ports.
    pub(crate) as_pod: Vec<Id>,
    /// The same with the groups that have every address that a pod can have.
    pub(crate) in_pod_range: Vec<Id>,
    /// The ports on which it listens.
    pub(crate) ports: BTreeSet<u16>,
}

impl Classes {
    /// Divides the addresses by what these rules distinguish.
    pub(crate) fn new(
        cluster: &Cluster,
        pods: &PodAddresses<'_>,
        sets: &BTreeMap<u64, RuleSet>,
        budget: &mut Budget,
    ) -> Result<Self, Limit> {
        if sets.is_empty() {
            return Ok(Self::default());
        }
        let mut groups: BTreeMap<Id, (&Peer, BTreeSet<Id>)> = BTreeMap::new();
        for (peer, group) in sets.values().flat_map(|set| &set.peers) {
            groups.entry(peer.id).or_insert_with(|| (peer, BTreeSet::new())).1.insert(*group);
        }
        let peers: Vec<_> = groups.into_values().collect();
        budget.work(peers.iter().map(|(peer, _)| peer.size * 2 * KEPT).sum())?;
        let parts = peers
            .iter()
            .enumerate()
            .flat_map(|(index, (peer, _))| peer.parts().map(move |part| (part, index)));
        let parts: Vec<(&Peer, usize)> = parts.collect();
        let selectors = parts.iter().filter_map(|(part, index)| Some((part.pod_selector()?, *index)));
        let mut division = Division {
            selectors: PodSelectors::new(selectors, &cluster.namespaces),
            port_names: sets.values().flat_map(|set| &set.port_names).map(|name| &**name).collect(),
            groups: peers.iter().map(|(_, groups)| groups).collect(),
            lists: vec![Arc::default()],
            list_of: HashMap::from([(Arc::default(), 0)]),
            class_of: HashMap::new(),
            blocks: BlockMap::new(),
            numbers: Numbers::default(),
            classes: Self::default(),
            budget,
        };
        division.add_blocks(&parts)?;
        let domains = division.domains(&parts, &cluster.domains)?;
        division.add_addresses(cluster, pods, &domains)?;
        division.add_servers(cluster, &parts, &domains)?;
        Ok(division.classes)
    }
}

/// Computes [`Classes`]. It knows the peers of rules by their position, and lists of groups and ports by their position in `lists`.
struct Division<'a> {
    selectors: PodSelectors<'a, usize>,
    port_names: BTreeSet<&'a str>,
    /// The groups of each peer.
    groups: Vec<&'a BTreeSet<Id>>,
    /// Sorted lists, each once; the first is empty.
    lists: Vec<Arc<[Id]>>,
    list_of: HashMap<Arc<[Id]>, usize>,
    /// The class for the lists of a pod, of a block and of DNS names.
    class_of: HashMap<[usize; 3], u64>,
    /// The list of the addresses in each block.
    blocks: BlockMap<usize>,
    numbers: Numbers,
    classes: Classes,
    budget: &'a mut Budget,
}

impl Division<'_> {
    /// The list with the groups of these peers, and with these ports.
    fn list(&mut self, peers: impl IntoIterator<Item = usize>, mut ids: Vec<Id>) -> Result<usize, Limit> {
        for peer in peers {
            self.budget.work(2 * self.groups[peer].len())?;
            ids.extend(self.groups[peer]);
        }
        ids.sort_unstable();
        ids.dedup();
        if let Some(known) = self.list_of.get(ids.as_slice()) {
            return Ok(*known);
        }
        self.budget.work(ids.len() * KEPT / 2)?;
        let list: Arc<[Id]> = ids.into();
        self.list_of.insert(list.clone(), self.lists.len());
        self.lists.push(list);
        Ok(self.lists.len() - 1)
    }

    fn joined(&self, lists: &[usize]) -> Vec<Id> {
        let mut ids: Vec<Id> = lists.iter().flat_map(|list| self.lists[*list].iter().copied()).collect();
        ids.sort_unstable();
        ids.dedup();
        ids
    }

    /// The class with the contents of these lists.
    fn class(&mut self, lists: [usize; 3]) -> Result<u64, Limit> {
        if lists == [0; 3] {
            return Ok(ANY_CLASS);
        }
        if let Some(known) = self.class_of.get(&lists) {
            return Ok(*known);
        }
        let contents = self.joined(&lists);
        self.budget.work((2 + contents.len()) * KEPT)?;
        let mut digest = Digest::new("class");
        digest.ids(&contents);
        let class = self.numbers.of(digest.finish());
        self.classes.members.insert(class, contents);
        self.class_of.insert(lists, class);
        Ok(class)
    }

    fn list_of_block(&self, block: Block) -> usize {
        self.blocks.get(block).copied().unwrap_or_default()
    }

    /// Adds the blocks whose addresses are in other groups than those around them.
    fn add_blocks(&mut self, parts: &[(&Peer, usize)]) -> Result<(), Limit> {
        // Where a part of a peer begins, and where it has an exception. A block comes before those that it contains.
        let mut bounds: Vec<(Block, usize, i32)> = Vec::new();
        for &(part, peer) in parts {
            let Members::Block(block, except) = &part.members else { continue };
            bounds.push((*block, peer, 1));
            bounds.extend(except.iter().map(|block| (*block, peer, -1)));
        }
        bounds.sort_unstable_by_key(|(block, peer, change)| {
            (block.is_ipv4(), block.base, block.length, *peer, -change)
        });
        let (ipv6, ipv4) = bounds.split_at(bounds.partition_point(|(block, ..)| !block.is_ipv4()));
        self.add_family(ipv6)?;
        // IPv4 addresses are in IPv6 blocks only because of their form.
        if ipv4.first().is_none_or(|(block, ..)| *block != Block::IPV4) {
            self.add_block(Block::IPV4, 0)?;
        }
        self.add_family(ipv4)
    }

    fn add_family(&mut self, bounds: &[(Block, usize, i32)]) -> Result<(), Limit> {
        // How many parts of each peer have the addresses of the current block, and the bounds of the blocks around it.
        let mut covering: BTreeMap<usize, i32> = BTreeMap::new();
        let mut around: Vec<&[(Block, usize, i32)]> = Vec::new();
        let count = |covering: &mut BTreeMap<usize, i32>, bounds: &[(Block, usize, i32)], sign: i32| {
            for (_, peer, change) in bounds {
                if *covering.entry(*peer).and_modify(|parts| *parts += sign * change).or_insert(sign * change)
                    == 0
                {
                    covering.remove(peer);
                }
            }
        };
        for same_block in bounds.chunk_by(|a, b| a.0 == b.0) {
            let block = same_block[0].0;
            while let Some(left) = around.pop_if(|outer| !outer[0].0.contains(block)) {
                count(&mut covering, left, -1);
            }
            count(&mut covering, same_block, 1);
            around.push(same_block);
            let list = self.list(covering.keys().copied(), Vec::new())?;
            self.add_block(block, list)?;
        }
        Ok(())
    }

    fn add_block(&mut self, block: Block, list: usize) -> Result<(), Limit> {
        if list != self.list_of_block(block) {
            self.budget.spend(Limit::Blocks, 1)?;
            let class = self.class([0, list, 0])?;
            self.classes.blocks.push((block.key(), class));
            self.blocks.insert(block, list);
        }
        Ok(())
    }

    /// The list of each address that belongs to peers by its DNS names.
    fn domains(
        &mut self,
        parts: &[(&Peer, usize)],
        domains: &BTreeMap<Box<str>, Vec<IpAddr>>,
    ) -> Result<BTreeMap<IpAddr, usize>, Limit> {
        let mut patterns: HashMap<&str, Vec<usize>> = HashMap::new();
        let per_byte = self.budget.room(Limit::Work) / MAX_PATTERN_BYTES;
        for (pattern, peer) in parts.iter().filter_map(|(part, peer)| Some((part.domain_pattern()?, *peer))) {
            self.budget.work(if patterns.contains_key(pattern) {
                0
            } else {
                (pattern.len() + 3) * per_byte
            })?;
            patterns.entry(pattern).or_default().push(peer);
        }
        let mut found: BTreeMap<IpAddr, Vec<usize>> = BTreeMap::new();
        for (name, addresses) in domains.iter().take_while(|_| !patterns.is_empty()) {
            for peers in domain::patterns_of(name).filter_map(|pattern| patterns.get(pattern.as_str())) {
                self.budget.work(addresses.len() * peers.len() * 4)?;
                addresses.iter().for_each(|address| found.entry(*address).or_default().extend(peers));
            }
        }
        found.into_iter().map(|(address, peers)| Ok((address, self.list(peers, Vec::new())?))).collect()
    }

    /// The list with the groups to which a pod belongs by its labels, and with its ports whose names rules have.
    fn list_of_pod(&mut self, pod: &Pod) -> Result<usize, Limit> {
        let peers = self.selectors.of(pod);
        self.budget.work(self.selectors.take_steps())?;
        let mut ports = Vec::new();
        for port in pod.ports.iter().filter(|port| self.port_names.contains(&*port.name)) {
            self.budget.work(KEPT)?;
            let mut digest = Digest::new("port");
            digest.text(&port.name);
            digest.number(port.protocol);
            digest.number(port.port);
            let id = digest.finish();
            self.classes.ports.entry(id).or_insert_with(|| port.clone());
            ports.push(id);
        }
        self.list(peers, ports)
    }

    /// Adds the addresses of pods and of DNS names, except those to which the class of their block applies.
    fn add_addresses(
        &mut self,
        cluster: &Cluster,
        pods: &PodAddresses<'_>,
        domains: &BTreeMap<IpAddr, usize>,
    ) -> Result<(), Limit> {
        for (namespace, pods) in &pods.0 {
            if self.port_names.is_empty() && !self.selectors.has_any_in(namespace) {
                self.budget.work(self.selectors.take_steps())?;
                continue;
            }
            for (pod, addresses) in pods {
                let of_pod = self.list_of_pod(pod)?;
                for &address in
                    addresses.iter().filter(|address| of_pod != 0 && !domains.contains_key(address))
                {
                    let class = self.class([of_pod, self.list_of_block(address.into()), 0])?;
                    self.add_address(address, class)?;
                }
            }
        }
        for (&address, &of_domains) in domains {
            let of_pod = cluster.addresses.get(&address).map_or(Ok(0), |pod| self.list_of_pod(pod))?;
            let class = self.class([of_pod, self.list_of_block(address.into()), of_domains])?;
            self.add_address(address, class)?;
        }
        Ok(())
    }

    fn add_address(&mut self, address: IpAddr, class: u64) -> Result<(), Limit> {
        let is_new = self.classes.addresses.insert(address.into(), class).is_none();
        self.budget.spend(Limit::Addresses, is_new.into())
    }

    fn add_servers(
        &mut self,
        cluster: &Cluster,
        parts: &[(&Peer, usize)],
        domains: &BTreeMap<IpAddr, usize>,
    ) -> Result<(), Limit> {
        let mut servers: BTreeMap<IpAddr, BTreeSet<u16>> = BTreeMap::new();
        for server in &cluster.dns {
            servers.entry(server.address).or_default().insert(server.port);
        }
        for (address, ports) in servers {
            let ranges = cluster.pod_ranges.iter().filter(|(base, _)| base.is_ipv4() == address.is_ipv4());
            let ranges: Vec<Block> = ranges.map(|&(base, prefix)| Block::new(base, prefix)).collect();
            let covering =
                parts.iter().filter(|(part, _)| ranges.iter().any(|range| part.has_all_of(*range)));
            let by_address =
                parts.iter().filter(|(part, _)| !part.is_node && part.has_all_of(address.into()));
            let lists = [
                self.list(by_address.map(|(_, peer)| *peer), Vec::new())?,
                domains.get(&address).copied().unwrap_or_default(),
                self.list_of_pod(&dns_pod())?,
                self.list(covering.map(|(_, peer)| *peer), Vec::new())?,
            ];
            let groups = self.joined(&[self.list_of_block(address.into()), lists[1]]);
            let [as_pod, in_pod_range] = [3, 4].map(|count| self.joined(&lists[..count]));
            let mut digest = Digest::new("dns");
            digest.ids(&groups);
            digest.ids(&as_pod);
            digest.length(ports.len());
            ports.iter().for_each(|port| digest.number(*port));
            if in_pod_range != as_pod {
                digest.ids(&in_pod_range);
            }
            let class = self.numbers.of(digest.finish());
            self.add_address(address, class)?;
            self.classes.servers.insert(class, DnsClass { groups, as_pod, in_pod_range, ports });
        }
        Ok(())
    }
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
