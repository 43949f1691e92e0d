//! Egress addresses as a partner's server sees them: its log while pods start, agents are killed and the holder loses its link, and the
//! rates beside plain SNAT.
//!
//! The end-to-end tests run the same events, without the goals.

pub mod lab;
pub mod partner;
mod rates;

use anyhow::{Context, Result};
use clap::ValueEnum as _;

use super::{BenchContext, Figure, Goal, median};
use crate::cluster::{down, lan, new, up};
use crate::prereq;
use crate::ui::Step;
use lab::{Event, Lab};
use partner::Partner;

/// Default number of rounds of each event. The rates get five times as many.
const ROUNDS: usize = 10;
/// The seconds within which connections must resume.
const RESUMED: f64 = 1.5;

pub(super) fn run(context: &BenchContext<'_>, figures: &mut Vec<Figure>) -> Result<()> {
    let (layout, selection) = (context.layout, context.selection);
    let (events, rounds) = (selection.parts(|_: &Event| true)?, selection.rounds.unwrap_or(ROUNDS));
    prereq::kernel_ready()?;
    prereq::ensure(&[prereq::RUN])?;
    selection.build(layout)?;
    let dir = layout.target.join("bench-egress");
    new::ensure_empty(&dir)?;
    let config = new::cluster(&dir, "egress", Some((3, 1)), None, Ok)?;
    let _removal = down::at_end(&config)?;
    let api = up::up(&config, layout)?;
    up::create_pool(&config, &api)?;
    let network = config.lan.context("the nodes are not in network namespaces")?;
    let addresses = network.host_pair(network.pool().0.octets()[3]);
    let partner = Partner::start(&lan::external_host(&config, "partner", 100)?, network.host_pair(100))?;
    let lab = Lab::deploy((&config, layout, &api), &partner, addresses)?;
    for event in events {
        let name = event.to_possible_value().context("an event without a name")?.get_name().to_owned();
        let step = Step::begin(format!("{name}: {rounds} rounds"));
        let gaps =
            (0..rounds).map(|round| Ok(lab.run(event, round)?.as_secs_f64())).collect::<Result<Vec<_>>>()?;
        step.done("");
        let longest = gaps.iter().copied().fold(f64::NAN, f64::max);
        figures.push(Figure::new(&format!("{name}: longest gap"), longest, "s", Goal::AtMost(RESUMED)));
        figures.push(Figure::new(&format!("{name}: median gap"), median(gaps), "s", Goal::None));
    }
    lab.stop_clients()?;
    let step = Step::begin("rates");
    // The partner's log would slow them down.
    let server = lan::external_host(&config, "server", 101)?;
    for (own, address) in addresses.into_iter().zip(network.host_pair(101)) {
        figures.extend(rates::measure(
            (&config, &api),
            lab::holder(&config, &api, own)?,
            (&server, address),
            5 * rounds,
        )?);
    }
    step.done("");
    Ok(())
}
