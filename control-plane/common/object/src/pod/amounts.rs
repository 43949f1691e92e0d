//! Requests and limits of a whole pod (`k8s.io/component-helpers/resource`).

use crate::quantity::Quantity;
use crate::validation::At;
use crate::validation::resources::quantity;
use serde_json::Value;
use std::collections::BTreeMap;

/// Quantities by resource name.
pub type Amounts = BTreeMap<String, Quantity>;

/// Requests or limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// `resources.requests`.
    Requests,
    /// `resources.limits`.
    Limits,
}

impl Part {
    fn name(self) -> &'static str {
        match self {
            Part::Requests => "requests",
            Part::Limits => "limits",
        }
    }
}

/// Whether a resource may be set for the whole pod, which replaces the sum of its containers.
pub fn is_pod_level(name: &str) -> bool {
    matches!(name, "cpu" | "memory") || name.starts_with("hugepages-")
}

/// Parses a map of quantities; invalid ones are skipped.
pub fn amounts(map: Option<&Value>) -> Amounts {
    let entries = map.and_then(Value::as_object).into_iter().flatten();
    entries.filter_map(|(name, value)| Some((name.clone(), quantity(Some(value))?))).collect()
}

/// Adds `more` to `to`.
pub fn add(to: &mut Amounts, more: &Amounts) {
    for (name, amount) in more {
        let sum = to.get(name).map_or(*amount, |there| there.add(amount));
        to.insert(name.clone(), sum);
    }
}

/// Raises the quantities in `to` to those in `more` that are larger.
pub fn raise(to: &mut Amounts, more: &Amounts) {
    for (name, amount) in more {
        if to.get(name).is_none_or(|there| there < amount) {
            to.insert(name.clone(), *amount);
        }
    }
}

/// The [`combined`] quantities of the containers, which pod-level resources replace.
fn aggregate<'v>(spec: &At<'v, '_>, part: Part, of: impl Fn(&At<'v, '_>) -> Amounts) -> Amounts {
    let mut sum = combined(spec, of);
    let pod_level = amounts(spec.get("resources").get(part.name()).value());
    sum.extend(pod_level.into_iter().filter(|(name, _)| is_pod_level(name)));
    sum
}

/// The larger of two quantities for each resource: the sum of containers and sidecars, and the peak while an init container runs
/// beside the sidecars that were started before it. `of` returns the quantities of one container.
fn combined<'v>(spec: &At<'v, '_>, of: impl Fn(&At<'v, '_>) -> Amounts) -> Amounts {
    let mut sum = Amounts::new();
    for container in spec.get("containers").items() {
        add(&mut sum, &of(&container));
    }
    let (mut sidecars, mut peak) = (Amounts::new(), Amounts::new());
    for container in spec.get("initContainers").items() {
        let own = of(&container);
        if container.get("restartPolicy").text() == "Always" {
            add(&mut sum, &own);
            add(&mut sidecars, &own);
        } else {
            // Of other resources, the sum has at least as much as the sidecars.
            let beside = own.keys().filter_map(|name| Some((name.clone(), *sidecars.get(name)?))).collect();
            let mut together = own;
            add(&mut together, &beside);
            raise(&mut peak, &together);
        }
    }
    raise(&mut sum, &peak);
    sum
}

fn own(container: &At<'_, '_>, part: Part) -> Amounts {
    amounts(container.get("resources").get(part.name()).value())
}

/// Requests or limits in the pod's spec, without the overhead of its runtime class.
pub fn spec_amounts(pod: &Value, part: Part) -> Amounts {
    aggregate(&At::root(pod).get("spec"), part, |container| own(container, part))
}

/// Requests or limits of the containers in a spec, whatever the pod-level resources are.
pub fn of_containers(spec: &At<'_, '_>, part: Part) -> Amounts {
    combined(spec, |container| own(container, part))
}

/// Requests or limits of a pod, with the overhead of its runtime class. During an in-place resize, a container counts
/// with the larger of the quantities in its spec and its status.
pub fn effective(pod: &Value, part: Part) -> Amounts {
    let root = At::root(pod);
    pod_amounts(&root.get("spec"), &root.get("status"), part)
}

/// Like [`effective`], with the spec and the status as separate arguments.
pub(crate) fn pod_amounts(spec: &At<'_, '_>, status: &At<'_, '_>, part: Part) -> Amounts {
    let lists = [status.get("containerStatuses"), status.get("initContainerStatuses")];
    let by_name = lists.each_ref().map(|list| list.by("name"));
    let conditions = status.get("conditions");
    let infeasible = conditions
        .items()
        .any(|c| c.get("type").text() == "PodResizePending" && c.get("reason").text() == "Infeasible");
    let mut sum = aggregate(spec, part, |container| {
        let mut amounts = own(container, part);
        let name = container.get("name").text();
        for current in by_name.iter().filter_map(|statuses| statuses.get(name)) {
            // An infeasible resize never takes effect.
            if infeasible && current.get("resources").present() {
                amounts.clear();
            }
            raise(&mut amounts, &own(current, part));
            if part == Part::Requests {
                raise(&mut amounts, &self::amounts(current.get("allocatedResources").value()));
            }
        }
        amounts
    });
    let resources = spec.get("resources");
    let pod_level = resources.get(part.name());
    let mut current = amounts(status.get("resources").get(part.name()).value());
    current.retain(|name, _| is_pod_level(name) && pod_level.get(name).present());
    if infeasible {
        sum.extend(current);
    } else {
        raise(&mut sum, &current);
    }
    for (name, more) in amounts(spec.get("overhead").value()) {
        let known = sum.get(&name).copied();
        match part {
            Part::Requests => sum.insert(name, known.map_or(more, |known| known.add(&more))),
            // Overhead does not limit a resource that has no limit.
            Part::Limits => known.and_then(|known| sum.insert(name, known.add(&more))),
        };
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn format(amounts: &Amounts) -> String {
        amounts.iter().map(|(name, amount)| format!("{name}={amount}")).collect::<Vec<_>>().join(",")
    }

    fn container(name: &str, cpu: &str) -> Value {
        json!({"name": name, "resources": {"requests": {"cpu": cpu}, "limits": {"cpu": cpu}}})
    }

    #[test]
    fn init_containers_count_by_their_peak_and_sidecars_are_added() {
        let mut sidecar = container("s", "200m");
        sidecar["restartPolicy"] = "Always".into();
        let pod = json!({"spec": {
            "containers": [container("a", "100m"), container("b", "300m")],
            "initContainers": [container("i", "250m"), sidecar, container("j", "1")],
        }});
        assert_eq!(format(&spec_amounts(&pod, Part::Requests)), "cpu=1200m");
        let small = json!({"spec": {"containers": [container("a", "100m")], "initContainers": [container("i", "50m")]}});
        assert_eq!(format(&spec_amounts(&small, Part::Limits)), "cpu=100m");
    }

    #[test]
    fn pod_level_resources_replace_those_of_containers() {
        let pod = json!({"spec": {"containers": [container("a", "100m")], "overhead": {"cpu": "10m", "memory": "1Mi"},
            "resources": {"requests": {"cpu": "2", "example.com/gpu": "1"}}}});
        assert_eq!(format(&effective(&pod, Part::Requests)), "cpu=2010m,memory=1Mi");
        assert_eq!(format(&effective(&pod, Part::Limits)), "cpu=110m");
    }

    #[test]
    fn a_shrinking_container_counts_with_its_allocated_resources() {
        let pod = json!({"spec": {"containers": [container("a", "100m")]},
            "status": {"containerStatuses": [{"name": "a", "resources": {"requests": {"cpu": "400m"}}}]}});
        assert_eq!(format(&effective(&pod, Part::Requests)), "cpu=400m");
        assert_eq!(format(&spec_amounts(&pod, Part::Requests)), "cpu=100m");
    }

    #[test]
    fn infeasible_resize_does_not_count() {
        let pod = json!({"spec": {"containers": [container("a", "100")]}, "status": {
            "conditions": [{"type": "PodResizePending", "reason": "Infeasible", "status": "True"}],
            "containerStatuses": [{"name": "a", "resources": {"requests": {"cpu": "1"}}}],
        }});
        assert_eq!(format(&effective(&pod, Part::Requests)), "cpu=1");
    }
}
