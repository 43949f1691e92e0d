//! Nodes in network namespaces that come and go while their cluster runs.

use anyhow::{Context, Result};
use nix::sys::signal::Signal;
use xtask::cluster::{Config, lan, up};
use xtask::kernel;
use xtask::proc::Process;
use xtask::run::captured;

use crate::TestCluster;

impl TestCluster {
    /// Starts one more node, whose agent has these arguments instead of the cluster's, and waits until it is Ready.
    ///
    /// # Errors
    /// When the machine is the only node, and as [`TestCluster::start`].
    pub fn add_node(&mut self, agent_args: &[&str]) -> Result<()> {
        let lan = self.config.lan.context("the nodes are not in network namespaces")?;
        let count = u8::try_from(self.config.nodes.len() + 1)?;
        self.config = self.config.clone().with_agents(count, lan, self.config.networks)?;
        let nodes = vec![self.node(count.into())?.clone()];
        let agent_args = agent_args.iter().copied().map(String::from).collect();
        let started = up::up(&Config { nodes, agent_args, ..self.config.clone() }, &self.layout);
        // `up` has saved a configuration without the other nodes.
        self.config.save()?;
        started.map(drop).with_context(|| self.logs())
    }

    /// Disconnects a node and kills all its processes, as when its machine is deleted. Its Node object stays.
    ///
    /// # Errors
    /// When the machine is the only node, or a process does not end.
    pub fn delete_machine(&self, number: usize) -> Result<()> {
        let node = self.node(number)?;
        let (netns, cgroup) =
            self.config.netns(node).zip(self.config.cgroup(node)).context("no namespace")?;
        captured(&mut lan::ip_in(&netns, "link set eth0 down"))?;
        let roots = kernel::cgroup_roots();
        self.wait(&format!("the end of the processes of {}", node.name), || {
            let pids = roots.iter().flat_map(|root| kernel::cgroup_pids(&root.join(&cgroup)));
            pids.filter_map(Process::now).inspect(|process| process.signal(Signal::SIGKILL)).count() == 0
        })
    }
}
