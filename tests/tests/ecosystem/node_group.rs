//! One group of machines, served as the gRPC service that Cluster Autoscaler's provider `externalgrpc` calls.
//!
//! A message whose field 1 is the only one that matters here is decoded as that field's type, such as `i32` or `String`.

use std::collections::BTreeSet;
use std::future::{Ready, ready};
use std::path::Path;

use anyhow::Result;
use prost::Message;
use skep_pods_plugins::grpc::{self, HttpRequest, HttpResponse};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
use tonic::server::{Grpc, UnaryService};
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

/// The provider IDs of the machines that the group should have.
type Machines = watch::Sender<BTreeSet<String>>;

/// A group of one to three machines. It is served until it is dropped.
pub(super) struct NodeGroup {
    machines: Machines,
    _runtime: Runtime,
}

impl NodeGroup {
    /// Serves a group with the first machine.
    pub(super) fn serve(socket: &Path) -> Result<Self> {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let listener = runtime.block_on(async { grpc::listen(socket) })?;
        let machines = Machines::new([provider_id(1)].into());
        let served = machines.clone();
        runtime.spawn(grpc::serve(listener, move |request| answer(served.clone(), request)));
        Ok(NodeGroup { machines, _runtime: runtime })
    }

    /// Whether the autoscaler wants exactly the machines with these numbers.
    pub(super) fn is(&self, numbers: &[usize]) -> bool {
        *self.machines.borrow() == numbers.iter().copied().map(provider_id).collect()
    }
}

pub(super) fn provider_id(number: usize) -> String {
    format!("test://{number}")
}

#[derive(Clone, PartialEq, Message)]
struct Group {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(int32, tag = "2")]
    min_size: i32,
    #[prost(int32, tag = "3")]
    max_size: i32,
}

#[derive(Clone, PartialEq, Message)]
struct Groups {
    #[prost(message, repeated, tag = "1")]
    groups: Vec<Group>,
}

/// Nodes or instances.
#[derive(Clone, PartialEq, Message)]
struct ProviderIds {
    #[prost(message, repeated, tag = "1")]
    ids: Vec<String>,
}

async fn answer(machines: Machines, request: HttpRequest) -> HttpResponse {
    let all = machines.borrow().clone();
    let groups = |found: bool| {
        let group = Group { id: "workers".to_owned(), min_size: 1, max_size: 3 };
        Groups { groups: found.then_some(group).into_iter().collect() }
    };
    match request.uri().path().rsplit('/').next().unwrap_or_default() {
        "Refresh" | "Cleanup" | "GPULabel" | "GetAvailableGPUTypes" => unary(request, |()| ()).await,
        "NodeGroups" => unary(request, |()| groups(true)).await,
        "NodeGroupForNode" => {
            unary(request, |node: ProviderIds| groups(node.ids.iter().any(|id| all.contains(id)))).await
        }
        "NodeGroupNodes" => unary(request, |()| ProviderIds { ids: all.iter().cloned().collect() }).await,
        "NodeGroupTargetSize" => unary(request, |()| all.len() as u64).await,
        "NodeGroupIncreaseSize" => {
            let unused = || (1..).map(provider_id).filter(|id| !all.contains(id));
            let add = |count: u32| machines.send_modify(|ids| ids.extend(unused().take(count as usize)));
            unary(request, add).await
        }
        "NodeGroupDeleteNodes" => {
            let delete =
                |nodes: ProviderIds| machines.send_modify(|ids| ids.retain(|id| !nodes.ids.contains(id)));
            unary(request, delete).await
        }
        // Without a template, the autoscaler takes a node of the group as its model.
        _ => grpc::unknown(&request),
    }
}

async fn unary<R, A>(request: HttpRequest, method: impl FnMut(R) -> A + Send) -> HttpResponse
where
    R: Message + Default + 'static,
    A: Message + 'static,
{
    Grpc::new(ProstCodec::<A, R>::default()).unary(Method(method), request).await
}

struct Method<F>(F);

impl<R, A, F: FnMut(R) -> A> UnaryService<R> for Method<F> {
    type Response = A;
    type Future = Ready<Result<Response<A>, Status>>;

    fn call(&mut self, request: Request<R>) -> Self::Future {
        ready(Ok(Response::new(self.0(request.into_inner()))))
    }
}
