//! The gateway: a reverse proxy for Ingresses and Gateway API, which runs as unprivileged pods.
//!
//! One thread follows the API and plans the table (`follow`). Each worker thread has a runtime and pools of its own (`worker`). A
//! `connection` of a client stays on one worker, where each `request` is checked (`target`, `headers`), routed (`routing`), filtered and
//! sent to an endpoint (`upstream`).

mod access_log;
mod admin;
mod client;
mod connection;
mod endpoints;
mod exclusion;
mod explain;
mod follow;
mod headers;
mod limits;
mod metrics;
mod origin;
mod random;
pub mod refusal;
mod request;
mod request_id;
mod resolver;
mod routing;
mod secrets;
mod server;
mod spool;
pub mod target;
#[cfg(test)]
mod tests;
mod upload;
mod upstream;
mod waiting;
pub mod wire;
mod worker;

use anyhow::Context as _;
use skep_client::{Config, HttpClient};
use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

/// Without `--threads`, at most so many workers run: each has connections to backends of its own.
const MAX_DEFAULT_THREADS: usize = 8;

/// The reverse proxy for Ingresses and Gateway API.
#[derive(Debug, clap::Parser)]
#[command(name = "skep-gateway", version)]
pub struct Flags {
    /// Kubeconfig, or the directory of a service account
    #[arg(long, value_name = "PATH", default_value = skep_client::SERVICE_ACCOUNT)]
    kubeconfig: PathBuf,
    /// Address to listen on
    #[arg(long, default_value = "::")]
    address: IpAddr,
    /// Port for probes and metrics
    #[arg(long, value_name = "PORT", default_value_t = skep_routes::pod::ADMIN_PORT)]
    admin_port: u16,
    /// Addresses of the node, whose agent may ask about routes
    #[arg(long, value_name = "LIST", env = "NODE_ADDRESSES", value_delimiter = ',')]
    node_addresses: Vec<IpAddr>,
    /// Write a line of JSON for each request
    #[arg(long)]
    access_log: bool,
    /// Worker threads [default: one for each CPU, at most 8]
    #[arg(long, value_name = "N")]
    threads: Option<NonZeroUsize>,
    /// Maximum number of clients' connections
    #[arg(long, value_name = "N", default_value_t = 20_000)]
    max_connections: u32,
    /// Disk space for request bodies without a length, in the directory TMPDIR; one client gets half of it
    #[arg(long, value_name = "MIB", default_value_t = 2048)]
    max_body_mib: u32,
    /// How long a client may be idle or stalled
    #[arg(long, value_name = "SECONDS", default_value_t = 75, value_parser = clap::value_parser!(u32).range(1..))]
    client_timeout: u32,
    /// How long connections may last after SIGTERM
    #[arg(long, value_name = "SECONDS", default_value_t = 50)]
    drain_timeout: u32,
}

/// Runs the gateway until SIGTERM, and then until its clients have left.
///
/// # Errors
/// If it cannot start.
pub async fn run(flags: Flags) -> anyhow::Result<()> {
    let config = Config::from_file(&flags.kubeconfig)
        .context("cannot read the credentials: outside a pod, use --kubeconfig")?;
    let files = skep_base::raise_open_files().context("cannot raise the limit of open files")?;
    let cpus = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    let options = worker::Options {
        address: flags.address,
        node_addresses: flags.node_addresses,
        threads: flags.threads.map_or(cpus.min(MAX_DEFAULT_THREADS), NonZeroUsize::get),
        // Connections to backends need files, too.
        max_connections: flags.max_connections.min(u32::try_from(files / 3).unwrap_or(u32::MAX)),
        max_body_mib: flags.max_body_mib,
        client_timeout: Duration::from_secs(flags.client_timeout.into()),
        allows_local_servers: false,
        is_excluded: Arc::new(exclusion::ask_dataplane),
    };
    let mut server =
        server::Server::start(options, flags.access_log.then(|| Box::new(std::io::stdout()) as _))?;
    let shared = server.shared.clone();
    let admin = server::listen((flags.address, flags.admin_port).into());
    admin.and_then(|listener| admin::start(listener, shared.clone())).with_context(|| {
        format!("cannot listen on port {}: choose another --admin-port", flags.admin_port)
    })?;

    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let drained = async {
        terminate.recv().await;
        tracing::info!(connections = shared.admission.open(), "waiting for the clients to leave");
        server::drain(&shared, Duration::from_secs(flags.drain_timeout.into())).await;
    };
    let connect = move || Ok(Arc::new(HttpClient::new(&config, "skep-gateway")?) as _);
    // The table and the endpoints stay current while the clients leave.
    tokio::select! {
        outcome = follow::follow(&mut server, Box::new(connect)) => outcome,
        () = drained => Ok(()),
        _ = interrupt.recv() => Ok(()),
    }
}
