//! Subresources whose POST changes the object: `pods/binding` and `pods/eviction`.

use crate::gate::Handlers;
use serde_json::{Value, json};
use skep_api::Resource;
use skep_kinds::pod;
use skep_macros::dyn_async;
use skep_object::json::text;
use skep_object::{GroupVersionKind, Status};
use skep_registry::action::{Action, ActionRequest};
use skep_registry::hooks::Origin;
use skep_registry::registry::Call;
use std::sync::Arc;

/// The response to a successful POST without an object.
pub(crate) fn success() -> Value {
    json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201})
}

/// The row of pods, and the name of the pod: if the path contains none, as for `bindings`, it is taken from the body.
pub(crate) fn pods(request: &ActionRequest<'_>) -> Result<(Arc<Resource>, String), Status> {
    let table = request.registry.caches().table();
    let row = table.by_kind(&GroupVersionKind::new("", "v1", "Pod")).ok_or_else(Status::unknown_path)?;
    let body_name = text(&request.body, "/metadata/name");
    let name = if request.info.name.is_empty() { body_name } else { &request.info.name };
    if !body_name.is_empty() && body_name != name {
        return Err(Status::bad_request(format!(
            "the name of the object ({body_name}) does not match the name on the URL ({name})"
        )));
    }
    let namespace = text(&request.body, "/metadata/namespace");
    if !namespace.is_empty() && namespace != request.info.namespace {
        return Err(Status::bad_request(
            "the namespace of the provided object does not match the namespace sent on the request",
        ));
    }
    Ok((row.clone(), name.to_owned()))
}

/// `pods/binding`.
struct Bind;

#[dyn_async]
impl Action for Bind {
    async fn perform(&self, request: ActionRequest<'_>) -> Result<Value, Status> {
        let (row, name) = pods(&request)?;
        let call = Call {
            user: request.user,
            row: &row,
            subresource: "binding",
            namespace: &request.info.namespace,
            name: &name,
            dry_run: request.dry_run,
            manager: request.manager,
            origin: Origin::Server,
            term: request.term,
        };
        if request.info.name.is_empty() {
            // Bindings have no name, so nothing has looked at the pod yet.
            request.registry.begin(&call).await?;
        }
        let body = &request.body;
        let change = |old: &Value| pod::bind(old, body, jiff::Timestamp::now()).map(|new| (new, Vec::new()));
        request.registry.change(&call, &|_, old| change(old), &mut Vec::new()).await?;
        Ok(success())
    }
}

/// Registers the subresources.
pub fn register(handlers: &mut Handlers) {
    let bind = Arc::new(Bind);
    handlers.action("", "pods", "binding", bind.clone());
    handlers.action("", "bindings", "", bind);
    handlers.action("", "pods", "eviction", Arc::new(crate::server::eviction::Evict));
}
