//! A queue of datagrams for each client. The next one is of the client that has had the least time, so that many or costly queries delay
//! only their own sender.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// Maximum size of all queues, in bytes. A client gets at most as much as stays free, so half of it: some 15,000 usual queries.
const CAPACITY: usize = 4 << 20;
/// Memory for a datagram beside its content.
const OVERHEAD: usize = 80;

/// The address of a client; none for all that are refused, because they can forge any number of addresses.
pub type Sender = Option<IpAddr>;

/// Source and content of a datagram.
pub type Datagram = (SocketAddr, Box<[u8]>);

#[derive(Default)]
struct Queue {
    datagrams: VecDeque<Datagram>,
    bytes: usize,
}

/// Datagrams that wait for their turn.
#[derive(Default)]
pub struct Queues {
    queues: HashMap<Sender, Queue>,
    /// The senders with a queue, by the time that they have had.
    turns: BTreeSet<(Duration, Sender)>,
    /// That time for the sender that was served last. New ones begin with it.
    current: Duration,
    bytes: usize,
}

impl Queues {
    /// Adds a datagram. Returns whether there was room for it.
    pub fn push(&mut self, sender: Sender, peer: SocketAddr, content: &[u8]) -> bool {
        let size = content.len() + OVERHEAD;
        if self.queues.get(&sender).map_or(0, |queue| queue.bytes) + size > CAPACITY - self.bytes {
            return false;
        }
        let queue = self.queues.entry(sender).or_insert_with(|| {
            self.turns.insert((self.current, sender));
            Queue::default()
        });
        queue.datagrams.push_back((peer, content.into()));
        queue.bytes += size;
        self.bytes += size;
        true
    }

    /// Passes the next datagram to `handle`, which returns the time that it took and a result. None if no datagram waits.
    pub fn serve<T>(&mut self, handle: impl FnOnce(Datagram) -> (Duration, T)) -> Option<T> {
        loop {
            let (time, sender) = self.turns.pop_first()?;
            // An empty queue stays until its next turn, or its sender would get rid of its time by sending one query after the other.
            let queue = self.queues.get_mut(&sender)?;
            let Some(datagram) = queue.datagrams.pop_front() else {
                self.queues.remove(&sender);
                continue;
            };
            let size = datagram.1.len() + OVERHEAD;
            queue.bytes -= size;
            self.bytes -= size;
            let (took, result) = handle(datagram);
            self.current = time;
            self.turns.insert((time + took.max(Duration::from_nanos(1)), sender));
            return Some(result);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The client with this number sends a datagram whose first byte is the time for it.
    fn push(queues: &mut Queues, client: u8, content: &[u8]) -> bool {
        let peer = SocketAddr::from(([10, 244, 0, client], u16::from(client)));
        queues.push(Some(peer.ip()), peer, content)
    }

    fn next(queues: &mut Queues) -> Option<u16> {
        queues.serve(|(peer, content)| (Duration::from_millis(content[0].into()), peer.port()))
    }

    #[test]
    fn clients_get_the_same_time_whatever_their_queries_cost() {
        let mut queues = Queues::default();
        (0..100).for_each(|_| assert!(push(&mut queues, 2, &[1])));
        push(&mut queues, 1, &[10]);
        let mut costly = 0;
        for _ in 0..55 {
            if next(&mut queues) == Some(1) {
                costly += 1;
                push(&mut queues, 1, &[10]);
            }
        }
        assert_eq!(costly, 5);
    }

    #[test]
    fn a_client_without_room_leaves_some_and_nothing_stays() {
        let (mut queues, content) = (Queues::default(), [1; 4096 - OVERHEAD]);
        let mut fill = |client| (0..2000).filter(|_| push(&mut queues, client, &content)).count();
        assert_eq!([fill(1), fill(2), fill(3)], [512, 256, 128]);
        assert_eq!(std::iter::from_fn(|| next(&mut queues)).count(), 512 + 256 + 128);
        assert_eq!((queues.bytes, queues.queues.len(), queues.turns.len()), (0, 0, 0));
    }
}
