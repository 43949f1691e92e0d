//! Starts the components of the control plane in order, and stops them together.

use crate::api::api_server;
use crate::api_address::ApiAddress;
use crate::flags::Serve;
use crate::health::Health;
use crate::leader::Leader;
use crate::peers::follow_renewals;
use crate::settings::Settings;
use crate::setup::Setup;
use crate::signals::StopSignals;
use anyhow::{Context, anyhow, bail};
use skep_apiserver::audit::Audit;
use skep_apiserver::servers::{Servers, upgrade};
use skep_client::release;
use skep_pki::{ServerCertificates, tls};
use skep_registry::cache::Caches;
use skep_store::Store;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// Runs the server until it gets SIGTERM or SIGINT.
pub(crate) async fn run(flags: Serve) -> anyhow::Result<()> {
    let mut signals = StopSignals::new()?;
    let shutdown = flags.shutdown.clone();
    let setup = tokio::select! {
        opened = Setup::open(flags) => opened?,
        // It waits for key management services and slow disks.
        () = signals.next() => return Ok(()),
    };
    if let Some(pending) = &setup.pending {
        tokio::select! {
            joined = setup.join(pending) => joined?,
            stopped = until_stopped(&setup.store, &mut signals) => {
                stopped?;
                setup.store.shutdown().await;
                return Ok(());
            }
        }
    }
    if let Some((url, version)) =
        upgrade::running_before(release::OLDEST, &setup.store, &setup.keyring.pki).await
    {
        setup.store.shutdown().await;
        bail!("{}, or stop all servers", release::too_old(&format!("the server {url}"), &version));
    }
    let mut server = Server::start(setup).await?;
    let stopped = until_stopped(&server.store, &mut signals).await;
    tracing::info!("stopping");
    server.health.set_stopping();
    if let Some(api_address) = server.api_address.take() {
        api_address.hand_over().await;
    }
    if stopped.is_ok() {
        let Server { servers, caches, .. } = &server;
        tokio::join!(servers.leave_endpoints(caches), shutdown.delay(signals.next()));
    }
    server.stop().await;
    stopped
}

/// Waits for a signal.
///
/// # Errors
/// If the server has to end before, because its store accepts no more writes, the other servers have removed it, or the
/// machine has another address.
async fn until_stopped(store: &Store, signals: &mut StopSignals) -> anyhow::Result<()> {
    tokio::select! {
        () = signals.next() => Ok(()),
        error = store.failed() => Err(error).context("the store accepts no more writes"),
        change = skep_base::addresses::replaced() => Err(change.into()),
        () = store.removed() => Err(anyhow!(
            "this server was removed from its cluster: run `skep reset`, then join again if this machine should remain a server"
        )),
    }
}

/// The running server.
struct Server {
    store: Store,
    caches: Arc<Caches>,
    servers: Arc<Servers>,
    health: Health,
    api_address: Option<ApiAddress>,
    audit: Option<Arc<Audit>>,
    /// Answers requests until it is told to stop.
    serving: JoinHandle<()>,
    stop: watch::Sender<bool>,
    leader: JoinHandle<()>,
    /// Health checks, renewal and rotation of certificates, and regular snapshots.
    tasks: Vec<JoinHandle<()>>,
}

impl Server {
    async fn start(mut setup: Setup) -> anyhow::Result<Server> {
        let (settings, access) = Settings::open(&mut setup).await?;
        let now = jiff::Timestamp::now();
        let (address, pki) = (setup.address, setup.keyring.pki.clone());
        let Serve { identity, own_keys, .. } = &setup.flags;
        let client_cas = [pki.ca_pem(), &identity.front_proxy_ca()?, &own_keys.client_cas()?].join("\n");
        let names = setup.network.serving_names(&setup.flags);
        let admin_kubeconfig = setup.network.admin_kubeconfig(&setup.flags, address.port());
        let certificates = Arc::new(ServerCertificates::open(pki, names, admin_kubeconfig, now)?);
        let suites = setup.flags.tls_cipher_suites.clone().unwrap_or_default();
        let tls = match own_keys.certificate()? {
            None => tls::server_with(certificates.serving(), &client_cas, &suites),
            Some(own) if setup.flags.is_for_tests => tls::server_with(own, &client_cas, &suites),
            Some(named) => {
                let both = Arc::new(tls::ByName { named, default: certificates.serving() });
                tls::server_with(both, &client_cas, &suites)
            }
        }?;
        let health = Health::default();
        let snapshots = setup
            .flags
            .snapshots
            .snapshots(&setup.store, setup.flags.encryption.settings(&setup.flags.data_dir));
        let (background, rotation) =
            api_server(&setup, settings.clone(), &certificates, &health, snapshots.clone()).await?;
        let mut tasks = Vec::new();
        if let Some(access) = access {
            tasks.push(settings.share(access).await);
        }
        let api_address = ApiAddress::start(&setup, &health)?;

        let Setup { flags, network, listener, audit, scheduler, store, peer, .. } = setup;
        let (stop, stopped) = watch::channel(false);
        let serving = tokio::spawn(background.server.clone().serve(listener, tls, wait_until_true(stopped)));
        tracing::info!(advertise = %address.ip(), port = address.port(), "serving");
        if address.ip().is_loopback() && !flags.is_for_tests {
            tracing::warn!(
                "pods cannot reach a loopback address, so the kubernetes Service has no endpoints: set --advertise-address"
            );
        }
        background.start();
        tasks.push(tokio::spawn(health.clone().monitor(store.clone())));
        if let Some((_, identity)) = peer {
            tokio::spawn(follow_renewals(certificates.peers(now)?, identity));
            let caches = background.server.registry().caches().clone();
            tasks.push(tokio::spawn(health.clone().follow_bootstrap(caches)));
            tasks.push(tokio::spawn(background.servers.clone().record_others(flags.data_dir.clone())));
        }
        tasks.push(tokio::spawn(certificates.run()));
        tasks.push(tokio::spawn(rotation.clone().run()));
        tasks.extend(
            snapshots.into_iter().flat_map(|snapshots| snapshots.start(&background.server, health.clone())),
        );
        let (caches, servers) = (background.server.registry().caches().clone(), background.servers.clone());
        tasks.push(tokio::spawn(crate::capacity::check_open_files(caches.clone())));
        let port = address.port();
        let leader =
            Leader { background, settings, network, rotation, scheduler, port, health: health.clone() };
        let leader = tokio::spawn(leader.run());
        Ok(Server { store, caches, servers, health, api_address, audit, serving, stop, leader, tasks })
    }

    async fn stop(self) {
        // What this server does by itself ends before the requests that it still serves.
        self.leader.abort();
        let _ = self.leader.await;
        // Scheduler and controllers go on elsewhere, while this server still answers.
        self.store.hand_over().await;
        self.tasks.iter().for_each(JoinHandle::abort);
        let _ = self.stop.send(true);
        let _ = self.serving.await;
        if let Some(audit) = self.audit {
            audit.stop().await;
        }
        self.store.shutdown().await;
    }
}

async fn wait_until_true(mut value: watch::Receiver<bool>) {
    // An error means that the sender was dropped, which also ends the server.
    let _ = value.wait_for(|value| *value).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::Cli;
    use std::process::Command;

    #[tokio::test]
    async fn a_server_that_waits_for_a_key_management_service_can_be_stopped() {
        let dir = tempfile::tempdir().unwrap();
        let (data_dir, file) = (dir.path().display(), dir.path().join("encryption.yaml"));
        let socket = format!("unix://{data_dir}/kms.sock");
        let configuration = format!(
            "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\n\
             resources:\n- resources: [secrets]\n  providers: [{{kms: {{apiVersion: v2, name: absent, endpoint: '{socket}'}}}}]\n"
        );
        std::fs::write(&file, configuration).unwrap();
        let line = format!(
            "skep-server --bind-address=127.0.0.1 --secure-port=0 --data-dir={data_dir} --encryption-provider-config={}",
            file.display()
        );
        let mut running = Box::pin(run(Cli::read(line.split(' ')).unwrap().serve));
        // The first step receives signals from then on.
        tokio::select! {
            biased;
            ended = &mut running => panic!("it does not wait: {ended:?}"),
            () = std::future::ready(()) => {}
        }
        let sent = Command::new("sh").args(["-c", "kill -TERM $PPID"]).status().unwrap();
        assert!(sent.success());
        running.await.unwrap();
    }
}
