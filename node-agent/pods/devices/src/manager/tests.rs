use super::*;
use crate::core::device_plugin::*;
use futures::{Stream, stream};
use serde_json::json;
use skep_pods_plugins::PluginHandler;
use skep_pods_plugins::grpc::rpc::{Call, Empty};
use skep_pods_plugins::grpc::{self, Client, HttpRequest, HttpResponse};
use skep_pods_plugins::messages::{Plugin, PluginInfo};
use std::future::ready;
use std::time::Duration;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;
use tower::service_fn;

const GPU: &str = "x.y/gpu";

type Lists = UnboundedReceiver<ListAndWatchResponse>;

fn updates(lists: Option<Lists>) -> impl Stream<Item = Result<ListAndWatchResponse, Status>> {
    stream::unfold(lists, |lists| async move {
        let mut lists = lists?;
        let list = lists.recv().await?;
        Some((Ok(list), Some(lists)))
    })
}

/// The methods of a plugin that prefers the last device.
async fn answer(lists: Arc<Mutex<Option<Lists>>>, request: HttpRequest) -> HttpResponse {
    match request.uri().path() {
        OptionsRequest::PATH => {
            let all =
                DevicePluginOptions { pre_start_required: true, get_preferred_allocation_available: true };
            grpc::unary(request, move |_: OptionsRequest| Ok(all)).await
        }
        ListAndWatchRequest::PATH => {
            let mut lists = lists.lock().take();
            let watch = service_fn(move |_: Request<ListAndWatchRequest>| {
                ready(Ok::<_, Status>(Response::new(updates(lists.take()))))
            });
            let codec = ProstCodec::<ListAndWatchResponse, ListAndWatchRequest>::default();
            tonic::server::Grpc::new(codec).server_streaming(watch, request).await
        }
        PreferredAllocationRequest::PATH => {
            let prefer = |request: PreferredAllocationRequest| {
                let ids = request.container_requests[0].available_device_ids.last().cloned();
                let container_responses = vec![DeviceIds { ids: ids.into_iter().collect() }];
                Ok(PreferredAllocationResponse { container_responses })
            };
            grpc::unary(request, prefer).await
        }
        AllocateRequest::PATH => {
            let allocate = |request: AllocateRequest| {
                let envs = BTreeMap::from([("GPUS".to_owned(), request.container_requests[0].ids.join(","))]);
                let container_responses = vec![ContainerAllocateResponse { envs, ..Default::default() }];
                Ok(AllocateResponse { container_responses })
            };
            grpc::unary(request, allocate).await
        }
        PreStartContainerRequest::PATH => {
            let prepare = |request: PreStartContainerRequest| match request.ids.as_slice() {
                [id] if id == "1" => Ok(Empty {}),
                other => Err(Status::internal(format!("unexpected devices {other:?}"))),
            };
            grpc::unary(request, prepare).await
        }
        _ => grpc::unknown(&request),
    }
}

/// Starts a plugin. The devices come from the returned sender.
fn start_plugin(socket: &Path) -> UnboundedSender<ListAndWatchResponse> {
    let (sender, lists) = unbounded_channel();
    let lists = Arc::new(Mutex::new(Some(lists)));
    let listener = grpc::listen(socket).unwrap();
    tokio::spawn(grpc::serve(listener, move |request| answer(lists.clone(), request)));
    sender
}

/// Registers the plugin at `a.sock` at the agent's socket in the same directory.
async fn register_at(sockets: &Path) -> Result<Empty, grpc::CallError> {
    let request = RegisterRequest {
        version: VERSION.into(),
        endpoint: "a.sock".into(),
        resource_name: GPU.into(),
        options: None,
    };
    let agent = Client::new(sockets.join("kubelet.sock")).unwrap();
    agent.call(request, Duration::from_secs(20)).await
}

/// Starts and registers a plugin.
async fn register_plugin(sockets: &Path) -> UnboundedSender<ListAndWatchResponse> {
    let sender = start_plugin(&sockets.join("a.sock"));
    register_at(sockets).await.unwrap();
    sender
}

/// Two devices, of which the first may be unhealthy.
fn devices(first: &str) -> ListAndWatchResponse {
    let device = |(id, health): (&str, &str)| Device { id: id.into(), health: health.into(), topology: None };
    ListAndWatchResponse { devices: [("0", first), ("1", HEALTHY)].map(device).into() }
}

async fn wait_for(assignments: &Assignments, devices: usize, healthy: usize) {
    let expected = [(GPU.to_owned(), devices, healthy)];
    let reached = async {
        while assignments.resources() != expected {
            assignments.resources_changed().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), reached).await.unwrap();
}

fn pod(uid: &str, gpus: u32) -> Pod {
    let container = json!({"name": "c", "resources": {"limits": {GPU: gpus.to_string()}}});
    serde_json::from_value(json!({"metadata": {"uid": uid}, "spec": {"containers": [container]}})).unwrap()
}

#[tokio::test]
async fn devices_are_assigned_kept_over_restarts_and_freed() {
    let dir = tempfile::tempdir().unwrap();
    let sockets = dir.path().join("device-plugins");
    let assignments = Assignments::open(dir.path(), Inventory::default());
    assignments.serve_plugins(&sockets).unwrap();
    assert_eq!(assignments.assign(&pod("early", 1)).await, Ok(()), "another component manages the resource");
    let lists = register_plugin(&sockets).await;
    lists.send(devices(HEALTHY)).unwrap();
    wait_for(&assignments, 2, 2).await;

    assignments.assign(&pod("a", 1)).await.unwrap();
    let refused = assignments.assign(&pod("b", 2)).await.unwrap_err();
    assert!(refused.message.contains("Requested: 2, Available: 1"), "{refused:?}");
    let prepared = assignments.prepare(&pod("a", 1), "c").await.unwrap();
    assert_eq!(prepared.env().collect::<Vec<_>>(), [("GPUS".to_owned(), "1".to_owned())]);

    let health = || assignments.devices("a")["c"][0].resources.as_ref().unwrap()[0].health.clone().unwrap();
    lists.send(devices("Unhealthy")).unwrap();
    wait_for(&assignments, 2, 1).await;
    assert_eq!(health(), "Healthy", "the other one is not");
    drop(lists);
    wait_for(&assignments, 2, 0).await;
    assert_eq!(health(), "Unknown", "the plugin has ended");
    let lists = register_plugin(&sockets).await;
    lists.send(devices(HEALTHY)).unwrap();
    wait_for(&assignments, 2, 2).await;
    assert_eq!(health(), "Healthy");

    let next = Assignments::open(dir.path(), Inventory::default());
    assert_eq!(next.resources(), [(GPU.to_owned(), 0, 0)], "until the plugin registers again");
    assert_eq!(next.prepare(&pod("a", 1), "c").await, Ok(prepared));
    let refused = next.assign(&pod("b", 1)).await.unwrap_err();
    assert!(refused.message.contains("unregistered device x.y/gpu"), "{refused:?}");
    next.retain(&HashSet::from(["other".to_owned()]));
    let last = Assignments::open(dir.path(), Inventory::default());
    assert_eq!(last.prepare(&pod("a", 1), "c").await, Ok(Assignment::default()));
}

#[tokio::test]
async fn plugin_that_gives_no_options_is_not_registered() {
    let dir = tempfile::tempdir().unwrap();
    let sockets = dir.path().join("device-plugins");
    let assignments = Assignments::open(dir.path(), Inventory::default());
    assignments.serve_plugins(&sockets).unwrap();
    let listener = grpc::listen(&sockets.join("a.sock")).unwrap();
    tokio::spawn(grpc::serve(listener, |request| ready(grpc::unknown(&request))));
    let refused = register_at(&sockets).await.unwrap_err().to_string();
    assert!(refused.contains("GetDevicePluginOptions"), "{refused}");
    assert!(assignments.resources().is_empty());
}

#[tokio::test]
async fn plugins_may_register_in_the_directory_of_all_plugins() {
    let dir = tempfile::tempdir().unwrap();
    let assignments = Assignments::open(dir.path(), Inventory::default());
    let socket = dir.path().join("gpu.sock");
    let lists = start_plugin(&socket);
    lists.send(devices(HEALTHY)).unwrap();
    let plugin = |version: &str| {
        let versions = vec![version.to_owned()];
        Plugin::new(
            &socket,
            &PluginInfo { name: GPU.into(), supported_versions: versions, ..PluginInfo::default() },
        )
    };
    let refused = assignments.register(&plugin("v1alpha1")).await.unwrap_err();
    assert!(refused.contains("use v1beta1"), "{refused}");
    assignments.register(&plugin(VERSION)).await.unwrap();
    wait_for(&assignments, 2, 2).await;
}

#[tokio::test]
async fn unreadable_checkpoint_does_not_keep_the_agent_from_starting() {
    let dir = tempfile::tempdir().unwrap();
    for text in ["{", r#"{"format": 9, "resources": [], "limits_cpus": false, "pods": {}}"#] {
        std::fs::write(dir.path().join(FILE), text).unwrap();
        assert!(Assignments::open(dir.path(), Inventory::default()).resources().is_empty(), "{text}");
    }
}

#[tokio::test]
async fn plugin_that_hangs_delays_only_the_pods_that_need_it() {
    let dir = tempfile::tempdir().unwrap();
    let sockets = dir.path().join("device-plugins");
    let assignments = Assignments::open(dir.path(), Inventory::default());
    assignments.serve_plugins(&sockets).unwrap();
    let (_devices, lists) = unbounded_channel();
    let lists = Arc::new(Mutex::new(Some(lists)));
    let process = Arc::new(tokio::sync::RwLock::new(()));
    let running = process.clone();
    tokio::spawn(grpc::serve(grpc::listen(&sockets.join("a.sock")).unwrap(), move |request| {
        let (running, lists) = (running.clone(), lists.clone());
        async move {
            drop(running.read().await);
            answer(lists, request).await
        }
    }));
    register_at(&sockets).await.unwrap();
    let stopped = process.write().await;
    assert_eq!(assignments.silent_plugin(&pod("a", 1)).await.as_deref(), Some(GPU));
    let other = serde_json::from_value(json!({"spec": {"containers": [{"name": "c"}]}})).unwrap();
    assert_eq!(assignments.silent_plugin(&other).await, None);
    drop(stopped);
    let answers = async || assignments.silent_plugin(&pod("a", 1)).await.is_none();
    skep_testing::wait::until("the plugin is asked again", answers).await;
}
