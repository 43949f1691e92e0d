//! Answers ARP and Neighbor Discovery for the gateway of pods. A pod has permanent neighbour entries for it, but a virtual machine on
//! a bridge in the pod has not. Proxy ARP of the kernel would need a route to that address.

use aya_ebpf::EbpfContext as _;
use aya_ebpf::programs::TcContext;
use skep_abi::Addr;
use skep_abi::neighbor::{Arp, Discovery, MacAddr, Meaning};
use skep_abi::packet::{ETH_LEN, Tuple};

use crate::maps::PODS;
use crate::route::Route;
use crate::skb::{self, DROP, NEXT};

/// 169.254.1.1.
pub(crate) const GATEWAY: u32 = u32::from_ne_bytes([169, 254, 1, 1]);
/// fe80::1.
const GATEWAY6: Addr = Addr { words: [0xfe80_0000_u32.to_be(), 0, 0, 1_u32.to_be()] };

/// The verdict for an ARP message of a pod.
#[inline(never)]
pub(crate) fn arp(ctx: &TcContext) -> i32 {
    let mut mac = MacAddr::default();
    match ctx.load::<Arp>(ETH_LEN as usize) {
        Ok(request)
            if matches!(request.read(), (Meaning::Question, GATEWAY)) && own_mac(ctx, &mut mac) != 0 =>
        {
            let written = ctx.store(ETH_LEN as usize, &request.reply(mac), 0).ok();
            written.and_then(|()| skb::send_back(ctx, mac)).unwrap_or(DROP)
        }
        _ => NEXT,
    }
}

/// The verdict for an ICMPv6 message of a pod; [`NEXT`] for all but solicitations for the gateway.
#[inline(never)]
pub(crate) fn discovery(ctx: &TcContext) -> i32 {
    const OPTION: usize = ETH_LEN as usize + size_of::<Discovery>();
    let mut mac = MacAddr::default();
    match ctx.load::<Discovery>(ETH_LEN as usize) {
        Ok(mut message) if is_for_gateway(&message) && own_mac(ctx, &mut mac) != 0 => {
            let option = message.advertise(mac, Discovery::ROUTER);
            message.finish(&option);
            let is_written = skb::resize(ctx, (OPTION + size_of_val(&option)) as u32).is_some()
                && ctx.store(ETH_LEN as usize, &message, 0).is_ok()
                && ctx.store(OPTION, &option, 0).is_ok();
            if is_written { skb::send_back(ctx, mac).unwrap_or(DROP) } else { DROP }
        }
        _ => NEXT,
    }
}

/// Whether it is a solicitation for the gateway, other than one that looks for duplicate addresses.
#[inline(always)]
const fn is_for_gateway(message: &Discovery) -> bool {
    matches!(message.meaning(), Meaning::Question) && message.target.is(&GATEWAY6) && !message.src.is_zero()
}

/// Reads the MAC address of the program's interface from the route to its pod. Returns 0 if there is none yet.
#[inline(never)]
fn own_mac(ctx: &TcContext, mac: &mut MacAddr) -> u32 {
    let ifindex = skb::ifindex(ctx);
    // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period.
    let Some(pod) = (unsafe { PODS.get(ifindex) }) else { return 0 };
    let mut route = Route::from(ifindex);
    let found = route.lookup(ctx.as_ptr(), &Tuple::default(), &pod.addrs[0], 0);
    *mac = route.src_mac;
    u32::from(found == 0 && route.ifindex == ifindex)
}
