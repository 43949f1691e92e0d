//! The selectors of Services, kept decoded and indexed by label.

use crate::Scheduler;
use crate::core::index::{By, Index};
use skep_client::Change;
use skep_object::{LabelSelector, Meta};
use skep_views::{Service, View};

/// The selectors by namespace and name of the Service.
#[derive(Default)]
pub(crate) struct ServiceSelectors(Index<(Box<str>, Box<str>), LabelSelector>);

impl ServiceSelectors {
    /// Applies a change seen by the informer.
    fn apply(&mut self, change: &Change) {
        let Some(meta) = change.latest().map(|service| service.meta()) else { return };
        let selector = change.new.as_ref().map(|service| Service::of(service).label_selector());
        let key = (meta.namespace.clone(), meta.name.clone());
        match selector.filter(|selector| !selector.is_everything()) {
            Some(selector) => {
                self.0.put(&key, selector.clone(), By::Selector(Some(&meta.namespace), &selector))
            }
            None => self.0.remove(&key),
        }
    }

    /// The selectors in a pod's namespace that may match the pod.
    pub(crate) fn of(&self, pod: &Meta) -> impl Iterator<Item = &LabelSelector> {
        let mut found = self.0.candidates(By::Labels(&pod.namespace, &pod.labels));
        found.retain(|((namespace, _), _)| *namespace == pod.namespace);
        found.into_iter().map(|(_, selector)| selector)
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
        let apps = |selectors: &ServiceSelectors| -> Vec<LabelSelector> {
            let pod = |app: &str| Meta {
                namespace: "d".into(),
                labels: [("app".into(), app.into())].into(),
                ..Meta::default()
            };
            ["web", "api"].map(pod).iter().flat_map(|pod| selectors.of(pod)).cloned().collect()
        };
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
