//! PodSecurity: enforces the pod security levels in a namespace's labels. Violations of `enforce` are rejected (pods only),
//! violations of `warn` produce warnings, and those of `audit` annotations in the audit log (pods and workloads). Without a label
//! for a mode, the defaults of the cluster apply.

use super::{Settings, forbidden, is, text};
use serde_json::Value;
use skep_kinds::podsecurity::{self, Level, LevelVersion, Policy, Version};
use skep_metrics::{Exposition, Numbers};
use skep_object::{FieldError, Object, Status, version};
use skep_registry::annotations::annotate;
use skep_registry::hooks::{Operation, WriteRequest};
use skep_views::{FromTree as _, Header, PodDetails, View as _};
use std::borrow::Cow;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

/// Maximum number of existing pods that are checked when the level of a namespace changes.
const MOST_PODS: usize = 3000;

/// Kinds that contain a pod template, and its path.
const TEMPLATES: [(&str, &str, &str); 9] = [
    ("", "pods", ""),
    ("", "replicationcontrollers", "/spec/template"),
    ("", "podtemplates", "/template"),
    ("apps", "replicasets", "/spec/template"),
    ("apps", "deployments", "/spec/template"),
    ("apps", "statefulsets", "/spec/template"),
    ("apps", "daemonsets", "/spec/template"),
    ("batch", "jobs", "/spec/template"),
    ("batch", "cronjobs", "/spec/jobTemplate/spec/template"),
];

/// Subresources of pods that do not affect pod security.
const HARMLESS: [&str; 8] =
    ["exec", "attach", "binding", "eviction", "log", "portforward", "proxy", "status"];

/// The path of the pod template in the written object; none if pod security does not apply.
pub(crate) fn applies_to(request: &WriteRequest<'_>) -> Option<&'static str> {
    let row = request.resource;
    let (_, plural, at) =
        TEMPLATES.iter().find(|(group, plural, _)| row.gvk.group == *group && row.plural == *plural)?;
    let skipped = if *plural == "pods" {
        HARMLESS.contains(&request.subresource)
    } else {
        !request.subresource.is_empty()
    };
    (request.operation != Operation::Delete && !skipped).then_some(*at)
}

/// Audit annotations: the reason of an exemption, the enforced level, and the violations of `audit`.
const EXEMPT: &str = "pod-security.kubernetes.io/exempt";
const ENFORCED: &str = "pod-security.kubernetes.io/enforce-policy";
const VIOLATIONS: &str = "pod-security.kubernetes.io/audit-violations";

/// Counts decisions, with upstream's names and labels.
pub(crate) struct Metrics {
    evaluations: Numbers<7>,
    exemptions: Numbers<3>,
}

impl Default for Metrics {
    fn default() -> Self {
        let metrics = Metrics {
            evaluations: Numbers::counter(
                "pod_security_evaluations_total",
                [
                    "decision",
                    "mode",
                    "policy_level",
                    "policy_version",
                    "request_operation",
                    "resource",
                    "subresource",
                ],
                "Decisions of Pod Security. The modes audit and warn count only violations.",
            ),
            exemptions: Numbers::counter(
                "pod_security_exemptions_total",
                ["request_operation", "resource", "subresource"],
                "Requests that are exempt from Pod Security.",
            ),
        };
        // So that an alert sees the first exempt pod.
        metrics.exemptions.add(["create", "pod", ""], 0);
        metrics
    }
}

/// The labels `request_operation`, `resource` and `subresource`.
fn labels_of<'a>(request: &WriteRequest<'a>) -> [&'a str; 3] {
    let operation = if request.operation == Operation::Create { "create" } else { "update" };
    let resource = if request.resource.plural == "pods" { "pod" } else { "controller" };
    [operation, resource, request.subresource]
}

impl Metrics {
    fn evaluated(&self, request: &WriteRequest<'_>, mode: &str, policy: LevelVersion, is_allowed: bool) {
        let named = match policy.version {
            _ if policy.level == Level::Privileged => Version::Latest.to_string(),
            // Labels of namespaces can name any version, and must not add series without a bound.
            Version::Minor(minor) if version::MINOR.parse().is_ok_and(|own: u32| minor > own) => {
                "future".to_owned()
            }
            known => known.to_string(),
        };
        let (decision, level) = (if is_allowed { "allow" } else { "deny" }, policy.level.to_string());
        let [operation, resource, subresource] = labels_of(request);
        self.evaluations
            .add([decision, mode, level.as_str(), named.as_str(), operation, resource, subresource], 1);
    }

    pub(crate) fn expose(&self, out: &mut Exposition) {
        self.evaluations.expose(out);
        self.exemptions.expose(out);
    }
}

/// The label with the enforced level of a namespace.
const ENFORCE: &str = "pod-security.kubernetes.io/enforce";

type Labels = BTreeMap<Box<str>, Box<str>>;

/// The policy of a namespace with these labels, and the errors of invalid ones. Without a label for `enforce`, the stricter of the
/// cluster's default level and that of the configuration applies.
fn policy_of(namespace: &str, labels: &Labels, settings: &Settings) -> (Policy, Vec<FieldError>) {
    let defaults = settings.configuration.pod_security_defaults;
    let is_stricter = |level: &Level| defaults.is_none_or(|defaults| *level > defaults.enforce.level);
    let level =
        settings.pod_security(namespace).filter(|level| is_stricter(level) && !labels.contains_key(ENFORCE));
    let mut labels = Cow::Borrowed(labels);
    if let Some(level) = level {
        labels.to_mut().insert(ENFORCE.into(), level.to_string().into());
    }
    let (own, errors) = Policy::of_labels(&labels);
    (defaults.map_or(own, |defaults| with_defaults(own, &labels, defaults)), errors)
}

/// Completes the policy of a namespace's labels by the defaults of the configuration.
fn with_defaults(own: Policy, labels: &Labels, defaults: Policy) -> Policy {
    let has = |name: &str| labels.contains_key(&*format!("pod-security.kubernetes.io/{name}"));
    let complete = |mode: &str, own: LevelVersion, default: LevelVersion| LevelVersion {
        level: if has(mode) { own.level } else { default.level },
        version: if has(&format!("{mode}-version")) { own.version } else { default.version },
    };
    let enforce = complete("enforce", own.enforce, defaults.enforce);
    // Without a label of its own, `warn` has followed a label for `enforce`.
    let follows = !has("warn") && own.warn.level > defaults.warn.level;
    Policy {
        enforce,
        audit: complete("audit", own.audit, defaults.audit),
        warn: complete("warn", own.warn, if follows { enforce } else { defaults.warn }),
    }
}

fn is_among(names: &[String], name: &str) -> bool {
    names.iter().any(|one| one == name)
}

/// Checks a pod or a pod template against the levels of its namespace.
pub(crate) fn check(
    request: &WriteRequest<'_>,
    at: &str,
    new: &Value,
    old: Option<&Object>,
    namespace: Option<&Object>,
    (settings, metrics): (&Settings, &Metrics),
    warnings: &mut Vec<String>,
) -> Result<(), Status> {
    let exemptions = &settings.configuration.exemptions;
    let is_exempt = |reason: &str, names: &[String], name: &str| {
        let is_listed = is_among(names, name);
        if is_listed {
            annotate(EXEMPT.to_owned(), || reason.to_owned());
            metrics.exemptions.add(labels_of(request), 1);
        }
        is_listed
    };
    if is_exempt("namespace", &exemptions.namespaces, request.namespace)
        || is_exempt("user", &exemptions.users, &request.user.name)
    {
        return Ok(());
    }
    let Some(namespace) = namespace else {
        return Err(Status::internal(format!("failed to lookup namespace {:?}", request.namespace)));
    };
    let (policy, _) = policy_of(request.namespace, &namespace.meta().labels, settings);
    let pod = at.is_empty();
    if pod && policy.is_unrestricted() {
        annotate(ENFORCED.to_owned(), || policy.enforce.to_string());
        metrics.evaluated(request, "enforce", policy.enforce, true);
        return Ok(());
    }
    if !pod && [policy.audit, policy.warn].iter().all(|mode| mode.level == Level::Privileged) {
        return Ok(());
    }
    let Some(tree) = new.pointer(at).filter(|tree| !tree.is_null()) else { return Ok(()) };
    let spec = tree.get("spec").unwrap_or(&Value::Null);
    if pod
        && let Some(old) = old
        && !podsecurity::may_change_violations(spec, old.value().get("spec").unwrap_or(&Value::Null))
    {
        return Ok(());
    }
    if is_exempt("runtimeClass", &exemptions.runtime_classes, text(spec, "runtimeClassName")) {
        return Ok(());
    }
    let broken = |mode: &str, level: LevelVersion| {
        let found = podsecurity::violations(level, tree.pointer("/metadata/annotations"), spec);
        if mode == "enforce" || !found.is_empty() {
            metrics.evaluated(request, mode, level, found.is_empty());
        }
        (!found.is_empty()).then(|| format!("PodSecurity \"{level}\": {}", podsecurity::detailed(&found)))
    };
    if let Some(why) = broken("audit", policy.audit) {
        annotate(VIOLATIONS.to_owned(), || format!("would violate {why}"));
    }
    if pod {
        annotate(ENFORCED.to_owned(), || policy.enforce.to_string());
        if let Some(why) = broken("enforce", policy.enforce) {
            return Err(forbidden(request, format!("violates {why}")));
        }
    }
    warnings.extend(broken("warn", policy.warn).map(|why| format!("would violate {why}")));
    Ok(())
}

/// Validates the pod security labels of a namespace. `pods` lists its pods.
pub(crate) fn check_namespace(
    request: &WriteRequest<'_>,
    new: &Value,
    old: Option<&Object>,
    pods: impl FnOnce() -> Vec<Arc<Object>>,
    settings: &Settings,
    warnings: &mut Vec<String>,
) -> Result<(), Status> {
    if request.operation == Operation::Delete || !is(request, "", "namespaces") {
        return Ok(());
    }
    let labels = Header::from_tree(new).metadata.labels;
    let labels: Labels = labels.iter().map(|(key, value)| (key.into(), value.into())).collect();
    let (policy, errors) = policy_of(request.name, &labels, settings);
    let before = old.map(|old| policy_of(request.name, &old.meta().labels, settings));
    // Existing errors may stay.
    if !errors.is_empty() && before.as_ref().is_none_or(|(_, old)| *old != errors) {
        return Err(Status::invalid(&request.resource.gvk, request.name, &errors));
    }
    let exemptions = &settings.configuration.exemptions;
    if is_among(&exemptions.namespaces, request.name) {
        let is_new = before.is_none_or(|(before, _)| before != policy);
        if is_new && !Policy::of_labels(&labels).0.is_unrestricted() {
            warnings.push(format!(
                "namespace {:?} is exempt from Pod Security by admission-control-config-file, so its labels have no effect",
                request.name
            ));
        }
        return Ok(());
    }
    let Some((before, _)) = before else { return Ok(()) };
    let (enforce, was) = (policy.enforce, before.enforce);
    if enforce == was
        || enforce.level == Level::Privileged
        || (enforce.version == was.version && enforce.level <= was.level)
    {
        return Ok(());
    }
    let (mut pods, classes) = (pods(), &exemptions.runtime_classes);
    if !classes.is_empty() {
        pods.retain(|pod| {
            !is_among(classes, &PodDetails::decode(pod).spec.runtime_class_name.unwrap_or_default())
        });
    }
    warnings.extend(existing_pod_warnings(request.name, enforce, pods));
    Ok(())
}

/// Warnings about existing pods when a namespace gets a stricter level.
fn existing_pod_warnings(namespace: &str, enforce: LevelVersion, pods: Vec<Arc<Object>>) -> Vec<String> {
    // One pod per controller first: the others most likely have the same spec.
    let mut seen = HashSet::new();
    let (first, rest): (Vec<_>, Vec<_>) = pods.into_iter().partition(|pod| match pod.meta().controller() {
        Some(owner) => seen.insert(owner.uid.clone()),
        None => true,
    });
    let (all, mut found) = (first.len() + rest.len(), BTreeMap::<String, (String, usize)>::new());
    for pod in first.iter().chain(&rest).take(MOST_PODS) {
        let tree = pod.value();
        let spec = tree.get("spec").unwrap_or(&Value::Null);
        let broken = podsecurity::violations(enforce, tree.pointer("/metadata/annotations"), spec);
        if broken.is_empty() {
            continue;
        }
        let name = pod.meta().name.to_string();
        let (least, count) = found.entry(podsecurity::reasons(&broken)).or_insert((name.clone(), 0));
        *count += 1;
        if name < *least {
            *least = name;
        }
    }
    let mut out = Vec::new();
    if all > MOST_PODS {
        out.push(format!(
            "new PodSecurity enforce level only checked against the first {MOST_PODS} of {all} existing pods"
        ));
    }
    if !found.is_empty() {
        out.push(format!(
            "existing pods in namespace {namespace:?} violate the new PodSecurity enforce level \"{enforce}\""
        ));
    }
    let mut lines: Vec<String> = found
        .into_iter()
        .map(|(reasons, (name, count))| match count {
            1 => format!("{name}: {reasons}"),
            2 => format!("{name} (and 1 other pod): {reasons}"),
            _ => format!("{name} (and {} other pods): {reasons}", count - 1),
        })
        .collect();
    lines.sort();
    out.append(&mut lines);
    out
}
