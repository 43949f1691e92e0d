use super::*;
use crate::testing::Api;
use skep_object::local_volumes::{Request, Requests, read_requests};
use skep_testing::wait;

const VOLUME: &str = "pvc-0a1";

/// Waits for a request to the node, and answers as an agent that has done the work.
async fn do_work(api: &Arc<Api>, is_wanted: fn(&Request) -> bool) {
    let target = NODES.object("n1");
    let mut node = wait::value("the node has the request", async || {
        let node = api.get(&target).await.unwrap().value();
        let is_requested = read_requests(&node).get(VOLUME).is_some_and(is_wanted);
        is_requested.then_some(node)
    })
    .await;
    node["metadata"]["annotations"][local_volumes::REQUESTS] = render_requests(&Requests::new()).into();
    api.put("nodes", node);
}

async fn life_of_a_volume(api: Arc<Api>) {
    let state = r#"{"path":"/v","free":"5Gi"}"#;
    api.put("nodes", json!({"metadata": {"name": "n1", "annotations": {local_volumes::STATE: state}}}));
    api.put(
        "storageclasses",
        json!({"metadata": {"name": "skep-local"}, "provisioner": local_volumes::PROVISIONER,
            "volumeBindingMode": "WaitForFirstConsumer"}),
    );
    let provisioner = crate::volume::plan::PROVISIONER[0];
    api.put(
        "persistentvolumeclaims",
        json!({"metadata": {"name": "c", "namespace": "d", "uid": "0a1",
                "annotations": {provisioner: local_volumes::PROVISIONER, SELECTED_NODE: "n1"}},
            "spec": {"storageClassName": "skep-local", "accessModes": ["ReadWriteOnce"],
                "resources": {"requests": {"storage": "1Gi"}}}}),
    );
    let controller = Controller::new(api.clone(), |collection| Informer::all(api.clone(), collection));
    tokio::spawn(run(Arc::new(controller), false));

    do_work(&api, |request| matches!(request, Request::Create(terms) if terms.size == 1 << 30)).await;
    wait::until("the volume exists", async || api.names("persistentvolumes") == [VOLUME]).await;
    wait::until("the capacity is published", async || api.names("csistoragecapacities") == ["skep-local.n1"])
        .await;

    api.delete(&PERSISTENT_VOLUME_CLAIMS.item("d", "c"), &DeleteOptions::default()).await.unwrap();
    let mut released = api.get(&PERSISTENT_VOLUMES.object(VOLUME)).await.unwrap().value();
    released["status"] = json!({"phase": "Released"});
    api.put("persistentvolumes", released);
    do_work(&api, |request| matches!(request, Request::Change(terms) if terms.is_released)).await;
    let mut purged = wait::value("the node has accepted the release", async || {
        let volume = api.get(&PERSISTENT_VOLUMES.object(VOLUME)).await.unwrap().value();
        terms::present(&volume).is_released.then_some(volume)
    })
    .await;
    purged["metadata"]["deletionTimestamp"] = Timestamp::now().to_string().into();
    api.put("persistentvolumes", purged);
    do_work(&api, |request| *request == Request::Remove).await;
    wait::until("the volume is deleted", async || api.names("persistentvolumes").is_empty()).await;
}

#[tokio::test]
async fn a_claim_gets_a_volume_whose_data_is_deleted_with_the_volume() {
    let done = tokio::time::timeout(Duration::from_secs(60), life_of_a_volume(Api::start()));
    done.await.expect("the volume is created and deleted");
}
