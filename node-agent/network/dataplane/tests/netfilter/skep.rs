//! The world whose node has Skep's programs.

use std::time::Duration;

use nix::time::{ClockId, clock_gettime};
use skep_abi::proto;
use skep_dataplane::{
    Config, Dataplane, Endpoint, HostPort, PortSpec, Protocol, ServiceSpec, ServiceView, SocketScope,
};

use super::cluster::{Endpoints, Family, HOST_PORTS, Host, SERVED, Service, Target};
use super::machines::{CONNECTED, INNER_MAC, Machines};
use super::sequence::Sequence;
use crate::common::{Sandbox, node, pool, table, wire};

const PROTOCOLS: [Protocol; 2] = [Protocol::Tcp, Protocol::Udp];

pub(super) struct Skep<'a> {
    pub(super) machines: Machines,
    pub(super) sandbox: &'a Sandbox,
    dataplane: Dataplane,
}

impl<'a> Skep<'a> {
    pub(super) fn new(sandbox: &'a Sandbox) -> Self {
        let machines = Machines::new();
        machines.enter(Host::Node);
        let config = Config { uplinks: wire::uplinks("Outside"), ..sandbox.config() };
        let dataplane = Dataplane::open(config).unwrap_or_else(|error| panic!("{error}"));
        for pod in Host::PODS {
            let name = format!("{pod:?}");
            let index = wire::index(&name);
            dataplane.attach_pod(&node::pod(index, &Family::ALL.map(|of| pod.address(of)), &name)).unwrap();
            dataplane.set_pod_mac(index, INNER_MAC).unwrap();
            dataplane.add_namespace(index, &machines.netns(pod).path()).unwrap();
            dataplane.translate_by_packet("default", &name, pod == Host::MeshPod).unwrap();
        }
        dataplane.set_socket_scope(&SocketScope::AttachedPods).unwrap();
        dataplane.sync_addresses().unwrap();
        dataplane.sync_nodes(&Family::ALL.map(|family| Host::Node.address(family)).into()).unwrap();
        Self { machines, sandbox, dataplane }
    }

    pub(super) fn can_abort_sockets(&self) -> bool {
        self.dataplane().abort_stale_sockets().unwrap().supported
    }

    fn dataplane(&self) -> &Dataplane {
        self.machines.enter(Host::Node);
        &self.dataplane
    }

    /// Forgets all flows.
    pub(super) fn begin(&self, sequence: &Sequence) {
        self.machines.remove_closed_sockets(CONNECTED);
        pool::empty(&self.sandbox.map("CONNTRACK"));
        self.dataplane().set_forwarding(sequence.forwarding).unwrap();
        self.dataplane().sync_services(&view(&sequence.endpoints)).unwrap();
    }

    pub(super) fn set_endpoints(&self, endpoints: &Endpoints) {
        self.dataplane().sync_services(&view(endpoints)).unwrap();
        self.dataplane().abort_stale_sockets().unwrap();
    }

    /// The seconds by which entries can be aged: their times count from the start of the machine.
    pub(super) fn longest_wait() -> u32 {
        (clock_gettime(ClockId::CLOCK_MONOTONIC).unwrap().tv_sec() as u32).saturating_sub(1)
    }

    /// Makes all entries older, and lets the agent's cleaner pass over them.
    pub(super) fn age(&self, seconds: u32) {
        let mut entries = table::connections(self.sandbox);
        for (key, mut entry) in entries.iter().collect::<Result<Vec<_>, _>>().unwrap() {
            entry.0.last_seen -= seconds;
            if key.0.proto != proto::TCP {
                entry.0.created = entry.0.created.saturating_sub(seconds);
            }
            entries.insert(key, entry, 0).unwrap();
        }
        let is_done =
            |_| self.dataplane().remove_expired_connections().unwrap().pause >= Duration::from_secs(1);
        assert!((0..100).any(is_done), "the cleaner does not finish its pass");
    }
}

fn view(endpoints: &Endpoints) -> ServiceView {
    let service = |service: Service| {
        let addresses = |front: Target| {
            let families = Family::ALL.into_iter().filter(|_| service.fronts().contains(&front));
            families.map(|family| front.address(family).ip()).collect()
        };
        let of_host = |host: &Host| {
            Family::ALL
                .map(|family| Endpoint::ready(host.address(family), service.target_port(), host.is_local()))
        };
        let port = |protocol| PortSpec {
            name: format!("{protocol:?}"),
            protocol,
            port: service.port(),
            node_port: Some(service.node_port()),
            endpoints: endpoints[service as usize].iter().flat_map(of_host).collect(),
        };
        ServiceSpec {
            namespace: "default".into(),
            name: format!("{service:?}"),
            cluster_ips: addresses(Target::ClusterIp(service)),
            external_ips: addresses(Target::ExternalIp(service)),
            load_balancer_ips: addresses(Target::Balancer(service)),
            ports: PROTOCOLS.map(port).to_vec(),
            external_local: service == Service::Local,
            ..ServiceSpec::default()
        }
    };
    let mut view = ServiceView::from_iter(Service::ALL.map(service));
    for (pod, host_port) in HOST_PORTS {
        for addr in Family::ALL.map(|family| pod.address(family)) {
            view.host_ports.extend(PROTOCOLS.map(|protocol| HostPort {
                namespace: "default".into(),
                name: format!("{pod:?}"),
                host_ip: None,
                host_port,
                protocol,
                addr,
                port: SERVED,
            }));
        }
    }
    view
}
