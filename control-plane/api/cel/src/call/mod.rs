//! Implementations of functions.

pub(crate) mod arith;
mod authz;
pub(crate) mod convert;
mod format;
mod kube;
mod lists;
mod strings;
mod times;

use crate::value::{Failure, Meter, Outcome, Value};

/// A function on evaluated arguments, the receiver first.
pub(crate) type Native = for<'v> fn(&Meter, &[Value<'v>]) -> Outcome<Value<'v>>;

/// The implementation of a function. Overloads are selected by the values' types, since a static type may be `dyn`.
pub(crate) fn find(function: &str) -> Option<Native> {
    arith::find(function)
        .or_else(|| convert::find(function))
        .or_else(|| strings::find(function))
        .or_else(|| lists::find(function))
        .or_else(|| times::find(function))
        .or_else(|| kube::find(function))
        .or_else(|| authz::find(function))
}

/// Maximum length of a computed string in bytes.
const LONGEST_TEXT: u64 = 32 << 20;

/// Charges the meter for a string of this length; fails if the string is too long or the meter is used up.
pub(crate) fn charge_string(meter: &Meter, bytes: usize) -> Outcome<()> {
    if bytes as u64 > LONGEST_TEXT {
        return Err(Failure::Limit);
    }
    meter.spend(bytes as u64 / 16 + 1)
}

#[cfg(test)]
mod tests {
    use crate::functions;

    #[test]
    fn every_declared_function_is_implemented() {
        // The interpreter evaluates these itself, because it may have to skip arguments.
        let special =
            ["_?_:_", "_&&_", "_||_", "@not_strictly_false", "_[_]", "_[?_]", "_?._", "or", "orValue"];
        for name in functions::names().filter(|name| !special.contains(name)) {
            assert!(super::find(name).is_some(), "{name}");
        }
    }
}
