//! Applies the folder whenever it has changed, and deletes what was removed from it if that is asked for.

use crate::documents::Document;
use crate::folder::{Content, Listing};
use crate::prune::{MANIFEST, Pruned, Pruner};
use crate::record::{Address, RECORD, Record, address, target};
use serde_json::{Value, json};
use skep_api::{FieldValidation, ResourceTable};
use skep_base::Backoff;
use skep_client::{Client, ClientExt as _, Collection, Patch, WriteOptions};
use skep_object::budget::cut_owned;
use skep_object::json::{annotation, list, text};
use skep_object::{Object, Reason, Status};
use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The folder is listed this often, and read when two lists in a row are equal: a file may still be written otherwise.
const POLL: Duration = Duration::from_secs(2);
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
const MANAGER: &str = "skep-manifests";
/// The API group of k3s' HelmCharts, whose definitions an import keeps.
const HELM: &str = "helm.cattle.io";
const NO_HELM: &str = "no controller acts on it, and Skep has none for HelmCharts: install the chart with helm, and remove this manifest";
/// Maximum number of problems in the record, and their length in bytes.
const PROBLEMS: (usize, usize) = (50, 1000);

/// The settings of a server.
#[derive(Clone, Debug)]
pub struct Config {
    /// The folder.
    pub dir: PathBuf,
    /// Whether objects are deleted that were removed from it.
    pub prunes: bool,
    /// What tells this server from the others. A server deletes only what its own folder had, since that of another one may differ.
    pub server: String,
}

struct Applier<T> {
    client: Arc<dyn Client>,
    table: T,
    config: Config,
    hasher: RandomState,
    /// The UIDs of the objects that are applied, by the hash of their documents.
    applied: HashMap<u64, String>,
}

/// Applies the folder until the future is dropped. `table` returns the kinds that are served.
pub async fn run(client: Arc<dyn Client>, table: impl Fn() -> ResourceTable + Send + Sync, config: Config) {
    let dir = config.dir.clone();
    let mut applier = Applier { client, table, config, hasher: RandomState::new(), applied: HashMap::new() };
    let (mut before, mut read) = (None, None::<Listing>);
    // Kept until everything is applied, with the time of the next attempt.
    let (mut unfinished, mut delays) = (None::<(Content, Instant)>, RETRY.delays());
    loop {
        let dir = dir.clone();
        let Ok(listing) = tokio::task::spawn_blocking(move || Listing::of(&dir)).await else { return };
        let is_stable = before.replace(listing.clone()).as_ref() == Some(&listing);
        if is_stable && read.as_ref() != Some(&listing) {
            read = Some(listing.clone());
            let Ok(content) = tokio::task::spawn_blocking(move || listing.read()).await else { return };
            unfinished = Some((content, Instant::now()));
            delays.reset();
        }
        if let Some((content, _)) = unfinished.take_if(|(_, due)| is_stable && *due <= Instant::now()) {
            let outcome = applier.pass(&content).await;
            if let Err(status) = &outcome {
                tracing::warn!(%status, "cannot record the state of the manifests; trying again");
            }
            if outcome != Ok(true) {
                // A file that could not be read may be readable by then.
                let again = read.clone().filter(|_| !content.problems.is_empty());
                let content = match again {
                    Some(listing) => {
                        tokio::task::spawn_blocking(move || listing.read()).await.unwrap_or(content)
                    }
                    None => content,
                };
                unfinished = Some((content, Instant::now() + delays.failed()));
            }
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Sets or removes the annotation [`MANIFEST`]. A manifest that was saved from a cluster may have it already.
fn mark(tree: &mut Value, file: Option<&str>) {
    let Some(metadata) = tree["metadata"].as_object_mut() else { return };
    match (metadata.get_mut("annotations").and_then(Value::as_object_mut), file) {
        (Some(all), Some(file)) => all.insert(MANIFEST.into(), file.into()),
        (Some(all), None) => all.remove(MANIFEST),
        (None, Some(file)) => metadata.insert("annotations".into(), json!({MANIFEST: file})),
        (None, None) => None,
    };
}

/// Why an object was refused. Messages may quote values, which those who read the record must not learn of a Secret.
fn refusal(document: &Document, status: Status) -> String {
    if document.gvk.kind != "Secret" || status.reason == Reason::NotFound {
        return status.message;
    }
    format!("{}: `kubectl apply --server-side --dry-run=server -f FILE` says why", status.reason.as_str())
}

impl<T: Fn() -> ResourceTable> Applier<T> {
    /// Applies what has changed, and writes the record. Returns whether nothing is left to do.
    async fn pass(&mut self, content: &Content) -> Result<bool, Status> {
        let record_at = Collection::core("configmaps").item(RECORD.0, RECORD.1);
        let before = match self.client.get(&record_at).await {
            Err(status) if status.is_not_found() => Record::default(),
            found => Record::read(&*found?),
        };
        let mut problems = content.problems.clone();
        let (mut applied, mut objects, mut places) = (HashMap::new(), BTreeMap::new(), HashMap::new());
        for document in &content.documents {
            match self.apply(document, &mut places).await {
                Ok((hash, uid, address)) => {
                    applied.insert(hash, uid.clone());
                    objects.extend((!document.is_never_deleted()).then_some((uid, address)));
                }
                Err(why) => problems
                    .push(format!("{}: {} {}: {why}", document.place, document.gvk.kind, document.name)),
            }
        }
        self.applied = applied;
        if !self.config.prunes {
            objects.clear();
        } else if before.server == self.config.server {
            // A file with an error may still have the object, and a folder without files may not be mounted.
            let is_certain =
                problems.is_empty() && !(content.digest.is_empty() && content.empty_subfolders.is_empty());
            let mut pruner = Pruner::new(&*self.client, (self.table)(), content);
            for (uid, address) in &before.objects {
                if is_certain && !objects.contains_key(uid) {
                    match pruner
                        .prune(uid, address)
                        .await
                        .unwrap_or_else(|status| Pruned::Refused(status.message))
                    {
                        Pruned::Done => continue,
                        Pruned::Skipped => {}
                        Pruned::Refused(why) => problems.push(format!(
                            "cannot delete {}, which no manifest has any more: {why}",
                            target(address).path()
                        )),
                    }
                }
                objects.entry(uid.clone()).or_insert_with(|| address.clone());
            }
        }
        let problems: Vec<String> =
            problems.into_iter().take(PROBLEMS.0).map(|one| cut_owned(one, PROBLEMS.1)).collect();
        problems.iter().filter(|one| !before.problems.contains(one)).for_each(|one| tracing::warn!("{one}"));
        let (server, digest) = (self.config.server.clone(), content.digest.clone());
        let record = Record { server, digest, applied: self.applied.len(), problems, objects };
        let is_unused = before == Record::default() && record.digest.is_empty() && record.problems.is_empty();
        if record != before && !is_unused {
            self.client.patch(&record_at, &Patch::Apply(record.config_map()), &options()).await?;
        }
        Ok(record.problems.is_empty())
    }

    /// Applies a document unless that was done. Returns its hash, and UID and address of the object. `places` has the documents before it.
    async fn apply<'a>(
        &self,
        document: &'a Document,
        places: &mut HashMap<Address, &'a Document>,
    ) -> Result<(u64, String, Address), String> {
        let table = (self.table)();
        let is_for_helm = document.gvk.group == HELM;
        let row = table.by_kind(&document.gvk).ok_or_else(|| {
            if is_for_helm {
                return NO_HELM.to_owned();
            }
            let version = document.gvk.api_version();
            format!(
                "{version} has no such kind: correct apiVersion and kind, or add the CustomResourceDefinition"
            )
        })?;
        let address = address(row, &document.namespace, &document.name);
        let mut identity = address.clone();
        identity[1].clear();
        let first = *places.entry(identity).or_insert(document);
        if first.json != document.json {
            return Err(format!("{} has another form of this object: remove one of them", first.place));
        }
        let hash = self.hasher.hash_one((&document.json, &first.file));
        if let Some(uid) = self.applied.get(&hash) {
            return Ok((hash, uid.clone(), address));
        }
        let tree: Value = serde_json::from_str(&document.json).map_err(|error| error.to_string())?;
        // A misspelt field would be dropped otherwise.
        let mut checked = tree.clone();
        row.check(&mut checked, &[], FieldValidation::Strict).map_err(|status| refusal(document, status))?;
        let target = target(&address);
        let existing = self.client.find(&target).await.map_err(|status| refusal(document, status))?;
        let is_own = !document.is_never_deleted()
            && existing.is_none_or(|object| annotation(&object.value(), MANIFEST).is_some());
        let marked = |mut tree| {
            mark(&mut tree, is_own.then_some(&*first.file));
            Patch::Apply(tree)
        };
        let mut written = self.client.patch(&target, &marked(tree), &options()).await;
        // The check has dropped the keys without a value, as `kubectl apply` does. The apply of a custom resource refuses them.
        if row.custom_schema().is_some()
            && written.as_ref().is_err_and(|status| status.reason == Reason::Invalid)
        {
            written = self.client.patch(&target, &marked(checked), &options()).await;
        }
        let written = written.map_err(|status| refusal(document, status))?;
        if let Some(patch) = without_former_managers(&written) {
            self.client
                .patch(&target, &patch, &WriteOptions::default())
                .await
                .map_err(|status| refusal(document, status))?;
        }
        if is_for_helm {
            // A controller adds its finalizer to each chart. A HelmChartConfig belongs to the chart of its name.
            let chart = Collection::of(HELM, "v1", "helmcharts").item(&address[3], &document.name);
            let chart = self.client.find(&chart).await.map_err(|status| status.message)?;
            chart.filter(|chart| !chart.meta().finalizers.is_empty()).ok_or(NO_HELM)?;
        }
        Ok((hash, written.meta().uid.to_string(), address))
    }
}

/// Ends the ownership of those who have applied the object before: kubectl, and the folder of k3s. A field that they own, too, would stay
/// when it is removed from the manifest.
fn without_former_managers(object: &Object) -> Option<Patch> {
    let is_former = |entry: &&Value| {
        let manager = text(entry, "manager");
        matches!(manager, "kubectl" | "kubectl-client-side-apply" | "kubectl-create")
            || manager.starts_with("deploy@")
    };
    let tree = object.value();
    let (former, others): (Vec<_>, Vec<_>) =
        list(&tree, "/metadata/managedFields").iter().partition(is_former);
    let metadata = json!({"resourceVersion": object.revision().to_string(), "managedFields": others});
    (!former.is_empty()).then(|| Patch::Merge(json!({"metadata": metadata})))
}

fn options() -> WriteOptions {
    WriteOptions { field_manager: Some(MANAGER.to_owned()), force: true, ..WriteOptions::default() }
}
