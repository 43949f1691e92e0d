//! The VXLAN interface between the nodes of pods and the holders of their egress addresses ([`skep_abi::egress`]). It has no routes: the
//! programs choose the other end of each packet.

use super::tunnel;
use crate::host;
use anyhow::Context as _;
use netlink_packet_route::address::AddressScope;
use netlink_packet_route::link::LinkFlags;
use rtnetlink::LinkUnspec;
use std::net::Ipv4Addr;

/// Name of the interface.
pub(crate) const NAME: &str = "skep-egress";
/// The gateway of pods. With any filter for sources, the kernel refuses the packets of an interface without an address.
const ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);

/// Creates or updates the interface. `attach` gets its index before any packet can arrive there.
pub(crate) async fn ensure(
    port: u16,
    mtu: u32,
    attach: impl FnOnce(u32) -> skep_dataplane::Result<()>,
) -> anyhow::Result<()> {
    let handle = skep_pod_interfaces::veth::open()?;
    let link = tunnel::ensure_vxlan(&handle, NAME, skep_abi::egress::MAC, port, mtu)
        .await
        .context("it needs the kernel module vxlan")?;
    let change = || LinkUnspec::new_with_index(link.header.index);
    if tunnel::mtu(&link) != Some(mtu) {
        handle.link().change(change().mtu(mtu).build()).execute().await?;
    }
    attach(link.header.index)?;
    if link.header.flags.contains(LinkFlags::Up) {
        return Ok(());
    }
    host::allow_asymmetric_paths(NAME)?;
    let mut add = handle.address().add(link.header.index, ADDRESS.into(), 32).replace();
    add.message_mut().header.scope = AddressScope::Link;
    add.execute().await?;
    let up = handle.link().change(change().up().build()).execute().await;
    up.with_context(|| format!("it needs UDP port {port}, which follows tunnel-port"))
}

/// Removes the interface, if it exists.
pub(crate) async fn remove() -> anyhow::Result<()> {
    Ok(tunnel::remove(&skep_pod_interfaces::veth::open()?, NAME).await?)
}
