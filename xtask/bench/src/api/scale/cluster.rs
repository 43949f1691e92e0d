//! A control plane with simulated nodes, and the measurement of a change in it.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use skep_client::Config;
use tokio::time::sleep;

use super::Options;
use super::connection::Connection;
use super::nodes::{self, Authority, Node};
use super::tally::Wait;
use super::workload::Workload;
use crate::usage::Usage;

/// The server counts as quiet if it needs less than its idle share of a core and this much more, for [`QUIET_FOR`].
const QUIET_MARGIN: f64 = 0.25;
const QUIET_FOR: Duration = Duration::from_millis(300);
/// How often a measurement looks for that at most.
const QUIET_ATTEMPTS: usize = 50;

pub(super) struct Cluster {
    pub(super) admin: Connection,
    pub(super) authority: Authority,
    pub(super) nodes: Vec<Node>,
    /// The processes of the control plane.
    pub(super) server: Usage,
    pub(super) simulator: Usage,
    /// The share of a core that the server needs for the nodes alone.
    idle: f64,
}

/// A point in time, with the CPU seconds and bytes until then.
pub(super) struct Mark {
    at: Instant,
    server: f64,
    simulator: f64,
    received: usize,
}

/// What a change has cost.
pub(super) struct Cost {
    /// Pods a second, until all ran.
    pub(super) rate: f64,
    /// Seconds from then until the cluster had settled.
    pub(super) lag: f64,
    /// CPU milliseconds for each pod, until the server was quiet.
    pub(super) server: f64,
    pub(super) simulator: f64,
    /// Bytes for each pod that the server has sent, in the bodies of all responses.
    pub(super) sent: f64,
}

/// Prints a result: for the caller, and at once for the terminal.
pub(super) fn figure(name: &str, value: f64, unit: &str) {
    crate::print(name, value, unit);
    eprintln!("{}", format!("    {name:<54} {value:>9.2} {unit}").trim_end());
}

impl Cluster {
    /// Registers the nodes.
    pub(super) async fn start(options: &Options) -> Result<Self> {
        skep_base::raise_open_files().context("cannot raise the limit of open files")?;
        let config = Config::from_file(&options.kubeconfig)?;
        let admin = Connection::new(&config, &Default::default())?;
        let authority = Authority::open(&config, &options.client_ca)?;
        let (count, begun) = (usize::from(options.nodes), Instant::now());
        let nodes = nodes::start(count, &authority, &admin.tally).await?;
        Wait::new("watches of pods", &admin.tally).until(count, |tally| tally.watches).await?;
        figure("simulated nodes", count as f64, "");
        figure("registrations", count as f64 / begun.elapsed().as_secs_f64(), "1/s");
        let (server, simulator) = (Usage::of(options.server.clone()), Usage::of(vec![std::process::id()]));
        let mut cluster = Cluster { admin, authority, nodes, server, simulator, idle: 0.0 };
        cluster.quiet().await?;
        figure("server CPU without pods", cluster.rest(Duration::from_secs(10)).await?, "cores");
        Ok(cluster)
    }

    /// Changes nothing for a while; returns the share of a core that the server needs meanwhile.
    pub(super) async fn rest(&mut self, duration: Duration) -> Result<f64> {
        let mut wait = Wait::new("seconds of rest", &self.admin.tally);
        let (mark, all) = (self.mark()?, duration.as_secs() as usize);
        while !wait.is_over(mark.at.elapsed().as_secs() as usize, all, Duration::from_secs(1)).await? {}
        self.idle = self.load_since(&mark)?;
        Ok(self.idle)
    }

    /// Waits until the server has done what it has put off, such as events.
    pub(super) async fn quiet(&self) -> Result<()> {
        for _ in 0..QUIET_ATTEMPTS {
            let mark = self.mark()?;
            sleep(QUIET_FOR).await;
            if self.load_since(&mark)? < self.idle + QUIET_MARGIN {
                break;
            }
        }
        Ok(())
    }

    pub(super) fn mark(&self) -> Result<Mark> {
        Ok(Mark {
            at: Instant::now(),
            server: self.server.processor()?,
            simulator: self.simulator.processor()?,
            received: self.admin.tally.lock().received,
        })
    }

    fn load_since(&self, mark: &Mark) -> Result<f64> {
        Ok((self.server.processor()? - mark.server) / mark.at.elapsed().as_secs_f64())
    }

    /// Waits for the end of a change of the workloads that began at `begun`, and checks its result.
    pub(super) async fn finish(&self, begun: Mark, workloads: &[Workload]) -> Result<Cost> {
        for workload in workloads {
            workload.running(&self.admin).await?;
        }
        let running = Instant::now();
        for workload in workloads {
            workload.settled(&self.admin).await?;
        }
        let lag = running.elapsed().as_secs_f64();
        self.quiet().await?;
        let (pods, end) = (workloads.iter().map(Workload::pods).sum::<usize>() as f64, self.mark()?);
        Ok(Cost {
            rate: pods / (running - begun.at).as_secs_f64(),
            lag,
            server: (end.server - begun.server) * 1000.0 / pods,
            simulator: (end.simulator - begun.simulator) * 1000.0 / pods,
            sent: (end.received - begun.received) as f64 / pods,
        })
    }
}
