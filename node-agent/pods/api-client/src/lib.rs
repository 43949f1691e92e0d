//! Requests of the node agent to the API server, and its events.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use parking_lot::Mutex;
use serde_json::{Value, json};
use skep_client::{
    Client, ClientExt, Collection, DeleteOptions, Patch, Recorder, Reference, Severity, WriteOptions,
};
use skep_object::device_claims::GROUP;
use skep_object::pod::refs;
use skep_object::{Object, Status};
use skep_pods_host::clock::Clocks;
use skep_pods_lifecycle::pod::resize::{IN_PROGRESS, PENDING};
use skep_views::accounts::{TokenRequest, TokenStatus};
use skep_views::{ConfigMap, Header, ObjectMeta, Secret, View, views};
use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

views! {
    struct RuntimeClass: View {
        handler: String = "handler",
    }
}

/// API client of the agent; clones share it.
#[derive(Clone)]
pub struct Api {
    client: Arc<dyn Client>,
    node: Arc<str>,
    events: Recorder,
    cache: Arc<Mutex<Cache>>,
    clocks: Clocks,
}

/// A token of a service account.
#[derive(Debug, Clone)]
pub struct IssuedToken {
    /// The token.
    pub token: String,
    /// Its expiry by the API server's clock.
    pub expires: Timestamp,
    /// How long it is valid.
    pub life: SignedDuration,
}

/// The values of a ConfigMap or Secret by their keys.
pub type Data = BTreeMap<String, Vec<u8>>;

/// A ConfigMap or Secret: whether it is a Secret, namespace and name.
type CacheKey = (bool, String, String);
type Cache = HashMap<CacheKey, Cached>;

#[derive(Clone)]
struct Cached {
    at: Instant,
    object: Option<Arc<Object>>,
    /// Whether it has to be read again, although it is recent.
    is_outdated: bool,
}

impl Cached {
    /// Whether it is used without asking the API server.
    fn is_usable(&self, now: Instant) -> bool {
        !self.is_outdated && now.duration_since(self.at) < CACHE_TTL
    }
}

/// How long a ConfigMap or Secret in the cache is used without asking the API server.
const CACHE_TTL: Duration = Duration::from_secs(5);
/// How long it is used while the API server does not answer, so that containers can be restarted.
const OUTAGE_TTL: Duration = Duration::from_secs(24 * 3600);

/// Kind of an object that pods refer to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ObjectKind {
    /// ConfigMap.
    ConfigMap,
    /// Secret.
    Secret,
}

impl Api {
    /// The API through `client`, for the node of that name.
    pub fn new(client: Arc<dyn Client>, node: &str) -> Self {
        Self {
            events: Recorder::start(client.clone(), "kubelet", node),
            client,
            node: node.into(),
            cache: Arc::new(Mutex::new(HashMap::new())),
            clocks: Clocks::default(),
        }
    }

    /// The clocks of the machine and the API server.
    pub fn clocks(&self) -> &Clocks {
        &self.clocks
    }

    /// The underlying client.
    pub fn client(&self) -> &Arc<dyn Client> {
        &self.client
    }

    /// Name of the node.
    pub fn node(&self) -> &str {
        &self.node
    }

    /// Writes the changes to a pod's status; returns the new object. Fails if the pod has another uid.
    pub async fn patch_status(&self, pod: &Pod, status: &PodStatus) -> Result<Option<Arc<Object>>, Status> {
        let old = serde_json::to_value(pod.status.clone().unwrap_or_default()).map_err(Status::internal)?;
        let new = serde_json::to_value(status).map_err(Status::internal)?;
        let Some(change) = difference(&old, &new) else { return Ok(None) };
        let body = json!({"metadata": {"uid": pod.metadata.uid}, "status": change});
        let target = self.pod(pod).sub("status");
        self.client.patch(&target, &Patch::Strategic(body), &WriteOptions::default()).await.map(Some)
    }

    fn pod(&self, pod: &Pod) -> skep_client::Target {
        Collection::core("pods").item(
            pod.metadata.namespace.as_deref().unwrap_or_default(),
            pod.metadata.name.as_deref().unwrap_or_default(),
        )
    }

    async fn read<V: View>(&self, target: skep_client::Target) -> Result<V, Status> {
        Ok(V::decode(&*self.client.get(&target).await?))
    }

    /// Reads a pod.
    pub async fn get_pod(&self, namespace: &str, name: &str) -> Result<Option<Pod>, Status> {
        match self.client.find(&Collection::core("pods").item(namespace, name)).await? {
            Some(o) => skep_client::typed::decode(&o).map(Some),
            None => Ok(None),
        }
    }

    /// Reads the node itself.
    pub async fn get_node(&self) -> Result<Option<Value>, Status> {
        let found = self.client.find(&Collection::core("nodes").object(&*self.node)).await?;
        Ok(found.map(|o| o.value()))
    }

    /// Reads a PersistentVolumeClaim.
    pub async fn claim<V: View>(&self, namespace: &str, name: &str) -> Result<V, Status> {
        self.read(Collection::core("persistentvolumeclaims").item(namespace, name)).await
    }

    /// Reads a PersistentVolume.
    pub async fn persistent_volume(&self, name: &str) -> Result<Value, Status> {
        Ok(self.client.get(&Collection::core("persistentvolumes").object(name)).await?.value())
    }

    /// Reads a ResourceClaim.
    pub async fn resource_claim<V: View>(&self, namespace: &str, name: &str) -> Result<V, Status> {
        self.read(Collection::of(GROUP, "v1", "resourceclaims").item(namespace, name)).await
    }

    /// The runtime handler of a RuntimeClass.
    pub async fn runtime_handler(&self, class: &str) -> Result<String, Status> {
        let classes = Collection::of("node.k8s.io", "v1", "runtimeclasses");
        Ok(self.read::<RuntimeClass>(classes.object(class)).await?.handler)
    }

    /// Deletes the object of a terminated pod.
    pub async fn delete_pod(&self, pod: &Pod) -> Result<(), Status> {
        let options = DeleteOptions {
            grace_period_seconds: Some(0),
            uid: pod.metadata.uid.clone(),
            ..DeleteOptions::default()
        };
        match self.client.delete(&self.pod(pod), &options).await {
            Ok(_) => Ok(()),
            Err(s) if s.is_not_found() || s.is_conflict() => Ok(()),
            Err(s) => Err(s),
        }
    }

    /// All data of a ConfigMap or Secret; `None` if it does not exist.
    pub async fn data(&self, kind: ObjectKind, namespace: &str, name: &str) -> Result<Option<Data>, Status> {
        self.contents(kind, namespace, name).await?.map(|contents| all_data(kind, &contents)).transpose()
    }

    /// As [`Self::data`], for environment variables. As with the kubelet, they never come from `binaryData`.
    pub async fn variables(
        &self,
        kind: ObjectKind,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Data>, Status> {
        self.contents(kind, namespace, name).await?.map(|contents| field_data(kind, &contents)).transpose()
    }

    /// Reuses recent responses, and older ones while the API server does not answer. A Secret is read as a ConfigMap, since its `data`
    /// has the same form.
    async fn contents(
        &self,
        kind: ObjectKind,
        namespace: &str,
        name: &str,
    ) -> Result<Option<ConfigMap>, Status> {
        let key = (kind == ObjectKind::Secret, namespace.to_owned(), name.to_owned());
        let cached = self.cache.lock().get(&key).cloned();
        let object = match cached {
            Some(c) if c.is_usable(Instant::now()) => c.object,
            cached => {
                let resource = if kind == ObjectKind::Secret { "secrets" } else { "configmaps" };
                match (self.client.find(&Collection::core(resource).item(namespace, name)).await, cached) {
                    (Ok(object), _) => {
                        let mut cache = self.cache.lock();
                        cache.retain(|_, c| c.at.elapsed() < OUTAGE_TTL);
                        let found = Cached { at: Instant::now(), object: object.clone(), is_outdated: false };
                        cache.insert(key, found);
                        object
                    }
                    // Not an answer about the object.
                    (Err(status), Some(c)) if status.code >= 500 && c.at.elapsed() < OUTAGE_TTL => c.object,
                    (Err(status), _) => return Err(status),
                }
            }
        };
        Ok(object.map(|o| ConfigMap::decode(&o)))
    }

    /// Has the ConfigMaps and Secrets of a pod read again before they are used next, if the API server answers.
    pub fn mark_outdated(&self, pod: &Pod) {
        let keys = references(pod);
        mark_outdated(&mut self.cache.lock(), keys);
    }

    /// Removes the ConfigMaps and Secrets from the cache that none of the node's pods refers to.
    pub fn forget_unused<'a>(&self, pods: impl IntoIterator<Item = &'a Pod>) {
        let used: HashSet<CacheKey> = pods.into_iter().flat_map(references).collect();
        retain_used(&mut self.cache.lock(), &used, Instant::now());
    }

    /// Reads a Secret, for image pulls.
    pub async fn secret(&self, namespace: &str, name: &str) -> Result<Option<Secret>, Status> {
        let found = self.client.find(&Collection::core("secrets").item(namespace, name)).await?;
        Ok(found.map(|object| Secret::decode(&object)))
    }

    /// Reads the metadata of a ServiceAccount.
    pub async fn service_account(&self, namespace: &str, name: &str) -> Result<ObjectMeta, Status> {
        Ok(self.read::<Header>(Collection::core("serviceaccounts").item(namespace, name)).await?.metadata)
    }

    /// Requests a token for the pod's service account.
    pub async fn token(
        &self,
        pod: &Pod,
        audience: Option<&str>,
        seconds: i64,
    ) -> Result<IssuedToken, Status> {
        let ns = pod.metadata.namespace.as_deref().unwrap_or_default();
        let account = pod
            .spec
            .as_ref()
            .and_then(|s| s.service_account_name.as_deref())
            .filter(|s| !s.is_empty())
            .unwrap_or("default");
        let spec = json!({
            "expirationSeconds": seconds,
            "audiences": Vec::from_iter(audience.filter(|audience| !audience.is_empty())),
            "boundObjectRef": {
                "apiVersion": "v1", "kind": "Pod",
                "name": pod.metadata.name, "uid": pod.metadata.uid,
            },
        });
        let body = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": spec});
        let target = Collection::core("serviceaccounts").item(ns, account).sub("token");
        let answer = self.client.create_subresource(&target, body, &WriteOptions::default()).await?;
        let answer = TokenRequest::decode(&answer);
        let (TokenStatus { token, expires }, issued) = (answer.status, answer.metadata.creation_timestamp);
        // The server may shorten the life. Only its own clock tells by how much.
        let granted = SignedDuration::from_secs(answer.spec.seconds.unwrap_or(seconds));
        let life = expires.zip(issued).map_or(granted, |(expires, issued)| expires.duration_since(issued));
        let expires = expires.or_else(|| Timestamp::now().checked_add(life).ok()).unwrap_or(Timestamp::MAX);
        if token.is_empty() {
            return Err(Status::internal("the API server returned an empty token"));
        }
        Ok(IssuedToken { token, expires, life })
    }

    /// Records a normal event about a pod, or one of its containers.
    pub fn normal(
        &self,
        pod: &Pod,
        container: Option<&str>,
        reason: &'static str,
        message: impl Into<String>,
    ) {
        self.event(pod, container, Severity::Normal, reason, message);
    }

    /// Records a warning about a pod, or one of its containers.
    pub fn warning(
        &self,
        pod: &Pod,
        container: Option<&str>,
        reason: impl Into<Cow<'static, str>>,
        message: impl Into<String>,
    ) {
        self.event(pod, container, Severity::Warning, reason, message);
    }

    /// Records a warning about a pod, in an event with annotations.
    pub fn annotated_warning(
        &self,
        pod: &Pod,
        reason: &'static str,
        message: impl Into<String>,
        annotations: BTreeMap<&'static str, String>,
    ) {
        let about = reference(pod, None);
        self.events.record_annotated(&about, Severity::Warning, reason, message, annotations);
    }

    /// Records an event about a pod, or one of its containers.
    pub fn event(
        &self,
        pod: &Pod,
        container: Option<&str>,
        severity: Severity,
        reason: impl Into<Cow<'static, str>>,
        message: impl Into<String>,
    ) {
        self.events.record(&reference(pod, container), severity, reason, message);
    }

    /// Records an event about the node.
    pub fn node_event(
        &self,
        severity: Severity,
        reason: impl Into<Cow<'static, str>>,
        message: impl Into<String>,
    ) {
        // Like the kubelet, uses the node's name as uid.
        let about = Reference {
            api_version: "v1".into(),
            kind: "Node".into(),
            name: self.node.to_string(),
            uid: self.node.to_string(),
            ..Reference::default()
        };
        self.events.record(&about, severity, reason, message);
    }
}

/// Reference to a pod or one of its containers, for events.
fn reference(pod: &Pod, container: Option<&str>) -> Reference {
    let spec = pod.spec.as_ref();
    let field = |name: &str| {
        let list = if spec.is_some_and(|s| s.init_containers.iter().flatten().any(|c| c.name == name)) {
            "initContainers"
        } else if spec.is_some_and(|s| s.ephemeral_containers.iter().flatten().any(|c| c.name == name)) {
            "ephemeralContainers"
        } else {
            "containers"
        };
        format!("spec.{list}{{{name}}}")
    };
    Reference {
        api_version: "v1".into(),
        kind: "Pod".into(),
        namespace: pod.metadata.namespace.clone().unwrap_or_default(),
        name: pod.metadata.name.clone().unwrap_or_default(),
        uid: pod.metadata.uid.clone().unwrap_or_default(),
        field_path: container.map(field).unwrap_or_default(),
    }
}

/// The ConfigMaps and Secrets that a pod refers to.
fn references(pod: &Pod) -> Vec<CacheKey> {
    let (tree, namespace) = (json!(pod), pod.metadata.namespace.as_deref().unwrap_or_default());
    let key = |is_secret: bool, name: &str| (is_secret, namespace.to_owned(), name.to_owned());
    let secrets = refs::secrets(&tree).map(|name| key(true, name));
    secrets.chain(refs::config_maps(&tree).map(|name| key(false, name))).collect()
}

fn mark_outdated(cache: &mut Cache, keys: Vec<CacheKey>) {
    for key in keys {
        if let Some(cached) = cache.get_mut(&key) {
            cached.is_outdated = true;
        }
    }
}

/// Keeps those that were just read, too: their pod may be new.
fn retain_used(cache: &mut Cache, used: &HashSet<CacheKey>, now: Instant) {
    cache.retain(|key, cached| used.contains(key) || now.duration_since(cached.at) < CACHE_TTL);
}

fn from_base64(text: &str) -> Result<Vec<u8>, Status> {
    base64::Engine::decode(&base64::engine::general_purpose::STANDARD, text).map_err(Status::internal)
}

fn field_data(kind: ObjectKind, contents: &ConfigMap) -> Result<Data, Status> {
    let decode = |text: &str| if kind == ObjectKind::Secret { from_base64(text) } else { Ok(text.into()) };
    contents.data.iter().map(|(key, text)| Ok((key.to_owned(), decode(text)?))).collect()
}

fn all_data(kind: ObjectKind, contents: &ConfigMap) -> Result<Data, Status> {
    let mut all = field_data(kind, contents)?;
    for (key, text) in contents.binary_data.iter() {
        all.insert(key.to_owned(), from_base64(text)?);
    }
    Ok(all)
}

/// Lists in a pod status with merge keys; other lists are replaced as a whole.
const MERGED: [(&str, &str); 3] = [("conditions", "type"), ("podIPs", "ip"), ("hostIPs", "ip")];

/// The patch that turns one value into another: fields that are gone have to be set to null.
fn replacement(old: &Value, new: &Value) -> Value {
    let (Some(before), Some(now)) = (old.as_object(), new.as_object()) else { return new.clone() };
    let mut out = now.clone();
    for (key, old) in before {
        let change = now.get(key).map_or(Value::Null, |new| replacement(old, new));
        out.insert(key.clone(), change);
    }
    Value::Object(out)
}

/// The strategic merge patch from one status to another; `None` if they are equal. Ignores fields that the node
/// does not own.
pub fn difference(old: &Value, new: &Value) -> Option<Value> {
    const FOREIGN: [&str; 5] = [
        "nominatedNodeName",
        "resourceClaimStatuses",
        "extendedResourceClaimStatus",
        "nodeAllocatableResourceClaimStatuses",
        "resize",
    ];
    let empty = serde_json::Map::new();
    let (o, n) = (old.as_object().unwrap_or(&empty), new.as_object().unwrap_or(&empty));
    let mut out = serde_json::Map::new();
    for key in o.keys().chain(n.keys()) {
        if out.contains_key(key) || FOREIGN.contains(&key.as_str()) {
            continue;
        }
        let (a, b) = (o.get(key).unwrap_or(&Value::Null), n.get(key).unwrap_or(&Value::Null));
        if a == b {
            continue;
        }
        let merged = MERGED.iter().find(|(k, _)| k == key);
        let change = match (merged, b.as_array()) {
            (Some((_, id)), Some(want)) => {
                let have = a.as_array().map(Vec::as_slice).unwrap_or_default();
                let mut list: Vec<Value> = want.iter().filter(|w| !have.contains(w)).cloned().collect();
                for h in have.iter().filter(|h| !want.iter().any(|w| w[id] == h[id])) {
                    // Conditions of other components are never deleted.
                    if *id == "ip" || [PENDING, IN_PROGRESS].iter().any(|own| h[id] == **own) {
                        list.push(json!({"$patch": "delete", *id: h[id]}));
                    }
                }
                // Removed fields of a condition have to be set to null.
                for item in list.iter_mut().filter(|i| i.get("$patch").is_none()) {
                    if let Some(before) = have.iter().find(|h| h[id] == item[id]) {
                        for k in before.as_object().into_iter().flat_map(|m| m.keys()) {
                            if item.get(k).is_none() {
                                item[k] = Value::Null;
                            }
                        }
                    }
                }
                if list.is_empty() {
                    continue;
                }
                Value::Array(list)
            }
            _ => replacement(a, b),
        };
        out.insert(key.clone(), change);
    }
    (!out.is_empty()).then_some(Value::Object(out))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(is_secret: bool, namespace: &str, name: &str) -> CacheKey {
        (is_secret, namespace.to_owned(), name.to_owned())
    }

    /// A pod with the ConfigMap `a/settings` and the Secret `a/key`.
    fn pod() -> Pod {
        let pod = json!({"metadata": {"namespace": "a"}, "spec": {
            "containers": [{"name": "c", "envFrom": [{"configMapRef": {"name": "settings"}}]}],
            "volumes": [{"name": "v", "secret": {"secretName": "key"}}]}});
        serde_json::from_value(pod).unwrap()
    }

    fn read_at(at: Instant, keys: impl IntoIterator<Item = CacheKey>) -> Cache {
        keys.into_iter().map(|key| (key, Cached { at, object: None, is_outdated: false })).collect()
    }

    #[test]
    fn a_new_pod_does_not_use_what_was_read_for_others() {
        let now = Instant::now();
        let mut cache =
            read_at(now, [key(false, "a", "settings"), key(true, "a", "key"), key(true, "a", "other")]);
        assert!(cache.values().all(|cached| cached.is_usable(now)));
        mark_outdated(&mut cache, references(&pod()));
        let usable: Vec<&CacheKey> =
            cache.iter().filter(|(_, cached)| cached.is_usable(now)).map(|(key, _)| key).collect();
        assert_eq!(usable, [&key(true, "a", "other")]);
        assert_eq!(cache.len(), 3, "they are kept for outages of the API server");
    }

    #[test]
    fn objects_of_ended_pods_leave_the_cache() {
        let used = [key(false, "a", "settings"), key(true, "a", "key")];
        let now = Instant::now();
        let all = used.iter().cloned().chain([key(false, "a", "key"), key(true, "b", "key")]);
        let mut cache = read_at(now, all);
        let references: HashSet<CacheKey> = references(&pod()).into_iter().collect();
        retain_used(&mut cache, &references, now);
        assert_eq!(cache.len(), 4, "they were just read");
        retain_used(&mut cache, &references, now + CACHE_TTL);
        assert_eq!(cache.into_keys().collect::<HashSet<CacheKey>>(), HashSet::from(used));
    }

    #[test]
    fn status_patch_contains_only_changes() {
        let old = json!({"phase": "Pending", "podIPs": [{"ip": "1"}], "nominatedNodeName": "x",
            "conditions": [{"type": "A", "status": "True"}, {"type": "Ready", "status": "False", "reason": "r"}]});
        let new = json!({"phase": "Running", "podIPs": [{"ip": "2"}],
            "conditions": [{"type": "A", "status": "True"}, {"type": "Ready", "status": "True"}]});
        let d = difference(&old, &new).unwrap();
        assert_eq!(
            d,
            json!({"phase": "Running", "podIPs": [{"ip": "2"}, {"$patch": "delete", "ip": "1"}],
                "conditions": [{"type": "Ready", "status": "True", "reason": null}]})
        );
        assert!(difference(&new, &new).is_none());
        let old = json!({"resources": {"limits": {"cpu": "1"}, "requests": {"cpu": "1", "memory": "1Mi"}}});
        let new = json!({"resources": {"requests": {"cpu": "2"}}});
        let expected = json!({"resources": {"limits": null, "requests": {"cpu": "2", "memory": null}}});
        assert_eq!(difference(&old, &new), Some(expected), "removed amounts");
    }

    #[test]
    fn binary_data_gives_files_but_no_variables() {
        let tree = json!({"data": {"MODE": "fast"}, "binaryData": {"store": "/u0="}});
        let contents = <ConfigMap as skep_views::FromTree>::from_tree(&tree);
        let (text, binary) = (("MODE".into(), b"fast".into()), ("store".into(), vec![0xfe, 0xed]));
        assert_eq!(field_data(ObjectKind::ConfigMap, &contents).unwrap(), Data::from([text.clone()]));
        assert_eq!(all_data(ObjectKind::ConfigMap, &contents).unwrap(), Data::from([text, binary]));
    }
}
