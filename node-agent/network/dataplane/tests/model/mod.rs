//! Compares the tc programs with a model: random Services, and random packets through all four programs in the kernel
//! and through plain Rust. Verdict and packet must be the same, and the conntrack table afterwards. Likewise for random
//! network policies, without Services.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests
#![allow(unreachable_pub)] // nothing else sees a test

mod headers;
mod policies;
mod random;
mod refusal;
mod rules;
mod sequels;
mod services;
mod state;
mod usage;

use crate::common;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::ops::Range;

use aya::programs::SchedClassifier;
use common::Sandbox;
use common::node::{DROP, NEXT, Node, Plan, REDIRECT, both, run_program, set_direct_return, set_snat_ports};
use common::packet::Packet;
use common::table::{Entry, Key, Table, connections};
use headers::{Flow, difference};
use random::{Event, Sequence, sequence};
use rules::{Outcome, Program, Row, Rows};
use skep_abi::{CtEntry, CtKind, Shared};
use skep_dataplane::ServiceView;

/// Number of events in a sequence. It starts with an empty table.
const LENGTH: usize = 80;
/// Sequences per IP version: by default, and with SKEP_TEST_LONG.
const SEQUENCES: [u64; 2] = [30, 3_000];

/// A node, its four tc programs and its conntrack table.
struct Runner<'a> {
    sandbox: &'a Sandbox,
    plan: &'static Plan,
    node: Node,
    programs: RefCell<[SchedClassifier; 4]>,
    table: RefCell<Table>,
}

/// A packet of a sequence: where it arrived, as it arrived, and as it left unless it was dropped.
struct Observed {
    program: Program,
    arrived: Packet,
    left: Option<Packet>,
}

/// A difference between node and model.
struct Mismatch {
    /// The events up to the difference.
    events: String,
    what: String,
}

/// The pinned tc programs.
fn programs(sandbox: &Sandbox) -> [SchedClassifier; 4] {
    ["skep_from_pod", "skep_to_pod", "skep_from_net", "skep_to_net"]
        .map(|name| SchedClassifier::from_pin(sandbox.program(name)).unwrap())
}

impl<'a> Runner<'a> {
    fn new(sandbox: &'a Sandbox, plan: &'static Plan) -> Self {
        let node = Node::new(sandbox);
        Self { sandbox, plan, node, programs: programs(sandbox).into(), table: connections(sandbox).into() }
    }

    /// Several Maglev tables make the maps grow, which loads new programs. The old ones would keep the old maps.
    fn sync_services(&self, view: &ServiceView) {
        self.node.dataplane.sync_services(view).unwrap();
        self.programs.replace(programs(self.sandbox));
    }

    fn run(&self, program: Program, packet: &Packet) -> (u32, Packet) {
        let [from_pod, to_pod, from_net, to_net] = &*self.programs.borrow();
        let pods = [self.node.a, self.node.b];
        let (program, ifindex) = match program {
            Program::FromPod(pod) => (from_pod, pods[pod]),
            Program::ToPod(pod) => (to_pod, pods[pod]),
            Program::FromNet => (from_net, self.node.uplink),
            Program::ToNet => (to_net, self.node.uplink),
        };
        run_program(program, ifindex, packet)
    }

    /// Clears the maps that have state of connections, and removes all Services.
    fn reset(&self) {
        for name in ["CONNTRACK", "FRAGMENTS", "HELD_FRAGMENTS", "AFFINITIES", "USAGE"] {
            common::pool::empty(&self.sandbox.map(name));
        }
        self.sync_services(&ServiceView::default());
    }

    /// The entries of the table. Their times are moved to the future, so that none expires on a slow machine.
    fn entries(&self) -> Vec<(Key, Entry)> {
        const FUTURE: u32 = i32::MAX.cast_unsigned();
        let mut table = self.table.borrow_mut();
        let entries: Vec<_> = table.iter().map(Result::unwrap).collect();
        for (key, entry) in entries.iter().filter(|(_, entry)| entry.0.last_seen != FUTURE) {
            table.insert(key, Entry(CtEntry { last_seen: FUTURE, ..entry.0 }), 0).unwrap();
        }
        entries
    }

    fn rows(&self) -> Rows {
        let row = |(key, entry): (Key, Entry)| {
            let (key, entry) = (key.0, entry.0);
            let port = u16::from_be;
            let flow = Flow {
                protocol: key.proto,
                src: (key.src.into(), port(key.sport)),
                dst: (key.dst.into(), port(key.dport)),
            };
            let other = Some(port(entry.other_port)).filter(|port| *port != 0);
            let client = if key.kind == CtKind::Direct as u8 { entry.backend } else { entry.created };
            let sent = [Some(client), Some(entry.created)];
            let row = Row { to: (entry.addr.into(), port(entry.port)), other, state: entry.state, sent };
            ((key.kind, flow), row)
        };
        self.entries().into_iter().map(row).collect()
    }

    /// Runs the events of a sequence, except those marked in `left_out`, until node and model differ.
    fn run_events(&self, sequence: &Sequence, left_out: &[bool]) -> Option<Mismatch> {
        self.reset();
        set_snat_ports(self.sandbox, &sequence.ports);
        set_direct_return(self.sandbox, sequence.direct_return);
        let mut model = rules::Node::new(self.plan, sequence.ports.clone(), sequence.direct_return);
        let mut events = format!("ports {:?}, direct return {}\n", sequence.ports, sequence.direct_return);
        let mut observed: BTreeMap<usize, Observed> = BTreeMap::new();
        for (n, event) in sequence.events.iter().enumerate().filter(|(n, _)| !left_out[*n]) {
            let (program, packet) = match event {
                Event::Services(view) => {
                    self.sync_services(view);
                    model.change(view);
                    let _ = writeln!(events, "{n}: {view:#?}");
                    continue;
                }
                Event::New(program, packet) => (*program, packet.clone()),
                Event::Of(other, sequel) => {
                    let next = observed
                        .get(other)
                        .and_then(|observed| sequels::sequel(self.plan, observed, *sequel));
                    let Some(next) = next else { continue };
                    let _ = write!(events, "{sequel:?} of {other}: ");
                    next
                }
            };
            let (verdict, out) = self.run(program, &packet);
            let rows = self.rows();
            let outcome = model.pass(program, &packet, &rows);
            let _ = writeln!(events, "{n}: {program:?} {}", sequels::describe(&packet));
            if let Some(what) =
                mismatch(&packet, &outcome, verdict, &out).or_else(|| table_difference(&model.rows, &rows))
            {
                let got = sequels::describe(&out);
                return Some(Mismatch {
                    events,
                    what: format!("{what}\nexpected {outcome:x?}\ngot {verdict}: {got} {out:x?}"),
                });
            }
            let left = matches!(outcome, Outcome::Next(_) | Outcome::Redirected(_)).then_some(out);
            observed.insert(n, Observed { program, arrived: packet, left });
        }
        let owners = self.entries().into_iter().map(|(_, entry)| entry.0.owner.0);
        usage::difference(self.sandbox, Shared::Connections, owners).map(|what| Mismatch { events, what })
    }

    /// Minimizes a failing sequence: leaves out halves first, then ever smaller parts.
    fn minimize(&self, sequence: &Sequence) -> Option<Mismatch> {
        let mut left_out = vec![false; sequence.events.len()];
        let mut mismatch = self.run_events(sequence, &left_out)?;
        let mut part = sequence.events.len() / 2;
        while part > 0 {
            for start in (0..sequence.events.len()).step_by(part) {
                let mut fewer = left_out.clone();
                fewer.iter_mut().skip(start).take(part).for_each(|out| *out = true);
                if fewer != left_out
                    && let Some(found) = self.run_events(sequence, &fewer)
                {
                    (mismatch, left_out) = (found, fewer);
                }
            }
            part /= 2;
        }
        Some(mismatch)
    }
}

fn mismatch(arrived: &Packet, outcome: &Outcome, verdict: u32, out: &Packet) -> Option<String> {
    let (expected, packet) = match outcome {
        Outcome::Next(packet) => (NEXT, Some((packet, Some(arrived)))),
        Outcome::Redirected(packet) => (REDIRECT, Some((packet, Some(arrived)))),
        Outcome::Refused(packet) => (REDIRECT, Some((packet, None))),
        Outcome::Dropped => (DROP, None),
    };
    if verdict != expected {
        return Some(format!("verdict {verdict}, not {expected}"));
    }
    packet.and_then(|(packet, arrived)| difference(packet, out, arrived))
}

fn table_difference(expected: &Rows, found: &Rows) -> Option<String> {
    let lacking = expected.iter().find(|(key, row)| !found.get(key).is_some_and(|found| row.matches(found)));
    let extra = found.iter().find(|(key, _)| !expected.contains_key(key));
    match (lacking, extra) {
        (Some((key, row)), _) => Some(format!("the table has {:?} for {key:?}, not {row:?}", found.get(key))),
        (None, Some(extra)) => Some(format!("the table has {extra:?}")),
        (None, None) => None,
    }
}

/// The seeds of all sequences, or of a single one for debugging.
fn seeds() -> Range<u64> {
    let long = skep_testing::run::is_long();
    let one = skep_testing::run::seed();
    one.map_or(0..SEQUENCES[usize::from(long)], |seed: u64| seed..seed + 1)
}

#[test]
fn tc_programs_match_the_model() {
    both(|sandbox, plan| {
        let runner = Runner::new(sandbox, plan);
        for seed in seeds() {
            let sequence = sequence(seed, plan, LENGTH);
            let Some(first) = runner.run_events(&sequence, &[false; LENGTH]) else { continue };
            // The kernel's random choices may not repeat.
            let Mismatch { events, what } = runner.minimize(&sequence).unwrap_or(first);
            panic!("seed {seed}\n{events}{what}");
        }
    });
}
