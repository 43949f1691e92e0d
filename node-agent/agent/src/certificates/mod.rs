//! Certificate rotation on the node: client certificates of the agent and of the node's DNS server, and the serving
//! certificate of the agent's HTTPS server. They are renewed by CertificateSigningRequests and written to the
//! files that their users read.

mod files;
mod plan;
mod recovery;
mod request;
mod rotation;
mod trust;

use crate::flags::Flags;
use crate::tasks;
use anyhow::Context as _;
use files::Identity;
use jiff::Timestamp;
use parking_lot::Mutex;
use plan::{Certificate, Decision, Kind, Names, Template};
use request::Requests;
use skep_client::Informer;
use skep_metrics::{Exposition, Kind as Metric};
use skep_pods::server::tls::{Paths, Tls};
use skep_pods_host::clock::Clocks;
use skep_views::{NodeDetails, View as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Interval between checks of the certificates. The DNS server cannot start until a damaged kubeconfig is replaced.
const PERIOD: Duration = Duration::from_secs(20);

/// Metrics of one certificate.
#[derive(Clone, Copy, Debug, Default)]
struct CertificateMetrics {
    /// Expiry in seconds since 1970, if known.
    expires: Option<i64>,
    /// Number of failed renewals.
    errors: u64,
}

/// The certificates of this node.
pub(crate) struct Certificates {
    node: String,
    kubeconfig: PathBuf,
    dns_kubeconfig: Option<PathBuf>,
    serving: Paths,
    clocks: Clocks,
    /// Held while a file is read and replaced.
    writing: Mutex<()>,
    metrics: Mutex<[CertificateMetrics; 3]>,
}

impl Certificates {
    /// The certificates in the files that the flags name.
    ///
    /// # Errors
    /// When a flag is missing.
    pub(crate) fn new(flags: &Flags, clocks: Clocks) -> anyhow::Result<Self> {
        let file = |path: &Option<PathBuf>, flag| {
            path.clone().with_context(|| format!("{flag} is required with --role node"))
        };
        let kubeconfig = file(&flags.kubeconfig, "--kubeconfig")?;
        let this = Self {
            node: flags.node_name.clone(),
            dns_kubeconfig: flags.dns_kubeconfig.clone().or_else(|| dns_default(&kubeconfig)),
            kubeconfig,
            serving: Paths {
                certificate: file(&flags.tls_cert_file, "--tls-cert-file")?,
                key: file(&flags.tls_private_key_file, "--tls-private-key-file")?,
                client_authority: file(&flags.client_ca_file, "--client-ca-file")?,
            },
            clocks,
            writing: Mutex::default(),
            metrics: Mutex::default(),
        };
        this.warn_if_expired();
        Ok(this)
    }

    /// Logs an error if the agent can no longer authenticate to the API server.
    fn warn_if_expired(&self) {
        let own = self.read(Kind::Client).ok().flatten();
        if let Some(own) = own.filter(|own| own.end() < Timestamp::now()) {
            let file = self.kubeconfig.display();
            tracing::error!(
                "the client certificate in {file} expired at {}; run `skep join` again",
                own.end()
            );
        }
    }

    /// TLS configuration of the agent's server; with a self-signed certificate until a signed one exists.
    pub(crate) fn tls(&self) -> anyhow::Result<Arc<Tls>> {
        self.restore_client_authority()?;
        files::finish_pair(&self.serving.certificate, &self.serving.key)?;
        let self_signed = request::self_signed(&self.template(Kind::Serving))?;
        Ok(Arc::new(Tls::open(self.serving.clone(), &self_signed.certificate, &self_signed.key)?))
    }

    /// Spawns tasks that renew all certificates. `nodes` contains the node's own object.
    pub(crate) fn spawn_renewal(
        self: &Arc<Self>,
        requests: Arc<dyn Requests>,
        nodes: &Informer,
        tls: &Arc<Tls>,
    ) {
        for kind in [Kind::Client, Kind::Serving, Kind::Dns] {
            let (this, requests, nodes, tls) = (self.clone(), requests.clone(), nodes.clone(), tls.clone());
            tasks::spawn(async move {
                other_names(&nodes, &this.node, &Names::default()).await;
                let (mut failures, mut jumps) = (0, this.clocks.jumps());
                loop {
                    let known = names_of(&nodes, &this.node);
                    let pause = match this.renew_if_due(kind, known.clone(), &*requests).await {
                        Ok(renewed) => {
                            failures = 0;
                            if renewed && kind == Kind::Serving {
                                tls.reload();
                            }
                            PERIOD
                        }
                        Err(error) => {
                            let found = this.read(kind).ok().flatten();
                            let template = Template::new(kind, &this.node, known.clone());
                            let pause = plan::retry(found.as_ref(), &template, this.now()).delay(failures);
                            failures += 1;
                            this.report_failure(kind, &error, pause);
                            pause
                        }
                    };
                    tokio::select! {
                        _ = tokio::time::timeout(pause, jumps.changed()) => {}
                        // The API server cannot connect to a new address of the node until the certificate has it.
                        () = other_names(&nodes, &this.node, &known), if kind == Kind::Serving => {}
                    }
                }
            });
        }
    }

    fn template(&self, kind: Kind) -> Template {
        Template::new(kind, &self.node, Names::default())
    }

    /// The time of the API server if it is known, because the server issues the certificates and checks most of them.
    fn now(&self) -> Timestamp {
        self.clocks.of_server(recovery::CONTACT).unwrap_or_else(Timestamp::now)
    }

    /// The current certificate of that kind; `None` if there is no usable one.
    fn read(&self, kind: Kind) -> anyhow::Result<Option<Certificate>> {
        match kind {
            Kind::Client => files::client_certificate(&self.kubeconfig),
            // A damaged file is replaced like a missing one.
            Kind::Dns => {
                Ok(self.dns_kubeconfig.as_deref().and_then(|file| files::client_certificate(file).ok()?))
            }
            Kind::Serving => {
                let found = files::serving_certificate(&self.serving.certificate, &self.serving.key)?;
                let is_own = |it: &Certificate| it.common_name == self.template(kind).common_name;
                Ok(found.filter(|(it, has_key)| *has_key || !is_own(it)).map(|(it, _)| it))
            }
        }
    }

    /// Renews a certificate if that is due; returns whether it was.
    async fn renew_if_due(&self, kind: Kind, names: Names, requests: &dyn Requests) -> anyhow::Result<bool> {
        let own = self.read(Kind::Client)?;
        // With another identity than the node's, the agent may not request certificates for it.
        let is_node =
            own.as_ref().is_some_and(|own| own.common_name == self.template(Kind::Client).common_name);
        let found = if kind == Kind::Client { own } else { self.read(kind)? };
        self.update_metrics(kind, |metrics| metrics.expires = found.as_ref().map(|found| found.expires));
        if !is_node || (kind == Kind::Dns && self.dns_kubeconfig.is_none()) {
            return Ok(false);
        }
        let template = Template::new(kind, &self.node, names);
        let why = match plan::decide(found.as_ref(), &template, self.now()) {
            Decision::Keep => return Ok(false),
            Decision::Foreign(owner) => {
                tracing::debug!(?kind, owner, "not renewing a certificate that the agent did not request");
                return Ok(false);
            }
            Decision::Renew(why) => why,
        };
        if kind == Kind::Client {
            self.keep_former()?;
        }
        self.renew(kind, &template, &why, requests).await?;
        Ok(true)
    }

    async fn renew(
        &self,
        kind: Kind,
        template: &Template,
        why: &str,
        requests: &dyn Requests,
    ) -> anyhow::Result<()> {
        tracing::info!(?kind, why, "requesting a certificate");
        let identity = request::obtain(requests, template).await?;
        let certificate =
            Certificate::from_pem(identity.certificate.as_bytes()).map_err(anyhow::Error::msg)?;
        self.write(kind, &template.common_name, &identity)?;
        self.update_metrics(kind, |metrics| metrics.expires = Some(certificate.expires));
        tracing::info!(?kind, until = %certificate.end(), "certificate renewed");
        Ok(())
    }

    fn write(&self, kind: Kind, user: &str, identity: &Identity) -> anyhow::Result<()> {
        let _alone = self.writing.lock();
        let to = match kind {
            Kind::Serving => {
                return files::replace_pair(&self.serving.certificate, &self.serving.key, identity);
            }
            Kind::Client => &self.kubeconfig,
            Kind::Dns => self.dns_kubeconfig.as_ref().context("--dns-kubeconfig is not set")?,
        };
        files::replace(to, &files::with_user(&self.kubeconfig, user, identity)?, 0o600)
    }

    fn update_metrics(&self, kind: Kind, change: impl FnOnce(&mut CertificateMetrics)) {
        if let Some(metrics) = self.metrics.lock().get_mut(kind as usize) {
            change(metrics);
        }
    }

    fn report_failure(&self, kind: Kind, error: &anyhow::Error, pause: Duration) {
        self.update_metrics(kind, |metrics| metrics.errors += 1);
        tracing::warn!(?kind, error = format!("{error:#}"), retry_in = ?pause, "cannot renew certificate");
        self.warn_if_expired();
    }

    /// Metrics in the Prometheus text format, with the kubelet's names where it has the same metric.
    pub(crate) fn metrics(&self) -> Exposition {
        const FAMILIES: [(&str, &str, &str); 3] = [
            (
                "kubelet_certificate_manager_client_ttl_seconds",
                "kubelet_certificate_manager_client_expiration_renew_errors",
                "client certificate of the agent",
            ),
            (
                "kubelet_certificate_manager_server_ttl_seconds",
                "kubelet_server_expiration_renew_errors",
                "serving certificate of the agent",
            ),
            (
                "skep_dns_certificate_ttl_seconds",
                "skep_dns_certificate_renew_errors_total",
                "client certificate of the node's DNS server",
            ),
        ];
        let (metrics, now) = (*self.metrics.lock(), Timestamp::now());
        let mut out = Exposition::default();
        for (metrics, (ttl, errors, what)) in metrics.iter().zip(FAMILIES) {
            let left = metrics
                .expires
                .map_or(f64::INFINITY, |expires| plan::remaining(expires, now).as_secs() as f64);
            let help =
                format!("Seconds until the {what} expires, negative after that; +Inf where there is none.");
            out.family(ttl, Metric::Gauge, &help).sample(&[], left);
            out.family(errors, Metric::Counter, &format!("Failed renewals of the {what}."))
                .sample(&[], metrics.errors);
        }
        out
    }
}

/// The names and addresses that the Node object has now.
fn names_of(nodes: &Informer, node: &str) -> Names {
    nodes.get("", node).map(|node| Names::of_node(&NodeDetails::decode(&node))).unwrap_or_default()
}

/// Waits until the Node object has other names or addresses than `known`.
async fn other_names(nodes: &Informer, node: &str, known: &Names) {
    let mut changes = nodes.subscribe();
    while names_of(nodes, node) == *known {
        if changes.recv().await.is_none() {
            std::future::pending::<()>().await;
        }
    }
}

/// The DNS server's kubeconfig in the directory of the agent's, if it exists or can be created.
fn dns_default(kubeconfig: &std::path::Path) -> Option<PathBuf> {
    let beside = kubeconfig.with_file_name("dns.kubeconfig");
    let dir = beside.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(std::path::Path::new("."));
    let writable = nix::unistd::access(dir, nix::unistd::AccessFlags::W_OK).is_ok();
    (beside.exists() || writable).then_some(beside)
}

#[cfg(test)]
mod tests {
    use super::*;
    use request::tests::Signer;
    use serde_json::json;
    use skep_views::FromTree as _;
    use std::fs;
    use std::path::Path;
    use std::sync::atomic::Ordering;

    /// The certificates of a node that has joined with a client certificate for `user`.
    fn node(dir: &Path, user: &str) -> Certificates {
        let mut template = Template::new(Kind::Client, "n1", Names::default());
        user.clone_into(&mut template.common_name);
        let own = request::self_signed(&template).unwrap();
        let kubeconfig = dir.join("kubeconfig");
        let authority = "current-context: c\ncontexts: [{name: c, context: {cluster: k, user: u}}]\n\
            clusters: [{name: k, cluster: {server: 'https://127.0.0.1:1', certificate-authority-data: aGk=}}]\n\
            users: [{name: u, user: {token: t}}]\n";
        fs::write(&kubeconfig, authority).unwrap();
        files::replace(&kubeconfig, &files::with_user(&kubeconfig, user, &own).unwrap(), 0o600).unwrap();
        Certificates {
            node: "n1".into(),
            dns_kubeconfig: dns_default(&kubeconfig),
            kubeconfig,
            serving: Paths {
                certificate: dir.join("tls.crt"),
                key: dir.join("tls.key"),
                client_authority: dir.join("ca.crt"),
            },
            clocks: Clocks::default(),
            writing: Mutex::default(),
            metrics: Mutex::default(),
        }
    }

    fn names() -> Names {
        let node = json!({"status": {"addresses": [{"type": "InternalIP", "address": "10.0.0.1"}]}});
        Names::of_node(&NodeDetails::from_tree(&node))
    }

    #[tokio::test]
    async fn missing_certificates_are_requested_once() {
        let dir = tempfile::tempdir().unwrap();
        let it = node(dir.path(), "system:node:n1");
        let signer = Signer::new(false);
        for kind in [Kind::Serving, Kind::Dns] {
            assert!(it.read(kind).unwrap().is_none());
            assert!(it.renew_if_due(kind, names(), &signer).await.unwrap(), "{kind:?}");
            assert!(!it.renew_if_due(kind, names(), &signer).await.unwrap(), "{kind:?}");
        }
        assert_eq!(signer.asked.lock().len(), 2);
        assert_eq!(it.read(Kind::Serving).unwrap().unwrap().names, names());
        assert_eq!(it.read(Kind::Dns).unwrap().unwrap().common_name, "skep:dns:n1");
        // The test's certificates last for centuries: the agent's own is not due.
        assert!(!it.renew_if_due(Kind::Client, names(), &signer).await.unwrap());
    }

    #[tokio::test]
    async fn no_requests_without_a_node_identity() {
        let dir = tempfile::tempdir().unwrap();
        let it = node(dir.path(), "kubernetes-admin");
        let signer = Signer::new(false);
        for kind in [Kind::Client, Kind::Serving, Kind::Dns] {
            assert!(!it.renew_if_due(kind, names(), &signer).await.unwrap());
        }
        assert!(signer.asked.lock().is_empty());
        assert!(!dir.path().join("dns.kubeconfig").exists());
    }

    #[tokio::test]
    async fn failed_request_is_counted_and_changes_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let it = node(dir.path(), "system:node:n1");
        let error = it.renew_if_due(Kind::Serving, names(), &Signer::new(true)).await.unwrap_err();
        it.report_failure(Kind::Serving, &error, PERIOD);
        let metrics = it.metrics().into_text();
        assert!(metrics.contains("\nkubelet_server_expiration_renew_errors 1\n"), "{metrics}");
        assert!(metrics.contains("\nkubelet_certificate_manager_server_ttl_seconds +Inf\n"), "{metrics}");
        assert!(!dir.path().join("tls.key").exists());
    }

    #[tokio::test]
    async fn damaged_files_are_made_again() {
        let (dir, signer) = (tempfile::tempdir().unwrap(), Signer::new(false));
        let it = node(dir.path(), "system:node:n1");
        let ca = request::self_signed(&it.template(Kind::Serving)).unwrap().certificate;
        fs::write(&it.kubeconfig, files::with_authority(&it.kubeconfig, ca.as_bytes()).unwrap()).unwrap();
        let repair = async || {
            it.tls().unwrap();
            for kind in [Kind::Serving, Kind::Dns] {
                it.renew_if_due(kind, names(), &signer).await.unwrap();
                assert!(it.read(kind).unwrap().is_some(), "{kind:?}");
            }
        };
        repair().await;
        for file in ["ca.crt", "tls.crt", "tls.key", "dns.kubeconfig"] {
            for damage in skep_testing::damage::Damage::ALL {
                damage.apply(&dir.path().join(file)).unwrap();
                repair().await;
                assert_eq!(fs::read_to_string(&it.serving.client_authority).unwrap(), ca, "{damage:?}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_damaged_file_is_replaced_within_40_seconds_also_after_a_long_outage() {
        const LIMIT: Duration = Duration::from_secs(40);
        let (dir, api) = (tempfile::tempdir().unwrap(), skep_memory_api::Api::start());
        let (it, signer) = (Arc::new(node(dir.path(), "system:node:n1")), Arc::new(Signer::new(false)));
        let addresses = json!([{"type": "InternalIP", "address": "10.0.0.1"}]);
        api.put("nodes", json!({"metadata": {"name": "n1"}, "status": {"addresses": addresses}}));
        let ca = request::self_signed(&it.template(Kind::Serving)).unwrap().certificate;
        fs::write(&it.serving.client_authority, ca).unwrap();
        it.spawn_renewal(signer.clone(), &api.informer("nodes").await, &it.tls().unwrap());
        tokio::time::sleep(LIMIT).await;
        for (kind, file) in [(Kind::Dns, "dns.kubeconfig"), (Kind::Serving, "tls.crt")] {
            for outage in [0, 1, 7, 55, 70, 130, 1200] {
                signer.is_down.store(true, Ordering::Relaxed);
                fs::write(dir.path().join(file), "").unwrap();
                tokio::time::sleep(Duration::from_secs(outage)).await;
                assert!(it.read(kind).unwrap().is_none());
                signer.is_down.store(false, Ordering::Relaxed);
                tokio::time::sleep(LIMIT).await;
                assert!(it.read(kind).unwrap().is_some(), "{file} after an outage of {outage} s");
            }
        }
    }

    #[test]
    fn the_certificate_that_is_valid_now_is_used() {
        let dir = tempfile::tempdir().unwrap();
        let it = node(dir.path(), "system:node:n1");
        let issue = |year: i32| {
            let (mut params, key) =
                (rcgen::CertificateParams::default(), rcgen::KeyPair::generate().unwrap());
            (params.not_before, params.not_after) =
                (rcgen::date_time_ymd(year, 1, 1), rcgen::date_time_ymd(year, 12, 1));
            let identity =
                Identity { certificate: params.self_signed(&key).unwrap().pem(), key: key.serialize_pem() };
            it.write(Kind::Client, "system:node:n1", &identity).unwrap();
        };
        issue(2030);
        it.keep_former().unwrap();
        issue(2031);
        for (year, is_valid) in
            [(2031, true), (2030, true), (1970, false), (2031, true), (2040, false), (2030, true)]
        {
            let now: Timestamp = format!("{year}-06-01T00:00:00Z").parse().unwrap();
            assert_eq!(it.use_valid(now).unwrap(), is_valid, "{year}");
            assert_eq!(it.read(Kind::Client).unwrap().unwrap().is_valid(now), is_valid, "{year}");
        }
    }
}
