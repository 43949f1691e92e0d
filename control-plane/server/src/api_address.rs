//! Offers the API address to the agent of this machine, and tells the agent whether this server should get its connections.
//!
//! The agent stays connected to a Unix socket, so the kernel tells it at once when this process has exited.

use crate::health::Health;
use crate::setup::Setup;
use anyhow::Context;
use skep_settings::api_address::{OFFER_INTERVAL, Offer, SOCKET};
use skep_store::Store;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// Interval at which a server that is not ready checks again.
const RETRY: Duration = Duration::from_millis(50);
/// Time for another server's node to take the address over.
const HANDOVER: Duration = Duration::from_millis(200);

/// The offer of this server.
pub(crate) struct ApiAddress {
    is_ready: watch::Sender<bool>,
    readiness: JoinHandle<()>,
}

impl ApiAddress {
    /// Starts to offer the address; none without the setting.
    pub(crate) fn start(setup: &Setup, health: &Health) -> anyhow::Result<Option<Self>> {
        let Setup { flags, store, .. } = setup;
        let socket = flags.data_dir.join(SOCKET);
        if flags.api_address.is_empty() {
            // It usually does not exist.
            let _ = std::fs::remove_file(socket);
            return Ok(None);
        }
        // Replaced in one step, because the agent gives the address up while there is no such file.
        let new = socket.with_extension("new");
        let _ = std::fs::remove_file(&new);
        let listener =
            UnixListener::bind(&new).and_then(|listener| std::fs::rename(&new, &socket).map(|()| listener));
        let listener = listener.with_context(|| {
            format!(
                "cannot listen on {} for --api-address: choose a writable --data-dir with a shorter path",
                socket.display()
            )
        })?;
        let offer = Offer {
            addresses: flags.api_address.clone(),
            listener: setup.listener.local_addr()?,
            is_ready: false,
        };
        let (is_ready, changes) = watch::channel(false);
        let readiness = tokio::spawn(follow_readiness(store.clone(), health.clone(), is_ready.clone()));
        tokio::spawn(async move {
            loop {
                let (agent, _) = skep_base::accept(|| listener.accept()).await;
                tokio::spawn(send_offers(agent, offer.clone(), changes.clone()));
            }
        });
        Ok(Some(ApiAddress { is_ready, readiness }))
    }

    /// Withdraws the offer, and returns when another server can have taken over.
    pub(crate) async fn hand_over(self) {
        self.readiness.abort();
        let _ = self.readiness.await;
        self.is_ready.send_replace(false);
        tokio::time::sleep(HANDOVER).await;
    }
}

/// A server is ready once it has caught up with a quorum, and until it reports an outage. An ordinary election is none.
async fn follow_readiness(store: Store, health: Health, is_ready: watch::Sender<bool>) {
    let mut outage = store.outage();
    loop {
        while !health.is_bootstrapped() || store.barrier().await.is_err() || *outage.borrow() {
            tokio::time::sleep(RETRY).await;
        }
        is_ready.send_replace(true);
        // The store cannot be dropped meanwhile.
        let _ = outage.wait_for(|is_out| *is_out).await;
        is_ready.send_replace(false);
    }
}

/// Sends the offer after each change, and regularly as a sign of life, until the agent has gone.
async fn send_offers(mut agent: UnixStream, mut offer: Offer, mut is_ready: watch::Receiver<bool>) {
    loop {
        offer.is_ready = *is_ready.borrow_and_update();
        let Ok(line) = serde_json::to_string(&offer) else { return };
        if agent.write_all((line + "\n").as_bytes()).await.is_err() {
            return;
        }
        // After the handover, the closed connection says the same as further offers.
        if let Ok(Err(_)) = tokio::time::timeout(OFFER_INTERVAL, is_ready.changed()).await {
            return;
        }
    }
}
