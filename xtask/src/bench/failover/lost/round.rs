//! One round: all clusters lose a node at the same time, until they have removed its endpoint, and then get it back.

use std::fs;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use skep_images::load::Outcome;

use super::faults::Fault;
use super::site::Site;
use super::traffic::{self, Client, now};
use crate::at_end::AtEnd;
use crate::bench::scratch::kill_at_end;
use crate::bench::{Figure, Goal};
use crate::cluster::program::{START_TIMEOUT, await_process};
use crate::proc::{self, Process, until};

/// Requests per second of each client.
const RATE: u64 = 100;
/// Time limit for the removal of the endpoint, which takes up to 55 s. A trial shortens the fault by its factor on this limit.
const LONGEST: Duration = Duration::from_secs(90);
/// Time after the removal of the endpoint in which all nodes have to act on it.
const AFTERMATH: Duration = Duration::from_secs(5);
/// Time between two questions to an API server.
const POLL: Duration = Duration::from_millis(200);

/// Connects to the address `$1` and the port `$2` until the backend `$3` answers. It then sends nothing, and exits when the connection ends.
const IDLE: &str = r#"for _ in {1..100}; do
exec 3<>"/dev/tcp/$1/$2" && printf 'GET / HTTP/1.1\r\nHost: web\r\n\r\n' >&3 || exit
while read -r line <&3 && [ "$line" != $'\r' ]; do :; done
read -r line <&3 && [ "$line" = "$3" ] && echo connected && { read -r <&3; exit; }
done"#;

/// The results of a round.
pub(super) struct Round {
    /// A higher value is worse in all of them.
    pub(super) figures: Vec<Figure>,
    /// The errors of each client, with their numbers.
    pub(super) errors: String,
}

/// A client, and how its results are judged.
struct Observer {
    client: Client,
    /// Index of its cluster.
    site: usize,
    /// The end of the names of its figures.
    suffix: &'static str,
    /// The goals for failed requests, and for the seconds until the backend is used again.
    goals: [Goal; 2],
}

/// An open connection without traffic, from a pod through the ClusterIP to the backend that is lost.
struct Idle {
    process: Process,
    /// The Unix time at which it was found to have ended.
    ended: Option<f64>,
    _end: AtEnd,
}

impl Idle {
    fn open(site: &Site<'_>) -> Result<Self> {
        let (mut bash, log) = (site.pods[0].enter(), site.config.log("idle"));
        bash.args(["bash", "-c", IDLE, "bash"]);
        bash.args([&site.service.ip().to_string(), &site.service.port().to_string(), &site.victim().name]);
        fs::write(&log, "")?;
        let process = proc::daemon(&bash, &log)?;
        let end = kill_at_end(process)?;
        await_process("idle", &site.config, process, || proc::tail(&log, 1) == "connected")?;
        Ok(Idle { process, ended: None, _end: end })
    }
}

/// The end of the names of a cluster's figures, and a goal, which only Skep has.
fn judged(site: &Site<'_>, goal: Goal) -> (&'static str, Goal) {
    if site.is_skep { ("", goal) } else { (", kube-proxy", Goal::None) }
}

fn observers((index, site): (usize, &&Site<'_>)) -> impl Iterator<Item = Observer> + use<> {
    let ((suffix, failed), (_, back)) = (judged(site, Goal::AtMost(50.0)), judged(site, Goal::AtMost(10.0)));
    let direct =
        Observer { client: site.client(&site.pods[0], RATE), site: index, suffix, goals: [failed, back] };
    let gateway = |client| Observer { client, site: index, suffix: ", gateway", goals: [Goal::Zero, back] };
    [direct].into_iter().chain(site.gateway_client(RATE).map(gateway))
}

/// Runs a round. With a `factor` below 1, the node may return before its endpoint is removed.
pub(super) fn run(sites: &[&Site<'_>], fault: Fault, factor: f64) -> Result<Round> {
    let observers: Vec<Observer> = sites.iter().enumerate().flat_map(observers).collect();
    let clients: Vec<&Client> = observers.iter().map(|observer| &observer.client).collect();
    let backend = &sites.first().context("there is no cluster")?.victim().name;
    let set = |is_active| {
        proc::in_parallel(sites, |site| fault.set(&site.config, site.victim(), is_active)).map(|_| now())
    };
    let mut of_clusters = Vec::new();
    let ((lost, returned, absent), batches) = traffic::during(&clients, |logs| {
        let idle = sites.iter().map(|site| Idle::open(site)).collect::<Result<_>>()?;
        // The fault begins while all clients are sending.
        thread::sleep(Duration::from_millis(1500));
        let lost = set(true)?;
        let observed = await_removal(sites, idle, lost, factor);
        let returned = set(false)?;
        of_clusters = observed?;
        // Earlier answers of the backend are due to old entries of conntrack.
        let absent = proc::in_parallel(sites, |site| await_endpoint(site, returned))?;
        let _ = until(START_TIMEOUT, || {
            observers
                .iter()
                .zip(logs)
                .all(|(one, log)| log.answered_after(backend, absent[one.site]).is_some())
        });
        Ok((lost, returned, absent))
    })?;
    for (site, absent) in sites.iter().zip(&absent) {
        let name = format!("endpoint ready again after{}", judged(site, Goal::None).0);
        of_clusters.push(Figure::new(&name, absent - returned, "s", Goal::None));
        site.await_recovery()?;
    }
    let (mut figures, mut errors) = (Vec::new(), Vec::new());
    for (Observer { site, suffix, goals, .. }, batches) in observers.iter().zip(batches) {
        let back = traffic::answered_after(&batches, backend, absent[*site]).with_context(|| {
            let (limit, last) = (START_TIMEOUT.as_secs(), batches.last());
            format!(
                "the backend was not used within {limit} s of its return{suffix}; the last batch: {last:?}"
            )
        })?;
        let failures = batches.iter().filter(|batch| batch.failed > 0);
        let last = failures.map(|batch| traffic::end(batch) - lost).fold(0.0, f64::max);
        let mut total = Outcome::default();
        batches.into_iter().for_each(|batch| total.merge(batch));
        let figure =
            |name: &str, value, unit, goal| Figure::new(&format!("{name}{suffix}"), value, unit, goal);
        figures.extend([
            figure("failed requests", total.failed as f64, "", goals[0]),
            figure("last failure after", last, "s", Goal::None),
            figure("slowest request", total.slowest_ms as f64 / 1000.0, "s", Goal::None),
            figure("backend used again after", absent[*site] - returned + back, "s", goals[1]),
        ]);
        errors.push(format!("{} of {} failed{suffix} {:?}", total.failed, total.sent, total.errors));
    }
    figures.extend(of_clusters);
    Ok(Round { figures, errors: errors.join("; ") })
}

/// Waits until all clusters have removed the endpoint and acted on that. Returns when each did, and what became of its idle connection.
fn await_removal(sites: &[&Site<'_>], mut idle: Vec<Idle>, lost: f64, factor: f64) -> Result<Vec<Figure>> {
    let limit = LONGEST.mul_f64(factor).as_secs_f64();
    let mut removed: Vec<Option<f64>> = vec![None; sites.len()];
    let end = |removed: &[Option<f64>]| {
        let last = removed.iter().try_fold(lost, |last, at| Some(last.max((*at)?)));
        last.map_or(lost + limit, |last| last + AFTERMATH.as_secs_f64())
    };
    while now() < end(&removed) {
        thread::sleep(POLL);
        for ((site, removed), idle) in sites.iter().zip(&mut removed).zip(&mut idle) {
            if removed.is_none() && site.has_noticed()? {
                *removed = Some(now());
            }
            idle.ended = idle.ended.or_else(|| (!idle.process.alive()).then(now));
        }
    }
    ensure!(
        factor < 1.0 || !removed.contains(&None),
        "a cluster still had the lost endpoint after {limit} s"
    );
    let mut figures = Vec::new();
    for ((site, removed), idle) in sites.iter().zip(removed).zip(idle) {
        let (suffix, none) = judged(site, Goal::Zero);
        let time = |name: &str, at: f64| Figure::new(&format!("{name}{suffix}"), at - lost, "s", Goal::None);
        let hanging = f64::from(u8::from(idle.ended.is_none()));
        figures.extend(removed.map(|at| time("endpoint removed after", at)));
        figures.extend(idle.ended.map(|at| time("idle connection ended after", at)));
        figures.extend(
            removed.map(|_| Figure::new(&format!("idle connections left{suffix}"), hanging, "", none)),
        );
    }
    Ok(figures)
}

/// Waits until the endpoint is ready. Returns the last time at which it was not, or else `returned`.
fn await_endpoint(site: &Site<'_>, returned: f64) -> Result<f64> {
    let (mut absent, limit) = (returned, START_TIMEOUT.as_secs_f64());
    while site.has_noticed()? {
        absent = now();
        ensure!(
            absent < returned + limit,
            "{}: no endpoint within {limit} s of the node's return",
            site.config.name
        );
        thread::sleep(POLL);
    }
    Ok(absent)
}

/// The highest value of each figure in several rounds.
pub(super) fn worst(rounds: Vec<Vec<Figure>>) -> Vec<Figure> {
    let mut worst: Vec<Figure> = Vec::new();
    for figure in rounds.into_iter().flatten() {
        match worst.iter_mut().find(|one| one.name == figure.name) {
            Some(one) if one.value < figure.value => *one = figure,
            Some(_) => {}
            None => worst.push(figure),
        }
    }
    worst
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_bad_round_misses_the_goal() {
        let failed = |count| Figure::new("failed", count, "", Goal::AtMost(50.0));
        let rare = Figure::new("rare", 1.0, "s", Goal::None);
        let rounds = vec![vec![failed(30.0)], vec![failed(51.0), rare.clone()], vec![failed(40.0)]];
        assert_eq!(worst(rounds), [failed(51.0), rare]);
    }
}
