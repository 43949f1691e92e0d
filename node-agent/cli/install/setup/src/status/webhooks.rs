//! Finds admission webhooks whose Service cannot answer, such as those that a removed add-on has left.

use serde_json::Value;
use skep_local_node::api::Refusal;
use skep_object::well_known::SERVICE_NAME;
use skep_views::endpoints::Endpoint;
use skep_views::webhooks::WebhookConfiguration;
use skep_views::{EndpointSlice, FromTree as _, Service, Text, items};
use std::collections::{BTreeMap, BTreeSet};

/// Reads a path of the API.
type Get<'a> = &'a dyn Fn(&str) -> Result<Value, Refusal>;

/// The webhooks that call a Service.
#[derive(Default)]
struct Callers {
    /// Their configurations, as `KIND/NAME`.
    configurations: BTreeSet<String>,
    /// Whether one of them refuses requests without the Service.
    refuses_requests: bool,
}

/// Why a Service cannot answer.
#[derive(Debug, thiserror::Error)]
enum Unavailable {
    #[error("does not exist")]
    Missing,
    #[error("has no ready endpoint")]
    NoReadyEndpoint,
}

/// One warning for each such Service, with its configurations.
pub(super) fn warnings(get: Get<'_>) -> Vec<String> {
    check_services(get)
        .unwrap_or_else(|refusal| vec![format!("the admission webhooks cannot be checked: {refusal}")])
}

fn check_services(get: Get<'_>) -> Result<Vec<String>, Refusal> {
    let mut warnings = Vec::new();
    for ((namespace, name), callers) in called_services(get)? {
        let Some(unavailable) = why_unavailable(get, &namespace, &name)? else { continue };
        let effect = if callers.refuses_requests { "refuse requests" } else { "are skipped" };
        warnings.push(format!(
            "admission webhooks {effect}, because the Service {:?} {unavailable}: repair its add-on or, if that was removed, run \
             `kubectl delete` for {}",
            format!("{namespace}/{name}"),
            Vec::from_iter(callers.configurations).join(" ")
        ));
    }
    Ok(warnings)
}

/// The Services that webhooks call, by namespace and name.
fn called_services(get: Get<'_>) -> Result<BTreeMap<(Text, Text), Callers>, Refusal> {
    let mut services = BTreeMap::<_, Callers>::new();
    for kind in ["mutatingwebhookconfiguration", "validatingwebhookconfiguration"] {
        let list = get(&format!("/apis/admissionregistration.k8s.io/v1/{kind}s"))?;
        for WebhookConfiguration { name, webhooks } in items(&list) {
            for webhook in webhooks {
                let Some(service) = &webhook.client.service else { continue };
                let callers = services
                    .entry((Text::from(&*service.namespace), Text::from(&*service.name)))
                    .or_default();
                callers.configurations.insert(format!("{kind}/{name}"));
                callers.refuses_requests |= webhook.failure_policy != "Ignore";
            }
        }
    }
    Ok(services)
}

/// `None` if the Service may answer.
fn why_unavailable(get: Get<'_>, namespace: &str, name: &str) -> Result<Option<Unavailable>, Refusal> {
    // A configuration may have any text there, which must not become a path.
    if !namespace.chars().chain(name.chars()).all(|c| c.is_ascii_alphanumeric() || c == '-') {
        return Ok(Some(Unavailable::Missing));
    }
    let service = match get(&format!("/api/v1/namespaces/{namespace}/services/{name}")) {
        Err(refusal) if refusal.code == 404 => return Ok(Some(Unavailable::Missing)),
        service => Service::from_tree(&service?),
    };
    let slices = items::<EndpointSlice>(&get(&format!(
        "/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices?labelSelector={SERVICE_NAME}%3D{name}"
    ))?);
    let has_ready_endpoint = slices.iter().flat_map(|slice| &slice.endpoints).any(Endpoint::is_ready);
    Ok((service.spec.kind != "ExternalName" && !has_ready_endpoint).then_some(Unavailable::NoReadyEndpoint))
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
