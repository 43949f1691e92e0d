//! The pod resources API, for programs that monitor devices.

use crate::workers::Pods;
use k8s_openapi::api::core::v1::Pod;
use skep_pods_devices::core::pod_resources::{
    AllocatableResourcesRequest, GetPodResourcesRequest, GetPodResourcesResponse, ListPodResourcesRequest,
    ListPodResourcesResponse, Method, PodResources, allocatable, of_pod,
};
use skep_pods_lifecycle::pod::sandbox::id;
use skep_pods_plugins::grpc::{self, HttpRequest, HttpResponse};
use std::io;
use std::path::Path;
use tonic::Status;

/// Serves the API on a socket.
pub fn serve(pods: Pods, socket: &Path) -> io::Result<()> {
    let listener = grpc::listen(socket)?;
    tokio::spawn(grpc::serve(listener, move |request| answer(pods.clone(), request)));
    Ok(())
}

async fn answer(pods: Pods, request: HttpRequest) -> HttpResponse {
    match Method::of(request.uri().path()) {
        Some(Method::List) => grpc::unary(request, move |_: ListPodResourcesRequest| Ok(list(&pods))).await,
        Some(Method::Get) => {
            grpc::unary(request, move |wanted: GetPodResourcesRequest| get(&pods, &wanted)).await
        }
        Some(Method::Allocatable) => {
            let all = move |_: AllocatableResourcesRequest| {
                Ok(pods.cx.assignments.read(|inventory, _| allocatable(inventory)))
            };
            grpc::unary(request, all).await
        }
        None => grpc::unknown(&request),
    }
}

fn resources(pods: &Pods, pod: &Pod) -> PodResources {
    pods.cx.assignments.read(|inventory, record| {
        let assigned = record.pods.get(id(pod).uid).cloned().unwrap_or_default();
        pods.cx.device_claims.read(|claims| of_pod(pod, &assigned, inventory, claims))
    })
}

fn list(pods: &Pods) -> ListPodResourcesResponse {
    let active = pods.active("");
    ListPodResourcesResponse { pod_resources: active.iter().map(|pod| resources(pods, pod)).collect() }
}

fn get(pods: &Pods, request: &GetPodResourcesRequest) -> Result<GetPodResourcesResponse, Status> {
    let (namespace, name) = (&request.pod_namespace, &request.pod_name);
    let pod = pods.find(namespace, name);
    let pod =
        pod.ok_or_else(|| Status::not_found(format!("pod {name} in namespace {namespace} not found")))?;
    Ok(GetPodResourcesResponse { pod_resources: Some(resources(pods, &pod.pod)) })
}
