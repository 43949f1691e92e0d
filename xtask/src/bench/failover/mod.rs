//! How long an address of a load balancer is out of reach when something happens to its holder, beside keepalived on the same network.
//!
//! The end-to-end tests run the same rounds, without the goals. The module `lost` measures the loss of a node with backends.

pub mod api;
mod keepalived;
mod lost;
pub mod neighbours;
pub mod nodes;
pub mod round;
pub mod watch;

use std::sync::LazyLock;

use anyhow::Result;
use clap::ValueEnum;
use clap::builder::PossibleValue;

use super::{BenchContext, Figure, Goal, median};
use crate::cluster::{down, new, up};
use crate::layout::Layout;
use crate::prereq;
use crate::proc::in_parallel;
use crate::ui::Step;
use keepalived::{Keepalived, Tuning};
use lost::Fault;
use nodes::Nodes;
use round::{Event, Group, Round};
use watch::Watcher;

/// Default number of rounds of each event.
const ROUNDS: usize = 50;
/// Number of groups that share the rounds of keepalived with its default timers, which last several times as long as the others.
const SLOW_GROUPS: u8 = 4;

/// What `--only` selects.
#[derive(Clone, Copy, PartialEq)]
enum Part {
    /// An event at an address of a pool.
    Pool(Event),
    /// The losses of servers at the API address.
    Api,
    /// The loss of a node with a backend.
    Lost(Fault),
    /// Disturbances that are no such loss.
    Calm,
    /// A link that goes down and up.
    Flapping,
}

impl Part {
    fn is_about_addresses(self) -> bool {
        matches!(self, Part::Pool(_) | Part::Api)
    }
}

impl ValueEnum for Part {
    fn value_variants<'a>() -> &'a [Self] {
        static ALL: LazyLock<Vec<Part>> = LazyLock::new(|| {
            let events = Event::all().iter().copied().map(Part::Pool);
            let faults = Fault::value_variants().iter().copied().map(Part::Lost);
            events.chain([Part::Api]).chain(faults).chain([Part::Calm, Part::Flapping]).collect()
        });
        &ALL
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        match self {
            Part::Pool(event) => event.to_possible_value(),
            Part::Api => Some(PossibleValue::new("api")),
            Part::Lost(fault) => fault.to_possible_value(),
            Part::Calm => Some(PossibleValue::new("calm")),
            Part::Flapping => Some(PossibleValue::new("flapping")),
        }
    }
}

pub(super) fn run(context: &BenchContext<'_>, figures: &mut Vec<Figure>) -> Result<()> {
    let (layout, selection) = (context.layout, context.selection);
    let parts = selection.parts(|part: &Part| part.is_about_addresses() == context.against.is_none())?;
    let rounds = selection.rounds.unwrap_or(ROUNDS);
    prereq::kernel_ready()?;
    prereq::ensure(&[prereq::RUN])?;
    selection.build(layout)?;
    let events: Vec<Event> =
        Event::all().iter().copied().filter(|event| parts.contains(&Part::Pool(*event))).collect();
    if !events.is_empty() {
        measure(layout, &events, rounds, figures)?;
    }
    if parts.contains(&Part::Api) {
        api::measure(layout, rounds, figures)?;
    }
    if !parts.iter().all(|part| part.is_about_addresses()) {
        lost::measure(context, &parts, figures)?;
    }
    Ok(())
}

fn measure(layout: &Layout, events: &[Event], rounds: usize, figures: &mut Vec<Figure>) -> Result<()> {
    let dir = layout.target.join("bench-failover");
    new::ensure_empty(&dir)?;
    let config = new::cluster(&dir, "failover", Some((3, 1)), None, Ok)?;
    let _removal = down::at_end(&config)?;
    let api = up::up(&config, layout)?;
    let step = Step::begin("starting pods, Services and keepalived");
    let watcher = Watcher::new(&config)?;
    let nodes = Nodes::deploy(&config, layout, &api)?;
    let fast = Keepalived::start(&config, layout, 0, Tuning::Fast)?;
    let slow = (1..=SLOW_GROUPS).map(|number| Keepalived::start(&config, layout, number, Tuning::Defaults));
    let slow = slow.collect::<Result<Vec<_>>>()?;
    step.done("");
    for &event in events {
        let mut groups: Vec<Vec<&dyn Group>> = vec![vec![&nodes]];
        if Keepalived::knows(event) {
            groups.extend([slow.iter().map(|group| group as _).collect(), vec![&fast as _]]);
        }
        let step = Step::begin(format!("{}: {rounds} rounds", name(&event)));
        let of_groups = |groups: &Vec<&dyn Group>| share(groups, &watcher, event, rounds);
        let results = nodes.amid(event, || in_parallel(&groups, of_groups))?;
        step.done("");
        figures.extend(summary(event, &results));
    }
    Ok(())
}

/// Runs the rounds of an event, divided among groups of the same kind.
fn share(groups: &[&dyn Group], watcher: &Watcher, event: Event, rounds: usize) -> Result<Vec<Round>> {
    let numbered: Vec<_> = groups.iter().enumerate().collect();
    let shares = in_parallel(&numbered, |&(first, &group)| {
        let numbers = (first..rounds).step_by(groups.len());
        numbers.map(|number| round::run(group, watcher, event, number)).collect::<Result<Vec<_>>>()
    })?;
    Ok(shares.into_iter().flatten().collect())
}

/// The name of an event or a fault in `--only`.
fn name(part: &impl ValueEnum) -> String {
    part.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

/// The figures of an event. `results` has the rounds of Skep, then those of keepalived with its defaults and tuned.
fn summary(event: Event, results: &[Vec<Round>]) -> Vec<Figure> {
    let mut figures = Vec::new();
    let mut add = |what: &str, unit: &str, goal: Goal, value: &dyn Fn(&[Round]) -> f64| {
        let who = [("", goal), (", keepalived", Goal::None), (", keepalived at 100 ms", Goal::None)];
        for (rounds, (who, goal)) in results.iter().zip(who) {
            figures.push(Figure::new(&format!("{}: {what}{who}", name(&event)), value(rounds), unit, goal));
        }
    };
    let each = |rounds: &[Round], value: fn(&Round) -> f64| rounds.iter().map(value).collect::<Vec<_>>();
    let gaps = |rounds: &[Round]| each(rounds, |round| round.log.longest_gap().as_secs_f64());
    let most = |values: Vec<f64>| values.into_iter().fold(f64::NAN, f64::max);
    let limit = match event {
        Event::Power | Event::Link | Event::Partition | Event::NoServers => Goal::AtMost(1.0),
        Event::Cordon | Event::Endpoint | Event::Agent | Event::Servers | Event::Gap => Goal::AtMost(0.1),
        // No address moves. The gap is the time for which the client and the web server wait for a CPU.
        Event::Load => Goal::None,
    };
    add("longest gap", "s", limit, &|rounds| most(gaps(rounds)));
    if event.moves() {
        add("median gap", "s", Goal::None, &|rounds| median(gaps(rounds)));
    } else {
        let moves = |rounds: &[Round]| rounds.iter().map(|round| round.moves(event) as f64).sum();
        add("moves", "", Goal::Zero, &moves);
    }
    if matches!(event, Event::Agent | Event::Servers) {
        let lost = |rounds: &[Round]| each(rounds, |round| round.log.unanswered as f64).iter().sum();
        add("unanswered", "", Goal::Zero, &lost);
    }
    if matches!(event, Event::Partition | Event::NoServers | Event::Gap) {
        let healing = |rounds: &[Round]| most(each(rounds, |round| round.healing.as_secs_f64()));
        add("one holder after", "s", Goal::AtMost(1.0), &healing);
    }
    figures
}
