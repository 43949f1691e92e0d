//! The selectors of Services, kept decoded: each pod that is scheduled is compared with all of its namespace.

use crate::Scheduler;
use skep_client::Change;
use skep_object::LabelSelector;
use skep_views::{Service, View};
use std::collections::{BTreeMap, HashMap};

/// The selectors by namespace and name of the Service.
#[derive(Default)]
pub(crate) struct ServiceSelectors(HashMap<Box<str>, BTreeMap<Box<str>, LabelSelector>>);

impl ServiceSelectors {
    /// Applies a change seen by the informer.
    fn apply(&mut self, change: &Change) {
        let Some(meta) = change.latest().map(|service| service.meta()) else { return };
        let selector = change.new.as_ref().map(|service| Service::of(service).label_selector());
        let selectors = self.0.entry(meta.namespace.clone()).or_default();
        match selector.filter(|selector| !selector.is_everything()) {
            Some(selector) => selectors.insert(meta.name.clone(), selector),
            None => selectors.remove(&meta.name),
        };
        if selectors.is_empty() {
            self.0.remove(&meta.namespace);
        }
    }

    /// The selectors of a namespace.
    pub(crate) fn of(&self, namespace: &str) -> impl Iterator<Item = &LabelSelector> {
        self.0.get(namespace).into_iter().flat_map(BTreeMap::values)
    }
}

impl Scheduler {
    pub(crate) fn service_changed(&self, change: &Change) {
        self.state.lock().service_selectors.apply(change);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use skep_object::Object;
    use std::sync::Arc;

    #[test]
    fn selectors_follow_their_services() {
        let service = |name: &str, selector: Value| {
            let tree = json!({"metadata": {"name": name, "namespace": "d"}, "spec": {"selector": selector}});
            Some(Arc::new(Object::from_value(tree, 1, &[]).unwrap()))
        };
        let mut selectors = ServiceSelectors::default();
        let apps = |selectors: &ServiceSelectors| selectors.of("d").cloned().collect::<Vec<LabelSelector>>();
        let web = service("a", json!({"app": "web"}));
        selectors.apply(&Change { old: None, new: web.clone() });
        selectors.apply(&Change { old: None, new: service("b", Value::Null) });
        assert_eq!(apps(&selectors), [LabelSelector::parse("app=web").unwrap()]);
        let api = service("a", json!({"app": "api"}));
        selectors.apply(&Change { old: web, new: api.clone() });
        assert_eq!(apps(&selectors), [LabelSelector::parse("app=api").unwrap()]);
        selectors.apply(&Change { old: api, new: None });
        assert!(selectors.0.is_empty());
    }
}
