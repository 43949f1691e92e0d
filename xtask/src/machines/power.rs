//! A machine gets another address. Then it loses its power under writes, and starts with a wrong clock.

use std::path::Path;

use anyhow::Result;

use super::image::Image;
use super::machine::Machine;
use super::{Check, check, run};
use crate::layout::Layout;
use crate::ui::Step;

const SETUP: &[Check] = &[
    check("install", "installing the package", 120),
    check("images", "adding an image archive and the mirror of a registry", 30),
    check("init", "skep init", 240),
    check("pods", "pods with probes", 240),
    check("new_address", "the programs follow a new address", 240),
    CONNECTIVITY,
    check("clock_units", "adding units that set the clock at each start", 60),
];
const WRITES: Check = check("writes", "writing objects", 120);
const RETURNED: Check = check("data_and_pods", "the objects are there, and pods run again", 360);
const CONNECTIVITY: Check = check("connectivity", "pods are reached as before", 120);

/// The clock at each start, until it is corrected: see `step_writes`. Each clock occurs once before any is repeated.
const CLOCKS: [&str; 10] =
    ["ahead", "1970", "behind", "right", "right", "behind", "1970", "ahead", "behind", "right"];
/// With this variable, no clock is repeated.
const ONCE: &str = "SKEP_EACH_CLOCK_ONCE";

fn clocks(is_once: bool) -> &'static [&'static str] {
    if is_once { &CLOCKS[..4] } else { &CLOCKS }
}

pub(super) fn test(layout: &Layout, image: &Image, files: &Path) -> Result<()> {
    let mut machine = Machine::start(layout, image, "power", None, files)?;
    for check in SETUP {
        run(&mut machine, check, &[])?;
    }
    let clocks = clocks(std::env::var_os(ONCE).is_some());
    for (round, &clock) in (1..).zip(clocks) {
        let round = format!("{round}");
        let acknowledged = run(&mut machine, &WRITES, &[&round, clock])?;
        machine.power_off()?;
        let step = Step::begin(format!("power: start {round} of {}, clock: {clock}", clocks.len()));
        machine.power_on()?;
        step.done("");
        run(&mut machine, &RETURNED, &[&round, &acknowledged])?;
        run(&mut machine, &CONNECTIVITY, &[])?;
    }
    machine.discard()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_short_run_has_each_clock_once() {
        for clock in clocks(false) {
            assert_eq!(clocks(true).iter().filter(|other| *other == clock).count(), 1, "{clock}");
        }
    }
}
