//! The paths that traffic takes through a cluster, in Skep and in each peer, measured with real programs in real pods.
//!
//! Rates depend on the machine and on the moment. So the routes of a path take turns in many short rounds, and a result is the median of the
//! rounds' ratios.

mod checks;
mod clusters;
mod load;
mod peers;
mod programs;
mod routes;
mod rules;

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result};

use super::{Figure, Options, Part};
use crate::bench::footprint::Footprint;
use crate::layout::Layout;
use clusters::Cluster;
pub(super) use load::Load;
pub(super) use peers::Peer;
use routes::Comparison;
use rules::Rules;

/// Measures the paths among `parts`. `upstream` is the folder with the programs of the peers. Only one peer runs at a time, because an
/// idle one takes CPU time too.
pub(super) fn measure(
    layout: &Layout,
    upstream: &Path,
    parts: &[Part],
    rounds: usize,
    options: &Options,
    figures: &mut Vec<Figure>,
) -> Result<()> {
    let image = load::image(layout)?;
    let dir = layout.target.join("bench-dataplane");
    let skep = Cluster::skep(layout, &dir.join("skep"), options.keep)?;
    for peer in Peer::selected(&options.peer, upstream) {
        let other = Cluster::of_peer(layout, peer, upstream, &dir, options.keep)?;
        let mut comparisons = routes::deploy(&skep, &other, peer, &image)?;
        comparisons.retain(|comparison| parts.contains(&comparison.part));
        for rules in Rules::ALL {
            let now: Vec<_> =
                comparisons.extract_if(.., |comparison| Rules::of(comparison.part) == rules).collect();
            if !now.is_empty() {
                rules.apply(&skep, &other)?;
                measure_together(&now, rounds, options, figures)?;
            }
        }
        let memory = |cluster: &Cluster| -> Result<f64> {
            let worker = Footprint::of(&cluster.config, cluster.config.node("3")?)?;
            Ok(worker.memory_by_program()?.values().sum())
        };
        figures.extend(Figure::comparison(
            "worker: memory",
            peer.name(),
            "MiB",
            &[[memory(&skep)?, memory(&other)?]],
        ));
    }
    Ok(())
}

/// Measures paths that take turns.
fn measure_together(
    comparisons: &[Comparison],
    rounds: usize,
    options: &Options,
    figures: &mut Vec<Figure>,
) -> Result<()> {
    checks::verify(comparisons)?;
    let loads = if options.load.is_empty() { &Load::ALL } else { &options.load[..] };
    let mut series: Vec<Series<'_>> = comparisons
        .iter()
        .flat_map(|comparison| loads.iter().map(move |&load| Series { comparison, load, rounds: Vec::new() }))
        .collect();
    let outcome = run_rounds(&mut series, rounds);
    for path in series.chunks(loads.len()) {
        let others = path.first().map_or(0, |series| series.comparison.others.len());
        figures
            .extend((0..others).flat_map(|other| path.iter().flat_map(move |series| series.figures(other))));
    }
    outcome?;
    if options.programs {
        for Series { comparison, load, .. } in &series {
            figures.extend(programs::figures(comparison, *load)?);
        }
    }
    Ok(())
}

fn run_rounds(all: &mut [Series<'_>], rounds: usize) -> Result<()> {
    for round in 1..=rounds {
        let begun = Instant::now();
        all.iter_mut().try_for_each(Series::add_round)?;
        eprintln!("ok  round {round} of {rounds} ({:.1} s)", begun.elapsed().as_secs_f64());
    }
    Ok(())
}

/// The samples of a path under one load.
struct Series<'a> {
    comparison: &'a Comparison,
    load: Load,
    /// The rates of each round, in the order of [`Comparison::routes`].
    rounds: Vec<Vec<f64>>,
}

impl Series<'_> {
    /// Measures each route once. Each round begins with another one.
    fn add_round(&mut self) -> Result<()> {
        let mut turns: Vec<_> = self.comparison.routes().enumerate().collect();
        let mut rates = vec![0.0; turns.len()];
        turns.rotate_left(self.rounds.len() % rates.len());
        for (at, (name, route)) in turns {
            let sample = self.load.sample(route).with_context(|| format!("{}: {name}", self.name()))?;
            rates[at] = sample.rate();
        }
        self.rounds.push(rates);
        Ok(())
    }

    fn name(&self) -> String {
        format!("{}: {}", self.comparison.name, self.load.name())
    }

    /// The results beside one of [`Comparison::others`].
    fn figures(&self, other: usize) -> Vec<Figure> {
        let pairs: Vec<_> = self.rounds.iter().map(|rates| [rates[0], rates[1 + other]]).collect();
        let other = &self.comparison.others[other];
        Figure::comparison(&self.name(), other.name, self.load.unit(), &pairs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::{floors, report};

    #[test]
    fn each_peer_has_its_own_floor() {
        let figures = ["kube-proxy", "loopback"]
            .map(|peer| Figure::comparison("same node: bulk", peer, "MB/s", &[[9.0, 10.0]]));
        let met: Vec<_> =
            floors::applied("dataplane", figures.concat()).iter().map(|figure| figure.met).collect();
        assert_eq!(met, [None, None, Some(false), None, None, Some(true)]);
    }

    #[test]
    fn ratios_are_those_of_the_same_round_and_fit_the_terminal() {
        let rounds = [[200e3, 100e3], [330e3, 300e3], [480e3, 400e3]];
        let figures = Figure::comparison("NodePort, hop: requests x32", "kube-proxy", "MB/s", &rounds);
        let text = report::render(&floors::applied("dataplane", figures));
        assert_eq!(
            text.lines().collect::<Vec<_>>(),
            [
                "NodePort, hop   KUBE-PROXY   OURS     UNIT   RATIO              GOAL",
                "requests x32        300000   330000   MB/s   1.20 (1.10-2.00)   >= 0.99, met",
            ]
        );
        assert_eq!(Figure::comparison("a: b", "c", "", &[]), []);
    }
}
