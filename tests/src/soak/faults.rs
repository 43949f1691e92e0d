//! The faults of a soak: how each begins and ends.

use std::fmt;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use skep_testing::Random;
use skep_testing::damage::{self, Damage};
use xtask::cluster::lan;
use xtask::run::{captured, command};

use super::daemons::{Daemons, Program};

/// What goes wrong on a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// A program is killed, and started when the fault ends.
    Kill(Program),
    /// A program is stopped by SIGSTOP.
    Freeze(Program),
    /// The network drops all frames of the machine.
    Partition,
    /// The disk of the server or the agent is full.
    FullDisk(Program),
    /// The clock is ahead by these seconds.
    Clock(i64),
    /// A program is killed, and starts with a damaged file.
    DamagedFile(Program),
    /// The same for both files with the address of a pod.
    DamagedAddress,
    /// The same for the last segment of the server's log.
    DamagedLog,
    /// When the fault ends, the server starts with the store that it had at the beginning.
    RolledBack,
}

/// A fault of one machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Fault {
    pub(super) kind: Kind,
    pub(super) machine: u8,
}

impl fmt::Display for Fault {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            Kind::Kill(program) => write!(out, "killed {}", program.name()),
            Kind::Freeze(program) => write!(out, "frozen {}", program.name()),
            Kind::Partition => write!(out, "partition"),
            Kind::FullDisk(program) => write!(out, "full disk of {}", program.name()),
            Kind::Clock(ahead) => write!(out, "clock {ahead:+} s"),
            Kind::DamagedFile(program) => write!(out, "damaged file of {}", program.name()),
            Kind::DamagedAddress => write!(out, "damaged address of a pod"),
            Kind::DamagedLog => write!(out, "damaged log"),
            Kind::RolledBack => write!(out, "store rolled back"),
        }?;
        write!(out, " on {}", self.machine)
    }
}

/// The files below a directory whose relative paths are wanted.
fn files(dir: &Path, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<PathBuf>> {
    let wanted = damage::files(dir)?.into_iter().filter(|file| is_wanted(&file.to_string_lossy()));
    Ok(wanted.map(|file| dir.join(file)).filter(|file| file.is_file()).collect())
}

impl Fault {
    /// The data directory of a program.
    fn dir(self, daemons: &Daemons<'_>, program: Program) -> Result<PathBuf> {
        let config = &daemons.cluster.config;
        Ok(match program {
            Program::Server => config.server_dir(&config.server(self.machine)),
            Program::Dns => config.dns_data(daemons.node(self.machine)?),
            Program::Agent | Program::Containerd => config.agent_data(daemons.node(self.machine)?),
        })
    }

    /// The files of a program that it has to do without. Those that only a person can replace are not among them.
    fn replaceable(self, daemons: &Daemons<'_>, program: Program) -> Result<Vec<PathBuf>> {
        let dir = self.dir(daemons, program)?;
        if program == Program::Server {
            let needs_person = ["ca.", "sa.key", "encryption", "damaged/"];
            return files(&dir, |file| !needs_person.iter().any(|part| file.contains(part)));
        }
        let credentials = daemons.cluster.config.node_dir(daemons.node(self.machine)?).join("credentials");
        let is_own =
            |file: &str| file != "kubeconfig" && file.starts_with("dns") == (program == Program::Dns);
        let is_of_pod = |file: &str| {
            ["logs/", "/volumes/", "/containers/", "/etc-"].iter().any(|part| file.contains(part))
        };
        Ok([files(&credentials, is_own)?, files(&dir, |file| !is_of_pod(file))?].concat())
    }

    pub(super) fn begin(self, daemons: &Daemons<'_>, random: &mut Random) -> Result<()> {
        let (config, machine) = (&daemons.cluster.config, self.machine);
        let store = self.dir(daemons, Program::Server)?.join("store");
        match self.kind {
            Kind::Kill(program) => daemons.hold(machine, program)?,
            Kind::Freeze(program) => daemons.process(machine, program)?.signal(Signal::SIGSTOP),
            Kind::Partition => lan::set_forwarding(config, &daemons.node(machine)?.name, false)?,
            Kind::FullDisk(program) => {
                let mut filler = File::create(self.dir(daemons, program)?.join("filler"))?;
                ensure!(
                    io::copy(&mut io::repeat(0).take(1 << 30), &mut filler).is_err(),
                    "the disk is not full"
                );
                if random.one_in(2) {
                    eprintln!("  {} starts on the full disk", program.name());
                    daemons.hold(machine, program)?;
                    daemons.release(machine, program);
                }
            }
            Kind::Clock(ahead) => daemons.set_clock(machine, ahead)?,
            Kind::DamagedFile(program) => {
                daemons.hold(machine, program)?;
                let all = self.replaceable(daemons, program)?;
                harm(random.choose(&all).context("no file")?, random)?;
                daemons.release(machine, program);
            }
            Kind::DamagedAddress => {
                daemons.hold(machine, Program::Agent)?;
                let records = files(&self.dir(daemons, Program::Agent)?.join("network"), |file| {
                    file.ends_with(".json")
                })?;
                let record = random.choose(&records).context("no record")?;
                for file in
                    [record.clone(), record.with_extension("copy")].iter().filter(|file| file.exists())
                {
                    Damage::Empty.apply(file)?;
                }
                daemons.release(machine, Program::Agent);
            }
            Kind::DamagedLog => {
                daemons.hold(machine, Program::Server)?;
                let segments = files(&store.join("log"), |file| file.ends_with(".log"))?;
                harm(segments.last().context("no segment")?, random)?;
                daemons.release(machine, Program::Server);
            }
            Kind::RolledBack => {
                let server = daemons.process(machine, Program::Server)?;
                server.signal(Signal::SIGSTOP);
                captured(command("cp").arg("-aT").arg(&store).arg(config.dir.join("former-store")))?;
                server.signal(Signal::SIGCONT);
            }
        }
        Ok(())
    }

    pub(super) fn end(self, daemons: &Daemons<'_>) -> Result<()> {
        let (config, machine) = (&daemons.cluster.config, self.machine);
        match self.kind {
            Kind::Kill(program) => daemons.release(machine, program),
            Kind::Freeze(program) => daemons.process(machine, program)?.signal(Signal::SIGCONT),
            Kind::Partition => lan::set_forwarding(config, &daemons.node(machine)?.name, true)?,
            Kind::FullDisk(program) => fs::remove_file(self.dir(daemons, program)?.join("filler"))?,
            Kind::Clock(_) => daemons.set_clock(machine, 0)?,
            Kind::DamagedFile(_) | Kind::DamagedAddress | Kind::DamagedLog => {}
            Kind::RolledBack => {
                let store = self.dir(daemons, Program::Server)?.join("store");
                daemons.hold(machine, Program::Server)?;
                fs::remove_dir_all(&store)?;
                captured(command("mv").arg("-T").arg(config.dir.join("former-store")).arg(store))?;
                daemons.release(machine, Program::Server);
            }
        }
        Ok(())
    }
}

fn harm(file: &Path, random: &mut Random) -> Result<()> {
    let damage = random.pick(&Damage::ALL);
    let name: PathBuf = file.iter().skip(file.iter().count().saturating_sub(2)).collect();
    eprintln!("  {damage:?}: {}", name.display());
    damage.apply(file).with_context(|| file.display().to_string())
}
