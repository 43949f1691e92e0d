//! How many requests to a Service fail when a node with one of its backends is lost, beside kube-proxy; and that no node is excluded
//! without that reason.

mod calm;
mod exclusions;
mod faults;
mod round;
mod site;
mod traffic;

use anyhow::Result;

use super::{Part, name};
use crate::bench::scratch::Scratch;
use crate::bench::{BenchContext, Figure};
use crate::ui::Step;
use crate::{kubernetes, prereq};
pub(super) use faults::Fault;
use site::Site;

/// Default number of rounds of each fault.
const ROUNDS: usize = 3;

/// Measures those of `parts` that are about lost nodes.
pub(super) fn measure(context: &BenchContext<'_>, parts: &[Part], figures: &mut Vec<Figure>) -> Result<()> {
    let BenchContext { layout, against, factor, selection, .. } = *context;
    let faults =
        parts.iter().filter_map(|part| if let Part::Lost(fault) = part { Some(*fault) } else { None });
    let faults: Vec<Fault> = faults.collect();
    let against = against.filter(|_| !faults.is_empty());
    let programs = against.map(kubernetes::programs_with_proxy).transpose()?;
    prereq::ensure(&[faults::TOOLS])?;
    let scratch = Scratch::new(layout, "lost")?;
    let skep = Site::skep(layout, &scratch.dir.join("skep"), !faults.is_empty())?;
    let peer = programs.map(|programs| Site::kubernetes(layout, &programs, &scratch.dir.join("kube")));
    let peer = peer.transpose()?;
    let sites: Vec<&Site<'_>> = [&skep].into_iter().chain(&peer).collect();
    for fault in faults {
        let (name, count) = (name(&fault), selection.rounds.unwrap_or(ROUNDS));
        let mut rounds = Vec::new();
        let outcome = (1..=count).try_for_each(|number| -> Result<()> {
            let step = Step::begin(format!("{name}: round {number} of {count}"));
            let round = round::run(&sites, fault, factor)?;
            step.done(&round.errors);
            rounds.push(round.figures);
            Ok(())
        });
        let named = |figure: Figure| Figure { name: format!("{name}: {}", figure.name), ..figure };
        figures.extend(round::worst(rounds).into_iter().map(named));
        outcome?;
    }
    drop(peer);
    if parts.contains(&Part::Calm) {
        calm::disturb(&skep, factor, figures)?;
    }
    if parts.contains(&Part::Flapping) {
        calm::flap(&skep, factor, figures)?;
    }
    Ok(())
}
