//! Decides with the other nodes of a network which one holds an address, and announces the result by ARP or Neighbor Discovery.
//!
//! The eBPF programs of the holder answer for the address, also while its agent is down ([`skep_abi::pool`]). Each other node that wants
//! the address asks for it, and takes it over when several questions remain unanswered. That tests what clients need, and requires no API
//! server, no port and no list of nodes. An address does not move back: each move cuts connections, whose conntrack entries are the
//! holder's own.
//!
//! `election` has these rules for one address, `frames` the messages, and `table` the thread that applies them to all addresses.

mod election;
mod frames;
mod socket;
mod table;

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, mpsc};

use skep_abi::neighbor::{self, MacAddr};
use skep_dataplane::Dataplane;

/// A MAC address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mac(MacAddr);

impl From<[u8; 6]> for Mac {
    fn from(bytes: [u8; 6]) -> Self {
        Self(neighbor::mac(bytes))
    }
}

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [[a, b], [c, d], [e, g]] = self.0.map(u16::to_ne_bytes);
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

/// An Ethernet interface with carrier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Link {
    /// Its index.
    pub ifindex: u32,
    /// Its address.
    pub mac: Mac,
}

/// Whether a node wants to hold an address. The numbers are stored for the next agent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Interest {
    /// It cannot serve the address. If it is the holder, it waits a moment for another node to take over.
    #[default]
    None = 0,
    /// It holds the address only as long as no other node wants it.
    LastResort = 1,
    /// It wants the address, unless another node holds it.
    Willing = 2,
}

/// What a node wants to do about an address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Wish {
    /// Whether it wants to hold it.
    pub interest: Interest,
    /// The interface to its network. Without one, the node only serves the packets that routers send to it.
    pub link: Option<Link>,
    /// At most how many nodes want it. Many nodes take turns to ask the holder.
    pub nodes: usize,
}

/// What a node knows about an address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// Whether it answers for the address.
    pub is_held: bool,
    /// Another node that answers, if this one asks.
    pub holder: Option<Mac>,
    /// A host that answers and is no node.
    pub stranger: Option<Mac>,
}

/// Gets the news of an [`Announcer`], in its thread.
pub trait Listener: Send {
    /// The status of an address has changed. That of a new or removed address is the default one.
    fn changed(&mut self, address: IpAddr, status: Status);
    /// The last round has failed for this reason, or has succeeded again.
    fn failed(&mut self, error: Option<String>);
}

/// The addresses of a node, and whether they are all.
type Wishes = (BTreeMap<IpAddr, Wish>, bool);

/// The handle of the thread that takes part in the elections. When it is dropped, the thread ends, and the programs go on answering.
#[derive(Debug)]
pub struct Announcer {
    wishes: mpsc::Sender<Wishes>,
    wake: UnixStream,
}

impl Announcer {
    /// Continues with the addresses of an earlier agent, in the network namespace of this thread. It has a thread of its own, so that a busy
    /// agent is not late.
    ///
    /// # Errors
    /// When the addresses cannot be read, or the thread cannot be started.
    pub fn spawn(dataplane: Arc<Dataplane>, listener: Box<dyn Listener>) -> io::Result<Self> {
        let table = table::Table::open(dataplane, listener).map_err(io::Error::other)?;
        let ((wishes, received), (wake, woken)) = (mpsc::channel(), UnixStream::pair()?);
        wake.set_nonblocking(true)?;
        woken.set_nonblocking(true)?;
        std::thread::Builder::new().name("announce".into()).spawn(move || table.run(&received, &woken))?;
        Ok(Self { wishes, wake })
    }

    /// Sets the addresses of this node. Others are removed only if these `are_all`.
    pub fn set(&self, wishes: BTreeMap<IpAddr, Wish>, are_all: bool) {
        if self.wishes.send((wishes, are_all)).is_ok() {
            // A full buffer wakes the thread as well.
            let _ = (&self.wake).write(&[0]);
        }
    }
}
