//! Objects in; the table, statuses and wanted objects out.

mod classes;
mod defaults;
mod gateways;
mod growth;
mod guards;
mod ingresses;
mod traefik;

use crate::control::{Cluster, Task};
use crate::table::{Filter, PathMatch};
use crate::{Key, Kind, Name, Plan, pod};
use jiff::Timestamp;
use serde_json::{Value, json};
use skep_client::Collection;
use skep_object::Object;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A plan, and the objects that it was given.
#[derive(Default)]
struct World {
    plan: Plan,
    objects: BTreeMap<Key, Arc<Object>>,
}

impl Cluster for World {
    fn get(&self, collection: &Collection, name: &Name) -> Option<Arc<Object>> {
        self.objects.get(&Key { kind: Kind::of(collection)?, name: name.clone() }).cloned()
    }

    fn labelled(&self, _: &Collection, _: &str, _: (&str, &str)) -> Vec<Arc<Object>> {
        Vec::new()
    }

    fn system_authorities(&self) -> String {
        "the system's".to_owned()
    }
}

impl World {
    /// Both classes, and the Services `web` and `api` in the namespaces `a` and `b`.
    fn new() -> Self {
        let mut world = World::default();
        world.put(Kind::IngressClass, "/skep", json!({"spec": {"controller": pod::CONTROLLER}}));
        world.put(Kind::GatewayClass, "/skep", json!({"spec": {"controllerName": pod::CONTROLLER}}));
        for name in ["a/web", "a/api", "b/web", "b/api"] {
            world.put(Kind::Service, name, json!({"spec": {"ports": [{"name": "http", "port": 80}]}}));
        }
        world
    }

    /// Creates or replaces `namespace/name` without an update of the plan. An object is younger than those before it.
    fn add(&mut self, kind: Kind, name: &str, mut tree: Value) -> Key {
        let (namespace, name) = name.split_once('/').unwrap();
        let key = kind.key(namespace, name);
        let now = json!(Timestamp::from_second(self.objects.len() as i64).unwrap().to_string());
        let old = self.objects.get(&key).map(|old| old.value()["metadata"]["creationTimestamp"].take());
        tree["metadata"]["creationTimestamp"] = old.unwrap_or(now);
        for (field, value) in [("namespace", namespace), ("name", name), ("uid", name)] {
            tree["metadata"][field] = value.into();
        }
        let object = Arc::new(Object::from_value(tree, 1, &[]).unwrap());
        if Kind::followed().any(|followed| followed == kind) {
            self.plan.set(kind, &object);
        }
        self.objects.insert(key.clone(), object);
        key
    }

    fn put(&mut self, kind: Kind, name: &str, tree: Value) -> Key {
        let key = self.add(kind, name, tree);
        self.plan.update();
        key
    }

    /// Writes the Service of the gateway pods, as the controller does.
    fn record(&mut self) {
        let mut wanted =
            self.plan.objects(&Task::Installation, self).wanted.into_iter().map(|(_, tree)| tree);
        let service = wanted.find(|tree| tree["kind"] == "Service").unwrap();
        self.put(Kind::Service, "kube-system/skep-gateway", service);
    }

    /// The plan of a process that starts now.
    fn restart(&mut self) {
        self.plan = Plan::default();
        for (key, object) in &self.objects {
            self.plan.set(key.kind, object);
        }
        self.plan.update();
    }

    /// The status once the controller has written it.
    fn status(&self, key: &Key) -> Value {
        let object = &self.objects[key];
        let written = self.plan.with_status(key, object, self, Timestamp::UNIX_EPOCH);
        written.unwrap_or_else(|| object.value())["status"].take()
    }

    fn reasons(&self, key: &Key) -> Vec<&'static str> {
        self.plan.warnings(key, self).iter().map(|warning| warning.reason).collect()
    }

    fn references(&self) -> Vec<String> {
        self.plan.references().map(Key::to_string).collect()
    }

    /// The first backend for a request without headers, or the status of the gateway's own answer.
    fn answer(&self, port: u16, host: &str, path: &str) -> String {
        let matches = |matcher: &PathMatch| match matcher {
            PathMatch::Exact(text) => path == &**text,
            PathMatch::Prefix(text) => format!("{path}/").starts_with(&format!("{text}/")),
            PathMatch::Start(text) => path.starts_with(&**text),
            PathMatch::Pattern(pattern) => pattern.0.is_match(path.as_bytes()),
        };
        let listener = self.plan.table().ports[&port].listener(host).into_iter();
        let mut entries = listener.flat_map(|listener| listener.hosts_for(host)).flat_map(|host| host.iter());
        let Some(entry) = entries.find(|entry| entry.conditions.is_empty() && matches(&entry.path)) else {
            return "404".to_owned();
        };
        let own = entry.rule.filters.iter().find_map(|filter| match filter {
            Filter::Respond(status) => Some(status.as_str()),
            Filter::Redirect(redirect) => Some(redirect.status.as_str()),
            Filter::BasicAuth(_) => Some("401"),
            Filter::Answer(answer) => Some(answer.status.as_str()),
            _ => None,
        });
        let backend = || Some(entry.rule.backends.first()?.upstream.as_ref()?.service.to_string());
        own.map(str::to_owned).or_else(backend).unwrap_or_else(|| "500".to_owned())
    }
}
