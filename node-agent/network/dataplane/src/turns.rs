//! Turns of the connections of single pods, as the programs of `segments` count them.

use std::time::Duration;

use aya::maps::{HashMap, Map, MapData};
use skep_abi::Addr;
use skep_abi::followed::Followed;
use skep_abi::segment::Ends;
use skep_abi::turn::{TurnKey, TurnSums};

use crate::batch;
use crate::error::Result;
use crate::maps::{Raw, map_error, open, removed};
use crate::pins::Pins;

/// What the programs know of turns.
#[derive(Clone, Debug, Default)]
pub struct Turns {
    /// Those that have ended. The all-zero key has those that did not fit into the map.
    pub ended: Vec<(TurnKey, TurnSums)>,
    /// Those that wait, each with the time of `CLOCK_MONOTONIC` since which it does. A socket that the kernel has given up leaves its
    /// turn here.
    pub waiting: Vec<(TurnKey, Duration)>,
}

fn open_sums(pins: &Pins) -> Result<HashMap<MapData, Raw<TurnKey>, Raw<TurnSums>>> {
    Ok(open!(pins, "TURNS", HashMap))
}

/// Inserts the all-zero key into the new map.
pub(crate) fn prepare(pins: &Pins) -> Result<()> {
    open_sums(pins)?.insert(Raw(TurnKey::default()), Raw(TurnSums::ZERO), 0).map_err(map_error("TURNS"))
}

/// See [`crate::Dataplane::turns`].
pub(crate) fn read(pins: &Pins) -> Result<Turns> {
    let mut turns = Turns::default();
    batch::for_each::<TurnKey, TurnSums>(pins, "TURNS", |key, sums| {
        if *sums != TurnSums::ZERO {
            turns.ended.push((*key, *sums));
        }
    })?;
    batch::for_each::<Ends, Followed>(pins, "FOLLOWED", |ends, known| {
        turns.waiting.extend(known.turn_key(ends).zip(known.turn.waits_since().map(Duration::from_nanos)));
    })?;
    Ok(turns)
}

/// See [`crate::Dataplane::forget_turns`].
pub(crate) fn forget(pins: &Pins, keys: &[TurnKey]) -> Result<()> {
    let mut sums = open_sums(pins)?;
    let mut keys = keys.iter().filter(|key| **key != TurnKey::default());
    keys.try_for_each(|key| removed("TURNS", sums.remove(&Raw(*key))).map(drop))
}

/// See [`crate::Dataplane::forget_waiting`].
pub(crate) fn forget_waiting(pins: &Pins, is_observed: impl Fn(Addr) -> bool) -> Result<()> {
    let mut stale = Vec::new();
    batch::for_each::<Ends, Followed>(pins, "FOLLOWED", |ends, known| {
        if known.turn.waits_since().is_some() && !is_observed(ends.pod) {
            stale.push(*ends);
        }
    })?;
    if stale.is_empty() {
        return Ok(());
    }
    let mut followed: HashMap<MapData, Raw<Ends>, Raw<Followed>> = open!(pins, "FOLLOWED", LruHashMap);
    stale.into_iter().try_for_each(|ends| removed("FOLLOWED", followed.remove(&Raw(ends))).map(drop))
}
