//! Carries the messages of stores between the servers of a cluster: gRPC over mutual TLS, on a port of its own.
//!
//! The service `skep.v1.Peers` has three methods. Their messages are bytes, which only the store understands.
//!
//! | method | request | response |
//! |---|---|---|
//! | `Call` | one message of up to 72 MiB | one message |
//! | `Exchange` | numbered messages of up to 64 KiB, while the connection lasts | their answers, in any order |
//! | `Stream` | chunks of up to 1 MiB that are not empty, then an empty message | one message |
//!
//! A stream without the empty message at its end was broken off. HTTP/2 alone does not tell: a request that its sender cancels can
//! look complete.
//!
//! A server has one connection to each peer, that is, to each other server. Certificates come from a CA that issues no others, so
//! that nobody else can connect. Peers are reached by addresses, which change; all their certificates therefore have the same name,
//! [`SERVER_NAME`].

mod client;
mod connection;
mod exchange;
mod protocol;
mod server;
mod socket;
#[cfg(test)]
mod tests;
mod tls;

pub use client::GrpcTransport;
pub use server::serve;

use std::pin::Pin;

/// The DNS name in the certificates of all servers.
pub const SERVER_NAME: &str = "skep-peer";

type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// The certificate of a server for connections with its peers, in PEM. It must be valid for clients and for servers.
#[derive(Clone, PartialEq, Eq)]
pub struct Identity {
    /// The certificate.
    pub cert_pem: String,
    /// The certificate's private key.
    pub key_pem: String,
    /// The CA that issues the certificates of all peers.
    pub ca_pem: String,
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Identity(..)")
    }
}

/// Why peers cannot be reached or served.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    /// Invalid PEM.
    #[error("the certificate for connections between servers is invalid PEM: {0}")]
    Pem(#[from] rustls_pki_types::pem::Error),
    /// Rejected by rustls.
    #[error("the certificate for connections between servers cannot be used: {0}")]
    Certificate(#[from] rustls::Error),
    /// The CA cannot verify peers.
    #[error("the CA for connections between servers cannot be used: {0}")]
    Authority(#[from] rustls::server::VerifierBuilderError),
    /// There is no runtime for the connections.
    #[error(transparent)]
    Runtime(#[from] tokio::runtime::TryCurrentError),
}
