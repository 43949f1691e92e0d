//! Tests of pod networking while other programs change interfaces.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use crate::common;

use common::{PodNamespace, address, isolated};
use futures::TryStreamExt;
use rtnetlink::packet_route::address::AddressAttribute;
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState,
};
use rtnetlink::packet_route::route::RouteScope;
use rtnetlink::{Handle, LinkUnspec, MulticastGroup, RouteMessageBuilder};
use serde_json::{Value, json};
use skep_macros::dyn_async;
use skep_pod_interfaces::ipam::{Ipam, Ranges, Record};
use skep_pod_interfaces::monitor::Monitor;
use skep_pod_interfaces::veth::{self, Sources};
use skep_pod_interfaces::{Attachment, Config, Dataplane, Network};
use skep_testing::wait;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::Barrier;

const NODE: &str = "192.0.2.1";
const NODE6: &str = "2001:db8::1";

fn record(pod: &PodNamespace) -> Record {
    Record {
        format: 1,
        sandbox: "s".into(),
        ip: "10.244.0.5".parse().unwrap(),
        ip6: Some("fd00:10:244::5".parse().unwrap()),
        ifname: "eth0".into(),
        host_ifname: "skep0123456789a".into(),
        netns: pod.path(),
        uid: "u".into(),
        namespace: "n".into(),
        name: "p".into(),
        since: 1,
        limited: false,
    }
}

/// How an interface got its MAC address (`NET_ADDR_*` in `linux/netdevice.h`).
fn address_assign_type(interface: &str) -> String {
    std::fs::read_to_string(format!("/sys/class/net/{interface}/addr_assign_type")).unwrap().trim().to_owned()
}

/// Changes MAC addresses like udev with `MACAddressPolicy=persistent`, the default of systemd: those that the
/// kernel chose (type 1).
async fn apply_address_policy(handle: &Handle) {
    for entry in std::fs::read_dir("/sys/class/net").unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        if address_assign_type(&name) == "1" {
            let index = nix::net::if_::if_nametoindex(name.as_str()).unwrap();
            let other = LinkUnspec::new_with_index(index).address(vec![0x02, 0xde, 0xad, 0, 0, index as u8]);
            handle.link().change(other.build()).execute().await.unwrap();
        }
    }
}

/// Whether a pod can connect to an address of the node.
fn reaches(pod: &PodNamespace, ip: &str) -> bool {
    let listener = TcpListener::bind(SocketAddr::new(ip.parse::<IpAddr>().unwrap(), 0)).unwrap();
    let at = listener.local_addr().unwrap();
    pod.run(move || TcpStream::connect_timeout(&at, Duration::from_secs(5)).is_ok())
}

#[test]
fn pods_are_reachable_with_udevs_address_policy() {
    isolated(async |handle| {
        address(&handle, NODE).await;
        address(&handle, NODE6).await;
        let pod = PodNamespace::new();
        let sources = Sources { v4: NODE.parse().ok(), v6: NODE6.parse().ok() };
        let pod_record = record(&pod);
        let pair = veth::create(&pod_record, None, None, Default::default()).await.unwrap();
        veth::connect(&pod_record, &pair, sources).await.unwrap();
        assert_eq!(
            address_assign_type(&pod_record.host_ifname),
            "3",
            "set by a program: udev does not change it"
        );
        apply_address_policy(&handle).await;
        assert!(reaches(&pod, NODE), "IPv4");
        assert!(reaches(&pod, NODE6), "IPv6");
    });
}

/// No eBPF programs: packets pass the host's network stack.
struct NoPrograms;

impl Dataplane for NoPrograms {
    fn attach(&self, _: &Attachment) -> Result<(), String> {
        Ok(())
    }

    fn detach(&self, _: u32) -> Result<(), String> {
        Ok(())
    }

    fn queue(&self, _: u32, _: bool) -> Result<(), String> {
        Ok(())
    }
}

/// A pod network with its files in `dir`, which serves the CNI plugin and restores removed settings.
async fn network(dir: &Path, dataplane: impl Dataplane) -> Network {
    let config = Config {
        data_dir: dir.to_owned(),
        socket: dir.join("cni.sock"),
        conf_dir: dir.join("net.d"),
        bin_dir: dir.join("bin"),
        node: Sources { v4: NODE.parse().ok(), v6: NODE6.parse().ok() },
        uplink: None,
    };
    let network = Network::open(config, Arc::new(dataplane)).unwrap();
    let network = network
        .with_cluster_routes(["10.244.0.0/16", "fd00:10:244::/56"].map(|range| range.parse().unwrap()));
    network.set_ranges(Ranges::of(["10.244.0.0/24", "fd00:10:244::/64"]).unwrap()).await;
    network.spawn();
    network
}

/// Sends a request like the CNI plugin does.
async fn ask(dir: &Path, command: &str, sandbox: &str, ifname: &str, pod: &PodNamespace) -> Value {
    let request = json!({
        "command": command, "containerId": sandbox, "ifname": ifname, "netns": pod.path(),
        "args": "K8S_POD_NAMESPACE=n;K8S_POD_NAME=p", "config": {"cniVersion": "1.0.0"},
    });
    let socket = dir.join("cni.sock");
    let mut stream = wait::value("the CNI socket", async || UnixStream::connect(&socket).await.ok()).await;
    stream.write_all(request.to_string().as_bytes()).await.unwrap();
    stream.shutdown().await.unwrap();
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await.unwrap();
    serde_json::from_slice(&answer).unwrap()
}

/// Whether the host can connect to a pod IP and has a permanent neighbour entry for it.
async fn is_connected(handle: &Handle, pod: &PodNamespace, ip: Ipv4Addr) -> bool {
    let listener = pod.run(move || TcpListener::bind((ip, 0)).unwrap());
    let at = listener.local_addr().unwrap();
    let connects =
        tokio::task::spawn_blocking(move || TcpStream::connect_timeout(&at, Duration::from_secs(5)).is_ok());
    let mut all = handle.neighbours().get().execute();
    let mut is_known = false;
    while let Some(entry) = all.try_next().await.unwrap() {
        is_known |= entry.header.state == NeighbourState::Permanent && is_entry_of(&entry, ip);
    }
    connects.await.unwrap() && is_known
}

/// Removes the node's IPv4 address. The kernel removes routes with this source address without a notification.
async fn remove_node_address(handle: &Handle) {
    let all: Vec<_> = handle.address().get().execute().try_collect().await.unwrap();
    let node = AddressAttribute::Local(NODE.parse().unwrap());
    let own = all.iter().find(|a| a.attributes.contains(&node)).unwrap().clone();
    handle.address().del(own).execute().await.unwrap();
}

/// The source address of connections from the host to a pod IP, if there are any.
async fn source(pod: &PodNamespace, ip: Ipv4Addr) -> Option<IpAddr> {
    let listener = pod.run(move || TcpListener::bind((ip, 0)).unwrap());
    let at = listener.local_addr().unwrap();
    let connect = move || TcpStream::connect_timeout(&at, Duration::from_secs(5))?.local_addr();
    let connected = tokio::task::spawn_blocking(connect).await.unwrap();
    connected.ok().map(|address| address.ip())
}

#[test]
fn pods_reach_the_cluster_beside_an_interface_in_the_nodes_network_with_the_default_route() {
    with_second_network(false);
}

#[test]
fn with_multus_each_address_of_a_pod_answers_the_node_by_its_own_interface() {
    with_second_network(true);
}

fn with_second_network(has_multus: bool) {
    isolated(async move |handle| {
        let dir = std::env::temp_dir().join(format!("skep-second-{has_multus}-{}", std::process::id()));
        if has_multus {
            std::fs::create_dir_all(dir.join("net.d")).unwrap();
            std::fs::write(dir.join("net.d/00-multus.conf"), r#"{"clusterNetwork": "skep"}"#).unwrap();
        }
        let (pod, _network) = (PodNamespace::new(), network(&dir, NoPrograms).await);
        let cluster = [NODE, NODE6, "10.244.7.7", "fd00:10:244:7::7"];
        for ip in cluster {
            address(&handle, ip).await;
        }
        ask(&dir, "ADD", "a", "eth0", &pod).await;
        let ip = |command: String| {
            let ran =
                pod.run(move || std::process::Command::new("ip").args(command.split(' ')).output()).unwrap();
            assert!(ran.status.success(), "{ran:?}");
            String::from_utf8(ran.stdout).unwrap()
        };
        for command in [
            "link add net1 up type veth peer name far",
            "link set far up",
            "address add 192.0.2.9/24 dev net1",
            "address add 2001:db8::9/64 dev net1 nodad",
            "route replace default via 192.0.2.254",
            "-6 route replace default via 2001:db8::fe",
        ] {
            ip(command.to_owned());
        }
        assert_eq!(cluster.map(|ip| reaches(&pod, ip)), [true; 4]);
        for (node, second) in [(NODE, "192.0.2.9"), (NODE6, "2001:db8::9")] {
            let route = ip(format!("route get {node} from {second}"));
            assert_eq!(route.contains("dev net1"), has_multus, "{route}");
        }
        std::fs::remove_dir_all(dir).unwrap();
    });
}

#[test]
fn pods_are_reachable_while_the_nodes_address_is_missing() {
    isolated(async |handle| {
        let dir = std::env::temp_dir().join(format!("skep-wires-unplugged-{}", std::process::id()));
        let other = "10.244.0.0";
        for ip in [NODE, NODE6, other] {
            address(&handle, ip).await;
        }
        let (first, second) = (PodNamespace::new(), PodNamespace::new());
        let _network = network(&dir, NoPrograms).await;
        ask(&dir, "ADD", "a", "eth0", &first).await;
        let mut monitor = Monitor::open(&[MulticastGroup::Ipv4Route]);
        remove_node_address(&handle).await;
        let answer = ask(&dir, "ADD", "b", "eth0", &second).await;
        assert!(answer["ok"].is_object(), "{answer}");
        for expected in [other, NODE] {
            if expected == NODE {
                address(&handle, NODE).await;
            }
            for (pod, last) in [(&first, 2), (&second, 3)] {
                while source(pod, Ipv4Addr::new(10, 244, 0, last)).await != expected.parse().ok() {
                    monitor.changed(Duration::ZERO, |_| true).await;
                }
            }
        }
        std::fs::remove_dir_all(dir).unwrap();
    });
}

#[test]
fn removed_routes_neighbours_and_addresses_are_restored() {
    isolated(async |handle| {
        let dir = std::env::temp_dir().join(format!("skep-wires-{}", std::process::id()));
        address(&handle, NODE).await;
        address(&handle, NODE6).await;
        let (pod, _network) = (PodNamespace::new(), network(&dir, NoPrograms).await);
        let answer = ask(&dir, "ADD", "s", "eth0", &pod).await;
        assert_eq!(answer["ok"]["ips"][0]["address"], "10.244.0.2/32", "{answer}");
        let ip = Ipv4Addr::new(10, 244, 0, 2);
        assert!(is_connected(&handle, &pod, ip).await);
        let mut monitor = Monitor::open(&[MulticastGroup::Ipv4Route, MulticastGroup::Neigh]);
        for what in ["route", "neighbour", "interface", "address"] {
            match what {
                "route" => {
                    let route = RouteMessageBuilder::<Ipv4Addr>::new().destination_prefix(ip, 32);
                    handle.route().del(route.scope(RouteScope::Link).build()).execute().await.unwrap();
                }
                "neighbour" => {
                    let all: Vec<_> = handle.neighbours().get().execute().try_collect().await.unwrap();
                    let entry = all.into_iter().find(|entry| is_entry_of(entry, ip)).unwrap();
                    handle.neighbours().del(entry).execute().await.unwrap();
                }
                "interface" => {
                    let name = answer["ok"]["interfaces"][0]["name"].as_str().unwrap();
                    let index = nix::net::if_::if_nametoindex(name).unwrap();
                    let down = LinkUnspec::new_with_index(index).down().build();
                    handle.link().change(down).execute().await.unwrap();
                }
                _ => {
                    // As when a DHCP client restarts.
                    remove_node_address(&handle).await;
                    address(&handle, NODE).await;
                }
            }
            while !is_connected(&handle, &pod, ip).await {
                monitor.changed(Duration::ZERO, |_| true).await;
            }
        }
        std::fs::remove_dir_all(dir).unwrap();
    });
}

#[test]
fn two_interfaces_of_a_pod_are_added_and_removed_separately() {
    isolated(async |handle| {
        let dir = std::env::temp_dir().join(format!("skep-wires-two-{}", std::process::id()));
        address(&handle, NODE).await;
        address(&handle, NODE6).await;
        let (pod, _network) = (PodNamespace::new(), network(&dir, NoPrograms).await);
        for (ifname, ip) in [("eth0", "10.244.0.2/32"), ("net1", "10.244.0.3/32"), ("net1", "10.244.0.3/32")]
        {
            let answer = ask(&dir, "ADD", "s", ifname, &pod).await;
            assert_eq!(answer["ok"]["ips"][0]["address"], ip, "{answer}");
        }
        let (first, second) = (Ipv4Addr::new(10, 244, 0, 2), Ipv4Addr::new(10, 244, 0, 3));
        assert!(is_connected(&handle, &pod, first).await && is_connected(&handle, &pod, second).await);
        assert_eq!(ask(&dir, "DEL", "s", "net1", &pod).await, json!({"ok": null}));
        assert!(is_connected(&handle, &pod, first).await);
        assert!(ask(&dir, "CHECK", "s", "net1", &pod).await["error"].is_object());
        assert!(reaches(&pod, NODE), "the first interface has the default route");
        std::fs::remove_dir_all(dir).unwrap();
    });
}

#[test]
fn an_interface_is_removed_although_its_record_was_never_written() {
    isolated(async |handle| {
        let dir = std::env::temp_dir().join(format!("skep-wires-killed-{}", std::process::id()));
        address(&handle, NODE).await;
        address(&handle, NODE6).await;
        let (pod, _killed) = (PodNamespace::new(), network(&dir, NoPrograms).await);
        let answer = ask(&dir, "ADD", "s", "eth0", &pod).await;
        let name = answer["ok"]["interfaces"][0]["name"].as_str().unwrap();
        std::fs::remove_file(dir.join("network/s.json")).unwrap();
        // Otherwise the first agent could get the next request.
        std::fs::remove_file(dir.join("cni.sock")).unwrap();
        let _next = network(&dir, NoPrograms).await;
        for _ in 0..2 {
            assert_eq!(ask(&dir, "DEL", "s", "eth0", &pod).await, json!({"ok": null}));
            assert!(nix::net::if_::if_nametoindex(name).is_err(), "{name} still exists");
        }
        std::fs::remove_dir_all(dir).unwrap();
    });
}

/// Records for each change whether packets could pass the interface.
#[derive(Clone, Default)]
struct Changes(Arc<Mutex<Vec<bool>>>);

impl Changes {
    fn record(&self, ifindex: u32) -> Result<(), String> {
        self.0.lock().unwrap().push(is_up(ifindex));
        Ok(())
    }
}

impl Dataplane for Changes {
    fn attach(&self, pod: &Attachment) -> Result<(), String> {
        self.record(pod.ifindex)
    }

    fn detach(&self, ifindex: u32) -> Result<(), String> {
        self.record(ifindex)
    }

    fn queue(&self, _: u32, _: bool) -> Result<(), String> {
        Ok(())
    }
}

/// Whether an interface exists and is up.
fn is_up(ifindex: u32) -> bool {
    let Ok(name) = nix::net::if_::if_indextoname(ifindex) else { return false };
    let up = nix::net::if_::InterfaceFlags::IFF_UP;
    let mut interfaces = nix::ifaddrs::getifaddrs().unwrap();
    interfaces.any(|one| one.interface_name == name.to_string_lossy() && one.flags.contains(up))
}

#[test]
fn no_packet_passes_an_interface_without_programs() {
    isolated(async |handle| {
        let dir = std::env::temp_dir().join(format!("skep-wires-order-{}", std::process::id()));
        address(&handle, NODE).await;
        address(&handle, NODE6).await;
        let (pod, changes) = (PodNamespace::new(), Changes::default());
        let _network = network(&dir, changes.clone()).await;
        let answer = ask(&dir, "ADD", "a", "eth0", &pod).await;
        assert!(answer["ok"].is_object(), "{answer}");
        assert!(is_connected(&handle, &pod, Ipv4Addr::new(10, 244, 0, 2)).await);
        assert_eq!(ask(&dir, "DEL", "a", "eth0", &pod).await, json!({"ok": null}));
        assert_eq!(*changes.0.lock().unwrap(), [false, false], "attached before, detached after all packets");
        std::fs::remove_dir_all(dir).unwrap();
    });
}

/// When the policies of pods are in force.
enum Policies {
    /// As soon as two pods wait for theirs.
    Together(Barrier),
    Never,
}

#[dyn_async]
impl Dataplane for Policies {
    fn attach(&self, _: &Attachment) -> Result<(), String> {
        Ok(())
    }

    fn detach(&self, _: u32) -> Result<(), String> {
        Ok(())
    }

    fn queue(&self, _: u32, _: bool) -> Result<(), String> {
        Ok(())
    }

    async fn wait_for_policies(&self, _: u32) -> Result<(), String> {
        match self {
            Self::Together(pods) => {
                pods.wait().await;
                Ok(())
            }
            Self::Never => Err("no answer".to_owned()),
        }
    }
}

#[test]
fn a_pod_that_waits_for_its_policies_does_not_stop_others() {
    isolated(async |handle| {
        let dir = std::env::temp_dir().join(format!("skep-wires-late-{}", std::process::id()));
        address(&handle, NODE).await;
        address(&handle, NODE6).await;
        let (first, second) = (PodNamespace::new(), PodNamespace::new());
        let _network = network(&dir, Policies::Together(Barrier::new(2))).await;
        let answers =
            tokio::join!(ask(&dir, "ADD", "a", "eth0", &first), ask(&dir, "ADD", "b", "eth0", &second));
        assert!(answers.0["ok"].is_object() && answers.1["ok"].is_object(), "{answers:?}");
        std::fs::remove_dir_all(dir).unwrap();
    });
}

#[test]
fn a_pod_without_policies_in_force_is_tried_again_later() {
    isolated(async |handle| {
        let dir = std::env::temp_dir().join(format!("skep-wires-refused-{}", std::process::id()));
        address(&handle, NODE).await;
        address(&handle, NODE6).await;
        let pod = PodNamespace::new();
        let _network = network(&dir, Policies::Never).await;
        let answer = ask(&dir, "ADD", "a", "eth0", &pod).await;
        assert_eq!(
            (&answer["error"]["code"], &answer["error"]["details"]),
            (&json!(11), &json!("no answer"))
        );
        std::fs::remove_dir_all(dir).unwrap();
    });
}

fn is_entry_of(entry: &NeighbourMessage, ip: Ipv4Addr) -> bool {
    entry.attributes.contains(&NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)))
}

#[test]
fn host_accepts_no_router_advertisements_from_pods() {
    for has_ipv6 in [false, true] {
        isolated(async move |_| {
            let (pod, dir) = (PodNamespace::new(), tempfile::tempdir().unwrap());
            let mut ipam = Ipam::open(&dir.path().join("network")).unwrap();
            let ranges = ["10.244.0.0/24", "fd00:10:244::/64"].into_iter().take(1 + usize::from(has_ipv6));
            ipam.set_ranges(Ranges::of(ranges).unwrap());
            let wanted = Record { ip6: None, ..record(&pod) };
            let pod_record = ipam.allocate(wanted).unwrap().save().unwrap();
            assert_eq!(pod_record.ip6.is_some(), has_ipv6);
            let files = ["accept_ra", "disable_ipv6"]
                .map(|name| format!("/proc/sys/net/ipv6/conf/{}/{name}", pod_record.host_ifname));
            let settings = || files.clone().map(|file| std::fs::read_to_string(file).unwrap());
            let expected = ["0\n", if has_ipv6 { "0\n" } else { "1\n" }];
            veth::create(&pod_record, None, None, Default::default()).await.unwrap();
            assert_eq!(settings(), expected);
        });
    }
}
