//! Disturbances that must exclude no node, and a flapping link, which may do so only a few times. Each part also has a real loss, since
//! agents that never exclude a node would pass otherwise.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::json;
use skep_images::load::Outcome;

use super::super::nodes::{await_object, end_process, saturate};
use super::exclusions::{self, Change};
use super::faults::{self, Fault};
use super::site::{NODES, Site};
use super::traffic::{self, Client, Log, now};
use crate::bench::{Figure, Goal};
use crate::cluster::program::{self, AGENT, START_TIMEOUT, process_name};
use crate::proc::until;
use crate::ui::Step;

const DURATION: Duration = Duration::from_secs(20 * 60);
/// Requests per second from each node.
const RATE: u64 = 30;
const LOSS_PERCENT: u8 = 5;
/// Time between the end of a killed agent and the start of the next one.
const ABSENCE: Duration = Duration::from_secs(5);
/// Time for which all agents run between two restarts.
const PRESENCE: Duration = Duration::from_secs(15);
/// How often the link goes down for a second, and up for another.
const FLAPS: f64 = 30.0;
/// The most changes for one probe while the link flaps: two exclusions, each with its end.
const FEW_CHANGES: f64 = 4.0;
/// Time limit for the exclusion of a node that is really lost. After 40 s, its endpoint may be removed instead.
const DETECTION: Duration = Duration::from_secs(30);
const POLICIES: &str = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";

/// The changes of all agents after a moment.
struct Changes<'a> {
    site: &'a Site<'a>,
    /// The number of earlier changes on each node.
    earlier: Vec<usize>,
}

impl<'a> Changes<'a> {
    fn from_now(site: &'a Site<'a>) -> Result<Self> {
        let all = Changes { site, earlier: vec![0; NODES] }.read()?;
        Ok(Changes { site, earlier: all.iter().map(Vec::len).collect() })
    }

    /// Those of each node.
    fn read(&self) -> Result<Vec<Vec<Change>>> {
        let config = &self.site.config;
        let nodes = config.nodes.iter().zip(&self.earlier);
        nodes
            .map(|(node, earlier)| Ok(exclusions::read(config, node)?.into_iter().skip(*earlier).collect()))
            .collect()
    }
}

/// Does `work` while each node has a client.
fn with_traffic<T>(site: &Site<'_>, work: impl FnOnce(&[Log]) -> Result<T>) -> Result<(T, Vec<Outcome>)> {
    let clients: Vec<Client> = site.pods.iter().map(|pod| site.client(pod, RATE)).collect();
    let (outcome, batches) = traffic::during(&Vec::from_iter(&clients), work)?;
    Ok((outcome, batches.into_iter().flatten().collect()))
}

/// Saturates the CPUs, drops packets, restarts agents and isolates backends, all at the same time.
pub(super) fn disturb(site: &Site<'_>, factor: f64, figures: &mut Vec<Figure>) -> Result<()> {
    let (config, duration) = (&site.config, DURATION.mul_f64(factor));
    let step = Step::begin(format!("calm: disturbances for {:.0} s", duration.as_secs_f64()));
    let mut add = |name: &str, value: f64, unit: &str, goal| {
        figures.push(Figure::new(&format!("calm: {name}"), value, unit, goal));
    };
    let (ended, batches) = with_traffic(site, |_| {
        let (changes, _loops) = (Changes::from_now(site)?, saturate(config)?);
        faults::lose(config, LOSS_PERCENT)?;
        let (begun, mut restarts) = (Instant::now(), 0);
        while begun.elapsed() < duration {
            isolate_and_restart(site, restarts)?;
            restarts += 1;
            step.note(&format!("{restarts} restarts"));
        }
        let ended = now();
        let exclusions = changes.read()?.iter().flatten().filter(|change| change.excludes).count();
        add("exclusions", exclusions as f64, "", Goal::Zero);
        add("duration", begun.elapsed().as_secs_f64(), "s", Goal::None);
        add("restarts of agents", restarts as f64, "", Goal::None);
        add(
            "lost packets between pods",
            faults::end_loss(config)?,
            "%",
            Goal::AtLeast(f64::from(LOSS_PERCENT - 1)),
        );
        add("a real loss is noticed after", lose_really(site)?, "s", Goal::None);
        Ok(ended)
    })?;
    let (mut sent, mut failed) = (0.0, 0.0);
    for batch in batches.iter().filter(|batch| traffic::end(batch) < ended) {
        (sent, failed) = (sent + batch.sent as f64, failed + batch.failed as f64);
    }
    add("requests", sent, "", Goal::None);
    // The policies deny up to a third, whereas the lost packets let about a tenth fail.
    add("denied or lost requests", failed / sent * 100.0, "%", Goal::AtLeast(20.0));
    step.done("");
    Ok(())
}

/// Denies all traffic of one backend, and restarts one agent meanwhile. Eighteen turns have all pairs of nodes with both signals.
fn isolate_and_restart(site: &Site<'_>, turn: usize) -> Result<()> {
    let Site { config, api, layout, .. } = site;
    let (backend, node) = (&config.nodes[turn % NODES].name, &config.nodes[(turn + turn / NODES) % NODES]);
    let spec =
        json!({"podSelector": {"matchLabels": {"pod": backend}}, "policyTypes": ["Ingress", "Egress"]});
    api.create(POLICIES, &json!({"metadata": {"name": "deny-all"}, "spec": spec}))?.success()?;
    let (signal, absence) =
        if turn.is_multiple_of(2) { (Signal::SIGKILL, ABSENCE) } else { (Signal::SIGTERM, Duration::ZERO) };
    end_process(config, &process_name(AGENT.name, node), signal)?;
    thread::sleep(absence);
    program::start(&AGENT, config, node, layout)?;
    await_object(api, &format!("/api/v1/nodes/{}/proxy/skep/status", node.name), |_| true)?;
    thread::sleep(PRESENCE);
    api.delete(&format!("{POLICIES}/deny-all"))?.success().map(drop)
}

/// Takes a node's link until both others have excluded it. Returns the seconds until then.
fn lose_really(site: &Site<'_>) -> Result<f64> {
    let (config, victim) = (&site.config, site.victim());
    let has_excluded =
        |node| exclusions::read(config, node).is_ok_and(|all| exclusions::is_excluded(&all, &victim.name));
    Fault::Link.set(config, victim, true)?;
    let begun = Instant::now();
    let in_time = until(DETECTION, || config.nodes.iter().filter(|node| *node != victim).all(has_excluded));
    let seconds = begun.elapsed().as_secs_f64();
    Fault::Link.set(config, victim, false)?;
    ensure!(
        in_time,
        "{} was really lost, but not all other agents logged its exclusion within {} s, so this part proves nothing",
        victim.name,
        DETECTION.as_secs()
    );
    Ok(seconds)
}

/// Lets a link flap twice: first while its node is in use, and then after that was excluded.
pub(super) fn flap(site: &Site<'_>, factor: f64, figures: &mut Vec<Figure>) -> Result<()> {
    let (config, victim, flaps) = (&site.config, site.victim(), (FLAPS * factor).ceil() as usize);
    let step = Step::begin(format!("flapping: twice {} s", 2 * flaps));
    let mut add = |name: &str, value: f64, unit: &str, goal| {
        figures.push(Figure::new(&format!("flapping: {name}"), value, unit, goal));
    };
    for (name, begins_with_loss) in [("", false), (", once lost", true)] {
        with_traffic(site, |logs| {
            let changes = Changes::from_now(site)?;
            if begins_with_loss {
                lose_really(site)?;
            }
            for is_down in [false, true].repeat(flaps) {
                Fault::Link.set(config, victim, is_down)?;
                thread::sleep(Duration::from_secs(1));
            }
            Fault::Link.set(config, victim, false)?;
            let (returned, mut back) = (now(), None);
            let _ = until(START_TIMEOUT, || {
                back = logs
                    .iter()
                    .try_fold(0.0, |last, log| Some(log.answered_after(&victim.name, returned)?.max(last)));
                back.is_some()
            });
            let most = changes.read()?.iter().map(|all| exclusions::most_of_a_probe(all)).max().unwrap_or(0);
            add(&format!("most changes for a node{name}"), most as f64, "", Goal::AtMost(FEW_CHANGES));
            let back = back.context("the backend was not used again after its link had stopped flapping")?;
            add(&format!("backend used again after{name}"), back, "s", Goal::AtMost(10.0));
            Ok(())
        })?;
    }
    step.done("");
    Ok(())
}
