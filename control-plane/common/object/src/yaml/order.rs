//! The order of keys: numbers within names are compared as numbers, and letters come last.

use serde_json::{Map, Value};
use std::cmp::Ordering;

/// The keys in output order. The order is not total (`a12` < `a1b` < `a2` < `a12`), so the standard library's sorts may panic: this
/// is an insertion sort.
pub(super) fn sorted(map: &Map<String, Value>) -> Vec<(&str, &Value)> {
    let mut sorted: Vec<(&str, &Value)> = Vec::with_capacity(map.len());
    for (key, value) in map {
        let at = sorted.partition_point(|(before, _)| compare(before, key).is_lt());
        sorted.insert(at, (key, value));
    }
    sorted
}

/// The number of leading digits, and their value appended to `first`; wraps around beyond 63 bits, as in Go.
fn digits(text: &str, first: i64) -> (usize, i64) {
    let digits = text.bytes().take_while(u8::is_ascii_digit);
    digits.fold((0, first), |(count, number), digit| {
        (count + 1, number.wrapping_mul(10).wrapping_add(i64::from(digit - b'0')))
    })
}

fn compare(left: &str, right: &str) -> Ordering {
    let mut number = false;
    for ((at, l), r) in left.char_indices().zip(right.chars()) {
        if l == r {
            // Within a number that is not zero so far, a zero counts like any digit.
            number = l.is_ascii_digit() && (number || l != '0');
            continue;
        }
        if l.is_alphabetic() && r.is_alphabetic() {
            return l.cmp(&r);
        }
        if l.is_alphabetic() || r.is_alphabetic() {
            return l.is_alphabetic().cmp(&r.is_alphabetic());
        }
        // If one of the digits is 0, a leading 1 stands for the common digits before it, so that the 0 counts.
        let first = i64::from(number && (l == '0' || r == '0'));
        let ((long_l, number_l), (long_r, number_r)) =
            (digits(&left[at..], first), digits(&right[at..], first));
        return number_l.cmp(&number_r).then(long_l.cmp(&long_r)).then(l.cmp(&r));
    }
    left.len().cmp(&right.len())
}
