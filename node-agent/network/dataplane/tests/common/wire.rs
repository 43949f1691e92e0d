//! Interfaces, addresses and routes in the network namespaces of tests.

use std::fs::File;
use std::net::{IpAddr, Ipv6Addr, UdpSocket};
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};

use aya::programs::{Xdp, XdpMode};
use nix::sched::{CpuSet, sched_setaffinity};
use nix::sys::socket::sockopt::ReceiveTimeout;
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, setsockopt, socket};
use nix::sys::time::{TimeVal, TimeValLike as _};
use nix::unistd::Pid;
use rtnetlink::packet_route::address::AddressHeaderFlags;
use rtnetlink::{Handle, LinkUnspec, LinkVeth, RouteMessageBuilder};
use skep_dataplane::{Uplink, Uplinks};
use skep_testing::wait;

use super::Netns;

/// Runs netlink requests in the namespace of this thread.
pub fn netlink<T>(work: impl AsyncFnOnce(&Handle) -> Result<T, rtnetlink::Error>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let (connection, handle, _) = rtnetlink::new_connection().unwrap();
        tokio::spawn(connection);
        work(&handle).await.unwrap()
    })
}

/// A raw socket in the namespace of this thread, which does not block.
pub fn raw(family: i32, protocol: u8) -> UdpSocket {
    let kind = libc::SOCK_RAW | libc::SOCK_NONBLOCK | libc::SOCK_CLOEXEC;
    // SAFETY: the call has no pointers, and its result is a new descriptor.
    #[allow(unsafe_code)]
    unsafe {
        let fd = libc::socket(family, kind, protocol.into());
        assert!(fd >= 0, "{}", std::io::Error::last_os_error());
        OwnedFd::from_raw_fd(fd).into()
    }
}

/// A socket for raw frames of an interface.
pub fn frames(name: &str) -> OwnedFd {
    let all = Some(SockProtocol::EthAll);
    let socket = socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, all).unwrap();
    // SAFETY: all zero is a valid address.
    #[allow(unsafe_code)]
    let mut to: libc::sockaddr_ll = unsafe { std::mem::zeroed() };
    (to.sll_family, to.sll_ifindex) = (libc::AF_PACKET as u16, index(name) as i32);
    to.sll_protocol = (libc::ETH_P_ALL as u16).to_be();
    // SAFETY: the call reads an address with its length.
    #[allow(unsafe_code)]
    let bound = unsafe { libc::bind(socket.as_raw_fd(), (&raw const to).cast(), size_of_val(&to) as u32) };
    assert_eq!(bound, 0);
    setsockopt(&socket, ReceiveTimeout, &TimeVal::seconds(10)).unwrap();
    socket
}

/// Moves this thread, and those that it starts, to one CPU, which keeps their packets in order.
pub fn keep_order() {
    let mut one = CpuSet::new();
    one.set(0).unwrap();
    sched_setaffinity(Pid::from_raw(0), &one).unwrap();
}

/// Keeps new interfaces of this namespace from sending packets on their own (as IPv6 does).
pub fn disable_ipv6() {
    std::fs::write("/proc/sys/net/ipv6/conf/default/disable_ipv6", "1").unwrap();
    std::fs::write("/proc/sys/net/ipv6/conf/default/accept_dad", "0").unwrap();
}

/// Enables forwarding in this namespace.
pub fn forward() {
    for name in ["net/ipv4/ip_forward", "net/ipv6/conf/all/forwarding"] {
        std::fs::write(format!("/proc/sys/{name}"), "1").unwrap();
    }
}

/// Number of packets that the kernel has forwarded in this network namespace.
pub fn forwarded() -> u64 {
    let read = |name: &str| std::fs::read_to_string(format!("/proc/thread-self/net/{name}")).unwrap();
    let (v4, v6) = (read("snmp"), read("snmp6"));
    let mut rows = v4.lines().map(str::split_whitespace);
    let v4 =
        rows.next().unwrap().zip(rows.next().unwrap()).find(|(name, _)| *name == "ForwDatagrams").unwrap().1;
    let v6 = v6.lines().find_map(|line| line.strip_prefix("Ip6OutForwDatagrams")).unwrap().trim();
    v4.parse::<u64>().unwrap() + v6.parse::<u64>().unwrap()
}

/// Sets an interface up.
pub fn up(ifindex: u32) {
    netlink(async |h| h.link().set(LinkUnspec::new_with_index(ifindex).up().build()).execute().await);
}

/// Sets an interface down.
pub fn down(ifindex: u32) {
    netlink(async |h| h.link().set(LinkUnspec::new_with_index(ifindex).down().build()).execute().await);
}

/// The index of an interface of this namespace.
pub fn index(name: &str) -> u32 {
    nix::net::if_::if_nametoindex(name).unwrap()
}

/// Adds an address to an interface, and enables IPv6 on it for an IPv6 address.
pub fn address(ifindex: u32, addr: impl Into<IpAddr>, prefix: u8) {
    let addr = addr.into();
    if addr.is_ipv6() {
        let name = nix::net::if_::if_indextoname(ifindex).unwrap().into_string().unwrap();
        std::fs::write(format!("/proc/sys/net/ipv6/conf/{name}/disable_ipv6"), "0").unwrap();
    }
    netlink(async |h| {
        let mut request = h.address().add(ifindex, addr, prefix);
        // Without it, the kernel enables an IPv6 address a moment later, even if it does not look for duplicates.
        request.message_mut().header.flags |= AddressHeaderFlags::Nodad;
        request.execute().await
    });
    if let IpAddr::V6(addr) = addr {
        await_local_route(addr, ifindex);
    }
}

/// Waits until packets to a new address are accepted. Sockets can send from it at once, but its route in the table `local` is added by
/// a work queue of the kernel, which may be late on a busy machine.
fn await_local_route(addr: Ipv6Addr, ifindex: u32) {
    const RTF_LOCAL: u32 = 0x8000_0000;
    let name = nix::net::if_::if_indextoname(ifindex).unwrap().into_string().unwrap();
    let destination = format!("{:032x}", addr.to_bits());
    let is_it = |route: &str| {
        let fields: Vec<&str> = route.split_whitespace().collect();
        let is_local = u32::from_str_radix(fields[8], 16).unwrap() & RTF_LOCAL != 0;
        fields[0] == destination && is_local && fields[9] == name
    };
    wait::blocking(&format!("{addr} on {name} has a local route"), || {
        std::fs::read_to_string("/proc/thread-self/net/ipv6_route").unwrap().lines().any(is_it)
    });
}

/// Adds a route.
pub fn route<A: Into<IpAddr>>(ifindex: u32, to: A, prefix: u8, via: Option<A>) {
    let to = to.into();
    let route = RouteMessageBuilder::<IpAddr>::new().destination_prefix(to, prefix).unwrap();
    let mut route = route.output_interface(ifindex);
    match via {
        Some(via) => route = route.gateway(via.into()).unwrap().onlink(),
        None if to.is_ipv4() => route = route.scope(rtnetlink::packet_route::route::RouteScope::Link),
        None => {}
    }
    netlink(async |h| h.route().add(route.build()).execute().await);
}

/// Adds or replaces a permanent neighbour entry.
pub fn neighbor(ifindex: u32, addr: IpAddr, hardware: [u8; 6]) {
    netlink(async |h| {
        h.neighbours().add(ifindex, addr).link_layer_address(&hardware).replace().execute().await
    });
}

/// Changes the MAC address of an interface.
pub fn set_mac(ifindex: u32, address: [u8; 6]) {
    let changed = LinkUnspec::new_with_index(ifindex).address(address.to_vec()).build();
    netlink(async |h| h.link().set(changed).execute().await);
}

/// An interface of this namespace as the only uplink, with its first address of each IP version that is not link-local.
pub fn uplinks(name: &str) -> Uplinks {
    let ifindex = index(name);
    let own = nix::ifaddrs::getifaddrs().unwrap().filter(|entry| entry.interface_name == name);
    let own: Vec<_> = own.filter_map(|entry| entry.address).collect();
    let v4 = own.iter().find_map(|address| Some(address.as_sockaddr_in()?.ip()));
    let mut v6 = own.iter().filter_map(|address| Some(address.as_sockaddr_in6()?.ip()));
    let v6 = v6.find(|ip| !ip.is_unicast_link_local());
    Uplinks { all: vec![Uplink { ifindex, ethernet: true, v4, v6 }], main: Some(ifindex) }
}

/// Attaches an XDP program that passes everything to an interface of this namespace, until the result is dropped. A
/// veth interface only accepts packets from its peer's XDP program if it has one, too.
pub fn attach_passing_xdp(name: &str) -> aya::Ebpf {
    let mut ebpf = aya::EbpfLoader::new().load_file(super::object()).unwrap();
    // Its maps are new and empty, so it passes all packets.
    let program: &mut Xdp = ebpf.program_mut("skep_from_wire").unwrap().try_into().unwrap();
    program.load().unwrap();
    program.attach(name, XdpMode::Driver).unwrap();
    ebpf
}

/// Disables checksum offload on an interface of this namespace (`ETHTOOL_STXCSUM`), so that its packets look as on a
/// real network.
pub fn disable_checksum_offload(name: &str) {
    #[repr(C)]
    struct Request {
        name: [u8; libc::IFNAMSIZ],
        data: *const [u32; 2],
        rest: [u8; 16],
    }
    let off = [0x17_u32, 0];
    let mut request = Request { name: [0; libc::IFNAMSIZ], data: &raw const off, rest: [0; 16] };
    request.name[..name.len()].copy_from_slice(name.as_bytes());
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    // SAFETY: the request has the kernel's size, and its data is the pair of words that this command reads.
    #[allow(unsafe_code)]
    let done = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL as _, &raw const request) };
    assert_eq!(done, 0, "{}", std::io::Error::last_os_error());
}

/// Creates a veth pair whose other end, `eth0`, is in another namespace; both ends are up. Returns the index of this
/// end.
pub fn veth(name: &str, to: &Netns) -> u32 {
    let fd = to.0.as_raw_fd();
    let peer = format!("{name}p");
    netlink(async |h| h.link().add(LinkVeth::new(name, &peer).build()).execute().await);
    let moved = LinkUnspec::new_with_index(index(&peer)).setns_by_fd(fd).name("eth0").build();
    netlink(async |h| h.link().set(moved).execute().await);
    up(index(name));
    to.run(|| up(index("eth0")));
    index(name)
}

/// Removes the interfaces of this thread's network namespace, as far as the kernel allows.
pub fn remove_interfaces() {
    for interface in &nix::net::if_::if_nameindex().unwrap() {
        netlink(async |h| Ok(h.link().del(interface.index()).execute().await.is_ok()));
    }
}

/// Creates an interface without Ethernet headers in the network namespace of this thread; the file has its packets.
pub fn tun(name: &str, own: IpAddr, prefix: u8) -> File {
    let file = File::options().read(true).write(true).open("/dev/net/tun").unwrap();
    // `struct ifreq`: the name, and flags.
    let mut request = [0_u8; 40];
    request[..name.len()].copy_from_slice(name.as_bytes());
    request[16..18].copy_from_slice(&((libc::IFF_TUN | libc::IFF_NO_PI) as u16).to_ne_bytes());
    // SAFETY: the request has the kernel's size.
    #[allow(unsafe_code)]
    let done = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF as _, request.as_mut_ptr()) };
    assert_eq!(done, 0, "{}", std::io::Error::last_os_error());
    up(index(name));
    address(index(name), own, prefix);
    file
}
