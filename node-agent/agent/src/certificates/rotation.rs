//! The node's part in a rotation of the cluster's keys: it does what an annotation of its Node asks for, and answers in another one.

use super::plan::{self, Kind, Names, Template};
use super::{Certificates, files, trust};
use crate::tasks;
use anyhow::{Context as _, ensure};
use serde_json::json;
use skep_client::node_keys::{ANSWER, Request, Task};
use skep_client::{Client, Collection, Config, Informer, KUBECONFIG_INTERVAL, Patch, WriteOptions};
use skep_pods::server::tls::Tls;
use skep_pods_volumes::Volumes;
use skep_views::{FromTree as _, NodeDetails};
use std::sync::Arc;

const KINDS: [Kind; 3] = [Kind::Client, Kind::Serving, Kind::Dns];

/// What the tasks of a rotation change.
struct Rotation {
    certificates: Arc<Certificates>,
    client: Arc<dyn Client>,
    tls: Arc<Tls>,
    volumes: Volumes,
}

impl Certificates {
    /// Spawns the task that follows rotations. `nodes` contains the node's own object.
    pub(crate) fn spawn_rotation(
        self: &Arc<Self>,
        client: Arc<dyn Client>,
        nodes: &Informer,
        tls: &Arc<Tls>,
        volumes: Volumes,
    ) {
        let rotation = Rotation { certificates: self.clone(), client, tls: tls.clone(), volumes };
        let (name, changed) = (self.node.clone(), Arc::new(tokio::sync::Notify::new()));
        let notify = changed.clone();
        nodes.add_event_handler(move |change| {
            if change.latest().is_some_and(|node| *node.meta().name == *name) {
                notify.notify_one();
            }
        });
        let nodes = nodes.clone();
        tasks::spawn(async move {
            let node =
                || nodes.get("", &rotation.certificates.node).map(|node| node.value()).unwrap_or_default();
            loop {
                let request = Request::open(&node());
                let superseded = async {
                    while Request::open(&node()) == request {
                        changed.notified().await;
                    }
                };
                let work = async {
                    let mut failures = 0;
                    while let Some(request) = &request
                        && let Err(error) =
                            rotation.complete(request, Names::of_node(&NodeDetails::from_tree(&node()))).await
                    {
                        let pause = plan::URGENT_RETRY.delay(failures);
                        failures += 1;
                        tracing::warn!(error = format!("{error:#}"), retry_in = ?pause, "cannot follow the rotation of the cluster's keys");
                        tokio::time::sleep(pause).await;
                    }
                    std::future::pending::<()>().await;
                };
                tokio::select! {
                    () = superseded => {}
                    () = work => {}
                }
            }
        });
    }

    /// Changes the CAs in all files that have some. `change` returns `None` if they stay.
    fn change_trust(&self, change: impl Fn(&[u8]) -> Option<String>) -> anyhow::Result<()> {
        let _alone = self.writing.lock();
        let file = &self.serving.client_authority;
        let known = std::fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
        if let Some(pem) = change(&known) {
            files::replace(file, &pem, 0o644)?;
        }
        for file in self.dns_kubeconfig.iter().filter(|file| file.exists()).chain([&self.kubeconfig]) {
            if let Some(pem) = change(&Config::from_file(file)?.certificate_authority) {
                files::replace(file, &files::with_authority(file, pem.as_bytes())?, 0o600)?;
            }
        }
        Ok(())
    }
}

impl Rotation {
    /// Does a task, which may have been done before in part or whole, and reports that.
    async fn complete(&self, request: &Request, names: Names) -> anyhow::Result<()> {
        match &request.task {
            Task::RenewTokens => self.volumes.renew_tokens().await,
            Task::Adopt { ca, cross } => self.adopt(ca, cross, names).await?,
            Task::Distrust { ca } => self.distrust(ca)?,
        }
        let answer =
            Patch::Merge(json!({"metadata": {"annotations": {ANSWER: request.version.to_string()}}}));
        let node = Collection::core("nodes").object(&*self.certificates.node);
        self.client.patch(&node, &answer, &WriteOptions::default()).await?;
        tracing::info!(version = request.version, "completed a step of the rotation of the cluster's keys");
        Ok(())
    }

    async fn adopt(&self, ca: &str, cross: &str, names: Names) -> anyhow::Result<()> {
        let own = &self.certificates;
        let [ca, cross] = [ca, cross].map(|pem| trust::parse(pem).map_err(anyhow::Error::msg));
        let (ca, cross) = (ca?, cross?);
        let trusted = Config::from_file(&own.kubeconfig)?.certificate_authority;
        trust::check_successor(&trusted, &ca, &cross).map_err(anyhow::Error::msg)?;
        own.change_trust(|known| trust::with(known, &ca))?;
        for kind in KINDS {
            let outdated = || anyhow::Ok(own.read(kind)?.filter(|found| !trust::has_issued(&ca, &found.der)));
            let Some(found) = outdated()? else { continue };
            let template = Template::new(kind, &own.node, names.clone());
            ensure!(
                found.common_name == template.common_name,
                "the agent has not requested the certificate of {}: replace it with a certificate from the new CA",
                found.common_name
            );
            own.renew(kind, &template, "the cluster has a new CA", &self.client).await?;
            ensure!(
                outdated()?.is_none(),
                "the new CA has not signed the certificate: restart the program that signs requests"
            );
        }
        self.tls.reload();
        // Until then, the agent and the DNS server may send requests with the old certificates.
        tokio::time::sleep(KUBECONFIG_INTERVAL).await;
        Ok(())
    }

    fn distrust(&self, ca: &str) -> anyhow::Result<()> {
        let ca = trust::parse(ca).map_err(anyhow::Error::msg)?;
        let own = self.certificates.read(Kind::Client)?;
        ensure!(
            !own.is_some_and(|own| trust::has_issued(&ca, &own.der)),
            "the agent's own certificate is signed by the CA that is being removed: join this machine again"
        );
        self.certificates.change_trust(|known| trust::without(known, &ca))?;
        self.tls.reload();
        Ok(())
    }
}
