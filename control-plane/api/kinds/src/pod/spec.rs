//! Validation of a pod's spec, in a Pod or a template.

use super::container::{self, Pod};
use super::volume::Volumes;
use super::{security, windows};
use crate::placement;
use skep_object::FieldError;
use skep_object::budget::{MAX_TEXT, cut_owned};
use skep_object::names::{dns1123_label, dns1123_subdomain, dns1123_subdomain_with_underscores};
use skep_object::pod::amounts::{self, Part};
use skep_object::validation::resources::{self, Level};
use skep_object::validation::{At, Errors, ip, labels, text};
use std::collections::{BTreeMap, BTreeSet};

/// Validates a pod's spec. `name` is the pod's name; `None` in a template.
pub(crate) fn validate(errors: &mut Errors, spec: &At<'_, '_>, name: Option<&str>) {
    let grace = spec.get("terminationGracePeriodSeconds");
    if !grace.present() {
        errors.required(&grace, "");
    }
    let list = spec.get("volumes");
    let volumes = Volumes::validate(errors, &list, name.unwrap_or_default());
    let host_users = spec.get("hostUsers");
    let os = spec.get("os");
    let restart_policy = spec.get("restartPolicy");
    let pod = Pod {
        volumes: &volumes,
        grace: grace.int(),
        os: os.get("name").text(),
        restart_policy: restart_policy.text(),
        host_users: !host_users.present() || host_users.is_true(),
    };
    container::containers(errors, spec, &pod);
    container::init_containers(errors, spec, &pod);
    container::ephemeral_containers(errors, spec, &pod);
    pod_resources(errors, spec);
    host_network(errors, spec, name.is_some());
    errors.one_of(&restart_policy, &["Always", "OnFailure", "Never"]);
    errors.one_of(&spec.get("dnsPolicy"), &["ClusterFirstWithHostNet", "ClusterFirst", "Default", "None"]);
    labels(errors, &spec.get("nodeSelector"));
    security::pod(errors, spec);
    placement::affinity(errors, &spec.get("affinity"));
    dns_config(errors, spec);
    gates(errors, spec);
    placement::spread_constraints(errors, &spec.get("topologySpreadConstraints"));
    if !pod.host_users {
        without_host_users(errors, spec);
    }
    for (field, rule) in [
        ("serviceAccountName", dns1123_subdomain as fn(&str, bool) -> Vec<String>),
        ("nodeName", dns1123_subdomain),
        ("hostname", dns1123_label),
        ("subdomain", dns1123_label),
        ("priorityClassName", dns1123_subdomain),
    ] {
        errors.optional_text(&spec.get(field), |text| rule(text, false));
    }
    let runtime = spec.get("runtimeClassName");
    if runtime.present() {
        errors.text(&runtime, dns1123_subdomain(runtime.text(), false));
    }
    hostname_override(errors, spec);
    errors.in_range(&spec.get("activeDeadlineSeconds"), 1, i64::from(i32::MAX));
    placement::tolerations(errors, &spec.get("tolerations"));
    for alias in spec.get("hostAliases").items() {
        ip(errors, &alias.get("ip"));
        for name in alias.get("hostnames").items() {
            errors.text(&name, dns1123_subdomain(name.text(), false));
        }
    }
    errors.optional_one_of(&spec.get("preemptionPolicy"), &["PreemptLowerPriority", "Never"]);
    let overhead = spec.get("overhead");
    if let Some(fixed) = overhead.value() {
        let limits = serde_json::json!({"limits": fixed});
        resources::requirements(errors, &overhead.with_value(Some(&limits)), resources::Level::Container);
    }
    if os.present() {
        let name = os.get("name");
        if name.text().is_empty() {
            errors.required(&name, "");
        } else if !matches!(name.text(), "linux" | "windows") {
            errors.push(FieldError::not_supported(os.path(), name.json(), &["linux", "windows"]));
        }
    }
    resource_claims(errors, spec);
    windows::host_process(errors, spec);
    match pod.os {
        "windows" => windows::reject_linux_fields(errors, spec),
        "linux" => windows::reject_windows_options(errors, spec),
        _ => {}
    }
}

/// Validates resource claims, and that containers refer to existing ones.
fn resource_claims(errors: &mut Errors, spec: &At<'_, '_>) {
    let claims = spec.get("resourceClaims");
    let mut names = BTreeSet::new();
    for claim in claims.items() {
        let name = claim.get("name");
        if name.text().is_empty() {
            errors.required(&name, "");
        } else if !names.insert(name.text()) {
            errors.push(FieldError::duplicate(name.path(), name.text().into()));
        } else {
            errors.text(&name, dns1123_label(name.text(), false));
        }
        let (of_claim, of_template) =
            (claim.get("resourceClaimName"), claim.get("resourceClaimTemplateName"));
        match (of_claim.present(), of_template.present()) {
            (true, true) => errors.invalid(
                &claim,
                "at most one of `resourceClaimName` or `resourceClaimTemplateName` may be specified",
            ),
            (false, false) => errors
                .invalid(&claim, "must specify one of: `resourceClaimName`, `resourceClaimTemplateName`"),
            _ => {}
        }
        for at in [&of_claim, &of_template] {
            if at.present() {
                errors.text(at, dns1123_subdomain(at.text(), false));
            }
        }
    }
    for_each_container(spec, |container| {
        let resources = container.get("resources");
        let used = resources.get("claims");
        // The requests that are used of each claim. The empty one stands for all of them.
        let mut seen: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for claim in used.items() {
            let (name, request) = (claim.get("name"), claim.get("request"));
            if name.text().is_empty() {
                errors.required(&claim, "");
                continue;
            }
            if !request.text().is_empty() {
                errors.text(&request, dns1123_label(request.text(), false));
            }
            let requests = seen.entry(name.text()).or_default();
            if requests.contains("") || (request.text().is_empty() && !requests.is_empty()) {
                errors.push(FieldError::duplicate(claim.path(), name.text().into()));
            } else if requests.contains(request.text()) {
                let both = format!("{}/{}", name.text(), request.text());
                errors.push(FieldError::duplicate(claim.path(), both.into()));
            }
            requests.insert(request.text());
            if !names.contains(name.text()) && !errors.is_full() {
                let mut known = "must be one of the names in pod.spec.resourceClaims".to_owned();
                if names.is_empty() {
                    known.push_str(" which is empty");
                } else {
                    let list: Vec<&str> = names.iter().copied().collect();
                    known.push_str(&format!(": {}", list.join(", ")));
                }
                let error = FieldError::not_found(claim.path(), name.text().into());
                errors.push(FieldError { detail: cut_owned(known, MAX_TEXT), ..error });
            }
        }
    });
}

pub(super) fn for_each_container(spec: &At<'_, '_>, mut visit: impl FnMut(&At<'_, '_>)) {
    for field in ["initContainers", "containers", "ephemeralContainers"] {
        spec.get(field).items().for_each(|container| visit(&container));
    }
}

/// Validates the resources of the whole pod, which must cover those of its containers.
fn pod_resources(errors: &mut Errors, spec: &At<'_, '_>) {
    let at = spec.get("resources");
    if !at.present() {
        return;
    }
    if spec.get("os").get("name").text() == "windows" {
        return errors.forbidden(&at, "may not be set for a windows pod");
    }
    let claims = at.get("claims");
    if claims.present() {
        errors.forbidden(&claims, "claims may not be set for Resources at pod-level");
    }
    resources::requirements(errors, &at, Level::Pod);
    for (field, part) in [("requests", Part::Requests), ("limits", Part::Limits)] {
        let own = at.get(field);
        for (name, sum) in amounts::of_containers(spec, part) {
            // Other limits may be overcommitted.
            let must_cover = field == "requests" || name.starts_with("hugepages-");
            if must_cover && resources::quantity(own.get(&name).value()).is_some_and(|own| sum > own) {
                errors.invalid(
                    &own.key(&name),
                    format!("must be greater than or equal to aggregate container {field} of {sum}"),
                );
            }
        }
    }
    let limits = amounts::amounts(at.get("limits").value());
    for (index, container) in spec.get("containers").items().enumerate() {
        for (name, own) in amounts::amounts(container.get("resources").get("limits").value()) {
            if let Some(limit) = limits.get(&name).filter(|limit| own > **limit) {
                let path = at.path().child("containers").index(index).key(&name).child("limits");
                let why = format!("must be less than or equal to pod limits of {limit}");
                errors.push(FieldError::invalid(path, own.to_string().into(), why));
            }
        }
    }
}

fn host_network(errors: &mut Errors, spec: &At<'_, '_>, is_pod: bool) {
    if !spec.get("hostNetwork").is_true() {
        return;
    }
    for container in spec.get("containers").items() {
        for port in container.get("ports").items() {
            let host = port.get("hostPort");
            let number = host.int().unwrap_or(0);
            if (is_pod || number != 0) && number != port.get("containerPort").int().unwrap_or(0) {
                let why = "must match `containerPort` when `hostNetwork` is true";
                errors.push(FieldError::invalid(host.path(), number.into(), why));
            }
        }
    }
}

fn without_host_users(errors: &mut Errors, spec: &At<'_, '_>) {
    // Upstream writes two of these with a capital letter.
    for (field, shown) in [("hostNetwork", "hostNetwork"), ("hostPID", "HostPID"), ("hostIPC", "HostIPC")] {
        if spec.get(field).is_true() {
            errors.push(FieldError::forbidden(spec.path().child(shown), "when `hostUsers` is false"));
        }
    }
    for_each_container(spec, |container| {
        let devices = container.get("volumeDevices");
        if !devices.is_empty() {
            errors.forbidden(&devices, "when `hostUsers` is false");
        }
    });
}

fn hostname_override(errors: &mut Errors, spec: &At<'_, '_>) {
    let at = spec.get("hostnameOverride");
    if !at.present() {
        return;
    }
    if spec.get("setHostnameAsFQDN").is_true() {
        errors.forbidden(&at, "may not be specified when setHostnameAsFQDN is true");
    }
    if spec.get("hostNetwork").is_true() {
        errors.forbidden(&at, "may not be specified when hostNetwork is true");
    }
    if at.text().len() > 64 {
        errors.push(FieldError::too_long(at.path(), 64));
    }
    errors.text(&at, dns1123_subdomain(at.text(), false));
}

/// Limits of a resolver: name servers, search domains, and characters of search domains.
const NAMESERVERS_MAX: usize = 3;
const SEARCHES_MAX: usize = 32;
const SEARCH_CHARACTERS_MAX: usize = 2048;

fn dns_config(errors: &mut Errors, spec: &At<'_, '_>) {
    let at = spec.get("dnsConfig");
    let (servers, searches) = (at.get("nameservers"), at.get("searches"));
    if spec.get("dnsPolicy").text() == "None" {
        if !at.present() {
            return errors.required(&at, "must provide `dnsConfig` when `dnsPolicy` is None");
        }
        if servers.is_empty() {
            let why = "must provide at least one DNS nameserver when `dnsPolicy` is None";
            return errors.required(&servers, why);
        }
    }
    if servers.len() > NAMESERVERS_MAX {
        errors.invalid(&servers, format!("must not have more than {NAMESERVERS_MAX} nameservers"));
    }
    for server in servers.items() {
        ip(errors, &server);
    }
    if searches.len() > SEARCHES_MAX {
        errors.invalid(&searches, format!("must not have more than {SEARCHES_MAX} search paths"));
    }
    if searches.texts().collect::<Vec<_>>().join(" ").len() > SEARCH_CHARACTERS_MAX {
        errors.invalid(
            &searches,
            format!(
                "must not have more than {SEARCH_CHARACTERS_MAX} characters (including spaces) in the search list"
            ),
        );
    }
    for search in searches.items() {
        let name = search.text().strip_suffix('.').unwrap_or(search.text());
        // A search domain may be `.`, and its labels may contain underscores (KEP-4427).
        if search.text() != "." {
            for why in dns1123_subdomain_with_underscores(name) {
                errors.push(FieldError::invalid(search.path(), name.into(), why));
            }
        }
    }
    let options = at.get("options");
    for option in options.items() {
        if option.get("name").text().is_empty() {
            errors.required(&option, "must not be empty");
        }
    }
}

fn gates(errors: &mut Errors, spec: &At<'_, '_>) {
    for gate in spec.get("readinessGates").items() {
        let kind = gate.get("conditionType");
        errors.text(&kind, text::qualified_name(kind.text()));
    }
    let mut seen = BTreeSet::new();
    for gate in spec.get("schedulingGates").items() {
        let name = gate.get("name");
        for message in text::qualified_name(name.text()) {
            errors.push(FieldError::invalid(gate.path(), name.text().into(), message));
        }
        if !seen.insert(name.text()) {
            errors.push(FieldError::duplicate(gate.path(), name.text().into()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::messages;
    use serde_json::json;

    #[test]
    fn a_container_uses_each_request_of_a_claim_once() {
        for (requests, twice) in [
            (["a", "b"], None),
            (["a", "a"], Some("gpu/a")),
            (["", "a"], Some("gpu")),
            (["a", ""], Some("gpu")),
            (["", ""], Some("gpu")),
        ] {
            let claims = requests.map(|request| json!({"name": "gpu", "request": request}));
            let spec = json!({
                "resourceClaims": [{"name": "gpu", "resourceClaimName": "gpu"}],
                "containers": [{"resources": {"claims": claims}}],
            });
            let mut errors = Errors::new();
            resource_claims(&mut errors, &At::root(&spec));
            let expected =
                twice.map(|what| format!("containers[0].resources.claims[1]: Duplicate value: {what:?}"));
            assert_eq!(messages(&errors.done()), expected.unwrap_or_default(), "{requests:?}");
        }
    }
}
