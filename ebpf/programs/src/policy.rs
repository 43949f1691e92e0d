//! Network policies: the source addresses of packets from pods, and the rules for connections of isolated pods
//! ([`skep_abi::policy`]). The rules are looked up when a connection begins, and again after they have changed.

use aya_ebpf::maps::lpm_trie::Key;
use aya_ebpf::programs::TcContext;
use skep_abi::config::flags;
use skep_abi::conntrack::Sender;
use skep_abi::pod::endpoint_flags;
use skep_abi::policy::{
    ANY_CLASS, Opener, Position, REPORTING, is_exempt, is_on_link, pod_flags, rule_set, verdict,
    verdict_prefix,
};
use skep_abi::{Addr, CtKind, DropReason, Flow, FlowKey, LocalEndpoint, PodPolicies, VerdictKey, proto};

use crate::family::Family;
use crate::maps::{
    BLOCK_CLASSES, ENDPOINTS, NODE_ADDRS, PEER_CLASSES, POD_POLICIES, POLICY, VERDICTS, config, netns_cookie,
};
use crate::packet::{Packed, Packet, source_flags};
use crate::{drops, flows, fragment, skb, untracked};

/// Checks the source address of a packet from the pod of an interface, and sets [`Packet::source_flags`].
#[inline(always)]
pub(crate) fn check_source(packet: &mut Packet, ifindex: u32) -> Packed {
    // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period.
    match unsafe { ENDPOINTS.get(&packet.tuple.src) } {
        Some(endpoint) if endpoint.ifindex == ifindex => {
            if endpoint.flags & endpoint_flags::ISOLATED != 0 {
                packet.source_flags = source_flags::ISOLATED;
            }
            Packed::ok(0)
        }
        _ => check_other_source(packet, ifindex),
    }
}

/// [`check_source`] for an address that this node has not given to the interface.
#[inline(never)]
fn check_other_source(packet: &mut Packet, ifindex: u32) -> Packed {
    // SAFETY: as above.
    let policies = unsafe { POD_POLICIES.get(ifindex) };
    if policies.is_some_and(PodPolicies::is_isolated) {
        packet.source_flags = source_flags::ISOLATED;
    }
    if is_on_link(&packet.tuple.src) {
        packet.source_flags |= source_flags::ON_LINK;
        return Packed::ok(0);
    }
    let has_any = policies.is_some_and(|policies| policies.flags & pod_flags::ANY_SOURCE != 0);
    if has_any || is_of_same_pod(&packet.tuple.src, ifindex) {
        return Packed::ok(0);
    }
    Packed::err(DropReason::SourceAddress)
}

/// Whether an address belongs to another interface of the same pod, whose routes send all replies out of the first one.
#[inline(always)]
fn is_of_same_pod(addr: &Addr, ifindex: u32) -> bool {
    // SAFETY: as above.
    let Some(endpoint) = (unsafe { ENDPOINTS.get(addr) }) else { return false };
    let netns = netns_cookie(ifindex);
    netns != 0 && netns == netns_cookie(endpoint.ifindex)
}

/// Whether rules apply to a packet to the pod of an interface. `endpoint` is the entry of its destination.
#[inline(always)]
pub(crate) fn is_isolated(endpoint: Option<&LocalEndpoint>, ifindex: u32) -> bool {
    match endpoint {
        Some(endpoint) if endpoint.ifindex == ifindex => {
            endpoint.flags & endpoint_flags::ISOLATED != 0 && are_enabled()
        }
        // An address that this node has not given to the pod, or not yet.
        _ => {
            // SAFETY: as above.
            are_enabled() && unsafe { POD_POLICIES.get(ifindex) }.is_some_and(PodPolicies::is_isolated)
        }
    }
}

#[inline(always)]
fn are_enabled() -> bool {
    config().is_some_and(|config| config.flags & flags::POLICIES != 0)
}

/// Checks a packet from or to the isolated pod of an interface. Its addresses must be those of the two pods or hosts,
/// not that of a Service.
#[inline(never)]
pub(crate) fn check<F: Family>(ctx: &TcContext, packet: &mut Packet, ifindex: u32, sender: Opener) -> Packed {
    let received_on = skb::ingress_ifindex(ctx);
    if sender == Opener::Peer && received_on == ifindex {
        // The pod's own packet returns to it, or the refusal that replaced it.
        return Packed::ok(0);
    }
    if !skb::transport::<F>(ctx, packet) {
        return Packed::err(DropReason::Malformed);
    }
    // Other machines can send packets from the node's address, too.
    let may_be_node = sender == Opener::Pod || received_on == 0;
    let checked = check_connection(ctx, packet, ifindex, sender, u32::from(may_be_node));
    if sender == Opener::Pod && packet.is_fragment() && !checked.failed() {
        check_fragment(packet)
    } else {
        checked
    }
}

/// Lets a pod send later fragments only after an allowed first one. A receiver that reads raw packets does not need that one.
#[inline(never)]
fn check_fragment(packet: &Packet) -> Packed {
    if !packet.is_later_fragment() {
        fragment::note(packet, CtKind::AllowedFragment);
    } else if fragment::is_noted(packet, CtKind::AllowedFragment) == 0 {
        return Packed::err(DropReason::Policy);
    }
    Packed::ok(0)
}

/// [`check`] for both IP versions.
#[inline(always)]
fn check_connection(
    ctx: &TcContext,
    packet: &mut Packet,
    ifindex: u32,
    sender: Opener,
    may_be_node: u32,
) -> Packed {
    skb::lend(packet);
    let found = match policy_check(ifindex, sender, may_be_node, Opened::NotAsked) {
        ASK => {
            let opened = untracked::opener(ctx, packet, ifindex, sender).map_or(Opened::Unknown, Opened::by);
            policy_check(ifindex, sender, may_be_node, opened)
        }
        found => found,
    };
    if found == ALLOWED { Packed::ok(0) } else { Packed::err(DropReason::Policy) }
}

/// What [`untracked::opener`] has found.
#[derive(Clone, Copy)]
#[repr(u32)]
enum Opened {
    NotAsked,
    Unknown,
    ByPeer,
    ByPod,
}

impl Opened {
    #[inline(always)]
    fn by(opener: Opener) -> Self {
        if opener == Opener::Pod { Self::ByPod } else { Self::ByPeer }
    }
}

/// The part of [`check_connection`] that needs only maps. Returns [`ALLOWED`], [`DENIED`] or [`ASK`].
#[unsafe(no_mangle)]
#[inline(never)]
fn policy_check(ifindex: u32, sender: Opener, may_be_node: u32, opened: Opened) -> u32 {
    let Some(packet) = skb::lent() else { return DENIED };
    let tuple = &packet.tuple;
    if packet.is_later_fragment() || !packet.has_ports() && is_exempt(tuple) {
        return ALLOWED;
    }
    packet.flow_key = FlowKey::new(tuple, sender);
    if is_kept(packet, sender) != 0 {
        return ALLOWED;
    }
    // Read before the rules: if they change in the meantime, the next packet is checked again.
    let (epoch, now) = (epoch(), skb::now());
    let (position, protocol) = (Position::of(&packet.tuple, packet.tcp_flags), packet.tuple.proto);
    let is_known = flows::load(packet);
    let opener = match opened {
        _ if is_known != 0 => packet.flow.flow.opener_of(position, sender, protocol, now),
        _ if position != Position::Later => sender,
        Opened::NotAsked => return ASK,
        // In doubt, each side sends only what its own rules allow.
        Opened::Unknown => {
            return if passes(packet, ifindex, sender, may_be_node) { ALLOWED } else { DENIED };
        }
        Opened::ByPeer => Opener::Peer,
        Opened::ByPod => Opener::Pod,
    };
    packet.is_reply = u8::from(opener != sender);
    if (is_known == 0 || !packet.flow.flow.is_current(opener, epoch))
        && !passes(packet, ifindex, opener, may_be_node)
    {
        // An existing flow stays: it tells whose rules apply to the next packets.
        return DENIED;
    }
    let flow = &mut packet.flow.flow;
    if is_known == 0 || flow.opener != opener as u8 {
        *flow = Flow::new(opener, position, epoch, now);
    }
    flow.epoch = epoch;
    record(&raw mut packet.flow.flow, packet, now);
    flows::store(packet, ifindex, is_known);
    ALLOWED
}

#[inline(always)]
fn epoch() -> u32 {
    POLICY.get(0).map_or(0, |policy| policy.epoch)
}

/// Records a packet of an open connection that the present rules have allowed, and returns 1. Returns 0 for all others, and for the packet
/// that ends the connection.
#[inline(never)]
fn is_kept(packet: &mut Packet, sender: Opener) -> u32 {
    let Some(flow) = flows::kept(&packet.flow_key) else { return 0 };
    let now = skb::now();
    let opener =
        flow.opener_of(Position::of(&packet.tuple, packet.tcp_flags), sender, packet.tuple.proto, now);
    if !flow.is_current(opener, epoch()) {
        return 0;
    }
    packet.is_reply = u8::from(opener != sender);
    record(flow, packet, now);
    u32::from(!flow.has_ended())
}

#[inline(never)]
fn record(flow: *mut Flow, packet: &Packet, now: u32) {
    let sender = if packet.is_reply != 0 { Sender::Server } else { Sender::Client };
    let has_data = packet.tuple.proto == proto::TCP && packet.span.len != 0;
    // SAFETY: the callers pass a flow in a map.
    unsafe { (*flow).record(packet.tuple.proto, packet.tcp_flags, has_data, sender, now) };
}

/// Whether the rules of an interface's pod allow a connection that this side opens. Reports it if its reporting policies do not.
#[inline(always)]
pub(crate) fn passes(packet: &Packet, ifindex: u32, opener: Opener, may_be_node: u32) -> bool {
    skb::lend(packet);
    let ruling = policy_ruling(ifindex, opener, may_be_node);
    if ruling == REPORTED {
        drops::reported(ifindex, opener);
    }
    ruling != DENIED
}

/// Whether the rules with a key neither drop nor report [`Packet::flow_key`] as a connection from the peer.
#[inline(always)]
pub(crate) fn accepts_silently(packet: &Packet, key: u32) -> bool {
    skb::lend(packet);
    policy_ruling(key, Opener::Peer, 0) == ALLOWED
}

/// Results of [`policy_ruling`].
const DENIED: u32 = 0;
const ALLOWED: u32 = 1;
const REPORTED: u32 = 2;
/// Of [`policy_check`]: the connection has no flow, so the caller has to find who has opened it.
const ASK: u32 = 3;

#[unsafe(no_mangle)]
#[inline(never)]
fn policy_ruling(ifindex: u32, opener: Opener, may_be_node: u32) -> u32 {
    let Some(Packet { flow_key: flow, .. }) = skb::current() else { return DENIED };
    // SAFETY: as above.
    let policies = unsafe { POD_POLICIES.get(ifindex) };
    let set = policies.map_or(rule_set::CLOSED, |policies| policies.rule_set(opener));
    let reports = policies.is_some_and(|policies| policies.flags & pod_flags::REPORTS != 0);
    if set == rule_set::OPEN && !reports || opener == Opener::Peer && may_be_node != 0 && is_node(&flow.peer)
    {
        return ALLOWED;
    }
    let class = class_of(&flow.peer);
    let mut key = Key::new(verdict_prefix::PORT, flow.verdict_key(set, class, opener));
    if set != rule_set::OPEN && !allows(&mut key) {
        return DENIED;
    }
    // SAFETY: as above.
    let reporting = if reports { unsafe { POD_POLICIES.get(ifindex | REPORTING) } } else { None };
    let set = reporting.map_or(rule_set::OPEN, |policies| policies.rule_set(opener));
    (key.data.set, key.data.class) = (set, class);
    // Rule sets that are not known report nothing.
    if set < rule_set::FIRST || allows(&mut key) { ALLOWED } else { REPORTED }
}

/// Looks up the verdict for the class in a key, or else for all addresses.
#[inline(always)]
fn allows(key: &mut Key<VerdictKey>) -> bool {
    let mut found = VERDICTS.get(&*key);
    if found.is_none() && key.data.class != ANY_CLASS {
        key.data.class = ANY_CLASS;
        found = VERDICTS.get(&*key);
    }
    found.is_some_and(|found| *found == verdict::ALLOW)
}

/// Whether an address is the node's. Between a pod and its node, link-local addresses are, too.
#[inline(always)]
fn is_node(addr: &Addr) -> bool {
    // SAFETY: the value is not read.
    is_on_link(addr) || unsafe { NODE_ADDRS.get(addr) }.is_some()
}

/// The class of an address: that of the pod, or of the longest prefix.
#[inline(always)]
fn class_of(addr: &Addr) -> u64 {
    // SAFETY: as above.
    match unsafe { PEER_CLASSES.get(addr) } {
        Some(class) => *class,
        None => BLOCK_CLASSES.get(Key::new(Addr::BITS, *addr)).copied().unwrap_or(ANY_CLASS),
    }
}
