//! A device plugin for tests: offers two devices, `a` and `b`, as `example.com/gpu` to the agent whose directory for plugins is the
//! argument. A device is unhealthy while the file `a.broken` or `b.broken` is there.

use std::collections::BTreeMap;
use std::future::{Ready, ready};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use futures::stream::{self, BoxStream, StreamExt};
use skep_pods_devices::core::device_plugin::{
    AllocateRequest, AllocateResponse, ContainerAllocateResponse, Device, DevicePluginOptions, DeviceSpec,
    HEALTHY, ListAndWatchRequest, ListAndWatchResponse, OptionsRequest, RegisterRequest, VERSION,
};
use skep_pods_plugins::grpc::rpc::Call;
use skep_pods_plugins::grpc::{self, HttpRequest, HttpResponse};
use tokio::time::sleep;
use tonic::server::{Grpc, ServerStreamingService};
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

const RESOURCE: &str = "example.com/gpu";
const SOCKET: &str = "test.sock";
/// Interval between looks at the files.
const PERIOD: Duration = Duration::from_millis(100);
/// Time limit of the registration.
const LIMIT: Duration = Duration::from_secs(10);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let dir: PathBuf = std::env::args_os().nth(1).context("the directory for plugins is missing")?.into();
    loop {
        let listener = grpc::listen(&dir.join(SOCKET))?;
        let own = dir.clone();
        let server = tokio::spawn(grpc::serve(listener, move |request| answer(own.clone(), request)));
        let mut is_registered = false;
        // The agent removes the socket when it starts, and expects a new registration.
        while dir.join(SOCKET).exists() {
            is_registered = is_registered || register(&dir).await.is_ok();
            sleep(PERIOD).await;
        }
        server.abort();
    }
}

async fn register(dir: &Path) -> Result<()> {
    let request = RegisterRequest {
        version: VERSION.to_owned(),
        endpoint: SOCKET.to_owned(),
        resource_name: RESOURCE.to_owned(),
        options: None,
    };
    grpc::call(&dir.join("kubelet.sock"), request, LIMIT).await?;
    Ok(())
}

async fn answer(dir: PathBuf, request: HttpRequest) -> HttpResponse {
    match request.uri().path() {
        OptionsRequest::PATH => {
            grpc::unary(request, |_: OptionsRequest| Ok(DevicePluginOptions::default())).await
        }
        ListAndWatchRequest::PATH => {
            let codec = ProstCodec::<ListAndWatchResponse, ListAndWatchRequest>::default();
            Grpc::new(codec).server_streaming(Watch(dir), request).await
        }
        AllocateRequest::PATH => {
            grpc::unary(request, |containers: AllocateRequest| Ok(allocate(&containers))).await
        }
        _ => grpc::unknown(&request),
    }
}

/// Gives each container the names of its devices, and a file for them.
fn allocate(request: &AllocateRequest) -> AllocateResponse {
    let settings = request.container_requests.iter().map(|devices| ContainerAllocateResponse {
        envs: BTreeMap::from([("GPUS".to_owned(), devices.ids.join(","))]),
        devices: vec![DeviceSpec {
            container_path: "/dev/gpu".to_owned(),
            host_path: "/dev/null".to_owned(),
            permissions: "rw".to_owned(),
        }],
        ..ContainerAllocateResponse::default()
    });
    AllocateResponse { container_responses: settings.collect() }
}

/// The method that reports the devices at each change.
struct Watch(PathBuf);

impl ServerStreamingService<ListAndWatchRequest> for Watch {
    type Response = ListAndWatchResponse;
    type ResponseStream = BoxStream<'static, Result<ListAndWatchResponse, Status>>;
    type Future = Ready<Result<Response<Self::ResponseStream>, Status>>;

    fn call(&mut self, _: Request<ListAndWatchRequest>) -> Self::Future {
        let dir = self.0.clone();
        let lists = stream::unfold(None, move |before| next(dir.clone(), before));
        ready(Ok(Response::new(lists.map(Ok).boxed())))
    }
}

type List = ListAndWatchResponse;

/// Waits until the list differs from the one before.
async fn next(dir: PathBuf, before: Option<List>) -> Option<(List, Option<List>)> {
    loop {
        let list = devices(&dir);
        if before.as_ref() != Some(&list) {
            return Some((list.clone(), Some(list)));
        }
        sleep(PERIOD).await;
    }
}

fn devices(dir: &Path) -> List {
    let device = |id: &str| {
        let health = if dir.join(format!("{id}.broken")).exists() { "Unhealthy" } else { HEALTHY };
        Device { id: id.to_owned(), health: health.to_owned(), topology: None }
    };
    List { devices: ["a", "b"].map(device).into() }
}
