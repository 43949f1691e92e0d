//! Preflight checks: what a machine needs before it can be a node. All checks run, and each problem is one sentence with its remedy.

mod addresses;
mod api_address;
mod benchmark;
mod files;
mod firewall;
mod machine;
mod others;
mod ports;
mod ranges;
mod trials;

pub use benchmark::restrict_files;
pub use firewall::check_upgrade;

use anstream::println;
use anyhow::{Result, bail};
use api_address::Stage;
use skep_configuration::{Cluster, Paths, Settings, hardening};
use skep_local_node::record::{Record, Role};
use skep_local_node::servers::member;
use skep_local_node::{address, terminal};

/// What a machine is in its cluster, or is to become.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// Its only server, and a node.
    FirstServer,
    /// One of several servers, and a node.
    Server,
    /// A node alone.
    Node,
}

impl Part {
    /// The part of a machine that is in a cluster.
    pub fn of(paths: &Paths, record: &Record) -> Self {
        match record.role {
            Role::Worker => Part::Node,
            Role::Server if member::is_replicated(paths) => Part::Server,
            Role::Server => Part::FirstServer,
        }
    }

    fn has_server(self) -> bool {
        self != Part::Node
    }
}

/// How bad a problem is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Severity {
    /// The node would not work.
    Error,
    /// Something may not work.
    Warning,
    /// Something that may be intended, or cannot be evaluated. It is a warning that `skep status` does not fail for.
    Doubt,
}

/// A problem with its remedy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// Whether the problem stops the setup.
    pub severity: Severity,
    /// Its cause and remedy.
    pub message: String,
}

/// The problems that were found.
#[derive(Debug, Default)]
struct Problems(Vec<Problem>);

impl Problems {
    fn error(&mut self, message: impl Into<String>) {
        self.0.push(Problem { severity: Severity::Error, message: message.into() });
    }

    fn warning(&mut self, message: impl Into<String>) {
        self.0.push(Problem { severity: Severity::Warning, message: message.into() });
    }

    fn doubt(&mut self, message: String) {
        self.0.push(Problem { severity: Severity::Doubt, message });
    }

    /// The value of a result; its error becomes a problem.
    fn ok<T>(&mut self, result: Result<T>) -> Option<T> {
        result.map_err(|error| self.error(format!("{error:#}"))).ok()
    }
}

/// Runs all checks for a machine with this part.
pub fn run(paths: &Paths, settings: &Settings, part: Part) -> Vec<Problem> {
    let mut problems = Problems::default();
    let record = Record::read(paths).ok().flatten();
    let inherited = record.as_ref().and_then(|record| record.cluster.complete(settings).ok());
    let settings = inherited.as_ref().unwrap_or(settings);
    machine::check(paths, settings, part.has_server(), &mut problems);
    others::check(paths, settings, &mut problems);
    // A joining machine does not know the pod network of its cluster yet: see `joining`.
    if part == Part::FirstServer || record.is_some() {
        others::check_network(paths, settings, &mut problems);
    }
    addresses::check(settings, part, &mut problems);
    files::check(paths, settings, part, &mut problems);
    ports::check(paths, settings, part, &mut problems);
    problems.ok(skep_local_node::own_node::node_name(settings, record.as_ref()));
    if part == Part::FirstServer && settings.text(address::INTERFACE).is_none() {
        problems.ok(address::of_node(paths, settings, Role::Server, &[], false));
    }
    let was_server = record.as_ref().is_some_and(|record| record.role == Role::Server);
    if part == Part::Server && !was_server && paths.store().exists() {
        problems.error(format!(
            "{} has the data of another server: remove it with `skep reset` if it is not needed any more",
            paths.store().display()
        ));
    }
    let cluster = match &record {
        Some(record) => record.cluster(settings),
        None if part == Part::FirstServer => settings.network_mode().and(Cluster::from_settings(settings)),
        None => Cluster::from_settings(settings),
    };
    if let Some(cluster) = problems.ok(cluster) {
        // A joining machine does not know the port of the cluster's DNS yet: see `joining`.
        if part == Part::FirstServer || record.is_some() {
            ports::check_dns(paths, cluster.cluster_dns_port, &mut problems);
            ranges::check_routing(paths, settings, &cluster, &mut problems);
        }
        // An existing node has its own routes to the cluster's ranges, which would be reported as overlaps.
        if part == Part::FirstServer && record.is_none() {
            ranges::check(paths, settings, &cluster, "choose another range with", &mut problems);
            api_address::check(paths, settings, &cluster, Stage::Founding, &mut problems);
        } else if was_server {
            api_address::check(paths, settings, &cluster, Stage::Running, &mut problems);
        }
        firewall::check(paths, settings, &cluster, part, &mut problems);
    }
    problems.0
}

/// The checks of a joining machine that need to know its cluster.
pub fn joining(paths: &Paths, settings: &Settings, cluster: &Cluster, part: Part) -> Vec<Problem> {
    let mut problems = Problems::default();
    let remedy = "change the addresses of that network, or create the cluster again with another";
    ranges::check(paths, settings, cluster, remedy, &mut problems);
    ranges::check_routing(paths, settings, cluster, &mut problems);
    problems.ok(settings.network_mode());
    others::check_network(paths, settings, &mut problems);
    ports::check_dns(paths, cluster.cluster_dns_port, &mut problems);
    // `run` has checked the firewall with the DNS port of this machine's settings.
    if Cluster::from_settings(settings)
        .is_ok_and(|assumed| assumed.cluster_dns_port != cluster.cluster_dns_port)
    {
        firewall::check(paths, settings, cluster, part, &mut problems);
    }
    problems.0
}

/// The checks of the API address that a joining server has adopted.
pub fn adopted_api_address(paths: &Paths, settings: &Settings, cluster: &Cluster) -> Vec<Problem> {
    let mut problems = Problems::default();
    api_address::check(paths, settings, cluster, Stage::Joining, &mut problems);
    problems.0
}

/// Prints problems; fails when one of them is an error.
pub fn report(problems: &[Problem]) -> Result<()> {
    let of = |severity| problems.iter().filter(move |problem| problem.severity == severity);
    of(Severity::Warning)
        .chain(of(Severity::Doubt))
        .for_each(|problem| terminal::report("warning", &problem.message));
    of(Severity::Error).for_each(|problem| terminal::report("error", &problem.message));
    match of(Severity::Error).count() {
        0 => Ok(()),
        1 => bail!("this machine cannot be a node until the problem above is solved"),
        number => bail!("this machine cannot be a node until the {number} problems above are solved"),
    }
}

/// `skep check`; with `join` for a machine that joins a cluster, and with `server` for one that becomes a further server of it. With
/// `cis`, or on a machine of that level, it also reports the controls of the benchmark.
pub fn command(paths: &Paths, join: bool, server: bool, cis: bool) -> Result<()> {
    let settings = Settings::of_machine(paths)?;
    let record = if cis { Some(Record::existing(paths)?) } else { Record::read(paths).ok().flatten() };
    let part = match &record {
        _ if server => Part::Server,
        _ if join => Part::Node,
        Some(record) => Part::of(paths, record),
        None => Part::FirstServer,
    };
    if !cis {
        let mut problems = Problems(run(paths, &settings, part));
        let settings = record.as_ref().map_or(Ok(settings), |record| record.settings(paths))?;
        if part != Part::FirstServer && record.is_none() {
            others::check_network(paths, &settings, &mut problems);
        }
        settings
            .network_mode()
            .unwrap_or_default()
            .limitation()
            .into_iter()
            .for_each(|text| problems.warning(text));
        let (warnings, errors): (Vec<_>, Vec<_>) =
            problems.0.into_iter().partition(|one| one.severity != Severity::Error);
        // The warnings are this command's report, so they are wrapped in a pipe too, like that of `skep status`.
        for warning in warnings {
            eprint!("{}", terminal::wrap(&warning.message, "warning: ", "  "));
        }
        report(&errors)?;
        println!("This machine can be a {}.", if server { "server and a node" } else { "node" });
    }
    let Some(record) = record.filter(|_| !join) else { return Ok(()) };
    let settings = record.settings(paths)?;
    if cis || hardening::is_cis(&settings) { benchmark::report(paths, &settings, &record) } else { Ok(()) }
}

/// Other software on the machine that keeps a running node from working.
pub fn conflicts(paths: &Paths, settings: &Settings, cluster: &Cluster, part: Part) -> Vec<Problem> {
    let mut problems = Problems::default();
    others::check(paths, settings, &mut problems);
    others::check_network(paths, settings, &mut problems);
    addresses::check(settings, part, &mut problems);
    ranges::check_routing(paths, settings, cluster, &mut problems);
    firewall::check(paths, settings, cluster, part, &mut problems);
    problems.0
}

/// Firewall rules of this machine that drop what further servers would send to its own one.
pub fn for_further_servers(paths: &Paths, settings: &Settings, cluster: &Cluster) -> Vec<Problem> {
    let mut problems = Problems::default();
    firewall::check(paths, settings, cluster, Part::Server, &mut problems);
    problems.0
}
