//! Rules for source text: sizes of files, I/O in pure code, names of kinds in generic code, vague names of types.

use super::{Fault, Source};

/// Maximum number of lines of a file.
const MAX_LINES: usize = 800;

/// Prefixes of the paths of pure code, which uses no clock, runtime or I/O. At least one file must match each.
const PURE: &[&str] = &[
    "control-plane/api/src/",
    "control-plane/admission/src/policies/evaluation.rs",
    "control-plane/admission/src/webhooks/conditions.rs",
    "control-plane/admission/src/webhooks/matching.rs",
    "control-plane/admission/src/webhooks/patch.rs",
    "control-plane/admission/src/webhooks/reinvocation.rs",
    "control-plane/admission/src/webhooks/review.rs",
    "control-plane/apiserver/src/audit/event.rs",
    "control-plane/apiserver/src/audit/names.rs",
    "control-plane/apiserver/src/audit/policy.rs",
    "control-plane/apiserver/src/audit/read.rs",
    "control-plane/auth/src/document.rs",
    "control-plane/auth/src/authn/oidc/configuration.rs",
    "control-plane/auth/src/authn/oidc/mapping.rs",
    "control-plane/auth/src/authn/oidc/signature.rs",
    "control-plane/auth/src/authn/oidc/validation.rs",
    "control-plane/auth/src/authz/configuration.rs",
    "control-plane/apiserver/src/encryption/configuration.rs",
    "control-plane/apiserver/src/encryption/plan.rs",
    "control-plane/apiserver/src/encryption/wire.rs",
    "control-plane/apiserver/src/flowcontrol/limiter/",
    "control-plane/apiserver/src/resource_metrics/summary.rs",
    "control-plane/cel/src/",
    "node-agent/src/certificates/trust.rs",
    "control-plane/common/client/src/net/choice.rs",
    "control-plane/common/client/src/net/failover.rs",
    "control-plane/store/src/codec/",
    "control-plane/store/src/peer/message/mod.rs",
    "control-plane/store/src/requests.rs",
    "control-plane/controllers/src/autoscaler/calculate",
    "control-plane/controllers/src/autoscaler/limits.rs",
    "control-plane/controllers/src/autoscaler/model.rs",
    "control-plane/controllers/src/autoscaler/plan",
    "control-plane/controllers/src/autoscaler/status.rs",
    "control-plane/controllers/src/certificates/nodes.rs",
    "control-plane/controllers/src/certificates/plan.rs",
    "control-plane/controllers/src/cronjob/missed.rs",
    "control-plane/controllers/src/cronjob/model.rs",
    "control-plane/controllers/src/cronjob/plan",
    "control-plane/controllers/src/daemonset/backoff.rs",
    "control-plane/controllers/src/daemonset/model.rs",
    "control-plane/controllers/src/daemonset/plan",
    "control-plane/controllers/src/daemonset/rolling.rs",
    "control-plane/controllers/src/deployment/model.rs",
    "control-plane/controllers/src/deployment/plan",
    "control-plane/controllers/src/deployment/rollback.rs",
    "control-plane/controllers/src/deployment/rollout.rs",
    "control-plane/controllers/src/deployment/status.rs",
    "control-plane/controllers/src/disruption/plan",
    "control-plane/controllers/src/dns/plan.rs",
    "control-plane/controllers/src/endpointslice/mirror.rs",
    "control-plane/controllers/src/endpointslice/plan.rs",
    "control-plane/controllers/src/endpointslice/topology.rs",
    "control-plane/controllers/src/garbage/graph.rs",
    "control-plane/controllers/src/history/plan.rs",
    "control-plane/controllers/src/loadbalancer/model.rs",
    "control-plane/controllers/src/loadbalancer/plan",
    "control-plane/controllers/src/nodes/ranges.rs",
    "control-plane/controllers/src/nodes/taints.rs",
    "control-plane/controllers/src/nodes/zones.rs",
    "control-plane/controllers/src/policies/plan.rs",
    "control-plane/controllers/src/replicaset/plan",
    "control-plane/controllers/src/resourceclaim/plan.rs",
    "control-plane/controllers/src/resourceclaim/taints.rs",
    "control-plane/controllers/src/servicecidr/plan.rs",
    "control-plane/controllers/src/services.rs",
    "control-plane/controllers/src/statefulset/claims.rs",
    "control-plane/controllers/src/statefulset/model.rs",
    "control-plane/controllers/src/statefulset/plan",
    "control-plane/controllers/src/subsets.rs",
    "control-plane/controllers/src/volume/attach/index.rs",
    "control-plane/controllers/src/volume/attach/model.rs",
    "control-plane/controllers/src/volume/attach/plan.rs",
    "control-plane/controllers/src/volume/local/capacity.rs",
    "control-plane/controllers/src/volume/local/model.rs",
    "control-plane/controllers/src/volume/local/plan",
    "control-plane/scheduler/src/core/",
    "control-plane/store/src/codec/mod.rs",
    "control-plane/store/src/command.rs",
    "control-plane/store/src/mvcc/mod.rs",
    "control-plane/store/src/types.rs",
    "ebpf/abi/src/",
    "node-agent/dataplane/src/k8s/mod.rs",
    "node-agent/dataplane/src/map_counts.rs",
    "node-agent/dataplane/src/map_sizes.rs",
    "node-agent/dataplane/src/missing_sockets.rs",
    "node-agent/dataplane/src/model.rs",
    "node-agent/dataplane/src/policy_plan/mod.rs",
    "node-agent/dataplane/src/room/mod.rs",
    "node-agent/dataplane/src/tables/mod.rs",
    "node-agent/dns/src/core/",
    "node-agent/dataplane/src/trace/packet.rs",
    "node-agent/dataplane/src/trace/rules/mod.rs",
    "node-agent/dataplane/src/trace/selection/mod.rs",
    "node-agent/kubectl/src/flows/filter.rs",
    "node-agent/kubectl/src/flows/line.rs",
    "node-agent/kubectl/src/map/graph",
    "node-agent/kubectl/src/map/meter.rs",
    "node-agent/kubectl/src/map/traffic.rs",
    "node-agent/kubectl/src/map/vertex.rs",
    "node-agent/kubectl/src/trace/answer.rs",
    "node-agent/kubectl/src/trace/arguments.rs",
    "node-agent/kubectl/src/trace/pod.rs",
    "node-agent/kubectl/src/trace/service.rs",
    "node-agent/observe/src/http/",
    "node-agent/observe/src/open_traffic.rs",
    "node-agent/observe/src/pod_owner.rs",
    "node-agent/pods/src/pod/",
    "node-agent/pods/src/volumes/local/plan.rs",
    "node-agent/policy/src/",
    "node-agent/src/policies/collected.rs",
    "node-agent/src/policies/domains.rs",
    "node-agent/src/policies/objects.rs",
    "node-agent/src/policies/pods.rs",
    "node-agent/src/policies/state.rs",
    "node-agent/src/certificates/plan.rs",
    "node-agent/src/endpoint_removal/plan.rs",
    "node-agent/src/http_metrics/pods.rs",
    "node-agent/src/load_balancer_ports/plan.rs",
    "node-agent/src/routes/plan/mod.rs",
    "node-agent/src/service_translation/mode.rs",
    "node-agent/src/services/host_ports.rs",
    "node-agent/src/services/shortage.rs",
    "node-agent/src/traffic/dns_sums.rs",
    "node-agent/src/traffic/edges.rs",
    "node-agent/src/traffic/events.rs",
    "node-agent/src/traffic/names/mod.rs",
    "node-agent/src/traffic/sums.rs",
];

/// Texts that pure code must not contain.
const IMPURE: &[&str] = &[
    "SystemTime::now",
    "Instant::now",
    "Timestamp::now",
    "Zoned::now",
    "tokio::",
    "std::fs::",
    "std::net::Tcp",
    "thread::sleep",
];

/// Prefixes of the paths of generic code, which is the same for all kinds; as in [`PURE`].
const GENERIC: &[&str] = &[
    "control-plane/registry/src/cache/",
    "control-plane/apiserver/src/discovery.rs",
    "control-plane/apiserver/src/http/",
    "control-plane/registry/src/registry/",
    "control-plane/registry/src/request.rs",
    "control-plane/apiserver/src/http/table.rs",
    "control-plane/store/src/",
];

/// Names of kinds and resources that generic code must not contain.
const KINDS: &[&str] = &[
    "Pod",
    "pods",
    "Deployment",
    "deployments",
    "ReplicaSet",
    "replicasets",
    "Service",
    "services",
    "Node",
    "nodes",
    "ConfigMap",
    "configmaps",
    "Secret",
    "secrets",
    "EndpointSlice",
    "endpointslices",
    "Endpoints",
    "endpoints",
    "Event",
    "events",
    "Lease",
    "leases",
    "ServiceAccount",
    "serviceaccounts",
];

/// Names that types must not have, because they do not say what the type is.
const VAGUE_TYPES: &[&str] =
    &["Acted", "House", "Judged", "Made", "Place", "Said", "Seen", "Shown", "Told", "Wanted", "Way"];

/// Checks all Rust files.
#[must_use]
pub fn check(files: &[Source]) -> Vec<Fault> {
    files.iter().filter(|file| file.path.ends_with(".rs")).flat_map(check_file).collect()
}

/// Rows of the tables above that match no file any more.
#[must_use]
pub fn stale_rows(files: &[Source]) -> Vec<Fault> {
    let stale = |row: &&&str| !files.iter().any(|file| file.path.starts_with(**row));
    let at = || "xtask/src/tidy/sources.rs".to_owned();
    PURE.iter()
        .chain(GENERIC)
        .filter(stale)
        .map(|row| Fault { at: at(), what: format!("{row}: no file matches this row; remove it") })
        .collect()
}

fn has_prefix(path: &str, prefixes: &[&str]) -> bool {
    prefixes.iter().any(|prefix| path.starts_with(prefix))
}

fn check_file(file: &Source) -> Vec<Fault> {
    let mut faults = Vec::new();
    let lines = file.text.lines().count();
    if lines > MAX_LINES {
        faults.push(Fault {
            at: file.path.clone(),
            what: format!("{lines} lines, but at most {MAX_LINES} are allowed: split the file"),
        });
    }
    for (index, line) in file.text.lines().enumerate() {
        if let Some(name) = declared_type(line).filter(|name| VAGUE_TYPES.contains(name)) {
            let what = format!("the type `{name}` has a vague name: use a noun that says what it is");
            faults.push(Fault { at: format!("{}:{}", file.path, index + 1), what });
        }
    }
    let (pure, generic) = (has_prefix(&file.path, PURE), has_prefix(&file.path, GENERIC));
    if !(pure || generic) || file.path.ends_with("tests.rs") {
        return faults;
    }
    for (number, line) in product_lines(&file.text) {
        let fault = |what: String| Fault { at: format!("{}:{number}", file.path), what };
        if pure && let Some(word) = IMPURE.iter().find(|word| line.contains(**word)) {
            faults.push(fault(format!("{word} in pure code")));
        }
        if generic && let Some(kind) = KINDS.iter().find(|kind| line.contains(&format!("\"{kind}\""))) {
            faults.push(fault(format!("\"{kind}\" in generic code")));
        }
    }
    faults
}

/// The name of the type that a line declares.
fn declared_type(line: &str) -> Option<&str> {
    // Visibility, such as `pub(in crate::a)`.
    let is_visibility = |word: &&str| word.starts_with("pub") || word.ends_with(')');
    let mut words = line.split_whitespace().skip_while(is_visibility);
    let keyword = words.next()?;
    let is_type = ["enum", "struct", "trait", "type", "union"].contains(&keyword);
    is_type.then(|| words.next()?.split(|c: char| !c.is_alphanumeric()).next()).flatten()
}

/// Lines of a file with their numbers, without comments and the tests at its end.
fn product_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let end = text.find("#[cfg(test)]\nmod ").unwrap_or(text.len());
    let lines = text[..end].lines().enumerate();
    lines.map(|(index, line)| (index + 1, line.split("//").next().unwrap_or(line)))
}

#[cfg(test)]
mod tests {
    use super::super::source;
    use super::*;

    #[test]
    fn clock_in_pure_code_is_reported_with_its_line() {
        let text = "//! Uses no tokio::time.\nfn f() {\n    let now = Instant::now();\n}\n\n#[cfg(test)]\nmod tests {\n    use tokio::x;\n}\n";
        let faults = check(&[source("control-plane/api/src/a.rs", text)]);
        assert_eq!(faults.len(), 1);
        assert_eq!(faults[0].at, "control-plane/api/src/a.rs:3");
        assert_eq!(check(&[source("control-plane/api/src/tests.rs", text)]), []);
        assert_eq!(check(&[source("node-agent/src/main.rs", text)]), []);
    }

    #[test]
    fn kind_in_generic_code_is_reported() {
        let faults = check(&[source(
            "control-plane/registry/src/registry/get.rs",
            "if resource == \"pods\" {}\nlet x = \"podsy\";\n",
        )]);
        assert_eq!(faults.len(), 1);
        assert!(faults[0].what.contains("pods"));
    }

    #[test]
    fn vague_names_of_types_are_reported() {
        let text = "struct Told;\npub(crate) enum Way<'a> {\n    Place,\n}\npub(in crate::a) type Seen = u8;\n\
                    /// struct Made\nstruct Wayland;\nfn made(place: Place) {}\n";
        let faults = check(&[source("node-agent/src/a.rs", text)]);
        let lines: Vec<&str> = faults.iter().map(|fault| fault.at.as_str()).collect();
        assert_eq!(lines, ["node-agent/src/a.rs:1", "node-agent/src/a.rs:2", "node-agent/src/a.rs:5"]);
        assert!(faults[1].what.contains("`Way`"));
    }

    #[test]
    fn too_long_files_are_reported() {
        assert_eq!(check(&[source("x.rs", &"\n".repeat(MAX_LINES))]), []);
        assert_eq!(check(&[source("x.rs", &"\n".repeat(MAX_LINES + 1))]).len(), 1);
    }
}
