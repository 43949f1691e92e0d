//! The machines, addresses and Services that both worlds have.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use crate::common::{node, world};

/// The port on which every host has a server for TCP and UDP.
pub(super) const SERVED: u16 = 8080;
/// A port on which no host has one.
pub(super) const CLOSED: u16 = 8081;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Family {
    V4,
    V6,
}

impl Family {
    pub(super) const ALL: [Self; 2] = [Self::V4, Self::V6];

    pub(super) fn pick<T>(self, v4: T, v6: T) -> T {
        if self == Self::V4 { v4 } else { v6 }
    }

    pub(super) fn plan(self) -> &'static world::Plan {
        self.pick(&world::V4, &world::V6)
    }

    /// The address of a router beyond the node's uplink.
    pub(super) fn router(self) -> IpAddr {
        after(self.plan().world, 1)
    }
}

/// The address that is `steps` higher.
fn after(addr: IpAddr, steps: usize) -> IpAddr {
    match addr {
        IpAddr::V4(addr) => Ipv4Addr::from_bits(addr.to_bits() + steps as u32).into(),
        IpAddr::V6(addr) => Ipv6Addr::from_bits(addr.to_bits() + steps as u128).into(),
    }
}

/// A network namespace with one address of each family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Host {
    PodA,
    PodB,
    /// A pod for which Skep translates only packets, as in a service mesh.
    MeshPod,
    Node,
    /// A pod of another node.
    FarPod,
    /// A machine outside the cluster, with routes to the pods and the Services.
    Outside,
}

impl Host {
    pub(super) const ALL: [Self; 6] =
        [Self::PodA, Self::PodB, Self::MeshPod, Self::Node, Self::FarPod, Self::Outside];
    pub(super) const PODS: [Self; 3] = [Self::PodA, Self::PodB, Self::MeshPod];
    pub(super) const BACKENDS: [Self; 5] = [Self::PodA, Self::PodB, Self::MeshPod, Self::Node, Self::FarPod];

    /// Whether it is the node or one of its pods.
    pub(super) fn is_local(self) -> bool {
        !matches!(self, Self::FarPod | Self::Outside)
    }

    pub(super) fn address(self, family: Family) -> IpAddr {
        let plan = family.plan();
        match self {
            Self::PodA | Self::PodB | Self::MeshPod => after(plan.pods[0], self as usize),
            Self::Node => plan.node,
            Self::FarPod => plan.far_pod,
            Self::Outside => plan.world,
        }
    }
}

/// The host ports with their pods: one among the ephemeral ports, and one among those of Skep's SNAT.
pub(super) const HOST_PORTS: [(Host, u16); 2] = [(Host::PodA, 51_842), (Host::MeshPod, 61_000)];

/// A Service of the type LoadBalancer, for TCP and UDP in both families.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Service {
    /// It also has the node's address among its `externalIPs`.
    Time,
    Dns,
    /// It has `externalTrafficPolicy: Local`.
    Local,
    /// Its endpoints do not listen.
    Deaf,
}

impl Service {
    pub(super) const ALL: [Self; 4] = [Self::Time, Self::Dns, Self::Local, Self::Deaf];

    pub(super) fn port(self) -> u16 {
        [123, 53, SERVED, 80][self as usize]
    }

    pub(super) fn node_port(self) -> u16 {
        30_080 + self as u16
    }

    pub(super) fn target_port(self) -> u16 {
        if self == Self::Deaf { CLOSED } else { SERVED }
    }

    pub(super) fn fronts(self) -> Vec<Target> {
        let all = [Target::ClusterIp(self), Target::NodePort(self), Target::Balancer(self)];
        all.into_iter().chain((self == Self::Time).then_some(Target::ExternalIp(self))).collect()
    }
}

/// The endpoints of each of [`Service::ALL`].
pub(super) type Endpoints = [Vec<Host>; 4];

/// Where a client sends to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Target {
    ClusterIp(Service),
    NodePort(Service),
    Balancer(Service),
    ExternalIp(Service),
    /// A port of a ClusterIP that the Service does not have.
    OtherPort(Service),
    HostPort(Host),
    /// A host port at 127.0.0.1.
    Loopback(Host),
    Direct(Host),
    Closed(Host),
}

impl Target {
    pub(super) fn address(self, family: Family) -> SocketAddr {
        let (plan, balancer) = (family.plan(), family.pick(&node::V4, &node::V6).balancer);
        let host_port = |pod| HOST_PORTS.iter().find(|(owner, _)| *owner == pod).unwrap().1;
        SocketAddr::from(match self {
            Self::ClusterIp(service) => (after(plan.vip, service as usize), service.port()),
            Self::NodePort(service) => (plan.node, service.node_port()),
            Self::Balancer(service) => (after(balancer, service as usize), service.port()),
            Self::ExternalIp(service) => (plan.node, service.port()),
            Self::OtherPort(service) => (after(plan.vip, service as usize), CLOSED),
            Self::HostPort(pod) => (plan.node, host_port(pod)),
            Self::Loopback(pod) => (Ipv4Addr::LOCALHOST.into(), host_port(pod)),
            Self::Direct(host) => (host.address(family), SERVED),
            Self::Closed(host) => (host.address(family), CLOSED),
        })
    }

    pub(super) fn service(self) -> Option<Service> {
        Service::ALL.into_iter().find(|service| service.fronts().contains(&self))
    }

    /// The hosts at which a new flow of a client may arrive.
    pub(super) fn backends(self, client: Host, endpoints: &Endpoints) -> Vec<Host> {
        match self {
            Self::OtherPort(_) => Vec::new(),
            Self::HostPort(host) | Self::Loopback(host) | Self::Direct(host) | Self::Closed(host) => {
                vec![host]
            }
            Self::ClusterIp(service) => endpoints[service as usize].clone(),
            Self::NodePort(service) | Self::Balancer(service) | Self::ExternalIp(service) => {
                let is_limited = service == Service::Local && client == Host::Outside;
                endpoints[service as usize]
                    .iter()
                    .copied()
                    .filter(|at| at.is_local() || !is_limited)
                    .collect()
            }
        }
    }
}
