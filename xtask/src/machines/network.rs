//! The network between several machines: a bridge in a separate network namespace, to which nothing else is connected.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::kernel;
use crate::run::{captured, command, which, wrapped};

const BRIDGE: &str = "bridge";

/// The network, which exists until this value is dropped.
pub struct Network {
    namespace: PathBuf,
}

/// The network card of a machine.
pub struct Card {
    namespace: PathBuf,
    tap: String,
    mac: String,
}

impl Network {
    /// Creates the network. The mount point of its namespace is in `dir`.
    ///
    /// # Errors
    /// When the namespace or the bridge cannot be created.
    pub fn create(dir: &Path) -> Result<Self> {
        let network = Self { namespace: dir.join(super::sharing::own("network")) };
        // A killed run may have left its namespace mounted.
        kernel::unmount_below(&network.namespace);
        kernel::ensure_netns(&network.namespace)?;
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
        let mut nsenter = enter(&self.namespace);
        nsenter.arg(program);
        nsenter
    }

    fn ip(&self, arguments: &str) -> Result<()> {
        let ip = which("ip").unwrap_or_else(|| "ip".into());
        captured(self.command(&ip).args(arguments.split(' '))).map(drop)
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        kernel::unmount_below(&self.namespace);
        let _ = std::fs::remove_file(&self.namespace);
    }
}

impl Card {
    /// The emulator's command with this card, run in the namespace of the network.
    #[must_use]
    pub fn plug_into(&self, mut qemu: Command) -> Command {
        let Self { tap, mac, .. } = self;
        qemu.args(["-netdev", &format!("tap,id=network,ifname={tap},script=no,downscript=no")]);
        // A free PCI slot: the other devices of a saved machine must keep theirs.
        qemu.args(["-device", &format!("virtio-net-pci,netdev=network,mac={mac},addr=0x10,romfile=")]);
        let mut nsenter = enter(&self.namespace);
        nsenter.arg(qemu.get_program());
        wrapped(nsenter, qemu.get_args(), &qemu)
    }
}

fn enter(namespace: &Path) -> Command {
    let mut nsenter = command("nsenter");
    nsenter.arg(format!("--net={}", namespace.display()));
    nsenter
}
