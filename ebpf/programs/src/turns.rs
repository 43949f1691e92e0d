//! Counts the turns of connections in `TURNS`: of those that a pod has opened, and of those to it that the agent does not decode.

use aya_ebpf::bindings::{BPF_F_NO_PREALLOC, BPF_NOEXIST};
use aya_ebpf::macros::map;
use aya_ebpf::maps::HashMap;
use aya_ebpf::programs::SkBuffContext;
use skep_abi::Addr;
use skep_abi::followed::Followed;
use skep_abi::stream::tcp_state;
use skep_abi::turn::{Outcome, TurnKey, TurnSums, bucket};

use crate::count::add;
use crate::tcp_packet::Packet;

/// Sums by pod and peer. The observed pods can fill it; further ones are summed in [`OTHERS`].
#[map]
static TURNS: HashMap<TurnKey, TurnSums> = HashMap::with_max_entries(1, BPF_F_NO_PREALLOC);

/// The key for turns whose own one does not fit into the map; the agent inserts it.
static OTHERS: TurnKey =
    TurnKey { pod: Addr { words: [0; 4] }, peer: Addr { words: [0; 4] }, port: 0, is_client: 0 };
/// A new value, which is too large for the stack.
static NEW: TurnSums = TurnSums::ZERO;

/// Follows a packet, and counts the turns that it ends.
#[inline(always)]
pub(crate) fn follow(ctx: &SkBuffContext, packet: &Packet, state: &mut Followed) {
    let is_server = packet.is_sent() == (state.is_client == 0);
    if packet.head.length != 0 {
        follow_payload(packet, state, is_server);
    }
    if packet.end != 0 || packet.is_sent() && !is_server && is_closed(ctx) {
        follow_end(packet, state, is_server);
    }
}

/// Whether the program has closed the socket. Its FIN is never sent if the peer does not acknowledge the bytes before it.
#[inline(always)]
fn is_closed(ctx: &SkBuffContext) -> bool {
    // SAFETY: the context and its socket are valid for the program's run.
    unsafe {
        let socket = (&raw const (*ctx.skb.skb).__bindgen_anon_2.sk).read_volatile();
        !socket.is_null() && (&raw const (*socket).state).read_volatile() == tcp_state::FIN_WAIT1
    }
}

#[inline(never)]
fn follow_payload(packet: &Packet, state: &mut Followed, is_server: bool) {
    if let Some(outcome) = state.turn.follow(&packet.head, packet.start, is_server) {
        count(packet, state, outcome);
    }
}

#[inline(never)]
fn follow_end(packet: &Packet, state: &mut Followed, is_server: bool) {
    if let Some(outcome) = state.turn.end(packet.head.at, is_server) {
        count(packet, state, outcome);
    }
}

#[inline(always)]
fn count(packet: &Packet, state: &Followed, outcome: Outcome) {
    let Some(key) = state.turn_key(&packet.head.ends) else { return };
    let Some(sums) = TURNS.get_ptr_mut(&key).or_else(|| {
        // Another CPU may insert it first.
        let _ = TURNS.insert(&key, &NEW, u64::from(BPF_NOEXIST));
        TURNS.get_ptr_mut(&key).or_else(|| TURNS.get_ptr_mut(&OTHERS))
    }) else {
        return;
    };
    // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period.
    unsafe {
        match outcome {
            Outcome::Unanswered => add(&raw mut (*sums).unanswered, 1),
            Outcome::Irregular => add(&raw mut (*sums).irregular, 1),
            Outcome::Timed(micros) => {
                // Read again, so that the compiler keeps the check that the verifier needs.
                let index = bucket(micros);
                if let Some(count) = (*sums).buckets.get_mut((&raw const index).read_volatile()) {
                    add(count, 1);
                }
                add(&raw mut (*sums).micros, micros);
            }
        }
    }
}
