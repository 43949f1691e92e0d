//! Removes `clsact` qdiscs that have no filters: on kernels before 6.6 the eBPF programs were attached to them.

use futures::TryStreamExt as _;
use netlink_packet_route::tc::{TcAttribute, TcHandle};
use rtnetlink::{Error, Handle};

/// Removes them from all interfaces of this network namespace.
///
/// # Errors
/// When the kernel refuses.
pub(crate) async fn remove_empty() -> Result<(), Error> {
    let handle = skep_pod_interfaces::veth::open().map_err(|_| Error::RequestFailed)?;
    let all: Vec<_> = handle.qdisc().get().execute().try_collect().await?;
    for found in all.iter().filter(|qdisc| qdisc.attributes.contains(&clsact())) {
        let index = found.header.index;
        if !has_filters(&handle, index).await? {
            let mut deletion = handle.qdisc().del(index);
            deletion.message_mut().header.parent = TcHandle::CLSACT;
            deletion.execute().await?;
        }
    }
    Ok(())
}

fn clsact() -> TcAttribute {
    TcAttribute::Kind("clsact".to_owned())
}

async fn has_filters(handle: &Handle, index: i32) -> Result<bool, Error> {
    let mut filters = handle.traffic_filter(index);
    let ingress = filters.get().ingress().execute().try_next().await?;
    Ok(ingress.is_some() || filters.get().egress().execute().try_next().await?.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routes::isolated::{handle, interface, isolated};
    use nix::net::if_::if_nametoindex;
    use std::process::Command;

    fn tc(arguments: &[&str]) {
        let done = Command::new("tc").args(arguments).output().unwrap();
        assert!(done.status.success(), "tc {arguments:?}: {done:?}");
    }

    #[test]
    fn qdiscs_with_filters_stay() {
        isolated(async || {
            interface("empty", "192.0.2.1/24").await;
            interface("used", "198.51.100.1/24").await;
            tc(&["qdisc", "add", "dev", "empty", "clsact"]);
            tc(&["qdisc", "add", "dev", "used", "clsact"]);
            tc(&["filter", "add", "dev", "used", "egress", "prio", "3", "bpf", "bytecode", "1,6 0 0 0"]);
            remove_empty().await.unwrap();
            let left: Vec<_> = handle().qdisc().get().execute().try_collect().await.unwrap();
            let clsact = left.iter().filter(|it| it.attributes.contains(&clsact()));
            let left: Vec<i32> = clsact.map(|it| it.header.index).collect();
            assert_eq!(left, [if_nametoindex("used").unwrap().cast_signed()]);
        });
    }
}
