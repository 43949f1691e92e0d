//! Addresses of load balancers and of the API servers, which no interface has ([`skep_abi::pool`]). The programs do for them what the
//! kernel does for its own: they answer ARP, Neighbor Discovery and pings, and refuse unused ports.

use aya_ebpf::bindings::BPF_F_INGRESS;
use aya_ebpf::helpers::bpf_redirect;
use aya_ebpf::macros::map;
use aya_ebpf::maps::PerCpuArray;
use aya_ebpf::programs::TcContext;
use skep_abi::ipv6::ETH_P_IPV6_BE;
use skep_abi::neighbor::{Arp, Discovery, ETH_P_ARP_BE, MacAddr, MacOption, Meaning, mac, mac_number};
use skep_abi::packet::ETH_LEN;
use skep_abi::pool::{Mark, PoolAddress, Sighting, role};
use skep_abi::{Addr, Config, Uplink, config::flags, proto};

use crate::family::Family;
use crate::frame::{Frame as _, load_header};
use crate::maps::{POOL_ADDRESSES, SIGHTINGS};
use crate::packet::{End, Packet};
use crate::skb::{self, DROP, NEXT};
use crate::{balance, reject};

/// Offsets in a frame.
const MESSAGE: usize = ETH_LEN as usize;
const ARP_MARK: usize = MESSAGE + size_of::<Arp>();
const OPTIONS: usize = MESSAGE + size_of::<Discovery>();
const DISCOVERY_MARK: usize = OPTIONS + size_of::<MacOption>();
const NEXT_HEADER: u32 = ETH_LEN + 6;

/// A message of ARP or Neighbor Discovery.
#[repr(C)]
struct Message {
    /// The address that it is about, and its sender.
    from: Sighting,
    meaning: Meaning,
    arp: Arp,
    discovery: Discovery,
    options: [u16; 12],
}

/// The message of this run, for which the stack has no room.
#[map]
static NEIGHBOR: PerCpuArray<Message> = PerCpuArray::with_max_entries(1, 0);

/// Whether the node has such addresses, and an uplink has Ethernet headers.
#[inline(always)]
pub(crate) const fn may_announce(config: &Config, uplink: &Uplink) -> bool {
    config.flags & flags::POOL_ADDRESSES != 0 && uplink.l2_len == ETH_LEN
}

/// The verdict for a frame that arrives on an uplink; [`NEXT`] for all but questions that this node answers.
#[inline(never)]
pub(crate) fn from_neighbor(ctx: &TcContext) -> i32 {
    let Some(message) = read(ctx) else { return NEXT };
    let Some(entry) = on_this_link(ctx, &message.from.address) else { return NEXT };
    let reaction = entry.hear(message.meaning, &message.from);
    if reaction.report {
        // If the buffer is full, the agent hears of that host with its next question.
        let _ = SIGHTINGS.output::<Sighting>(&message.from, 0);
    }
    if reaction.answer == role::NONE {
        return NEXT;
    }
    answer(ctx, message, entry, reaction.answer)
}

/// The verdict for a frame that leaves by an uplink. No switch returns a frame to its sender, so the holder's own questions for an
/// address, and the frames that follow them, go from here to the uplink's ingress.
#[inline(never)]
pub(crate) fn to_neighbor(ctx: &TcContext) -> i32 {
    let Some([to, from]) = load_header::<[MacAddr; 2]>(ctx, 0, 0) else { return NEXT };
    let asks_for_own = |message: &mut Message| {
        // Questions with a mark are the agent's, for other hosts.
        matches!(message.meaning, Meaning::Question)
            && message.from.role == role::STRANGER
            && on_this_link(ctx, &message.from.address).is_some_and(|entry| entry.is_held())
    };
    if mac_number(&to) != mac_number(&from) && !read(ctx).is_some_and(asks_for_own) {
        return NEXT;
    }
    // SAFETY: the helper takes an index and checks it.
    unsafe { bpf_redirect(skb::ifindex(ctx), BPF_F_INGRESS.into()) as i32 }
}

/// The verdict for a packet that no front end has taken; [`NEXT`] if it is for another address. The kernel would send it back to the
/// network.
#[inline(never)]
pub(crate) fn unclaimed<F: Family>(ctx: &TcContext, packet: &Packet) -> i32 {
    let tuple = &packet.tuple;
    if POOL_ADDRESSES.get_ptr(&tuple.dst).is_none() || balance::is_node_addr(&tuple.dst) {
        return NEXT;
    }
    if !packet.has_ports() || !skb::is_for_host(ctx) || !F::is_unicast_host(&tuple.src) {
        return DROP;
    }
    if !tuple.is_echo() {
        return reject::reject::<F>(ctx, packet.l3);
    }
    if tuple.icmp_type == F::ECHO_REPLY || packet.is_fragment() || packet.l4 != packet.l3 + F::HEADER_LEN {
        return DROP;
    }
    echo::<F>(ctx, packet).unwrap_or(DROP)
}

/// Turns an echo request into its reply.
#[inline(always)]
fn echo<F: Family>(ctx: &TcContext, packet: &Packet) -> Option<i32> {
    let (l3, l4, tuple) = (packet.l3, packet.l4 as usize, &packet.tuple);
    F::write_address(ctx, l3, End::Source, &tuple.src, &tuple.dst).ok()?;
    F::write_address(ctx, l3, End::Destination, &tuple.dst, &tuple.src).ok()?;
    F::reset_ttl(ctx, l3)?;
    let (request, reply) = (ctx.load::<u16>(l4).ok()?, u16::from_ne_bytes([F::ECHO_REPLY, 0]));
    ctx.l4_csum_replace(l4 + 2, request.into(), reply.into(), 2).ok()?;
    ctx.store(l4, &reply, 0).ok()?;
    reject::send_back(ctx, l3)
}

/// The entry of an address on the network of the program's interface.
#[inline(always)]
fn on_this_link(ctx: &TcContext, address: &Addr) -> Option<&'static mut PoolAddress> {
    // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period. Of two CPUs that count, one may be missed.
    let entry = unsafe { &mut *POOL_ADDRESSES.get_ptr_mut(address)? };
    (entry.ifindex == skb::ifindex(ctx)).then_some(entry)
}

/// The message in a frame, if it has one.
#[inline(always)]
fn read(ctx: &TcContext) -> Option<&'static mut Message> {
    let is_arp = ctx.ethertype() == ETH_P_ARP_BE;
    let is_icmp = || load_header::<u8>(ctx, NEXT_HEADER, NEXT_HEADER) == Some(proto::ICMPV6);
    if !is_arp && (ctx.ethertype() != ETH_P_IPV6_BE || !is_icmp()) {
        return None;
    }
    // SAFETY: the map has one value per CPU, tc programs run with bottom halves disabled, and this is called once per run.
    let message = unsafe { &mut *NEIGHBOR.get_ptr_mut(0)? };
    parse(ctx, message);
    (!matches!(message.meaning, Meaning::Nothing)).then_some(message)
}

#[inline(never)]
fn parse(ctx: &TcContext, message: &mut Message) {
    message.meaning = Meaning::Nothing;
    let mut mark = DISCOVERY_MARK;
    if !ctx.load_into(size_of::<MacAddr>() as u32, &mut message.from.mac) {
        return;
    }
    if ctx.ethertype() != ETH_P_ARP_BE {
        if ctx.load_into(ETH_LEN, &mut message.discovery) {
            (message.meaning, message.from.address) = (message.discovery.meaning(), message.discovery.target);
        }
    } else if ctx.load_into(ETH_LEN, &mut message.arp) {
        let (meaning, address) = message.arp.read();
        (message.meaning, message.from.address, mark) = (meaning, Addr::v4(address), ARP_MARK);
    }
    (message.from.role, message.from.asked) =
        ctx.load::<Mark>(mark).map_or((role::STRANGER, 0), |mark| mark.read());
}

/// Replaces a question by the answer, and returns that to the sender.
#[inline(never)]
fn answer(ctx: &TcContext, message: &mut Message, entry: &PoolAddress, role: u8) -> i32 {
    let mark = Mark::new(role, entry.asked);
    let is_written = if ctx.ethertype() == ETH_P_ARP_BE {
        skb::resize(ctx, (ARP_MARK + size_of::<Mark>()) as u32).is_some()
            && ctx.store(MESSAGE, &message.arp.reply(entry.mac), 0).is_ok()
            && ctx.store(ARP_MARK, &mark, 0).is_ok()
    } else {
        if message.discovery.src.is_zero() {
            message.from.mac = mac([0x33, 0x33, 0, 0, 0, 1]);
        }
        message.options = mark.after(message.discovery.advertise(entry.mac, 0));
        message.discovery.finish(&message.options);
        skb::resize(ctx, (OPTIONS + size_of_val(&message.options)) as u32).is_some()
            && ctx.store(MESSAGE, &message.discovery, 0).is_ok()
            && ctx.store(OPTIONS, &message.options, 0).is_ok()
    };
    if is_written { skb::send(ctx, &[message.from.mac, entry.mac]).unwrap_or(DROP) } else { DROP }
}
