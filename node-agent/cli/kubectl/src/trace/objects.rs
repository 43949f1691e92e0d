//! Reads the objects that a connection involves from the API server.

use super::pod::{PodView, belongs_to};
use super::service::{self, ServicePort, ServiceView};
use anyhow::{Context as _, Result, anyhow};
use skep_client::{Client as _, ClientExt as _, Collection, HttpClient, ListOptions};
use skep_object::Object;
use skep_object::well_known::SERVICE_NAME;
use skep_views::{Decoded, Event, PodDetails, ServiceObject, View as _};
use std::net::IpAddr;
use std::sync::Arc;

/// The objects of a cluster.
pub(super) struct Objects<'a>(pub(super) &'a HttpClient);

impl Objects<'_> {
    pub(super) async fn list(
        &self,
        collection: &Collection,
        options: &ListOptions,
    ) -> Result<Vec<Arc<Object>>> {
        let list = self.0.list(collection, options).await;
        let list =
            list.map_err(|status| anyhow!("cannot list {}: {}", collection.resource, status.message))?;
        Ok(list.items)
    }

    /// The pods of a namespace that have some labels.
    pub(super) async fn pods(&self, namespace: &str, selector: String) -> Result<Vec<PodView>> {
        let pods =
            self.list(&Collection::core("pods").within(namespace), &ListOptions::labels(selector)).await?;
        Ok(pods.iter().map(|pod| PodView::read(&PodDetails::decode(pod))).collect())
    }

    pub(super) async fn find(
        &self,
        resource: &'static str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Object>>> {
        let found = self.0.find(&Collection::core(resource).item(namespace, name)).await;
        found.map_err(|status| anyhow!("cannot read {resource} {namespace}/{name}: {}", status.message))
    }

    /// A pod, with the reason why it is not Ready.
    pub(super) async fn pod(&self, namespace: &str, name: &str) -> Result<PodView> {
        let pod = self.find("pods", namespace, name).await?.with_context(|| {
            format!(
                "there is no pod {namespace}/{name}; list the pods with `kubectl get pods -n {namespace}`"
            )
        })?;
        let mut pod = PodView::read(&PodDetails::decode(&pod));
        self.add_probe_failure(&mut pod).await;
        Ok(pod)
    }

    /// One of the pods of a workload or Service: a Ready one if there is any, and otherwise one that runs.
    pub(super) async fn pod_of(&self, kind: &str, namespace: &str, name: &str) -> Result<Option<PodView>> {
        let pods = if kind == "Service" {
            let service = self.service(namespace, name).await?;
            let Some(service) = service.filter(|service| service.spec.has_selector()) else {
                return Ok(None);
            };
            self.pods(namespace, service.spec.selector_text()).await?
        } else {
            let all = self.list(&Collection::core("pods").within(namespace), &ListOptions::default()).await?;
            let all = all.iter().map(|pod| PodDetails::decode(pod));
            all.filter(|pod| belongs_to(&pod.metadata, kind, name)).map(|pod| PodView::read(&pod)).collect()
        };
        let mut pod = pods
            .into_iter()
            .min_by_key(|pod| (pod.trouble.is_some(), pod.has_ended, pod.addresses.is_empty()));
        if let Some(pod) = &mut pod {
            self.add_probe_failure(pod).await;
        }
        Ok(pod)
    }

    /// Adds the last message about a failed probe to a pod that is not Ready, if the user may read events.
    async fn add_probe_failure(&self, pod: &mut PodView) {
        if pod.trouble.is_none() {
            return;
        }
        let events = Collection::core("events").within(pod.namespace.as_str());
        let selector = format!("involvedObject.uid={},reason=Unhealthy", pod.uid);
        if let Ok(list) = self.0.list(&events, &ListOptions::fields(selector)).await
            && let Some(last) = list.items.iter().max_by_key(|event| event.revision())
        {
            pod.add_probe_failure(Event::decode(last).message.non_empty().unwrap_or("a probe failed"));
        }
    }

    /// A Service.
    pub(super) async fn service(&self, namespace: &str, name: &str) -> Result<Option<ServiceObject>> {
        Ok(self.find("services", namespace, name).await?.map(Decoded::new))
    }

    /// A port of a Service with its endpoints.
    pub(super) async fn view(
        &self,
        service: &ServiceObject,
        port: &ServicePort,
        is_ipv6: bool,
    ) -> Result<ServiceView> {
        let (namespace, name) = (&*service.meta().namespace, &service.meta().name);
        let slices = Collection::of("discovery.k8s.io", "v1", "endpointslices").within(namespace);
        let slices =
            Decoded::all(self.list(&slices, &ListOptions::labels(format!("{SERVICE_NAME}={name}"))).await?);
        let endpoints = service::endpoints(&slices, port, is_ipv6);
        let mut pods: Vec<PodView> = Vec::new();
        if !endpoints.iter().any(|endpoint| endpoint.is_ready) && service.spec.has_selector() {
            pods = self.pods(namespace, service.spec.selector_text()).await?;
            pods.sort_by_key(|pod| pod.has_ended);
            if let Some(first) = pods.first_mut() {
                self.add_probe_failure(first).await;
            }
        }
        let step = service::explain(service, port, &endpoints, &pods);
        Ok(ServiceView { endpoints, step, versions: service::versions(service, &slices) })
    }

    /// The pod with an address on this node. Without a node, the address must be the first one of the pod.
    pub(super) async fn pod_at(&self, address: IpAddr, node: Option<&str>) -> Result<Option<PodView>> {
        let selector = match node {
            Some(node) => format!("spec.nodeName={node}"),
            None => format!("status.podIP={address}"),
        };
        let pods = self.list(&Collection::core("pods"), &ListOptions::fields(selector)).await?;
        let mut pods = pods.iter().map(|pod| PodView::read(&PodDetails::decode(pod)));
        let mut pod = pods.find(|pod| !pod.on_host && !pod.has_ended && pod.addresses.contains(&address));
        if let Some(pod) = &mut pod {
            self.add_probe_failure(pod).await;
        }
        Ok(pod)
    }
}
