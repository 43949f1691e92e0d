//! EgressPolicies as a server outside the cluster sees them, also in the events of `cargo xtask bench egress`.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use skep_tests::connectivity::{Server, on};
use skep_tests::{TestCluster, objects, sample};
use xtask::bench::egress::lab::{Event, Lab, POLICIES, holder, policy};
use xtask::bench::egress::partner::Partner;
use xtask::cluster::{lan, up};
use xtask::kernel::in_netns;

/// Rounds of each event in the gate, and with `cargo xtask test --long`.
const ROUNDS: (usize, usize) = (1, 6);
/// Host numbers of the partner, of the egress address in the pool, and of a further address of a node.
const PARTNER: u8 = 100;
const OF_POOL: u8 = 201;
const OF_NODE: u8 = 102;
const REPLY: Duration = Duration::from_secs(5);

mod slow {
    use super::*;

    #[test]
    fn routed_pods_have_one_address_whatever_happens() -> Result<()> {
        let cluster = TestCluster::start_nodes(3)?;
        let scene = Scene::on_link(&cluster, &[Event::Pods, Event::Agents, Event::Link])?;
        scene.others_keep_the_address_of_their_node()?;
        scene.clients_still_reach_the_pod()?;
        scene.policies_flows_and_traces_see_the_pod()?;
        scene.contradictions_are_refused()?;
        scene.pods_without_an_address_are_refused()?;
        scene.a_node_can_have_the_address()?;
        scene.deletion_restores_plain_snat()?;
        assert_eq!(cluster.stop_and_find_leaks(), Vec::<String>::new());
        Ok(())
    }

    #[test]
    fn pods_on_another_network_have_it_too() -> Result<()> {
        Scene::on_link(&TestCluster::start_nodes_on_networks(2, 2)?, &[Event::Agents])?
            .clients_still_reach_the_pod()
    }
}

/// A pod with an egress address, on a node that does not hold the one of IPv4.
pub(crate) struct Scene<'a> {
    cluster: &'a TestCluster,
    partner: Partner,
    addresses: [IpAddr; 2],
    pod: Server,
}

fn pair(cluster: &TestCluster, host: u8) -> Result<[IpAddr; 2]> {
    Ok(cluster.config.lan.context("no network")?.host_pair(host))
}

/// Sends more than fits into a packet from a network namespace to the partner, and back, by TCP and UDP. Returns the client's address.
fn exchange(from: &Path, partner: &Partner, address: IpAddr) -> Result<IpAddr> {
    let bind = || io::Result::Ok((TcpListener::bind((address, 0))?, UdpSocket::bind((address, 0))?));
    let (listener, server) = in_netns(Some(&partner.netns), bind)??;
    let any = SocketAddr::new(if address.is_ipv4() { [0; 4].into() } else { [0_u8; 16].into() }, 0);
    let open = || {
        io::Result::Ok((TcpStream::connect_timeout(&listener.local_addr()?, REPLY)?, UdpSocket::bind(any)?))
    };
    let (opened, client) = in_netns(Some(from), open)??;
    let (accepted, source) = listener.accept()?;
    for (mut sender, mut receiver) in [(&opened, &accepted), (&accepted, &opened)] {
        receiver.set_read_timeout(Some(REPLY))?;
        sender.set_write_timeout(Some(REPLY))?;
        let length = thread::scope(|scope| {
            scope.spawn(move || {
                sender.write_all(&vec![1; 1 << 20]).and_then(|()| sender.shutdown(Shutdown::Write))
            });
            receiver.read_to_end(&mut Vec::new())
        });
        ensure!(length.context("the transfer")? == 1 << 20, "the transfer is incomplete");
    }
    let mut buffer = [0; 5000];
    [&client, &server].into_iter().try_for_each(|socket| socket.set_read_timeout(Some(REPLY)))?;
    // The second size fills a packet of the nodes' network.
    for size in [1, 1452, 4000] {
        let mut echo = || {
            client.send_to(&buffer[..size], server.local_addr()?)?;
            let (length, sender) = server.recv_from(&mut buffer)?;
            server.send_to(&buffer[..length], sender)?;
            io::Result::Ok((client.recv(&mut buffer)?, sender.ip()))
        };
        // The first answer may only teach the partner the MTU of the tunnel.
        let echoed = echo().or_else(|_| echo()).with_context(|| format!("{size} bytes to {address}"))?;
        assert_eq!(echoed, (size, source.ip()));
    }
    Ok(source.ip())
}

impl<'a> Scene<'a> {
    fn on_link(cluster: &'a TestCluster, events: &[Event]) -> Result<Self> {
        up::create_pool(&cluster.config, &cluster.api)?;
        let netns = lan::external_host(&cluster.config, "partner", PARTNER)?;
        Self::after(
            cluster,
            Partner::start(&netns, pair(cluster, PARTNER)?)?,
            pair(cluster, OF_POOL)?,
            events,
        )
    }

    /// Runs events, and then starts the pod and tries large packets.
    pub(crate) fn after(
        cluster: &'a TestCluster,
        partner: Partner,
        addresses: [IpAddr; 2],
        events: &[Event],
    ) -> Result<Self> {
        let TestCluster { config, layout, api, .. } = cluster;
        let lab = Lab::deploy((config, layout, api), &partner, addresses).with_context(|| cluster.logs())?;
        for (round, event) in
            (0..sample(ROUNDS)).flat_map(|round| events.iter().map(move |event| (round, *event)))
        {
            lab.run(event, round).with_context(|| cluster.logs())?;
        }
        lab.stop_clients()?;
        let node = if holder(config, api, addresses[0])?.name == cluster.node(1)?.name { 2 } else { 1 };
        let label = |pod: &mut Value| {
            pod["metadata"] = json!({"name": "fixed", "labels": {"app": "fixed", "egress": "fixed"}})
        };
        let scene = Self { cluster, partner, addresses, pod: Server::start(cluster, node, label)? };
        assert_eq!(scene.sources(&scene.pod)?, addresses);
        assert_eq!(scene.partner.take_sources(), addresses.into());
        Ok(scene)
    }

    /// The addresses under which a pod reaches the partner.
    fn sources(&self, pod: &Server) -> Result<Vec<IpAddr>> {
        let netns = pod.netns(self.cluster)?;
        self.partner.addresses.iter().map(|address| exchange(&netns, &self.partner, *address)).collect()
    }

    fn await_sources(&self, expected: &[IpAddr]) -> Result<()> {
        self.cluster.wait(&format!("the sources {expected:?}"), || {
            self.sources(&self.pod).is_ok_and(|found| found == expected)
        })
    }

    fn others_keep_the_address_of_their_node(&self) -> Result<()> {
        let holder = holder(&self.cluster.config, &self.cluster.api, self.addresses[0])?;
        let number = self
            .cluster
            .config
            .nodes
            .iter()
            .position(|node| node.name == holder.name)
            .context("no number")?;
        let plain = Server::start(self.cluster, number + 1, |_| ())?;
        assert_eq!(self.sources(&plain)?, Vec::from_iter(holder.ips()));
        for (own, target) in self.pod.ips.iter().zip(plain.targets()) {
            assert_eq!(
                self.pod.run(self.cluster, &["get", &target.to_string(), "/peer"])?.trim(),
                own.to_string()
            );
        }
        Ok(())
    }

    fn clients_still_reach_the_pod(&self) -> Result<()> {
        let mut service = objects::service("fixed");
        service["spec"]["type"] = "NodePort".into();
        service["spec"]["ipFamilyPolicy"] = "RequireDualStack".into();
        service["spec"]["ports"][0]["nodePort"] = 30_080.into();
        self.cluster.create("/api/v1/namespaces/default/services", &service)?;
        for address in self.cluster.config.nodes.iter().flat_map(|node| node.ips()) {
            let get = || skep_images::load::get((address, 30_080).into(), "/", REPLY).is_ok();
            let is_answered = || in_netns(Some(&self.partner.netns), get).unwrap_or(false);
            self.cluster.wait(&format!("the node port of {address}"), is_answered)?;
        }
        Ok(())
    }

    fn policies_flows_and_traces_see_the_pod(&self) -> Result<()> {
        let (target, _) = self.partner.listen(self.partner.addresses[0])?;
        let trace = self.cluster.shell(&format!("kubectl skep trace fixed {target}"))?.stdout;
        ensure!(trace.contains("partner") && trace.contains(&self.addresses[0].to_string()), "{trace}");
        let status = self.cluster.shell("kubectl skep status")?.stdout;
        ensure!(status.contains("egress partner"), "{status}");
        let closed = json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "closed"},
            "spec": {"podSelector": {"matchLabels": {"app": "fixed"}}, "policyTypes": ["Egress"]},
        });
        self.cluster.apply(&closed)?;
        let netns = self.pod.netns(self.cluster)?;
        self.cluster.wait("the drop by the policy", || {
            let connected =
                in_netns(Some(&netns), || TcpStream::connect_timeout(&target, Duration::from_millis(500)));
            let drops = self
                .cluster
                .shell("kubectl skep flows --drops --since 5m --json")
                .map(|output| output.stdout)
                .unwrap_or_default();
            let names_pod = |line: &str| line.contains(r#""pod":"fixed""#) && line.contains("default/closed");
            matches!(connected, Ok(Err(_))) && drops.lines().any(names_pod)
        })?;
        self.cluster.kubectl(&["delete", "networkpolicy", "closed"])?;
        self.await_sources(&self.addresses)
    }

    fn contradictions_are_refused(&self) -> Result<()> {
        let others =
            [(pair(self.cluster, OF_POOL + 1)?, "partner"), (pair(self.cluster, OF_NODE)?, "AddressPool")];
        for (addresses, cause) in others {
            let mut other = policy(&addresses);
            other["metadata"]["name"] = "other".into();
            let refusal = self.cluster.create(POLICIES, &other).err().context("the policy was accepted")?;
            ensure!(format!("{refusal:#}").contains(cause), "{refusal:#}");
        }
        Ok(())
    }

    fn pods_without_an_address_are_refused(&self) -> Result<()> {
        let netns = self.pod.netns(self.cluster)?;
        let await_refusal = |address: IpAddr| {
            let (target, _) = self.partner.listen(address)?;
            self.cluster.wait(&format!("the refusal of {target}"), || {
                let connected = in_netns(Some(&netns), || TcpStream::connect_timeout(&target, REPLY));
                matches!(connected, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused)
            })
        };
        let _ = self.partner.take_sources();
        let patch = json!({"spec": {"addresses": [self.addresses[0]]}});
        self.cluster.api.merge(&format!("{POLICIES}/partner"), &patch)?.success()?;
        await_refusal(self.partner.addresses[1])?;
        self.cluster.kubectl(&[
            "patch",
            "addresspool",
            "default",
            "--type=merge",
            r#"-p={"spec":{"namespaces":["other"]}}"#,
        ])?;
        await_refusal(self.partner.addresses[0])?;
        let sources = self.partner.take_sources();
        ensure!(sources.is_subset(&BTreeSet::from(self.addresses)), "{sources:?}");
        Ok(())
    }

    fn a_node_can_have_the_address(&self) -> Result<()> {
        let addresses = pair(self.cluster, OF_NODE)?;
        on(self.cluster, 3, "ip", &format!("addr add {}/24 dev eth0", addresses[0]))?;
        on(self.cluster, 3, "ip", &format!("addr add {}/64 dev eth0 nodad", addresses[1]))?;
        let patch = json!({"spec": {"addresses": addresses, "nodeName": self.cluster.node(3)?.name}});
        self.cluster.api.merge(&format!("{POLICIES}/partner"), &patch)?.success()?;
        self.await_sources(&addresses)?;
        assert_eq!(self.partner.take_sources(), addresses.into());
        Ok(())
    }

    fn deletion_restores_plain_snat(&self) -> Result<()> {
        self.cluster.kubectl(&["delete", "egresspolicy", "partner"])?;
        self.await_sources(&Vec::from_iter(self.cluster.node(self.pod.node)?.ips()))?;
        self.cluster.wait("the removal of the interface", || {
            on(self.cluster, 1, "ip", "link show skep-egress").is_err()
        })
    }
}
