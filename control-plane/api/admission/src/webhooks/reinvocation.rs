//! Which mutating webhooks and policies are called a second time (`reinvocationPolicy`). Pure: no clock or I/O.

use std::collections::BTreeSet;

/// The webhooks or policies that were called for a request, each identified by `K`. There are at most two rounds of calls.
#[derive(Debug, Default)]
pub(crate) struct Rounds<K: Ord> {
    /// Those with the policy `IfNeeded`, if the object has not changed since their call.
    called: BTreeSet<K>,
    /// Those to call in the second round.
    again: BTreeSet<K>,
    /// Whether one of them changed the object.
    changed: bool,
    /// Whether this is the second round.
    second: bool,
}

impl<K: Ord> Rounds<K> {
    /// Whether a webhook or policy is called in this round, if it matches the request.
    pub(crate) fn calls(&self, called: &K) -> bool {
        !self.second || self.again.contains(called)
    }

    /// Number of the round, from 0.
    pub(crate) fn number(&self) -> usize {
        usize::from(self.second)
    }

    /// Whether later changes of the object matter.
    pub(crate) fn watches(&self) -> bool {
        !self.called.is_empty()
    }

    /// Records a call.
    pub(crate) fn record(&mut self, called: K, changed: bool, reinvoke_if_needed: bool) {
        if changed {
            self.changed = true;
            self.again.append(&mut self.called);
        }
        if reinvoke_if_needed {
            self.called.insert(called);
        }
    }

    /// Whether one of them changed the object, which requires the second round.
    pub(crate) fn changed(&self) -> bool {
        self.changed
    }

    /// Begins the second round; `changed` says whether the object changed since the last call.
    pub(crate) fn begin_second(&mut self, changed: bool) {
        self.second = true;
        if changed {
            self.again.append(&mut self.called);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The webhooks of the second round; each of the first round is given by whether it changes the object and whether it wants to
    /// see later changes.
    fn second_round(first: &[(bool, bool)], changed_between: bool) -> Vec<usize> {
        let mut rounds = Rounds::default();
        for (at, (changed, reinvoke_if_needed)) in first.iter().enumerate() {
            assert!(rounds.calls(&at));
            rounds.record(at, *changed, *reinvoke_if_needed);
        }
        rounds.begin_second(changed_between);
        (0..first.len()).filter(|at| rounds.calls(at)).collect()
    }

    #[test]
    fn webhooks_are_called_again_after_changes_by_others() {
        let (changes, keeps, sees, ignores) = (true, false, true, false);
        for (first, changed_between, again) in [
            (&[(keeps, sees), (changes, ignores)][..], false, vec![0]),
            (&[(keeps, ignores), (changes, ignores)], false, vec![]),
            // A webhook is not called again because of its own change.
            (&[(changes, sees)], false, vec![]),
            (&[(changes, sees), (changes, sees)], false, vec![0]),
            // The built-in plugins changed the object afterwards.
            (&[(changes, sees), (keeps, ignores)], true, vec![0]),
        ] {
            assert_eq!(second_round(first, changed_between), again, "{first:?}");
        }
    }
}
