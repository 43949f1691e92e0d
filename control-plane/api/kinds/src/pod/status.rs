//! Validation of a pod's status.

use serde_json::{Value, json};
use skep_object::FieldError;
use skep_object::names::{dns1123_label, dns1123_subdomain};
use skep_object::validation::{At, Errors, same, text, user_id};
use std::collections::{BTreeMap, BTreeSet};

/// Validates an update of `status`.
pub(super) fn validate(errors: &mut Errors, new: &Value, old: &Value) {
    let (new_root, old_root) = (At::root(new), At::root(old));
    let (status, before) = (new_root.get("status"), old_root.get("status"));
    let spec = old_root.get("spec");
    for condition in status.get("conditions").items() {
        let generation = condition.get("observedGeneration");
        if generation.int().is_some_and(|g| g < 0) {
            errors.invalid(&generation, "must be a non-negative integer");
        }
        let kind = condition.get("type").text();
        if !matches!(kind, "PodScheduled" | "Ready" | "Initialized") {
            for message in text::qualified_name(kind) {
                errors.push(FieldError::invalid(condition.path().child("Type"), kind.into(), message));
            }
        }
    }
    let nominated = status.get("nominatedNodeName");
    if nominated.text() != before.get("nominatedNodeName").text() && !nominated.text().is_empty() {
        errors.text(&nominated, dns1123_subdomain(nominated.text(), false));
        if !spec.get("nodeName").text().is_empty() {
            errors.forbidden(&nominated, "may not be set on pods that are already bound to a node");
        }
    }
    let generation = status.get("observedGeneration");
    if generation.int().is_some_and(|g| g < 0) {
        errors.invalid(&generation, "must be a non-negative integer");
    }
    errors.immutable(&status.get("qosClass"), &before.get("qosClass"));
    for (statuses, containers) in [
        ("containerStatuses", "containers"),
        ("initContainerStatuses", "initContainers"),
        ("ephemeralContainerStatuses", ""),
    ] {
        transitions(errors, &status.get(statuses), &before.get(statuses), &spec, containers);
        reports(errors, &status.get(statuses), &spec, containers);
    }
    addresses(errors, &status.get("podIPs"));
    let hosts = status.get("hostIPs");
    if let Some(first) = hosts.items().next() {
        let first = first.get("ip");
        if first.text() != status.get("hostIP").text() {
            errors.invalid(&first, "must be equal to `hostIP`");
        }
    }
    addresses(errors, &hosts);
    // Nodes may not change these two, so an error that is stored would keep them from writing any status.
    let changed = |field: &str| !same(status.get(field).value(), before.get(field).value());
    if changed("resourceClaimStatuses") {
        claims(errors, &status.get("resourceClaimStatuses"), &spec);
    }
    if changed("extendedResourceClaimStatus") {
        extended_claim(errors, &status.get("extendedResourceClaimStatus"), &spec);
    }
}

/// Makes `podIP` the first of `podIPs`. If they differ, `podIP` wins, because old clients only change that.
pub(super) fn sync_addresses(pod: &mut Value) {
    let Some(status) = pod.get_mut("status").and_then(Value::as_object_mut) else { return };
    let is_set = |ip: &&Value| ip.as_str().is_some_and(|ip| !ip.is_empty());
    let first = status.get("podIPs").and_then(|all| all.get(0)?.get("ip")).filter(is_set).cloned();
    match (status.get("podIP").filter(is_set).cloned(), first) {
        (Some(one), first) if first.as_ref() != Some(&one) => {
            status.insert("podIPs".into(), json!([{"ip": one}]));
        }
        (None, Some(first)) => {
            status.insert("podIP".into(), first);
        }
        _ => {}
    }
}

fn claims(errors: &mut Errors, list: &At<'_, '_>, spec: &At<'_, '_>) {
    let known: BTreeSet<&str> =
        spec.get("resourceClaims").items().map(|claim| claim.get("name").text()).collect();
    let mut seen = BTreeSet::new();
    for entry in list.items() {
        let (name, claim) = (entry.get("name"), entry.get("resourceClaimName"));
        if !known.contains(name.text()) {
            errors.invalid(&name, "must match the name of an entry in `spec.resourceClaims`");
        }
        if !seen.insert(name.text()) {
            errors.duplicate(&name);
        }
        if claim.present() {
            errors.text(&claim, dns1123_subdomain(claim.text(), false));
        }
    }
}

/// The resources of the containers in these lists of a spec, by name.
fn resources_by_name<'v>(spec: &At<'v, '_>, lists: &[&str]) -> BTreeMap<&'v str, Option<&'v Value>> {
    let mut all = BTreeMap::new();
    for list in lists {
        all.extend(spec.get(list).items().map(|c| (c.get("name").text(), c.get("resources").value())));
    }
    all
}

fn is_requested(resources: Option<&Value>, name: &str) -> bool {
    resources.and_then(|resources| resources.get("requests")?.get(name)).is_some()
}

/// Validates the claim that the scheduler has made for extended resources.
fn extended_claim(errors: &mut Errors, at: &At<'_, '_>, spec: &At<'_, '_>) {
    if !at.present() {
        return;
    }
    let containers = resources_by_name(spec, &["initContainers", "containers"]);
    let mappings = at.get("requestMappings");
    if mappings.is_empty() {
        errors.required(&mappings, "at least one request mapping is required");
    }
    let mut seen = BTreeSet::new();
    for mapping in mappings.items() {
        let parts = ["containerName", "resourceName", "requestName"].map(|field| mapping.get(field));
        let [container, resource, request] = &parts;
        match containers.get(container.text()) {
            None => errors.invalid(container, "must match the name of a container or init container"),
            Some(resources) if !is_requested(*resources, resource.text()) => {
                errors.invalid(resource, "must match a resource that the container requests");
            }
            Some(_) => {}
        }
        errors.text(&at.get("requestName").with_value(request.value()), dns1123_label(request.text(), false));
        if !seen.insert(parts.map(|part| part.text())) {
            parts.iter().for_each(|part| errors.duplicate(part));
        }
    }
    errors.required_text(&at.get("resourceClaimName"), |name| dns1123_subdomain(name, false));
}

/// Validates the users and devices in the statuses of one list of containers, which is empty for the ephemeral ones.
fn reports(errors: &mut Errors, statuses: &At<'_, '_>, spec: &At<'_, '_>, containers: &str) {
    let resources = resources_by_name(spec, &[containers]);
    for status in statuses.items() {
        let (user, devices) = (status.get("user"), status.get("allocatedResourcesStatus"));
        let linux = user.get("linux");
        if linux.present() && spec.get("os").get("name").text() == "windows" {
            errors.forbidden(&linux, "cannot be set for a windows pod");
        } else {
            errors.in_range(&linux.get("uid"), 0, u32::MAX.into());
            user_id(errors, &linux.get("gid"));
            linux.get("supplementalGroups").items().for_each(|group| user_id(errors, &group));
        }
        if devices.is_empty() {
            continue;
        }
        if containers.is_empty() {
            errors.forbidden(&devices, "must not be specified in container status");
        } else {
            device_health(errors, &devices, resources.get(status.get("name").text()).copied());
        }
    }
}

/// Maximum length of a message about the health of a device, in characters.
const HEALTH_MESSAGE_MAX: usize = 1024;

/// Validates what a container reports about its devices. `resources` is none if the spec has no such container.
fn device_health(errors: &mut Errors, list: &At<'_, '_>, resources: Option<Option<&Value>>) {
    let claims = resources.flatten().and_then(|resources| resources.get("claims")?.as_array());
    let claims: BTreeSet<String> = (claims.into_iter().flatten().map(At::root))
        .map(|claim| match claim.get("request").text() {
            "" => format!("claim:{}", claim.get("name").text()),
            request => format!("claim:{}/{request}", claim.get("name").text()),
        })
        .collect();
    for entry in list.items() {
        let name = entry.get("name");
        if resources.is_some_and(|own| !claims.contains(name.text()) && !is_requested(own, name.text())) {
            errors.invalid(
                &name,
                "must match a resource request of the container, or 'claim:NAME[/REQUEST]' of a claim",
            );
        }
        let mut seen = BTreeSet::new();
        for device in entry.get("resources").items() {
            let (id, health, message) =
                (device.get("resourceID"), device.get("health"), device.get("message"));
            let known = ["Healthy", "Unhealthy", "Unknown"];
            if !known.contains(&health.text()) {
                errors.not_supported(&health, &known);
            }
            if message.present() && message.is_empty() {
                errors.required(&message, "must be non-empty if specified");
            } else if message.text().chars().count() > HEALTH_MESSAGE_MAX {
                errors.push(FieldError::too_long(message.path(), HEALTH_MESSAGE_MAX));
            }
            if !seen.insert(id.text()) {
                errors.duplicate(&id);
            }
        }
    }
}

/// Whether a container can have all others restarted, whatever their own policies are.
fn restarts_all(spec: &At<'_, '_>) -> bool {
    ["initContainers", "containers"].iter().any(|containers| {
        let list = spec.get(containers);
        list.items().any(|container| {
            let rules = container.get("restartPolicyRules");
            rules.items().any(|rule| rule.get("action").text() == "RestartAllContainers")
        })
    })
}

/// Terminated containers that will not restart must stay terminated.
fn transitions(errors: &mut Errors, new: &At<'_, '_>, old: &At<'_, '_>, spec: &At<'_, '_>, containers: &str) {
    if restarts_all(spec) {
        return;
    }
    let running = new.items().filter(|now| !now.get("state").get("terminated").present());
    let running: BTreeSet<&str> = running.map(|now| now.get("name").text()).collect();
    let list = spec.get(containers);
    let by_name = list.by("name");
    for (i, before) in old.items().enumerate() {
        let state = before.get("state");
        let ended = state.get("terminated");
        if !ended.present() {
            continue;
        }
        let name = before.get("name").text();
        let restarts = |container| may_restart(spec, container, ended.get("exitCode").int().unwrap_or(0));
        if running.contains(name) && !by_name.get(name).is_some_and(restarts) {
            let path = new.path().index(i).child("state");
            errors.push(FieldError::forbidden(path, "may not be transitioned to non-terminated state"));
        }
    }
}

/// Whether a container that terminated with `code` restarts.
fn may_restart(spec: &At<'_, '_>, container: &At<'_, '_>, code: i64) -> bool {
    for rule in container.get("restartPolicyRules").items() {
        let codes = rule.get("exitCodes");
        let values = codes.get("values");
        let listed = values.items().any(|v| v.int() == Some(code));
        let hit = if codes.get("operator").text() == "In" { listed } else { !listed };
        if hit && matches!(rule.get("action").text(), "Restart" | "RestartAllContainers") {
            return true;
        }
    }
    let (own, pod) = (container.get("restartPolicy").text(), spec.get("restartPolicy").text());
    match if own.is_empty() { pod } else { own } {
        "Always" => true,
        "OnFailure" => code != 0,
        _ => false,
    }
}

/// Validates the addresses of a pod or its host: at most one per family.
fn addresses(errors: &mut Errors, list: &At<'_, '_>) {
    for entry in list.items() {
        let ip = entry.get("ip").text();
        for message in text::ip(ip) {
            errors.push(FieldError::invalid(entry.path(), ip.into(), message));
        }
    }
    let ipv6_count = list.items().filter(|e| e.get("ip").text().contains(':')).count();
    if list.len() > 2 || (list.len() == 2 && ipv6_count != 1) {
        errors.invalid(list, "may specify no more than one IP for each IP family");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(status: Value) -> Value {
        let resources =
            json!({"requests": {"example.com/gpu": "1"}, "claims": [{"name": "c", "request": "r"}]});
        json!({"spec": {"containers": [{"name": "a", "resources": resources}]}, "status": status})
    }

    fn refused(new: &Value, old: &Value) -> String {
        let mut errors = Errors::new();
        validate(&mut errors, new, old);
        errors.done().iter().map(|error| error.path.as_str()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn devices_in_a_status_are_those_of_the_spec() {
        let health = |name: &str, health: &str| {
            let devices = json!([{"name": name, "resources": [{"resourceID": "d", "health": health}]}]);
            json!({"containerStatuses": [{"name": "a", "allocatedResourcesStatus": devices}]})
        };
        let mapping = |container: &str, resource: &str| {
            let mappings =
                json!([{"containerName": container, "resourceName": resource, "requestName": "r"}]);
            json!({"extendedResourceClaimStatus": {"resourceClaimName": "claim", "requestMappings": mappings}})
        };
        for (status, wrong) in [
            (health("example.com/gpu", "Healthy"), ""),
            (health("claim:c/r", "Unknown"), ""),
            (health("claim:c", "Healthy"), "allocatedResourcesStatus[0].name"),
            (health("example.com/gpu", "Fine"), "resources[0].health"),
            (mapping("a", "example.com/gpu"), ""),
            (mapping("b", "example.com/gpu"), "requestMappings[0].containerName"),
            (mapping("a", "example.com/other"), "requestMappings[0].resourceName"),
        ] {
            let found = refused(&pod(status), &pod(json!({})));
            assert!(found.ends_with(wrong) && found.is_empty() == wrong.is_empty(), "{wrong}: {found}");
        }
    }

    #[test]
    fn stored_claim_statuses_do_not_keep_a_node_from_reporting() {
        let stored = pod(json!({"resourceClaimStatuses": [{"name": "unknown"}]}));
        assert_eq!(refused(&stored, &pod(json!({}))), "status.resourceClaimStatuses[0].name");
        assert_eq!(refused(&stored, &stored), "");
    }
}
