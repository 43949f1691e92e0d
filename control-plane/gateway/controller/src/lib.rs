//! The gateway controller: installs the gateway's pods, gives Gateways and Ingresses their Services and statuses, and lets the pods read
//! the Secrets that they need. [`skep_routes::Plan`] decides all of it.

mod accounts;
mod certificates;
mod secrets;
#[cfg(test)]
mod tests;

pub use certificates::expose_certificates;

use jiff::Timestamp;
use parking_lot::{Mutex, MutexGuard};
use serde_json::Value;
use skep_client::follow::BACKOFF;
use skep_client::{
    Change, Client, Collection, DeleteOptions, Informer, ListOptions, Patch, Recorder, Reference,
    WriteOptions,
};
use skep_controllers::{GATEWAY, Key, ManagedResource, Outcome, Queue, Shared, work};
use skep_object::well_known::GATEWAY_MANAGED;
use skep_object::{Object, Status};
use skep_routes::control::{Cluster, STATUS_MANAGER, Task, is_managed, made, released, reported};
use skep_routes::{Kind, Name, Plan, Problem, pod};
use skep_views::collections::{ENDPOINT_SLICES, NAMESPACES, SERVICE_ACCOUNTS};
use skep_views::{FromTree, Header};
use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use tokio::sync::watch;

/// Configuration of the controller.
#[derive(Clone, Debug)]
pub struct Config {
    /// Whether the gateway serves Ingresses and Gateways.
    pub is_enabled: bool,
    /// The URL of the ACME server for their certificates.
    pub acme_directory: String,
}

struct Controller {
    client: Arc<dyn Client>,
    /// The client of the shared informers, which may list and watch everything.
    reader: Arc<dyn Client>,
    recorder: Recorder,
    namespaces: Informer,
    queue: Queue,
    plan: Mutex<Plan>,
    /// The informers of the kinds that the server has.
    informers: Mutex<HashMap<Collection, Informer>>,
    /// For each task, the hashes of the objects that it has applied, each with the revision that resulted.
    applied: Mutex<HashMap<Key, HashSet<(u64, u64)>>>,
    /// The warnings that are recorded already.
    warned: Mutex<HashMap<Key, Vec<Problem>>>,
    acme_directory: String,
    /// The Secrets that may need a certificate. An order takes seconds, so they have workers of their own.
    orders: Queue,
    certificates: Arc<certificates::Certificates>,
}

/// Starts the controller if the gateway is on. Otherwise removes what the controller has made earlier.
pub fn start(Shared { client, informers, resources }: Shared<'_>, config: Config) {
    let reader = informers.client.clone();
    if !config.is_enabled {
        let account = informers.of(&SERVICE_ACCOUNTS).get(pod::NAMESPACE, pod::NAME);
        if account.is_some_and(|account| is_managed(&account)) {
            let queue = Queue::default();
            queue.add(key_of(&Task::Installation));
            work("gateway", &queue, 1, move |_| uninstall(client.clone(), reader.clone()));
        }
        return;
    }
    let controller = Arc::new(Controller {
        recorder: Recorder::start(client.clone(), GATEWAY, ""),
        client,
        reader,
        namespaces: informers.of(&NAMESPACES),
        queue: Queue::default(),
        plan: Mutex::default(),
        informers: Mutex::default(),
        applied: Mutex::default(),
        warned: Mutex::default(),
        acme_directory: config.acme_directory,
        orders: Queue::default(),
        certificates: certificates::Certificates::new(),
    });
    let read = Kind::followed().chain([Kind::Secret, Kind::ConfigMap]).map(Kind::collection);
    let is_built_in = |collection: &Collection| !Kind::of(collection).is_some_and(Kind::is_custom);
    let shared = read.chain(made()).filter(is_built_in).map(|one| (one.clone(), informers.of(&one)));
    tokio::spawn(controller.run(shared.collect(), resources));
}

async fn uninstall(client: Arc<dyn Client>, reader: Arc<dyn Client>) -> Outcome {
    let managed = ListOptions::labels(format!("{}={}", GATEWAY_MANAGED.0, GATEWAY_MANAGED.1));
    for collection in made() {
        // While the service account exists, the next leader continues the removal.
        if collection == SERVICE_ACCOUNTS {
            release_all(&*client, &*reader).await?;
        }
        for object in existing(&*reader, &collection, &managed).await? {
            delete(&*client, &collection, &object).await?;
        }
    }
    Ok(None)
}

/// Removes Skep's part of all statuses. One object that fails does not hold up the others.
async fn release_all(client: &dyn Client, reader: &dyn Client) -> Result<(), Status> {
    let mut outcome = Ok(());
    for collection in reported().map(Kind::collection) {
        for object in existing(reader, &collection, &ListOptions::default()).await? {
            if let Some(tree) = released(&object) {
                outcome = outcome.and(write_status(client, &collection, &Name::of(&object), tree).await);
            }
        }
    }
    outcome
}

/// The objects of a kind whose definition may be missing.
async fn existing(
    reader: &dyn Client,
    collection: &Collection,
    options: &ListOptions,
) -> Result<Vec<Arc<Object>>, Status> {
    match reader.list(collection, options).await {
        Err(status) if status.is_not_found() => Ok(Vec::new()),
        list => Ok(list?.items),
    }
}

async fn write_status(
    client: &dyn Client,
    collection: &Collection,
    name: &Name,
    tree: Value,
) -> Result<(), Status> {
    let options = WriteOptions { field_manager: Some(STATUS_MANAGER.to_owned()), ..WriteOptions::default() };
    client.update(&collection.item(&name.namespace, &name.name).sub("status"), tree, &options).await.map(drop)
}

async fn delete(client: &dyn Client, collection: &Collection, object: &Object) -> Result<(), Status> {
    let meta = object.meta();
    let options = DeleteOptions { uid: Some(meta.uid.to_string()), ..DeleteOptions::default() };
    match client.delete(&collection.item(&meta.namespace, &meta.name), &options).await {
        Err(status) if !status.is_not_found() => Err(status),
        _ => Ok(()),
    }
}

fn key_of(task: &Task) -> Key {
    match task {
        Task::Installation => Key::new("", ""),
        Task::Rights(namespace) => Key::new(namespace, ""),
        Task::Object(key) => Key::new(&key.name.namespace, &format!("{}/{}", key.kind.name(), key.name.name)),
    }
}

fn task_of(key: &Key) -> Task {
    match key.name.split_once('/').and_then(|(kind, name)| Some(Kind::named(kind)?.key(&key.namespace, name)))
    {
        Some(key) => Task::Object(key),
        None if key.namespace.is_empty() => Task::Installation,
        None => Task::Rights(key.namespace.as_str().into()),
    }
}

impl Cluster for Controller {
    fn get(&self, collection: &Collection, name: &Name) -> Option<Arc<Object>> {
        self.informers.lock().get(collection)?.get(&name.namespace, &name.name)
    }

    fn labelled(
        &self,
        collection: &Collection,
        namespace: &str,
        (label, value): (&str, &str),
    ) -> Vec<Arc<Object>> {
        let informers = self.informers.lock();
        informers
            .get(collection)
            .map(|informer| informer.labelled(namespace, label, value))
            .unwrap_or_default()
    }

    fn system_authorities(&self) -> String {
        String::from_utf8_lossy(&skep_tls::Authorities::system_bundle()).into_owned()
    }
}

impl Controller {
    async fn run(
        self: Arc<Self>,
        shared: HashMap<Collection, Informer>,
        mut resources: watch::Receiver<Vec<ManagedResource>>,
    ) {
        for (collection, informer) in shared {
            self.follow(collection, informer).await;
        }
        // The first plan needs all objects.
        self.follow_custom().await;
        let controller = self.clone();
        work("gateway", &self.queue, 4, move |key| controller.clone().reconcile(key));
        let controller = self.clone();
        work("gateway-certificates", &self.orders, 8, move |key| controller.clone().certify(key));
        while resources.changed().await.is_ok() {
            self.follow_custom().await;
        }
    }

    /// Follows the kinds of Gateway API that the server has gained.
    async fn follow_custom(self: &Arc<Self>) {
        let probe = ListOptions { limit: 1, ..ListOptions::default() };
        for collection in Kind::followed().map(Kind::collection) {
            let mut delays = BACKOFF.delays();
            while !self.informers.lock().contains_key(&collection) {
                match self.reader.list(&collection, &probe).await {
                    Ok(_) => {
                        self.follow(
                            collection.clone(),
                            Informer::all(self.reader.clone(), collection.clone()),
                        )
                        .await
                    }
                    Err(status) if status.is_not_found() => break,
                    Err(_) => tokio::time::sleep(delays.failed()).await,
                }
            }
        }
        self.queue.add(key_of(&Task::Installation));
    }

    async fn follow(self: &Arc<Self>, collection: Collection, informer: Informer) {
        informer.synced().await;
        self.informers.lock().insert(collection.clone(), informer.clone());
        let kind = Kind::of(&collection).filter(|kind| Kind::followed().any(|followed| followed == *kind));
        let controller = self.clone();
        informer.add_event_handler(move |Change { old, new }| {
            let mut plan = controller.plan.lock();
            match (kind, new, old) {
                (Some(kind), Some(new), _) => plan.set(kind, new),
                (Some(kind), None, Some(old)) => plan.remove(&skep_routes::Key { kind, name: Name::of(old) }),
                _ => {}
            }
            // Any task updates the plan.
            let update = plan.is_outdated().then_some(Task::Installation);
            let tasks = old.iter().chain(new).flat_map(|object| plan.tasks(&collection, object));
            for key in tasks.chain(update).map(|task| key_of(&task)) {
                // Deleted pods wait for the copies of their EndpointSlices.
                match collection == ENDPOINT_SLICES {
                    true => {
                        controller.queue.add_first(key.clone());
                        controller.queue.add_urgent(key);
                    }
                    false => controller.queue.add(key),
                }
            }
        });
    }

    /// The plan with all changes so far.
    fn updated(&self) -> MutexGuard<'_, Plan> {
        let mut plan = self.plan.lock();
        plan.update().into_iter().flat_map(Task::after).for_each(|task| self.queue.add(key_of(&task)));
        plan
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Outcome {
        let task = task_of(&key);
        let objects = {
            let plan = self.updated();
            if let Task::Object(subject) = &task {
                for Name { namespace, name } in plan.ordered_by(subject) {
                    self.orders.add(Key::new(namespace, name));
                }
            }
            plan.objects(&task, &*self)
        };
        let before = self.applied.lock().remove(&key).unwrap_or_default();
        // One object that fails holds up neither the others nor the status.
        let (mut applied, mut failure) = (HashSet::new(), None);
        for (collection, tree) in objects.wanted {
            match self.apply(&collection, tree, &before).await {
                Ok(done) => applied.extend(done),
                Err(status) => failure = failure.or(Some(status)),
            }
        }
        if !applied.is_empty() {
            self.applied.lock().insert(key.clone(), applied);
        }
        // A deleted namespace loses its objects in any order and accepts no new ones, so failures there need no warning.
        let is_deleted = !key.namespace.is_empty()
            && self.namespaces.get("", &key.namespace).is_none_or(|namespace| namespace.meta().deleting());
        let problem = failure.as_ref().filter(|status| !status.is_conflict() && !is_deleted);
        self.report(&key, &task, problem.map(ToString::to_string)).await?;
        failure.map_or(Ok(()), Err)?;
        for (collection, object) in objects.obsolete {
            delete(&*self.client, &collection, &object).await?;
        }
        Ok(None)
    }

    /// Applies an object, unless the same was applied before and has not changed since. The fields of others stay.
    async fn apply(
        &self,
        collection: &Collection,
        tree: Value,
        before: &HashSet<(u64, u64)>,
    ) -> Result<Option<(u64, u64)>, Status> {
        if !self.informers.lock().contains_key(collection) {
            return Ok(None);
        }
        let metadata = Header::from_tree(&tree).metadata;
        let name = Name::new(&metadata.namespace, &metadata.name);
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(&tree);
        match self.get(collection, &name) {
            Some(existing) if before.contains(&(hash, existing.revision())) => {
                return Ok(Some((hash, existing.revision())));
            }
            Some(existing) if !is_managed(&existing) => {
                let message =
                    format!("{} {name} belongs to somebody else; delete or rename it", collection.resource);
                return Err(Status::bad_request(message));
            }
            _ => {}
        }
        let options =
            WriteOptions { field_manager: Some(GATEWAY.to_owned()), force: true, ..WriteOptions::default() };
        let target = collection.item(&name.namespace, &name.name);
        Ok(Some((hash, self.client.patch(&target, &Patch::Apply(tree), &options).await?.revision())))
    }

    /// The subject of events about an object.
    fn reference(&self, key: &skep_routes::Key) -> Option<Reference> {
        let collection = key.kind.collection();
        let object = self.get(&collection, &key.name)?;
        Some(Reference::to(&collection.group_version.to_string(), key.kind.name(), &object))
    }

    /// Writes the status of a task's object, and its new warnings.
    async fn report(&self, key: &Key, task: &Task, failure: Option<String>) -> Result<(), Status> {
        let subject = if let Task::Object(subject) = task { Some(subject) } else { None };
        let subject =
            subject.and_then(|subject| Some((subject, self.get(&subject.kind.collection(), &subject.name)?)));
        let (updated, mut warnings) = subject.as_ref().map_or_else(Default::default, |(subject, object)| {
            let plan = self.updated();
            (plan.with_status(subject, object, self, Timestamp::now()), plan.warnings(subject, self))
        });
        warnings.extend(failure.map(|message| Problem { reason: "ApplyFailed", message }));
        let known = self.warned.lock().remove(key).unwrap_or_default();
        for Problem { reason, message } in warnings.iter().filter(|warning| !known.contains(warning)) {
            match subject.as_ref().and_then(|(subject, _)| self.reference(subject)) {
                Some(about) => self.recorder.warning(&about, reason, message),
                None => tracing::warn!("gateway: {message}"),
            }
        }
        if !warnings.is_empty() {
            self.warned.lock().insert(key.clone(), warnings);
        }
        if let (Some((subject, _)), Some(tree)) = (subject, updated) {
            write_status(&*self.client, &subject.kind.collection(), &subject.name, tree).await?;
        }
        Ok(())
    }
}
