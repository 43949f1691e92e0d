//! Runs a sequence in both worlds, step by step.

use super::cluster::{Endpoints, Host, Target};
use super::known::{self, Then};
use super::kube_proxy::{Choice, KubeProxy};
use super::machines::TIME_WAIT;
use super::programs::{Outcome, Programs};
use super::sequence::{Action, Protocol, Sequence, Step};
use super::skep::Skep;
use super::verdict::{Case, Difference, Done};

/// Seconds for which Linux keeps a closed socket.
const TIME_WAIT_SECONDS: u32 = 60;

pub(super) struct Worlds<'a> {
    pub(super) kube_proxy: KubeProxy,
    pub(super) skep: Skep<'a>,
}

/// A difference that no table names.
pub(super) struct Fault {
    /// The sequence up to the step that shows it.
    pub(super) sequence: Sequence,
    /// Equal for faults that probably have one cause.
    pub(super) kind: String,
    pub(super) skep: Outcome,
    pub(super) netfilter: Outcome,
}

/// The result of a sequence.
#[derive(Default)]
pub(super) struct Run {
    /// The number of actions that worked in both worlds.
    pub(super) worked: usize,
    pub(super) known: Vec<&'static str>,
    pub(super) fault: Option<Fault>,
}

/// What netfilter does if a step begins a flow: it takes the endpoint that Skep took, if the Service has it. The packets of a connection
/// that it has forgotten get another endpoint than before, as they may by chance.
fn choice(done: Done, connected: Option<Host>, endpoints: &Endpoints) -> Choice {
    let Some(target) = done.target else { return Choice::Reject };
    let backends = target.backends(done.client.host, endpoints);
    match backends.iter().min_by_key(|host| (Some(**host) != done.server, Some(**host) == connected)) {
        Some(host) => Choice::Endpoint(*host),
        None if target.backends(Host::Node, endpoints).is_empty() => Choice::Reject,
        None => Choice::Drop,
    }
}

impl Worlds<'_> {
    /// Only the sockets of Skep's node and its pods are in the cgroup with the socket hooks.
    fn start<'a>(&'a self, sequence: &'a Sequence) -> [Programs<'a>; 2] {
        self.kube_proxy.begin();
        self.skep.begin(sequence);
        let [mut ours, mut theirs] =
            [&self.skep.machines, &self.kube_proxy.machines].map(|of| Programs::new(of, sequence));
        self.skep.sandbox.leave_cgroup();
        theirs.start(|_| true);
        ours.start(|host| !host.is_local());
        self.skep.sandbox.enter_cgroup();
        ours.start(Host::is_local);
        [ours, theirs]
    }

    pub(super) fn run(&self, sequence: &Sequence) -> Run {
        let [mut ours, mut theirs] = self.start(sequence);
        let (family, mut endpoints) = (sequence.family, sequence.endpoints.clone());
        let (mut run, mut earlier, mut time, longest) = (Run::default(), Vec::new(), 0, Skep::longest_wait());
        let mut changes = 0;
        for (at, step) in sequence.steps.iter().enumerate() {
            let (mut skep, mut netfilter, mut done) = (Outcome::default(), Outcome::default(), None);
            match *step {
                Step::On(index, action) => {
                    let (client, target) = (sequence.clients[index], ours.target(index, action));
                    skep = ours.act(index, action, 0);
                    let server = skep.arrivals.first().map(|arrival| arrival.server);
                    let this =
                        *done.insert(Done { step: at, index, client, action, target, server, time, changes });
                    netfilter =
                        theirs.act(index, action, choice(this, theirs.server(index), &endpoints).dscp());
                }
                Step::Endpoints(service, ref hosts) => {
                    changes += 1;
                    endpoints[service as usize].clone_from(hosts);
                    self.skep.set_endpoints(&endpoints);
                    self.kube_proxy.set_endpoints(family, service, hosts);
                    ours.observe(&mut skep);
                    theirs.observe(&mut netfilter);
                }
                Step::Wait(seconds) if time + seconds <= longest => self.wait(&mut time, seconds),
                Step::Wait(_) => {}
            }
            let case = Case {
                family,
                endpoints: &endpoints,
                earlier: &earlier,
                done,
                skep: &skep,
                netfilter: &netfilter,
            };
            let mut stops = is_broken(&case);
            for difference in case.differences() {
                let Some(known) = known::find(difference, &case) else {
                    let sequence = Sequence { steps: sequence.steps[..=at].to_vec(), ..sequence.clone() };
                    run.fault = Some(Fault { sequence, kind: kind(difference, done), skep, netfilter });
                    return run;
                };
                run.known.push(known.name);
                stops |= known.then == Then::Stop;
            }
            run.worked += usize::from(skep.is_done && case.works(&skep) && case.works(&netfilter));
            if stops {
                break;
            }
            earlier.extend(done.filter(|_| skep.is_done));
        }
        run
    }

    fn wait(&self, time: &mut u32, seconds: u32) {
        *time += seconds;
        if seconds > TIME_WAIT_SECONDS {
            self.skep.machines.remove_closed_sockets(TIME_WAIT);
            self.kube_proxy.machines.remove_closed_sockets(TIME_WAIT);
        }
        self.skep.age(seconds);
        self.kube_proxy.age(seconds);
    }
}

/// Whether data has got lost, so that a timer would send it again at some later step.
fn is_broken(case: &Case) -> bool {
    let is_write = case.done.is_some_and(|done| matches!(done.action, Action::Write(_)));
    is_write && case.netfilter.is_done && case.netfilter.events.is_empty()
}

fn kind(difference: Difference, done: Option<Done>) -> String {
    let Some(Done { client, action, target, .. }) = done else {
        return format!("{difference:?} at a change of endpoints");
    };
    let action = format!("{action:?}");
    let (action, protocol): (_, Protocol) = (action.split('(').next().unwrap(), client.protocol);
    let host = if client.host == Host::PodB { Host::PodA } else { client.host };
    let way =
        if matches!(target, Some(Target::Direct(_) | Target::Closed(_))) { "direct" } else { "translated" };
    format!("{difference:?} at {action}, {way} {protocol:?} of {host:?}")
}
