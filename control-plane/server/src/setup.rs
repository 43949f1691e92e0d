//! What the server needs before it can serve: its keys, its data, and connections to the other servers.

use crate::authority::Keyring;
use crate::flags::Serve;
use crate::listen::listen;
use crate::network::Network;
use crate::peers::Peers;
use crate::{data_dir, shared};
use anyhow::{Context, bail, ensure};
use skep_apiserver::audit::Audit;
use skep_apiserver::bootstrap;
use skep_apiserver::encryption::EncryptionError;
use skep_apiserver::endpoints::Check;
use skep_apiserver::servers::join::PendingJoin;
use skep_apiserver::servers::rejoin;
use skep_store::{Store, StoreError, Timing};
use skep_transport::Identity;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio::sync::watch;

/// The parts of the server from which its API and the work of the leader are built.
pub(crate) struct Setup {
    pub(crate) flags: Serve,
    pub(crate) network: Network,
    /// The port of the API.
    pub(crate) listener: TcpListener,
    /// Address at which clients reach the API.
    pub(crate) address: SocketAddr,
    pub(crate) keyring: Arc<Keyring>,
    pub(crate) audit: Option<Arc<Audit>>,
    pub(crate) scheduler: Arc<skep_scheduler::Config>,
    pub(crate) store: Store,
    /// Health checks of key management services.
    pub(crate) kms_checks: Vec<Check>,
    /// Address at which other servers reach this one, and the certificate for them; none for a server that is to stay the only one.
    pub(crate) peer: Option<(SocketAddr, watch::Sender<Arc<Identity>>)>,
    /// Present while this server has the keys of a cluster, but not its data: it is new, or its data was damaged.
    pub(crate) pending: Option<PendingJoin>,
}

impl Setup {
    /// Opens ports, keys and data.
    pub(crate) async fn open(mut flags: Serve) -> anyhow::Result<Setup> {
        let mut pending = pending_join(&mut flags)?;
        let joins = pending.is_some();
        // One of several servers may have to read settings from its store first.
        let single = if flags.peer_address.is_none() { Some(Network::new(&flags)?) } else { None };
        let scheduler = crate::scheduling::configuration(flags.scheduler_config.as_deref())?;
        let listener = listen(SocketAddr::new(flags.bind_address, flags.secure_port)).await?;
        let lost = data_dir::check_store(&flags.data_dir);
        data_dir::check_keys(&flags.data_dir, || flags.snapshots.restore_advice(&flags.data_dir))?;
        let keyring = Arc::new(Keyring::open(&flags.data_dir.join("pki"), joins, &flags.own_keys)?);
        let audit = flags.audit.start()?;
        let peers = match flags.peer_address {
            Some(address) => Some(Peers::listen(address, &keyring.pki).await?),
            None => None,
        };
        let opened = match lost {
            Err(lost) if !joins => Err(EncryptionError::Store(lost).into()),
            _ => open_store(&flags, peers.as_ref(), joins).await,
        };
        let (store, kms_checks) = match opened {
            Ok(opened) => opened,
            Err(error) => {
                prepare_rejoin(&flags, peers.as_ref(), error).await?;
                pending = pending_join(&mut flags)?;
                open_store(&flags, peers.as_ref(), true).await?
            }
        };
        let peer = peers.map(|peers| (peers.address, peers.serve(&store)));
        let network = match single {
            Some(network) => network,
            None => {
                if pending.is_none() && store.members().len() > 1 {
                    shared::adopt(&mut flags, &bootstrap::settings(&store))?;
                }
                Network::new(&flags)?
            }
        };
        let address = SocketAddr::new(network.advertise, listener.local_addr()?.port());
        Ok(Setup {
            flags,
            network,
            listener,
            address,
            keyring,
            audit,
            scheduler,
            store,
            kms_checks,
            peer,
            pending,
        })
    }

    /// Has the cluster add this server, and returns when it has all data.
    pub(crate) async fn join(&self, pending: &PendingJoin) -> anyhow::Result<()> {
        let Some((peer_address, _)) = &self.peer else { return Ok(()) };
        tracing::info!(servers = ?pending.servers, "joining the cluster");
        pending.complete(&self.keyring.pki, &self.store, *peer_address, self.address).await?;
        PendingJoin::remove(&self.flags.data_dir)
            .context("cannot remove join.json from the data directory")?;
        tracing::info!("this server has joined the cluster");
        Ok(())
    }
}

/// Reads whether the server is to join a cluster, and adopts that cluster's settings.
fn pending_join(flags: &mut Serve) -> anyhow::Result<Option<PendingJoin>> {
    let Some(pending) = PendingJoin::read(&flags.data_dir)? else { return Ok(None) };
    ensure!(
        flags.peer_address.is_some(),
        "this server was prepared to join a cluster: start it with --peer-address and the address at which the other servers reach it"
    );
    shared::adopt(flags, &pending.settings)?;
    Ok(Some(pending))
}

async fn open_store(
    flags: &Serve,
    peers: Option<&Peers>,
    joins: bool,
) -> anyhow::Result<(Store, Vec<Check>)> {
    let (replication, timing) =
        (peers.map(|peers| peers.replication(joins)), Timing::of_election_timeout(flags.election_timeout));
    let history = flags.capacity.history_bytes();
    flags.encryption.open_store(&flags.data_dir, replication, timing, history, !flags.is_for_tests).await
}

/// Prepares a server whose store cannot be opened to get the data from the others. Fails with `error` and a remedy where that is impossible.
async fn prepare_rejoin(flags: &Serve, peers: Option<&Peers>, error: anyhow::Error) -> anyhow::Result<()> {
    let prepared = match (error.downcast_ref(), peers) {
        (Some(EncryptionError::Store(StoreError::Corrupt { path, what, .. })), Some(peers)) => {
            tracing::error!(file = %path.display(), what, "the store is damaged");
            rejoin::prepare(&flags.data_dir, peers.address, 3 * flags.election_timeout).await
        }
        _ => Ok(false),
    };
    let advice = flags.snapshots.advise(error, &flags.data_dir);
    match prepared {
        Ok(true) => Ok(()),
        Ok(false) => Err(advice),
        Err(why) => {
            bail!("{advice:#}. This server gets the data from the others as soon as it can, but {why}")
        }
    }
}
