//! `cargo xtask bench scale`: a control plane with thousands of simulated nodes.
//!
//! The simulation shares the CPUs with the server, so it runs in one thread, decodes little, and reports its own CPU time. Results go to
//! the standard output, progress to the standard error.

mod agents;
mod cluster;
mod connection;
mod long;
mod nodes;
mod objects;
mod shapes;
mod tally;
mod workload;

use std::path::PathBuf;

use anyhow::Result;
use clap::Parser;

use cluster::Cluster;
use shapes::Shape;

/// Measures a new cluster with simulated nodes.
#[derive(Parser)]
#[command(bin_name = "skep-bench-api scale")]
struct Options {
    /// Kubeconfig of an administrator.
    #[arg(long, value_name = "FILE")]
    kubeconfig: PathBuf,
    /// CA of client certificates, as NAME.crt beside NAME.key.
    #[arg(long, value_name = "FILE")]
    client_ca: PathBuf,
    /// Processes of the control plane.
    #[arg(long, value_name = "PID", value_delimiter = ',', required = true)]
    server: Vec<u32>,
    /// Number of simulated nodes.
    #[arg(long, default_value = "1000", value_parser = clap::value_parser!(u16).range(20..))]
    nodes: u16,
    /// Factor on all numbers of pods.
    #[arg(long, default_value = "1")]
    factor: f64,
    /// Shapes to measure, in this order.
    #[arg(long, value_delimiter = ',', num_args = 0..)]
    #[arg(default_value = "plain,spread,anti-affinity,affinity,services,one-service,rolling-update")]
    shapes: Vec<Shape>,
    /// After the shapes: what it costs if the nodes also do what agents and DNS servers do.
    #[arg(long)]
    agents: bool,
    /// Instead of the shapes: 150,000 pods, a restart, and a loss of nodes. After the line `restart`, restart the server and enter its pid.
    #[arg(long)]
    long: bool,
    /// A real agent to measure with --long.
    #[arg(long, value_name = "PID")]
    agent: Option<u32>,
    /// A real DNS server to measure with --long.
    #[arg(long, value_name = "PID")]
    dns: Option<u32>,
}

/// Runs with the arguments after the word `scale`.
pub(crate) fn run() -> Result<()> {
    let options = Options::parse_from(std::env::args_os().skip(1));
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut cluster = Cluster::start(&options).await?;
        if options.long {
            return long::measure(&mut cluster, &options).await;
        }
        shapes::measure(&cluster, &options.shapes, options.factor).await?;
        if options.agents { agents::measure(&mut cluster, options.factor).await } else { Ok(()) }
    })
}
