//! `kubectl skep why`: the cause of an incident, or why a pod waits for a node.

mod facts;
mod objects;
mod placement;

use crate::agents::Viewer;
use crate::exit::{self, ExitCodes};
use crate::period::{self, HOUR, MINUTE, Period, PeriodFlags};
use crate::{Output, output, trace};
use anyhow::{Result, bail};
use jiff::Timestamp;
use serde_json::Value;
use skep_client::HttpClient;
use skep_client::placement::{Placement, Stage};
use skep_diagnosis::{Answer, Verdict, diagnose, worst_time};
pub(crate) use skep_diagnosis::{Target, TargetKind};
use skep_object::names::dns1123_subdomain;
use std::time::Duration;

/// The kinds with kubectl's short names for them. Plurals are accepted, too. `None` is an autoscaler, which stands for its workload.
const KINDS: [(Option<TargetKind>, &[&str]); 8] = [
    (None, &["horizontalpodautoscaler", "hpa"]),
    (Some(TargetKind::Pod), &["pod", "po"]),
    (Some(TargetKind::Service), &["service", "svc"]),
    (
        Some(TargetKind::Workload),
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
    (Some(TargetKind::Ingress), &["ingress", "ingresses", "ing"]),
    (Some(TargetKind::HttpRoute), &["httproute"]),
    (Some(TargetKind::Gateway), &["gateway", "gtw"]),
    (Some(TargetKind::Node), &["node", "no"]),
];

/// Arguments of the command.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// What to explain: service/NAME, deployment/NAME, statefulset/NAME, daemonset/NAME, job/NAME, cronjob/NAME, workload/NAME, hpa/NAME,
    /// ingress/NAME, httproute/NAME, gateway/NAME, node/NAME or pod/NAME. A name alone is that of a pod.
    #[arg(value_name = "KIND/NAME", value_parser = object)]
    object: (Option<TargetKind>, String),
    #[command(flatten)]
    period: PeriodFlags,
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
pub(crate) fn object(text: &str) -> Result<(Option<TargetKind>, String), &'static str> {
    let (kind, name) = text.split_once('/').unwrap_or(("pod", text));
    let kind = kind.split('.').next().unwrap_or_default().to_lowercase();
    let is_meant = |name: &&str| kind == *name || kind.strip_suffix('s') == Some(name);
    let known = KINDS.iter().find(|(_, names)| names.iter().any(is_meant));
    let known = known.filter(|_| dns1123_subdomain(name, false).is_empty());
    known
        .map(|(kind, _)| (*kind, name.to_owned()))
        .ok_or("write service/NAME, deployment/NAME, ingress/NAME, node/NAME or pod/NAME, and set the namespace with -n")
}

/// The hour of a long period around its worst time, which is given by its ages before `end`; without any, the last hour.
fn hour_of(period: Period, end: u32, worst: Option<(f64, f64)>) -> Period {
    let (from, until) = worst.map_or((0, 0), |(from, until)| (from as u32, until as u32));
    let after = HOUR.saturating_sub(from.saturating_sub(until)) / 2;
    match until.saturating_sub(after) {
        0 => Period { seconds: HOUR, ..period },
        age => Period {
            seconds: period.seconds.saturating_sub(age).clamp(MINUTE, HOUR),
            until: Some(end.saturating_sub(age)),
        },
    }
}

/// Names the cause of the target's trouble. Fails if the target does not exist; whatever else cannot be read is part of the answer.
pub(crate) async fn incident(viewer: &Viewer, target: &Target, period: Option<Period>) -> Result<Answer> {
    let has_past = !matches!(target.kind, TargetKind::Node | TargetKind::Gateway);
    if !has_past && period.is_some_and(|period| period.until.is_some()) {
        bail!("only the present of {target} is known; leave out --until, or ask about a Service or a route");
    }
    let Some(long) = period.filter(|period| has_past && period.seconds > HOUR) else {
        return examine(viewer, target, period).await;
    };
    let step = if long.seconds > 12 * HOUR { HOUR } else { 10 * MINUTE };
    let facts = facts::gather(viewer, target, &long.query(step)).await?;
    let (worst, kept) = worst_time(&facts, target);
    let mut answer =
        examine(viewer, target, Some(hour_of(long, facts.now.as_second() as u32, worst))).await?;
    let seconds = period::length(kept.min(long.seconds.into()));
    answer.unseen.push(match worst {
        Some(_) => format!("Of the {seconds} with figures, only the hour with the most failures or the longest times was examined."),
        None => format!("Of the {seconds} with figures, only the last hour was examined: no other had failures or longer times."),
    });
    Ok(answer)
}

/// The answer for at most an hour.
async fn examine(viewer: &Viewer, target: &Target, period: Option<Period>) -> Result<Answer> {
    let hour = Period { seconds: HOUR, until: period.and_then(|period| period.until) };
    let mut facts = facts::gather(viewer, target, &hour.query(facts::STEP)).await?;
    let since = period.map(|period| Duration::from_secs(period.seconds.into()));
    let answer = diagnose(&facts, target, since);
    let has_changes = objects::read_changes(&viewer.client, &answer, &mut facts).await;
    let mut answer = if has_changes { diagnose(&facts, target, since) } else { answer };
    if let Some(ends) = &answer.refused
        && let Ok(Some(fault)) =
            tokio::time::timeout(facts::TIMEOUT, trace::listener_fault(&viewer.client, ends)).await
    {
        answer.evidence.insert(
            0,
            std::mem::replace(&mut answer.summary, format!("Connections are refused, because {fault}.")),
        );
    }
    Ok(answer)
}

/// Prints the answer.
pub(crate) async fn run(client: &HttpClient, namespace: &str, options: &Options) -> Result<()> {
    let (kind, name) = match &options.object {
        (Some(kind), name) => (*kind, name.clone()),
        (None, name) => (TargetKind::Workload, objects::scaled_by(client, namespace, name).await?),
    };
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
        let answer =
            incident(&Viewer::new(client, namespace), &target, options.period.period(Timestamp::now())?)
                .await?;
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
                assert_eq!(object(text).ok(), expected.map(|kind| (Some(kind), "a".to_owned())), "{text}");
            }
        }
    }

    #[test]
    fn of_a_long_period_the_worst_hour_is_examined() {
        let hour = |until, worst| hour_of(Period { seconds: 10 * HOUR, until }, 100 * HOUR, worst);
        let ending = |until| Period { seconds: HOUR, until: Some(until) };
        assert_eq!(hour(None, None), Period::last(HOUR));
        assert_eq!(hour(None, Some((1200.0, 600.0))), Period::last(HOUR));
        assert_eq!(hour(None, Some((7200.0, 3600.0))), ending(99 * HOUR));
        assert_eq!(hour(None, Some((4200.0, 3600.0))), ending(99 * HOUR + 25 * MINUTE));
        assert_eq!(hour(Some(100 * HOUR), Some((600.0, 0.0))), ending(100 * HOUR));
        assert_eq!(
            hour(None, Some((36_000.0, 35_400.0))),
            Period { seconds: 35 * MINUTE, ..ending(90 * HOUR + 35 * MINUTE) }
        );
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
