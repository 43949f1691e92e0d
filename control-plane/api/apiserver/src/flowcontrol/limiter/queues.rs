//! The seats and the queues of a priority level: fair queuing by virtual time.
//!
//! Virtual time is the work that each active queue could have done so far, had they shared the seats equally. The next seats go to
//! the queue whose oldest request would end first in virtual time. A queue without requests has no state, so that memory depends
//! on the number of requests, not of configured queues.

use super::config::{LimitResponse, Queuing};
use super::hand::{MAX_HAND, deal};
use super::width::{SERVICE, Width, seat_time};
use std::collections::VecDeque;
use std::time::Duration;

/// What happened to a new request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Arrival {
    /// It has these seats, and this queue if the level has queues.
    Started(Option<u32>, Width),
    /// It waits in this queue, which now has this length.
    Queued(u32, usize),
    /// It was rejected for this reason.
    Rejected(&'static str),
}

/// A request in a queue.
#[derive(Debug)]
struct Waiting {
    id: u64,
    width: Width,
    /// Virtual time of its arrival.
    arrived: i128,
}

/// A queue with at least one request, or with seats that are kept after one.
#[derive(Debug)]
pub(super) struct Queue {
    pub(super) index: u32,
    waiting: VecDeque<Waiting>,
    /// Expected work of the waiting requests.
    pub(super) waiting_work: i128,
    pub(super) executing: u32,
    /// Occupied seats.
    pub(super) seats: u32,
    /// Virtual time at which its next request starts.
    pub(super) next: i128,
}

impl Queue {
    fn is_active(&self) -> bool {
        self.executing > 0 || !self.waiting.is_empty()
    }

    /// A queue that used less than its part must not save that up: no request starts before it arrived.
    fn forfeit_unused(&mut self) {
        if let Some(oldest) = self.waiting.front() {
            self.next = self.next.max(oldest.arrived);
        }
    }

    /// Number of waiting requests.
    pub(super) fn length(&self) -> usize {
        self.waiting.len()
    }

    /// The widths of the waiting requests.
    pub(super) fn widths(&self) -> impl Iterator<Item = Width> {
        self.waiting.iter().map(|waiting| waiting.width)
    }

    /// The position of a waiting request.
    pub(super) fn position(&self, id: u64) -> Option<usize> {
        self.waiting.iter().position(|waiting| waiting.id == id)
    }
}

/// The seats and queues of a priority level.
#[derive(Debug)]
pub(super) struct Queues {
    response: LimitResponse,
    limit: u32,
    /// Sorted by index.
    queues: Vec<Queue>,
    virtual_time: i128,
    /// When virtual time was last advanced.
    advanced: Duration,
    /// The queue that got the last seats.
    last: u32,
    /// Number of dealt hands.
    hands: usize,
    pub(super) waiting: u32,
    waiting_seats: u32,
    pub(super) executing: u32,
    /// Occupied seats.
    pub(super) seats: u32,
}

impl Queues {
    /// A level without requests.
    pub(super) fn new(response: LimitResponse, now: Duration) -> Self {
        Queues {
            response,
            limit: 0,
            queues: Vec::new(),
            virtual_time: 0,
            advanced: now,
            last: u32::MAX,
            hands: 0,
            waiting: 0,
            waiting_seats: 0,
            executing: 0,
            seats: 0,
        }
    }

    /// Changes the configuration. Requests stay in the queues that they have.
    pub(super) fn configure(&mut self, response: LimitResponse) {
        self.response = response;
    }

    /// Changes the number of seats.
    pub(super) fn set_limit(&mut self, limit: u32, now: Duration) {
        self.advance(now);
        self.limit = limit;
    }

    /// The queues in use.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Queue> {
        self.queues.iter()
    }

    /// A queue in use.
    pub(super) fn get(&self, index: u32) -> Option<&Queue> {
        self.find(index).map(|at| &self.queues[at])
    }

    /// Whether no request waits or is handled.
    pub(super) fn is_idle(&self) -> bool {
        self.waiting == 0 && self.executing == 0
    }

    /// The number of seats that the level could use.
    pub(super) fn demand(&self) -> u32 {
        self.seats + self.waiting_seats
    }

    fn find(&self, index: u32) -> Option<usize> {
        self.queues.binary_search_by_key(&index, |queue| queue.index).ok()
    }

    /// Advances virtual time; must be called before every change of seats and queues.
    fn advance(&mut self, now: Duration) {
        let elapsed = now.saturating_sub(self.advanced);
        self.advanced += elapsed;
        let active = self.queues.iter().filter(|queue| queue.is_active()).count();
        if active > 0 {
            self.virtual_time += seat_time(self.demand().min(self.limit), elapsed) / active as i128;
        }
    }

    fn has_room(&self, seats: u32) -> bool {
        match self.response {
            LimitResponse::Exempt => true,
            // A request that needs more seats than there are is handled alone.
            _ if seats > self.limit => self.executing == 0,
            _ => self.seats + seats <= self.limit,
        }
    }

    /// Takes a new request. If it is queued, [`Queues::dispatch`] must follow.
    pub(super) fn arrive(&mut self, id: u64, width: Width, hash: u64, now: Duration) -> Arrival {
        self.advance(now);
        let LimitResponse::Queue(queuing) = self.response else {
            if !self.has_room(width.seats()) {
                return Arrival::Rejected("concurrency-limit");
            }
            self.executing += 1;
            self.seats += width.seats();
            return Arrival::Started(None, width);
        };
        let index = self.choose(&queuing, hash);
        let length = self.get(index).map_or(0, Queue::length);
        // Seats may be free, if the next request needs more of them.
        if length >= queuing.queue_length_limit as usize {
            return Arrival::Rejected("queue-full");
        }
        let at = self.open(index);
        if self.waiting == 0 && self.seats < self.limit && self.has_room(width.seats()) {
            let width = width.within(self.limit);
            let queue = &mut self.queues[at];
            queue.next = queue.next.max(self.virtual_time);
            self.occupy(at, width);
            return Arrival::Started(Some(index), width);
        }
        let queue = &mut self.queues[at];
        queue.waiting.push_back(Waiting { id, width, arrived: self.virtual_time });
        queue.waiting_work += width.work();
        queue.forfeit_unused();
        self.waiting += 1;
        self.waiting_seats += width.seats();
        Arrival::Queued(index, length + 1)
    }

    /// The queue of a flow's hand with the least waiting work.
    fn choose(&mut self, queuing: &Queuing, hash: u64) -> u32 {
        let mut cards = [0; MAX_HAND];
        let hand = &mut cards[..queuing.hand_size as usize];
        deal(hash, queuing.queues, hand);
        // Flows with common queues begin at different ones.
        let first = self.hands % hand.len();
        self.hands = self.hands.wrapping_add(1);
        hand.rotate_left(first);
        let work = |index: &u32| self.get(*index).map_or(0, |queue| queue.waiting_work);
        hand.iter().copied().min_by_key(work).unwrap_or(0)
    }

    /// The position of a queue that gets a request.
    fn open(&mut self, index: u32) -> usize {
        let at = self.queues.binary_search_by_key(&index, |queue| queue.index).unwrap_or_else(|at| {
            let (waiting, next) = (VecDeque::new(), self.virtual_time);
            let queue = Queue { index, waiting, waiting_work: 0, executing: 0, seats: 0, next };
            self.queues.insert(at, queue);
            at
        });
        let queue = &mut self.queues[at];
        if !queue.is_active() {
            queue.next = self.virtual_time;
        }
        at
    }

    /// Gives a request of a queue its seats.
    fn occupy(&mut self, at: usize, width: Width) {
        let queue = &mut self.queues[at];
        queue.executing += 1;
        queue.seats += width.seats();
        queue.next += width.work();
        self.last = queue.index;
        self.executing += 1;
        self.seats += width.seats();
    }

    /// Starts the waiting requests for which there are seats; adds their numbers and widths to `started`.
    pub(super) fn dispatch(&mut self, started: &mut Vec<(u64, Width)>) {
        while self.waiting > 0 && self.seats < self.limit {
            let Some(at) = self.next_queue() else { return };
            let Some(oldest) = self.queues[at].waiting.front() else { return };
            // Narrower requests of other queues wait as well; otherwise wide ones would never get their seats.
            if !self.has_room(oldest.width.seats()) {
                return;
            }
            let Some(oldest) = self.take(at, 0) else { return };
            let width = oldest.width.within(self.limit);
            self.occupy(at, width);
            self.queues[at].forfeit_unused();
            started.push((oldest.id, width));
        }
    }

    /// The queue whose oldest request would end first; if there are several, the next one in turn.
    fn next_queue(&self) -> Option<usize> {
        let first = self.queues.partition_point(|queue| queue.index <= self.last);
        let end = |at: usize| {
            let queue = &self.queues[at];
            queue.waiting.front().map(|oldest| (queue.next + oldest.width.work(), at))
        };
        let in_turn = (first..self.queues.len()).chain(0..first);
        in_turn.filter_map(end).min_by_key(|(end, _)| *end).map(|(_, at)| at)
    }

    /// Takes a request out of its queue.
    fn take(&mut self, at: usize, position: usize) -> Option<Waiting> {
        let taken = self.queues[at].waiting.remove(position)?;
        self.queues[at].waiting_work -= taken.width.work();
        self.waiting -= 1;
        self.waiting_seats -= taken.width.seats();
        Some(taken)
    }

    /// Removes a waiting request that will not be handled.
    pub(super) fn withdraw(&mut self, index: u32, id: u64, now: Duration) {
        self.advance(now);
        let Some(at) = self.find(index) else { return };
        if let Some(position) = self.queues[at].position(id) {
            self.take(at, position);
            self.queues[at].forfeit_unused();
        }
        self.close_if_unused(at);
    }

    /// A request has been handled within `took`. It keeps its seats until [`Queues::release`].
    pub(super) fn finish(&mut self, index: Option<u32>, width: Width, took: Duration, now: Duration) {
        self.advance(now);
        self.executing -= 1;
        if let Some(at) = index.and_then(|index| self.find(index)) {
            let queue = &mut self.queues[at];
            queue.executing -= 1;
            // So far, the queue was charged for the expected duration.
            queue.next += seat_time(width.initial, took) - seat_time(width.initial, SERVICE);
            queue.forfeit_unused();
        }
    }

    /// Frees the seats of a request.
    pub(super) fn release(&mut self, index: Option<u32>, width: Width, now: Duration) {
        self.advance(now);
        self.seats -= width.seats();
        if let Some(at) = index.and_then(|index| self.find(index)) {
            self.queues[at].seats -= width.seats();
            self.close_if_unused(at);
        }
    }

    fn close_if_unused(&mut self, at: usize) {
        if !self.queues[at].is_active() && self.queues[at].seats == 0 {
            self.queues.remove(at);
        }
    }
}
