//! `kubectl skep volume list`.

use super::{local_volumes, move_of, node_of, plan, size_text, uses};
use crate::output::{self, printable_line, warning};
use crate::{AT_ONCE, Output, render};
use anyhow::{Result, ensure};
use futures::StreamExt as _;
use serde_json::{Value, json};
use skep_client::HttpClient;
use skep_object::local_moves::{Move, Phase};
use skep_object::local_volumes::KEPT_UNTIL;
use skep_views::VolumeDetails;
use std::collections::{BTreeMap, BTreeSet};

fn state(volume: &VolumeDetails) -> String {
    match (move_of(volume), volume.metadata.annotations.get(KEPT_UNTIL)) {
        (Ok(Some(Move { phase: Phase::Copying | Phase::Copied, to, .. })), _) => {
            format!("moving to {}", to.node)
        }
        (Ok(Some(Move { phase: Phase::Returning, .. })), _) => "move called off".to_owned(),
        (Err(_), _) => "move unknown".to_owned(),
        (_, Some(end)) => format!("kept until {end}"),
        _ => volume.phase.as_str().to_lowercase(),
    }
}

pub(super) async fn run(client: &HttpClient, namespace: Option<&str>, output: Output) -> Result<()> {
    let mut volumes = local_volumes(client).await?;
    volumes.retain(|volume| namespace.is_none_or(|namespace| volume.claim().0 == namespace));
    volumes.sort_by(|one, other| one.claim().cmp(&other.claim()));
    let nodes = BTreeSet::from_iter(volumes.iter().map(|volume| node_of(volume).unwrap_or_default()));
    let answers = futures::stream::iter(nodes).map(|node| async move { (node, uses(client, node).await) });
    let answers: BTreeMap<_, _> = answers.buffered(AT_ONCE).collect().await;
    let (mut rows, mut objects) = (render::table(&["CLAIM", "NODE", "SIZE", "USED", "STATE"]), Vec::new());
    // Several deleted claims can have one name, and `kubectl delete pv` needs that of the volume.
    let mut kept = render::table(&["VOLUME OF A DELETED CLAIM", "KEPT UNTIL"]);
    for volume in &volumes {
        let (name, kept_until) = (&*volume.metadata.name, volume.metadata.annotations.get(KEPT_UNTIL));
        kept.extend(kept_until.map(|end| [name, end].map(printable_line).into()));
        let ((namespace, claim), node) = (volume.claim(), node_of(volume).unwrap_or_default());
        let used = answers.get(node).and_then(|answer| answer.as_ref().ok()?.get(name).copied());
        let size = &*volume.spec.capacity;
        let row = [
            &format!("{namespace}/{claim}"),
            node,
            size,
            &used.map_or("?".to_owned(), size_text),
            &state(volume),
        ];
        rows.push(row.map(printable_line).into());
        objects.push(json!({
            "volume": name, "namespace": namespace, "claim": claim, "node": node, "size": size, "usedBytes": used,
            "state": state(volume), "keptUntil": kept_until,
        }));
    }
    let text = match output {
        Output::Table if kept.len() > 1 => format!("{}\n{}", render::lines(&rows), render::lines(&kept)),
        Output::Table => render::lines(&rows),
        Output::Json => format!("{:#}\n", Value::from(objects)),
    };
    output::write(&mut std::io::stdout(), &text)?;
    volumes.iter().filter_map(plan::unfinished).for_each(|text| eprintln!("{}", warning(&text)));
    for error in answers.values().filter_map(|answer| answer.as_ref().err()) {
        eprintln!("{}", warning(&format!("{error:#}")));
    }
    ensure!(answers.values().all(Result::is_ok), "the use of some volumes is unknown");
    Ok(())
}
