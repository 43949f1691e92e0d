//! `skep status`: the state of this machine and its cluster, in 80 columns.

mod clock;
mod pods;
mod webhooks;

use crate::volumes;
use anstream::print;
use anyhow::{Result, bail};
use jiff::{SignedDuration, Timestamp};
use skep_client::pod_cidrs;
use skep_configuration::{Node, Paths, Settings};
use skep_host_checks::{Part, Problem, Severity};
use skep_local_node::api::{Api, readiness};
use skep_local_node::machine_runtime::MachineRuntime;
use skep_local_node::record::{Record, Role};
use skep_local_node::servers::{self, Server, member};
use skep_local_node::{address, api_address, cluster_settings, kubeconfigs, pod_network, terminal, units};
use skep_views::discovery::ServerVersion;
use skep_views::{ConditionStatus, NodeDetails, Text};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::path::Path;

/// Certificates are renewed after two thirds of their lifetime. If one expires this soon, its renewal has failed.
const RENEWAL_FAILED: SignedDuration = SignedDuration::from_hours(24 * 30);

skep_views::views! {
    struct ComponentStatus {
        conditions: Box<[ComponentCondition]> = "conditions",
    }

    struct ComponentCondition {
        error: Option<Text> = "error",
        message: Option<Text> = "message",
    }
}

/// The state of a machine.
#[derive(Debug, Default)]
struct Report {
    /// Facts, each with its name.
    facts: Vec<(&'static str, String)>,
    /// All servers of the cluster, on the machine of one.
    servers: Vec<Server>,
    units: Vec<units::Unit>,
    /// Files with the expiration time of their certificates.
    certificates: Vec<(String, Timestamp)>,
    /// Findings whose cause may be a workload or another machine. They do not change the exit code.
    warnings: Vec<String>,
    problems: Vec<String>,
}

/// Prints the state; fails if there is a problem.
pub fn status(paths: &Paths) -> Result<()> {
    let report = inspect(paths, &Record::existing(paths)?);
    print!("{}", report.render(Timestamp::now()));
    match report.problems.len() {
        0 => Ok(()),
        1 => bail!("there is a problem, see above"),
        number => bail!("there are {number} problems, see above"),
    }
}

/// The state as text, for a support bundle.
pub fn text(paths: &Paths) -> Result<String> {
    Ok(inspect(paths, &Record::existing(paths)?).render(Timestamp::now()))
}

fn inspect(paths: &Paths, record: &Record) -> Report {
    let mut report = Report::default();
    let has_node = !paths.without_node().exists();
    let role = match record.role {
        Role::Server if has_node => "server and node",
        Role::Server => "server",
        Role::Worker => "node",
    };
    let node = present_node(paths, record);
    report.facts.push(("Machine", format!("{} ({}), {role}", node.name, node.ip_list())));
    report.units = units::states(if has_node { record.units() } else { &[units::SERVER] });
    if let Ok(Some(runtime)) = MachineRuntime::recorded(paths) {
        report.facts.push(("Runtime", format!("{} at {}", runtime.name, runtime.socket.display())));
        report.units.retain(|unit| unit.name != units::CONTAINERD);
        report
            .problems
            .extend(MachineRuntime::ask(paths, &runtime.socket).err().map(|error| error.to_string()));
    }
    if report.units.is_empty() {
        report.problems.push(
            "systemd does not report the state of the programs: see `systemctl status 'skep-*'`".to_owned(),
        );
    }
    for unit in report.units.iter().filter(|unit| !unit.runs()) {
        report.problems.push(units::trouble(&unit.name).unwrap_or_else(|| {
            format!("{0} is not running: start it with `systemctl start {0}`", unit.name)
        }));
    }
    match Api::open(&paths.node().credentials.join("kubeconfig")) {
        _ if !has_node => {}
        Ok(api) => {
            // That of a worker's kubeconfig may be gone while others serve the cluster.
            let others = if record.role == Role::Worker { servers::known(paths) } else { Vec::new() };
            cluster(paths, &api.with_servers(&others), record, &node, &mut report);
        }
        Err(error) => report.problems.push(format!("the node's credentials cannot be read: {error:#}")),
    }
    if member::was_removed(paths) {
        report.problems.push(servers::REMOVED.to_owned());
    }
    let mut answering = None;
    // Only an administrator may list them.
    if record.role == Role::Server {
        report.facts.extend(api_address::url(paths).map(|url| ("API", url)));
        match servers::list(paths, record) {
            Ok((api, servers)) => {
                let store = api.read("/api/v1/componentstatuses/etcd-0");
                report.problems.extend(store.ok().as_ref().and_then(storage_problem));
                report.problems.extend(volumes::absent(paths, &api, &node.name));
                report.warnings.extend(webhooks::warnings(&|path| api.get(path)));
                own_work(paths, &mut report);
                answering = Some(api);
                report.problems.extend(servers::problems(&servers));
                report.servers = servers;
            }
            Err(error) if member::is_replicated(paths) || !has_node => {
                report.problems.push(format!("no server lists the others: {error:#}"));
            }
            // There is no other one.
            Err(_) => {}
        }
    }
    let settings = Settings::of_machine(paths).and_then(|own| record.cluster.complete(&own));
    match settings.and_then(|settings| record.cluster(&settings).map(|cluster| (settings, cluster))) {
        Ok((settings, cluster)) => {
            let found = skep_host_checks::conflicts(paths, &settings, &cluster, Part::of(paths, record));
            report.add(found);
            report
                .warnings
                .extend(settings.network_mode().unwrap_or_default().limitation().map(str::to_owned));
            report.warnings.extend(skep_launcher::containerd::lost_registries::warnings(paths, &settings));
            let map = answering.as_ref().and_then(|api| api.get(skep_local_node::api::CLUSTER_SETTINGS).ok());
            let published = map.and_then(|mut map| serde_json::from_value(map["data"].take()).ok());
            report.problems.extend(api_address::problems(paths, &settings, published.as_ref()));
        }
        Err(error) => report.problems.push(format!("{error:#}")),
    }
    report.warnings.extend(skep_launcher::containerd::findings(paths));
    report.problems.extend(skep_launcher::containerd::takeover::unfinished(paths));
    report.problems.extend(skep_launcher::upgrade::unfinished(paths));
    certificates(paths, record, &mut report);
    let known = servers::known(paths).into_iter().map(|at| format!("https://{at}"));
    report.warnings.extend(clock::warnings(&known.chain([record.server.clone()]).collect()));
    report
}

/// Adds what this machine's server says about settings, snapshots and manifests. A server that does not answer is reported elsewhere.
fn own_work(paths: &Paths, report: &mut Report) {
    let Some(status) =
        skep_local_node::api::administrator(paths).ok().and_then(|api| api.server_status().ok())
    else {
        return;
    };
    let settings = cluster_settings::Report::read(paths);
    report.problems.extend(settings.problems);
    report.warnings.extend(settings.warnings);
    report.facts.extend(status.snapshots.map(|summary| ("Snapshot", summary)));
    report.facts.extend(status.manifests.map(|summary| ("Objects", summary)));
    report.problems.extend(status.problems);
    report.warnings.extend(status.mistakes);
}

/// What the ComponentStatus of the store says about a full disk or the storage quota.
fn storage_problem(store: &ComponentStatus) -> Option<String> {
    let condition = store.conditions.first()?;
    let text = condition.error.as_deref().or(condition.message.as_deref())?;
    (text != "ok").then(|| text.to_owned())
}

/// The node as its programs would start now, with the present addresses of the machine.
fn present_node(paths: &Paths, record: &Record) -> Node {
    let both = record.cluster.cluster_cidr.contains(',');
    let ips = Settings::of_machine(paths)
        .and_then(|settings| address::of_node(paths, &settings, record.role, &record.node.ips, both));
    Node { ips: ips.unwrap_or_else(|_| record.node.ips.clone()), ..record.node.clone() }
}

/// A problem if the machine has other addresses than the Node object.
fn changed_address(machine: &Node, object: &NodeDetails) -> Option<String> {
    // A cloud may list the machine's address as an external one.
    let ips =
        object.status.addresses.iter().filter(|one| one.kind == "InternalIP" || one.kind == "ExternalIP");
    let known: Vec<&str> = ips.map(|one| &*one.address).collect();
    let is_known = |ip: &IpAddr| known.iter().any(|text| text.parse() == Ok(*ip));
    (!known.is_empty() && !machine.ips.iter().all(is_known)).then(|| {
        format!(
            "this machine has the address {} now, but its programs still use {}: run `systemctl try-restart 'skep-*.service'`",
            machine.ip_list(),
            known.join(",")
        )
    })
}

fn cluster(paths: &Paths, api: &Api, record: &Record, machine: &Node, report: &mut Report) {
    let version = match api.read("/version") {
        Ok(ServerVersion { git_version }) => git_version.unwrap_or_else(|| "unknown version".into()),
        Err(refusal) => {
            report.facts.push(("Server", format!("{}, unreachable", record.server)));
            let at = record.server.trim_start_matches("https://");
            let remedy = if record.role == Role::Server {
                "see `journalctl -u skep-server`, and run `systemctl restart skep-server` if this machine has another address now"
            } else {
                "see `skep status` on the server's machine; if that has another address now, run the command here that \
                 `skep token create --print-join-command` prints there"
            };
            return report
                .problems
                .push(format!("the server at {at} is unreachable ({}): {remedy}", refusal.message));
        }
    };
    report.facts.push(("Server", format!("{}, {version}", record.server)));
    let name = &record.node.name;
    let node = match api.node(name) {
        Ok(node) => node,
        Err(refusal) if refusal.code == 404 => {
            return report.problems.push(format!(
                "the cluster has no node {name}: restart its agent with `systemctl restart skep-agent`"
            ));
        }
        Err(refusal) => {
            return report.problems.push(format!("node {name} cannot be read: {}", refusal.message));
        }
    };
    let ready = readiness(&node);
    report.facts.push(("Node", if ready.is_ok() { "Ready" } else { "not Ready" }.to_owned()));
    if let Err(why) = ready {
        let settings = record.settings(paths).unwrap_or_default();
        let why = if pod_network::lacks_plugin(&why, &settings) {
            pod_network::advice(&record.cluster, &settings)
        } else {
            why
        };
        report.problems.push(format!("the node is not Ready: {why}"));
    }
    report.problems.extend(changed_address(machine, &node));
    // Other workers are not affected.
    if (record.role == Role::Server || node.spec.pod_cidr.is_empty())
        && let Ok(map) = api.get(&format!(
            "/api/v1/namespaces/{}/configmaps/{}",
            pod_cidrs::NAMESPACE,
            pod_cidrs::CONFIG_MAP
        ))
    {
        report.problems.extend(pod_cidrs::shortage(&map).map(str::to_owned));
    }
    if node.spec.unschedulable {
        report.problems.push(format!(
            "the node is cordoned and gets no new pods: allow them with `kubectl uncordon {name}`"
        ));
    }
    let pressures = node
        .status
        .conditions
        .iter()
        .filter(|one| one.kind != "Ready" && one.status == ConditionStatus::True);
    report.problems.extend(pressures.map(|one| format!("{}: {}", one.kind, one.message)));
    let (count, warnings) = match api.pods_on(name) {
        Ok(list) => {
            if !paths.machine_runtime().exists() {
                let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
                report.warnings.extend(pods::with_other_containerd(&list, &paths.node(), real));
            }
            pods::summary(&list)
        }
        Err(refusal) => ("unknown".to_owned(), vec![format!("the pods cannot be listed: {refusal}")]),
    };
    report.facts.push(("Pods", count));
    report.warnings.extend(warnings);
}

fn certificates(paths: &Paths, record: &Record, report: &mut Report) {
    let node = paths.node().credentials;
    let mut files = vec![node.join("kubeconfig"), node.join("tls.crt"), node.join("dns.kubeconfig")];
    if record.role == Role::Server {
        files.push(paths.server_admin());
        files.push(paths.data().join("pki/ca.crt"));
    }
    let now = Timestamp::now();
    for file in files.iter().filter(|file| file.exists()) {
        let shown = file.strip_prefix(paths.data()).unwrap_or(file).display().to_string();
        let Some((start, end)) = kubeconfigs::validity(file).map(RangeInclusive::into_inner) else {
            report.problems.push(format!("{} has no readable certificate", file.display()));
            continue;
        };
        report.warnings.extend(clock::before_certificate(&shown, start, now));
        let left = end.duration_since(now);
        if left < RENEWAL_FAILED {
            let when = if left.is_negative() {
                "has expired".to_owned()
            } else {
                format!("expires in {} days", left.as_hours() / 24)
            };
            let remedy = match record.role {
                _ if file.ends_with("ca.crt") => "replace the CA with `skep-server rotate ca`",
                _ if !file.starts_with(&node) => "renew it with `systemctl restart skep-server`",
                _ if !left.is_negative() || !file.ends_with("kubeconfig") => {
                    "renew it with `systemctl restart skep-agent`"
                }
                Role::Server => "renew it with `skep init`",
                Role::Worker => {
                    "join again with the command that `skep token create --print-join-command` prints on a server"
                }
            };
            report.problems.push(format!("the certificate in {} {when}: {remedy}", file.display()));
        }
        report.certificates.push((shown, end));
    }
}

impl Report {
    /// Adds the results of checks. Doubts are no problems.
    fn add(&mut self, found: Vec<Problem>) {
        for Problem { severity, message } in found {
            let list = if severity == Severity::Doubt { &mut self.warnings } else { &mut self.problems };
            list.push(message);
        }
    }

    fn render(&self, now: Timestamp) -> String {
        let mut text = String::new();
        for (name, value) in &self.facts {
            text.push_str(&format!("{name:9}{value}\n"));
        }
        let servers = servers::table(&self.servers);
        if !servers.is_empty() {
            text.push_str(&format!("\n{servers}"));
        }
        if !self.units.is_empty() {
            text.push_str(&format!("\n{:18}{:15}{:>10}\n", "PROGRAM", "STATE", "MEMORY"));
        }
        for unit in &self.units {
            let memory = unit.memory.map(|bytes| format!("{} MiB", bytes >> 20)).unwrap_or_default();
            text.push_str(format!("{:18}{:15}{memory:>10}", unit.name, unit.state).trim_end());
            text.push('\n');
        }
        if !self.certificates.is_empty() {
            text.push_str(&format!("\n{:33}{}\n", "CERTIFICATE", "EXPIRES"));
        }
        for (file, end) in &self.certificates {
            let date = end.to_string();
            let days = end.duration_since(now).as_hours() / 24;
            text.push_str(&format!("{file:33}{} (in {days} days)\n", date.get(..10).unwrap_or(&date)));
        }
        for (heading, findings) in [("WARNINGS", &self.warnings), ("PROBLEMS", &self.problems)] {
            if !findings.is_empty() {
                text.push_str(&format!("\n{heading}\n"));
            }
            findings.iter().for_each(|finding| text.push_str(&terminal::wrap(finding, "- ", "  ")));
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use skep_views::FromTree as _;

    #[test]
    fn doubts_about_the_firewall_are_warnings() {
        let mut report = Report::default();
        let problem = |severity| Problem { severity, message: format!("{severity:?}") };
        report.add([Severity::Error, Severity::Doubt, Severity::Warning].map(problem).into());
        assert_eq!(report.problems, ["Error", "Warning"]);
        assert_eq!(report.warnings, ["Doubt"]);
    }

    #[test]
    fn an_address_that_changed_while_the_programs_run_is_reported() {
        let machine = |ips: &[&str]| {
            let ips = ips.iter().map(|ip| ip.parse().unwrap()).collect();
            Node { name: "a".into(), ips }
        };
        let object = NodeDetails::from_tree(&json!({"status": {"addresses": [
            {"type": "Hostname", "address": "a"}, {"type": "InternalIP", "address": "192.0.2.1"},
        ]}}));
        assert_eq!(changed_address(&machine(&["192.0.2.1"]), &object), None);
        assert_eq!(
            changed_address(&machine(&["192.0.2.1"]), &NodeDetails::default()),
            None,
            "it has not registered yet"
        );
        let text = changed_address(&machine(&["192.0.2.9"]), &object).unwrap();
        assert!(text.contains("192.0.2.9 now") && text.contains("use 192.0.2.1: run"), "{text}");
    }

    #[test]
    fn errors_and_warnings_of_the_store_are_problems() {
        let problem = |condition: Value| {
            storage_problem(&ComponentStatus::from_tree(&json!({"conditions": [condition]})))
        };
        assert_eq!(problem(json!({"status": "True", "message": "ok"})), None);
        assert_eq!(problem(json!({"status": "True", "message": "nearly full"})).unwrap(), "nearly full");
        assert_eq!(problem(json!({"status": "False", "error": "full"})).unwrap(), "full");
    }

    #[test]
    fn nothing_is_wider_than_80_columns() {
        let now: Timestamp = "2026-05-01T12:00:00Z".parse().unwrap();
        let unit =
            units::Unit { name: "skep-containerd".into(), state: "running".into(), memory: Some(64 << 20) };
        let report = Report {
            facts: vec![("Server", "https://192.0.2.1:6443, v1.36.0".into())],
            servers: vec![Server::default(), Server::default()],
            units: vec![unit],
            certificates: vec![("node/kubeconfig".into(), "2027-05-01T12:00:00Z".parse().unwrap())],
            warnings: vec!["a warning ".repeat(10)],
            problems: vec!["a word and another ".repeat(10)],
        };
        let text = report.render(now);
        assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");
        assert!(text.contains("\nWARNINGS\n- a warning"), "{text}");
        assert!(text.contains("2027-05-01 (in 365 days)") && text.contains("64 MiB"), "{text}");
        assert_eq!(text.split("PROBLEMS").nth(1).unwrap().split_whitespace().count(), 41, "{text}");
    }
}
