//! ResourceSlices of drivers that have ended, with an API server in memory.

use super::*;
use crate::plugins::messages::PluginInfo;
use serde_json::{Value, json};
use skep_client::{Client, ObjectList, Patch, Target, WatchOptions, WatchStream, WriteOptions};
use skep_object::Object;
use std::os::unix::net::UnixListener;

/// ResourceSlices with the names of their drivers.
struct Slices(Mutex<Vec<&'static str>>);

fn unexpected<T>() -> Result<T, Status> {
    Err(Status::method_not_allowed())
}

#[async_trait]
impl Client for Slices {
    async fn list(&self, _: &Collection, _: &ListOptions) -> Result<ObjectList, Status> {
        let slice = |driver: &&str| {
            let tree = json!({"apiVersion": "resource.k8s.io/v1", "kind": "ResourceSlice",
                "metadata": {"name": driver}, "spec": {"driver": driver}});
            Object::from_value(tree, 1, &[]).map(Arc::new).map_err(Status::internal)
        };
        let items = self.0.lock().iter().map(slice).collect::<Result<Vec<_>, _>>()?;
        Ok(ObjectList { items, ..ObjectList::default() })
    }

    async fn delete(&self, target: &Target, _: &DeleteOptions) -> Result<Option<Arc<Object>>, Status> {
        self.0.lock().retain(|driver| *driver != target.name);
        Ok(None)
    }

    async fn get(&self, _: &Target) -> Result<Arc<Object>, Status> {
        unexpected()
    }

    async fn watch(&self, _: &Collection, _: &WatchOptions) -> Result<WatchStream, Status> {
        unexpected()
    }

    async fn create(&self, _: &Collection, _: Value, _: &WriteOptions) -> Result<Arc<Object>, Status> {
        unexpected()
    }

    async fn create_subresource(
        &self,
        _: &Target,
        _: Value,
        _: &WriteOptions,
    ) -> Result<Arc<Object>, Status> {
        unexpected()
    }

    async fn update(&self, _: &Target, _: Value, _: &WriteOptions) -> Result<Arc<Object>, Status> {
        unexpected()
    }

    async fn patch(&self, _: &Target, _: &Patch, _: &WriteOptions) -> Result<Arc<Object>, Status> {
        unexpected()
    }

    async fn delete_collection(
        &self,
        _: &Collection,
        _: &ListOptions,
        _: &DeleteOptions,
    ) -> Result<(), Status> {
        unexpected()
    }
}

#[tokio::test]
async fn slices_remain_only_while_their_driver_runs() {
    let dir = tempfile::tempdir().unwrap();
    let slices = Arc::new(Slices(Mutex::new(vec!["runs", "killed", "missing"])));
    let claims = DeviceClaims::open(dir.path(), Api::new(slices.clone(), "n"));
    let mut listeners = Vec::new();
    for name in ["runs", "killed"] {
        let socket = dir.path().join(name);
        listeners.push(UnixListener::bind(&socket).unwrap());
        let supported_versions = vec!["v1.DRAPlugin".to_owned()];
        let info = PluginInfo { name: name.to_owned(), supported_versions, ..PluginInfo::default() };
        claims.register(&Plugin::new(&socket, &info)).await.unwrap();
    }
    claims.remove_unused_slices(Some("runs")).await.unwrap();
    assert_eq!(slices.0.lock().len(), 3, "only those of one driver");
    claims.remove_unused_slices(None).await.unwrap();
    assert_eq!(*slices.0.lock(), ["runs", "killed"]);
    // Its socket stays, so it is still registered.
    drop(listeners.pop());
    claims.remove_unused_slices(None).await.unwrap();
    assert_eq!(*slices.0.lock(), ["runs"]);
}
