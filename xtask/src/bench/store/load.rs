//! Measures stores with the program of `xtask/bench`.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use super::members::Members;
use crate::bench::idle::mib;
use crate::bench::{Figure, Goal, median, results};
use crate::run::command;
use crate::ui::Step;

/// A longer time without a finished put is reported at once, in milliseconds.
const MAX_PAUSE: f64 = 200.0;
/// Minimum number of passes over all kinds of requests. The first one warms up: both stores create their files in it.
const PASSES: usize = 4;
/// Number of passes in a row that may fail. Members that get too little processor time elect another leader, and requests fail meanwhile.
const FAILURES: usize = 3;
/// Beginning of the names of results that say how long no put was finished.
pub(super) const PAUSE: &str = "longest time without a finished put";
/// Beginning of the names of results that say when this time ended, in seconds since 1970. There is one for each such time, in their order.
pub(super) const PAUSE_END: &str = "end of the longest time without a finished put";

/// What was measured of a store under load.
pub(super) struct Load {
    /// Medians of all passes but the first one.
    pub(super) figures: Vec<Figure>,
    /// The longest time without a finished put in any pass, in milliseconds.
    pub(super) pause: f64,
    /// The most disk space that a member has used, in MiB.
    pub(super) disk: f64,
    /// Number of failed passes.
    pub(super) failures: usize,
}

/// Measures members under load, for at least this time, and ends them. With the program's action `load` the clients use gRPC, with
/// `load-inside` they run inside Skep's members.
pub(super) fn measure(
    program: &Path,
    action: &str,
    name: &str,
    members: Members,
    least: Duration,
) -> Result<Load> {
    let step = Step::begin(format!("measuring {name}"));
    let mut disk = 0_u64;
    let measured = repeat(name, least, |number| {
        step.note(&format!("pass {number}"));
        let mut bench = command(program);
        bench.arg(action).arg(members.addresses.join(","));
        bench.args(members.processes.iter().map(|process| process.pid.to_string()));
        let mut pass = Vec::new();
        results::read(&mut bench, &mut pass, || disk = disk.max(members.disk_use()))?;
        let (ends, pass): (Vec<_>, Vec<_>) =
            pass.into_iter().partition(|figure| figure.name.starts_with(PAUSE_END));
        if let Some(pause) = long_pause(&pass, &ends) {
            eprintln!("... measuring {name}, pass {number}: {pause}");
        }
        Ok(pass)
    });
    let (passes, failures) = measured.with_context(|| members.messages())?;
    step.done("");
    let mut figures = medians(&passes[1..]);
    let disk = mib(disk);
    figures.push(Figure::new("most disk use of a member", disk, "MiB", Goal::None));
    let pauses = passes.iter().flatten().filter(|figure| figure.name.starts_with(PAUSE));
    let pause = pauses.map(|figure| figure.value).fold(0.0, f64::max);
    Ok(Load { figures, pause, disk, failures })
}

/// The longest time without a finished put in a pass, if it exceeds [`MAX_PAUSE`], with the time of day at which it ended.
fn long_pause(pass: &[Figure], ends: &[Figure]) -> Option<String> {
    let pauses = pass.iter().filter(|figure| figure.name.starts_with(PAUSE)).zip(ends);
    let (pause, end) = pauses.max_by(|(one, _), (other, _)| one.value.total_cmp(&other.value))?;
    let seconds = end.value as u64;
    let (hours, minutes, seconds) = (seconds / 3600 % 24, seconds / 60 % 60, seconds % 60);
    (pause.value > MAX_PAUSE).then(|| {
        format!("{}: {:.0} ms, until {hours:02}:{minutes:02}:{seconds:02} UTC", pause.name, pause.value)
    })
}

/// Repeats `pass`, which gets its number, until there are enough passes, and for at least this time. Returns the results of each, and the
/// number of failed passes.
fn repeat(
    name: &str,
    least: Duration,
    mut pass: impl FnMut(usize) -> Result<Vec<Figure>>,
) -> Result<(Vec<Vec<Figure>>, usize)> {
    let begun = Instant::now();
    let (mut passes, mut failures, mut in_a_row) = (Vec::new(), 0, 0);
    while passes.len() < PASSES || begun.elapsed() < least {
        match pass(passes.len() + 1) {
            Ok(figures) => {
                passes.push(figures);
                in_a_row = 0;
            }
            Err(error) if in_a_row < FAILURES => {
                failures += 1;
                in_a_row += 1;
                eprintln!("... measuring {name} again: {error:#}");
            }
            Err(error) => return Err(error),
        }
    }
    Ok((passes, failures))
}

/// The median of each result.
fn medians(passes: &[Vec<Figure>]) -> Vec<Figure> {
    let Some(first) = passes.first() else { return Vec::new() };
    let median_of = |figure: &Figure| {
        let same = passes.iter().flatten().filter(|other| other.name == figure.name);
        Figure { value: median(same.map(|other| other.value).collect()), ..figure.clone() }
    };
    first.iter().map(median_of).collect()
}

#[cfg(test)]
mod tests {
    use anyhow::bail;

    use super::*;

    fn figure(name: &str, value: f64) -> Figure {
        Figure::new(name, value, "ms", Goal::None)
    }

    #[test]
    fn only_failures_in_a_row_end_the_load() {
        let mut calls = 0;
        let every_second = repeat("a store", Duration::ZERO, |number| {
            calls += 1;
            if calls % 2 == 1 {
                bail!("no leader");
            }
            Ok(vec![figure("a", number as f64)])
        });
        let (passes, failures) = every_second.unwrap();
        assert_eq!((passes.len(), failures), (PASSES, PASSES));
        assert_eq!(passes[PASSES - 1], [figure("a", PASSES as f64)]);
        let error = repeat("a store", Duration::ZERO, |_| bail!("the disk is full")).unwrap_err();
        assert_eq!(error.to_string(), "the disk is full");
    }

    #[test]
    fn longest_pause_of_a_pass_is_described_if_it_is_long() {
        let pass = |pauses: [f64; 3]| {
            let rounds = ["1 clients", "64 clients", "compaction after 64 clients"];
            let pauses =
                rounds.iter().zip(pauses).map(|(round, value)| figure(&format!("{PAUSE}, {round}"), value));
            [figure("puts, 1 clients", 5000.0)].into_iter().chain(pauses).collect::<Vec<_>>()
        };
        // 2026-12-21, 21:40:05 to 21:40:07.
        let ends = [1_797_889_205.0, 1_797_889_206.9, 1_797_889_207.0].map(|end| figure(PAUSE_END, end));
        assert_eq!(long_pause(&pass([10.0, MAX_PAUSE, 20.0]), &ends), None);
        assert_eq!(
            long_pause(&pass([250.0, 638.7, 300.0]), &ends).as_deref(),
            Some("longest time without a finished put, 64 clients: 639 ms, until 21:40:06 UTC")
        );
    }

    #[test]
    fn medians_are_those_of_the_same_result() {
        let passes = [1.0, 9.0, 2.0].map(|value| vec![figure("a", value), figure("b", value * 10.0)]);
        assert_eq!(medians(&passes), [figure("a", 2.0), figure("b", 20.0)]);
    }
}
