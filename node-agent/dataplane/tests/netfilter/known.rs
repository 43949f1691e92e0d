//! The differences that are no faults. Every other one fails the test.

use nix::errno::Errno;

use super::cluster::{Host, Service, Target};
use super::programs::Event;
use super::sequence::{Action, Protocol, Side};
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

/// Faults that are being mended.
const PENDING: &[Known] = &[
    Known {
        name: "fault: loopback, fragments",
        difference: Difference::Events,
        then: Then::Stop,
        applies: |_, done| done.client.is_large || matches!(done.target, Some(Target::Loopback(_))),
    },
    Known {
        name: "fault: SNAT of reserved ports",
        difference: Difference::ReservedPort,
        then: Then::GoOn,
        applies: |_, _| true,
    },
    Known {
        name: "fault: one port, two flows",
        difference: Difference::Events,
        then: Then::Stop,
        applies: is_pending,
    },
    Known {
        name: "fault: one port, two flows",
        difference: Difference::Server,
        then: Then::Stop,
        applies: is_pending,
    },
    Known {
        name: "fault: one port, two flows",
        difference: Difference::Continuity,
        then: Then::Stop,
        applies: is_pending,
    },
    Known {
        name: "fault: one port, two flows",
        difference: Difference::SourcePort,
        then: Then::Stop,
        applies: is_pending,
    },
    Known {
        name: "fault: one port, two flows",
        difference: Difference::Quote,
        then: Then::Stop,
        applies: is_pending,
    },
    Known {
        name: "fault: a stray segment changes the state",
        difference: Difference::Events,
        then: Then::Stop,
        applies: |case, done| {
            case.of_port(done).any(|it| matches!(it.action, Action::Stray(..)) && it.time < done.time)
        },
    },
];

fn is_pending(case: &Case, done: Done) -> bool {
    let is_udp = done.client.protocol == Protocol::Udp;
    let has_port = |it: &Done| it.client.port == done.client.port && it.client.host != done.client.host;
    case.of_port(done).any(|it| it.target != done.target || is_udp && matches!(it.action, Action::Connect(_)))
        || done.client.port >= 7000 && case.earlier.iter().any(has_port)
        || is_udp && done.client.host == Host::Node && done.client.port != 0
}

/// Where Skep does worse than netfilter. All follow from the translation in the socket.
const LIMITS: &[Known] = &[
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

impl Done {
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
        self.client.protocol == Protocol::Udp
            && !self.is_direct()
            && matches!(self.client.host, Host::Node | Host::PodA | Host::PodB)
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
        .chain(PENDING)
        .find(|known| known.difference == difference && (known.applies)(case, done))
}
