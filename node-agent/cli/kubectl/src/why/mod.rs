//! `kubectl skep why`: the cause of an incident, or why a pod waits for a node.

mod facts;
mod objects;
mod placement;

use crate::agents::HOUR;
use crate::exit::{self, ExitCodes};
use crate::flows::history::seconds;
use crate::{Output, output};
use anyhow::{Result, bail};
use serde_json::Value;
use skep_client::HttpClient;
use skep_client::placement::{Placement, Stage};
use skep_diagnosis::{Answer, Verdict, diagnose};
pub(crate) use skep_diagnosis::{Target, TargetKind};
use skep_object::names::dns1123_subdomain;
use std::time::Duration;

/// The kinds with kubectl's short names for them. Plurals are accepted, too.
const KINDS: [(TargetKind, &[&str]); 7] = [
    (TargetKind::Pod, &["pod", "po"]),
    (TargetKind::Service, &["service", "svc"]),
    (
        TargetKind::Workload,
        &[
            "workload",
            "deployment",
            "deploy",
            "statefulset",
            "sts",
            "daemonset",
            "ds",
            "job",
            "cronjob",
            "cj",
        ],
    ),
    (TargetKind::Ingress, &["ingress", "ingresses", "ing"]),
    (TargetKind::HttpRoute, &["httproute"]),
    (TargetKind::Gateway, &["gateway", "gtw"]),
    (TargetKind::Node, &["node", "no"]),
];

/// Arguments of the command.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// What to explain: service/NAME, deployment/NAME, statefulset/NAME, daemonset/NAME, job/NAME, cronjob/NAME, workload/NAME,
    /// ingress/NAME, httproute/NAME, gateway/NAME, node/NAME or pod/NAME. A name alone is that of a pod.
    #[arg(value_name = "KIND/NAME", value_parser = object)]
    object: (TargetKind, String),
    /// Also explain an incident that has ended within this time, such as 30m; at most 1h. Default: 5m.
    #[arg(long, value_name = "TIME", value_parser = since)]
    since: Option<u32>,
    /// For a pod that has a node: show the scheduler's filters and scores instead.
    #[arg(long, conflicts_with = "since")]
    scheduling: bool,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    output: Output,
    #[command(flatten)]
    codes: ExitCodes,
}

/// Parses `KIND/NAME`. As in kubectl's output, the kind may have its group.
pub(crate) fn object(text: &str) -> Result<(TargetKind, String), &'static str> {
    let (kind, name) = text.split_once('/').unwrap_or(("pod", text));
    let kind = kind.split('.').next().unwrap_or_default().to_lowercase();
    let is_meant = |name: &&str| kind == *name || kind.strip_suffix('s') == Some(name);
    let known = KINDS.iter().find(|(_, names)| names.iter().any(is_meant));
    let known = known.filter(|_| dns1123_subdomain(name, false).is_empty());
    known
        .map(|(kind, _)| (*kind, name.to_owned()))
        .ok_or("write service/NAME, deployment/NAME, ingress/NAME, node/NAME or pod/NAME, and set the namespace with -n")
}

/// Parses a time for which the nodes have figures.
fn since(text: &str) -> Result<u32, &'static str> {
    let since = seconds(text)?;
    if since <= HOUR { Ok(since) } else { Err("the nodes keep only the last hour; write at most 1h") }
}

/// Names the cause of the target's trouble. Fails if the target does not exist; whatever else cannot be read is part of the answer.
pub(crate) async fn incident(
    client: &HttpClient,
    target: &Target,
    since: Option<Duration>,
) -> Result<Answer> {
    let mut facts = facts::gather(client, target).await?;
    let answer = diagnose(&facts, target, since);
    let has_changes = objects::read_changes(client, &answer, &mut facts).await;
    Ok(if has_changes { diagnose(&facts, target, since) } else { answer })
}

/// Prints the answer.
pub(crate) async fn run(client: &HttpClient, namespace: &str, options: &Options) -> Result<()> {
    let (kind, name) = options.object.clone();
    let target = Target { kind, namespace: namespace.to_owned(), name };
    let mut json = match kind {
        TargetKind::Pod => placement::read(client, namespace, &target.name).await?,
        _ if options.scheduling => bail!("--scheduling explains only pods; write pod/NAME"),
        _ => Value::Object(serde_json::Map::new()),
    };
    let placement: Placement = serde_json::from_value(json.clone())?;
    let has_node = matches!(placement.stage, Stage::Bound | Stage::Assigned);
    let (text, verdict) = if kind == TargetKind::Pod && (options.scheduling || !has_node) {
        (placement::text(&placement), if has_node { Verdict::Healthy } else { Verdict::Cause })
    } else {
        let since = options.since.map(|seconds| Duration::from_secs(seconds.into()));
        let answer = incident(client, &target, since).await?;
        // For a pod, the fields of its placement stay.
        if let (Some(all), Value::Object(more)) = (json.as_object_mut(), serde_json::to_value(&answer)?) {
            all.extend(more);
        }
        (answer.text(), answer.verdict)
    };
    let text = if options.output == Output::Json { format!("{json:#}\n") } else { text };
    output::write(&mut std::io::stdout(), &text)?;
    result(verdict, options.codes)
}

/// How the command ends.
fn result(verdict: Verdict, codes: ExitCodes) -> Result<()> {
    match verdict {
        Verdict::Cause if codes.are_detailed => Err(codes.problem("the output names a problem".to_owned())),
        Verdict::Unknown if codes.are_detailed => bail!(exit::INCOMPLETE),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_are_written_as_for_kubectl() {
        for (texts, expected) in [
            (&["a", "pod/a", "pods/a", "po/a"][..], Some(TargetKind::Pod)),
            (&["svc/a", "Services/a"], Some(TargetKind::Service)),
            (&["deploy/a", "deployment.apps/a", "sts/a", "ds/a", "workload/a"], Some(TargetKind::Workload)),
            (&["ing/a", "ingresses/a"], Some(TargetKind::Ingress)),
            (&["pod/", "secret/a", "service/shop/a", "service/a?b"], None),
        ] {
            for text in texts {
                assert_eq!(object(text).ok(), expected.map(|kind| (kind, "a".to_owned())), "{text}");
            }
        }
    }

    #[test]
    fn only_the_last_hour_can_be_asked_about() {
        assert_eq!(["1h", "61m"].map(|text| since(text).ok()), [Some(3600), None]);
    }

    #[test]
    fn the_verdict_changes_the_exit_code() {
        let codes = |are_detailed| {
            [Verdict::Healthy, Verdict::Cause, Verdict::Unknown].map(|verdict| {
                result(verdict, ExitCodes { are_detailed }).err().map_or(0, |error| exit::code(&error))
            })
        };
        assert_eq!((codes(false), codes(true)), ([0, 0, 0], [0, 3, 1]));
    }
}
