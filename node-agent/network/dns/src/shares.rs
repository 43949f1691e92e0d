//! A limited resource, such as connections, of which no client gets all.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

/// For how many clients a reserve of the same size again lasts, when others have taken the rest: more than a node usually has pods.
const CLIENTS: usize = 128;

#[derive(Default)]
struct Holder {
    held: usize,
    turn: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Default)]
struct State {
    used: usize,
    holders: HashMap<IpAddr, Holder>,
}

/// The resource.
pub(crate) struct Shares {
    limit: usize,
    state: Arc<Mutex<State>>,
}

/// A unit of it, which is returned when this is dropped.
pub(crate) struct Share {
    client: IpAddr,
    state: Arc<Mutex<State>>,
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl Shares {
    /// A resource with `limit` units, and as many in reserve.
    pub(crate) fn new(limit: usize) -> Self {
        Shares { limit, state: Arc::default() }
    }

    /// A unit, if the client has fewer than are free, or less than its part of the reserve.
    pub(crate) fn take(&self, client: IpAddr) -> Option<Share> {
        let state = &mut *self.state.lock();
        let held = state.holders.get(&client).map_or(0, |holder| holder.held);
        let has_reserve = held < self.limit / CLIENTS && state.used < 2 * self.limit;
        if state.used + held >= self.limit && !has_reserve {
            return None;
        }
        state.used += 1;
        let holder = state.holders.entry(client).or_default();
        holder.held += 1;
        Some(Share { client, state: self.state.clone(), turn: holder.turn.clone() })
    }
}

impl Share {
    /// Does work for the client, after other tasks have had their turn. Of all its tasks, only one is ready to run at a time.
    pub(crate) async fn in_turn<T>(&self, work: impl FnOnce() -> T) -> T {
        let _turn = self.turn.lock().await;
        tokio::task::yield_now().await;
        work()
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let state = &mut *self.state.lock();
        state.used -= 1;
        if let Some(holder) = state.holders.get_mut(&self.client) {
            holder.held -= 1;
            if holder.held == 0 {
                state.holders.remove(&self.client);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_pod_of_a_full_node_gets_some_although_all_take_what_they_can() {
        let shares = Shares::new(512);
        let take_all = |pod: u8| {
            std::iter::from_fn(|| shares.take(IpAddr::from([10, 244, 0, pod]))).take(2000).collect::<Vec<_>>()
        };
        let held: Vec<Vec<Share>> = (0..=255).map(take_all).collect();
        assert_eq!(held[0].len(), 256);
        assert!(held[..CLIENTS].iter().all(|shares| shares.len() >= 4));
        assert_eq!(held.iter().map(Vec::len).sum::<usize>(), 1024);
        drop(held);
        assert!(shares.state.lock().holders.is_empty());
        assert_eq!(take_all(7).len(), 256);
    }
}
