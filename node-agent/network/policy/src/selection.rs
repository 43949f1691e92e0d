//! Finds the selectors that select a pod, without trying all of them.

use std::collections::HashMap;

use skep_object::LabelSelector;
use skep_object::selector::Requirement;

use crate::budget::KEPT;
use crate::peer::{Namespaces, PodSelector, Scope};
use crate::{Labels, Pod};

/// Selectors with what they stand for, by the values of a label that they require.
struct SelectorIndex<'a, T> {
    by_label: HashMap<(&'a str, &'a str), Vec<(&'a LabelSelector, T)>>,
    /// Selectors that list no values for any label.
    others: Vec<(&'a LabelSelector, T)>,
}

impl<'a, T: Copy> FromIterator<(&'a LabelSelector, T)> for SelectorIndex<'a, T> {
    fn from_iter<I: IntoIterator<Item = (&'a LabelSelector, T)>>(selectors: I) -> Self {
        let mut index = Self { by_label: HashMap::new(), others: Vec::new() };
        for (selector, item) in selectors {
            let lists = selector.0.iter().filter_map(|requirement| match requirement {
                Requirement::In(key, values) => Some((key, values)),
                _ => None,
            });
            let Some((key, values)) = lists.min_by_key(|(_, values)| values.len()) else {
                index.others.push((selector, item));
                continue;
            };
            // Labels have one value, so a pod finds the selector once.
            for value in values {
                index.by_label.entry((key.as_str(), value.as_str())).or_default().push((selector, item));
            }
        }
        index
    }
}

impl<T: Copy> SelectorIndex<'_, T> {
    /// What the selectors that match stand for. Unknown labels are only matched by selectors without requirements. Adds the work to `steps`.
    fn matching(&self, labels: Option<&Labels>, steps: &mut usize) -> Vec<T> {
        let Some(labels) = labels else {
            *steps += self.others.len();
            let all = self.others.iter().filter(|(selector, _)| selector.is_everything());
            return all.map(|(_, item)| *item).collect();
        };
        let by_label = labels.iter().filter_map(|(key, value)| self.by_label.get(&(&**key, &**value)));
        let candidates =
            by_label.flatten().chain(&self.others).inspect(|(selector, _)| *steps += size(selector));
        candidates.filter(|(selector, _)| selector.matches(labels)).map(|(_, item)| *item).collect()
    }
}

/// The number of requirements and values of a selector, plus one.
fn size(selector: &LabelSelector) -> usize {
    let of_one = |requirement: &Requirement| match requirement {
        Requirement::In(_, values) | Requirement::NotIn(_, values) => 1 + values.len(),
        _ => 1,
    };
    1 + selector.0.iter().map(of_one).sum::<usize>()
}

/// Selectors of pods with what they stand for.
pub(crate) struct PodSelectors<'a, T> {
    namespaces: &'a Namespaces,
    /// Those of one namespace, and those of namespaces with certain labels.
    named: HashMap<&'a str, Vec<(&'a LabelSelector, T)>>,
    selected: SelectorIndex<'a, (&'a LabelSelector, T)>,
    /// Those that apply to a namespace, for namespaces that were asked for.
    in_namespace: HashMap<Box<str>, SelectorIndex<'a, T>>,
    /// The work so far, as a budget counts it.
    steps: usize,
}

impl<'a, T: Copy> PodSelectors<'a, T> {
    /// Takes these selectors.
    pub(crate) fn new(
        selectors: impl IntoIterator<Item = (&'a PodSelector, T)>,
        namespaces: &'a Namespaces,
    ) -> Self {
        let mut named: HashMap<&str, Vec<_>> = HashMap::new();
        let mut selected = Vec::new();
        for (selector, item) in selectors {
            let pods = &selector.pods;
            match &selector.scope {
                Scope::Named(name) => named.entry(name).or_default().push((pods, item)),
                Scope::Selected(namespaces) => selected.push((namespaces, (pods, item))),
            }
        }
        let selected = selected.into_iter().collect();
        Self { namespaces, named, selected, in_namespace: HashMap::new(), steps: 0 }
    }

    /// What the selectors that select a pod stand for, in no order. Of a namespace whose labels are not known, only selectors for all
    /// namespaces and for this one select pods.
    pub(crate) fn of(&mut self, pod: &Pod) -> Vec<T> {
        if !self.has_any_in(&pod.namespace) {
            return Vec::new();
        }
        self.in_namespace[&pod.namespace].matching(Some(&pod.labels), &mut self.steps)
    }

    /// Whether any selector may select pods of a namespace.
    pub(crate) fn has_any_in(&mut self, namespace: &str) -> bool {
        if !self.in_namespace.contains_key(namespace) {
            let labels = self.namespaces.get(namespace).map(|labels| &**labels);
            let named = self.named.get(namespace).into_iter().flatten().copied();
            let selectors = named.chain(self.selected.matching(labels, &mut self.steps));
            let index = selectors.inspect(|(selector, _)| self.steps += size(selector) * KEPT / 4).collect();
            self.in_namespace.insert(namespace.into(), index);
        }
        let index = &self.in_namespace[namespace];
        !index.by_label.is_empty() || !index.others.is_empty()
    }

    /// The work since the last call.
    pub(crate) fn take_steps(&mut self) -> usize {
        std::mem::take(&mut self.steps)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};

    use super::*;
    use crate::peer::selector;

    #[test]
    fn a_pod_finds_each_selector_that_selects_it_once() {
        let labels = |pairs: &[(&str, &str)]| {
            let pairs = pairs.iter().map(|(key, value)| ((*key).into(), (*value).into()));
            Arc::new(pairs.collect::<Labels>())
        };
        let expression = |key: &str, operator: &str, values: &[&str]| {
            selector(&json!({"matchExpressions": [{"key": key, "operator": operator, "values": values}]}))
                .unwrap()
        };
        let of = |scope: Scope, pods: Value| PodSelector { scope, pods: selector(&pods).unwrap() };
        let named = |namespace: &str, pods: Value| of(Scope::Named(namespace.into()), pods);
        let web = json!({"matchLabels": {"app": "web"}});
        let either = json!({"matchExpressions": [{"key": "app", "operator": "In", "values": ["web", "db"]},
            {"key": "tier", "operator": "In", "values": ["x", "y", "z"]}]});
        let not_web = json!({"matchExpressions": [{"key": "app", "operator": "NotIn", "values": ["web"]}]});
        let selectors = [
            named("shop", web.clone()),
            named("shop", either),
            named("shop", not_web),
            named("other", json!({})),
            of(Scope::Selected(expression("env", "In", &["test", "live"])), web.clone()),
            of(Scope::Selected(expression("env", "Exists", &[])), json!({})),
            of(Scope::Selected(expression("env", "DoesNotExist", &[])), json!({})),
            of(Scope::Selected(LabelSelector::default()), web),
        ];
        let namespaces = Namespaces::from([("shop".into(), labels(&[("env", "live")]))]);
        let mut index = PodSelectors::new(selectors.iter().zip(0..), &namespaces);
        let mut found = |namespace: &str, pairs: &[(&str, &str)]| {
            let pod = Pod { namespace: namespace.into(), labels: labels(pairs), ports: Arc::new([]) };
            let mut found: Vec<u8> = index.of(&pod);
            found.sort_unstable();
            found
        };
        assert_eq!(found("shop", &[("app", "web"), ("tier", "y")]), [0, 1, 4, 5, 7]);
        assert_eq!(found("shop", &[("app", "db")]), [2, 5]);
        assert_eq!(found("other", &[("app", "web")]), [3, 7], "the namespace has no known labels");
    }
}
