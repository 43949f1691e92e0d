//! Resource quantities, and the requests of pods.

use serde_json::{Value, json};
use skep_object::scheduling::{Quantities, pod_requests};

/// Integer quantities by resource name. Those that every decision compares are fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resources {
    cpu: i64,
    memory: i64,
    pods: i64,
    others: Quantities,
}

/// Requests that scoring assumes for containers without any (`DefaultMilliCPURequest`, `DefaultMemoryRequest`).
const ASSUMED: [(&str, &str); 2] = [("cpu", "100m"), ("memory", "200Mi")];

impl<N: AsRef<str>> FromIterator<(N, i64)> for Resources {
    fn from_iter<I: IntoIterator<Item = (N, i64)>>(quantities: I) -> Self {
        let mut all = Resources::default();
        quantities.into_iter().for_each(|(name, amount)| all.set(name.as_ref(), amount));
        all
    }
}

impl Resources {
    /// The quantity of one resource.
    pub fn get(&self, name: &str) -> i64 {
        match name {
            "cpu" => self.cpu,
            "memory" => self.memory,
            "pods" => self.pods,
            _ => self.others.get(name).copied().unwrap_or(0),
        }
    }

    /// Sets the quantity of one resource.
    pub fn set(&mut self, name: &str, amount: i64) {
        match name {
            "cpu" => self.cpu = amount,
            "memory" => self.memory = amount,
            "pods" => self.pods = amount,
            _ => _ = self.others.insert(name.to_owned(), amount),
        }
    }

    /// Names and quantities, without zeros.
    pub fn iter(&self) -> impl Iterator<Item = (&str, i64)> {
        let others = self.others.iter().map(|(name, amount)| (name.as_str(), *amount));
        let fields = [("cpu", self.cpu), ("memory", self.memory), ("pods", self.pods)];
        fields.into_iter().chain(others).filter(|(_, amount)| *amount != 0)
    }

    /// Adds `other`.
    pub fn add(&mut self, other: &Resources) {
        other.iter().for_each(|(name, amount)| self.set(name, self.get(name).saturating_add(amount)));
    }

    /// Subtracts `other`.
    pub fn sub(&mut self, other: &Resources) {
        other.iter().for_each(|(name, amount)| self.set(name, self.get(name).saturating_sub(amount)));
    }
}

/// CPU and memory of a pod as scoring counts them, with a default for each container without a request. `requested` are its requests;
/// what they have replaces the defaults if they are those of the whole pod.
pub(super) fn scored_requests(spec: &Value, status: &Value, requested: &Quantities) -> Resources {
    let of_pod = spec.pointer("/resources/requests").and_then(Value::as_object);
    let is_for_pod = of_pod.is_some_and(|requests| !requests.is_empty());
    let is_assumed = |name: &str| !(is_for_pod && requested.contains_key(name));
    let container = |container: &Value| {
        let mut requests = container.pointer("/resources/requests").cloned().unwrap_or_default();
        for (name, amount) in ASSUMED {
            if is_assumed(name) && requests.get(name).is_none() {
                requests[name] = amount.into();
            }
        }
        json!({
            "name": container["name"], "restartPolicy": container["restartPolicy"],
            "resources": {"requests": requests},
        })
    };
    let containers =
        |list: &str| -> Vec<Value> { spec[list].as_array().into_iter().flatten().map(container).collect() };
    let spec = json!({
        "containers": containers("containers"), "initContainers": containers("initContainers"),
        "resources": spec["resources"], "overhead": spec["overhead"],
    });
    let mut requests = pod_requests(&spec, status);
    requests.retain(|name, _| ASSUMED.iter().any(|(assumed, _)| assumed == name));
    requests.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scoring_assumes_requests_of_each_container_without_any() {
        let container = |requests: Value| json!({"name": "c", "resources": {"requests": requests}});
        let (none, one) = (container(json!({})), container(json!({"cpu": "1", "memory": "1Gi"})));
        let zero = container(json!({"cpu": "0", "memory": "0"}));
        let (mib, gib) = (1 << 20, 1 << 30);
        for (spec, expected) in [
            (json!({"containers": [none]}), [100, 200 * mib]),
            (json!({"containers": [none, none]}), [200, 400 * mib]),
            (json!({"containers": [one, none]}), [1100, gib + 200 * mib]),
            (json!({"containers": [zero]}), [0, 0]),
            (json!({"containers": [{"name": "c"}], "initContainers": [one]}), [1000, gib]),
            (json!({"containers": [none, none], "overhead": {"cpu": "10m"}}), [210, 400 * mib]),
            (json!({"containers": [none, none], "resources": {"requests": {"cpu": "1"}}}), [1000, 400 * mib]),
        ] {
            let requested = pod_requests(&spec, &Value::Null);
            let scored = scored_requests(&spec, &Value::Null, &requested);
            assert_eq!([scored.get("cpu"), scored.get("memory")], expected, "{spec}");
        }
    }
}
