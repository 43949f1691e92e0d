//! Size and query times of a node's traffic history, after a simulated week.

use std::fs;

use anyhow::Result;

use super::scratch::Scratch;
use super::{BenchContext, Figure, Goal, results};
use crate::builder::cargo_build;
use crate::run::{command, passthrough};
use crate::ui::Step;

/// The pairs of pods on a node with 100 pods, and ten times as many. Each has the hours that are simulated by the minute: all that
/// the history keeps, and more than fit into its limit.
const SIZES: [(u32, u32); 2] = [(500, 49), (5000, 16)];

pub(super) fn run(context: &BenchContext<'_>, figures: &mut Vec<Figure>) -> Result<()> {
    let (layout, profile) = (context.layout, context.selection.profile());
    passthrough(cargo_build(layout, profile)?.args(["--package", "skep-history", "--example", "week"]))?;
    let program = layout.target.join(profile.name()).join("examples/week");
    let scratch = Scratch::new(layout, "history")?;
    for (pairs, hours) in SIZES {
        let (step, mut measured) = (Step::begin(format!("simulating a week with {pairs} pairs")), Vec::new());
        let dir = scratch.dir.join(pairs.to_string());
        fs::create_dir(&dir)?;
        results::read(
            command(&program).arg(&dir).args([pairs, hours].map(|number| number.to_string())),
            &mut measured,
            || {},
        )?;
        step.done("");
        figures.extend(measured.iter().map(|Figure { name, value, unit, .. }| {
            let goal = match unit.as_str() {
                "MiB" => Goal::AtMost(256.0),
                _ if pairs == SIZES[0].0 => Goal::Below(1.0),
                _ => Goal::None,
            };
            Figure::new(&format!("{pairs} pairs: {name}"), *value, unit, goal)
        }));
    }
    Ok(())
}
