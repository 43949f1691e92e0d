//! Features that nodes declare in `status.declaredFeatures`, and what needs them (KEP-5328): during an upgrade, some nodes lack features
//! that others have. Source: `component-helpers/nodedeclaredfeatures`.

use crate::json::list;
use crate::validation::same;
use serde_json::Value;

/// The agent accepts the WebSocket connections of clients, so that an API server need not translate them.
const WEBSOCKETS: &str = "ExtendWebSocketsToKubelet";
/// The resources of a whole pod can change while it runs.
const POD_RESIZE: &str = "InPlacePodLevelResourcesVerticalScaling";
/// So can those of init containers.
const INIT_CONTAINER_RESIZE: &str = "InPlacePodVerticalScalingInitContainers";
/// A rule of a container can restart all containers of its pod.
const RESTART_ALL_CONTAINERS: &str = "RestartAllContainersOnContainerExits";

/// The features of Skep's agent, in alphabetical order, as the API requires.
pub const OF_AGENT: [&str; 4] = [WEBSOCKETS, POD_RESIZE, INIT_CONTAINER_RESIZE, RESTART_ALL_CONTAINERS];

/// The feature that a node needs to run a pod with this spec, if any.
pub fn needed_to_run(spec: &Value) -> Option<&'static str> {
    let mut containers = list(spec, "initContainers").iter().chain(list(spec, "containers"));
    let restarts_all = |rule: &Value| rule["action"] == "RestartAllContainers";
    let is_needed =
        containers.any(|container| list(container, "restartPolicyRules").iter().any(restarts_all));
    is_needed.then_some(RESTART_ALL_CONTAINERS)
}

/// The features that a node needs to change the resources of one of its pods. `new` and `old` are specs with the same containers.
pub fn needed_to_resize(new: &Value, old: &Value) -> Vec<&'static str> {
    let differ = |new: &Value, old: &Value| !same(new.get("resources"), old.get("resources"));
    let init_containers = list(new, "initContainers").iter().zip(list(old, "initContainers"));
    let mut resized = init_containers.filter(|(_, old)| old["restartPolicy"] != "Always");
    let needed =
        [(POD_RESIZE, differ(new, old)), (INIT_CONTAINER_RESIZE, resized.any(|(new, old)| differ(new, old)))];
    needed.into_iter().filter(|(_, is_needed)| *is_needed).map(|(feature, _)| feature).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_the_rule_for_all_containers_needs_a_feature() {
        let needed = |field: &str, action: &str| {
            needed_to_run(&json!({field: [{"name": "a"}, {"restartPolicyRules": [{"action": action}]}]}))
        };
        assert_eq!(needed("containers", "Restart"), None);
        assert_eq!(needed("containers", "RestartAllContainers"), Some(RESTART_ALL_CONTAINERS));
        assert_eq!(needed("initContainers", "RestartAllContainers"), Some(RESTART_ALL_CONTAINERS));
    }

    #[test]
    fn resizes_of_usual_containers_and_sidecars_need_no_feature() {
        let cpu = |amount: &str| json!({"requests": {"cpu": amount}});
        let spec = |pod: &str, init: &str, other: &str| {
            json!({"resources": cpu(pod), "containers": [{"resources": cpu(other)}], "initContainers": [
                {"resources": cpu(init)}, {"restartPolicy": "Always", "resources": cpu(other)}]})
        };
        let needed = |new: Value| needed_to_resize(&new, &spec("1", "1", "1"));
        assert_eq!(needed(spec("1", "1", "2")), [""; 0]);
        assert_eq!(needed(spec("2", "1", "1")), [POD_RESIZE]);
        assert_eq!(needed(spec("2", "2", "1")), [POD_RESIZE, INIT_CONTAINER_RESIZE]);
    }
}
