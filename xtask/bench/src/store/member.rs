//! A member of a cluster of stores, or a store alone.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use skep_store::{Config, Replication, Store};
use skep_transport::GrpcTransport;
use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::{certificates, service};

/// How a member reaches the others.
pub(crate) struct Peers<'a> {
    /// Address at which the others reach this one.
    pub(crate) address: &'a str,
    /// Directory of the certificates.
    pub(crate) certificates: &'a Path,
    pub(crate) role: Role,
}

/// How a member comes into the cluster.
pub(crate) enum Role {
    /// The first member adds it.
    Joins,
    /// It is the first one, and adds these: their numbers and addresses.
    Founds(Vec<(u64, String)>),
}

/// Serves a store in `dir` to clients at the address `clients`, once all members are there.
pub(crate) async fn run(dir: &Path, clients: &str, peers: Option<Peers<'_>>) -> Result<()> {
    let store = match peers {
        None => Store::open(Config::new(dir)).await?,
        Some(peers) => open(dir, peers).await?,
    };
    let listener = TcpListener::bind(clients).await.with_context(|| clients.to_owned())?;
    service::serve(listener, store).await
}

async fn open(dir: &Path, peers: Peers<'_>) -> Result<Store> {
    // The certificate is never renewed.
    let identity = watch::channel(Arc::new(certificates::read(peers.certificates)?)).1;
    let listener = TcpListener::bind(peers.address).await.with_context(|| peers.address.to_owned())?;
    let mut config = Config::new(dir);
    config.replication = Some(Replication {
        address: peers.address.to_owned(),
        transport: GrpcTransport::new(identity.clone())?,
        join: matches!(peers.role, Role::Joins),
    });
    let store = Store::open(config).await?;
    let service = store.peer_service();
    tokio::spawn(async move {
        if let Err(error) = skep_transport::serve(listener, identity, service, std::future::pending()).await {
            eprintln!("connections of members: {error}");
        }
    });
    match peers.role {
        Role::Joins => {
            // Complete with the line's end.
            fs::write(dir.with_extension("id"), format!("{}\n", store.member_id()))?;
            store.joined().await?;
        }
        Role::Founds(others) => {
            for (id, address) in others {
                store.add_member(id, &address).await.with_context(|| format!("member {id} at {address}"))?;
            }
        }
    }
    Ok(store)
}
