//! NAT's packet rewriting: replaces addresses and ports by [`Packet::new_addr`] and [`Packet::new_port`], updates
//! checksums, and updates the packet's tuple.

use aya_ebpf::bindings::BPF_F_MARK_MANGLED_0;
use aya_ebpf::programs::TcContext;
use skep_abi::{DropReason, proto};

use crate::family::Family;
use crate::packet::{End, Packed, Packet};
use crate::sctp;

/// The drop reason for a packet that could not be rewritten.
#[inline(always)]
pub(crate) const fn reason(error: i64) -> DropReason {
    if error == sctp::FRAGMENTED { DropReason::Fragmented } else { DropReason::Malformed }
}

/// The result of rewriting a packet; success is 1.
#[inline(always)]
pub(crate) fn packed(result: Result<(), i64>) -> Packed {
    match result {
        Ok(()) => Packed::ok(1),
        Err(error) => Packed::err(reason(error)),
    }
}

/// Replaces one address of a packet without a layer 4 header.
#[inline(always)]
pub(crate) fn address<F: Family>(ctx: &TcContext, packet: &mut Packet, end: End) -> Result<(), i64> {
    match end {
        End::Source => {
            F::write_address_without_checksum(ctx, packet.l3, end, &packet.tuple.src, &packet.new_addr)?
        }
        End::Destination => {
            F::write_address_without_checksum(ctx, packet.l3, end, &packet.tuple.dst, &packet.new_addr)?
        }
    }
    replace_address(packet, end);
    Ok(())
}

/// Replaces an address and its port (or the ICMP identifier) in a packet with a layer 4 header.
#[inline(always)]
pub(crate) fn end<F: Family>(ctx: &TcContext, packet: &mut Packet, end: End) -> Result<(), i64> {
    if packet.tuple.proto == proto::SCTP {
        return match sctp_end::<F>(ctx, packet, end) {
            0 => Ok(()),
            error => Err(error),
        };
    }
    summed_end::<F>(ctx, packet, end)
}

/// Replaces an address and its port, for SCTP. Zero, or an error.
#[inline(never)]
fn sctp_end<F: Family>(ctx: &TcContext, packet: &mut Packet, end: End) -> i64 {
    let (offset, old) = match end {
        End::Source => (0, packet.tuple.sport),
        End::Destination => (2, packet.tuple.dport),
    };
    if old != packet.new_port {
        if packet.has_more_fragments() {
            return sctp::FRAGMENTED;
        }
        if let Err(error) = sctp::write_port(ctx, packet, offset, old) {
            return error;
        }
        replace_port(packet, end);
    }
    address::<F>(ctx, packet, end).err().unwrap_or(0)
}

/// Replaces an address and its port, for the protocols whose checksum is a sum: all but SCTP.
#[inline(always)]
fn summed_end<F: Family>(ctx: &TcContext, packet: &mut Packet, end: End) -> Result<(), i64> {
    let tuple = &packet.tuple;
    let (old, old_port, port_offset) = match end {
        End::Source => (&tuple.src, tuple.sport, tuple.sport_offset()),
        End::Destination => (&tuple.dst, tuple.dport, tuple.dport_offset()),
    };
    let (check, new_port) = ((packet.l4 + tuple.check_offset()) as usize, packet.new_port);
    let flags = sum_flags(tuple.proto);
    F::update_checksum(ctx, check, tuple.proto, old, &packet.new_addr, flags)?;
    F::write_address(ctx, packet.l3, end, old, &packet.new_addr)?;
    if old_port != new_port {
        port(ctx, check, packet.l4 + port_offset, old_port, new_port, flags)?;
    }
    replace_address(packet, end);
    replace_port(packet, end);
    Ok(())
}

/// Replaces an address and its port as [`end`] does, and the port of the other side by [`Packet::other_port`], unless
/// that is zero.
#[inline(always)]
pub(crate) fn both<F: Family>(ctx: &TcContext, packet: &mut Packet, side: End) -> Packed {
    let written = packed(end::<F>(ctx, packet, side));
    if written.failed() || packet.other_port == 0 { written } else { other_port(ctx, packet, side) }
}

#[inline(never)]
fn other_port(ctx: &TcContext, packet: &mut Packet, side: End) -> Packed {
    let (tuple, new) = (&mut packet.tuple, packet.other_port);
    let (check, flags) = ((packet.l4 + tuple.check_offset()) as usize, sum_flags(tuple.proto));
    let (old, offset) = match side {
        End::Source => (&mut tuple.dport, 2),
        End::Destination => (&mut tuple.sport, 0),
    };
    let written = port(ctx, check, packet.l4 + offset, *old, new, flags);
    *old = new;
    packed(written)
}

/// Replaces a port or another field of its size, and updates the checksum at `check`.
#[inline(always)]
pub(crate) fn port(
    ctx: &TcContext,
    check: usize,
    at: u32,
    old: u16,
    new: u16,
    flags: u64,
) -> Result<(), i64> {
    ctx.l4_csum_replace(check, u64::from(old), u64::from(new), flags | 2)?;
    ctx.store(at as usize, &new, 0)
}

/// A UDP checksum of zero means "none" and is kept. (Over IPv6 only tunnels may use it, RFC 6936.)
#[inline(always)]
fn sum_flags(protocol: u8) -> u64 {
    if protocol == proto::UDP { u64::from(BPF_F_MARK_MANGLED_0) } else { 0 }
}

/// Replaces one address of an ICMP error.
#[inline(always)]
pub(crate) fn error<F: Family>(ctx: &TcContext, packet: &mut Packet, side: End) -> Result<(), i64> {
    packet.new_port = 0; // ICMP errors have no ports
    summed_end::<F>(ctx, packet, side)
}

/// Replaces one address and its port in the packet that an ICMP error quotes, and the port of the other side as
/// [`both`] does.
#[inline(always)]
pub(crate) fn quote<F: Family>(
    ctx: &TcContext,
    packet: &Packet,
    quoted: &Packet,
    end: End,
) -> Result<(), i64> {
    let tuple = &quoted.tuple;
    let source = (&tuple.src, tuple.sport, quoted.l4 + tuple.sport_offset());
    let destination = (&tuple.dst, tuple.dport, quoted.l4 + tuple.dport_offset());
    let ((old, old_port, at), (_, other_port, other_at)) = match end {
        End::Source => (source, destination),
        End::Destination => (destination, source),
    };
    let check = (packet.l4 + 2) as usize;
    F::write_quoted_address(ctx, check, quoted.l3, end, old, &packet.new_addr)?;
    port(ctx, check, at, old_port, packet.new_port, 0)?;
    if packet.other_port != 0 {
        port(ctx, check, other_at, other_port, packet.other_port, 0)?;
    }
    Ok(())
}

/// Updates only the tuple as [`both`] does, for a caller that writes the headers later.
#[inline(always)]
pub(crate) fn replace_both(packet: &mut Packet, side: End) {
    replace_address(packet, side);
    replace_port(packet, side);
    if packet.other_port != 0 {
        match side {
            End::Source => packet.tuple.dport = packet.other_port,
            End::Destination => packet.tuple.sport = packet.other_port,
        }
    }
}

#[inline(always)]
fn replace_address(packet: &mut Packet, end: End) {
    match end {
        End::Source => packet.tuple.src = packet.new_addr,
        End::Destination => packet.tuple.dst = packet.new_addr,
    }
}

#[inline(always)]
fn replace_port(packet: &mut Packet, end: End) {
    match end {
        End::Source => packet.tuple.sport = packet.new_port,
        End::Destination => packet.tuple.dport = packet.new_port,
    }
}
