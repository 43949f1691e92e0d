//! Conversion between the versions of a custom resource.

use super::review;
use serde_json::Value;
use skep_api::custom::LazySchema;
use skep_api::resource::{Convert, Converting};
use skep_dial::webhook::{TIMEOUT, Target, Webhooks, review_version};
use skep_object::{GroupVersion, GroupVersionKind, Status};
use std::collections::HashMap;
use std::sync::Arc;

/// The conversion strategy of a definition.
pub(super) enum ConversionStrategy {
    /// Only `apiVersion` changes.
    Rename,
    /// A webhook converts.
    Webhook {
        /// The webhook client.
        webhooks: Arc<Webhooks>,
        /// Its address, or why that is invalid.
        target: Result<Target, String>,
        /// The `ConversionReview` versions that it supports.
        reviews: Vec<String>,
    },
}

/// The versions of one definition.
pub(super) struct Versions {
    /// The schemas of all of them, served or not.
    pub(super) by_name: HashMap<String, Arc<LazySchema>>,
    /// The storage version.
    pub(super) storage: GroupVersionKind,
    /// How objects are converted.
    pub(super) strategy: ConversionStrategy,
}

/// Converts between the storage version and one served version.
pub(super) struct VersionConverter {
    pub(super) all: Arc<Versions>,
    pub(super) served: GroupVersionKind,
}

fn api_version(object: &Value) -> &str {
    object.get("apiVersion").and_then(Value::as_str).unwrap_or_default()
}

impl Versions {
    fn of(&self, object: &Value, which: &str) -> Result<&Arc<LazySchema>, Status> {
        let version = GroupVersion::parse(api_version(object));
        let known = self.by_name.get(&*version.version).filter(|_| version.group == self.storage.group);
        known.ok_or_else(|| {
            Status::internal(format!("request to convert CR {which} an invalid group/version: {version}"))
        })
    }

    /// Prunes and defaults stored objects by the schema of their version.
    fn read(&self, objects: &mut [Value]) -> Result<(), Status> {
        for object in objects {
            self.of(object, "from")?.normalizer()?.read(object);
        }
        Ok(())
    }

    /// Converts objects to a version and prunes them by its schema. Objects that already have it are not changed.
    async fn convert(&self, objects: &mut [Value], to: &GroupVersionKind) -> Result<(), Status> {
        let desired = to.api_version();
        let mut others: Vec<&mut Value> =
            objects.iter_mut().filter(|object| api_version(object) != desired).collect();
        if others.is_empty() {
            return Ok(());
        }
        match &self.strategy {
            ConversionStrategy::Rename => {
                for object in &mut others {
                    if let Some(top) = object.as_object_mut() {
                        top.insert("apiVersion".into(), desired.clone().into());
                    }
                }
            }
            ConversionStrategy::Webhook { webhooks, target, reviews } => {
                let sent: Vec<Value> = others.iter().map(|object| (**object).clone()).collect();
                let converted = call_webhook(webhooks, target, reviews, &sent, &desired).await;
                for (object, converted) in others.iter_mut().zip(converted.map_err(Status::internal)?) {
                    **object = converted;
                }
            }
        }
        for object in others {
            self.of(object, "to")?.normalizer()?.clean(object).map_err(Status::internal)?;
        }
        Ok(())
    }
}

async fn call_webhook(
    webhooks: &Webhooks,
    target: &Result<Target, String>,
    reviews: &[String],
    sent: &[Value],
    desired: &str,
) -> Result<Vec<Value>, String> {
    let first = sent.first().unwrap_or(&Value::Null);
    let from = GroupVersion::parse(api_version(first));
    let kind = first.get("kind").and_then(Value::as_str).unwrap_or_default().to_owned();
    let gvk = GroupVersionKind { group: from.group, version: from.version, kind: kind.into() };
    let failed = |why: &dyn std::fmt::Display| format!("conversion webhook for {gvk} failed: {why}");
    let target = target.as_ref().map_err(|why| failed(why))?;
    let version =
        review_version(reviews).ok_or_else(|| "no supported conversion review versions".to_owned())?;
    let uid = uuid::Uuid::new_v4().to_string();
    let question = review::request(version, &uid, sent, desired);
    let answer = webhooks.call(target, &question, TIMEOUT).await.map_err(|e| failed(&e))?;
    let converted = review::read(&answer, version, &uid, sent.len(), &gvk)?;
    let pairs = sent.iter().zip(converted).enumerate();
    pairs.map(|(at, (original, new))| review::accept(original, new, desired, at, &gvk)).collect()
}

impl Convert for VersionConverter {
    fn to_served(&self, mut objects: Vec<Value>) -> Converting<'_> {
        Box::pin(async move {
            self.all.read(&mut objects)?;
            self.all.convert(&mut objects, &self.served).await?;
            Ok(objects)
        })
    }

    fn to_stored(&self, mut objects: Vec<Value>) -> Converting<'_> {
        Box::pin(async move {
            self.all.convert(&mut objects, &self.all.storage).await?;
            Ok(objects)
        })
    }
}
