//! The budget of memory for everything that one object compiles: schemas, regular expressions and CEL.
//!
//! Compilers call each other through many layers and never wait, so the budget belongs to the thread while a closure runs. Each step
//! is charged before it allocates, or has a limit of its own. Nothing is refunded, which also limits the time.

pub(crate) mod pattern;
pub use pattern::Pattern;

use std::cell::RefCell;
use std::collections::HashMap;

/// The budget of an object, in bytes.
pub const MAX_COMPILED: usize = 64 << 20;

/// The budget is used up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the compiled schemas, regular expressions and CEL expressions of the object exceed the limit of {} MiB; use fewer or simpler ones",
    MAX_COMPILED >> 20
)]
pub struct Exceeded;

struct Budget {
    /// `None` once it is exceeded.
    left: Option<usize>,
    /// Definitions repeat the same few patterns hundreds of times.
    patterns: HashMap<String, Pattern>,
}

thread_local! {
    static CURRENT: RefCell<Option<Budget>> = const { RefCell::new(None) };
}

/// Restores the enclosing budget, also after a panic.
struct Restore(Option<Budget>);

impl Drop for Restore {
    fn drop(&mut self) {
        CURRENT.set(self.0.take());
    }
}

/// Runs `work` with a budget of its own. Its result is incomplete if the budget is exceeded.
pub fn within<T>(bytes: usize, work: impl FnOnce() -> T) -> (T, Result<(), Exceeded>) {
    let _restore = Restore(CURRENT.replace(Some(Budget { left: Some(bytes), patterns: HashMap::new() })));
    (work(), charge(0))
}

/// Runs `work` within the current budget, or a full one if there is none.
pub fn shared<T>(work: impl FnOnce() -> T) -> T {
    if CURRENT.with_borrow(Option::is_some) { work() } else { within(MAX_COMPILED, work).0 }
}

/// Takes bytes from the current budget, if there is one. After a failure, every charge fails.
pub fn charge(bytes: usize) -> Result<(), Exceeded> {
    CURRENT.with_borrow_mut(|budget| {
        let Some(budget) = budget else { return Ok(()) };
        budget.left = budget.left.and_then(|left| left.checked_sub(bytes));
        budget.left.map(drop).ok_or(Exceeded)
    })
}

/// The bytes that are left.
pub fn left() -> usize {
    CURRENT.with_borrow(|budget| budget.as_ref().map_or(MAX_COMPILED, |budget| budget.left.unwrap_or(0)))
}

/// Runs `work` as [`shared`] does, and returns what it was charged.
pub fn measured<T>(work: impl FnOnce() -> T) -> (T, usize) {
    shared(|| {
        let before = left();
        (work(), before - left())
    })
}

/// The pattern with this text, which is compiled once for each budget.
pub(crate) fn pattern(text: &str, compile: impl FnOnce() -> Pattern) -> Pattern {
    shared(|| {
        CURRENT.with_borrow(|budget| budget.as_ref()?.patterns.get(text).cloned()).unwrap_or_else(|| {
            let pattern = compile();
            CURRENT
                .with_borrow_mut(|budget| budget.as_mut()?.patterns.insert(text.to_owned(), pattern.clone()));
            pattern
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_work_shares_a_budget_unless_it_has_its_own() {
        let ((), outcome) = within(10, || {
            assert_eq!(measured(|| charge(4)), (Ok(()), 4));
            assert_eq!(within(1, || charge(2)), (Err(Exceeded), Err(Exceeded)));
            assert_eq!((left(), charge(7), charge(1)), (6, Err(Exceeded), Err(Exceeded)));
        });
        assert_eq!((outcome, charge(usize::MAX)), (Err(Exceeded), Ok(())));
    }

    #[test]
    fn a_repeated_pattern_is_charged_once() {
        let charged = |times: usize| measured(|| (0..times).for_each(|_| drop(Pattern::new("^a+$")))).1;
        assert!(charged(1) > 0 && charged(1) == charged(100));
    }

    #[test]
    fn a_pattern_is_charged_for_its_automaton() {
        let (pattern, outcome) = within(256 << 10, || Pattern::new(r"\pL{100}"));
        assert!(outcome.is_err() && pattern.error().is_some_and(|why| why.contains("limit of 64 MiB")));
        assert!(measured(|| Pattern::new(r"\pL{10}")).1 > 256 << 10);
    }
}
