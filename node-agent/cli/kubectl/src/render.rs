//! Formats the reports of nodes as tables or JSON.

use crate::output::printable;
use crate::unreachable::{self, Finding};
use serde_json::{Value, json};
use skep_client::release;
use skep_reports::{NodeReport, PolicyReport, Problem};
use std::collections::BTreeMap;

/// Where the problems that nodes report are explained.
const REMEDIES: &str = "/usr/share/skep/manual/troubleshooting.md in Skep's package";

/// Response of one node: its report or an error.
#[derive(Debug)]
pub(crate) struct NodeResponse {
    /// Name of the node.
    pub(crate) node: String,
    /// Its report.
    pub(crate) report: Result<NodeReport, String>,
}

impl NodeResponse {
    /// Adds a problem if the agent is too old. Servers cannot refuse such a node, because its requests do not tell the version.
    pub(crate) fn new(node: String, mut report: Result<NodeReport, String>) -> Self {
        if let Ok(report) = &mut report
            && release::is_before(&report.version, release::OLDEST)
        {
            let message =
                format!("version {} is not supported: install {} there", report.version, release::OLDEST);
            report.problems.push(Problem { subject: "agent".to_owned(), message });
        }
        Self { node, report }
    }
}

/// List of reports; nodes without one have an `error`.
pub(crate) fn json(responses: &[NodeResponse]) -> Value {
    let one = |response: &NodeResponse| match &response.report {
        Ok(report) => serde_json::to_value(report).unwrap_or_default(),
        Err(error) => json!({"node": response.node, "error": error}),
    };
    json!({"items": responses.iter().map(one).collect::<Vec<_>>()})
}

/// Tables of exclusions, problems, nodes, network policies and host routing; with `details`, also of programs and maps. On a terminal, the table of
/// nodes is split in two to fit the width.
pub(crate) fn tables(responses: &[NodeResponse], is_terminal: bool, details: bool) -> String {
    let mut nodes = table(&[
        "NODE",
        "VERSION",
        "PROGRAMS",
        "PODS",
        "SERVICES",
        "BACKENDS",
        "LAST SYNC",
        "TOOK",
        "PROBLEMS",
    ]);
    let mut policies = table(&["NODE", "POLICIES", "ISOLATED PODS", "LAST CHANGE"]);
    let mut routing = table(&["NODE", "HOST ROUTING", "REASON"]);
    let mut encryption = table(&["NODE", "ENCRYPTION", "PEERS", "CONNECTED"]);
    let mut bgp = table(&["NODE", "BGP PEER", "STATE", "ROUTES", "GRACEFUL RESTART"]);
    let mut programs = table(&["NODE", "PROGRAM", "ID", "INSTRUCTIONS", "ATTACHED TO"]);
    let mut maps = table(&["NODE", "MAP", "ENTRIES", "OF", "FILL", "KIB"]);
    let mut problems = table(&["NODE", "SUBJECT", "PROBLEM"]);
    for NodeResponse { node, report } in responses {
        let report = match report {
            Ok(report) => report,
            Err(error) => {
                let unknown = std::iter::repeat_n("?".to_owned(), 7);
                nodes.push([node.clone()].into_iter().chain(unknown).chain(["1".to_owned()]).collect());
                problems.push(vec![node.clone(), "node".to_owned(), error.clone()]);
                continue;
            }
        };
        nodes.push(node_row(node, report));
        policies.extend(report.policies.as_ref().and_then(|policies| policies_row(node, policies)));
        if let Some(chosen) = &report.host_routing {
            routing.push(vec![node.clone(), chosen.path().to_owned(), chosen.reason.clone()]);
        }
        if let Some(found) = &report.encryption {
            let [peers, connected] = [found.peers, found.connected].map(|n| n.to_string());
            encryption.push(vec![node.clone(), "wireguard".to_owned(), peers, connected]);
        }
        bgp.extend(report.bgp_sessions.iter().map(|session| bgp_row(node, session)));
        for program in &report.programs {
            let verified = program.verified_instructions.map_or("?".to_owned(), |n| n.to_string());
            let places = match program.attached_to.as_slice() {
                [] => "nothing".to_owned(),
                [first @ .., last] if first.len() > 2 => {
                    format!("{}, … {last} ({})", first[0], first.len() + 1)
                }
                few => few.join(", "),
            };
            programs.push(vec![node.clone(), program.name.clone(), program.id.to_string(), verified, places]);
        }
        for map in &report.maps {
            let fill = 100.0 * map.entries as f64 / map.max_entries.max(1) as f64;
            let numbers = [map.entries, map.max_entries].map(|n| n.to_string());
            let [entries, of] = numbers;
            let size = (map.bytes / 1024).to_string();
            maps.push(vec![node.clone(), map.name.clone(), entries, of, format!("{fill:.1} %"), size]);
        }
        for problem in &report.problems {
            problems.push(vec![node.clone(), problem.subject.clone(), problem.message.clone()]);
        }
    }
    let reports: Vec<_> =
        responses.iter().filter_map(|one| Some((&*one.node, one.report.as_ref().ok()?))).collect();
    let has_rows = |rows: &Vec<_>| rows.len() > 1;
    let mut all = match is_terminal {
        true => vec![columns(&nodes, &[0, 1, 2, 3, 8]), columns(&nodes, &[0, 4, 5, 6, 7])],
        false => vec![nodes],
    };
    all.extend(
        [policies, routing, crate::holders::rows(&reports), bgp, encryption].into_iter().filter(has_rows),
    );
    if details {
        all.extend([programs, maps]);
    }
    let excluded = unreachable::rows(&unreachable::exclusions(findings(responses)));
    let mut texts: Vec<_> =
        [excluded, problems].into_iter().filter(has_rows).map(|rows| lines(&rows)).collect();
    if !texts.is_empty() {
        texts.push(format!("Causes and remedies: {REMEDIES}\n"));
    }
    texts.extend(all.iter().map(|rows| lines(rows)));
    printable(&texts.join("\n"))
}

/// What the nodes say about machines that do not answer their probes.
pub(crate) fn findings(responses: &[NodeResponse]) -> impl Iterator<Item = Finding<'_>> {
    responses.iter().flat_map(|NodeResponse { node, report }| {
        report.iter().flat_map(|report| &report.unreachable).map(|peer| (node.as_str(), peer))
    })
}

/// What Skep leaves to other programs, and on how many nodes.
pub(crate) fn limitations(responses: &[NodeResponse]) -> Vec<String> {
    let mut counts = BTreeMap::<&str, usize>::new();
    for text in responses.iter().filter_map(|one| one.report.as_ref().ok()?.limitation.as_deref()) {
        *counts.entry(text).or_default() += 1;
    }
    counts.iter().map(|(text, count)| format!("On {count} of {} nodes, {text}.", responses.len())).collect()
}

/// These columns of a table.
fn columns(rows: &[Vec<String>], indexes: &[usize]) -> Vec<Vec<String>> {
    rows.iter().map(|row| indexes.iter().map(|&index| row[index].clone()).collect()).collect()
}

/// The row of a node in a cluster with network policies.
fn policies_row(node: &str, report: &PolicyReport) -> Option<Vec<String>> {
    let isolated = match report.enforced {
        true => report.isolated_pods.to_string(),
        false => "not enforced by Skep".to_owned(),
    };
    let last_change = report.last_change.clone().unwrap_or_else(|| "-".to_owned());
    (report.policies > 0).then(|| vec![node.to_owned(), report.policies.to_string(), isolated, last_change])
}

fn bgp_row(node: &str, session: &skep_reports::BgpSession) -> Vec<String> {
    let graceful = match (session.is_established(), session.graceful_restart) {
        (false, _) => "-",
        (true, true) => "yes",
        (true, false) => "no",
    };
    [node, &session.name, &session.state, &session.routes.to_string(), graceful].map(str::to_owned).into()
}

fn node_row(node: &str, report: &NodeReport) -> Vec<String> {
    let sync = report.last_sync.as_ref();
    let of_sync = |value: fn(&skep_reports::SyncReport) -> String| sync.map_or("?".to_owned(), value);
    let pods = match report.detached_pods {
        0 => report.attached_pods.to_string(),
        detached => format!("{} ({detached} without programs)", report.attached_pods),
    };
    vec![
        node.to_owned(),
        report.version.clone(),
        report.programs.len().to_string(),
        pods,
        of_sync(|s| s.services.to_string()),
        of_sync(|s| s.backends.to_string()),
        sync.map_or("never".to_owned(), |s| s.at.clone()),
        of_sync(|s| format!("{:.1} ms", s.seconds * 1000.0)),
        report.problems.len().to_string(),
    ]
}

pub(crate) fn table(head: &[&str]) -> Vec<Vec<String>> {
    vec![head.iter().map(|&cell| cell.to_owned()).collect()]
}

/// Formats rows like kubectl: columns separated by three spaces.
pub(crate) fn lines(rows: &[Vec<String>]) -> String {
    skep_base::text::table(rows, 3)
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_reports::{EncryptionReport, MapReport, ProgramReport, RoutingReport, SyncReport};

    #[test]
    fn an_agent_before_the_oldest_version_is_a_problem() {
        let problems = |version: &str| {
            let report = NodeReport { version: version.into(), ..NodeReport::default() };
            NodeResponse::new("node-1".into(), Ok(report)).report.unwrap().problems
        };
        assert_eq!(problems("0.3.0")[0].message, "version 0.3.0 is not supported: install 0.4.0 there");
        assert!(problems(release::OLDEST).is_empty());
    }

    fn responses() -> Vec<NodeResponse> {
        let program = |name: &str, places: &[&str]| ProgramReport {
            name: name.into(),
            id: 7,
            verified_instructions: Some(1442),
            attached_to: places.iter().map(|&p| p.to_owned()).collect(),
            ..ProgramReport::default()
        };
        let report = NodeReport {
            node: "node-1".into(),
            version: "0.1.0".into(),
            programs: vec![
                program("skep_connect4", &["cgroup connect4"]),
                program("skep_from_pod", &["a", "b", "c", "d"]),
                program("skep_to_net", &[]),
            ],
            maps: vec![MapReport {
                name: "CONNTRACK".into(),
                entries: 1024,
                max_entries: 4096,
                bytes: 65_536,
            }],
            attached_pods: 4,
            last_sync: Some(SyncReport {
                at: "2026-01-01T00:00:00Z".into(),
                seconds: 0.0025,
                services: 3,
                backends: 5,
                writes: 9,
            }),
            policies: Some(PolicyReport {
                enforced: true,
                policies: 12,
                isolated_pods: 3,
                last_change: Some("2026-01-01T00:00:05Z".into()),
            }),
            encryption: Some(EncryptionReport { peers: 7, connected: 2, ..EncryptionReport::default() }),
            host_routing: Some(RoutingReport {
                ebpf: false,
                reason: "chain POSTROUTING of table nat (iptables-legacy) may apply to packets of pods"
                    .into(),
            }),
            problems: vec![Problem {
                subject: "conflicts".into(),
                message: "default/web 10.96.0.10:80".into(),
            }],
            ..NodeReport::default()
        };
        vec![
            NodeResponse { node: "node-1".into(), report: Ok(report) },
            NodeResponse { node: "node-2".into(), report: Err("connection refused".into()) },
        ]
    }

    #[test]
    fn renders_tables() {
        let text = tables(&responses(), false, true);
        let squeezed: Vec<String> =
            text.lines().map(|l| l.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        for line in [
            "node-1 0.1.0 3 4 3 5 2026-01-01T00:00:00Z 2.5 ms 1",
            "node-2 ? ? ? ? ? ? ? 1",
            "NODE POLICIES ISOLATED PODS LAST CHANGE",
            "node-1 12 3 2026-01-01T00:00:05Z",
            "node-1 wireguard 7 2",
            "node-1 skep_connect4 7 1442 cgroup connect4",
            "node-1 skep_from_pod 7 1442 a, … d (4)",
            "node-1 skep_to_net 7 1442 nothing",
            "node-1 CONNTRACK 1024 4096 25.0 % 64",
            "node-1 conflicts default/web 10.96.0.10:80",
            "node-2 node connection refused",
        ] {
            assert!(squeezed.iter().any(|l| l == line), "{line} is not in\n{text}");
        }
        let mut of_nodes = text.lines().skip_while(|line| !line.contains("VERSION"));
        let head = of_nodes.next().unwrap();
        let at = head.find("VERSION").unwrap();
        assert_eq!(of_nodes.next().unwrap().find("0.1.0"), Some(at), "columns are aligned");
        let mut healthy = responses();
        healthy.truncate(1);
        let report = healthy[0].report.as_mut().unwrap();
        report.problems.clear();
        report.policies = Some(PolicyReport { policies: 2, ..PolicyReport::default() });
        let text = tables(&healthy, false, false);
        assert!(!text.contains("SUBJECT") && !text.contains(REMEDIES), "no problems");
        assert!(text.contains("node-1   2          not enforced by Skep   -"), "{text}");
        healthy[0].report.as_mut().unwrap().policies = Some(PolicyReport::default());
        assert!(!tables(&healthy, false, false).contains("POLICIES"), "no policies");
    }

    #[test]
    fn tables_of_nodes_fit_a_terminal() {
        let text = tables(&responses(), true, false);
        let rest = text.lines().skip_while(|line| !line.contains("VERSION"));
        let of_nodes: Vec<&str> = rest.take_while(|line| !line.contains("POLICIES")).collect();
        let expected = [
            "NODE     VERSION   PROGRAMS   PODS   PROBLEMS",
            "node-1   0.1.0     3          4      1",
            "node-2   ?         ?          ?      1",
            "",
            "NODE     SERVICES   BACKENDS   LAST SYNC              TOOK",
            "node-1   3          5          2026-01-01T00:00:00Z   2.5 ms",
            "node-2   ?          ?          ?                      ?",
            "",
        ];
        assert_eq!(of_nodes, expected);
        let routing = [
            "NODE     HOST ROUTING   REASON",
            "node-1   kernel         chain POSTROUTING of table nat (iptables-legacy) may",
            "                        apply to packets of pods\n",
        ];
        assert!(crate::output::wrapped(&text).contains(&routing.join("\n")), "{text}");
    }

    #[test]
    fn bgp_sessions_have_a_table() {
        let mut responses = responses();
        assert!(!tables(&responses, true, false).contains("BGP"));
        let sessions = json!([
            {"name": "rack-1", "state": "established", "routes": 12, "gracefulRestart": true},
            {"name": "rack-2", "state": "down"},
        ]);
        responses[0].report.as_mut().unwrap().bgp_sessions = serde_json::from_value(sessions).unwrap();
        let expected = [
            "NODE     BGP PEER   STATE         ROUTES   GRACEFUL RESTART",
            "node-1   rack-1     established   12       yes",
            "node-1   rack-2     down          0        -\n",
        ];
        assert!(tables(&responses, true, false).contains(&expected.join("\n")));
    }

    #[test]
    fn exclusions_come_before_problems() {
        let mut responses = responses();
        assert_eq!(json(&responses)["items"][0].get("unreachable"), None);
        let peers = json!([{"node": "node-2", "excludedSince": "2026-01-01T00:00:09Z", "ofLaterVersion": 1}]);
        responses[0].report.as_mut().unwrap().unreachable = serde_json::from_value(peers).unwrap();
        let expected = [
            "UNREACHABLE   BACKENDS   SINCE                  EXCLUDED BY",
            "node-2        pods       2026-01-01T00:00:09Z   node-1",
            "",
            "NODE     SUBJECT     PROBLEM",
        ];
        assert_eq!(Vec::from_iter(tables(&responses, true, false).lines().take(4)), expected);
    }

    #[test]
    fn problems_and_the_page_with_their_remedies_come_first() {
        let text = tables(&responses(), false, false);
        let expected = [
            "NODE     SUBJECT     PROBLEM",
            "node-1   conflicts   default/web 10.96.0.10:80",
            "node-2   node        connection refused",
            "",
            "Causes and remedies: /usr/share/skep/manual/troubleshooting.md in Skep's package",
        ];
        assert_eq!(Vec::from_iter(text.lines().take(5)), expected);
        assert!(!text.contains("skep_connect4") && !text.contains("CONNTRACK"), "{text}");
    }

    #[test]
    fn messages_of_nodes_cannot_control_the_terminal() {
        let response = NodeResponse { node: "node-1".into(), report: Err("\x1b[2Jrefused".into()) };
        let text = tables(&[response], false, false);
        assert!(text.contains("?[2Jrefused\n") && !text.contains('\x1b'), "{text:?}");
    }

    #[test]
    fn renders_json() {
        let list = json(&responses());
        assert_eq!(list["items"][0]["maps"][0]["maxEntries"], 4096);
        assert_eq!(list["items"][0]["lastSync"]["backends"], 5);
        assert_eq!(list["items"][1], json!({"node": "node-2", "error": "connection refused"}));
    }
}
