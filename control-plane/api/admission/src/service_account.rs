//! ServiceAccount: sets the service account of pods and mounts its token, unless automounting is disabled. Accounts can limit the
//! Secrets that their pods use.

use super::{forbidden, is, list, list_mut, text};
use serde_json::{Value, json};
use skep_object::pod::refs;
use skep_object::{Object, Status};
use skep_registry::hooks::{Operation, WriteRequest};
use skep_views::accounts::ServiceAccount;
use skep_views::pod_details::Container;
use skep_views::{FromTree as _, PodDetails, Reference, View as _};

/// The default account.
pub(crate) const DEFAULT: &str = "default";
/// Mount path of token, CA and namespace.
const MOUNT_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// Name prefix of the token volume.
const VOLUME: &str = "kube-api-access-";
/// Requested lifetime of the projected token, in seconds.
const TOKEN_SECONDS: i64 = 3607;

/// Whether a write creates a pod or adds containers to it.
pub(crate) fn applies_to(request: &WriteRequest<'_>) -> bool {
    match request.operation {
        Operation::Create => is(request, "", "pods"),
        Operation::Update => is(request, "", "pods/ephemeralcontainers"),
        Operation::Delete | Operation::Connect => false,
    }
}

/// The name of a pod's service account; none for a mirror pod.
pub(crate) fn account_name(pod: &Value) -> Option<String> {
    if refs::is_mirror(pod) {
        return None;
    }
    let name = text(pod, "/spec/serviceAccountName");
    Some(if name.is_empty() { DEFAULT } else { name }.to_owned())
}

/// Applies a service account to a new pod. `random` is used for the name of the token volume.
pub(crate) fn admit(
    request: &WriteRequest<'_>,
    pod: &mut Value,
    account: Option<&Object>,
    random: &str,
) -> Result<(), Status> {
    if refs::is_mirror(pod) {
        return check_mirror(request, pod);
    }
    let name = account_name(pod).unwrap_or_default();
    let account = read(request, &name, account)?;
    let Some(spec) = pod.get_mut("spec").filter(|s| s.is_object()) else { return Ok(()) };
    spec["serviceAccountName"] = name.as_str().into();
    // Deprecated alias of the field.
    spec["serviceAccount"] = name.as_str().into();
    let flag = spec.get("automountServiceAccountToken").and_then(Value::as_bool);
    if flag.or(account.mounts_token).unwrap_or(true) {
        mount(spec, random);
    }
    let secrets = &account.image_pull_secrets;
    if list(spec, "/imagePullSecrets").is_empty() && !secrets.is_empty() {
        spec["imagePullSecrets"] = secrets.iter().map(|secret| json!({"name": secret.name})).collect();
    }
    refuse(request, &name, unlisted_secret(&account, pod))
}

/// Checks a new pod, or the ephemeral containers that are added to one, when no webhook can change them any more.
pub(crate) fn check(request: &WriteRequest<'_>, pod: &Value, account: Option<&Object>) -> Result<(), Status> {
    let (is_new, is_mirror) = (request.operation == Operation::Create, refs::is_mirror(pod));
    if is_new && is_mirror {
        return check_mirror(request, pod);
    }
    let name = text(pod, "/spec/serviceAccountName");
    // Mirror pods have no service account, and so no ephemeral containers.
    if is_mirror || name.is_empty() {
        let why = format!("no service account specified for pod {}/{}", request.namespace, request.name);
        return Err(forbidden(request, why));
    }
    let account = read(request, name, account)?;
    let reference = if is_new {
        unlisted_secret(&account, pod)
    } else if limits_secrets(&account) {
        unlisted_variable(
            &account,
            &PodDetails::from_tree(pod).spec.ephemeral_containers,
            "ephemeral container",
        )
    } else {
        None
    };
    refuse(request, name, reference)
}

fn read(request: &WriteRequest<'_>, name: &str, account: Option<&Object>) -> Result<ServiceAccount, Status> {
    let missing = || {
        let why = format!(
            "error looking up service account {}/{name}: serviceaccount {name:?} not found",
            request.namespace
        );
        forbidden(request, why)
    };
    account.map(ServiceAccount::decode).ok_or_else(missing)
}

/// Rejects a pod that refers to a Secret which its account does not list.
fn refuse(request: &WriteRequest<'_>, account: &str, reference: Option<String>) -> Result<(), Status> {
    let Some(what) = reference else { return Ok(()) };
    let why = format!("{what} is not allowed because service account {account} does not list it");
    Err(forbidden(request, why))
}

/// Whether pods may only use the Secrets that the account lists. Go parses these values as true.
fn limits_secrets(account: &ServiceAccount) -> bool {
    let enforces = account.metadata.annotations.get("kubernetes.io/enforce-mountable-secrets");
    matches!(enforces, Some("1" | "t" | "T" | "true" | "TRUE" | "True"))
}

/// A reference to a Secret that the pod may not use. As upstream, only volumes of the type `secret`, variables and credentials
/// for registries are checked.
fn unlisted_secret(account: &ServiceAccount, pod: &Value) -> Option<String> {
    if !limits_secrets(account) {
        return None;
    }
    let spec = PodDetails::from_tree(pod).spec;
    let mut volumes = spec.volumes.iter().filter_map(|volume| Some(&volume.secret.as_ref()?.name));
    let volume = volumes.find(|name| !name.is_empty() && !is_listed(&account.secrets, name));
    let mut pulls = spec.image_pull_secrets.iter().map(|secret| &secret.name);
    volume
        .map(|name| format!("volume with secret.secretName={name:?}"))
        .or_else(|| unlisted_variable(account, &spec.init_containers, "init container"))
        .or_else(|| unlisted_variable(account, &spec.containers, "container"))
        .or_else(|| {
            let name = pulls.find(|name| !is_listed(&account.image_pull_secrets, name))?;
            Some(format!("imagePullSecret {name:?}"))
        })
}

/// The same for the variables of the containers in a list.
fn unlisted_variable(account: &ServiceAccount, containers: &[Container], kind: &str) -> Option<String> {
    containers.iter().find_map(|container| {
        let single = container.env.iter().map(|one| &one.secret);
        let all = container.env_from.iter().map(|one| &one.secret);
        let mut names = single.chain(all).filter(|name| !name.is_empty());
        let name = names.find(|name| !is_listed(&account.secrets, name))?;
        Some(format!("{kind} {} with variables of Secret {name:?}", container.name))
    })
}

fn is_listed(secrets: &[Reference], name: &str) -> bool {
    secrets.iter().any(|secret| secret.name == name)
}

fn check_mirror(request: &WriteRequest<'_>, pod: &Value) -> Result<(), Status> {
    if !text(pod, "/spec/serviceAccountName").is_empty() {
        return Err(forbidden(request, "a mirror pod may not reference service accounts"));
    }
    let volumes = PodDetails::from_tree(pod).spec.volumes;
    if refs::secrets(pod).next().is_some() || volumes.iter().any(|volume| volume.secret.is_some()) {
        return Err(forbidden(request, "a mirror pod may not reference secrets"));
    }
    let mut sources = volumes.iter().flat_map(|volume| volume.projections.iter());
    if sources.any(|source| source.token.is_some()) {
        return Err(forbidden(request, "a mirror pod may not use ServiceAccountToken volume projections"));
    }
    Ok(())
}

fn mount(spec: &mut Value, random: &str) {
    let existing = list(spec, "/volumes")
        .iter()
        .map(|v| text(v, "/name"))
        .find(|n| n.starts_with(VOLUME))
        .map(str::to_owned);
    let volume = existing.clone().unwrap_or_else(|| format!("{VOLUME}{}", suffix(random)));
    let mut needed = false;
    for key in ["initContainers", "containers"] {
        for container in spec.get_mut(key).and_then(Value::as_array_mut).into_iter().flatten() {
            if list(container, "/volumeMounts").iter().any(|m| text(m, "/mountPath") == MOUNT_PATH) {
                continue;
            }
            if let Some(mounts) = list_mut(container, "volumeMounts") {
                mounts.push(json!({"name": volume, "readOnly": true, "mountPath": MOUNT_PATH}));
                needed = true;
            }
        }
    }
    if needed
        && existing.is_none()
        && let Some(volumes) = list_mut(spec, "volumes")
    {
        volumes.push(json!({"name": volume, "projected": {"defaultMode": 420, "sources": [
            {"serviceAccountToken": {"expirationSeconds": TOKEN_SECONDS, "path": "token"}},
            {"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
            {"downwardAPI": {"items": [
                {"path": "namespace", "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.namespace"}}]}},
        ]}}));
    }
}

/// A suffix of five characters from upstream's alphabet for generated names.
fn suffix(random: &str) -> String {
    const ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
    let digits: Vec<usize> = random.chars().filter_map(|c| c.to_digit(16)).map(|d| d as usize).collect();
    digits
        .chunks(2)
        .take(5)
        .map(|pair| ALPHABET[pair.iter().fold(0, |n, d| n * 16 + d) % ALPHABET.len()] as char)
        .collect()
}
