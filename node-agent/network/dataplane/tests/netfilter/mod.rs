//! Whatever works behind kube-proxy works with Skep: seeded sequences of socket calls, stray packets, changes of endpoints and waits run in
//! two equal worlds, one with Skep's programs and one with netfilter rules. After each step, the clients and servers of both must observe
//! the same, up to the random choice of endpoints and ports, or a table in [`known`] must name the difference.
//!
//! | variable | effect |
//! |---|---|
//! | `SKEP_SEED` | the first seed |
//! | `SKEP_SEQUENCES` | the number of sequences; 48 by default, and 2,000 among the long tests |

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

mod circumstances;
mod cluster;
mod known;
mod kube_proxy;
mod machines;
mod netlink;
mod programs;
mod sequence;
mod skep;
mod sockets;
mod verdict;
mod worlds;

use std::collections::BTreeMap;
use std::process::Command;

use skep_testing::{run, skip};

use crate::common::{preloaded, wire};
use kube_proxy::KubeProxy;
use sequence::Sequence;
use skep::Skep;
use worlds::{Fault, Worlds};

/// The fault of a sequence in one of several runs, in which Skep chooses other endpoints.
fn repeat(worlds: &Worlds, sequence: &Sequence, kind: &str, runs: usize) -> Option<Fault> {
    (0..runs).find_map(|_| worlds.run(sequence).fault.filter(|fault| fault.kind == kind))
}

/// Leaves out steps and endpoints as long as the fault stays.
fn shrink(worlds: &Worlds, mut fault: Fault) -> Fault {
    for runs in [1, 2, 6] {
        let mut at = 0;
        while let Some(smaller) = fault.sequence.smaller().get(at) {
            match repeat(worlds, smaller, &fault.kind, runs) {
                Some(found) => fault = found,
                None => at += 1,
            }
        }
    }
    fault
}

#[test]
fn programs_observe_the_same_as_behind_kube_proxy() {
    if skip::unless(Command::new("nft").arg("-V").output().is_ok(), "nft") {
        return;
    }
    let usual = if run::is_long() { 2000 } else { 48 };
    let count: u64 = std::env::var("SKEP_SEQUENCES").map_or(usual, |count| count.parse().unwrap());
    let first = run::seed().unwrap_or(0);
    preloaded(move |sandbox| {
        let worlds = Worlds { kube_proxy: KubeProxy::new(), skep: Skep::new(sandbox) };
        if skip::unless(worlds.skep.can_abort_sockets(), "a kernel with CONFIG_INET_DIAG_DESTROY") {
            return;
        }
        wire::keep_order();
        let (mut worked, mut known, mut faults) =
            (0, BTreeMap::<_, u64>::new(), BTreeMap::<_, Vec<u64>>::new());
        for seed in first..first + count {
            let run = worlds.run(&Sequence::of(seed));
            worked += run.worked as u64;
            run.known.iter().for_each(|name| *known.entry(*name).or_default() += 1);
            let Some(fault) = run.fault else { continue };
            // Two random ports are equal once in some hundred times. Such a difference does not come again.
            let Some(fault) = repeat(&worlds, &fault.sequence, &fault.kind, 20) else {
                println!("SKEP_SEED={seed}: only once in 21 runs: {}", fault.kind);
                continue;
            };
            let seeds = faults.entry(fault.kind.clone()).or_default();
            seeds.push(seed);
            if seeds.len() == 1 {
                let Fault { sequence, kind, skep, netfilter } = shrink(&worlds, fault);
                println!(
                    "SKEP_SEED={seed}: {kind}\n{sequence}\n  Skep:      {skep}\n  netfilter: {netfilter}"
                );
            }
        }
        // The sandbox removes the interfaces of this thread's namespace.
        worlds.skep.machines.enter(cluster::Host::Node);
        println!("{count} sequences; {worked} actions worked in both worlds; known differences: {known:#?}");
        assert!(
            faults.is_empty(),
            "differences with their seeds, of which the first are shown above: {faults:?}"
        );
        assert!(count < 20 || worked >= 8 * count, "too few actions worked");
    });
}
