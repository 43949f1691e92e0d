//! CertificateSigningRequests: approves those of nodes, signs those for Kubernetes' own signers, and deletes old ones.

mod addresses;
pub(crate) mod bundle;
mod nodes;
mod plan;
pub(crate) mod pods;

use crate::Context;
use crate::authority::Authority;
use crate::expiry::Expiry;
use crate::reconcile::{ignore_races, work_with};
use crate::runtime::{Key, Outcome, Queue, enqueue, enqueue_objects};
use crate::subsets::{self, Address as _};
use addresses::NodeAddresses;
use jiff::Timestamp;
use nodes::ForeignAddresses;
use parking_lot::Mutex;
use plan::Review;
use serde_json::{Value, json};
use skep_client::{Client, Informer, WriteOptions};
use skep_object::Status;
use skep_object::certificates::{Request, signers};
use skep_views::certificates::SigningRequest;
use skep_views::collections::{CERTIFICATE_SIGNING_REQUESTS, SUBJECT_ACCESS_REVIEWS};
use skep_views::{NodeObject, ServiceObject, Text, View, WithTree, accounts};
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

const GROUP: &str = "certificates.k8s.io";

/// Starts the approver.
pub(crate) fn start_approver(context: &Context) {
    let worker = Worker::new(context);
    let queue = Queue::default();
    enqueue_objects(&worker.informer, &queue);
    let approver = worker.clone();
    enqueue(&worker.nodes, &queue, move |change| {
        approver.addresses.update(change);
        change.latest().map_or_else(Vec::new, |node| approver.waiting_for(&node.meta().name))
    });
    work_with("csrapproving", &queue, 1, &worker, |it, key| async move { it.approve(&key).await });
}

/// Starts the signer.
pub(crate) fn start_signer(context: &Context) {
    let worker = Worker::new(context);
    let queue = Queue::default();
    enqueue_objects(&worker.informer, &queue);
    work_with("csrsigning", &queue, 1, &worker, |it, key| async move { it.sign(&key).await });
}

/// Starts the cleaner.
pub(crate) fn start_cleaner(context: &Context) {
    let expiry = Expiry {
        client: context.client("certificate-controller"),
        collection: CERTIFICATE_SIGNING_REQUESTS,
        objects: context.informers.of(&CERTIFICATE_SIGNING_REQUESTS),
        lifetime: |request| plan::lifetime(&SigningRequest::decode(request)),
        propagation: None,
    };
    expiry.start("csrcleaner");
}

struct Worker {
    client: Arc<dyn Client>,
    informer: Informer,
    authority: Arc<dyn Authority>,
    nodes: Informer,
    services: Informer,
    endpoints: Informer,
    addresses: NodeAddresses,
    /// Node requests that were not approved, with their node's name; they are checked again when the Node changes.
    waiting: Mutex<HashMap<String, String>>,
}

impl Worker {
    fn new(context: &Context) -> Arc<Self> {
        Arc::new(Worker {
            client: context.client("certificate-controller"),
            informer: context.informers.of(&CERTIFICATE_SIGNING_REQUESTS),
            authority: context.config.authority.clone(),
            nodes: context.informers.nodes.clone(),
            services: context.informers.services.clone(),
            endpoints: context.informers.endpoints.clone(),
            addresses: NodeAddresses::default(),
            waiting: Mutex::default(),
        })
    }

    async fn approve(&self, key: &Key) -> Outcome {
        let request =
            self.informer.get("", &key.name).map(|object| WithTree::<SigningRequest>::from(object.value()));
        let Some((csr, request)) = request.as_deref().and_then(plan::pending).zip(request) else {
            self.waiting.lock().remove(&key.name);
            return Ok(None);
        };
        let mut tree = request.tree.clone();
        if let Some(node) = nodes::requesting_node(&request).map(str::to_owned) {
            // Recorded before the Node is read, so that no change of it is missed.
            let known = self.waiting.lock().insert(key.name.clone(), node.clone()).is_some();
            let object = self.nodes.get("", &node).map(NodeObject::new);
            let foreign = self.foreign_addresses(&csr, &node);
            match nodes::approval(&request, &csr, &node, object.as_ref(), &foreign) {
                Ok(message) => {
                    plan::add_condition(&mut tree, "Approved", "AutoApproved", message);
                    return self.write(key, "approval", tree).await;
                }
                Err(why) if !known => tracing::warn!(
                    request = key.name,
                    node,
                    why,
                    "not approving the certificate request of a node; it is checked again later, and \
                     `kubectl certificate approve` approves it by hand"
                ),
                Err(_) => {}
            }
            // An address also becomes free when another Node or a server gives it up.
            return Ok(Some(plan::recheck_after(&request, Timestamp::now())));
        }
        for review in plan::reviews(&request, &csr) {
            if self.allowed(&tree, &review).await? {
                let node = nodes::joining_node(&request, &csr).and_then(|name| self.nodes.get("", name));
                match node.and_then(|node| nodes::name_in_use(&request, &NodeObject::new(node))) {
                    Some((reason, message)) => plan::add_condition(&mut tree, "Denied", reason, &message),
                    None => plan::add_condition(&mut tree, "Approved", "AutoApproved", review.message),
                }
                return self.write(key, "approval", tree).await;
            }
        }
        Ok(None)
    }

    /// The requests to check again when this Node changes.
    fn waiting_for(&self, node: &str) -> Vec<Key> {
        let waiting = self.waiting.lock();
        waiting.iter().filter(|(_, of)| *of == node).map(|(request, _)| Key::new("", request)).collect()
    }

    /// The requested names and addresses that belong to the API server or to another Node. If several Nodes report an address,
    /// the oldest one that is ready has it.
    fn foreign_addresses(&self, csr: &Request, node: &str) -> ForeignAddresses {
        let service = self.services.get("default", "kubernetes").map(ServiceObject::new);
        let endpoints = self.endpoints.get("default", "kubernetes").map(|endpoints| endpoints.value());
        let servers = endpoints.iter().flat_map(subsets::read).flat_map(|subset| subset.ready);
        let parse = |address: &str| address.parse().ok();

        let names = csr.dns.iter().map(|name| nodes::normalize(name));
        let requested = names.chain(csr.ips.iter().map(IpAddr::to_string));
        let owners = requested.filter_map(|address| {
            if address != node && self.nodes.get("", &address).is_some() {
                return Some((address.clone(), address));
            }
            let older = self.addresses.older(&address, node);
            let owner = older
                .into_iter()
                .find(|other| self.nodes.get("", other).is_some_and(|o| NodeObject::new(o).is_ready()))?;
            Some((address, owner))
        });
        ForeignAddresses {
            service: service
                .iter()
                .flat_map(|service| &service.spec.cluster_ips)
                .filter_map(|ip| parse(ip))
                .collect(),
            servers: servers.filter_map(|address| parse(address.ip_and_uid().0)).collect(),
            server_names: self.authority.server_names().iter().map(|name| nodes::normalize(name)).collect(),
            nodes: owners.collect(),
        }
    }

    /// Whether the requester passes the SubjectAccessReview.
    async fn allowed(&self, tree: &Value, review: &Review) -> Result<bool, Status> {
        let mut spec = json!({"resourceAttributes": {
            "group": GROUP, "resource": "certificatesigningrequests", "verb": "create", "version": "*",
            "subresource": review.subresource,
        }});
        for (from, to) in [("username", "user"), ("uid", "uid"), ("groups", "groups"), ("extra", "extra")] {
            if let Some(value) = tree["spec"].get(from) {
                spec[to] = value.clone();
            }
        }
        let body =
            json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview", "spec": spec});
        let answer = self.client.create(&SUBJECT_ACCESS_REVIEWS, body, &WriteOptions::default()).await?;
        Ok(accounts::Review::decode(&answer).status.allowed)
    }

    async fn sign(&self, key: &Key) -> Outcome {
        let Some(object) = self.informer.get("", &key.name) else { return Ok(None) };
        let request = SigningRequest::decode(&object);
        let Some(csr) = plan::approved(&request) else { return Ok(None) };
        let (mut tree, usages) = (object.value(), usages(&request));
        match signers::judge(&request.spec.signer_name, &csr, &usages) {
            None => return Ok(None),
            Some(Err(why)) => plan::add_condition(&mut tree, "Failed", "SignerValidationFailure", &why),
            Some(Ok(())) => {
                let seconds = request.spec.expiration_seconds;
                let pem = self.authority.certificate(&csr, &usages, seconds).map_err(Status::internal)?;
                plan::put_certificate(&mut tree, &pem);
            }
        }
        self.write(key, "status", tree).await
    }

    async fn write(&self, key: &Key, subresource: &'static str, tree: Value) -> Outcome {
        let target = CERTIFICATE_SIGNING_REQUESTS.object(key.name.clone()).sub(subresource);
        ignore_races(self.client.update(&target, tree, &WriteOptions::default()).await).map(|()| None)
    }
}

fn usages(request: &SigningRequest) -> Vec<&str> {
    request.spec.usages.iter().map(Text::as_str).collect()
}
