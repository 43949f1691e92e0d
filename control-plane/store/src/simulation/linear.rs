//! Judges whether the calls about one key can have taken effect one after the other, each between its begin and its end.
//!
//! Visits the ends in their order, and keeps all cases that are possible by then. A write takes effect as late as it can: before the first
//! end that needs it. One without an answer may take effect at any time or never, so it does only for a call that would be impossible
//! otherwise. Thus the cases stay few, however many answers are missing.

use std::collections::BTreeMap;

/// What a call did, or saw. Each written value has a number of its own; a key without one does not exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// The key had this value.
    Read(Option<u64>),
    /// The key had another value.
    Differed(Option<u64>),
    Write(Option<u64>),
    /// The key had the first value, and got the second.
    Replace(Option<u64>, Option<u64>),
}

impl Step {
    /// Whether the step is possible while the key has this value.
    fn permits(self, value: Option<u64>) -> bool {
        match self {
            Step::Read(read) => read == value,
            Step::Differed(other) => other != value,
            Step::Write(_) => true,
            Step::Replace(old, _) => old == value,
        }
    }

    /// The value that it writes.
    fn written(self) -> Option<Option<u64>> {
        match self {
            Step::Read(_) | Step::Differed(_) => None,
            Step::Write(new) | Step::Replace(_, new) => Some(new),
        }
    }

    /// The value that it compares with that of the key.
    fn compared(self) -> Option<Option<u64>> {
        match self {
            Step::Read(value) | Step::Differed(value) | Step::Replace(value, _) => Some(value),
            Step::Write(_) => None,
        }
    }

    /// The same step with other numbers for the values.
    fn rename(self, name: impl Fn(u64) -> u64) -> Step {
        match self {
            Step::Read(value) => Step::Read(value.map(name)),
            Step::Differed(value) => Step::Differed(value.map(name)),
            Step::Write(value) => Step::Write(value.map(name)),
            Step::Replace(old, new) => Step::Replace(old.map(&name), new.map(name)),
        }
    }
}

/// A call about one key. Begins and ends are counted together, so that they have an order.
#[derive(Clone, Copy, Debug)]
pub(super) struct Call {
    pub(super) begin: u64,
    /// None if the caller got no answer: it can take effect later, or never.
    pub(super) end: Option<u64>,
    pub(super) step: Step,
}

/// A case that is possible at some moment.
#[derive(Clone, Default)]
struct Case {
    value: Option<u64>,
    /// The calls that have begun, have an answer, and have not taken effect.
    due: Vec<usize>,
    /// The calls without an answer that have taken effect.
    used: Vec<usize>,
}

/// The used calls of cases, by value and calls that are due.
type Known = BTreeMap<(Option<u64>, Vec<usize>), Vec<Vec<usize>>>;

/// The search for the cases.
struct Search {
    steps: Vec<Step>,
    /// The calls without an answer that have begun.
    optional: Vec<usize>,
}

impl Search {
    fn new(calls: &[Call]) -> Search {
        // Values that no call compares are all the same to it.
        let mut compared: Vec<u64> = calls.iter().filter_map(|call| call.step.compared()?).collect();
        compared.sort_unstable();
        compared.dedup();
        let name = |value: u64| compared.binary_search(&value).map_or(0, |at| at as u64 + 1);
        let steps = calls.iter().map(|call| call.step.rename(name)).collect();
        Search { steps, optional: Vec::new() }
    }

    /// The cases that can follow these, once the call `at` has taken effect.
    fn complete(&self, at: usize, cases: &[Case]) -> Vec<Case> {
        let (mut open, mut complete) = (cases.to_vec(), Vec::new());
        let mut known: Known = BTreeMap::new();
        while let Some(mut case) = open.pop() {
            // What changes nothing, and is possible now, need not wait.
            case.due.retain(|at| self.steps[*at].written().is_some() || !self.steps[*at].permits(case.value));
            // With fewer calls used, at least as much can follow.
            let known = known.entry((case.value, case.due.clone())).or_default();
            if known.iter().any(|used| used.iter().all(|at| case.used.contains(at))) {
                continue;
            }
            known.push(case.used.clone());
            if case.due.contains(&at) {
                open.extend(case.due.iter().flat_map(|next| self.apply(*next, &case)));
            } else {
                complete.push(case);
            }
        }
        complete
    }

    /// The cases after the due call `at`, which may need others before it.
    fn apply(&self, at: usize, case: &Case) -> Vec<Case> {
        let step = self.steps[at];
        let mut cases = if step.permits(case.value) { vec![case.clone()] } else { self.prepare(step, case) };
        for case in &mut cases {
            case.due.retain(|due| *due != at);
            case.value = step.written().unwrap_or(case.value);
        }
        cases
    }

    /// The cases in which calls without an answer have made an impossible step possible.
    fn prepare(&self, step: Step, case: &Case) -> Vec<Case> {
        let (mut cases, mut tried) = (Vec::new(), Vec::new());
        for at in self.optional.iter().filter(|at| !case.used.contains(at)) {
            let last = self.steps[*at];
            let Some(value) = last.written().filter(|value| step.permits(*value)) else { continue };
            // Of calls that do the same, any will do.
            if tried.contains(&last) {
                continue;
            }
            tried.push(last);
            let mut before = case.clone();
            before.used.push(*at);
            if last.permits(case.value) {
                cases.push(Case { value, ..before });
            } else if last.compared().is_some_and(|value| !step.permits(value)) {
                cases.extend(self.prepare(last, &before).into_iter().map(|before| Case { value, ..before }));
            }
        }
        cases
    }

    /// Forgets the calls without an answer that have taken effect in all cases.
    fn forget(&mut self, cases: &mut [Case]) {
        self.optional.retain(|at| !cases.iter().all(|case| case.used.contains(at)));
        for case in cases {
            case.used.retain(|at| self.optional.contains(at));
        }
    }
}

/// Finds an order for the calls, which are sorted by their begin. Otherwise returns those that do not fit, after the longest part that
/// does.
pub(super) fn check(calls: &[Call]) -> Result<(), Vec<Call>> {
    let mut search = Search::new(calls);
    let mut ends: Vec<(u64, usize)> =
        calls.iter().enumerate().filter_map(|(at, call)| Some((call.end?, at))).collect();
    ends.sort_unstable();
    let mut begins = calls.iter().enumerate().peekable();
    let mut cases = vec![Case::default()];
    for (end, at) in ends {
        // Calls that begin after another one has ended must wait for it.
        while let Some((begun, call)) = begins.next_if(|(_, call)| call.begin < end) {
            match call.end {
                Some(_) => cases.iter_mut().for_each(|case| case.due.push(begun)),
                None => search.optional.push(begun),
            }
        }
        let complete = search.complete(at, &cases);
        if complete.is_empty() {
            let closest = cases.iter().min_by_key(|case| case.due.len());
            return Err(closest.into_iter().flat_map(|case| &case.due).map(|at| calls[*at]).collect());
        }
        cases = complete;
        search.forget(&mut cases);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_testing::Random;

    fn call(begin: u64, end: u64, step: Step) -> Call {
        Call { begin, end: (end > 0).then_some(end), step }
    }

    #[test]
    fn calls_in_an_impossible_order_are_found() {
        use Step::{Differed, Read, Replace, Write};
        let (a, b) = (Some(1), Some(2));
        let write = call(1, 4, Write(a));
        assert!(check(&[]).is_ok());
        assert!(check(&[write, call(2, 3, Read(None)), call(5, 6, Read(a))]).is_ok());
        assert!(check(&[write, call(2, 3, Read(a)), call(5, 6, Read(a))]).is_ok());
        assert!(
            check(&[write, call(5, 6, Read(None))]).is_err(),
            "a read must see what was acknowledged before"
        );
        assert!(check(&[write, call(2, 3, Read(a)), call(5, 6, Read(None))]).is_err(), "nor can it go back");
        assert!(check(&[write, call(5, 6, Replace(a, b)), call(7, 8, Replace(a, None))]).is_err());
        assert!(check(&[write, call(5, 6, Replace(a, b)), call(7, 8, Differed(a))]).is_ok());
        assert!(check(&[write, call(5, 6, Differed(a))]).is_err(), "the condition held");
        // Without an answer, a write can take effect at any time, or never.
        let unknown = call(1, 0, Write(b));
        assert!(check(&[unknown, call(2, 3, Read(None)), call(4, 5, Read(b))]).is_ok());
        assert!(check(&[unknown, call(2, 3, Read(b)), call(4, 5, Read(None))]).is_err());
        assert!(check(&[unknown, call(2, 3, Read(None))]).is_ok());
        assert!(check(&[call(1, 0, Replace(a, b)), call(2, 3, Read(None)), call(4, 5, Read(None))]).is_ok());
    }

    /// Calls that overlap at random, about a register that takes each at one moment.
    fn random_calls(rng: &mut Random) -> Vec<Call> {
        let mut value = None;
        let mut calls: Vec<Call> = (1..60)
            .map(|number| {
                let moment = 1000 + number * 100;
                let step = match rng.below(4) {
                    0 => Step::Write(Some(number)),
                    1 => Step::Replace(value, Some(number)),
                    2 => Step::Differed(Some(number)),
                    _ => Step::Read(value),
                };
                value = step.written().unwrap_or(value);
                // Never two at the same time.
                let (begin, end) = (moment - 2 * rng.below(200) - 1, moment + 2 * rng.below(200));
                Call { begin, end: Some(end), step }
            })
            .collect();
        calls.sort_by_key(|call| call.begin);
        calls
    }

    #[test]
    fn histories_of_a_register_pass_until_a_read_is_changed() {
        let mut rng = Random::new(7);
        let mut damaged = 0;
        for _ in 0..50 {
            let mut calls = random_calls(&mut rng);
            assert!(check(&calls).is_ok(), "{calls:?}");
            let at = rng.below(calls.len());
            if let Step::Read(_) = calls[at].step {
                calls[at].step = Step::Read(Some(1000));
                assert!(check(&calls).is_err(), "nobody wrote this value");
                damaged += 1;
            }
        }
        assert!(damaged > 0);
    }
    /// Tries all orders.
    fn has_order(calls: &[Call], value: Option<u64>) -> bool {
        let Some(limit) = calls.iter().filter_map(|call| call.end).min() else { return true };
        let is_possible = |at: &usize| calls[*at].begin < limit && calls[*at].step.permits(value);
        (0..calls.len()).filter(is_possible).any(|at| {
            let mut rest = calls.to_vec();
            let step = rest.remove(at).step;
            has_order(&rest, step.written().unwrap_or(value))
        })
    }

    #[test]
    fn short_histories_are_judged_as_if_all_orders_were_tried() {
        let mut rng = Random::new(11);
        let mut right = 0;
        for _ in 0..5000 {
            let mut random_call = |_| {
                let mut value = || rng.below(4_u64).checked_sub(1);
                let (a, b) = (value(), value());
                let step = match rng.below(6) {
                    0 => Step::Differed(a),
                    1 => Step::Write(a),
                    2 | 3 => Step::Replace(a, b),
                    _ => Step::Read(a),
                };
                // Never two at the same time.
                let (begin, end) = (rng.below(10) * 2, rng.below(10) * 2 + 1);
                Call { begin, end: (end > begin).then_some(end), step }
            };
            let mut calls: Vec<Call> = (0..7).map(&mut random_call).collect();
            calls.sort_by_key(|call| call.begin);
            let is_right = has_order(&calls, None);
            assert_eq!(check(&calls).is_ok(), is_right, "{calls:?}");
            right += u32::from(is_right);
        }
        println!("{right}");
        assert!((500..4500).contains(&right), "{right} of the histories have an order");
    }
}
