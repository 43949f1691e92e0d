//! Network namespaces for tests; the kernel removes them when the test ends, however it ends.

use rtnetlink::packet_route::link::{InfoData, InfoVeth};
use rtnetlink::{Handle, LinkBridge, LinkMessageBuilder, LinkUnspec, LinkVeth, RouteMessageBuilder};
use skep_pod_interfaces::netns;
use std::fs::File;
use std::net::IpAddr;
use std::os::fd::AsRawFd as _;

/// Runs a test in a new namespace. Skipped without root, unless `CI=true` is set: then it fails.
pub(crate) fn isolated(test: impl AsyncFnOnce() + Send + 'static) {
    if !skep_testing::skip::unless_root() {
        Namespace::new().run(test);
    }
}

/// A network namespace.
pub(crate) struct Namespace(File);

impl Namespace {
    pub(crate) fn new() -> Self {
        Self(netns::create().unwrap())
    }

    /// Runs something inside, on a thread of its own.
    pub(crate) fn run<T: Send + 'static>(&self, work: impl AsyncFnOnce() -> T + Send + 'static) -> T {
        let path = format!("/proc/self/fd/{}", self.0.as_raw_fd());
        let done = netns::within(path.as_ref(), || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                let up = LinkUnspec::new_with_index(1).up().build();
                handle().link().change(up).execute().await.unwrap();
                work().await
            })
        });
        done.unwrap()
    }
}

/// Netlink handle for the namespace of this thread.
pub(crate) fn handle() -> Handle {
    let (connection, handle, _) = rtnetlink::new_connection().unwrap();
    tokio::spawn(connection);
    handle
}

fn split(net: &str) -> (IpAddr, u8) {
    let (ip, prefix) = net.split_once('/').unwrap();
    (ip.parse().unwrap(), prefix.parse().unwrap())
}

/// Gives an interface an address, and sets it up.
pub(crate) async fn address(name: &str, net: &str) {
    let (index, (ip, prefix)) = (nix::net::if_::if_nametoindex(name).unwrap(), split(net));
    let handle = handle();
    handle.address().add(index, ip, prefix).execute().await.unwrap();
    handle.link().change(LinkUnspec::new_with_index(index).up().build()).execute().await.unwrap();
}

/// Creates an interface with no other host on its network.
pub(crate) async fn interface(name: &str, net: &str) {
    handle().link().add(LinkBridge::new(name).build()).execute().await.unwrap();
    address(name, net).await;
}

/// Creates an interface of this name here and one in another namespace, connected with each other.
pub(crate) async fn connect(name: &'static str, net: &str, other: &Namespace, other_net: &'static str) {
    let peer = LinkMessageBuilder::<LinkUnspec>::new().name(name).setns_by_fd(other.0.as_raw_fd()).build();
    let pair = LinkVeth::new(name, name).set_info_data(InfoData::Veth(InfoVeth::Peer(peer)));
    handle().link().add(pair.build()).execute().await.unwrap();
    address(name, net).await;
    other.run(async move || address(name, other_net).await);
}

/// Adds a route with a gateway.
pub(crate) async fn route(net: &str, via: &str) {
    let (ip, prefix) = split(net);
    let route = RouteMessageBuilder::<IpAddr>::new().destination_prefix(ip, prefix).unwrap();
    let route = route.gateway(via.parse().unwrap()).unwrap().build();
    handle().route().add(route).execute().await.unwrap();
}
