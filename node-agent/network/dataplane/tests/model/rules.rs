//! The model of a node: what happens to a packet at each of the four attach points of tc programs.
//!
//! One table says how packets are translated, and one function applies it to all kinds of packets: with ports, later
//! fragments, and ICMP errors. Where the kernel chooses (a backend, a port), the model checks the choice in the node's
//! conntrack table, and follows it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::ops::RangeInclusive;

use skep_abi::CtKind;
use skep_abi::conntrack::state;
use skep_dataplane::ServiceView;

use super::headers::{
    Body, Datagram, End, Flow, Headers, Piece, Segment, Side, TCP, UDP, Upper, dsr_option, has_room,
    put_address, put_port,
};
use super::refusal::refusal;
use super::services::{Answer, Port, Services};
use super::state::{has_ended, is_over, next_state, outlasts_syn};
use crate::common::node::Plan;
use crate::common::packet::Packet;

/// An entry of the conntrack table, as far as the model needs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Row {
    /// The new address and port of one side.
    pub to: End,
    /// The new port of the other side.
    pub other: Option<u16>,
    /// Bits of [`state`].
    pub state: u16,
    /// For TCP, the next sequence numbers of client and server, as far as this entry has them.
    pub sent: [Option<u32>; 2],
}

impl Row {
    const fn new(to: End, other: Option<u16>, state: u16) -> Self {
        Self { to, other, state, sent: [None; 2] }
    }

    /// The entry of a new connection without translation.
    const fn plain() -> Self {
        Self::new((IpAddr::V6(Ipv6Addr::UNSPECIFIED), 0), None, state::OPENING)
    }

    /// Whether the node's entry is as expected.
    pub fn matches(&self, found: &Self) -> bool {
        let sent = [0, 1].map(|side| self.sent[side].and(found.sent[side]));
        *self == Self { sent, ..*found }
    }
}

/// The kind of an entry, and the packets that it applies to.
type Key = (u8, Flow);

/// Entries by their [`CtKind`] and the packets they apply to.
pub type Rows = BTreeMap<Key, Row>;

/// The attach point of a program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Program {
    FromPod(usize),
    ToPod(usize),
    FromNet,
    ToNet,
}

/// What happens to a packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It continues, as it is now.
    Next(Packet),
    /// It is redirected to a pod.
    Redirected(Packet),
    /// The connection is refused.
    Refused(Packet),
    Dropped,
}

/// Why a packet does not continue.
enum Stop {
    /// It is dropped without a reply.
    Drop,
    /// The connection is refused by a reply, or the packet dropped if it cannot have one.
    Refuse,
}

/// Where a packet enters the node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Entry {
    Pod,
    Uplink,
}

/// One side of the later fragments of a datagram.
type PieceKey = (Side, IpAddr, IpAddr, Datagram);

/// The model.
pub struct Node {
    plan: &'static Plan,
    ports: RangeInclusive<u16>,
    /// Whether direct server return is enabled.
    direct_return: bool,
    services: Services,
    pub rows: Rows,
    /// The tracked connections to Services: the port of the Service, and whether it has lost the endpoint.
    tracked: BTreeMap<Flow, (Port, bool)>,
    /// Replies of connections that another node forwarded here with direct server return.
    sent_here: BTreeSet<Flow>,
    /// The new address of later fragments; none if they are not translated.
    pieces: BTreeMap<PieceKey, Option<IpAddr>>,
    /// UDP datagrams whose first fragment has entered the node.
    begun: BTreeSet<(IpAddr, IpAddr, Datagram)>,
}

/// A packet in a program.
struct Passing<'a> {
    packet: Packet,
    headers: Headers,
    /// The node's table afterwards, with the kernel's choices.
    chosen: &'a Rows,
}

impl Passing<'_> {
    fn write(&mut self, side: Side, (ip, port): End) {
        put_address(&mut self.packet, self.headers.at, side, ip);
        if let Some(upper) = self.ported() {
            put_port(&mut self.packet, &upper, side, port);
        }
        self.read();
    }

    fn write_port(&mut self, side: Side, port: u16) {
        if let Some(upper) = self.ported() {
            put_port(&mut self.packet, &upper, side, port);
        }
        self.read();
    }

    fn read(&mut self) {
        self.headers = Headers::of(&self.packet).unwrap();
    }

    /// Whether it has ports, or quotes a packet.
    fn has_connection(&self) -> bool {
        self.headers.upper.is_some_and(|upper| upper.body != Body::Other)
    }

    fn ported(&self) -> Option<Upper> {
        self.headers.upper.filter(|upper| matches!(upper.body, Body::Ports(_) | Body::Echo { .. }))
    }
}

const fn side(kind: CtKind) -> Side {
    match kind {
        CtKind::Service | CtKind::SnatReply => Side::Destination,
        _ => Side::Source,
    }
}

const fn opposite(side: Side) -> Side {
    match side {
        Side::Source => Side::Destination,
        Side::Destination => Side::Source,
    }
}

/// The entry that has the state of the connection, and whether these packets are its replies.
fn state_entry(kind: CtKind, flow: Flow, row: &Row) -> (Key, bool) {
    let other = |port: u16| row.other.unwrap_or(port);
    match kind {
        CtKind::ServiceReply => {
            let client = (flow.dst.0, other(flow.dst.1));
            ((CtKind::Service as u8, Flow { src: client, dst: row.to, ..flow }), true)
        }
        CtKind::Snat => ((CtKind::SnatReply as u8, answers_to(flow, row.to)), false),
        kind => ((kind as u8, flow), matches!(kind, CtKind::SnatReply)),
    }
}

/// The replies to a connection after SNAT. An echo reply has the identifier in both places.
fn answers_to(flow: Flow, from: End) -> Flow {
    let port = if [1, 58].contains(&flow.protocol) { from.1 } else { flow.dst.1 };
    Flow { src: (flow.dst.0, port), dst: from, ..flow }
}

impl Node {
    pub fn new(plan: &'static Plan, ports: RangeInclusive<u16>, direct_return: bool) -> Self {
        Self {
            plan,
            ports,
            direct_return,
            services: Services::new(vec![plan.node]),
            rows: Rows::new(),
            tracked: BTreeMap::new(),
            sent_here: BTreeSet::new(),
            pieces: BTreeMap::new(),
            begun: BTreeSet::new(),
        }
    }

    /// The Services change.
    pub fn change(&mut self, view: &ServiceView) {
        self.services.change(view);
        for (flow, (port, lost)) in &mut self.tracked {
            let to = self.rows[&(CtKind::Service as u8, *flow)].to;
            *lost |= !self.services.serves(port, to);
        }
    }

    /// The expected result for a packet; `chosen` is the node's table after it.
    pub fn pass(&mut self, program: Program, packet: &Packet, chosen: &Rows) -> Outcome {
        let Some(headers) = Headers::of(packet) else { return Outcome::Next(packet.clone()) };
        let mut p = Passing { packet: packet.clone(), headers, chosen };
        let passed = match program {
            Program::FromPod(_) | Program::FromNet if self.holds(&p) => Err(Stop::Drop),
            Program::FromPod(pod) => self.send_from_pod(pod, &mut p),
            Program::ToPod(_) => {
                self.track_own(&p);
                let _ = self.local_pod(headers.dst).is_some() && self.translate(CtKind::ServiceReply, &mut p);
                Ok(false)
            }
            Program::FromNet => self.receive_from_net(&mut p).map(|()| false),
            Program::ToNet => self.send_to_net(&mut p).map(|()| false),
        };
        match passed {
            Ok(false) => Outcome::Next(p.packet),
            Ok(true) => Outcome::Redirected(p.packet),
            Err(Stop::Refuse) => refusal(packet).map_or(Outcome::Dropped, Outcome::Refused),
            Err(Stop::Drop) => Outcome::Dropped,
        }
    }

    fn is_pod(&self, ip: IpAddr) -> bool {
        match ip {
            IpAddr::V4(ip) => ip.octets()[..2] == [10, 244],
            IpAddr::V6(ip) => ip.octets()[..7] == [0xfd, 0, 0, 0x10, 2, 0x44, 0],
        }
    }

    fn is_cluster_ip(&self, ip: IpAddr) -> bool {
        match ip {
            IpAddr::V4(ip) => ip.octets()[..2] == [10, 96],
            IpAddr::V6(ip) => ip.segments()[..7] == [0xfd00, 0x10, 0x96, 0, 0, 0, 0],
        }
    }

    /// Whether NAT applies to this destination.
    fn is_host(&self, ip: IpAddr) -> bool {
        match ip {
            IpAddr::V4(ip) => (1..224).contains(&ip.octets()[0]) && !ip.is_loopback(),
            IpAddr::V6(ip) => {
                let special = ip.is_loopback() || ip.is_unicast_link_local() || ip.is_unspecified();
                !special && !ip.is_multicast()
            }
        }
    }

    /// The index of the pod of this node with this address.
    fn local_pod(&self, ip: IpAddr) -> Option<usize> {
        [self.plan.pod_a, self.plan.pod_b].iter().position(|pod| *pod == ip)
    }

    /// Whether a packet that enters the node is a fragment that waits for the first one.
    fn holds(&mut self, p: &Passing<'_>) -> bool {
        let Headers { src, dst, upper: Some(upper), .. } = p.headers else { return false };
        let datagram = (src, dst, upper.datagram);
        match upper.piece {
            _ if upper.datagram.1 != UDP || !self.is_host(dst) => false,
            Piece::Whole => false,
            Piece::First => {
                self.begun.insert(datagram);
                false
            }
            Piece::Later => !self.begun.contains(&datagram) && p.headers.end <= p.packet.0.len(),
        }
    }

    /// Records a packet in the entry with the state of its connection. `own` is the entry with the sequence number of its sender.
    fn record(&mut self, of_state: Key, own: Key, upper: &Upper, answer: bool) {
        let Some(old) = self.rows.get(&of_state).map(|row| row.state) else { return };
        let sent = &mut self.rows.get_mut(&own).unwrap().sent[usize::from(answer)];
        let mut new = next_state(old, sent, upper, answer);
        let has_syn = upper.segment.is_some_and(|segment| segment.has(Segment::SYN));
        if own.0 == CtKind::Direct as u8 && has_syn && new & state::OPENING != 0 {
            // The entry must not show the peer as the opener if the pod sends a SYN, or gets the answer to one.
            let by_pod = if answer { upper.opens() || old & state::PICKED_UP != 0 } else { !upper.opens() };
            new = new & !state::PICKED_UP | if by_pod { state::PICKED_UP } else { 0 };
        }
        self.rows.get_mut(&of_state).unwrap().state = new;
    }

    /// Whether these replies come from an endpoint that their connection has left.
    fn is_former_endpoint(&self, of_state: Key, answers: Flow) -> bool {
        self.rows.get(&of_state).is_some_and(|row| row.to != answers.src)
    }

    /// The node sends a datagram from a front end: its answers must not be taken for a client's.
    fn track_own(&mut self, p: &Passing<'_>) {
        let Some(answers) = p.ported().map(|upper| upper.flow.reversed()) else { return };
        if answers.protocol == UDP && answers.dst.0 == self.plan.node && self.services.has(&answers) {
            self.rows.entry((CtKind::Own as u8, answers)).or_insert(Row::plain());
        }
    }

    /// Whether a flow of the node needs another source port, because NAT would take its answers.
    fn loses_answers(&self, upper: &Upper) -> bool {
        let (flow, has) = (upper.flow, |kind: CtKind, flow| self.rows.contains_key(&(kind as u8, flow)));
        let are_taken = has(CtKind::SnatReply, flow.reversed())
            || flow.protocol == UDP && has(CtKind::Service, flow.reversed());
        upper.body != Body::Echo { reply: true } && (has(CtKind::Snat, flow) || upper.opens() && are_taken)
    }

    /// A pod sends a packet. Returns whether it is redirected to a pod.
    fn send_from_pod(&mut self, pod: usize, p: &mut Passing<'_>) -> Result<bool, Stop> {
        let dst = p.headers.dst;
        let mut translated = false;
        if !self.is_pod(dst) && self.is_host(dst) {
            if p.headers.upper.is_none() {
                return Err(Stop::Drop);
            }
            translated = self.translate(CtKind::SnatReply, p) || self.serve(Entry::Pod, p)?;
            if !translated && p.ported().is_some() && self.services.has_cluster_ip(dst) {
                return Err(Stop::Refuse);
            }
        } else if self.is_pod(dst) && self.local_pod(p.headers.src).is_some() && p.has_connection() {
            translated = self.serve(Entry::Pod, p)?;
        }
        let Some(receiver) = self.local_pod(p.headers.dst) else { return Ok(false) };
        let itself = translated && p.headers.src == p.headers.dst;
        if receiver == pod && !itself {
            return Ok(false);
        }
        if !self.translate(CtKind::ServiceReply, p) && itself {
            self.snat(p)?;
        }
        Ok(true)
    }

    fn receive_from_net(&mut self, p: &mut Passing<'_>) -> Result<(), Stop> {
        let (src, dst) = (p.headers.src, p.headers.dst);
        if self.is_pod(dst) && !self.is_pod(src) {
            if p.has_connection() && !self.sent_here(p)? && !self.serve(Entry::Uplink, p)? {
                if let Some(upper) = p.ported().filter(Upper::opens) {
                    self.replaces_ended(upper.flow.reversed(), &upper);
                }
                self.track_direct(p);
            }
        } else if !self.is_pod(dst)
            && self.is_host(dst)
            && p.headers.upper.is_some()
            && !self.translate(CtKind::SnatReply, p)
            && !self.is_of_other_proxy(p)
        {
            self.serve(Entry::Uplink, p)?;
        }
        Ok(())
    }

    /// Whether a packet continues an unknown connection to a ClusterIP, which netfilter may translate.
    fn is_of_other_proxy(&self, p: &Passing<'_>) -> bool {
        let Some(Upper { flow, body: Body::Ports(flags), .. }) = p.ported() else { return false };
        let continues = flow.protocol != UDP && flags & 0x12 != 0x02;
        continues && self.is_cluster_ip(flow.dst.0) && !self.rows.contains_key(&(CtKind::Service as u8, flow))
    }

    /// An external client connects to a pod's own address, which must reply without SNAT.
    fn track_direct(&mut self, p: &Passing<'_>) {
        let Some(upper) = p.ported().filter(|upper| matches!(upper.body, Body::Ports(_))) else { return };
        let key = (CtKind::Direct as u8, upper.flow.reversed());
        let has_pod = self.local_pod(p.headers.dst).is_some();
        if self.rows.contains_key(&key) {
            self.record(key, key, &upper, false);
        } else if has_pod && !self.continues_direct_return(&upper) {
            let state = state::OPENING | if upper.opens() { 0 } else { state::PICKED_UP };
            self.rows.insert(key, Row { state, ..Row::plain() });
        }
    }

    /// Another node forwarded a packet here with direct server return: tracked as if this node had selected the pod.
    fn sent_here(&mut self, p: &mut Passing<'_>) -> Result<bool, Stop> {
        let (Some(upper), Some((service, plain))) = (p.ported(), dsr_option(&p.packet)) else {
            return Ok(false);
        };
        let Flow { protocol, dst: pod, .. } = upper.flow;
        let nodes = [self.plan.node, self.plan.neighbor];
        if self.local_pod(pod.0).is_none() || !self.services.leads_to(protocol, service, &nodes, pod) {
            return Ok(false);
        }
        let flow = Flow { dst: service, ..upper.flow };
        let back = (CtKind::ServiceReply as u8, upper.flow.reversed());
        let same = self.rows.get(&back).is_some_and(|row| row.to == service);
        if !same || !self.continues_direct_return(&upper) {
            if self.other_connection(flow, pod).is_some() {
                return Err(Stop::Drop);
            }
            self.rows.insert(back, Row::new(service, None, 0));
            let row = Row::new(pod, None, state::OPENING);
            self.rows.insert((CtKind::Service as u8, flow), row);
            self.tracked.insert(flow, (Port::default(), true));
            self.sent_here.insert(upper.flow.reversed());
        }
        p.packet = plain;
        Ok(true)
    }

    /// Whether a packet to a pod belongs to a connection that another node forwarded here, whose state it then updates.
    fn continues_direct_return(&mut self, upper: &Upper) -> bool {
        let back = upper.flow.reversed();
        // To the pod, a direct connection with another port looks the same.
        let has_no_service = |row: &&Row| self.sent_here.contains(&back) || row.to == back.src;
        let row = self.rows.get(&(CtKind::ServiceReply as u8, back)).filter(has_no_service);
        let Some(row) = row else { return false };
        let key = state_entry(CtKind::ServiceReply, back, row).0;
        let continues = !self.is_former_endpoint(key, back);
        if continues {
            self.record(key, key, upper, false);
        }
        continues
    }

    /// Whether a packet to a pod elsewhere keeps the client's address, because of direct server return.
    fn has_direct_return(&mut self, upper: &Upper, p: &mut Passing<'_>) -> bool {
        let Body::Ports(flags) = upper.body else { return false };
        let flow = upper.flow;
        let begins = flow.protocol == UDP || flags & 0x12 == 0x02;
        let back = (CtKind::ServiceReply as u8, flow.reversed());
        let Some(row) = self.rows.get(&back).copied() else { return false };
        let begun = row.state & state::DIRECT_RETURN != 0;
        let may_begin = self.direct_return
            && begins
            && self.is_pod(flow.dst.0)
            && row.other.is_none()
            && !self.rows.contains_key(&(CtKind::Snat as u8, flow))
            && has_room(&p.packet);
        if !begun && !may_begin {
            return false;
        }
        if begins && has_room(&p.packet) {
            p.packet = p.packet.clone().with_dsr_option(row.to.0, row.to.1);
        }
        self.rows.insert(back, Row { state: row.state | state::DIRECT_RETURN, ..row });
        self.keep_fragments(upper, p);
        true
    }

    fn send_to_net(&mut self, p: &mut Passing<'_>) -> Result<(), Stop> {
        let (src, dst) = (p.headers.src, p.headers.dst);
        let of_pod = self.is_pod(src);
        if of_pod && self.is_pod(dst) || !self.is_host(dst) {
            return Ok(());
        }
        let Some(upper) = p.headers.upper else {
            return if of_pod { Err(Stop::Drop) } else { Ok(()) };
        };
        if self.translate(CtKind::ServiceReply, p) {
            return Ok(());
        }
        let Some(Upper { flow, body, .. }) = p.ported() else {
            if upper.piece == Piece::Later && of_pod {
                p.write(Side::Source, (self.plan.node, 0)); // the first fragment may arrive later
            } else if of_pod
                && upper.flow.protocol != if dst.is_ipv4() { 1 } else { 58 }
                && ![self.plan.node, self.plan.neighbor].contains(&dst)
            {
                return Err(Stop::Drop);
            } else if !self.translate(CtKind::Snat, p) && of_pod {
                self.keep_fragments(&upper, p);
            }
            return Ok(());
        };
        if of_pod {
            let direct = (CtKind::Direct as u8, flow);
            self.record(direct, direct, &upper, true);
            if self.rows.contains_key(&direct) || body == (Body::Echo { reply: true }) {
                self.keep_fragments(&upper, p);
                return Ok(());
            }
        } else if self.is_cluster_ip(dst) {
            return if self.services.has(&flow) { Err(Stop::Drop) } else { Ok(()) };
        } else if src == self.plan.node {
            if !self.loses_answers(&upper) {
                self.track_own(p);
                return Ok(());
            }
        } else if upper.opens() && self.replaces_ended(flow.reversed(), &upper)
            || !self.sent_to_backend(&flow)
            || self.has_direct_return(&upper, p)
        {
            return Ok(());
        }
        self.snat(p)
    }

    /// Records that a packet is not translated, so that later fragments of its datagram are not either.
    fn keep_fragments(&mut self, upper: &Upper, p: &Passing<'_>) {
        if upper.piece == Piece::First {
            let key = (Side::Source, p.headers.src, p.headers.dst, upper.datagram);
            self.pieces.insert(key, None);
        }
    }

    fn sent_to_backend(&self, flow: &Flow) -> bool {
        self.rows.contains_key(&(CtKind::ServiceReply as u8, flow.reversed()))
    }

    /// Translates a packet according to the table; false without an entry.
    fn translate(&mut self, kind: CtKind, p: &mut Passing<'_>) -> bool {
        let (side, Some(upper)) = (side(kind), p.headers.upper) else { return false };
        let key = (side, p.headers.src, p.headers.dst, upper.datagram);
        if upper.piece == Piece::Later {
            let Some(to) = self.pieces.get(&key) else { return false };
            to.iter().for_each(|ip| p.write(side, (*ip, 0)));
            return true;
        }
        if let Body::Error(at) = upper.body {
            return self.translate_error(kind, at, p);
        }
        let Some(row) = p.ported().and_then(|upper| self.rows.get(&(kind as u8, upper.flow)).copied()) else {
            return false;
        };
        let (state_entry, answer) = state_entry(kind, upper.flow, &row);
        let is_former = kind == CtKind::ServiceReply && self.is_former_endpoint(state_entry, upper.flow);
        if kind == CtKind::ServiceReply && !is_former && self.replaces_ended(upper.flow, &upper)
            || kind == CtKind::SnatReply && upper.body == (Body::Echo { reply: false })
        {
            return false;
        }
        let unseen = kind == CtKind::Service && self.is_answered_elsewhere(&upper, &row);
        if let Some(kept) = self.rows.get_mut(&state_entry).filter(|_| unseen) {
            // A SYN may begin another connection, and a client that continues has received an answer.
            let begins = upper.segment.is_some_and(|segment| segment.has(Segment::SYN));
            kept.state &= !if begins { state::CLIENT_POSITION } else { state::ASKED_AGAIN };
            kept.state |= if begins { 0 } else { state::REPLIED };
        }
        if !is_former {
            self.record(state_entry, (kind as u8, upper.flow), &upper, answer);
        }
        if let Some(kept) = self.rows.get_mut(&state_entry).filter(|_| unseen) {
            kept.state &= !state::CLIENT_FIN; // it is not seen whether the server closes the connection, too
        }
        if upper.piece == Piece::First {
            self.pieces.insert(key, Some(row.to.0));
        }
        p.write(side, row.to);
        row.other.into_iter().for_each(|port| p.write_port(opposite(side), port));
        true
    }

    /// Whether a packet belongs to a connection without NAT, from the port of one through a Service that has ended. The latter is
    /// forgotten. `answers` are the packets from the endpoint to the client.
    fn replaces_ended(&mut self, answers: Flow, upper: &Upper) -> bool {
        let back = (CtKind::ServiceReply as u8, answers);
        let Some(row) = self.rows.get(&back) else { return false };
        let ended = state_entry(CtKind::ServiceReply, answers, row).0;
        let opens = upper.segment.is_some_and(|segment| segment.has(Segment::SYN));
        if !opens || !self.rows.get(&ended).is_some_and(|row| is_over(row.state)) {
            return false;
        }
        self.rows.remove(&back);
        self.rows.remove(&ended);
        self.tracked.remove(&ended.1);
        true
    }

    /// Whether the replies to a packet do not pass this node.
    fn is_answered_elsewhere(&self, upper: &Upper, row: &Row) -> bool {
        let flow = upper.flow;
        let client = (flow.src.0, row.other.unwrap_or(flow.src.1));
        let back = self.rows.get(&(CtKind::ServiceReply as u8, Flow { src: row.to, dst: client, ..flow }));
        back.is_some_and(|back| back.state & state::DIRECT_RETURN != 0)
    }

    /// Translates an ICMP error like replies to the packet that it quotes, so that each side sees the packet it sent.
    fn translate_error(&self, kind: CtKind, at: usize, p: &mut Passing<'_>) -> bool {
        let about = Headers::quoted(&p.packet, at).and_then(|quoted| quoted.upper);
        let Some(about) = about.filter(|upper| matches!(upper.body, Body::Ports(_) | Body::Echo { .. }))
        else {
            return false;
        };
        let Some(row) = self.rows.get(&(kind as u8, about.flow.reversed())) else { return false };
        let (side, ends) = (side(kind), (p.headers.src, p.headers.dst));
        let its_own = match side {
            Side::Source => ends.0 == about.flow.dst.0,
            Side::Destination => ends.1 == about.flow.src.0,
        };
        if side == Side::Destination && !its_own {
            return false; // not sent to the source of the quoted packet
        }
        put_address(&mut p.packet, at, opposite(side), row.to.0);
        put_port(&mut p.packet, &about, opposite(side), row.to.1);
        if let Some(port) = row.other {
            put_port(&mut p.packet, &about, side, port);
        }
        if its_own {
            put_address(&mut p.packet, p.headers.at, side, row.to.0);
        }
        p.read();
        true
    }

    /// Sends a packet for a Service to an endpoint, or gives a direct one another source port; false if it stays as it is.
    fn serve(&mut self, entry: Entry, p: &mut Passing<'_>) -> Result<bool, Stop> {
        let Some(upper) = p.ported() else { return Ok(self.translate(CtKind::Service, p)) };
        let Body::Ports(_) = upper.body else { return Ok(false) };
        let (flow, begins) = (upper.flow, upper.opens());
        let outside = entry == Entry::Uplink && !self.is_pod(flow.src.0);
        let key = (CtKind::Service as u8, flow);
        // A direct connection with another source port has no Service that could lose the endpoint.
        let stays = self.rows.get(&key).is_some_and(|row| {
            row.to == flow.dst && row.other.is_some() || flow.protocol == TCP && outlasts_syn(row.state)
        });
        let continues = self.tracked.get(&flow).is_some_and(|(_, lost)| stays || !(begins && *lost));
        if continues && self.keeps_replies(flow) {
            return Ok(self.translate(CtKind::Service, p));
        }
        if !begins && flow.dst.0 == self.plan.node {
            return Ok(false); // it may belong to a connection of the node itself
        }
        let (port, answer) = self.services.answer(&flow, outside);
        let own = (CtKind::Own as u8, flow);
        let allowed = match answer {
            Answer::NoService => return self.move_port(&upper, p),
            _ if self.rows.contains_key(&own) => {
                self.record(own, own, &upper, true);
                return Ok(false);
            }
            Answer::Refused => return Err(Stop::Refuse),
            Answer::Dropped => return Err(Stop::Drop),
            Answer::Any(allowed) => allowed,
        };
        let chosen = p.chosen.get(&key).filter(|row| allowed.contains(&row.to));
        let to = chosen.map_or_else(|| *allowed.first().unwrap(), |row| row.to);
        let is_shared = self.other_connection(flow, to).is_some()
            || entry == Entry::Uplink && self.is_open_directly(Flow { src: to, dst: flow.src, ..flow });
        self.open(flow, to, port, is_shared, p)?;
        self.services.chosen(&flow, outside, to);
        Ok(true)
    }

    /// Whether these packets of a pod answer an open connection to its own address.
    fn is_open_directly(&self, answers: Flow) -> bool {
        self.rows.get(&(CtKind::Direct as u8, answers)).is_some_and(|row| !has_ended(row.state))
    }

    /// Gives a direct connection to an endpoint another source port, if an open connection through a Service has its own.
    fn move_port(&mut self, upper: &Upper, p: &mut Passing<'_>) -> Result<bool, Stop> {
        let flow = upper.flow;
        // With direct server return, the packets of that connection look like this one.
        let opens =
            upper.opens() && flow.src.0 != flow.dst.0 && self.other_connection(flow, flow.dst).is_some();
        if !opens || self.replaces_ended(flow.reversed(), upper) || self.sent_here.contains(&flow.reversed())
        {
            return Ok(false);
        }
        self.open(flow, flow.dst, Port::default(), true, p)?;
        Ok(true)
    }

    /// Tracks a new connection to an endpoint, and translates its first packet. `is_shared` if another one has its source port.
    fn open(
        &mut self,
        flow: Flow,
        to: End,
        port: Port,
        is_shared: bool,
        p: &mut Passing<'_>,
    ) -> Result<(), Stop> {
        let key = (CtKind::Service as u8, flow);
        let answers = |port| Flow { src: to, dst: (flow.src.0, port), ..flow };
        let has = |kind: CtKind, port| self.rows.contains_key(&(kind as u8, answers(port)));
        let is_free =
            |port| port != flow.src.1 && !has(CtKind::ServiceReply, port) && !has(CtKind::Direct, port);
        let chosen = p.chosen.get(&key).filter(|row| row.to == to).and_then(|row| row.other);
        let client = is_shared.then(|| self.free_port(flow, chosen, is_free)).transpose()?;
        let answers = answers(client.unwrap_or(flow.src.1));
        let back = Row::new(flow.dst, client.map(|_| flow.src.1), 0);
        self.rows.insert((CtKind::ServiceReply as u8, answers), back);
        self.sent_here.remove(&answers);
        self.tracked.insert(flow, (port, false));
        let row = Row::new(to, client, state::OPENING);
        self.rows.insert(key, row);
        self.translate(CtKind::Service, p);
        self.rows.insert(key, row); // the packet that opens a connection does not change its state
        Ok(())
    }

    /// Restores the entry for replies to a tracked connection; false if another connection has taken it.
    fn keeps_replies(&mut self, flow: Flow) -> bool {
        let row = self.rows[&(CtKind::Service as u8, flow)];
        let answers = Flow { src: row.to, dst: (flow.src.0, row.other.unwrap_or(flow.src.1)), ..flow };
        let own = Row::new(flow.dst, row.other.map(|_| flow.src.1), 0);
        let back = self.rows.entry((CtKind::ServiceReply as u8, answers)).or_insert(own);
        back.to == flow.dst && back.other.unwrap_or(answers.dst.1) == flow.src.1
    }

    /// The entry of another active connection between client and endpoint, whose replies would look the same.
    fn other_connection(&self, flow: Flow, to: End) -> Option<&Row> {
        let answers = Flow { src: to, dst: flow.src, ..flow };
        let row = self.rows.get(&(CtKind::ServiceReply as u8, answers))?;
        let key = state_entry(CtKind::ServiceReply, answers, row).0;
        let lives = |row: &&Row| row.to == to && row.other.unwrap_or(key.1.src.1) == flow.src.1;
        self.rows.get(&key).filter(|row| key.1 != flow && lives(row))
    }

    /// A new source port for a flow: its own if possible, else the kernel's choice if that was free.
    fn free_port(&self, flow: Flow, chosen: Option<u16>, is_free: impl Fn(u16) -> bool) -> Result<u16, Stop> {
        let own = flow.src.1;
        let is_privileged = own < 1024 && [TCP, UDP].contains(&flow.protocol);
        let ports = match own {
            _ if !is_privileged => self.ports.clone(),
            ..512 => 1..=511,
            _ => 600..=1023,
        };
        // If a pod reaches itself, the node may have a flow from this port to the same server.
        if (is_privileged || ports.contains(&own)) && is_free(own) && flow.src.0 != flow.dst.0 {
            return Ok(own);
        }
        let common = *ports.start()..=ports.end() - ports.len() as u16 / 32;
        // The kernel tries 24 of them, which do not all fail with less than a quarter in use. Only then it tries the spare ones.
        let crowded = common.clone().filter(|port| !is_free(*port)).count() * 4 >= common.len();
        let mut usable = if crowded { ports } else { common };
        match chosen.filter(|port| usable.contains(port) && is_free(*port)) {
            Some(port) => Ok(port),
            None => usable.find(|port| is_free(*port)).filter(|_| !crowded).ok_or(Stop::Drop),
        }
    }

    /// SNAT to the node's address, with an allocated port.
    fn snat(&mut self, p: &mut Passing<'_>) -> Result<(), Stop> {
        let Some(upper) = p.ported() else {
            self.translate(CtKind::Snat, p);
            return Ok(());
        };
        let (flow, node) = (upper.flow, self.plan.node);
        let key = (CtKind::Snat as u8, flow);
        if !self.rows.contains_key(&key) {
            let chosen = p.chosen.get(&key).map(|row| row.to.1);
            let answers = |port| (CtKind::SnatReply as u8, answers_to(flow, (node, port)));
            let is_free =
                |port| !self.rows.contains_key(&answers(port)) && !self.services.has(&answers(port).1);
            let port = self.free_port(flow, chosen, is_free)?;
            let rows = [
                (answers(port), Row::new(flow.src, None, state::OPENING)),
                (key, Row::new((node, port), None, 0)),
            ];
            self.rows.extend(rows);
            self.translate(CtKind::Snat, p);
            self.rows.extend(rows); // as in `open`
            return Ok(());
        }
        self.translate(CtKind::Snat, p);
        Ok(())
    }
}
