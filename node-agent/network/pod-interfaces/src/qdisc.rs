//! Rate limits by a queueing discipline, the token bucket filter (`tbf`, tc-tbf(8)), at both ends of a veth pair, since a qdisc limits what
//! an interface sends. The limit for traffic from the pod is in the pod's namespace, where it applies
//! backpressure to sockets and covers every path.

use crate::bandwidth::Bucket;
use crate::with_context;
use futures::StreamExt;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::tc::{TcAttribute, TcHandle, TcMessage, TcOption};
use rtnetlink::Handle;
use rtnetlink::packet_core::{
    DefaultNla, NLM_F_ACK, NLM_F_CREATE, NLM_F_REPLACE, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload,
};
use std::io;

/// Handle of Skep's qdiscs.
const OURS: TcHandle = TcHandle { major: 83, minor: 0 };

/// Netlink attributes of `tbf`, and the link layer of its rates (`linux/pkt_sched.h`).
mod tbf {
    pub(crate) const PARMS: u16 = 1;
    pub(crate) const RATE64: u16 = 4;
    pub(crate) const BURST: u16 = 6;
    pub(crate) const ETHERNET: u8 = 1;
}

/// `struct tc_tbf_qopt`. The burst is passed as a separate attribute.
fn parameters(bucket: Bucket) -> Vec<u8> {
    // The kernel uses the larger one of this rate and RATE64.
    let rate = u32::try_from(bucket.rate).unwrap_or(u32::MAX).to_ne_bytes();
    let mut out = vec![0, tbf::ETHERNET, 0, 0, 0, 0, 0, 0];
    out.extend(rate);
    // No peak rate.
    out.extend([0; 12]);
    out.extend(bucket.burst.to_ne_bytes());
    out.extend([0; 8]);
    out
}

/// Sets or removes the rate limit of an interface. Idempotent.
///
/// # Errors
/// When the kernel refuses or does not support `tbf`.
pub(crate) async fn set(h: &Handle, index: u32, bucket: Option<Bucket>) -> io::Result<()> {
    let mut message = TcMessage::with_index(index.cast_signed());
    message.header.handle = OURS;
    message.header.parent = TcHandle::ROOT;
    let mut request = if let Some(bucket) = bucket {
        let option = |kind, value| TcOption::Other(DefaultNla::new(kind, value));
        message.attributes = vec![
            TcAttribute::Kind("tbf".into()),
            TcAttribute::Options(vec![
                option(tbf::PARMS, parameters(bucket)),
                option(tbf::RATE64, bucket.rate.to_ne_bytes().into()),
                option(tbf::BURST, bucket.burst.to_ne_bytes().into()),
            ]),
        ];
        NetlinkMessage::from(RouteNetlinkMessage::NewQueueDiscipline(message))
    } else {
        NetlinkMessage::from(RouteNetlinkMessage::DelQueueDiscipline(message))
    };
    request.header.flags = NLM_F_REQUEST | NLM_F_ACK;
    if bucket.is_some() {
        request.header.flags |= NLM_F_CREATE | NLM_F_REPLACE;
    }
    let mut answers =
        h.clone().request(request).map_err(with_context("cannot send the request for a qdisc"))?;
    while let Some(answer) = answers.next().await {
        let NetlinkPayload::Error(e) = answer.payload else { continue };
        match -e.raw_code() {
            0 => {}
            // There is no qdisc, or another program's.
            nix::libc::ENOENT | nix::libc::EINVAL if bucket.is_none() => {}
            _ => {
                return Err(io::Error::other(format!(
                    "cannot create a tbf qdisc (is the kernel module sch_tbf available?): {e}"
                )));
            }
        }
    }
    Ok(())
}
