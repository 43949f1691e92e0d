//! The StorageClass of local volumes. It is created only once, so that an administrator can delete it.

use crate::objects::annotate;
use serde_json::{Value, json};
use skep_client::{Client, Informer, Patch, WriteOptions};
use skep_object::classes::newest_marked;
use skep_object::volume::DEFAULT_STORAGE_CLASS;
use skep_object::{Object, Status, local_volumes};
use skep_views::collections::{CONFIG_MAPS, STORAGE_CLASSES};
use skep_views::{Header, StorageClass, View};
use std::sync::Arc;
use std::time::Duration;

const NAME: &str = "skep-local";
/// The ConfigMap with the settings of the cluster.
const SETTINGS: (&str, &str) = ("kube-system", "skep-config");
/// Its annotation which says that the class was created.
const CREATED: &str = "skep.dev/local-storage-class-created";
const RETRY: Duration = Duration::from_secs(5);

/// The class; it is the default unless one of the others is.
fn storage_class(others: &[Arc<Object>]) -> Value {
    let mut class = json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": NAME},
        "provisioner": local_volumes::PROVISIONER, "volumeBindingMode": "WaitForFirstConsumer", "reclaimPolicy": "Delete",
        "allowVolumeExpansion": true,
    });
    if newest_marked(others, DEFAULT_STORAGE_CLASS).is_none() {
        annotate(&mut class, DEFAULT_STORAGE_CLASS[0], "true");
    }
    class
}

/// Creates the class, unless the cluster has had it before.
pub(super) async fn create(client: &Arc<dyn Client>, present: &Informer) {
    while let Err(status) = create_once(client, present).await {
        tracing::debug!(%status, "cannot create the StorageClass {NAME}; trying again");
        tokio::time::sleep(RETRY).await;
    }
}

/// Lets the claims of a stored class of this name grow, unless the class says otherwise.
pub(super) async fn allow_growth(client: &Arc<dyn Client>, present: &Informer) {
    let is_silent = |class: &Arc<Object>| {
        super::is_own_class(class) && StorageClass::decode(class).allows_growth.is_none()
    };
    while let Some(class) = present.get("", NAME).filter(is_silent) {
        let patch = json!({"metadata": {"resourceVersion": class.revision().to_string()}, "allowVolumeExpansion": true});
        if let Err(status) =
            client.patch(&STORAGE_CLASSES.object(NAME), &Patch::Merge(patch), &WriteOptions::default()).await
        {
            tracing::debug!(%status, "cannot change the StorageClass {NAME}; trying again");
        }
        tokio::time::sleep(RETRY).await;
    }
}

async fn create_once(client: &Arc<dyn Client>, present: &Informer) -> Result<(), Status> {
    let settings = CONFIG_MAPS.item(SETTINGS.0, SETTINGS.1);
    if Header::decode(&*client.get(&settings).await?).metadata.annotations.get(CREATED).is_some() {
        return Ok(());
    }
    let options = WriteOptions::default();
    match client.create(&STORAGE_CLASSES, storage_class(&present.list()), &options).await {
        Err(status) if !status.is_already_exists() => return Err(status),
        _ => {}
    }
    let created = Patch::Merge(json!({"metadata": {"annotations": {CREATED: "true"}}}));
    client.patch(&settings, &created, &options).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Api;
    use skep_client::DeleteOptions;
    use skep_object::json::annotation;

    #[tokio::test]
    async fn a_deleted_class_does_not_come_back() {
        let api = Api::start();
        let client: Arc<dyn Client> = api.clone();
        api.put("configmaps", json!({"metadata": {"name": SETTINGS.1, "namespace": SETTINGS.0}}));
        let present = Informer::all(client.clone(), STORAGE_CLASSES);
        present.synced().await;
        create(&client, &present).await;
        assert_eq!(api.names("storageclasses"), [NAME]);
        client.delete(&STORAGE_CLASSES.object(NAME), &DeleteOptions::default()).await.unwrap();
        create(&client, &present).await;
        assert!(api.names("storageclasses").is_empty());
    }

    #[test]
    fn another_default_class_stays_the_only_one() {
        let class = |annotations: Value| {
            let tree = json!({"metadata": {"name": "gold", "annotations": annotations}});
            [Arc::new(Object::from_value(tree, 1, &[]).unwrap())]
        };
        let is_default =
            |others: &[Arc<Object>]| annotation(&storage_class(others), DEFAULT_STORAGE_CLASS[0]).is_some();
        assert!(is_default(&[]) && is_default(&class(json!({}))));
        assert!(!is_default(&class(json!({DEFAULT_STORAGE_CLASS[0]: "true"}))));
    }
}
