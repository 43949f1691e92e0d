//! Numbers that depend on contents only, so that every process computes the same.

use std::collections::HashMap;

use ring::digest::{Context, SHA256};
use skep_abi::policy::rule_set;

/// Identifies contents: the first half of their SHA-256.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Id(u128);

impl Id {
    /// Identifies the union of contents, which are sorted and distinct. That of one is the contents themselves.
    pub(crate) fn of_union(ids: &[Self]) -> Self {
        if let [single] = ids {
            return *single;
        }
        let mut digest = Digest::new("union");
        digest.ids(ids);
        digest.finish()
    }
}

/// Computes an [`Id`]. Texts and lists are preceded by their length, so different contents are different bytes. The bytes must not
/// change: agents would number everything anew after an upgrade.
pub(crate) struct Digest(Context);

impl Digest {
    /// Begins with a word that distinguishes kinds of contents.
    pub(crate) fn new(kind: &str) -> Self {
        let mut digest = Self(Context::new(&SHA256));
        digest.text(kind);
        digest
    }

    /// Adds a number.
    pub(crate) fn number(&mut self, number: impl Into<u128>) {
        self.0.update(&number.into().to_be_bytes());
    }

    /// Adds the length of a list, before its entries.
    pub(crate) fn length(&mut self, length: usize) {
        self.number(length as u64);
    }

    /// Adds a text.
    pub(crate) fn text(&mut self, text: &str) {
        self.length(text.len());
        self.0.update(text.as_bytes());
    }

    /// Adds a list of other contents.
    pub(crate) fn ids(&mut self, ids: &[Id]) {
        self.length(ids.len());
        ids.iter().for_each(|id| self.number(id.0));
    }

    /// The result.
    pub(crate) fn finish(self) -> Id {
        let sum = self.0.finish();
        Id(sum.as_ref().iter().take(size_of::<u128>()).fold(0, |id, byte| id << 8 | u128::from(*byte)))
    }
}

/// The numbers of contents in the eBPF maps, which have room for 64 bits.
#[derive(Debug, Default)]
pub(crate) struct Numbers(HashMap<u64, Id>);

impl Numbers {
    /// The number of these contents. In 64 bits, somebody can construct two policies that agree; the second then gets the next number,
    /// so that neither is treated as the other.
    pub(crate) fn of(&mut self, id: Id) -> u64 {
        let mut number = (id.0 as u64).max(rule_set::FIRST);
        while *self.0.entry(number).or_insert(id) != id {
            number = number.wrapping_add(1).max(rule_set::FIRST);
        }
        number
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_the_same_in_all_processes_and_versions() {
        let mut digest = Digest::new("test");
        digest.text("ab");
        digest.number(7_u8);
        assert_eq!(digest.finish(), Id(0xd2c2_f388_e1a7_2465_cb49_5a74_fddb_1612));
    }

    #[test]
    fn boundaries_between_texts_matter() {
        let id = |texts: [&str; 2]| {
            let mut digest = Digest::new("test");
            texts.iter().for_each(|text| digest.text(text));
            digest.finish()
        };
        assert_ne!(id(["ab", "c"]), id(["a", "bc"]));
    }

    #[test]
    fn contents_that_agree_in_64_bits_get_different_numbers() {
        let mut numbers = Numbers::default();
        let (one, other) = (Id(1 << 64 | 5), Id(2 << 64 | 5));
        assert_eq!([numbers.of(one), numbers.of(other), numbers.of(one), numbers.of(other)], [5, 6, 5, 6]);
        assert_eq!(numbers.of(Id(0)), rule_set::FIRST, "lower numbers have a fixed meaning");
    }
}
