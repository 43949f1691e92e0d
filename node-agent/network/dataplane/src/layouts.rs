//! How the maps changed from layout to layout, and how to convert their entries. Pure: a table with a row for each
//! changed map, and the plan that follows from it.
//!
//! An unchanged map without a row is not copied but shared: the newer layout pins the same map, so old and new programs
//! see one another's entries. So a new layout should change as few maps as possible.

use crate::sys::MapDef;

/// The oldest layout that can be taken over.
pub(crate) const OLDEST: u32 = 3;

/// Converts an entry to the next layout; `None` drops it.
pub(crate) type Convert = fn(&[u8], &[u8]) -> Option<(Vec<u8>, Vec<u8>)>;

/// How a map changed from one layout to the next.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(not(test), expect(dead_code, reason = "all releases have the same layout"))]
pub(crate) enum Change {
    /// The map starts empty, and the agent fills it.
    Empty,
    /// The entries are converted one by one. For a per-CPU map, each CPU's value is converted separately.
    Convert(Convert),
}

/// The changes from layout `OLDEST + index` to the next one.
const STEPS: &[&[(&str, Change)]] = &[
    // 3 to 4: no release has layout 3. The tests take over from it.
    &[],
];

const _: () = assert!(STEPS.len() as u32 == skep_abi::LAYOUT - OLDEST, "each layout needs a row");

/// Maps whose contents belong to one layout only.
const PER_LAYOUT: &[&str] = &["META"];

/// How a map of this layout gets its entries.
#[derive(Clone, Debug)]
pub(crate) enum Origin {
    /// The map of the older layout is reused.
    Shared,
    /// They are copied from the older layout, converted by each of these in order.
    Copied(Vec<Convert>),
    /// The map starts empty.
    Empty,
}

/// How this map, defined as `new`, gets its entries from layout `layout`, where it is defined as `old`, if it exists.
pub(crate) fn origin(name: &str, layout: u32, old: Option<MapDef>, new: MapDef) -> Origin {
    follow(STEPS.get((layout - OLDEST) as usize..).unwrap_or_default(), name, old, new)
}

fn follow(steps: &[&[(&str, Change)]], name: &str, old: Option<MapDef>, new: MapDef) -> Origin {
    let Some(old) = old.filter(|_| !PER_LAYOUT.contains(&name)) else { return Origin::Empty };
    let mut converts = Vec::new();
    for (_, change) in steps.iter().copied().flatten().filter(|(changed, _)| *changed == name) {
        match change {
            Change::Empty => return Origin::Empty,
            Change::Convert(step) => converts.push(*step),
        }
    }
    if !converts.is_empty() {
        Origin::Copied(converts)
    } else if old == new {
        Origin::Shared
    } else if new.key_size != 0 && (old.key_size, old.value_size) == (new.key_size, new.value_size) {
        Origin::Copied(Vec::new())
    } else {
        // A ring buffer has no entries, or the table lacks a row, and entries of another size cannot be used.
        Origin::Empty
    }
}

/// Converts an entry by all steps in order.
pub(crate) fn convert(steps: &[Convert], key: &[u8], value: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    steps.iter().try_fold((key.to_vec(), value.to_vec()), |(key, value), step| step(&key, &value))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn def(kind: u32, key_size: u32, value_size: u32, max_entries: u32) -> MapDef {
        MapDef { kind, key_size, value_size, max_entries, flags: 0 }
    }

    #[test]
    fn unchanged_maps_are_shared_and_larger_ones_copied() {
        let same = def(1, 4, 8, 10);
        let of = |name, found, desired| origin(name, OLDEST, found, desired);
        assert!(matches!(of("PODS", Some(same), same), Origin::Shared));
        assert!(matches!(of("PODS", Some(same), def(1, 4, 8, 20)), Origin::Copied(by) if by.is_empty()));
        assert!(matches!(of("PODS", Some(same), def(1, 4, 9, 10)), Origin::Empty), "there is no conversion");
        assert!(matches!(of("PODS", None, same), Origin::Empty));
        assert!(matches!(of("META", Some(same), same), Origin::Empty));
        let ring = |bytes| def(27, 0, 0, bytes);
        assert!(matches!(of("EVENTS", Some(ring(4096)), ring(4096)), Origin::Shared));
        assert!(matches!(of("EVENTS", Some(ring(4096)), ring(8192)), Origin::Empty));
    }

    #[test]
    fn conversions_are_applied_in_order() {
        fn longer(key: &[u8], value: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
            Some(([key, &[1]].concat(), value.to_vec()))
        }
        fn doubled(key: &[u8], value: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
            Some((key.repeat(2), [value, &[9]].concat()))
        }
        let steps: [&[(&str, Change)]; 3] = [
            &[("A", Change::Convert(longer)), ("B", Change::Empty)],
            &[("B", Change::Convert(longer))],
            &[("A", Change::Convert(doubled))],
        ];
        let (old, new) = (def(1, 1, 1, 10), def(1, 4, 2, 10));
        let Origin::Copied(by) = follow(&steps, "A", Some(old), new) else { panic!("it is copied") };
        assert_eq!(convert(&by, &[5], &[6]), Some((vec![5, 1, 5, 1], vec![6, 9])));
        assert!(matches!(follow(&steps, "B", Some(old), new), Origin::Empty));
        assert!(matches!(follow(&steps[1..], "B", Some(old), old), Origin::Copied(by) if by.len() == 1));
        assert!(matches!(follow(&steps[2..], "B", Some(old), old), Origin::Shared), "it changed earlier");
    }
}
