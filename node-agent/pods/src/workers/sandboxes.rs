//! What a sandbox needs besides the pod's spec: the runtime handler of its RuntimeClass, and its user namespace.

use crate::workers::context::Context;
use k8s_openapi::api::core::v1::{Pod, PodSpec};
use skep_pods_lifecycle::pod::sandbox::{check_hostname, id, needs_pause};
use skep_pods_lifecycle::pod::user_namespace::{self, Mapping};
use skep_shim_names::{FASTEST, WITH_PAUSE};

/// The runtime handler of the pod's RuntimeClass; empty for the runtime's default.
async fn handler(cx: &Context, spec: &PodSpec) -> Result<String, String> {
    let Some(class) = spec.runtime_class_name.as_deref().filter(|name| !name.is_empty()) else {
        return Ok(String::new());
    };
    cx.api.runtime_handler(class).await.map_err(|status| {
        if status.is_not_found() {
            format!("runtimeclass.node.k8s.io {class:?} not found")
        } else {
            format!("failed to lookup RuntimeClass {class}: {}", status.message)
        }
    })
}

/// The handler for a pod that Skep's shim would not run. Only that shim makes crun treat containers as runc does.
async fn handler_with_pause(cx: &Context, wanted: &str) -> Result<String, String> {
    let is_fastest = match wanted {
        "" => cx.rt.default_handler().await.map_err(|error| error.to_string())?.as_deref() == Some(FASTEST),
        name => name == FASTEST,
    };
    Ok(if is_fastest { WITH_PAUSE } else { wanted }.to_owned())
}

/// Runtime handler and users of a new sandbox. Fails if the pod would run without the isolation or the hostname that it asks for.
pub(crate) async fn prepare(cx: &Context, pod: &Pod) -> Result<(String, Option<Mapping>), String> {
    let Some(spec) = &pod.spec else { return Ok((String::new(), None)) };
    check_hostname(pod, &cx.node)?;
    let wanted = handler(cx, spec).await?;
    let handler = if needs_pause(spec) { handler_with_pause(cx, &wanted).await? } else { wanted.clone() };
    if !user_namespace::is_required(spec) {
        return Ok((handler, None));
    }
    let features = cx.rt.features().await.map_err(|error| error.to_string())?;
    let refusal = |handler: &str| user_namespace::refusal(spec, handler, &features, cx.machine.kernel);
    if let Some(why) = refusal(&handler) {
        // The message names the handler that the pod has asked for.
        return Err(refusal(&wanted).unwrap_or(why));
    }
    let users = cx.user_namespaces.get_or_choose(id(pod).uid)?;
    Ok((handler, Some(users)))
}

/// The users of an existing sandbox. One that was started by a version without user namespaces has none, and its containers are restarted
/// as they were.
pub(crate) async fn users(cx: &Context, pod: &Pod, sandbox: &str) -> Result<Option<Mapping>, String> {
    if !pod.spec.as_ref().is_some_and(user_namespace::is_required) {
        return Ok(None);
    }
    if let Some(users) = cx.user_namespaces.get(id(pod).uid)? {
        return Ok(Some(users));
    }
    let status = cx.rt.sandbox_status(sandbox).await.map_err(|error| error.to_string())?;
    if user_namespace::has_own(&status) {
        return Err("the record of the pod's users is missing; delete the pod and create it again".to_owned());
    }
    Ok(None)
}

/// Whether the runtime can make mounts read-only with everything below them, for the containers of a sandbox.
pub(crate) async fn has_recursive_read_only(cx: &Context, sandbox: &str) -> Result<bool, String> {
    let status = cx.rt.sandbox_status(sandbox).await.map_err(|error| error.to_string())?;
    let features = cx.rt.features().await.map_err(|error| error.to_string())?;
    Ok(features.handler(&status.runtime_handler).is_some_and(|handler| handler.recursive_read_only))
}
