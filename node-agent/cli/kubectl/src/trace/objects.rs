//! Reads the objects that a connection involves from the API server.

use super::pod::{PodView, belongs_to};
use super::service::{self, ServicePort, ServiceView};
use anyhow::{Context as _, Result, anyhow};
use serde_json::Value;
use skep_client::{Client as _, ClientExt as _, Collection, HttpClient, ListOptions};
use skep_object::well_known::SERVICE_NAME;
use std::net::IpAddr;

/// The objects of a cluster.
pub(super) struct Objects<'a>(pub(super) &'a HttpClient);

impl Objects<'_> {
    pub(super) async fn list(&self, collection: &Collection, options: &ListOptions) -> Result<Vec<Value>> {
        let list = self.0.list(collection, options).await;
        let list =
            list.map_err(|status| anyhow!("cannot list {}: {}", collection.resource, status.message))?;
        Ok(list.items.iter().map(|object| object.value()).collect())
    }

    pub(super) async fn find(
        &self,
        resource: &'static str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Value>> {
        let found = self.0.find(&Collection::core(resource).item(namespace, name)).await;
        let found = found
            .map_err(|status| anyhow!("cannot read {resource} {namespace}/{name}: {}", status.message))?;
        Ok(found.map(|object| object.value()))
    }

    /// A pod, with the reason why it is not Ready.
    pub(super) async fn pod(&self, namespace: &str, name: &str) -> Result<PodView> {
        let pod = self.find("pods", namespace, name).await?.with_context(|| {
            format!(
                "there is no pod {namespace}/{name}; list the pods with `kubectl get pods -n {namespace}`"
            )
        })?;
        let mut pod = PodView::read(&pod);
        self.add_probe_failure(&mut pod).await;
        Ok(pod)
    }

    /// One of the pods of a workload or Service: a Ready one if there is any, and otherwise one that runs.
    pub(super) async fn pod_of(&self, kind: &str, namespace: &str, name: &str) -> Result<Option<PodView>> {
        let (all, is_service) = (Collection::core("pods").within(namespace), kind == "Service");
        let options = if is_service {
            let selector = self.service(namespace, name).await?.as_ref().and_then(service::selector);
            let Some(selector) = selector else { return Ok(None) };
            ListOptions::labels(selector)
        } else {
            ListOptions::default()
        };
        let pods = self.list(&all, &options).await?;
        let pods = pods.iter().filter(|pod| is_service || belongs_to(pod, kind, name)).map(PodView::read);
        let mut pod = pods.min_by_key(|pod| (pod.trouble.is_some(), pod.has_ended, pod.addresses.is_empty()));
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
            pod.add_probe_failure(last.value()["message"].as_str().unwrap_or("a probe failed"));
        }
    }

    /// A Service.
    pub(super) async fn service(&self, namespace: &str, name: &str) -> Result<Option<Value>> {
        self.find("services", namespace, name).await
    }

    /// A port of a Service with its endpoints.
    pub(super) async fn view(
        &self,
        service: &Value,
        port: &ServicePort,
        is_ipv6: bool,
    ) -> Result<ServiceView> {
        let text = |field: &str| service["metadata"][field].as_str().unwrap_or_default();
        let slices = Collection::of("discovery.k8s.io", "v1", "endpointslices").within(text("namespace"));
        let slices =
            self.list(&slices, &ListOptions::labels(format!("{SERVICE_NAME}={}", text("name")))).await?;
        let endpoints = service::endpoints(&slices, port, is_ipv6);
        let mut pods: Vec<PodView> = Vec::new();
        if !endpoints.iter().any(|endpoint| endpoint.is_ready)
            && let Some(selector) = service::selector(service)
        {
            let all = Collection::core("pods").within(text("namespace"));
            let all = self.list(&all, &ListOptions::labels(selector)).await?;
            pods = all.iter().map(PodView::read).collect();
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
        let mut pods = pods.iter().map(PodView::read);
        let mut pod = pods.find(|pod| !pod.on_host && !pod.has_ended && pod.addresses.contains(&address));
        if let Some(pod) = &mut pod {
            self.add_probe_failure(pod).await;
        }
        Ok(pod)
    }
}
