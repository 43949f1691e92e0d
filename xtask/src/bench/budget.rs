//! Renewals of a lease, and the leader, while clients send the costliest requests.

use anyhow::Result;

use super::{BenchContext, Figure, Goal, optimized_cluster, results};
use crate::run::command;
use crate::ui::Step;

/// Duration of the load in seconds.
const SECONDS: u64 = 60;

/// Goals by prefix of the result's name.
const GOALS: &[(&str, Goal)] = &[("failed renewals", Goal::Zero), ("changes of the leader", Goal::Zero)];

pub(super) fn run(context: &BenchContext<'_>, figures: &mut Vec<Figure>) -> Result<()> {
    let config = optimized_cluster(context)?;
    context.selection.build_generators(context.layout)?;
    let step = Step::begin(format!("sending costly requests for {SECONDS} s"));
    let mut bench = command(super::generator(context.layout, "api"));
    bench.arg(config.kubeconfig()).arg("--costly").arg(SECONDS.to_string());
    let mut measured = Vec::new();
    let outcome = results::read(&mut bench, &mut measured, || {});
    figures.extend(super::with_goals(measured, GOALS));
    outcome?;
    step.done("");
    Ok(())
}
