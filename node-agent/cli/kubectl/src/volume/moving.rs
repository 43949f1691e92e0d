//! `kubectl skep volume move`. All its state is in the PersistentVolume, so a second run continues where the first one has ended.

use super::progress::Progress;
use super::{call, decode, local_volumes, move_of, node_of, persistent_volumes, plan, size_text, uses};
use crate::output::{self, fill, printable_line, warning};
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bytes::Bytes;
use http::Method;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use skep_client::{
    Client as _, ClientExt as _, Collection, DeleteOptions, HttpClient, ListOptions, Patch, WriteOptions,
};
use skep_object::local_moves::{MOVE, Move, Needs, Phase, Step};
use skep_views::{NodeDetails, PodDetails, View as _, VolumeDetails};
use std::time::{Duration, Instant};

/// Time limit for one piece, and for the steps that work on the whole volume or wait for pods.
const PIECE_LIMIT: Duration = Duration::from_secs(120);
const LONG_LIMIT: Duration = Duration::from_secs(1800);
/// Interval between checks whether the pods have ended.
const PAUSE: Duration = Duration::from_millis(500);
/// Attempts to update a PersistentVolume that others change too.
const ATTEMPTS: usize = 5;

/// Moves the volumes of claims to a node; without one, calls their moves off.
pub(super) async fn run(
    client: &HttpClient,
    namespace: &str,
    claims: &[String],
    to: Option<&str>,
) -> Result<()> {
    let all = local_volumes(client).await?;
    let named = claims.iter().map(|claim| plan::find(&all, namespace, claim)).collect::<Result<Vec<_>>>()?;
    let staying = Vec::from_iter(all.iter().filter(|other| !named.contains(other) && node_of(other) != to));
    for volume in &named {
        let mut mover = Mover { client, volume: (*volume).clone(), progress: Progress::default() };
        let done = mover.run(to, &staying).await;
        drop(mover.progress);
        if let Err(error) = done {
            let rest = plan::unfinished(&mover.volume).map(|rest| format!("\n{}", fill("", &rest)));
            let error = fill("Error: ", &printable_line(&format!("{error:#}")));
            bail!("{}{}", error.trim_start_matches("Error: "), rest.unwrap_or_default());
        }
        let ((namespace, claim), node) = (volume.claim(), node_of(&mover.volume).unwrap_or_default());
        output::write(&mut std::io::stdout(), &format!("Claim {namespace}/{claim} is on node {node}.\n"))?;
        plan::unfinished(&mover.volume).inspect(|rest| eprintln!("{}", warning(rest)));
    }
    Ok(())
}

struct Mover<'a> {
    client: &'a HttpClient,
    /// The last version that was seen.
    volume: VolumeDetails,
    progress: Progress,
}

impl Mover<'_> {
    async fn run(&mut self, to: Option<&str>, staying: &[&VolumeDetails]) -> Result<()> {
        let state = move_of(&self.volume).context("cannot read the state of the move")?;
        match (state, to) {
            (None, _) => {}
            (Some(state @ Move { phase: Phase::Copying, .. }), None) => {
                let state = self.advance(&state, Phase::Returning).await?;
                self.finish(state).await?;
            }
            (Some(Move { phase: Phase::Copied | Phase::Moved, to, .. }), None) => {
                bail!(
                    "it is too late to call the move off: pods may have written to the copy on node {}",
                    to.node
                )
            }
            (Some(Move { phase: Phase::Copying, to: begun, .. }), Some(to)) if begun.node != to => {
                bail!("a move to node {} has begun", begun.node)
            }
            (Some(state), _) => self.finish(state).await?,
        }
        if let Some(to) = to.filter(|to| node_of(&self.volume) != Some(to)) {
            let state = self.begin(to, staying).await?;
            self.finish(state).await?;
        }
        Ok(())
    }

    /// Checks all that can be checked before a pod is disturbed, and points the volume at the target.
    async fn begin(&mut self, to: &str, staying: &[&VolumeDetails]) -> Result<Move> {
        self.progress.show("Checking both nodes", "");
        let source = node_of(&self.volume).unwrap_or_default();
        let (from, to) = plan::places(&self.volume, &self.node(source).await?, &self.node(to).await?)?;
        for pod in self.pods(&from.node).await? {
            plan::check_pod(&pod, &self.volume, staying)?;
            self.evict(&pod, true).await?;
        }
        let random = ring::rand::generate::<[u8; 8]>(&ring::rand::SystemRandom::new());
        let id = format!(
            "{:016x}",
            u64::from_be_bytes(random.map_err(|_| anyhow!("no random numbers"))?.expose())
        );
        let needs: Needs = self.ask(&from.node, &id, Step::Measure).await?;
        self.ask::<()>(&to.node, &id, Step::Check(needs.clone())).await?;
        let (state, former) = (Move { id, phase: Phase::Copying, from, to, needs }, move_of(&self.volume)?);
        self.patch(plan::patch(&self.volume, &state)).await.context("cannot begin the move")?;
        if let Some(former) = former {
            let (node, id) = (&plan::abandoned(&former).node, &former.id);
            let copy = format!(".{}.{id}.*", self.volume.metadata.name);
            eprintln!(
                "\r{}",
                warning(&format!("When node {node} is back, delete {copy} in its local-volumes-dir."))
            );
        }
        Ok(state)
    }

    /// Carries a move on from its phase.
    async fn finish(&mut self, mut state: Move) -> Result<()> {
        let Move { id, from, to, .. } = &state.clone();
        if state.phase == Phase::Copying {
            if !self.ask::<bool>(&to.node, id, Step::Receive(state.needs.clone())).await? {
                self.seal(&state).await?;
                self.copy(&state).await?;
                self.progress.show(&format!("Syncing the disk of {}", to.node), "");
                self.ask::<()>(&to.node, id, Step::Complete).await?;
            }
            state = self.advance(&state, Phase::Copied).await?;
        }
        let other = &plan::abandoned(&state).node.clone();
        if let Some((node, step, next)) = match state.phase {
            Phase::Copied => Some((&to.node, Step::Activate, Phase::Moved)),
            Phase::Returning => Some((&from.node, Step::Reopen, Phase::Returned)),
            _ => None,
        } {
            self.ask::<()>(node, id, step).await?;
            // They wait for a volume that will not come. None has started, so their node need not confirm their end.
            for pod in self.pods(other).await?.iter().filter(|pod| plan::is_replaced(pod)) {
                let uid = Some(pod.metadata.uid.to_string());
                let at_once =
                    DeleteOptions { grace_period_seconds: Some(0), uid, ..DeleteOptions::default() };
                let pod = Collection::core("pods").item(self.volume.claim().0, &pod.metadata.name);
                match self.client.delete(&pod, &at_once).await {
                    Err(status) if !status.is_not_found() && !status.is_conflict() => {
                        bail!("{}", status.message)
                    }
                    _ => {}
                }
            }
            state = self.advance(&state, next).await?;
        }
        self.progress.show(&format!("Removing the copy on {other}"), "");
        // The volume works without that node, so its silence is no failure.
        let is_gone = self.client.find(&Collection::core("nodes").object(other)).await?.is_none();
        if is_gone || self.ask::<()>(other, id, Step::Discard).await.is_ok() {
            let end = |volume: &VolumeDetails| {
                let version = &volume.metadata.resource_version;
                json!({"metadata": {"resourceVersion": version, "annotations": {MOVE: null}}})
            };
            self.update(&state, end).await?;
        }
        Ok(())
    }

    /// Evicts the pods, and waits until the source has taken the volume from them.
    async fn seal(&mut self, state: &Move) -> Result<()> {
        let (began, node) = (Instant::now(), &state.from.node);
        while began.elapsed() < LONG_LIMIT {
            self.refresh(state).await?;
            let pods = self.pods(node).await?;
            for pod in pods.iter().filter(|pod| pod.metadata.deletion_timestamp.is_none()) {
                plan::check_pod(pod, &self.volume, &[])?;
                self.evict(pod, false).await?;
            }
            if self.ask(node, &state.id, Step::Seal).await? {
                return Ok(());
            }
            let names = Vec::from_iter(pods.iter().map(|pod| &*pod.metadata.name)).join(", ");
            self.progress.show(&format!("Waiting for pods on {node} to end"), &format!(": {names}"));
            tokio::time::sleep(PAUSE).await;
        }
        bail!("a pod on node {node} still has the volume: see why it does not end")
    }

    /// Passes the pieces on; the next one is read while the last one is written.
    async fn copy(&mut self, state: &Move) -> Result<()> {
        let (Move { id, from, to, needs, .. }, began) = (state, Instant::now());
        let (mut piece, mut copied) = (self.step(&from.node, id, Step::Read(0)).await?, 0);
        for number in 1.. {
            let rate = size_text((copied as f64 / began.elapsed().as_secs_f64()) as u64);
            let detail =
                format!(": {} of about {}, {rate}/s", size_text(copied), size_text(needs.used.max(copied)));
            self.progress.show(&format!("Copying to {}", to.node), &detail);
            if piece.is_empty() {
                break;
            }
            copied += piece.len() as u64;
            let path = format!("{id}/piece");
            let written = self.post(&to.node, &path, piece, PIECE_LIMIT);
            (piece, _) =
                futures::future::try_join(self.step(&from.node, id, Step::Read(number)), written).await?;
        }
        Ok(())
    }

    async fn node(&self, name: &str) -> Result<NodeDetails> {
        let node = self.client.find(&Collection::core("nodes").object(name)).await?;
        let node = node.with_context(|| format!("there is no node {name}; see `kubectl get nodes`"))?;
        Ok(NodeDetails::decode(&node))
    }

    /// The pods on a node that have the volume, or wait for it.
    async fn pods(&self, node: &str) -> Result<Vec<PodDetails>> {
        let pods = Collection::core("pods").within(self.volume.claim().0);
        let pods = self.client.list(&pods, &ListOptions::fields(format!("spec.nodeName={node}"))).await?;
        let pods = pods.items.iter().map(|pod| PodDetails::decode(pod));
        Ok(pods.filter(|pod| plan::needs(pod, &self.volume, node)).collect())
    }

    async fn evict(&self, pod: &PodDetails, dry_run: bool) -> Result<()> {
        let (namespace, name) = (self.volume.claim().0, &*pod.metadata.name);
        let eviction = json!({
            "apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"namespace": namespace, "name": name},
            "deleteOptions": {"preconditions": {"uid": pod.metadata.uid}},
        });
        let mut path = Collection::core("pods").item(namespace, name).sub("eviction").path();
        path.push_str(if dry_run { "?dryRun=All" } else { "" });
        match self.client.json(Method::POST, &path, "application/json", Some(&eviction)).await {
            Err(status) if !status.is_not_found() && !status.is_conflict() => {
                bail!(
                    "cannot evict pod {name}; try later, or scale its workload down first: {}",
                    status.message
                )
            }
            _ => Ok(()),
        }
    }

    /// Reads the volume again; fails unless its move is still in this state.
    async fn refresh(&mut self, state: &Move) -> Result<()> {
        self.volume =
            decode(&*self.client.get(&persistent_volumes().object(&*self.volume.metadata.name)).await?);
        ensure!(move_of(&self.volume)?.as_ref() == Some(state), "another command has changed this move");
        Ok(())
    }

    async fn patch(&mut self, patch: Value) -> Result<(), skep_object::Status> {
        let target = persistent_volumes().object(&*self.volume.metadata.name);
        self.volume =
            decode(&*self.client.patch(&target, &Patch::Merge(patch), &WriteOptions::default()).await?);
        Ok(())
    }

    /// Changes the volume, if its move is still in this state.
    async fn update(&mut self, state: &Move, patch: impl Fn(&VolumeDetails) -> Value) -> Result<()> {
        for _ in 0..ATTEMPTS {
            self.refresh(state).await?;
            match self.patch(patch(&self.volume)).await {
                Err(status) if status.is_conflict() => {}
                done => return done.context("cannot update the PersistentVolume"),
            }
        }
        bail!("something else keeps changing the PersistentVolume")
    }

    async fn advance(&mut self, state: &Move, phase: Phase) -> Result<Move> {
        let next = Move { phase, ..state.clone() };
        self.update(state, |volume| plan::patch(volume, &next)).await?;
        Ok(next)
    }

    async fn ask<T: DeserializeOwned>(&self, node: &str, id: &str, step: Step) -> Result<T> {
        let answer = self.step(node, id, step).await?;
        serde_json::from_slice(&answer).with_context(|| format!("invalid response from node {node}"))
    }

    async fn step(&self, node: &str, id: &str, step: Step) -> Result<Bytes> {
        let is_long = matches!(step, Step::Measure | Step::Receive(_) | Step::Complete | Step::Discard);
        if is_long {
            // A node that is down must not take that long.
            uses(self.client, node).await?;
        }
        self.post(node, id, json!(step).to_string().into(), if is_long { LONG_LIMIT } else { PIECE_LIMIT })
            .await
    }

    async fn post(&self, node: &str, path: &str, body: Bytes, limit: Duration) -> Result<Bytes> {
        call(self.client, node, Method::POST, &format!("/{}/{path}", self.volume.metadata.name), body, limit)
            .await
    }
}
