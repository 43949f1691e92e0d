//! How long kubectl fails through the API address when one of three servers is lost, and after a power failure of all.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use super::neighbours::mac_of;
use super::watch::Watcher;
use crate::api::Api;
use crate::bench::{Figure, Goal, median};
use crate::cluster::program::{self, AGENT, START_TIMEOUT, process_name};
use crate::cluster::{Config, Node, Server, down, lan, new, processes, servers, up};
use crate::layout::Layout;
use crate::proc::{Process, in_parallel, until};
use crate::run::{captured, command};
use crate::ui::Step;
use crate::{kernel, kubectl};

/// Longest time without kubectl, in seconds.
const GOAL: f64 = 2.0;
/// Number of losses of each kind for one power failure of all servers.
const ROUNDS_PER_POWER_CYCLE: usize = 5;

/// How a server is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    /// Its process gets SIGTERM.
    Stopped,
    /// Its process gets SIGKILL.
    Killed,
    /// Its machine keeps running and its carrier, but reaches nobody.
    CutOff,
    /// Its machine falls silent, and returns without the state of its kernel.
    Power,
}

pub(super) fn measure(layout: &Layout, rounds: usize, figures: &mut Vec<Figure>) -> Result<()> {
    let dir = layout.target.join("bench-api-address");
    new::ensure_empty(&dir)?;
    let config =
        new::cluster(&dir, "api", Some((3, 1)), None, |config| config.with_servers(3)?.with_api_address())?;
    let _removal = down::at_end(&config)?;
    up::up(&config, layout)?;
    let mut cluster = Servers::new(&config, layout)?;
    // The kinds of losses share the rounds, and each has at least one for each role.
    let rounds = rounds.div_ceil(4).max(3);
    let mut add = |what: &str, times: Vec<f64>, goal| {
        let longest = times.iter().copied().fold(0.0, f64::max);
        figures.push(Figure::new(&format!("api: {what}, longest"), longest, "s", goal));
        figures.push(Figure::new(&format!("api: {what}, median"), median(times), "s", Goal::None));
    };
    let undisturbed = (0..rounds).map(|_| Ok(cluster.await_kubectl(Instant::now())?.as_secs_f64()));
    add("kubectl without a loss", undisturbed.collect::<Result<_>>()?, Goal::None);
    let losses = [
        (Loss::Stopped, "stopped"),
        (Loss::Killed, "killed"),
        (Loss::CutOff, "cut off"),
        (Loss::Power, "without power"),
    ];
    for (loss, name) in losses {
        let step = Step::begin(format!("api: a server {name}, {rounds} rounds"));
        let roles = ["holder and leader", "holder", "leader"];
        let mut times: [Vec<f64>; 3] = Default::default();
        for role in (0..roles.len()).cycle().take(rounds) {
            let (holder, leader) = cluster.arrange(role == 0)?;
            let lost = if role == 2 { leader } else { holder };
            times[role].push(cluster.lose(&lost, loss)?.as_secs_f64());
            cluster.restore(&lost, loss)?;
        }
        step.done("");
        for (role, times) in roles.into_iter().zip(times).filter(|(_, times)| !times.is_empty()) {
            add(&format!("{role} {name}"), times, Goal::AtMost(GOAL));
        }
    }
    let cycles =
        (0..rounds.div_ceil(ROUNDS_PER_POWER_CYCLE)).map(|_| Ok(cluster.power_cycle()?.as_secs_f64()));
    add("start of all programs", cycles.collect::<Result<_>>()?, Goal::None);
    Ok(())
}

/// The servers of a cluster with an API address, and a client on their network.
pub struct Servers<'a> {
    config: &'a Config,
    layout: &'a Layout,
    kubectl: PathBuf,
    /// The client, and an observer of the address.
    pub watcher: Watcher,
}

impl<'a> Servers<'a> {
    /// Connects the client, and waits until kubectl works there.
    ///
    /// # Errors
    /// When the client cannot be created, and at the time limit.
    pub fn new(config: &'a Config, layout: &'a Layout) -> Result<Self> {
        let servers =
            Servers { config, layout, kubectl: kubectl::recent(layout)?, watcher: Watcher::new(config)? };
        servers.await_kubectl(Instant::now())?;
        Ok(servers)
    }

    /// A kubectl that lists the nodes through the API address, which needs a quorum.
    #[must_use]
    pub fn kubectl(&self) -> Command {
        let mut kubectl = command(&self.kubectl);
        kubectl.arg("--kubeconfig").arg(self.config.api_address_kubeconfig());
        kubectl.arg("--cache-dir").arg(self.config.dir.join("kubectl"));
        kubectl.args(["--request-timeout=10s", "get", "nodes"]);
        kubectl
    }

    /// Repeats kubectl on the client until it succeeds; returns the time since `begun`.
    ///
    /// # Errors
    /// At the time limit.
    pub fn await_kubectl(&self, begun: Instant) -> Result<Duration> {
        kernel::in_netns(Some(&self.watcher.client), || {
            retry("kubectl through the API address", || {
                captured(&mut self.kubectl()).map(|_| begun.elapsed())
            })
        })?
    }

    /// The server whose node alone answers for the address.
    ///
    /// # Errors
    /// At the time limit.
    pub fn holder(&self) -> Result<Server> {
        let address = self.config.api_address.context("the cluster has no API address")?;
        retry("one holder of the API address", || {
            let holders = self.watcher.holders(address.into())?;
            let holds = |server: &Server| {
                let mac = self.node(server).and_then(|(_, netns)| mac_of(&netns));
                mac.is_ok_and(|mac| holders == [mac].into())
            };
            self.config.all_servers().find(holds).with_context(|| format!("{holders:02x?} answer for it"))
        })
    }

    /// The server that leads, once all answer.
    fn leader(&self) -> Result<Server> {
        retry("a leader that all servers answer", || {
            let members = servers::members(&Api::open(&self.config.kubeconfig())?)?;
            let leader = members.iter().find(|one| one.leader && members.iter().all(|other| other.answering));
            let leads =
                |server: &Server| leader.is_some_and(|one| one.address == self.config.peer_address(server));
            self.config.all_servers().find(leads).with_context(|| format!("{members:?}"))
        })
    }

    /// Restarts servers until holder and leader are the same one, or different ones; returns both.
    ///
    /// # Errors
    /// When a server does not start, or the roles do not move.
    pub fn arrange(&self, are_same: bool) -> Result<(Server, Server)> {
        for attempt in 0..30 {
            let (leader, holder) = (self.leader()?, self.holder()?);
            if (holder == leader) == are_same {
                return Ok((holder, leader));
            }
            let restarted = if attempt % 2 == 0 { holder } else { leader };
            self.lose(&restarted, Loss::Stopped)?;
            self.restore(&restarted, Loss::Stopped)?;
        }
        anyhow::bail!("restarts of servers do not change which one holds the API address and which one leads")
    }

    /// Takes a server away; returns the time until the end of the first kubectl that succeeds.
    ///
    /// # Errors
    /// When a step fails, and at the time limit.
    pub fn lose(&self, server: &Server, loss: Loss) -> Result<Duration> {
        let (node, netns) = self.node(server)?;
        let process = self.process(&server.name)?;
        let begun = Instant::now();
        match loss {
            Loss::Stopped => process.signal(Signal::SIGTERM),
            Loss::Killed => process.signal(Signal::SIGKILL),
            Loss::CutOff | Loss::Power => lan::set_forwarding(self.config, &node.name, false)?,
        }
        let gone = match loss {
            Loss::Stopped | Loss::Killed => vec![process],
            Loss::CutOff => Vec::new(),
            Loss::Power => {
                let both = vec![process, self.process(&process_name(AGENT.name, node))?];
                both.iter().for_each(|process| process.signal(Signal::SIGKILL));
                both
            }
        };
        let time = self.await_kubectl(begun).with_context(|| format!("{}: {loss:?}", server.name))?;
        ensure!(gone.iter().all(|process| process.wait_gone(START_TIMEOUT)), "{} does not exit", server.name);
        if loss == Loss::Power {
            let forget =
                || skep_dataplane::remove_all(Path::new("/sys/fs/bpf"), &self.config.name, &node.name);
            kernel::in_netns(Some(&netns), forget)??;
        }
        Ok(time)
    }

    /// Reverts [`Servers::lose`], and waits until the server's node could hold the address again.
    ///
    /// # Errors
    /// When a process does not start, and at the time limit.
    pub fn restore(&self, server: &Server, loss: Loss) -> Result<()> {
        let (node, _) = self.node(server)?;
        lan::set_forwarding(self.config, &node.name, true)?;
        if loss == Loss::Power {
            program::start(&AGENT, self.config, node, self.layout)?;
        }
        if loss != Loss::CutOff {
            servers::start(self.config, server, self.layout)?;
        }
        let api = Api::open(&self.config.server_kubeconfig(server))?;
        // This request needs the server's quorum, and an agent that has started.
        let status = format!("/api/v1/nodes/{}/proxy/skep/status", node.name);
        retry("the server and its agent", || {
            api.get("/api/v1/nodes")?.success().and(api.get(&status)?.success())
        })?;
        self.await_kubectl(Instant::now()).map(drop)
    }

    /// Kills all programs, removes all pins and networks, and starts servers and agents at once. Returns the time from their start until
    /// the end of the first kubectl that succeeds.
    ///
    /// # Errors
    /// When a step fails, and at the time limit.
    pub fn power_cycle(&mut self) -> Result<Duration> {
        let (config, layout) = (self.config, self.layout);
        for program in processes(config).iter().filter(|process| process.program.starts_with("skep-")) {
            self.process(&program.name)?.signal(Signal::SIGKILL);
        }
        let left = down::down(config, true);
        ensure!(left.is_empty(), "not removed: {}", left.join(", "));
        up::prepare(config)?;
        self.watcher = Watcher::new(config)?;
        let begun = Instant::now();
        config.all_servers().try_for_each(|server| servers::launch(config, &server, layout).map(drop))?;
        in_parallel(&config.nodes, |node| program::start(&AGENT, config, node, layout).map(drop))?;
        let time = self.await_kubectl(begun).context("after the start of all servers")?;
        up::up(config, layout)?;
        Ok(time)
    }

    /// The node of a server, and the mount point of its network namespace.
    fn node(&self, server: &Server) -> Result<(&Node, PathBuf)> {
        let node = self.config.node_of(server).context("the server is on no node")?;
        Ok((node, self.config.netns(node).context("the node is the machine")?))
    }

    fn process(&self, name: &str) -> Result<Process> {
        Process::read(&self.config.pid_file(name))?.with_context(|| format!("{name} was never started"))
    }
}

/// Repeats an attempt until it succeeds; at the time limit, returns its last error.
fn retry<T>(what: &str, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let mut outcome = attempt();
    let _ = until(START_TIMEOUT, || {
        if outcome.is_err() {
            outcome = attempt();
        }
        outcome.is_ok()
    });
    outcome.with_context(|| format!("timed out waiting for {what}"))
}
