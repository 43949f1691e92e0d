//! Seeded random numbers.

/// The generator SplitMix64. Recorded fixtures depend on its sequence, which no update of a library may change.
#[derive(Debug, Clone)]
pub struct Random(u64);

impl Random {
    /// A generator for a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// A generator for a seed and a name.
    #[must_use]
    pub fn named(seed: u64, name: &str) -> Self {
        // FNV-1a.
        let hash = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        Self(seed ^ name.bytes().fold(0xcbf2_9ce4_8422_2325, hash))
    }

    /// The next 64 bits.
    pub fn number(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// A number below `bound`, of any integer type; 0 if `bound` is 0.
    ///
    /// # Panics
    /// When `bound` is negative.
    pub fn below<N: TryInto<u64> + TryFrom<u64>>(&mut self, bound: N) -> N {
        let number = bound.try_into().ok().and_then(|bound| N::try_from(self.number() % bound.max(1)).ok());
        number.unwrap_or_else(|| panic!("the bound is negative"))
    }

    /// True with this probability.
    pub fn percent(&mut self, percent: u64) -> bool {
        self.below(100_u64) < percent
    }

    /// True in one of `cases` calls, on average.
    pub fn one_in(&mut self, cases: u64) -> bool {
        self.below(cases) == 0
    }

    /// A random element; `None` if there are none.
    pub fn choose<'a, T>(&mut self, of: &'a [T]) -> Option<&'a T> {
        of.get(self.below(of.len()))
    }

    /// A copy of a random element.
    ///
    /// # Panics
    /// When there are none.
    pub fn pick<T: Clone>(&mut self, of: &[T]) -> T {
        of[self.below(of.len())].clone()
    }

    /// `count` random elements in random order.
    pub fn sample<T>(&mut self, mut from: Vec<T>, count: usize) -> Vec<T> {
        (0..count.min(from.len())).map(|_| from.swap_remove(self.below(from.len()))).collect()
    }

    /// `count` random bytes.
    pub fn bytes(&mut self, count: usize) -> Vec<u8> {
        (0..count).map(|_| self.number() as u8).collect()
    }
}

/// A function that returns random numbers below its argument.
pub fn random_numbers(seed: u64) -> impl FnMut(u32) -> u32 {
    let mut random = Random::new(seed);
    move |limit| random.below(limit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_is_that_of_splitmix64() {
        let mut random = Random::new(0);
        assert_eq!([random.number(), random.number()], [0xe220_a839_7b1d_cdaf, 0x6e78_9e6a_a1b9_65f4]);
    }

    #[test]
    fn all_numbers_below_a_bound_occur_and_no_others() {
        let mut random = Random::new(1);
        let seen: std::collections::BTreeSet<u8> = (0..200).map(|_| random.below(5)).collect();
        assert_eq!(Vec::from_iter(seen), [0, 1, 2, 3, 4]);
        assert_eq!((random.below(0), random.choose::<u8>(&[])), (0, None));
    }
}
