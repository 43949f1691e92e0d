//! Finds the parameter objects of a policy for a request.

use super::configuration::{Binding, Policy};
use serde_json::Value;
use skep_api::Resource;
use skep_object::{Object, Status};
use skep_registry::cache::Caches;
use std::sync::Arc;

/// The row that serves a policy's parameters; none if it has no parameters. An error has upstream's words.
pub(super) fn row_of(policy: &Policy, caches: &Caches) -> Result<Option<Arc<Resource>>, String> {
    let Some(kind) = &policy.param_kind else { return Ok(None) };
    match caches.table().by_kind(kind) {
        Some(row) => Ok(Some(row.clone())),
        None => {
            let (group, version, kind) = (&kind.group, &kind.version, &kind.kind);
            Err(format!("failed to find resource referenced by paramKind: '{group}/{version}, Kind={kind}'"))
        }
    }
}

/// The objects that a binding refers to, in the version of `row`: for each, the policy is evaluated once. A policy without
/// parameters is evaluated with null. `namespace` is that of the request. An error has upstream's words.
pub(super) async fn collect(
    row: Option<&Resource>,
    binding: &Binding,
    namespace: &str,
    caches: &Caches,
) -> Result<Vec<Value>, String> {
    let (Some(row), Some(params)) = (row, &binding.params) else { return Ok(vec![Value::Null]) };
    let namespace = match (row.namespaced(), params.namespace.as_str(), namespace) {
        (true, "", "") => {
            let why =
                "cannot use namespaced paramRef in policy binding that matches cluster-scoped resources";
            return Err(why.to_owned());
        }
        (true, "", namespace) | (true, namespace, _) => namespace,
        (false, "", _) => "",
        (false, ..) => {
            return Err("paramRef.namespace must not be provided for a cluster-scoped `paramKind`".to_owned());
        }
    };
    let describe = |why: Status| why.message;
    let found: Vec<Arc<Object>> = if !params.name.is_empty() {
        caches.latest(row, namespace, &params.name).map_err(describe)?.into_iter().collect()
    } else if let Some(selector) = &params.selector {
        let mut all = caches.peek_all(&row.stored_in(), Some(namespace));
        all.retain(|object| selector.matches(&object.meta().labels));
        all
    } else {
        return Err("one of name or selector must be provided".to_owned());
    };
    if found.is_empty() && params.is_required {
        return Err("no params found for policy binding with `Deny` parameterNotFoundAction".to_owned());
    }
    let found: Vec<Value> = found.iter().map(|object| object.value()).collect();
    match &row.stored {
        Some(form) if !found.is_empty() => form.convert.to_served(found).await.map_err(describe),
        _ => Ok(found),
    }
}
