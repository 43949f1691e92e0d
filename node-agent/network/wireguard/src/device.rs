//! Reads and changes a WireGuard interface by generic netlink (`linux/wireguard.h`). All calls block.

use crate::Key;
use crate::peers::{self, Change, Node, Peer, Session};
use jiff::Timestamp;
use netlink_packet_generic::ctrl::nlas::GenlCtrlAttrs;
use netlink_packet_generic::ctrl::{GenlCtrl, GenlCtrlCmd};
use netlink_packet_generic::{GenlFamily, GenlHeader, GenlMessage};
use netlink_packet_wireguard::{
    WireguardAddressFamily as Family, WireguardAllowedIp, WireguardAllowedIpAttr as RangeAttribute,
    WireguardAttribute as Attribute, WireguardCmd, WireguardMessage, WireguardPeer,
    WireguardPeerAttribute as PeerAttribute, WireguardPeerFlags as PeerFlags,
};
use ring::rand::{SecureRandom as _, SystemRandom};
use skep_base::cidr::IpNet;
use skep_netlink::protocols::NETLINK_GENERIC;
use skep_netlink::{Emitable, NLM_F_ACK, NLM_F_DUMP, Netlink, ParseableParametrized, encode};
use std::collections::BTreeMap;
use std::io;

/// Seconds after a handshake at which its session expires (`REJECT_AFTER_TIME` of the protocol).
const SESSION_SECONDS: i64 = 180;
/// Number of ranges in one message; an attribute has at most 64 KiB.
const RANGES_AT_ONCE: usize = 256;

/// An interface after [`Device::sync`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct State {
    /// Its public key.
    pub key: Key,
    /// Number of peers.
    pub peers: usize,
    /// Number of peers with a valid session, which only traffic keeps up.
    pub connected: usize,
    /// Names of the nodes whose key is also that of another node.
    pub duplicates: Vec<String>,
}

/// The private key before a rotation. It cannot be printed.
pub struct FormerKey([u8; 32]);

/// What the kernel has.
#[derive(Default)]
struct Dump {
    private: Option<FormerKey>,
    public: Option<Key>,
    port: u16,
    peers: BTreeMap<Key, Peer>,
}

/// An existing WireGuard interface in the network namespace of the thread that has opened it.
pub struct Device {
    socket: Netlink,
    /// The number of WireGuard's netlink family.
    family: u16,
    name: &'static str,
}

impl Device {
    /// Opens the interface with this name.
    ///
    /// # Errors
    /// When the kernel has no WireGuard.
    pub fn open(name: &'static str) -> io::Result<Self> {
        let mut device = Self { socket: Netlink::open(NETLINK_GENERIC)?, family: 0, name };
        let nlas = vec![GenlCtrlAttrs::FamilyName(WireguardMessage::family_name().to_owned())];
        let answers = device.request(GenlCtrl { cmd: GenlCtrlCmd::GetFamily, nlas }, NLM_F_ACK)?;
        let family = answers.iter().flat_map(|answer| &answer.nlas).find_map(|attribute| match attribute {
            GenlCtrlAttrs::FamilyId(family) => Some(*family),
            _ => None,
        });
        device.family = family.ok_or(io::ErrorKind::Unsupported)?;
        Ok(device)
    }

    /// Gives the interface a key if it has none, the UDP port, and these nodes as its only peers. Writes only what differs, so sessions
    /// continue.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn sync(&self, port: u16, nodes: &[Node]) -> io::Result<State> {
        let found = self.dump()?;
        let key = found.public.map_or_else(|| self.generate(), Ok)?;
        if found.port != port {
            self.set(Attribute::ListenPort(port))?;
        }
        let mut wanted = peers::by_key(nodes);
        let shared = wanted.iter().filter(|(other, nodes)| nodes.len() > 1 || **other == key);
        let duplicates = shared.flat_map(|(_, nodes)| nodes).map(|node| node.name.clone()).collect();
        wanted.remove(&key);
        for change in peers::changes(&found.peers, &wanted, port) {
            self.apply(change)?;
        }
        let is_connected =
            |key: &&Key| found.peers.get(key).is_some_and(|peer| peer.session == Session::Valid);
        Ok(State {
            key,
            peers: wanted.len(),
            connected: wanted.keys().filter(is_connected).count(),
            duplicates,
        })
    }

    /// Replaces the key. The interface goes on receiving from each peer, but queues its own packets until that peer has the new key.
    ///
    /// # Errors
    /// When the interface has no key, or the kernel refuses.
    pub fn rotate(&self) -> io::Result<(Key, FormerKey)> {
        let former = self.dump()?.private.ok_or(io::ErrorKind::NotFound)?;
        Ok((self.generate()?, former))
    }

    /// Undoes [`Self::rotate`].
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn restore(&self, former: &FormerKey) -> io::Result<()> {
        self.set(Attribute::PrivateKey(former.0))
    }

    /// Sets a random private key; the kernel derives the public one.
    fn generate(&self) -> io::Result<Key> {
        let mut private = [0; 32];
        SystemRandom::new().fill(&mut private).map_err(|_| io::Error::other("no random numbers"))?;
        self.set(Attribute::PrivateKey(private))?;
        Ok(self.dump()?.public.ok_or(io::ErrorKind::NotFound)?)
    }

    fn apply(&self, change: Change) -> io::Result<()> {
        let set = |key: Key, attributes: Vec<PeerAttribute>| {
            let attributes = [vec![PeerAttribute::PublicKey(key.0)], attributes].concat();
            self.set(Attribute::Peers(vec![WireguardPeer(attributes)]))
        };
        match change {
            Change::Ranges(key, ranges) => {
                let ranges: Vec<_> = ranges.iter().map(allowed_ip).collect();
                ranges.chunks(RANGES_AT_ONCE).enumerate().try_for_each(|(index, some)| {
                    let flags = if index == 0 { PeerFlags::ReplaceAllowedIps } else { PeerFlags::empty() };
                    set(key, vec![PeerAttribute::Flags(flags), PeerAttribute::AllowedIps(some.to_vec())])
                })
            }
            Change::Endpoint(key, endpoint) => set(key, vec![PeerAttribute::Endpoint(endpoint)]),
            // The kernel sends a keepalive at the moment at which they are turned on.
            Change::Handshake(key) => [u16::MAX, 0]
                .into_iter()
                .try_for_each(|seconds| set(key, vec![PeerAttribute::PersistentKeepalive(seconds)])),
            Change::Remove(key) => set(key, vec![PeerAttribute::Flags(PeerFlags::RemoveMe)]),
        }
    }

    fn set(&self, attribute: Attribute) -> io::Result<()> {
        let attributes = vec![Attribute::IfName(self.name.to_owned()), attribute];
        self.request(WireguardMessage { cmd: WireguardCmd::SetDevice, attributes }, NLM_F_ACK).map(drop)
    }

    fn dump(&self) -> io::Result<Dump> {
        let attributes = vec![Attribute::IfName(self.name.to_owned())];
        let parts =
            self.request(WireguardMessage { cmd: WireguardCmd::GetDevice, attributes }, NLM_F_DUMP)?;
        let (mut dump, now) = (Dump::default(), Timestamp::now().as_second());
        for attribute in parts.into_iter().flat_map(|part| part.attributes) {
            match attribute {
                Attribute::PrivateKey(key) => dump.private = Some(FormerKey(key)),
                Attribute::PublicKey(key) => dump.public = Some(Key(key)),
                Attribute::ListenPort(port) => dump.port = port,
                Attribute::Peers(peers) => {
                    peers.iter().for_each(|peer| read_peer(peer, now, &mut dump.peers))
                }
                _ => {}
            }
        }
        Ok(dump)
    }

    /// Sends a request, and collects the answers up to the acknowledgement or the end of the dump.
    fn request<F>(&self, payload: F, flags: u16) -> io::Result<Vec<F>>
    where
        F: GenlFamily + Emitable + ParseableParametrized<[u8], GenlHeader> + std::fmt::Debug,
    {
        let mut request = GenlMessage::from_payload(payload);
        request.set_resolved_family_id(self.family);
        request.finalize();
        let (kind, mut answers) = (request.family_id(), Vec::new());
        self.socket.exchange(&skep_netlink::request(kind, flags, &encode(&request)), &mut |payload| {
            answers.push(GenlMessage::<F>::parse_with_param(payload, kind).map(|message| message.payload));
        })?;
        // Without the parser's error, which may quote the private key.
        answers
            .into_iter()
            .collect::<Result<_, _>>()
            .map_err(|_| io::Error::other("the kernel's answer cannot be read"))
    }
}

/// Adds a peer of a dump. One with many ranges comes in several parts.
fn read_peer(attributes: &[PeerAttribute], now: i64, peers: &mut BTreeMap<Key, Peer>) {
    let key = attributes.iter().find_map(|attribute| match attribute {
        PeerAttribute::PublicKey(key) => Some(Key(*key)),
        _ => None,
    });
    let Some(peer) = key.map(|key| peers.entry(key).or_default()) else { return };
    for attribute in attributes {
        match attribute {
            PeerAttribute::Endpoint(endpoint) => peer.endpoint = Some(*endpoint),
            PeerAttribute::AllowedIps(ranges) => peer.ranges.extend(ranges.iter().filter_map(range)),
            PeerAttribute::LastHandshake(at) if at.seconds != 0 => {
                let is_valid = now - at.seconds <= SESSION_SECONDS;
                peer.session = if is_valid { Session::Valid } else { Session::Expired };
            }
            _ => {}
        }
    }
}

fn allowed_ip(range: &IpNet) -> WireguardAllowedIp {
    WireguardAllowedIp(vec![
        RangeAttribute::Family(if range.addr().is_ipv6() { Family::Ipv6 } else { Family::Ipv4 }),
        RangeAttribute::IpAddr(range.addr()),
        RangeAttribute::Cidr(range.prefix_len()),
    ])
}

fn range(allowed: &WireguardAllowedIp) -> Option<IpNet> {
    let (mut address, mut prefix) = (None, None);
    for attribute in allowed.iter() {
        match attribute {
            RangeAttribute::IpAddr(found) => address = Some(*found),
            RangeAttribute::Cidr(found) => prefix = Some(*found),
            _ => {}
        }
    }
    IpNet::new(address?, prefix?).ok()
}
