//! One round: an event strikes the holder of an address, and ends again.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::ValueEnum;

use super::neighbours::{Mac, mac_of};
use super::watch::{Log, Pace, Watcher};
use crate::cluster::{Config, lan};

/// Time limit for each step of an attempt. The kernel would repeat a lost SYN after a second, and so hide the loss.
const ATTEMPT: Duration = Duration::from_millis(500);
/// Time limit for each step of an attempt while all CPUs are busy, when the web server can get as little as 1 % of a CPU. This is
/// no time for a failover: under load, the address must not move at all.
const ATTEMPT_UNDER_LOAD: Duration = Duration::from_secs(10);
/// Duration of an event that should move nothing. A silent holder is replaced sooner.
const UNEVENTFUL: Duration = Duration::from_millis(800);

/// What happens to the holder of an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Event {
    /// It falls silent, and returns without the state of its kernel.
    Power,
    /// It loses its carrier.
    Link,
    /// It keeps running and its carrier, but reaches nobody.
    Partition,
    /// It is cordoned, as at the beginning of a drain.
    Cordon,
    /// It loses its endpoint of a Service with `externalTrafficPolicy: Local`.
    Endpoint,
    /// Its agent is killed, and starts again.
    Agent,
    /// Busy processes compete for all CPUs.
    Load,
    /// All servers are killed, and start again.
    Servers,
    /// As `Partition`, while no server runs.
    NoServers,
    /// Another node reaches nobody for a while, and takes the holder for lost.
    Gap,
}

impl Event {
    /// All events.
    #[must_use]
    pub fn all() -> &'static [Self] {
        Self::value_variants()
    }

    /// Whether the clients must be served by another machine.
    #[must_use]
    pub fn moves(self) -> bool {
        !matches!(self, Self::Agent | Self::Load | Self::Servers | Self::Gap)
    }
}

/// A node or another host on the first network of a cluster.
pub struct Machine {
    /// Its name.
    pub name: String,
    /// Mount point of its network namespace.
    pub netns: PathBuf,
    /// Address of its interface.
    pub mac: Mac,
}

impl Machine {
    /// The machine with this name and network namespace.
    ///
    /// # Errors
    /// When it has no interface.
    pub fn new(name: &str, netns: PathBuf) -> Result<Self> {
        Ok(Machine { name: name.to_owned(), mac: mac_of(&netns)?, netns })
    }

    /// Does to its connection what an event does, or reverts that.
    fn connect(&self, config: &Config, event: Event, is_connected: bool) -> Result<()> {
        match event {
            Event::Link => lan::set_carrier(config, &self.name, is_connected),
            Event::Power | Event::Partition | Event::NoServers | Event::Gap => {
                lan::set_forwarding(config, &self.name, is_connected)
            }
            _ => Ok(()),
        }
    }
}

/// Machines that pass addresses among each other. `holder` is an index of [`Group::machines`].
pub trait Group: Sync {
    /// The cluster on whose network they are.
    fn config(&self) -> &Config;

    /// The machines.
    fn machines(&self) -> &[Machine];

    /// The address of the round with this number, and the port of a web server there.
    fn target(&self, event: Event, number: usize) -> SocketAddr;

    /// How often the machines look after each other.
    fn period(&self) -> Duration;

    /// Does what an event does to processes and objects.
    ///
    /// # Errors
    /// When a step fails.
    fn strike(&self, event: Event, holder: usize) -> Result<()>;

    /// Reverts [`Group::strike`], and waits until the machine could take an address again.
    ///
    /// # Errors
    /// When a step fails.
    fn restore(&self, event: Event, holder: usize) -> Result<()>;
}

/// The outcome of a round, from before the event until after its end.
#[derive(Debug)]
pub struct Round {
    /// What was seen.
    pub log: Log,
    /// Whether the last holder is another than the first.
    has_moved: bool,
    /// Time from the end of the event until one machine answered for the address.
    pub healing: Duration,
}

impl Round {
    /// How often the address has moved. After a gap, the other node answers beside the holder until it hears of that one.
    #[must_use]
    pub fn moves(&self, event: Event) -> usize {
        if event == Event::Gap { self.has_moved.into() } else { self.log.moves() }
    }
}

/// Runs the round with this number.
///
/// # Errors
/// When the address does not work with one holder before, during or after the event.
pub fn run(group: &dyn Group, watcher: &Watcher, event: Event, number: usize) -> Result<Round> {
    let (config, target) = (group.config(), group.target(event, number));
    let (pace, limit) = match event {
        // A steady client would fill the accept queue of a slow server with connections that have already timed out.
        Event::Load => (Pace::OneAtATime, ATTEMPT_UNDER_LOAD),
        _ => (Pace::Steady, ATTEMPT),
    };
    let attempt = || skep_images::load::get(target, "/", limit).is_ok_and(|response| response.status == 200);
    let watched = watcher.watch(target.ip(), pace, attempt, |watch| {
        // Multiples of the golden ratio spread the events evenly over the period.
        thread::sleep(group.period().mul_f64((number as f64 * 0.618).fract()));
        let mac = watch.await_holder(None)?;
        let mut machines = group.machines().iter().enumerate();
        let (holder, machine) =
            machines.find(|(_, one)| one.mac == mac).context("a stranger has the address")?;
        let others = group.machines().len() - 1;
        let other = &group.machines()[(holder + 1 + number % others) % (others + 1)];
        let machine = if event == Event::Gap { other } else { machine };
        machine.connect(config, event, false)?;
        group.strike(event, holder)?;
        if !event.moves() {
            thread::sleep(UNEVENTFUL);
        }
        watch
            .await_holder(event.moves().then_some(mac))
            .with_context(|| format!("after it struck {}", machine.name))?;
        let ended = Instant::now();
        machine.connect(config, event, true)?;
        group.restore(event, holder)?;
        if event == Event::Gap {
            // The other node may contest the address with its next message.
            thread::sleep(UNEVENTFUL);
        }
        let last = watch.await_holder(None).with_context(|| format!("after it ended on {}", machine.name))?;
        Ok((ended, last != mac))
    });
    let ((ended, has_moved), log) =
        watched.with_context(|| format!("event {event:?}, round {}", number + 1))?;
    Ok(Round { has_moved, healing: log.one_holder_after(ended), log })
}
