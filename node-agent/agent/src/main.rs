//! skep-agent: the node agent. It runs the pods of its node and the eBPF dataplane, or beside a kubelet the dataplane alone (see
//! [`role::Role`]). On SIGTERM it exits and leaves pods and eBPF programs running.

mod addresses;
mod agent;
mod allocator;
mod announce;
mod api_address;
mod beside_kubelet;
mod bgp;
mod capacity;
mod certificates;
mod connections;
mod dataplane;
mod dns_feed;
mod egress;
mod endpoint_removal;
mod exclusion;
mod firewall;
mod flags;
mod health_checks;
mod host;
mod image_settings;
mod images;
mod load_balancer_ports;
mod node;
mod node_report;
mod other_plugin;
mod pod_cidrs;
mod pod_flags;
mod pod_interfaces;
mod policies;
mod programs;
mod proxy_health;
mod qdiscs;
mod role;
mod routes;
mod runtime_commands;
mod runtime_upgrade;
mod service_translation;
mod services;
mod socket_scope;
mod trace;
mod unobserved;
mod uplink;

use clap::Parser as _;
use flags::Flags;
use role::Role;
use skep_agent_common::{collected, dns_http, gateway, optional, plain_http, pod_view, status, tasks};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::EnvFilter;

/// Maximum number of threads for calls that block. A file server that does not answer holds some for each of its volumes, and large volumes
/// take minutes; Services, network policies and other pods must not wait for them.
const BLOCKING_THREADS: usize = 512;

fn main() -> anyhow::Result<()> {
    allocator::configure();
    if std::env::args_os().nth(1).is_some_and(|word| word == runtime_commands::NAME) {
        let command = runtime_commands::Command::parse_from(std::env::args_os().skip(1));
        return start_runtime()?.block_on(command.run());
    }
    let flags = Flags::read();
    let level = match flags.verbose {
        0 => "info",
        1 => "info,skep_agent=debug,skep_pods=debug,skep_client=debug,skep_dataplane=debug",
        _ => "debug",
    };
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(level));
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).init();
    capacity::raise_open_files();
    if flags.role.remove {
        anyhow::ensure!(
            flags.role() != Role::Node,
            "--remove needs --role: use `skep reset` for a node of a Skep cluster"
        );
        return start_runtime()?.block_on(beside_kubelet::remove(&flags));
    }
    let runtime = start_runtime()?;
    let deleted = Arc::new(AtomicBool::new(false));
    let result = runtime.block_on(run(flags.clone(), &deleted));
    runtime.shutdown_timeout(Duration::from_secs(1));
    result?;
    if deleted.load(Ordering::Relaxed) {
        // All tasks have ended: none of them puts back what is removed.
        return start_runtime()?.block_on(beside_kubelet::remove(&flags));
    }
    Ok(())
}

fn start_runtime() -> std::io::Result<Runtime> {
    Builder::new_multi_thread()
        .worker_threads(2)
        .max_blocking_threads(BLOCKING_THREADS)
        .thread_keep_alive(Duration::from_secs(5))
        .thread_stack_size(1 << 20)
        .enable_all()
        .build()
}

/// Runs until a signal arrives. `deleted` is set when the agent's DaemonSet has been deleted.
async fn run(flags: Flags, deleted: &Arc<AtomicBool>) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let ending = OnceLock::<agent::Ending>::new();
    let exit = bgp::Exit::default();
    let work = async {
        match flags.role() {
            Role::Node => node::run(flags, &ending, &exit).await,
            Role::Network | Role::Services => {
                beside_kubelet::run(flags, &ending, &exit, deleted.clone()).await
            }
        }
    };
    let terminated = async {
        terminate.recv().await;
        if let Some(ending) = ending.get() {
            ending.before_exit().await;
        }
        skep_pods::workers::start_guard::before_exit().await;
    };
    tokio::select! {
        ended = work => return ended,
        change = skep_base::addresses::replaced() => return Err(change.into()),
        () = allocator::return_memory() => {}
        () = terminated => {}
        _ = interrupt.recv() => {}
    }
    exit.end_sessions(deleted.load(Ordering::Relaxed)).await;
    tracing::info!("shutting down; pods and eBPF programs keep running");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Barrier;

    #[test]
    fn calls_do_not_wait_for_others_that_block() {
        const CALLS: usize = 100;
        let (runtime, all) = (start_runtime().unwrap(), Arc::new(Barrier::new(CALLS)));
        let block = |_| {
            let all = all.clone();
            runtime.spawn_blocking(move || all.wait().is_leader())
        };
        let calls: Vec<_> = (0..CALLS).map(block).collect();
        // Fails by the timeout of the test runner.
        let are_leaders = calls.into_iter().map(|call| runtime.block_on(call).unwrap());
        assert_eq!(are_leaders.filter(|is_leader| *is_leader).count(), 1);
    }
}
