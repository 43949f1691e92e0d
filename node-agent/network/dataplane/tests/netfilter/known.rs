//! The differences that do not fail the test.

use nix::errno::Errno;

use super::cluster::{Family, Host, Target};
use super::programs::Event;
use super::sequence::{Action, Bind, Flags, Number, Protocol, Side};
use super::verdict::Difference::{self, *};
use super::verdict::{Case, Done};

/// What follows a difference.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Then {
    GoOn,
    /// The sockets of the two worlds are not in the same state any more.
    Stop,
}

pub(super) struct Known {
    pub(super) name: &'static str,
    differences: &'static [Difference],
    pub(super) then: Then,
    applies: fn(&Case, Done) -> bool,
}

/// Where Skep does better than netfilter.
const IMPROVEMENTS: &[Known] = &[
    Known {
        name: "better: the server sees the client's address where the answers need no SNAT",
        differences: &[SourceAddress],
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
        differences: &[Events, Quote],
        then: Then::GoOn,
        applies: |case, done| case.is_late(done) && case.works(case.skep),
    },
    Known {
        name: "better: a connection outlasts a stray segment",
        differences: &[Events],
        then: Then::Stop,
        applies: |case, done| {
            case.works(case.skep) && case.of_port(done).any(|it| matches!(it.action, Action::Stray(..)))
        },
    },
    Known {
        name: "better: a connection that has been half closed for an hour still works",
        differences: &[Events],
        then: Then::Stop,
        applies: |case, done| case.is_half_closed(done) && case.works(case.skep),
    },
    Known {
        name: "better: a second connection from one port to one address works, at another endpoint",
        differences: &[Events],
        then: Then::Stop,
        applies: |case, done| {
            case.works(case.skep) && case.netfilter.events == done.fails_with(Errno::EADDRNOTAVAIL)
        },
    },
    Known {
        name: "better: a connection from a reused port gets a current endpoint, not the old one",
        differences: &[Server],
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
        name: "neither: a new connection from its port ends one that has been half closed for an hour",
        differences: &[Events],
        then: Then::Stop,
        applies: |case, done| {
            let is_old = |it: Done| case.is_half_closed(Done { time: done.time, ..it });
            matches!(done.action, Action::Connect(_))
                && case.arrivals().is_some()
                && case.twins(done).any(is_old)
        },
    },
    Known {
        name: "neither: an answer to a forgotten flow goes astray",
        differences: &[Events, Quote],
        then: Then::GoOn,
        applies: |case, done| case.is_late(done) && !case.works(case.netfilter),
    },
    Known {
        name: "neither: a connection that has been half closed for an hour ends in another way",
        differences: &[Events],
        then: Then::Stop,
        applies: |case, done| {
            case.is_half_closed(done)
                && (matches!(done.action, Action::Stray(..)) || !case.works(case.netfilter))
        },
    },
    Known {
        name: "neither: a stray segment to a closed socket resets its peer, unless netfilter drops it",
        differences: &[Events],
        then: Then::Stop,
        applies: |case, done| {
            let is_reset =
                |event: &Event| matches!(event, Event::Error(of, _, Errno::EPIPE) if *of == done.index);
            // The peer may notice it only at its next call.
            let is_stray = |it: Done| matches!(it.action, Action::Stray(..));
            (is_stray(done)
                || case.follows(done, is_stray) && case.skep.arrivals.len() == case.netfilter.arrivals.len())
                && case.follows(done, |it| matches!(it.action, Action::Close(_)))
                && case.skep.events.iter().chain(&case.netfilter.events).all(is_reset)
        },
    },
    Known {
        name: "neither: a second connection from one port to one address fails with another error",
        differences: &[Events],
        then: Then::Stop,
        applies: |case, done| {
            case.skep.events == done.fails_with(Errno::ECONNREFUSED)
                && case.netfilter.events == done.fails_with(Errno::EADDRNOTAVAIL)
        },
    },
    Known {
        // In its mode `iptables`, kube-proxy does not refuse them either.
        name: "neither: only pods get a refusal for pings and other ports of a ClusterIP",
        differences: &[Events],
        then: Then::Stop,
        applies: |case, done| {
            done.is_unserved() && !Host::PODS.contains(&done.client.host) && case.skep.arrivals.is_empty()
        },
    },
    Known {
        // Linux does not clear that address.
        name: "neither: a disconnected IPv6 socket hears only from its former peer's address",
        differences: &[Events],
        then: Then::Stop,
        applies: |case, done| {
            case.family == Family::V6
                && case.follows(done, |it| it.action == Action::Disconnect)
                && case.skep.arrivals.len() == case.netfilter.arrivals.len()
                && case.netfilter.events.iter().all(|event| matches!(event, Event::Bounce(..)))
                && !case.skep.events.is_empty()
        },
    },
];

/// Where Skep does worse than netfilter, mostly because it translates addresses in the sockets of the node and in UDP sockets to port 53, because
/// it keeps no entry for most flows without NAT, or because it changes fewer ports.
const LIMITS: &[Known] = &[
    Known {
        name: "worse: a TCP socket of the node cannot reach one server at two addresses from one port",
        differences: &[Events],
        then: Then::Stop,
        applies: |case, done| {
            done.client.host == Host::Node
                && case.skep.events == done.fails_with(Errno::EADDRNOTAVAIL)
                && case.twins(done).next().is_some()
        },
    },
    Known {
        name: "worse: a UDP socket that reaches one server at two addresses gets all answers from one",
        differences: &[Events],
        then: Then::Stop,
        applies: |case, done| {
            done.is_reaction() && case.twins(done).any(|it| it.is_udp_in_socket() || done.is_udp_in_socket())
        },
    },
    Known {
        name: "worse: a UDP flow ends with its socket, although the next one has the same port",
        differences: &[Server, Events],
        then: Then::Stop,
        applies: |case, done| {
            let has_moved = case.arrivals().is_some_and(|(ours, theirs)| ours.server != theirs.server);
            let is_orphan =
                done.is_reaction() && case.follows(done, |it| matches!(it.action, Action::Close(_)));
            done.is_udp_in_socket()
                && case.is_port_reused(done)
                && (has_moved && case.request(done).is_none() || is_orphan)
        },
    },
    Known {
        name: "worse: a UDP socket cannot connect or send to a Service without endpoints",
        differences: &[Events],
        then: Then::Stop,
        applies: |case, done| {
            done.is_udp_in_socket()
                && case.has_no_endpoints(done)
                && case.skep.events == done.fails_with(Errno::ECONNREFUSED)
        },
    },
    Known {
        name: "worse: a connected UDP socket is aborted when its Service loses the last endpoint",
        differences: &[Events],
        then: Then::Stop,
        applies: |case, done| {
            done.is_udp_in_socket()
                && case.has_no_endpoints(done)
                && case.skep.events.starts_with(&done.fails_with(Errno::ECONNABORTED))
        },
    },
    Known {
        name: "worse: the error queue of a UDP socket names the endpoint",
        differences: &[Quote],
        then: Then::GoOn,
        applies: |case, done| done.is_udp_in_socket() || case.twins(done).any(Done::is_udp_in_socket),
    },
    Known {
        // Its next datagram gets another port, and answers on their way seem to come from the Service.
        name: "worse: a UDP flow without an entry loses its port to a later one through a Service",
        differences: &[Continuity, Events, Quote],
        then: Then::GoOn,
        applies: |case, done| {
            let has_no_entry = done.is_udp_in_socket()
                || done.is_direct() && (done.client.host.is_local() || case.servers(done) == [Host::Node]);
            let is_later = |it: Done| {
                !it.is_direct() && case.request(done).is_some_and(|request| request.step < it.step)
            };
            has_no_entry
                && (done.is_reaction() || case.works(case.skep) && case.works(case.netfilter))
                && case.twins(done).any(is_later)
        },
    },
    Known {
        // netfilter does the same, except where it has given the other flow SNAT.
        name: "worse: of two flows from one port to one server, one gets another port",
        differences: &[SourcePort],
        then: Then::GoOn,
        applies: |case, done| {
            let may_open = |it: Done| {
                it.target != done.target && matches!(it.action, Action::Stray(Side::Client, Flags::Syn, _))
            };
            case.twins(done).next().is_some() || case.of_port(done).any(may_open)
        },
    },
    Known {
        // netfilter does the same without `fully-random`.
        name: "worse: a flow of the node gets another port if SNAT has kept that port for another flow",
        differences: &[SourcePort],
        then: Then::GoOn,
        applies: |case, done| done.client.host == Host::Node && case.rivals(done).next().is_some(),
    },
    Known {
        // Its segments could be those of a connection of the node.
        name: "worse: a connection to the node's address that was half closed for an hour is not picked up",
        differences: &[Events],
        then: Then::Stop,
        applies: |case, done| {
            case.is_half_closed(done)
                && !done.is_direct()
                && done
                    .target
                    .is_some_and(|to| to.address(case.family).ip() == Host::Node.address(case.family))
        },
    },
    Known {
        name: "worse: a UDP flow that has got another port loses late answers",
        differences: &[Events],
        then: Then::GoOn,
        applies: |case, done| case.is_late(done) && done.is_direct() && case.twins(done).next().is_some(),
    },
    Known {
        // The late answer has begun a flow to that front end.
        name: "worse: after a late answer, the node's flow from a front end's port gets no more",
        differences: &[Events],
        then: Then::Stop,
        applies: |case, done| {
            done.is_reaction()
                && done.client.host == Host::Node
                && done.has_front_port()
                && case.follows_late_answer(done)
        },
    },
    Known {
        // The socket is connected to another peer, so it gets that answer in neither world.
        name: "worse: an answer that a socket of the node refuses goes to the front end at its port",
        differences: &[Events],
        then: Then::Stop,
        applies: |case, done| {
            done.is_reaction()
                && done.client.host == Host::Node
                && done.has_front_port()
                && case.follows(done, |it| matches!(it.action, Action::Connect(_)))
                && case.netfilter.events == [Event::Bounce(Host::Node, Errno::ECONNREFUSED)]
        },
    },
    Known {
        // The late answer has begun a flow with SNAT.
        name: "worse: after a pod's late answer, its ICMP error about a direct flow is lost",
        differences: &[Events],
        then: Then::GoOn,
        applies: |case, done| {
            matches!(done.action, Action::Reject(_))
                && done.is_direct()
                && case.follows_late_answer(done)
                && case.skep.events.is_empty()
        },
    },
    Known {
        // It would need `route_localnet` on the interfaces of pods.
        name: "worse: a socket that is bound to 127.0.0.1 does not reach a host port there",
        differences: &[Events],
        then: Then::Stop,
        applies: |case, done| {
            done.client.bind == Bind::Loopback && case.skep.events == done.fails_with(Errno::EINVAL)
        },
    },
    Known {
        name: "worse: a fragmented IPv6 packet is dropped instead of refused",
        differences: &[Events],
        then: Then::GoOn,
        applies: |case, done| {
            case.family == Family::V6
                && done.client.is_large
                && (done.is_unserved() || case.has_no_endpoints(done))
                && case.skep.events.is_empty()
                && case.netfilter.events == done.fails_with(Errno::ECONNREFUSED)
        },
    },
    Known {
        // netfilter counts it, too, but keeps the port of a closed connection for longer.
        name: "worse: a stray FIN ahead of the data ends a connection earlier",
        differences: &[Events],
        then: Then::Stop,
        applies: |case, done| {
            case.of_port(done).any(|it| matches!(it.action, Action::Stray(_, Flags::FinAck, Number::Ahead)))
        },
    },
    Known {
        name: "worse: a UDP socket that is connected to a host port at 127.0.0.1 takes its port on the node's address",
        differences: &[Events],
        then: Then::Stop,
        applies: |case, done| {
            !case.skep.is_done
                && case.of_port(done).any(|it| matches!(it.action, Action::Connect(Target::Loopback(_))))
        },
    },
];

pub(super) fn find(difference: Difference, case: &Case) -> Option<&'static Known> {
    let done = case.done.or_else(|| case.aborted())?;
    let mut all = [IMPROVEMENTS, FAILURES, LIMITS].into_iter().flatten();
    all.find(|known| known.differences.contains(&difference) && (known.applies)(case, done))
}
