//! Why a pod is on its node, or why the pod waits.

use crate::{output, render};
use anyhow::{Result, anyhow};
use http::Method;
use serde_json::Value;
use skep_client::HttpClient;
use skep_client::placement::{self, Evaluation, Placement, Removed, Score, Stage};
use skep_object::Status;

/// Longest node name in the head of the table of scores: four of them fit beside the longest name of a plugin.
const NAME_WIDTH: usize = 9;

/// The server's answer.
pub(super) async fn read(client: &HttpClient, namespace: &str, pod: &str) -> Result<Value> {
    let answer = client.json(Method::GET, &placement::path(namespace, pod), "", None).await;
    answer.map_err(|status| anyhow!(output::printable(&failure(&status, namespace, pod))))
}

fn failure(status: &Status, namespace: &str, pod: &str) -> String {
    let names_pod = status.details.as_ref().is_some_and(|details| details.kind == "pods");
    match status.code {
        404 if names_pod => format!(
            "namespace {namespace} has no pod {pod}; ask about its workload if it was deleted, or set another namespace with -n"
        ),
        404 => "the server cannot explain pods: it is not Skep's, or has to be upgraded".to_owned(),
        403 => {
            format!("{}; the command needs permission to get the pod, and a server of Skep", status.message)
        }
        _ => status.message.clone(),
    }
}

/// The answer for people, in lines that fit a terminal.
pub(super) fn text(placement: &Placement) -> String {
    let mut parts = vec![paragraph("", &headline(placement))];
    if let Some(evaluation) = &placement.evaluation {
        parts.push(paragraph("", &summary(placement, evaluation)));
        parts.extend(removed(&evaluation.removed));
        parts.extend(scores(&evaluation.scores));
        if !evaluation.changes.is_empty() {
            let changes = evaluation.changes.iter().map(|change| paragraph("  - ", change));
            parts.push(format!(
                "Any one of these changes would make a node feasible:\n{}",
                String::from_iter(changes)
            ));
        }
        if evaluation.hides_nodes {
            parts.push("Names, scores and details of nodes need permission to list nodes.\n".to_owned());
        }
    }
    output::printable(&parts.join("\n"))
}

/// Wraps text that follows a marker.
fn paragraph(marker: &str, text: &str) -> String {
    output::fill(marker, text) + "\n"
}

fn headline(Placement { pod, stage, node, scheduler, profiles, gates, .. }: &Placement) -> String {
    let is_served = profiles.contains(scheduler);
    let state = match stage {
        Stage::Waiting if node.is_empty() => "waits for a node.".to_owned(),
        Stage::Waiting => format!("is nominated to node {node}, and waits until there is room."),
        Stage::Gated => {
            format!("is not scheduled until its scheduling gates are removed: {}.", gates.join(", "))
        }
        Stage::MissingClaims => {
            "waits until its ResourceClaims are created. Check that their ResourceClaimTemplates exist."
                .to_owned()
        }
        Stage::Preparing => {
            format!("is being bound to node {node}, where its volumes or devices may need time.")
        }
        Stage::Bound => format!("is bound to node {node}."),
        Stage::Assigned => format!("was created with nodeName {node}, so no scheduler chose its node."),
        Stage::Ended => "has ended or was deleted before it got a node.".to_owned(),
    };
    let whose = match stage {
        _ if is_served => String::new(),
        Stage::Assigned | Stage::Ended => String::new(),
        _ if profiles.is_empty() => {
            format!(" Skep's scheduler is turned off: see the events and the log of {scheduler}.")
        }
        _ => format!(
            " Its schedulerName is {scheduler}, but Skep serves only {}: see the events and the log of that scheduler.",
            profiles.join(", ")
        ),
    };
    format!("Pod {pod} {state}{whose}")
}

fn summary(placement: &Placement, evaluation: &Evaluation) -> String {
    let Evaluation { nodes, feasible, sample, blocked, own_node, .. } = evaluation;
    let when = match placement.stage {
        Stage::Bound => "The decision was not recorded. Evaluated now, as if the pod were new",
        Stage::Assigned => "Evaluated now, as if the pod had no nodeName",
        Stage::Gated => "Evaluated now, as if the pod had no gates",
        _ => "Evaluated now",
    };
    let mut text = match blocked {
        Some(why) => format!("{when}: no node is feasible: {why}."),
        None if *nodes == 0 => format!("{when}: the cluster has no nodes. Add one with `skep join`."),
        None => format!(
            "{when}: {feasible} of {nodes} nodes {} feasible.",
            if *feasible == 1 { "is" } else { "are" }
        ),
    };
    if feasible > sample {
        text += &format!(" The scheduler chooses from a sample of {sample}.");
    }
    if !own_node.is_empty() {
        text += &format!(" Its own node is not: {}.", own_node.join(", "));
    }
    text
}

/// The table of the nodes that filters remove.
fn removed(removed: &[Removed]) -> Option<String> {
    let row = |Removed { plugin, reason, count, examples }: &Removed| {
        let names = match count.saturating_sub(examples.len()) {
            _ if examples.is_empty() => String::new(),
            0 => format!(": {}", examples.join(", ")),
            more => format!(": {} and {more} more", examples.join(", ")),
        };
        vec![count.to_string(), plugin.clone(), format!("{reason}{names}")]
    };
    let mut rows = render::table(&["NODES", "FILTER", "REASON"]);
    rows.extend(removed.iter().map(row));
    (!removed.is_empty()).then(|| output::wrapped(&render::lines(&rows)))
}

/// The table of the best nodes, with a column for each. If their names are too long for that, a list of the names comes first.
fn scores(scores: &[Score]) -> Option<String> {
    let plugins = &scores.first()?.plugins;
    if plugins.is_empty() {
        let names = Vec::from_iter(scores.iter().map(|score| score.node.as_str())).join(", ");
        return Some(paragraph(
            "",
            &format!("No score tells the feasible nodes apart, among them: {names}."),
        ));
    }
    let row = |head: &str, cell: &dyn Fn(usize, &Score) -> String| {
        [head.to_owned()]
            .into_iter()
            .chain(scores.iter().enumerate().map(|(at, score)| cell(at, score)))
            .collect()
    };
    let is_long = scores.iter().any(|score| score.node.len() > NAME_WIDTH);
    let mark = |at: usize| format!("({})", at + 1);
    let mut rows: Vec<Vec<String>> =
        vec![row("SCORE", &|at, score| if is_long { mark(at) } else { score.node.clone() })];
    for (position, (plugin, _)) in plugins.iter().enumerate() {
        rows.push(row(plugin, &|_, score| {
            score.plugins.get(position).map_or(0, |(_, points)| *points).to_string()
        }));
    }
    rows.push(row("sum", &|_, score| {
        score.plugins.iter().map(|(_, points)| points).sum::<i64>().to_string()
    }));
    rows.push(row("rank", &|_, score| score.rank.to_string()));
    let legend = scores
        .iter()
        .enumerate()
        .filter(|_| is_long)
        .map(|(at, score)| format!("{} {}\n", mark(at), score.node));
    Some(String::from_iter(legend) + &render::lines(&rows))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// The text for an answer with these fields.
    fn shown(mut answer: Value) -> String {
        answer["pod"] = "default/web".into();
        answer["scheduler"] = answer.get("scheduler").cloned().unwrap_or("default-scheduler".into());
        answer["profiles"] = answer.get("profiles").cloned().unwrap_or(json!(["default-scheduler"]));
        let text = text(&serde_json::from_value(answer).unwrap());
        assert!(text.lines().all(|line| line.chars().count() <= output::WIDTH), "{text}");
        text
    }

    #[test]
    fn a_waiting_pod_is_shown_as_in_the_documentation() {
        let removed = json!([
            {"plugin": "TaintToleration", "reason": "node(s) had untolerated taint(s)", "count": 1, "examples": ["gpu-1"]},
            {"plugin": "NodeResourcesFit", "reason": "Insufficient cpu", "count": 4, "examples": ["node-1", "node-2", "node-3"]},
        ]);
        let changes = [
            "request at most 1500m CPU (for node node-2)",
            "tolerate taint gpu=yes:NoSchedule (for node gpu-1)",
        ];
        let text =
            shown(json!({"evaluation": {"nodes": 5, "sample": 5, "removed": removed, "changes": changes}}));
        assert!(
            include_str!("../../../../../docs/scheduling.md").contains(&format!("why pod/web\n{text}```")),
            "{text}"
        );
    }

    #[test]
    fn a_bound_pod_is_shown_with_scores_and_as_an_evaluation() {
        let bound = |prefix: &str| {
            let score = |(rank, points): (usize, i64)| {
                let plugins =
                    json!([["NodeResourcesBalancedAllocation", points], ["PodTopologySpread", 200]]);
                json!({"node": format!("{prefix}{rank}"), "rank": rank, "plugins": plugins})
            };
            let scores = [(1, 75), (2, 74), (3, 70), (9, 60)].map(score);
            let evaluation = json!({"nodes": 900, "feasible": 900, "sample": 387, "scores": scores});
            shown(json!({"stage": "Bound", "node": format!("{prefix}9"), "evaluation": evaluation}))
        };
        let expected = "\
Pod default/web is bound to node worker-09.

The decision was not recorded. Evaluated now, as if the pod were new: 900 of 900
nodes are feasible. The scheduler chooses from a sample of 387.

SCORE                             worker-01   worker-02   worker-03   worker-09
NodeResourcesBalancedAllocation   75          74          70          60
PodTopologySpread                 200         200         200         200
sum                               275         274         270         260
rank                              1           2           3           9
";
        assert_eq!(bound("worker-0"), expected);
        let long = bound("ip-10-0-0-1.eu-central-1.compute.internal-");
        assert!(long.contains("\n(4) ip-10-0-0-1.eu-central-1.compute.internal-9\nSCORE  "), "{long}");
    }

    #[test]
    fn other_pods_say_who_or_what_decides() {
        let long = json!({"plugin": "InterPodAffinity", "reason": "some words ".repeat(20), "count": 2});
        let hidden =
            json!({"nodes": 2, "removed": [long], "changes": ["some words ".repeat(20)], "hidesNodes": true});
        for (answer, expected) in [
            (
                json!({"stage": "Gated", "gates": ["example.com/quota"]}),
                "gates are removed: example.com/quota.",
            ),
            (
                json!({"scheduler": "volcano"}),
                "schedulerName is volcano, but Skep serves only default-scheduler",
            ),
            (json!({"profiles": []}), "Skep's scheduler is turned off"),
            (json!({"node": "n"}), "is nominated to node n"),
            (json!({"evaluation": {}}), "the cluster has no nodes"),
            (
                json!({"evaluation": {"blocked": "claim \"\u{1b}c\" not found"}}),
                "no node is feasible: claim \"?c\" not found.",
            ),
            (json!({"evaluation": hidden}), "need permission to list nodes"),
            (
                json!({"stage": "Assigned", "node": "n", "evaluation": {"nodes": 1, "ownNode": ["Too many pods"]}}),
                "no scheduler chose its node. Evaluated now, as if the pod had no nodeName: 0 of 1 nodes are feasible. Its own node is not",
            ),
        ] {
            let text = Vec::from_iter(shown(answer).split_whitespace()).join(" ");
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn mistakes_have_remedies() {
        let missing = Status::not_found(&skep_object::GroupResource::new("", "pods"), "web");
        assert!(failure(&missing, "d", "web").ends_with("-n"));
        assert!(failure(&Status::unknown_path(), "d", "web").ends_with("upgraded"));
    }
}
