//! Finds admission webhooks whose Service cannot answer, such as those that a removed add-on has left.

use serde_json::Value;
use skep_host::api::Refusal;
use skep_object::json::{list, text};
use skep_object::well_known::SERVICE_NAME;
use skep_views::endpoints::Endpoint;
use skep_views::{EndpointSlice, FromTree as _, Service};
use std::collections::BTreeMap;

/// Reads a path of the API.
type Get<'a> = &'a dyn Fn(&str) -> Result<Value, Refusal>;

/// One warning for each such Service, with its configurations.
pub(super) fn warnings(get: Get<'_>) -> Vec<String> {
    find(get).unwrap_or_else(|refusal| vec![format!("the admission webhooks cannot be checked: {refusal}")])
}

fn find(get: Get<'_>) -> Result<Vec<String>, Refusal> {
    // For each Service: its configurations, and whether they refuse requests without it.
    let mut services = BTreeMap::<[String; 2], BTreeMap<String, bool>>::new();
    for kind in ["mutatingwebhookconfiguration", "validatingwebhookconfiguration"] {
        for config in list(&get(&format!("/apis/admissionregistration.k8s.io/v1/{kind}s"))?, "items") {
            for webhook in list(config, "webhooks") {
                let Some(service) = webhook["clientConfig"].get("service") else { continue };
                let configs = services.entry(["namespace", "name"].map(|key| text(service, key).to_owned()));
                let name = format!("{kind}/{}", text(config, "/metadata/name"));
                *configs.or_default().entry(name).or_default() |= webhook["failurePolicy"] != "Ignore";
            }
        }
    }
    let mut warnings = Vec::new();
    for ([namespace, name], configs) in services {
        let Some(trouble) = trouble(get, &namespace, &name)? else { continue };
        let effect = if configs.values().any(|refuses| *refuses) { "refuse requests" } else { "are skipped" };
        warnings.push(format!(
            "admission webhooks {effect}, because the Service {:?} {trouble}: repair its add-on or, if that was removed, run \
             `kubectl delete` for {}",
            format!("{namespace}/{name}"),
            Vec::from_iter(configs.into_keys()).join(" ")
        ));
    }
    Ok(warnings)
}

fn trouble(get: Get<'_>, namespace: &str, name: &str) -> Result<Option<&'static str>, Refusal> {
    const MISSING: Option<&str> = Some("does not exist");
    // A configuration may have any text there, which must not become a path.
    if !namespace.chars().chain(name.chars()).all(|c| c.is_ascii_alphanumeric() || c == '-') {
        return Ok(MISSING);
    }
    let service = match get(&format!("/api/v1/namespaces/{namespace}/services/{name}")) {
        Err(refusal) if refusal.code == 404 => return Ok(MISSING),
        service => Service::from_tree(&service?),
    };
    let slices = get(&format!(
        "/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices?labelSelector={SERVICE_NAME}%3D{name}"
    ))?;
    let is_ready = |slice: &Value| EndpointSlice::from_tree(slice).endpoints.iter().any(Endpoint::is_ready);
    let may_answer = service.spec.kind == "ExternalName" || list(&slices, "items").iter().any(is_ready);
    Ok((!may_answer).then_some("has no ready endpoint"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn webhooks_whose_service_cannot_answer_are_named() {
        for (name, policy, expected) in [
            ("ready", "Fail", ""),
            ("external", "Fail", ""),
            ("gone", "Fail", "refuse requests, because the Service \"a/gone\" does not exist"),
            ("../ready", "Fail", "for mutatingwebhookconfiguration/c validatingwebhookconfiguration/c"),
            ("down", "Ignore", "are skipped, because the Service \"a/down\" has no ready endpoint"),
            ("unreadable", "Fail", "cannot be checked"),
        ] {
            let webhook = json!({"failurePolicy": policy, "clientConfig": {"service": {"namespace": "a", "name": name}}});
            let by_url = json!({"clientConfig": {"url": "https://h"}});
            let refusal = |code| Err(Refusal { code, message: String::new() });
            let found = warnings(&|path| match path.rsplit('/').next().unwrap() {
                "gone" => refusal(404),
                "unreadable" => refusal(503),
                "external" => Ok(json!({"spec": {"type": "ExternalName"}})),
                last if last.ends_with("configurations") => {
                    Ok(json!({"items": [{"metadata": {"name": "c"}, "webhooks": [webhook, by_url]}]}))
                }
                last => Ok(
                    json!({"items": [{"endpoints": [{"conditions": {"ready": last.ends_with("ready")}}]}]}),
                ),
            });
            assert_eq!(found.len(), usize::from(!expected.is_empty()), "{found:?}");
            assert!(found.concat().contains(expected), "{found:?}");
        }
    }
}
