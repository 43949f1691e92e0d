//! Pods that only wait, so that processes of the benchmark can join them.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::api::condition;
use crate::cluster::containerd;
use crate::kubernetes::Cluster;
use crate::proc::until;
use crate::run::text;

/// Time limit for a pod to run.
const POD_TIMEOUT: Duration = Duration::from_secs(120);

/// Creates a pod that only waits, and returns the id of its process when it is Ready.
pub(super) fn create(cluster: &Cluster, name: &str) -> Result<i32> {
    let pods = "/api/v1/namespaces/default/pods";
    let pod = json!({
        "metadata": {"name": name, "labels": {"app": name}},
        "spec": {
            "automountServiceAccountToken": false, "enableServiceLinks": false,
            "containers": [{"name": "main", "image": containerd::DEMO_IMAGE, "args": ["sleep"]}],
        },
    });
    cluster.api.create(pods, &pod)?.success()?;
    let mut found = Value::Null;
    let ready = until(POD_TIMEOUT, || {
        found = cluster.api.get(&format!("{pods}/{name}")).and_then(|it| it.success()).unwrap_or_default();
        condition(&found, "Ready") == Some("True")
    });
    ensure!(
        ready,
        "the pod {name} did not become Ready within {} s: {}\n{}",
        POD_TIMEOUT.as_secs(),
        found["status"],
        cluster.logs()
    );
    let id = found["status"]["containerStatuses"][0]["containerID"].as_str().unwrap_or_default();
    let id = id.trim_start_matches("containerd://");
    let tasks = text(containerd::ctr(&cluster.config, cluster.first_node()?).args(["tasks", "ls"]))?;
    process_of(&tasks, id).with_context(|| format!("containerd has no process of the pod {name}"))
}

/// The process of a container in the output of `ctr tasks ls`: lines with its id, the process id and the state.
fn process_of(tasks: &str, container: &str) -> Option<i32> {
    let mut lines = tasks.lines().map(str::split_whitespace);
    lines
        .find_map(|mut words| (words.next() == Some(container)).then(|| words.next()?.parse().ok()).flatten())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_of_a_container_is_found_by_its_whole_id() {
        let tasks = "TASK    PID     STATUS\nab1     41      RUNNING\nab      42      RUNNING\nac      -       STOPPED\n";
        assert_eq!(process_of(tasks, "ab"), Some(42));
        assert_eq!(process_of(tasks, "ac"), None);
        assert_eq!(process_of(tasks, ""), None);
    }
}
