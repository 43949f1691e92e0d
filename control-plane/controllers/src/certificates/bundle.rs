//! Publishes the CA certificates of the API servers as a ClusterTrustBundle. The controllers start again when these certificates change.

use crate::Context;
use crate::objects::hex;
use crate::reconcile::ignore_missing;
use crate::runtime::{Key, Outcome, Queue, enqueue, work};
use ring::digest::{SHA256, digest};
use serde_json::json;
use skep_client::{Client, DeleteOptions, Informer, WriteOptions};
use skep_object::{Object, Reason};
use skep_views::collections::CLUSTER_TRUST_BUNDLES;
use std::sync::Arc;

/// Name of the service account.
const NAME: &str = "kube-apiserver-serving-clustertrustbundle-publisher";
const SIGNER: &str = "kubernetes.io/kube-apiserver-serving";

struct Publisher {
    client: Arc<dyn Client>,
    bundles: Informer,
    /// The certificates in PEM.
    certificates: String,
}

/// Starts the publisher.
pub(crate) fn start(context: &Context) {
    let (client, certificates) = (context.client(NAME), context.config.root_ca.clone());
    context.when_served(CLUSTER_TRUST_BUNDLES, move |bundles| {
        let (queue, key) = (Queue::default(), Key::new("", SIGNER));
        queue.add(key.clone());
        enqueue(&bundles, &queue, move |change| {
            change.latest().filter(|bundle| has_signer(bundle)).map(|_| key.clone()).into_iter().collect()
        });
        let publisher = Arc::new(Publisher { client, bundles, certificates });
        work(NAME, &queue, 1, move |_| {
            let publisher = publisher.clone();
            async move {
                publisher.publish().await.or_else(|status| {
                    if status.reason == Reason::Invalid {
                        tracing::warn!(%status, "the CA certificates are not published as a ClusterTrustBundle");
                        return Ok(None);
                    }
                    Err(status)
                })
            }
        });
    });
}

/// The name of a signer's bundles begins with this text, which the API server enforces.
fn prefix() -> String {
    format!("{}:", SIGNER.replace('/', ":"))
}

fn has_signer(bundle: &Object) -> bool {
    bundle.meta().name.starts_with(&prefix())
}

/// The name of the bundle with these certificates, as upstream computes it.
fn bundle_name(certificates: &str) -> String {
    prefix() + &hex(&digest(&SHA256, certificates.as_bytes()).as_ref()[..12])
}

impl Publisher {
    /// Writes the current bundle before it deletes the others, so that the signer always has one.
    async fn publish(&self) -> Outcome {
        self.bundles.synced().await;
        let (name, options) = (bundle_name(&self.certificates), WriteOptions::default());
        match self.bundles.get("", &name).map(|bundle| bundle.value()) {
            None => {
                let spec = json!({"signerName": SIGNER, "trustBundle": self.certificates});
                let bundle = json!({"metadata": {"name": name}, "spec": spec});
                self.client.create(&CLUSTER_TRUST_BUNDLES, bundle, &options).await?;
            }
            Some(mut bundle) if bundle["spec"]["trustBundle"] != *self.certificates => {
                bundle["spec"]["trustBundle"] = self.certificates.as_str().into();
                self.client.update(&CLUSTER_TRUST_BUNDLES.object(&*name), bundle, &options).await?;
            }
            Some(_) => {}
        }
        for other in self.bundles.filter(|bundle| has_signer(bundle) && *bundle.meta().name != *name) {
            let target = CLUSTER_TRUST_BUNDLES.object(&*other.meta().name);
            ignore_missing(self.client.delete(&target, &DeleteOptions::default()).await)?;
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_has_the_signer_and_the_start_of_the_hash() {
        assert_eq!(bundle_name("abc"), "kubernetes.io:kube-apiserver-serving:ba7816bf8f01cfea414140de");
    }
}
