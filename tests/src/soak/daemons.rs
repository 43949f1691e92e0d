//! The machines of a soak: small disks, a clock for each, and programs that are started again, as by systemd.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use nix::mount::{MsFlags, mount};
use nix::sys::signal::Signal;
use skep_object::well_known::CONTROL_PLANE;
use xtask::cluster::program::{self, on_node, process_name};
use xtask::cluster::{Config, Node, servers};
use xtask::proc::{Process, daemon};

use super::MACHINES;
use crate::TestCluster;
use crate::cluster::{with_arguments, with_nodes};

/// `RestartSec` of the units.
const RESTART: Duration = Duration::from_secs(1);

/// A program of each machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Program {
    Server,
    Agent,
    Dns,
    Containerd,
}

impl Program {
    const ALL: [Program; 4] = [Self::Server, Self::Agent, Self::Dns, Self::Containerd];

    /// How it is started on a node; `None` for the server.
    fn of_node(self) -> Option<&'static program::Program> {
        match self {
            Self::Server => None,
            Self::Agent => Some(&program::AGENT),
            Self::Dns => Some(&program::DNS),
            Self::Containerd => Some(&program::CONTAINERD),
        }
    }

    pub(super) fn name(self) -> &'static str {
        self.of_node().map_or(xtask::cluster::up::SERVER, |program| program.name)
    }
}

/// Starts a cluster with the gateway, whose servers and agents have small file systems of their own.
pub(super) fn start_cluster() -> Result<TestCluster> {
    // By default, a node takes no pods for five minutes after a shortage.
    let arguments = ["--eviction-hard=nodefs.available<4Mi", "--eviction-pressure-transition-period=5s"];
    let adjust = |config: Config| {
        let config = with_arguments(Config { gateway: true, ..config }, &arguments);
        with_nodes(config, MACHINES, 1)?.with_servers(MACHINES)?.with_api_address()
    };
    TestCluster::start_prepared(adjust, |config| {
        let of_servers = config.all_servers().map(|server| (config.server_dir(&server), 256));
        for (dir, mib) in of_servers.chain(config.nodes.iter().map(|node| (config.agent_data(node), 64))) {
            fs::create_dir_all(&dir)?;
            mount(
                Some("tmpfs"),
                &dir,
                Some("tmpfs"),
                MsFlags::empty(),
                Some(&*format!("size={mib}m,mode=700")),
            )?;
        }
        Ok(())
    })
}

/// Copies the logs to a folder that outlasts the cluster, and returns it.
pub(super) fn keep_logs(cluster: &TestCluster) -> Result<PathBuf> {
    let kept = cluster.layout.target.join("soak").join(&cluster.config.name);
    fs::create_dir_all(&kept)?;
    for log in fs::read_dir(cluster.config.dir.join("logs"))?.flatten() {
        fs::copy(log.path(), kept.join(log.file_name()))?;
    }
    Ok(kept)
}

/// The programs of all machines, which are counted from 1.
pub(super) struct Daemons<'a> {
    pub(super) cluster: &'a TestCluster,
    /// The library that sets the clock of a process.
    faketime: PathBuf,
    /// Those that are not started again.
    held: Mutex<BTreeSet<(u8, Program)>>,
}

impl<'a> Daemons<'a> {
    /// Kills Skep's programs, so that [`Daemons::supervise`] starts them with the clocks of their machines.
    pub(super) fn take_over(cluster: &'a TestCluster) -> Result<Self> {
        let faketime = xtask::gate::soak::faketime(&cluster.layout)?;
        // As by `skep init`. Without it, the node of a server gets no new serving certificate.
        cluster.kubectl(&["label", "nodes", "--all", &format!("{CONTROL_PLANE}=")])?;
        let this = Daemons { cluster, faketime, held: Mutex::default() };
        for machine in 1..=MACHINES {
            this.set_clock(machine, 0)?;
            for program in [Program::Server, Program::Agent, Program::Dns] {
                this.hold(machine, program)?;
                this.release(machine, program);
            }
        }
        Ok(this)
    }

    pub(super) fn node(&self, machine: u8) -> Result<&Node> {
        self.cluster.node(machine.into())
    }

    /// Name of the pid file and the log.
    fn name(&self, machine: u8, program: Program) -> Result<String> {
        Ok(match program {
            Program::Server => self.cluster.config.server(machine).name,
            _ => process_name(program.name(), self.node(machine)?),
        })
    }

    pub(super) fn process(&self, machine: u8, program: Program) -> Result<Process> {
        let name = self.name(machine, program)?;
        Process::read(&self.cluster.config.pid_file(&name))?
            .with_context(|| format!("{name} was never started"))
    }

    fn held(&self) -> MutexGuard<'_, BTreeSet<(u8, Program)>> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Kills a program, which does not run until [`Daemons::release`].
    pub(super) fn hold(&self, machine: u8, program: Program) -> Result<()> {
        self.held().insert((machine, program));
        let process = self.process(machine, program)?;
        process.signal(Signal::SIGKILL);
        ensure!(process.wait_gone(skep_testing::wait::LIMIT), "{} survived SIGKILL", program.name());
        Ok(())
    }

    pub(super) fn release(&self, machine: u8, program: Program) {
        self.held().remove(&(machine, program));
    }

    fn clock(&self, machine: u8) -> PathBuf {
        self.cluster.config.dir.join(format!("clock-{machine}"))
    }

    /// Sets the wall clock of Skep's programs on a machine, by the seconds that it is ahead. That of containerd stays right.
    pub(super) fn set_clock(&self, machine: u8, ahead: i64) -> Result<()> {
        xtask::file::update(&self.clock(machine), format!("{ahead:+}\n").as_bytes(), 0o644).map(drop)
    }

    fn start(&self, machine: u8, program: Program) -> Result<()> {
        let (TestCluster { config, layout, .. }, node) = (self.cluster, self.node(machine)?);
        let mut command = match program.of_node() {
            None => servers::command_line(config, &config.server(machine), layout)?,
            Some(program) => on_node(config, node, &(program.command)(config, node, layout)?),
        };
        if program != Program::Containerd {
            command.env("LD_PRELOAD", &self.faketime).env("FAKETIME_TIMESTAMP_FILE", self.clock(machine));
            let on = [
                "FAKETIME_CACHE_DURATION",
                "FAKETIME_DONT_FAKE_MONOTONIC",
                "FAKETIME_DISABLE_SHM",
                "NO_FAKE_STAT",
            ];
            command.envs(on.map(|name| (name, "1"))).env("FAKETIME_FORCE_MONOTONIC_FIX", "0");
        }
        let name = self.name(machine, program)?;
        daemon(&command, &config.log(&name))?.write(&config.pid_file(&name))
    }

    /// Starts the programs that do not run, until `stop` is set.
    pub(super) fn supervise(&self, stop: &AtomicBool) {
        while !stop.load(Ordering::Relaxed) {
            for (machine, program) in
                (1..=MACHINES).flat_map(|machine| Program::ALL.map(|one| (machine, one)))
            {
                let held = self.held();
                let has_ended = self.process(machine, program).is_ok_and(|process| !process.alive());
                if has_ended
                    && !held.contains(&(machine, program))
                    && let Err(error) = self.start(machine, program)
                {
                    eprintln!("  {error:#}");
                }
            }
            thread::sleep(RESTART);
        }
    }

    /// Fails if a program has panicked.
    pub(super) fn check_logs(&self) -> Result<()> {
        // sled panics on some damaged files, and the store goes on without it.
        let is_own_panic = |line: &&str| line.contains("panicked at") && !line.contains("/sled-");
        for log in fs::read_dir(self.cluster.config.dir.join("logs"))?.flatten() {
            let text = fs::read(log.path())?;
            if let Some(line) = String::from_utf8_lossy(&text).lines().find(is_own_panic) {
                bail!("{}: {line}", log.file_name().display());
            }
        }
        Ok(())
    }
}
