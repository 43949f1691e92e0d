//! The differences that are no faults. Every other one fails the test.

use nix::errno::Errno;

use super::cluster::{Family, HOST_PORTS, Host, Service, Target};
use super::programs::Event;
use super::sequence::{Action, Bind, Flags, Protocol, Side};
use super::verdict::{Case, Difference, Done, UDP_TIMEOUT};

/// What follows a difference.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Then {
    GoOn,
    /// The sockets of the two worlds are not in the same state any more.
    Stop,
}

pub(super) struct Known {
    pub(super) name: &'static str,
    difference: Difference,
    pub(super) then: Then,
    applies: fn(&Case, Done) -> bool,
}

/// Where Skep does better than netfilter.
const IMPROVEMENTS: &[Known] = &[
    Known {
        name: "better: a connection that has been half closed for an hour still works",
        difference: Difference::Events,
        then: Then::Stop,
        applies: |case, done| case.is_half_closed(done) && case.works(case.skep),
    },
    Known {
        name: "better: the server sees the client's address where the answers need no SNAT",
        difference: Difference::SourceAddress,
        then: Then::GoOn,
        applies: |case, done| {
            let (ours, client) = (case.skep.arrivals[0], done.client.host);
            !done.is_direct()
                && ours.source.ip() == client.address(case.family)
                && (ours.server.is_local() || client.is_local())
        },
    },
    Known {
        name: "better: an answer or an ICMP error arrives after netfilter has forgotten the flow",
        difference: Difference::Events,
        then: Then::GoOn,
        applies: |case, done| case.is_late(done) && case.works(case.skep),
    },
    Known {
        name: "better: a connection outlasts a stray segment",
        difference: Difference::Events,
        then: Then::Stop,
        applies: |case, done| {
            case.works(case.skep) && case.of_port(done).any(|it| matches!(it.action, Action::Stray(..)))
        },
    },
    Known {
        name: "better: a second connection from one port to one address works, at another endpoint",
        difference: Difference::Events,
        then: Then::Stop,
        applies: |case, done| {
            case.works(case.skep) && case.netfilter.events == done.fails_with(Errno::EADDRNOTAVAIL)
        },
    },
    Known {
        name: "better: a connection from a reused port gets a current endpoint, where netfilter keeps the old one",
        difference: Difference::Server,
        then: Then::Stop,
        applies: |case, done| {
            let backends = done.target.map(|target| target.backends(done.client.host, case.endpoints));
            done.client.protocol == Protocol::Tcp
                && backends.zip(done.server).is_some_and(|(all, one)| all.contains(&one))
        },
    },
];

/// Where nothing works behind netfilter either.
const FAILURES: &[Known] = &[
    Known {
        name: "neither: a connection that has been half closed for an hour ends in another way",
        difference: Difference::Events,
        then: Then::Stop,
        applies: |case, done| {
            case.is_half_closed(done)
                && (matches!(done.action, Action::Stray(..)) || !case.works(case.netfilter))
        },
    },
    Known {
        name: "neither: a second connection from one port to one address is refused with another error",
        difference: Difference::Events,
        then: Then::Stop,
        applies: |case, done| {
            case.skep.events == done.fails_with(Errno::ECONNREFUSED)
                && case.netfilter.events == done.fails_with(Errno::EADDRNOTAVAIL)
        },
    },
    Known {
        name: "neither: an answer to a forgotten flow goes astray",
        difference: Difference::Events,
        then: Then::GoOn,
        applies: |case, done| case.is_late(done) && !case.works(case.netfilter),
    },
    Known {
        // In its mode `iptables`, kube-proxy does not refuse them either.
        name: "neither: only pods get a refusal for pings and other ports of a ClusterIP",
        difference: Difference::Events,
        then: Then::Stop,
        applies: |case, done| {
            let is_ping =
                done.client.protocol == Protocol::Ping && matches!(done.target, Some(Target::ClusterIp(_)));
            (is_ping || matches!(done.target, Some(Target::OtherPort(_))))
                && !Host::PODS.contains(&done.client.host)
                && case.skep.arrivals.is_empty()
        },
    },
];

/// Where Skep does worse than netfilter: because it translates some addresses in the socket, or because it keeps no entry for a flow that
/// needs no NAT, and uses SNAT less.
const LIMITS: &[Known] = &[
    Known {
        name: "worse: a TCP socket of the node cannot reach one server at two addresses from one port",
        difference: Difference::Events,
        then: Then::Stop,
        applies: |case, done| {
            let backends =
                done.target.map_or(Vec::new(), |target| target.backends(Host::Node, case.endpoints));
            done.client.host == Host::Node
                && case.skep.events == done.fails_with(Errno::EADDRNOTAVAIL)
                && backends.into_iter().any(|server| case.twins(done, server).next().is_some())
        },
    },
    Known {
        name: "worse: a UDP socket that reaches one server at two addresses gets all answers from one of them",
        difference: Difference::Events,
        then: Then::Stop,
        applies: |case, done| {
            let server = case.request(done).and_then(|it| it.server);
            matches!(done.action, Action::Answer(_) | Action::Reject(_))
                && server.is_some_and(|server| {
                    case.twins(done, server).any(|it| it.is_udp_in_socket() || done.is_udp_in_socket())
                })
        },
    },
    Known {
        name: "worse: of two flows from one port to one server, one gets another port, where netfilter's SNAT keeps them apart",
        difference: Difference::SourcePort,
        then: Then::GoOn,
        applies: |case, done| done.server.is_some_and(|server| case.twins(done, server).next().is_some()),
    },
    Known {
        name: "worse: a UDP flow without an entry gets another port when a later flow reaches its server through a Service",
        difference: Difference::Continuity,
        then: Then::GoOn,
        applies: |case, done| {
            (done.is_direct() || done.is_udp_in_socket())
                && done.server.is_some_and(|server| case.twins(done, server).next().is_some())
        },
    },
    Known {
        name: "worse: a flow of the node gets another port if SNAT has kept that port for a flow to the same server",
        difference: Difference::SourcePort,
        then: Then::GoOn,
        applies: |case, done| done.client.host == Host::Node && case.shares_port_with_snat(done, done.server),
    },
    Known {
        name: "worse: a UDP socket cannot connect to a Service without endpoints",
        difference: Difference::Events,
        then: Then::Stop,
        applies: |case, done| {
            done.is_udp_in_socket()
                && matches!(done.action, Action::Connect(_))
                && done.service().is_some_and(|service| case.endpoints[service as usize].is_empty())
                && case.skep.events == done.fails_with(Errno::ECONNREFUSED)
        },
    },
    Known {
        name: "worse: the error queue of a UDP socket names the endpoint",
        difference: Difference::Quote,
        then: Then::GoOn,
        applies: |_, done| done.is_udp_in_socket(),
    },
];

/// Faults that are not mended yet.
const OPEN: &[Known] = &[
    Known {
        name: "fault: the answer of a server on the node to a socket of the node with a front end's port gets DNAT",
        difference: Difference::Events,
        then: Then::Stop,
        applies: |case, done| {
            matches!(done.action, Action::Answer(_))
                && done.has_front_port()
                && done.client.host == Host::Node
                && case.server(done) == Some(Host::Node)
        },
    },
    Known {
        name: "fault: a socket of the node and a pod that reaches itself have the same source",
        difference: Difference::Events,
        then: Then::Stop,
        applies: |case, done| {
            let (server, host) = (case.server(done), done.client.host);
            let has_both = |it: &Done| {
                it.client.port == done.client.port
                    && it.server == server
                    && [it.client.host, host].map(Some).contains(&server)
                    && [it.client.host, host].contains(&Host::Node)
            };
            server != Some(Host::Node)
                && case.shares_port_with_snat(done, server)
                && case.earlier.iter().any(has_both)
        },
    },
    Known {
        name: "fault: a socket that is bound to 127.0.0.1 does not reach a host port there",
        difference: Difference::Events,
        then: Then::Stop,
        applies: |case, done| {
            done.client.bind == Bind::Loopback && case.skep.events == done.fails_with(Errno::EINVAL)
        },
    },
    Known {
        name: "fault: a stray SYN to a connection of the node from a front end's port gets DNAT",
        difference: Difference::Events,
        then: Then::Stop,
        applies: |case, done| {
            done.has_front_port()
                && case
                    .of_port(done)
                    .any(|it| matches!(it.action, Action::Stray(Side::Server, Flags::Syn, _)))
        },
    },
    Known {
        name: "fault: a fragmented IPv6 packet is not refused",
        difference: Difference::Events,
        then: Then::GoOn,
        applies: |case, done| {
            case.family == Family::V6
                && done.client.is_large
                && matches!(done.action, Action::Send | Action::SendTo(_))
                && done.target.is_some_and(|target| {
                    done.client.protocol == Protocol::Ping && matches!(target, Target::ClusterIp(_))
                        || target.backends(Host::Node, case.endpoints).is_empty()
                })
                && case.skep.events.is_empty()
                && case.skep.arrivals.is_empty()
        },
    },
];

impl Done {
    /// Whether the client's port has the number of a front end at the node's address.
    fn has_front_port(self) -> bool {
        let fronts = Service::ALL.map(Service::node_port).into_iter().chain(HOST_PORTS.map(|(_, port)| port));
        fronts.chain([Service::Time.port()]).any(|port| port == self.client.port)
    }

    fn service(self) -> Option<Service> {
        self.target?.service()
    }

    fn fails_with(self, error: Errno) -> [Event; 1] {
        [Event::Error(self.index, Side::Client, error)]
    }

    fn is_direct(self) -> bool {
        matches!(self.target, None | Some(Target::Direct(_) | Target::Closed(_)))
    }

    /// Whether the socket hooks translate its datagrams.
    fn is_udp_in_socket(self) -> bool {
        let is_dns = self.target.is_some_and(|target| target.address(Family::V4).port() == 53);
        let has_hooks =
            self.client.host == Host::Node || is_dns && matches!(self.client.host, Host::PodA | Host::PodB);
        self.client.protocol == Protocol::Udp && !self.is_direct() && has_hooks
    }
}

impl Case<'_> {
    /// Whether it is a server's reaction to a datagram, after the timeout for UDP or a change of endpoints.
    fn is_late(&self, done: Done) -> bool {
        matches!(done.action, Action::Answer(_) | Action::Reject(_))
            && self
                .request(done)
                .is_some_and(|it| it.time + UDP_TIMEOUT < done.time || it.changes < done.changes)
    }

    /// The flows from the port of an action that have reached a server at another address.
    fn twins(&self, done: Done, server: Host) -> impl Iterator<Item = Done> {
        self.of_port(done).filter(move |it| it.server == Some(server) && it.target != done.target)
    }

    /// Whether another host has reached a server from the same port number.
    fn shares_port_with_snat(&self, done: Done, server: Option<Host>) -> bool {
        let port = |it: &Done| (it.client.protocol, it.client.port);
        let is_other = |it: &Done| it.client.host != done.client.host && port(it) == port(&done);
        done.client.port != 0
            && server.is_some()
            && self.earlier.iter().any(|it| is_other(it) && it.server == server)
    }

    /// Whether one side closed the connection more than an hour ago, after which kube-proxy lets netfilter forget it.
    fn is_half_closed(&self, done: Done) -> bool {
        let is_closing =
            |it: &Done| it.index == done.index && matches!(it.action, Action::Shutdown(_) | Action::Close(_));
        done.client.protocol == Protocol::Tcp
            && self.earlier.iter().any(|it| is_closing(it) && it.time + 3600 < done.time)
    }

    /// The server of an action's flow.
    fn server(&self, done: Done) -> Option<Host> {
        done.server
            .or_else(|| self.request(done)?.server)
            .or_else(|| Some(self.netfilter.arrivals.first()?.server))
    }

    /// An action, and the earlier ones of its socket and of others with the same port.
    fn of_port(&self, done: Done) -> impl Iterator<Item = Done> {
        let port = |it: &Done| (it.client.host, it.client.protocol, it.client.port);
        let is_same =
            move |it: &Done| it.index == done.index || done.client.port != 0 && port(it) == port(&done);
        self.earlier.iter().copied().filter(is_same).chain([done])
    }
}

pub(super) fn find(difference: Difference, case: &Case) -> Option<&'static Known> {
    let done = case.done?;
    IMPROVEMENTS
        .iter()
        .chain(FAILURES)
        .chain(LIMITS)
        .chain(OPEN)
        .find(|known| known.difference == difference && (known.applies)(case, done))
}
