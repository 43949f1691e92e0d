//! Random numbers for weights and shares; not for secrets.

use std::cell::Cell;

/// SplitMix64.
pub(crate) struct Random(Cell<u64>);

impl Random {
    pub(crate) fn seeded(seed: u64) -> Self {
        Random(Cell::new(seed))
    }

    /// A number below `end`; 0 if that is 0.
    pub(crate) fn below(&self, end: u64) -> u64 {
        self.0.set(self.0.get().wrapping_add(0x9e37_79b9_7f4a_7c15));
        let mix = |bits: u64, shift: u32| bits ^ (bits >> shift);
        let bits = mix(self.0.get(), 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let bits = mix(mix(bits, 27).wrapping_mul(0x94d0_49bb_1331_11eb), 31);
        ((u128::from(bits) * u128::from(end)) >> 64) as u64
    }
}
