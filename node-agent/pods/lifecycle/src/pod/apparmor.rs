//! AppArmor profiles of containers.
//! Source: `pkg/security/apparmor`, kubelet `lifecycle/handlers.go`.

use super::admit::{Rejection, is_new};
use super::spec::ephemeral;
use k8s_cri::v1 as cri;
use k8s_cri::v1::security_profile::ProfileType;
use k8s_openapi::api::core::v1::{Container, Pod};

/// Annotation with the profile of a container, before its name.
const ANNOTATION: &str = "container.apparmor.security.beta.kubernetes.io/";

/// The profile of a container for the runtime: its own, else the one in the pod's annotation, else the pod's. `None`: the runtime's
/// default, where AppArmor is enabled.
pub fn profile(pod: &Pod, c: &Container) -> Result<Option<cri::SecurityProfile>, String> {
    let of_pod = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref());
    let of_pod = of_pod.and_then(|context| context.app_armor_profile.as_ref());
    let own = c.security_context.as_ref().and_then(|context| context.app_armor_profile.as_ref());
    let annotation =
        pod.metadata.annotations.as_ref().and_then(|all| all.get(&format!("{ANNOTATION}{}", c.name)));
    let (kind, local) = match (own, annotation.map(String::as_str), of_pod) {
        (Some(field), ..) | (None, None, Some(field)) => {
            (field.type_.as_str(), field.localhost_profile.as_deref().unwrap_or_default())
        }
        (None, Some("runtime/default"), _) => ("RuntimeDefault", ""),
        (None, Some("unconfined"), _) => ("Unconfined", ""),
        (None, Some(text), _) => match text.strip_prefix("localhost/") {
            Some(name) => ("Localhost", name),
            None => return Err(format!("invalid AppArmor profile name: {text:?}")),
        },
        (None, None, None) => return Ok(None),
    };
    let kind = match kind {
        "RuntimeDefault" => ProfileType::RuntimeDefault,
        "Unconfined" => ProfileType::Unconfined,
        "Localhost" if !local.trim().is_empty() => ProfileType::Localhost,
        "Localhost" => return Err("the name of the localhost profile is missing".to_owned()),
        other => return Err(format!("unknown type of an AppArmor profile: {other:?}")),
    };
    Ok(Some(cri::SecurityProfile { profile_type: i32::from(kind), localhost_ref: local.to_owned() }))
}

/// Why the node cannot confine a new pod as it asks for.
pub fn refusal(pod: &Pod, is_enabled: bool) -> Option<Rejection> {
    let spec = pod.spec.as_ref().filter(|_| is_new(pod))?;
    let debuggers = spec.ephemeral_containers.iter().flatten().map(ephemeral);
    let mut all = spec.init_containers.iter().flatten().chain(&spec.containers).cloned().chain(debuggers);
    let why = all.find_map(|container| match profile(pod, &container) {
        Err(why) => Some(why),
        Ok(Some(profile)) if profile.profile_type != i32::from(ProfileType::Unconfined) && !is_enabled => {
            Some("AppArmor is not enabled on the host".to_owned())
        }
        Ok(_) => None,
    })?;
    Some(Rejection::new("AppArmor", format!("Cannot enforce AppArmor: {why}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn pod(of_pod: Value, own: Value, annotation: Option<&str>) -> Pod {
        let annotations = annotation.map(|text| json!({format!("{ANNOTATION}c"): text}));
        let pod = json!({"metadata": {"annotations": annotations}, "spec": {
            "securityContext": {"appArmorProfile": of_pod},
            "containers": [{"name": "c", "securityContext": {"appArmorProfile": own}}]}});
        serde_json::from_value(pod).unwrap()
    }

    fn profile_of(pod: &Pod) -> Option<(ProfileType, String)> {
        let profile = profile(pod, &pod.spec.as_ref().unwrap().containers[0]).unwrap()?;
        Some((profile.profile_type(), profile.localhost_ref))
    }

    #[test]
    fn the_most_specific_profile_applies() {
        let (default, none) = (json!({"type": "RuntimeDefault"}), Value::Null);
        let own = json!({"type": "Localhost", "localhostProfile": "own"});
        let local = |name: &str| Some((ProfileType::Localhost, name.to_owned()));
        let runtime = Some((ProfileType::RuntimeDefault, String::new()));
        for (pod, expected) in [
            (pod(none.clone(), none.clone(), None), None),
            (pod(default.clone(), none.clone(), None), runtime.clone()),
            (pod(default.clone(), own.clone(), Some("unconfined")), local("own")),
            (pod(default.clone(), none.clone(), Some("localhost/old")), local("old")),
            (pod(none.clone(), none.clone(), Some("runtime/default")), runtime),
            (pod(default, none, Some("unconfined")), Some((ProfileType::Unconfined, String::new()))),
        ] {
            assert_eq!(profile_of(&pod), expected, "{pod:?}");
        }
    }

    #[test]
    fn pods_are_refused_where_their_profile_cannot_apply() {
        let message = |pod: &Pod, is_enabled| refusal(pod, is_enabled).map(|rejection| rejection.message);
        let default = json!({"type": "RuntimeDefault"});
        let confined = pod(default.clone(), Value::Null, None);
        let off = Some("Cannot enforce AppArmor: AppArmor is not enabled on the host".to_owned());
        assert_eq!(message(&confined, false), off);
        assert_eq!(refusal(&confined, false).unwrap().reason, "AppArmor");
        assert_eq!(message(&confined, true), None);
        assert_eq!(message(&pod(Value::Null, json!({"type": "Unconfined"}), None), false), None);
        assert_eq!(message(&pod(Value::Null, Value::Null, None), false), None);
        for bad in ["localhost/", "other"] {
            assert!(message(&pod(Value::Null, Value::Null, Some(bad)), true).is_some(), "{bad}");
        }
        // Pods that already run are not stopped.
        let mut running = confined;
        running.status = Some(serde_json::from_value(json!({"phase": "Running"})).unwrap());
        assert_eq!(message(&running, false), None);
    }
}
