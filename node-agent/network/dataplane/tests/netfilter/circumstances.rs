//! The questions that the tables of known differences ask about a step.

use nix::errno::Errno;

use super::cluster::{Family, HOST_PORTS, Host, Service, Target};
use super::programs::Event;
use super::sequence::{Action, Protocol, Side};
use super::verdict::{Case, Done, UDP_TIMEOUT};

impl Done {
    /// Whether it is a server's reaction to a datagram.
    pub(super) fn is_reaction(self) -> bool {
        matches!(self.action, Action::Answer(_) | Action::Reject(_))
    }

    /// Whether the client's port has the number of a front end at the node's address.
    pub(super) fn has_front_port(self) -> bool {
        let fronts = Service::ALL.map(Service::node_port).into_iter().chain(HOST_PORTS.map(|(_, port)| port));
        fronts.chain([Service::Time.port()]).any(|port| port == self.client.port)
    }

    pub(super) fn service(self) -> Option<Service> {
        self.target?.service()
    }

    pub(super) fn fails_with(self, error: Errno) -> [Event; 1] {
        [Event::Error(self.index, Side::Client, error)]
    }

    /// Whether it is for a ClusterIP, but for none of its ports.
    pub(super) fn is_unserved(self) -> bool {
        let is_ping =
            self.client.protocol == Protocol::Ping && matches!(self.target, Some(Target::ClusterIp(_)));
        is_ping || matches!(self.target, Some(Target::OtherPort(_)))
    }

    pub(super) fn is_direct(self) -> bool {
        matches!(self.target, None | Some(Target::Direct(_) | Target::Closed(_)))
    }

    /// Whether the socket hooks translate its datagrams.
    pub(super) fn is_udp_in_socket(self) -> bool {
        let is_dns = self.target.is_some_and(|target| target.address(Family::V4).port() == 53);
        let has_hooks =
            self.client.host == Host::Node || is_dns && matches!(self.client.host, Host::PodA | Host::PodB);
        self.client.protocol == Protocol::Udp && !self.is_direct() && has_hooks
    }
}

impl Case<'_> {
    /// The call that connected a socket which has been aborted.
    pub(super) fn aborted(&self) -> Option<Done> {
        let is_aborted = |it: &&Done| self.skep.events.starts_with(&it.fails_with(Errno::ECONNABORTED));
        self.earlier.iter().filter(is_aborted).rfind(|it| matches!(it.action, Action::Connect(_))).copied()
    }

    pub(super) fn has_no_endpoints(&self, done: Done) -> bool {
        done.service().is_some_and(|service| self.endpoints[service as usize].is_empty())
    }

    /// Whether it is a server's reaction to a datagram, after the timeout for UDP or a change of endpoints.
    pub(super) fn is_late(&self, done: Done) -> bool {
        done.is_reaction()
            && self
                .request(done)
                .is_some_and(|it| it.time + UDP_TIMEOUT < done.time || it.changes < done.changes)
    }

    /// The flows from the port of an action that have reached one of its servers at another address.
    pub(super) fn twins(&self, done: Done) -> impl Iterator<Item = Done> {
        let servers = self.servers(done);
        self.of_port(done)
            .filter(move |it| it.server.is_some_and(|at| servers.contains(&at)) && it.target != done.target)
    }

    /// The flows of other hosts that have reached one of an action's servers from the same port number.
    pub(super) fn rivals(&self, done: Done) -> impl Iterator<Item = &Done> {
        let (servers, port) = (self.servers(done), |it: &Done| (it.client.protocol, it.client.port));
        let is_other = move |it: &Done| it.client.host != done.client.host && port(it) == port(&done);
        self.earlier.iter().filter(move |it| {
            done.client.port != 0 && is_other(it) && it.server.is_some_and(|at| servers.contains(&at))
        })
    }

    /// Whether one side closed the connection more than an hour ago, after which kube-proxy lets netfilter forget it.
    pub(super) fn is_half_closed(&self, done: Done) -> bool {
        let is_closing =
            |it: &Done| it.index == done.index && matches!(it.action, Action::Shutdown(_) | Action::Close(_));
        done.client.protocol == Protocol::Tcp
            && self.earlier.iter().any(|it| is_closing(it) && it.time + 3600 < done.time)
    }

    /// The servers at which an action's flow has arrived, or may arrive.
    pub(super) fn servers(&self, done: Done) -> Vec<Host> {
        let possible =
            || done.target.map_or(Vec::new(), |target| target.backends(done.client.host, self.endpoints));
        done.server
            .filter(|_| !done.is_reaction())
            .or_else(|| self.request(done)?.server)
            .map_or_else(possible, |server| vec![server])
    }

    /// Whether an action's socket has done something before.
    pub(super) fn follows(&self, done: Done, is_it: impl Fn(Done) -> bool) -> bool {
        self.earlier.iter().any(|it| it.index == done.index && is_it(*it))
    }

    /// Whether a server has answered the port of an action before, after the timeout for UDP.
    pub(super) fn follows_late_answer(&self, done: Done) -> bool {
        let is_late = |it: Done| {
            self.request(it).is_some() && self.of_port(done).any(|first| first.time + UDP_TIMEOUT < it.time)
        };
        self.of_port(done)
            .any(|it| it.step < done.step && matches!(it.action, Action::Answer(_)) && is_late(it))
    }

    /// Whether another socket had the port of an action's socket, or has it now.
    pub(super) fn is_port_reused(&self, done: Done) -> bool {
        self.of_port(done).any(|it| it.index != done.index)
    }

    /// An action, and the earlier ones of its socket and of others with the same port.
    pub(super) fn of_port(&self, done: Done) -> impl Iterator<Item = Done> {
        let port = |it: &Done| (it.client.host, it.client.protocol, it.client.port);
        let is_same =
            move |it: &Done| it.index == done.index || done.client.port != 0 && port(it) == port(&done);
        self.earlier.iter().copied().filter(is_same).chain([done])
    }
}
