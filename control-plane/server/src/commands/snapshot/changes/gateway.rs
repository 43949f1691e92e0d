//! Ingresses get protections that they did not ask for.

use super::{Change, Cluster};
use skep_object::Object;
use skep_routes::{Implied, Kind, Plan};
use std::collections::BTreeMap;

pub(super) fn changes(cluster: &Cluster<'_>) -> Vec<Change> {
    let mut plan = Plan::default();
    for kind in Kind::followed() {
        let group = if kind.group().is_empty() { "core" } else { kind.group() };
        let resource = format!("{group}/{}", kind.collection().resource);
        let objects = cluster.objects(&resource).filter_map(|tree| Object::from_value(tree, 1, &[]).ok());
        objects.for_each(|object| plan.set(kind, &object));
    }
    if !plan.awaits_upgrade() {
        return Vec::new();
    }
    plan.update();
    let mut all = BTreeMap::<Implied, Vec<String>>::new();
    for key in plan.ingresses() {
        plan.implied(key).into_iter().for_each(|one| all.entry(one).or_default().push(key.name.to_string()));
    }
    let change = |(one, names): (Implied, Vec<String>)| Change {
        stops: one == Implied::NoAddress,
        ..Change::new(one.effect(), &one.remedy(), names)
    };
    all.into_iter().map(change).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn an_internal_class_stops_the_upgrade_and_new_defaults_are_listed() {
        let of = |class: &str, record: Value| {
            let service = json!({"namespace": "kube-system", "name": "skep-gateway", "annotations": record});
            let spec = json!({"ingressClassName": class, "rules": [{"host": "a"}], "tls": [{}]});
            let class = json!({"metadata": {"name": class}, "spec": {"controller": "skep.dev/gateway"}});
            let found = changes(&Cluster(&super::super::stored(&[
                ("core/services", json!({"metadata": service})),
                ("networking.k8s.io/ingressclasses", class),
                (
                    "networking.k8s.io/ingresses",
                    json!({"metadata": {"namespace": "a", "name": "b"}, "spec": spec}),
                ),
            ])));
            assert!(found.iter().all(|change| change.subjects == ["a/b"]), "{found:?}");
            Vec::from_iter(found.iter().map(|change| change.stops))
        };
        assert_eq!(of("internal", json!({})), [true, false]);
        assert_eq!(of("nginx", json!({})), [false, false]);
        assert!(of("internal", json!({"gateway.skep.dev/earlier-classes": ""})).is_empty());
    }
}
