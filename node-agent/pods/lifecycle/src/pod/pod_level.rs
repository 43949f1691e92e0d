//! Resources of a pod as a whole, for its status. Source: kubelet `convertToAPIPodLevelResourcesStatus`, KEP-2837, KEP-5419.

use super::allocation::{Size, correct};
use super::resources::CgroupSettings;
use k8s_openapi::api::core::v1::{PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use serde_json::json;
use skep_object::pod::amounts::{Part, effective};
use std::collections::BTreeMap;

type List = BTreeMap<String, Quantity>;

/// Requests or limits: those in the pod's own resources, or else of its containers together, with its overhead.
fn total(spec: &PodSpec, part: Part) -> List {
    let all = effective(&json!({"spec": spec}), part).into_iter();
    all.map(|(name, amount)| (name, Quantity(amount.to_string()))).collect()
}

/// The resources that a pod has been allocated.
pub fn allocated(spec: &PodSpec) -> Option<List> {
    Some(total(spec, Part::Requests)).filter(|list| !list.is_empty())
}

/// The resources in effect: those of a running pod are corrected by the settings of its cgroup. `before` has those in its last status.
pub fn current(
    spec: &PodSpec,
    running: Option<CgroupSettings>,
    before: Option<&ResourceRequirements>,
) -> Option<ResourceRequirements> {
    let (requests, limits) = (total(spec, Part::Requests), total(spec, Part::Limits));
    let mut all = ResourceRequirements {
        requests: Some(requests),
        limits: Some(limits),
        ..ResourceRequirements::default()
    };
    if let Some(cgroup) = running {
        let own = spec.resources.clone().unwrap_or_default();
        let has = |list: Option<&List>, name: &String| list.is_some_and(|list| list.contains_key(name));
        if let Some(list) = &mut all.requests {
            list.retain(|name, _| {
                matches!(name.as_str(), "cpu" | "memory") || has(own.requests.as_ref(), name)
            });
        }
        if let Some(list) = &mut all.limits {
            // Without a limit of each container, the pod has none.
            let is_limited = |name: &str| match name {
                "cpu" => cgroup.quota > 0,
                "memory" => cgroup.memory > 0,
                _ => false,
            };
            list.retain(|name, _| is_limited(name) || has(own.limits.as_ref(), name));
        }
        let size = Size::of(Some(&all));
        all = correct(all, cgroup, Some(size), &before.cloned().unwrap_or_default());
    }
    all.requests = all.requests.filter(|list| !list.is_empty());
    all.limits = all.limits.filter(|list| !list.is_empty());
    (all != ResourceRequirements::default()).then_some(all)
}

#[cfg(test)]
mod tests {
    use super::super::resources::pod_kernel;
    use super::*;
    use serde_json::Value;

    fn spec(spec: Value) -> PodSpec {
        serde_json::from_value(spec).unwrap()
    }

    #[test]
    fn own_resources_of_a_pod_replace_those_of_its_containers() {
        let containers = json!([
            {"name": "a", "resources": {"requests": {"cpu": "100m", "example.com/gpu": "1"}}},
            {"name": "b", "resources": {"requests": {"cpu": "200m"}}}]);
        let sum = spec(json!({"containers": containers}));
        assert_eq!(json!(allocated(&sum)), json!({"cpu": "300m", "example.com/gpu": "1"}));
        let running = current(&sum, Some(pod_kernel(&sum)), None);
        assert_eq!(json!(running), json!({"requests": {"cpu": "300m"}}));
        let own =
            json!({"requests": {"cpu": "1", "memory": "64Mi"}, "limits": {"cpu": "2", "memory": "64Mi"}});
        let own = spec(json!({"containers": containers, "resources": own}));
        assert_eq!(json!(allocated(&own)), json!({"cpu": "1", "example.com/gpu": "1", "memory": "64Mi"}));
        let running = current(&own, Some(pod_kernel(&own)), None);
        assert_eq!(json!(running), json!(own.resources));
        let partly = spec(json!({"containers": [
            {"name": "a", "resources": {"limits": {"cpu": "1"}}}, {"name": "b"}]}));
        let running = current(&partly, Some(pod_kernel(&partly)), None);
        assert_eq!(json!(running), json!(null), "only one container is limited");
        let none = spec(json!({"containers": [{"name": "a"}]}));
        assert_eq!((allocated(&none), current(&none, Some(pod_kernel(&none)), None)), (None, None));
    }

    #[test]
    fn a_running_pod_keeps_its_former_resources_until_it_is_resized() {
        let of = |cpu: &str| {
            let list = json!({"cpu": cpu, "memory": "64Mi"});
            spec(json!({"containers": [{"name": "a"}], "resources": {"requests": list, "limits": list}}))
        };
        let (small, large) = (of("100m"), of("200m"));
        let shown = current(&large, Some(pod_kernel(&small)), None);
        assert_eq!(json!(shown), json!(small.resources));
        assert_eq!(json!(current(&large, None, None)), json!(large.resources), "before it runs");
    }
}
