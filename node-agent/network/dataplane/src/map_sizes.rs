//! Sizes of LRU maps, which depend on the number of CPUs. Does no I/O. Pure: no clock or I/O.

use skep_abi::limits;

/// The maps from which the kernel evicts entries, with their sizes on small machines.
const LRU_MAPS: [(&str, u32); 2] = [("FRAGMENTS", limits::FRAGMENTS), ("POLICY_FLOWS", limits::POLICY_FLOWS)];

/// Number of free entries that the kernel keeps for each CPU. The kernel evicts used entries to keep them free.
const FREE: u32 = 128;

/// The LRU maps with their sizes for this number of CPUs: at most a quarter of a map is kept free. On small
/// machines these are the sizes in [`limits`]. Programs and agents work with any size, so it does not belong to the
/// layout: maps that are pinned already stay as they are.
pub(crate) fn lru_maps(processors: usize) -> [(&'static str, u32); 2] {
    let free = u32::try_from(processors).unwrap_or(u32::MAX).saturating_mul(FREE);
    LRU_MAPS.map(|(name, size)| (name, size.max(free.saturating_mul(4))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_in_use_are_not_evicted_on_machines_with_many_processors() {
        assert_eq!(lru_maps(8), LRU_MAPS, "small machines have the usual sizes");
        for processors in [16, 79, 256] {
            for (name, size) in lru_maps(processors) {
                assert!(processors as u32 * FREE <= size / 4, "{name}: {size} for {processors} processors");
            }
        }
        assert_eq!(lru_maps(usize::MAX)[0].1, u32::MAX);
    }
}
