//! The network between several machines: a bridge in a separate network namespace, to which nothing else is connected.

use std::fs;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::thread;

use anyhow::{Context, Result, bail};
use nix::sched::{CloneFlags, unshare};

use crate::run::{captured, command, which, wrapped};

const BRIDGE: &str = "bridge";

/// A network namespace. It is not mounted, so it ends with these values and with its processes.
#[derive(Clone)]
pub(super) struct Namespace(Arc<fs::File>);

impl Namespace {
    fn create() -> Result<Self> {
        // `unshare` affects only the calling thread, which ends here.
        let created = thread::spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET)?;
            anyhow::Ok(fs::File::open("/proc/thread-self/ns/net")?)
        });
        let file = created.join().unwrap_or_else(|_| bail!("a thread panicked"));
        Ok(Self(Arc::new(file.context("cannot create a network namespace: run this as root")?)))
    }

    /// Its path for other programs.
    fn path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd())
    }

    /// A program of the host that runs in it.
    pub(super) fn command(&self, program: &Path) -> Command {
        let mut nsenter = command("nsenter");
        nsenter.arg(format!("--net={}", self.path())).arg(program);
        nsenter
    }
}

/// The network.
pub struct Network {
    namespace: Namespace,
}

/// The network card of an emulated machine.
pub struct Card {
    namespace: Namespace,
    tap: String,
    mac: String,
}

impl Network {
    /// Creates the network.
    ///
    /// # Errors
    /// When the namespace or the bridge cannot be created.
    pub fn create() -> Result<Self> {
        let network = Self { namespace: Namespace::create()? };
        network.ip(&format!("link add {BRIDGE} type bridge"))?;
        network.ip(&format!("link set {BRIDGE} up"))?;
        Ok(network)
    }

    /// A network card for the machine with this number.
    ///
    /// # Errors
    /// When the tap device cannot be created.
    pub fn card(&self, number: usize) -> Result<Card> {
        let tap = format!("machine{number}");
        self.ip(&format!("tuntap add dev {tap} mode tap"))?;
        self.ip(&format!("link set {tap} master {BRIDGE} up"))?;
        Ok(Card { namespace: self.namespace.clone(), tap, mac: format!("52:54:00:00:00:{number:02x}") })
    }

    /// A namespace for the container with this number, whose interface `uplink0` leads to the bridge.
    pub(super) fn branch(&self, number: usize) -> Result<Namespace> {
        let namespace = Namespace::create()?;
        self.ip(&format!("link add machine{number} type veth peer name uplink0 netns {}", namespace.path()))?;
        self.ip(&format!("link set machine{number} master {BRIDGE} up"))?;
        Ok(namespace)
    }

    /// Gives the bridge addresses, from which [`Network::command`] reaches the machines.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn add_addresses(&self, addresses: &[&str]) -> Result<()> {
        addresses.iter().try_for_each(|address| self.ip(&format!("address add {address} dev {BRIDGE}")))
    }

    /// A program of the host that runs on the network.
    #[must_use]
    pub fn command(&self, program: &Path) -> Command {
        self.namespace.command(program)
    }

    fn ip(&self, arguments: &str) -> Result<()> {
        let ip = which("ip").unwrap_or_else(|| "ip".into());
        captured(self.command(&ip).args(arguments.split(' '))).map(drop)
    }
}

impl Card {
    /// The emulator's command with this card, run in the namespace of the network.
    #[must_use]
    pub fn plug_into(&self, mut qemu: Command) -> Command {
        let Self { tap, mac, namespace } = self;
        qemu.args(["-netdev", &format!("tap,id=network,ifname={tap},script=no,downscript=no")]);
        // A free PCI slot: the other devices of a saved machine must keep theirs.
        qemu.args(["-device", &format!("virtio-net-pci,netdev=network,mac={mac},addr=0x10,romfile=")]);
        wrapped(namespace.command(qemu.get_program().as_ref()), qemu.get_args(), &qemu)
    }
}
