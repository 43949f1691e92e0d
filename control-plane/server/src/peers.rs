//! Connections with the other servers of the cluster.

use anyhow::Context;
use skep_pki::Pki;
use skep_store::{Replication, Store};
use skep_transport::{GrpcTransport, Identity};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio::sync::watch;

/// The port for other servers, and the way to them.
pub(crate) struct Peers {
    /// Address at which others reach this server.
    pub(crate) address: SocketAddr,
    listener: TcpListener,
    /// The certificate for both directions.
    identity: watch::Sender<Arc<Identity>>,
    transport: Arc<GrpcTransport>,
}

impl Peers {
    /// Listens on `address`.
    pub(crate) async fn listen(address: SocketAddr, pki: &Pki) -> anyhow::Result<Peers> {
        let listener = TcpListener::bind(address).await;
        let listener = listener.with_context(|| {
            format!("cannot listen on --peer-address {address}, which must be an address of this machine")
        })?;
        let (identity, current) = watch::channel(Arc::new(pki.peer(jiff::Timestamp::now())?));
        let transport = GrpcTransport::new(current)?;
        Ok(Peers { address: listener.local_addr()?, listener, identity, transport })
    }

    /// The part of the store in the cluster; with `joins`, an empty one waits until the others add it.
    pub(crate) fn replication(&self, joins: bool) -> Replication {
        Replication { address: self.address.to_string(), transport: self.transport.clone(), join: joins }
    }

    /// Lets the other servers reach the store until the runtime ends. Connections use the certificate that the returned sender has got
    /// last.
    pub(crate) fn serve(self, store: &Store) -> watch::Sender<Arc<Identity>> {
        let Peers { listener, identity, .. } = self;
        let (current, service) = (identity.subscribe(), store.peer_service());
        tokio::spawn(async move {
            if let Err(error) =
                skep_transport::serve(listener, current, service, std::future::pending()).await
            {
                tracing::error!(%error, "other servers can no longer reach this server: restart it");
            }
        });
        identity
    }
}

/// Passes renewed certificates on.
pub(crate) async fn follow_renewals(
    mut renewed: watch::Receiver<Arc<Identity>>,
    identity: watch::Sender<Arc<Identity>>,
) {
    while renewed.changed().await.is_ok() {
        let current = renewed.borrow_and_update().clone();
        identity.send_replace(current);
    }
}
