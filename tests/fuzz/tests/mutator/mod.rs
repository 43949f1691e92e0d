//! Deterministic mutations of inputs.

use skep_testing::Random;

/// Generates inputs from seeds.
pub(crate) struct Mutator(pub(crate) Random);

/// Maximum size of an input.
const MAX_SIZE: usize = 4096;

impl Mutator {
    /// One of the seeds with a few changes.
    pub(crate) fn input(&mut self, seeds: &[&[u8]]) -> Vec<u8> {
        let mut bytes = self.0.choose(seeds).map(|seed| seed.to_vec()).unwrap_or_default();
        for _ in 0..=self.0.below(6) {
            self.change(&mut bytes, seeds);
        }
        bytes.truncate(MAX_SIZE);
        bytes
    }

    fn change(&mut self, bytes: &mut Vec<u8>, seeds: &[&[u8]]) {
        let at = self.0.below(bytes.len() + 1);
        let end = (at + self.0.below(16_usize)).min(bytes.len());
        match self.0.below(7) {
            0 => bytes.insert(at, self.0.number() as u8),
            1 => drop(bytes.drain(at..end)),
            2 => {
                let part = bytes.get(at..end).unwrap_or_default().to_vec();
                let part = part.repeat(1 + self.0.below(40_usize));
                bytes.splice(at..at, part);
            }
            3 => {
                // A part of another seed.
                let other = self.0.choose(seeds).copied().unwrap_or_default();
                let from = self.0.below(other.len() + 1);
                let to = (from + self.0.below(24_usize)).min(other.len());
                bytes.splice(at..at, other.get(from..to).unwrap_or_default().iter().copied());
            }
            4 => {
                let digits =
                    ["0", "-1", "9223372036854775808", "1e999", "\"", "\\", "{", "[", "\n", "\u{feff}", "é"];
                let word = self.0.pick(&digits);
                bytes.splice(at..at, word.bytes());
            }
            5 => {
                if let Some(byte) = bytes.get_mut(at) {
                    *byte ^= 1 << self.0.below(8);
                }
            }
            _ => {
                if let Some(byte) = bytes.get_mut(at) {
                    *byte = self.0.number() as u8;
                }
            }
        }
    }
}
