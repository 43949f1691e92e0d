//! The thread that runs the elections of all addresses: it reads sightings, writes entries and sends frames.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::io::{ErrorKind, Read as _};
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, mpsc};
use std::time::Instant;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use skep_abi::{Addr, PoolAddress};
use skep_dataplane::{Dataplane, PoolAddresses, Sightings};

use crate::election::{Election, Millis, NEVER, Node};
use crate::frames::frame;
use crate::socket::{Socket, Tap};
use crate::{Interest, Link, Listener, Mac, Status, Wish, Wishes};

/// Delay after a failure.
const RETRY: Millis = 1_000;
/// Interval at which the multicast groups are joined again: a network manager may remove the addresses that keep them.
const REJOIN: Millis = 10_000;

type Result<T = ()> = std::result::Result<T, Box<dyn Error>>;

struct Row {
    election: Election,
    /// What the map has; the programs change it only while the address is held.
    entry: Option<PoolAddress>,
    /// What the listener knows.
    status: Status,
}

/// All addresses of a node.
pub(crate) struct Table {
    dataplane: Arc<Dataplane>,
    map: PoolAddresses,
    rows: BTreeMap<Addr, Row>,
    /// Addresses whose entries are to be removed.
    removed: Vec<Addr>,
    /// Opened for the first address, since the mapping of the buffer costs memory.
    wire: Option<(Socket, Sightings)>,
    /// By interface.
    taps: BTreeMap<u32, Tap>,
    node: Node,
    /// When the groups are to be joined again.
    rejoin: Millis,
    listener: Box<dyn Listener>,
    began: Instant,
    /// No row has work before this time.
    due: Millis,
    /// Why the last round has failed.
    failure: Option<String>,
}

impl Table {
    pub(crate) fn open(
        dataplane: Arc<Dataplane>,
        listener: Box<dyn Listener>,
    ) -> skep_dataplane::Result<Self> {
        let map = dataplane.pool_addresses()?;
        let adopt = |(address, entry): (Addr, PoolAddress)| {
            let election = Election::new(address, stored_wish(&entry), &entry, 0);
            (address, Row { election, entry: Some(entry), status: Status::default() })
        };
        let rows = map.all()?.into_iter().map(adopt).collect();
        let (removed, began) = (Vec::new(), Instant::now());
        let (taps, node) = Default::default();
        Ok(Self {
            dataplane,
            map,
            rows,
            removed,
            wire: None,
            taps,
            node,
            rejoin: 0,
            listener,
            began,
            due: 0,
            failure: None,
        })
    }

    /// Runs until the other end of `woken` is closed.
    pub(crate) fn run(mut self, wishes: &mpsc::Receiver<Wishes>, mut woken: &UnixStream) {
        loop {
            match woken.read(&mut [0; 64]) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Ok(1..) => wishes.try_iter().for_each(|wishes| self.set(wishes)),
                _ => return,
            }
            // First, so that a thread that was stalled does not take answers for missing.
            self.listen();
            if self.due <= self.now() {
                let failure = self.round().err().map(|error| error.to_string());
                if failure != self.failure {
                    self.failure.clone_from(&failure);
                    self.listener.failed(failure);
                }
            }
            self.set_taps();
            let taps = self.taps.values().map(|tap| tap.0.as_fd());
            let sightings = self.wire.as_ref().map(|(_, sightings)| sightings.as_fd());
            let readable = [woken.as_fd()]
                .into_iter()
                .chain(sightings)
                .chain(taps)
                .map(|fd| PollFd::new(fd, PollFlags::POLLIN));
            let timeout =
                PollTimeout::try_from(self.due.saturating_sub(self.now())).unwrap_or(PollTimeout::NONE);
            let _ = poll(&mut readable.collect::<Vec<_>>(), timeout);
        }
    }

    fn now(&self) -> Millis {
        self.began.elapsed().as_millis() as Millis
    }

    fn set(&mut self, (wishes, are_all): Wishes) {
        let now = self.now();
        for (address, _) in
            self.rows.extract_if(.., |address, _| are_all && !wishes.contains_key(&(*address).into()))
        {
            self.removed.push(address);
            self.listener.changed(address.into(), Status::default());
        }
        for (address, wish) in wishes {
            let election = || Election::new(address.into(), wish, &PoolAddress::default(), now);
            let new = || Row { election: election(), entry: None, status: Status::default() };
            self.rows.entry(address.into()).or_insert_with(new).election.set_wish(wish, now);
        }
        self.due = now;
    }

    fn listen(&mut self) {
        let (now, mut was_divided) = (self.now(), false);
        for (ifindex, _) in self.taps.iter().filter(|(_, tap)| tap.has_received()) {
            for row in self.rows.values_mut().filter(|row| row.election.listens_on() == Some(*ifindex)) {
                row.election.reach(now);
                self.due = self.due.min(row.election.due());
            }
        }
        let Some((_, sightings)) = &mut self.wire else { return };
        for seen in sightings.take(Sightings::CAPACITY) {
            let Some(row) = self.rows.get_mut(&seen.address) else { continue };
            was_divided |= row.election.hear(&seen, now);
            self.due = self.due.min(row.election.due());
        }
        if was_divided {
            self.rows.values_mut().for_each(|row| row.election.hurry());
            self.due = now;
        }
    }

    /// Opens the taps that elections need, and closes the others. Without a tap, a node stays in doubt.
    fn set_taps(&mut self) {
        let needed: BTreeSet<u32> = self.rows.values().filter_map(|row| row.election.listens_on()).collect();
        self.taps.retain(|ifindex, _| needed.contains(ifindex));
        let missing: Vec<u32> =
            needed.into_iter().filter(|ifindex| !self.taps.contains_key(ifindex)).collect();
        self.taps.extend(missing.into_iter().filter_map(|ifindex| Some((ifindex, Tap::open(ifindex).ok()?))));
    }

    /// Does all work that is due. An address that fails does not hold up the others.
    fn round(&mut self) -> Result {
        let now = self.now();
        self.due = now + RETRY;
        while let Some(address) = self.removed.last() {
            self.map.remove(*address)?;
            self.removed.pop();
        }
        self.dataplane.use_pool_addresses(!self.rows.is_empty())?;
        if self.rows.is_empty() {
            (self.wire, self.due) = (None, NEVER);
            return Ok(());
        }
        let (socket, _) = match &self.wire {
            Some(wire) => wire,
            None => {
                let socket =
                    Socket::open().map_err(|error| format!("cannot open a packet socket: {error}"))?;
                self.wire.insert((socket, self.dataplane.sightings()?))
            }
        };
        self.node.held = self.rows.values().filter(|row| row.election.is_holding()).count();
        let (mut result, mut due) = (Ok(()), NEVER);
        if now >= self.rejoin {
            self.rejoin = now + REJOIN;
            self.map.rejoin();
        }
        for (address, row) in &mut self.rows {
            if row.election.due() <= now || row.entry.is_none() {
                result = result.and(row.step(*address, &mut self.map, socket, now, &mut self.node));
            }
            due = due.min(if row.entry.is_some() { row.election.due() } else { now + RETRY });
            let status = row.election.status();
            if std::mem::replace(&mut row.status, status) != status {
                self.listener.changed((*address).into(), status);
            }
        }
        self.due = due;
        result
    }
}

impl Row {
    fn step(
        &mut self,
        address: Addr,
        map: &mut PoolAddresses,
        socket: &Socket,
        now: Millis,
        node: &mut Node,
    ) -> Result {
        // After a failure, the row has no entry, and begins anew.
        let stored = match self.entry.take() {
            Some(entry) if entry.is_held() => map.get(address)?,
            known => known,
        };
        let mut entry = stored.unwrap_or_default();
        let message = self.election.step(&mut entry, now, node);
        if stored != Some(entry) {
            map.set(address, entry)?;
        }
        self.entry = Some(entry);
        if let Some(message) = message
            && let Err(error) = socket.send(entry.ifindex, &frame(address, &entry, message))
        {
            // Like a frame that the network has lost.
            tracing::debug!(%error, ifindex = entry.ifindex, "cannot send a frame of ARP or Neighbor Discovery");
        }
        Ok(())
    }
}

/// What the agent that wrote an entry wanted.
fn stored_wish(entry: &PoolAddress) -> Wish {
    let interest =
        [Interest::LastResort, Interest::Willing].into_iter().find(|known| *known as u8 == entry.interest);
    let link = (entry.ifindex != 0).then_some(Link { ifindex: entry.ifindex, mac: Mac(entry.mac) });
    // The holder's answers tell how many they are.
    Wish { interest: interest.unwrap_or_default(), link, nodes: usize::MAX }
}
