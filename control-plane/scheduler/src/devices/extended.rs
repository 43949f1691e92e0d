//! Claims for the extended resources of pods: the scheduler creates them before it binds a pod, and deletes them if that fails.

use crate::Scheduler;
use crate::core::devices::{Allocation, Definitions, DeviceNeeds, ExtendedClaim, ExtendedResource, reserve};
use crate::core::model::Pod;
use serde_json::{Value, json};
use skep_client::{DeleteOptions, Patch, WriteOptions};
use skep_object::device_claims::{CLASS_RESOURCE, EXTENDED, is_extended_claim};
use skep_object::{Object, Status};
use skep_views::View;
use skep_views::collections::{PODS, RESOURCE_CLAIMS};
use skep_views::devices::DeviceClass;
use std::cmp::Reverse;
use std::sync::Arc;

impl super::DeviceSources {
    /// The DeviceClass that provides an extended resource; the newest if several do.
    fn class_for(&self, resource: &str) -> Option<Arc<Object>> {
        if let Some(name) = resource.strip_prefix(CLASS_RESOURCE) {
            return self.classes.get("", name);
        }
        let all = self.classes.filter(|class| {
            DeviceClass::decode(class).spec.extended_resource.is_some_and(|its| its == resource)
        });
        all.into_iter()
            .max_by_key(|class| (DeviceClass::decode(class).created, Reverse(class.meta().name.clone())))
    }
}

impl Scheduler {
    /// Adds the extended resources of a pod that DeviceClasses provide.
    pub(super) fn add_extended_resources(
        &self,
        needs: &mut DeviceNeeds,
        pod: &Pod,
        definitions: &Definitions<'_>,
    ) -> Result<(), String> {
        let mut names: Vec<&str> = pod.extended.iter().map(|request| request.resource.as_str()).collect();
        names.sort_unstable();
        names.dedup();
        for name in names {
            let Some(class) = self.devices.class_for(name) else { continue };
            let class = &class.meta().name;
            let resource = ExtendedResource::read(&pod.meta.uid, name, class, &pod.extended, definitions);
            needs.extended.push(resource);
        }
        if needs.extended.is_empty() {
            return Ok(());
        }
        let is_own = |claim: &Arc<Object>| {
            claim.meta().controller().is_some_and(|owner| owner.uid == pod.meta.uid)
                && is_extended_claim(&claim.value())
        };
        let Some(old) = self.devices.claims.namespace(&pod.meta.namespace).into_iter().find(is_own) else {
            return Ok(());
        };
        needs.obsolete = Some(old.meta().name.to_string());
        Err(format!("resourceclaim {:?} of an earlier attempt is not deleted yet", old.meta().name))
    }

    /// Creates the claim for the extended resources of a pod, with its devices, and names it in the status of the pod.
    pub(super) async fn create_extended_claim(
        &self,
        pod: &Pod,
        devices: &mut Allocation,
        extended: &ExtendedClaim,
    ) -> Result<(), Status> {
        let (namespace, options) = (&*pod.meta.namespace, WriteOptions::default());
        let created = self
            .client
            .create(&RESOURCE_CLAIMS.within(namespace), extended.object(&pod.meta), &options)
            .await;
        let created = created.map_err(|status| {
            Status::unavailable(format!("cannot create a ResourceClaim for extended resources: {status}"))
        })?;
        devices.claim = created.meta().name.to_string();
        let own = Allocation { uid: created.meta().uid.clone(), ..devices.clone() };
        let change = |claim: &mut Value| reserve(claim, &pod.meta, Some(&own)).map_err(Status::unavailable);
        self.change_claim(namespace, &devices.claim, change).await?;
        let status = json!({"resourceClaimName": devices.claim, "requestMappings": extended.mappings});
        self.set_extended_claim(pod, status).await
    }

    async fn set_extended_claim(&self, pod: &Pod, status: Value) -> Result<(), Status> {
        let target = PODS.item(&pod.meta.namespace, &pod.meta.name).sub("status");
        let status = json!({"extendedResourceClaimStatus": status});
        let patch = Patch::Strategic(json!({"metadata": {"uid": pod.meta.uid}, "status": status}));
        self.client.patch(&target, &patch, &WriteOptions::default()).await.map(drop)
    }

    /// Deletes the claim for the extended resources of a pod that was not bound with it.
    pub(crate) async fn delete_extended_claim(&self, pod: &Pod, name: &str) {
        if name == EXTENDED {
            return; // it was not created
        }
        self.release_claim(pod, name, true).await;
        let target = RESOURCE_CLAIMS.item(&pod.meta.namespace, name);
        let deleted = self.client.delete(&target, &DeleteOptions::default()).await.map(drop);
        for result in [deleted, self.set_extended_claim(pod, Value::Null).await] {
            if let Err(status) = result
                && !status.is_not_found()
            {
                tracing::warn!(claim = name, pod = pod.meta.key(), %status, "cannot delete a claim for extended resources; the next attempt does");
            }
        }
    }
}
