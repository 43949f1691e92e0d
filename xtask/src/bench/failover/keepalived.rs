//! Debian's keepalived on three hosts beside the nodes, each with the web server of the pods.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

use super::round::{Event, Group, Machine};
use crate::apt;
use crate::at_end::AtEnd;
use crate::bench::scratch::kill_at_end;
use crate::cluster::lan::{self, UPLINK};
use crate::cluster::program::await_process;
use crate::cluster::{Config, up};
use crate::layout::Layout;
use crate::proc::{Process, daemon};
use crate::run::{captured, command};

/// Host number of the address of the first group. Each group has four numbers: its address, then its machines.
const FIRST: u8 = 104;
/// Port of the web servers.
const PORT: u16 = 8080;

/// How keepalived is configured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tuning {
    /// Its default: an advertisement every second.
    Defaults,
    /// VRRP version 3 with an advertisement every 100 ms.
    Fast,
}

/// Three machines with one address.
pub(super) struct Keepalived<'a> {
    config: &'a Config,
    tuning: Tuning,
    /// The unpacked packages.
    root: PathBuf,
    address: Ipv4Addr,
    machines: Vec<Machine>,
    /// They kill the processes.
    ends: Mutex<Vec<AtEnd>>,
}

impl<'a> Keepalived<'a> {
    /// Starts the group with this number, counted from 0.
    pub(super) fn start(config: &'a Config, layout: &Layout, number: u8, tuning: Tuning) -> Result<Self> {
        let root = layout.tools().join("keepalived");
        apt::unpack_with_libraries("keepalived", &root)?;
        let first = FIRST + 4 * number;
        let address = config.lan.context("the nodes are not in network namespaces")?.node(first);
        let (mut machines, mut ends) = (Vec::new(), Vec::new());
        for (host, priority) in (first + 1..).zip([100, 150, 200]) {
            let name = format!("vrrp-{host}");
            fs::write(config.dir.join(&name), configuration(address, priority, tuning))?;
            let machine = Machine::new(&name, lan::external_host(config, &name, host)?)?;
            let mut server = on(&machine, &layout.bin().join("skep-demo"));
            server.args(["serve", "--port", &PORT.to_string()]);
            ends.push(kill_at_end(daemon(&server, &config.log(&format!("{name}-web")))?)?);
            machines.push(machine);
        }
        let group = Keepalived { config, tuning, root, address, machines, ends: ends.into() };
        group.machines.iter().try_for_each(|machine| group.start_on(machine))?;
        Ok(group)
    }

    /// Whether an event has a counterpart here. keepalived needs no servers and knows no endpoints, and after SIGKILL its machine
    /// goes on answering beside the next holder.
    pub(super) fn knows(event: Event) -> bool {
        !matches!(event, Event::Endpoint | Event::Agent | Event::Servers | Event::NoServers)
    }

    fn start_on(&self, machine: &Machine) -> Result<()> {
        let log = self.config.log(&machine.name);
        let own =
            ["main", "vrrp"].map(|process| self.config.pid_file(&format!("{}-{process}", machine.name)));
        for stale in own.iter().chain([&log]) {
            let _ = fs::remove_file(stale);
        }
        let libraries = ["lib", "usr/lib"]
            .map(|dir| self.root.join(dir).join(format!("{}-linux-gnu", std::env::consts::ARCH)));
        let mut keepalived = on(machine, &self.root.join("usr/sbin/keepalived"));
        keepalived.env("LD_LIBRARY_PATH", std::env::join_paths(libraries)?);
        keepalived
            .args(["--dont-fork", "--vrrp", "--log-console", "--no-syslog", "--use-file"])
            .arg(self.config.dir.join(&machine.name));
        keepalived.arg("--pid").arg(&own[0]).arg("--vrrp_pid").arg(&own[1]);
        let process = daemon(&keepalived, &log)?;
        process.write(&self.config.pid_file(&machine.name))?;
        let end = AtEnd::new(move || kill(process))?;
        self.ends.lock().unwrap_or_else(PoisonError::into_inner).push(end);
        let is_ready = || fs::read_to_string(&log).is_ok_and(|text| text.contains("Entering BACKUP STATE"));
        await_process(&machine.name, self.config, process, is_ready)
    }
}

impl Group for Keepalived<'_> {
    fn config(&self) -> &Config {
        self.config
    }

    fn machines(&self) -> &[Machine] {
        &self.machines
    }

    fn target(&self, _: Event, _: usize) -> SocketAddr {
        (self.address, PORT).into()
    }

    fn period(&self) -> Duration {
        Duration::from_millis(if self.tuning == Tuning::Fast { 100 } else { 1000 })
    }

    fn strike(&self, event: Event, holder: usize) -> Result<()> {
        let machine = &self.machines[holder];
        let process =
            Process::read(&self.config.pid_file(&machine.name))?.context("keepalived was never started")?;
        match event {
            Event::Power => {
                kill(process);
                captured(&mut lan::ip_in(
                    &machine.netns,
                    &format!("addr del {}/32 dev {UPLINK}", self.address),
                ))?;
            }
            // After SIGTERM it tells the others to take over.
            Event::Cordon => up::end(process),
            _ => {}
        }
        Ok(())
    }

    fn restore(&self, event: Event, holder: usize) -> Result<()> {
        match event {
            Event::Power | Event::Cordon => self.start_on(&self.machines[holder]),
            _ => Ok(()),
        }
    }
}

/// The configuration of a machine. With equal priorities, or if a holder gave way without a word, clients could keep the MAC address of the
/// loser for half a minute. Addresses do not move back, as in Skep.
fn configuration(address: Ipv4Addr, priority: u8, tuning: Tuning) -> String {
    let timing = if tuning == Tuning::Fast { "version 3\nadvert_int 0.1" } else { "" };
    let id = address.octets()[3];
    format!(
        "vrrp_instance bench {{
            interface {UPLINK}
            virtual_router_id {id}
            priority {priority}
            nopreempt
            higher_prio_send_advert true
            {timing}
            virtual_ipaddress {{
                {address}
            }}
        }}\n"
    )
}

/// A program in the network namespace of a machine.
fn on(machine: &Machine, program: &Path) -> Command {
    let mut enter = command("nsenter");
    enter.arg(format!("--net={}", machine.netns.display())).arg(program);
    enter
}

/// Kills keepalived and its child at once, so that the child cannot hand the address over.
fn kill(process: Process) {
    if process.alive() {
        let _ = killpg(Pid::from_raw(process.pid), Signal::SIGKILL);
        let _ = process.wait_gone(Duration::from_secs(10));
    }
}
