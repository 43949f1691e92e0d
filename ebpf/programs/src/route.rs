//! Looks up routes in the kernel (`bpf_fib_lookup`).

use core::ffi::c_void;

use aya_ebpf::helpers::bpf_fib_lookup;
use skep_abi::Addr;
use skep_abi::neighbor::MacAddr;
use skep_abi::packet::Tuple;

const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;

/// Parameters and result of a lookup: `struct bpf_fib_lookup`.
#[repr(C, align(8))]
pub(crate) struct Route {
    family: u8,
    protocol: u8,
    sport: u16,
    dport: u16,
    /// Length of the packet, compared with the route's MTU; zero for no comparison.
    pub(crate) len: u16,
    /// Before the lookup the input interface, afterwards the output interface.
    pub(crate) ifindex: u32,
    tos: u32,
    src: [u32; 4],
    /// Before the lookup the destination, afterwards the next hop.
    dst: [u32; 4],
    vlan: u32,
    /// MAC address of the output interface.
    pub(crate) src_mac: MacAddr,
    /// MAC address of the next hop.
    pub(crate) dst_mac: MacAddr,
}

const _: () = assert!(size_of::<Route>() == 64);

/// `struct bpf_redir_neigh`.
#[repr(C)]
pub(crate) struct NextHop {
    pub(crate) family: u32,
    addr: [u32; 4],
}

impl NextHop {
    #[inline(always)]
    pub(crate) fn at(addr: &Addr) -> Self {
        Self { family: if addr.is_v4() { AF_INET } else { AF_INET6 }.into(), addr: words(addr) }
    }
}

impl Route {
    /// Result of [`Self::lookup`] for a route into a tunnel (`BPF_FIB_LKUP_RET_UNSUPP_LWT`); the interface is not
    /// filled in.
    pub(crate) const ENCAPSULATED: i64 = 6;
    /// The next hop's MAC address is unknown; all other fields are filled in (`BPF_FIB_LKUP_RET_NO_NEIGH`).
    pub(crate) const NO_NEIGHBOR: i64 = 7;
    /// The packet exceeds the route's MTU (`BPF_FIB_LKUP_RET_FRAG_NEEDED`). Linux 5.10 ignores [`Self::len`] for socket
    /// buffers, but does not let them grow beyond the MTU.
    pub(crate) const TOO_LONG: i64 = 8;

    /// The parameters for packets of any length that arrived on an interface.
    #[inline(always)]
    pub(crate) const fn from(ifindex: u32) -> Self {
        Self {
            family: 0,
            protocol: 0,
            sport: 0,
            dport: 0,
            len: 0,
            ifindex,
            tos: 0,
            src: [0; 4],
            dst: [0; 4],
            vlan: 0,
            src_mac: [0; 3],
            dst_mac: [0; 3],
        }
    }

    /// Looks up the route from the source of `tuple` to `to`, for a packet that arrived on [`Self::ifindex`]. Zero if
    /// all fields are filled in.
    #[inline(always)]
    pub(crate) fn lookup(&mut self, ctx: *mut c_void, tuple: &Tuple, to: &Addr, to_port: u16) -> i64 {
        self.find(ctx, tuple.proto, (&tuple.src, tuple.sport), (to, to_port))
    }

    /// As [`Self::lookup`], for replies to `tuple`.
    #[inline(always)]
    pub(crate) fn lookup_source(&mut self, ctx: *mut c_void, tuple: &Tuple) -> i64 {
        self.find(ctx, tuple.proto, (&tuple.dst, tuple.dport), (&tuple.src, tuple.sport))
    }

    #[inline(always)]
    fn find(&mut self, ctx: *mut c_void, protocol: u8, from: (&Addr, u16), to: (&Addr, u16)) -> i64 {
        self.family = if to.0.is_v4() { AF_INET } else { AF_INET6 };
        self.protocol = protocol;
        (self.src, self.sport) = (words(from.0), from.1);
        (self.dst, self.dport) = (words(to.0), to.1);
        self.tos = 0;
        self.vlan = 0;
        // SAFETY: the helper reads and writes as many bytes as it is given, of a struct of the same layout.
        unsafe { bpf_fib_lookup(ctx, (&raw mut *self).cast(), size_of::<Self>() as i32, 0) }
    }

    /// The next hop that the lookup has found.
    #[inline(always)]
    pub(crate) fn next_hop(&self) -> NextHop {
        NextHop { family: self.family.into(), addr: self.dst }
    }

    /// Whether the next hop has this address.
    #[inline(always)]
    pub(crate) fn has_next_hop(&self, addr: &Addr) -> bool {
        let (a, b) = (&self.dst, &words(addr));
        if addr.is_v4() { a[0] == b[0] } else { (Addr { words: *a }).is(addr) }
    }
}

/// An address as `struct bpf_fib_lookup` has it.
#[inline(always)]
fn words(addr: &Addr) -> [u32; 4] {
    match addr.as_v4() {
        Some(word) => [word, 0, 0, 0],
        None => addr.words,
    }
}
