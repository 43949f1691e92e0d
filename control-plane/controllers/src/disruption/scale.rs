//! Finds the controllers of pods and their desired replica counts.

use super::plan::Scales;
use crate::{Context, ManagedResource};
use skep_client::{Client, ClientExt, Collection, Informer};
use skep_object::meta::OwnerReference;
use skep_object::{GroupResource, GroupVersion, Object, Status};
use skep_views::collections::{DEPLOYMENTS, REPLICA_SETS, REPLICATION_CONTROLLERS, STATEFUL_SETS};
use skep_views::{PodObject, View, Workload};
use std::collections::HashSet;
use std::sync::Arc;
use tokio::sync::watch;

/// Built-in kinds with an informer: group, kind, collection.
const KNOWN: [(&str, &str, Collection); 4] = [
    ("", "ReplicationController", REPLICATION_CONTROLLERS),
    ("apps", "Deployment", DEPLOYMENTS),
    ("apps", "ReplicaSet", REPLICA_SETS),
    ("apps", "StatefulSet", STATEFUL_SETS),
];

/// Why the expected number of pods is unknown.
#[derive(Debug, thiserror::Error)]
pub(super) enum ScaleError {
    /// The pod's controller does not exist.
    #[error("found no controllers for pod {0:?}")]
    NoController(String),
    /// The controller's kind has no scale subresource.
    #[error("{0} does not implement the scale subresource")]
    NoScale(String),
    /// The kind is unknown.
    #[error("no matches for kind {0:?} in version {1:?}")]
    NoKind(String, String),
    /// The request failed.
    #[error("{0}")]
    Failed(#[from] Status),
}

/// Looks up the scales of controllers.
pub(super) struct ScaleFinder {
    client: Arc<dyn Client>,
    known: [Informer; 4],
    resources: watch::Receiver<Vec<ManagedResource>>,
}

impl ScaleFinder {
    pub(super) fn new(client: Arc<dyn Client>, context: &Context) -> Self {
        let known = KNOWN.map(|(.., collection)| context.informers.of(&collection));
        ScaleFinder { client, known, resources: context.config.resources.clone() }
    }

    /// The scales of the pods' controllers, and the names of pods without one.
    pub(super) async fn scales(
        &self,
        namespace: &str,
        pods: &[PodObject],
    ) -> Result<(Scales, Vec<String>), ScaleError> {
        let (mut scales, mut unmanaged) = (Scales::new(), Vec::new());
        let mut seen_owners = HashSet::new();
        for pod in pods {
            let name = pod.meta().name.to_string();
            let Some(owner) = pod.meta().controller() else {
                unmanaged.push(name);
                continue;
            };
            if seen_owners.insert(owner.uid.clone()) {
                let found = self.scale(namespace, owner).await?;
                let (uid, replicas) = found.ok_or(ScaleError::NoController(name))?;
                scales.insert(uid, replicas);
            }
        }
        Ok((scales, unmanaged))
    }

    /// Uid and desired replicas of the topmost controller; `None` if the owner does not exist.
    async fn scale(
        &self,
        namespace: &str,
        owner: &OwnerReference,
    ) -> Result<Option<(String, i64)>, ScaleError> {
        let version = GroupVersion::parse(&owner.api_version);
        let at = KNOWN.iter().position(|(group, kind, _)| *group == version.group && *kind == &*owner.kind);
        let Some(at) = at else { return self.scale_from_api(namespace, owner, &version).await };
        // An owner, or its Deployment, that is not listed yet would count as missing.
        for informer in &self.known {
            informer.synced().await;
        }
        let Some(object) = self.known[at].get(namespace, &owner.name) else { return Ok(None) };
        if object.meta().uid != owner.uid {
            return Ok(None);
        }
        // The size of a Deployment's ReplicaSet changes during a rollout, so the Deployment's replica count is used.
        let parent = object.meta().controller().filter(|parent| &*parent.kind == "Deployment");
        let topmost = match parent {
            Some(parent) => {
                let found = self.known[1].get(namespace, &parent.name).filter(|d| d.meta().uid == parent.uid);
                let Some(found) = found else { return Ok(None) };
                found
            }
            None => object,
        };
        Ok(Some((topmost.meta().uid.to_string(), replicas(&topmost))))
    }

    /// Reads the scale subresource of a kind without an informer.
    async fn scale_from_api(
        &self,
        namespace: &str,
        owner: &OwnerReference,
        version: &GroupVersion,
    ) -> Result<Option<(String, i64)>, ScaleError> {
        let of_kind = |r: &&ManagedResource| r.kind.kind == *owner.kind && r.kind.group_version() == *version;
        let collection = self.resources.borrow().iter().find(of_kind).map(|r| r.collection.clone());
        let collection = collection
            .ok_or_else(|| ScaleError::NoKind(owner.kind.to_string(), owner.api_version.to_string()))?;
        let resource = GroupResource::new(version.group.clone(), collection.resource.clone());
        let target = collection.item(namespace, &owner.name).sub("scale");
        match self.client.find(&target).await {
            Ok(Some(scale)) if scale.meta().uid == owner.uid => {
                Ok(Some((owner.uid.to_string(), replicas(&scale))))
            }
            Ok(Some(_)) => Ok(None),
            // "Not found" means that the owner or the subresource is missing; only in the first case the server names the owner.
            Ok(None) => match self.client.get(&target).await {
                Err(status) if status.details.as_ref().is_some_and(|d| d.name == *owner.name) => Ok(None),
                _ => Err(ScaleError::NoScale(resource.to_string())),
            },
            Err(status) => Err(status.into()),
        }
    }
}

fn replicas(object: &Object) -> i64 {
    Workload::of(object).spec.replicas.unwrap_or(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::controller_reference;
    use crate::testing::Api;
    use serde_json::json;

    #[tokio::test(start_paused = true)]
    async fn controllers_are_found_once_they_are_listed() {
        let api = Api::start();
        let metadata = json!({"name": "db", "namespace": "d"});
        api.put("statefulsets", json!({"metadata": metadata, "spec": {"replicas": 3}}));
        let owner = controller_reference("apps/v1", "StatefulSet", "db", "db");
        let pod = json!({"metadata": {"name": "db-0", "namespace": "d", "ownerReferences": [owner]}});
        let informer = |(_, _, collection)| Informer::all(api.clone(), collection);
        let resources = watch::channel(Vec::new()).1;
        let finder = ScaleFinder { client: api.clone(), known: KNOWN.map(informer), resources };
        let (scales, _) = finder.scales("d", &[serde_json::from_value(pod).unwrap()]).await.unwrap();
        assert_eq!(scales, Scales::from([("db".into(), 3)]));
    }
}
