//! The frames that the agent sends. Pure: no clock or I/O.

use std::net::Ipv6Addr;

use skep_abi::neighbor::{Arp, Discovery, MacAddr, mac, solicited_node};
use skep_abi::pool::Mark;
use skep_abi::{Addr, PoolAddress, bytes_of};

use crate::election::Message;

const BROADCAST: MacAddr = [0xffff; 3];

/// The Ethernet frame of a message about an address.
pub(crate) fn frame(address: Addr, entry: &PoolAddress, message: Message) -> Vec<u8> {
    let mark = Mark::new(entry.role, entry.asked);
    let ethernet = |all: MacAddr, ethertype: u16, parts: [&[u8]; 2]| {
        let to = if let Message::Question(Some(holder)) | Message::Probe(Some(holder)) = message {
            holder
        } else {
            all
        };
        let header =
            [to, entry.mac].concat().into_iter().chain([ethertype.to_be()]).flat_map(u16::to_ne_bytes);
        header.chain(parts.concat()).collect()
    };
    let is_announcement = message == Message::Announcement;
    if let Some(target) = address.as_v4().filter(|_| !matches!(message, Message::Probe(_))) {
        let arp = Arp::request(entry.mac, if is_announcement { target } else { 0 }, target);
        return ethernet(BROADCAST, 0x0806, [bytes_of(&arp), bytes_of(&mark)]);
    }
    let (mut discovery, mut option) = Discovery::solicitation(entry.mac, link_local(entry.mac), address);
    if is_announcement {
        // The answer to a host without an address goes to all.
        discovery.src = Addr::default();
        option = discovery.advertise(entry.mac, 0);
    }
    let options = mark.after(option);
    discovery.finish(&options);
    let group = if is_announcement { discovery.dst } else { solicited_node(&address) };
    let [a, b, c, d] = group.words[3].to_ne_bytes();
    let options: Vec<u8> = options.into_iter().flat_map(u16::to_ne_bytes).collect();
    // No interface joins the group of an IPv4 address.
    ethernet(
        if address.is_v4() { BROADCAST } else { mac([0x33, 0x33, a, b, c, d]) },
        0x86dd,
        [bytes_of(&discovery), &options],
    )
}

/// The link-local address for a MAC address (RFC 4291, appendix A). The interface need not have it: the programs read the answers.
fn link_local(mac: MacAddr) -> Addr {
    let [[a, b], [c, d], [e, f]] = mac.map(u16::to_ne_bytes);
    Ipv6Addr::from([0xfe, 0x80, 0, 0, 0, 0, 0, 0, a ^ 2, b, c, 0xff, 0xfe, d, e, f]).into()
}
