//! The DNS server of a node: answers names of Services and pods from the API server's data and forwards all
//! other queries.
//!
//! [`core`] contains the logic as pure functions; the other modules perform I/O. It is a separate process, so
//! that names resolve while the agent is down; while the API server is down it uses its last snapshot.

pub mod access;
mod attempts;
pub mod clients;
pub mod core;
pub mod domains;
mod failures;
pub mod flags;
pub mod forward;
pub mod handler;
mod http;
mod kept;
mod lookups;
pub mod metrics;
pub mod protocol;
pub mod serve;
mod shares;
mod sources;
pub mod upstream;
pub mod user;
pub mod view;

use access::Access;
use anyhow::Context;
use domains::PolicyDomains;
use flags::Flags;
use forward::Forwarder;
use handler::Handler;
use kept::Kept;
use metrics::Metrics;
use skep_client::{Config, HttpClient, KnownServers, PodCidrs};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;
use upstream::{UpstreamSource, Upstreams};
use user::Files;
use view::View;

/// Runs the server until SIGTERM or SIGINT.
///
/// # Errors
/// A flag is invalid, or an address is in use.
pub async fn run(flags: Flags) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let stub_domains = flags.servers_of_stub_domains()?;
    let hosts = core::Hosts::new(&flags.dns_hosts, &flags.cluster_domain);
    let hosts = hosts.map_err(anyhow::Error::msg).context("invalid --dns-hosts")?;
    std::fs::create_dir_all(&flags.data_dir)
        .with_context(|| format!("--data-dir {}", flags.data_dir.display()))?;
    let at: Vec<SocketAddr> =
        flags.bind_addresses.iter().map(|ip| SocketAddr::new(*ip, flags.port)).collect();
    let http = SocketAddr::new(flags.http_address, flags.http_port);
    let (mut kept, mut sockets) = (Kept::take(&[&at[..], &[http]].concat()), Vec::new());
    for at in &at {
        let listen_error = || format!("cannot listen on {at}; is the port in use? (--bind-address, --port)");
        let udp = kept.udp(*at).await.with_context(listen_error)?;
        serve::enlarge_buffer(&udp);
        sockets.push((udp, kept.tcp(*at).await.with_context(listen_error)?));
    }
    // As root, by which the agent knows that no other user has taken the port.
    let listener = kept
        .tcp(http)
        .await
        .with_context(|| format!("cannot listen on {http} (--http-address, --http-port)"))?;
    let source = match flags.upstreams.is_empty() {
        true => UpstreamSource::File(flags.resolv_conf.clone()),
        false => UpstreamSource::List(flags.upstreams.clone()),
    };
    let upstreams = Upstreams::new(source, at.clone());
    // Reads the file, which may be for root alone.
    upstreams.in_order();
    let files = Files::of(flags.user, &flags.kubeconfig, &flags.data_dir)?;

    let config = Config::from_file(&files.kubeconfig).context("invalid --kubeconfig")?;
    let client = HttpClient::new(&config, "skep-dns").context("cannot create API client")?;
    // The addresses are those of the node, so they distinguish its client from others.
    let servers = KnownServers::open(client.clone(), &format!("{at:?}"), &files.data_dir).only_watches();

    let metrics = Arc::new(Metrics::default());
    let stub_domains: BTreeMap<_, _> = stub_domains
        .into_iter()
        .map(|(zone, servers)| (zone, Upstreams::new(UpstreamSource::List(servers), at.clone())))
        .collect();
    let view = Arc::new(View::open(&files.data_dir));
    tokio::spawn(servers.follow(view.sources.slices().clone()));
    let policy_domains = Arc::new(PolicyDomains::open(&files.data_dir));
    tokio::spawn(policy_domains.clone().keep());
    let handler = Arc::new(Handler {
        access: Access::new(PodCidrs::follow(
            Arc::new(client.clone()),
            flags.cluster_cidrs.clone(),
            &files.data_dir,
        )),
        domain: flags.cluster_domain.clone(),
        hosts,
        view: view.clone(),
        forwarder: Forwarder::new(upstreams, flags.cache_mib << 20, metrics.clone())
            .with_stub_domains(stub_domains)
            .with_local_resolver(
                upstream::RESOLVED,
                Upstreams::new(UpstreamSource::File(upstream::BEHIND_RESOLVED.into()), at.clone()),
            ),
        policy_domains,
        metrics,
        turn: AtomicUsize::new(0),
    });
    let mut datagrams = JoinSet::new();
    for (udp, tcp) in sockets {
        datagrams.spawn(serve::serve_udp(udp, handler.clone()));
        tokio::spawn(serve::serve_tcp(tcp, handler.clone()));
    }
    tokio::spawn(http::serve(listener, handler));
    tokio::spawn(view.clone().keep());
    tracing::info!(?at, source = ?view.source(), "DNS server started");

    tokio::select! {
        () = view.clone().follow(client) => anyhow::bail!("the watch of the API server has ended"),
        Some(Ok(Err(error))) = datagrams.join_next() => return Err(error).context("cannot serve UDP"),
        error = files.lost() => return Err(error),
        change = skep_base::addresses::replaced() => return Err(change.into()),
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    tracing::info!("shutting down");
    view.save().context("cannot write the zone snapshot")?;
    Ok(())
}
