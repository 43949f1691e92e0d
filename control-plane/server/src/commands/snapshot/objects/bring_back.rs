//! Creates objects of a snapshot in the running cluster, through its API. The work can be repeated after a failure or an interruption.

use super::item::{Item, NAMESPACES, VOLUMES, collection_path, version_path};
use super::plan::{self, AWAITS_OWNERS, Plan, Step};
use crate::commands::progress::Progress;
use anyhow::{Result, anyhow, bail};
use http::Method;
use serde_json::{Value, json};
use skep_client::HttpClient;
use skep_client::net::quote;
use skep_object::json::{annotation, is_deleting, list};
use skep_object::{Status, local_volumes};
use skep_settings::snapshot::BringBack;
use skep_views::discovery::{ApiResource, ApiResources};
use skep_views::{FromTree, Header, PersistentVolumeClaim, Reference, Text, VolumeDetails, VolumePhase};
use std::collections::HashMap;
use std::time::{Duration, Instant};

const PAUSE: Duration = Duration::from_millis(100);
/// Longest wait for the end of a deletion, for a new kind to be served, and for claims to be bound.
const PATIENCE: Duration = Duration::from_secs(120);
/// Attempts at an object that others change at the same time.
const ATTEMPTS: usize = 5;

/// What has become of an object.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Created,
    Replaced,
    Exists,
    /// Its controller exists, and does not need it.
    Needless,
}

/// The state of the work.
pub(super) struct Work<'a> {
    client: &'a HttpClient,
    flags: &'a BringBack,
    root: &'a Item,
    all: &'a [Item],
    has_created_namespace: bool,
    notes: Vec<String>,
    problems: Vec<String>,
}

impl<'a> Work<'a> {
    /// Brings `root` back, which is one of `all` objects of a snapshot. Returns whether everything is there.
    pub(super) async fn run(
        client: &'a HttpClient,
        flags: &'a BringBack,
        root: &'a Item,
        all: &'a [Item],
    ) -> Result<bool> {
        let mut work = Work {
            client,
            flags,
            root,
            all,
            has_created_namespace: false,
            notes: Vec::new(),
            problems: Vec::new(),
        };
        work.wait_for_deletion().await?;
        let plan = Plan::new(root, all);
        work.notes.extend(plan.finished.iter().map(|item| format!("{item} had finished, and is left out.")));
        let (mut held, mut done) = (HashMap::new(), Vec::new());
        for &(step, item) in &plan.items {
            if let Some(missing) = held.get(item.uid()) {
                work.problems.push(format!("{item} is left as it is, because it needs {missing}."));
                continue;
            }
            match work.bring(step, item).await {
                Ok(Outcome::Needless) => {}
                Ok(outcome) => {
                    let word = match outcome {
                        Outcome::Created => "created",
                        Outcome::Replaced => "replaced",
                        _ => "exists",
                    };
                    println!("{word:<9}{item}");
                    work.has_created_namespace |= step == Step::Namespace && outcome == Outcome::Created;
                    done.push((item, outcome));
                }
                Err(error) if step == Step::Namespace => {
                    return Err(error.context(format!("cannot create {item}")));
                }
                Err(error) => {
                    work.problems.push(format!("{item}: {error:#}."));
                    held.extend(plan.held_by(item).into_iter().map(|other| (other.uid(), item)));
                }
            }
        }
        let (is_complete, start) = (work.problems.is_empty(), Instant::now());
        let mut has_changed = done.iter().any(|(_, outcome)| *outcome != Outcome::Exists);
        for (item, _) in done.iter().filter(|(item, _)| !item.owners().is_empty()) {
            match work.set_owners(item, is_complete).await {
                Ok(has_set) => has_changed |= has_set,
                Err(error) => work.problems.push(format!("{item} has no owners yet: {error:#}.")),
            }
        }
        for (claim, _) in done.iter().filter(|(item, _)| plan::had_volume(item)) {
            let is_waiting = |claim: &Value| {
                let PersistentVolumeClaim { spec, status, .. } = PersistentVolumeClaim::from_tree(claim);
                !spec.volume_name.is_empty() && status.phase != VolumePhase::Bound
            };
            if work.wait_while(claim, "its volume", start, is_waiting).await? {
                work.problems
                    .push(format!("{claim} is not bound to its volume: see `kubectl describe pvc`."));
            }
        }
        if is_complete
            && !has_changed
            && root.kind() != NAMESPACES
            && !work.get(&root.path()).await?.is_some_and(|live| plan::has_same_content(root, &live))
        {
            let remedy =
                if plan::is_replaceable(root, root) { "pass --overwrite" } else { "delete it first" };
            work.problems.push(format!(
                "{root} exists with other content, and was not changed: to replace it, {remedy}."
            ));
        }
        work.report()
    }

    fn report(&self) -> Result<bool> {
        let mut out = String::new();
        for (title, lines) in [("NOTES", &self.notes), ("PROBLEMS", &self.problems)] {
            if !lines.is_empty() {
                out += &format!("\n{title}\n");
            }
            lines.iter().try_for_each(|line| skep_import::list_item(&mut out, "-", line))?;
        }
        match self.problems.is_empty() {
            true => println!("{out}\n{} is back.", self.root),
            false => println!("{out}\nNot everything is back. Solve the problems, and repeat the command."),
        }
        Ok(self.problems.is_empty())
    }

    async fn get(&self, path: &str) -> Result<Option<Value>, Status> {
        match self.client.json(Method::GET, path, "", None).await {
            Err(status) if status.is_not_found() => Ok(None),
            found => found.map(Some),
        }
    }

    async fn write(&self, method: Method, path: &str, body: &Value) -> Result<Value, Status> {
        let format =
            if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
        // A mistake that was stored must not keep its object from coming back.
        self.client.json(method, &format!("{path}?fieldValidation=Warn"), format, Some(body)).await
    }

    /// Waits while an object exists and is in a state. Returns whether it still is at the time limit.
    async fn wait_while(
        &self,
        item: &Item,
        what: &str,
        start: Instant,
        state: impl Fn(&Value) -> bool,
    ) -> Result<bool> {
        let progress = Progress::new();
        while self.get(&item.path()).await?.as_ref().is_some_and(&state) {
            if start.elapsed() > PATIENCE {
                return Ok(true);
            }
            progress.show(&format!("{item}: waiting for {what}"));
            tokio::time::sleep(PAUSE).await;
        }
        Ok(false)
    }

    async fn wait_for_deletion(&self) -> Result<()> {
        let (root, namespace) = (self.root, self.root.namespace());
        if !namespace.is_empty()
            && self.get(&format!("/api/v1/namespaces/{namespace}")).await?.is_none_or(|it| is_deleting(&it))
        {
            bail!("the namespace {namespace} was deleted: bring back namespace/{namespace}, or create it");
        }
        if self.wait_while(root, "the end of its deletion", Instant::now(), is_deleting).await? {
            bail!(
                "{root} is still being deleted: see its finalizers in `kubectl describe`, and repeat the command"
            );
        }
        Ok(())
    }

    async fn bring(&mut self, step: Step, item: &Item) -> Result<Outcome> {
        let (mut attempts, start) = (0, Instant::now());
        loop {
            let error = match self.attempt(item).await {
                Ok(outcome) => return Ok(outcome),
                Err(error) => error,
            };
            let status = error.downcast_ref::<Status>();
            if step == Step::Custom
                && status.is_some_and(Status::is_not_found)
                && start.elapsed() < PATIENCE / 10
            {
                // Its definition is not served yet.
                tokio::time::sleep(PAUSE).await;
            } else if attempts < ATTEMPTS
                && status.is_some_and(|status| status.is_conflict() || status.is_already_exists())
            {
                attempts += 1;
            } else {
                return Err(error);
            }
        }
    }

    async fn attempt(&mut self, item: &Item) -> Result<Outcome> {
        let (mut body, note) = plan::body(item);
        let has_volume = plan::had_volume(item);
        if let Some(live) = self.get(&item.path()).await? {
            return self.existing(item, body, &live, has_volume).await;
        }
        if let Some(controller) =
            item.controller().filter(|_| plan::is_history(item) && item.uid() != self.root.uid())
            && self.owner(item, controller).await?.is_some()
        {
            return Ok(Outcome::Needless);
        }
        if item.kind() == VOLUMES && !plan::keeps_data(&item.view()) {
            bail!("its data was deleted with it");
        }
        if has_volume {
            return self.claim(item, body).await.map(|()| Outcome::Created);
        }
        let mut taken = Vec::new();
        while let Err(status) = self.write(Method::POST, &item.collection(), &body).await {
            let is_service = item.kind() == ("core", "services");
            let more = if is_service { plan::without_taken(&mut body, &status) } else { Vec::new() };
            if more.is_empty() {
                return Err(status.into());
            }
            taken.extend(more);
        }
        self.notes.extend(taken.iter().map(|taken| {
            format!(
                "The former {taken} of {item} is not available, so it has another one: see `kubectl get`."
            )
        }));
        self.notes.extend(note.map(|note| format!("{item} {note}.")));
        Ok(Outcome::Created)
    }

    async fn existing(
        &self,
        item: &Item,
        mut body: Value,
        live: &Value,
        has_volume: bool,
    ) -> Result<Outcome> {
        if is_deleting(live) {
            bail!("it is still being deleted");
        }
        let volume = plan::volume_name(item);
        if has_volume
            && PersistentVolumeClaim::from_tree(live).spec.volume_name.non_empty() != Some(volume.as_str())
            && !self.flags.empty_volumes
        {
            bail!(
                "a new claim has its name, without the volume {volume}: delete that claim and its workload, or keep it with --empty-volumes"
            );
        }
        // A controller has made this account for the new namespace.
        let is_blank = self.has_created_namespace && item.is(("core", "serviceaccounts"), "default");
        if !(is_blank || self.flags.overwrite && plan::is_replaceable(item, self.root)) {
            return Ok(Outcome::Exists);
        }
        plan::remove(&mut body, "/metadata/annotations", &[AWAITS_OWNERS]);
        for field in ["resourceVersion", "ownerReferences", "finalizers"] {
            body["metadata"][field] = live["metadata"][field].clone();
        }
        if item.kind() == ("core", "services") {
            // The server keeps the present ones.
            plan::remove(&mut body, "/spec", &["clusterIP", "clusterIPs", "healthCheckNodePort"]);
        }
        self.write(Method::PUT, &item.path(), &body).await?;
        Ok(if is_blank { Outcome::Created } else { Outcome::Replaced })
    }

    /// Creates a claim that can be bound only to its former volume.
    async fn claim(&mut self, item: &Item, mut body: Value) -> Result<()> {
        let name = &*plan::volume_name(item);
        let path = format!("/api/v1/persistentvolumes/{}", quote(name));
        let volume = self.get(&path).await?;
        match plan::reservation(
            item,
            volume.as_ref(),
            self.all.iter().find(|former| former.is(VOLUMES, name)),
        ) {
            Ok(patch) => {
                self.write(Method::PATCH, &path, &patch).await?;
                // If this fails, the volume stays reserved, so that its data outlasts the search for the cause.
                self.write(Method::POST, &item.collection(), &body).await?;
                self.notes.push(format!("{item} has its former volume {name}."));
                let all = self.get("/api/v1/persistentvolumes").await?.unwrap_or_default();
                self.notes.extend(plan::later_volumes(item, &skep_views::items::<VolumeDetails>(&all)).map(|(other, end)| {
                    format!("A later claim of that name has left NEWER data in the volume {other}, which is kept until {end}.")
                }));
                if let Some(node) = volume.as_ref().and_then(|volume| annotation(volume, local_volumes::NODE))
                    && self.get(&format!("/api/v1/nodes/{}", quote(node))).await?.is_none()
                {
                    self.problems.push(format!(
                        "The data of {item} is on the node {node}, which is gone: join it again."
                    ));
                }
            }
            Err(why) if self.flags.empty_volumes => {
                plan::remove(&mut body, "/spec", &["volumeName"]);
                self.write(Method::POST, &item.collection(), &body).await?;
                self.notes.push(format!("{item} is EMPTY: {why}."));
            }
            Err(why) => bail!("{why}. To go on with an empty volume, pass --empty-volumes"),
        }
        Ok(())
    }

    /// The UID of the object that has the name of an owner now.
    async fn owner(&self, item: &Item, former: &Reference) -> Result<Option<Text>> {
        let resources = self.get(&version_path(&former.api_version)).await?.unwrap_or_default();
        let ApiResources { resources } = ApiResources::from_tree(&resources);
        let is_its = |resource: &&ApiResource| former.kind == *resource.kind && !resource.name.contains('/');
        let Some(resource) = resources.iter().find(is_its) else { return Ok(None) };
        let namespace = if resource.namespaced { item.namespace() } else { "" };
        let collection = collection_path(&former.api_version, namespace, &resource.name);
        let live = self.get(&format!("{collection}/{}", quote(&former.name))).await?;
        Ok(live.filter(|live| !is_deleting(live)).map(|live| Header::from_tree(&live).metadata.uid))
    }

    /// Gives an object that awaits its owners those that exist. Unless the work `is_complete`, it goes on waiting for missing ones.
    /// Returns whether it has changed.
    async fn set_owners(&mut self, item: &Item, is_complete: bool) -> Result<bool> {
        let live = self.get(&item.path()).await?;
        let Some(live) = live.filter(|live| annotation(live, AWAITS_OWNERS).is_some()) else {
            return Ok(false);
        };
        let mut owners = Vec::new();
        // The references are written back with all their fields.
        for mut reference in list(&item.object, "/metadata/ownerReferences").iter().cloned() {
            let former = Reference::from_tree(&reference);
            match self.owner(item, &former).await? {
                Some(uid) => {
                    reference["uid"] = json!(uid);
                    owners.push(reference);
                }
                None if !is_complete => return Ok(false),
                None => self
                    .notes
                    .push(format!("{item} is without its owner, the {} {}.", former.kind, former.name)),
            }
        }
        let metadata = json!({"uid": Header::from_tree(&live).metadata.uid, "ownerReferences": owners, "annotations": {AWAITS_OWNERS: null}});
        match self.write(Method::PATCH, &item.path(), &json!({"metadata": metadata})).await {
            // Its controller has adopted and deleted it.
            Err(status) if status.is_not_found() => Ok(true),
            written => written.map(|_| true).map_err(|status| anyhow!(status)),
        }
    }
}
