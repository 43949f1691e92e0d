//! The verbs of the API, shared by the HTTP handlers and the in-process client. A [`Call`] needs a permit of the gate.

use crate::gate::Permit;
use crate::server::ApiServer;
use serde_json::Value;
use skep_api::patch::PatchType;
use skep_client::DeleteOptions;
use skep_object::{GroupVersionKind, Object, Status};
use skep_registry::action::ActionRequest;
use skep_registry::bodies;
use skep_registry::hooks::Operation;
use skep_registry::registry::{Call, Configuration, Deleted, PatchBody, ReadVersion, ScaleChange, Written};
use skep_registry::request::RequestInfo;
use std::sync::Arc;

/// Attempts to apply to an object that is created and deleted concurrently.
const APPLY_ATTEMPTS: u32 = 8;

/// The kind of a `scale` subresource; none for the object itself and for subresources that are parts of it.
fn scale_kind<'a>(call: &Call<'a>, verb: &str) -> Result<Option<&'a GroupVersionKind>, Status> {
    match call.row.subresource(call.subresource) {
        Some(subresource) if subresource.kind == call.row.gvk => Ok(None),
        Some(subresource) if subresource.name == "scale" => Ok(Some(&subresource.kind)),
        Some(_) => Err(Status::method_not_supported(&call.row.group_resource(), verb)),
        None => Ok(None),
    }
}

impl ApiServer {
    /// Reads an object or its Scale.
    pub(crate) async fn get_object(
        &self,
        call: &Call<'_>,
        read_version: ReadVersion,
    ) -> Result<Arc<Object>, Status> {
        match scale_kind(call, "get")? {
            Some(_) => self.registry.scale(call).await,
            None => self.registry.get(call.row, call.namespace, call.name, read_version).await,
        }
    }

    /// Handles a POST by the action that is registered for it; none if there is no action and the body should be stored.
    pub(crate) async fn perform_action(
        &self,
        call: &Call<'_>,
        info: &RequestInfo,
        body: &Value,
        warnings: &mut Vec<String>,
    ) -> Result<Option<Value>, Status> {
        let Some(action) = self.gate.handlers.action_for(info) else { return Ok(None) };
        // Reviews concern no stored object, and are answered without a quorum, too.
        if call.row.verbs.contains(&"get") {
            self.registry.begin(call).await?;
        }
        let mut body = body.clone();
        if call.subresource.is_empty() {
            skep_registry::registry::meta::wipe(&mut body);
        }
        bodies::apply_defaults(call.row, call.subresource, &mut body)?;
        let write = call.write(Operation::Create, call.name);
        self.registry.admission.admit(&write, &mut body, None, warnings).await?;
        self.registry.admission.validate(&write, Some(&body), None, warnings).await?;
        let request = ActionRequest {
            user: call.user,
            info,
            resource: call.row,
            body,
            dry_run: call.dry_run,
            manager: call.manager,
            term: call.term,
            registry: &self.registry,
        };
        action.perform(request).await.map(Some)
    }

    /// Admission of a connection to a subresource; `options` are those of the connection, without kind. Returns them if
    /// admission has changed them.
    pub(crate) async fn admit_connection(
        &self,
        permit: &Permit<'_>,
        mut options: Value,
        warnings: &mut Vec<String>,
    ) -> Result<Option<Value>, Status> {
        let call = permit.call(false, "");
        if let Some(gvk) = bodies::subresource_kind(call.row, call.subresource) {
            options["apiVersion"] = gvk.api_version().into();
            options["kind"] = gvk.kind.as_ref().into();
        }
        let request = call.write(Operation::Connect, call.name);
        let is_changed = self.registry.admission.admit(&request, &mut options, None, warnings).await?;
        self.registry.admission.validate(&request, Some(&options), None, warnings).await?;
        Ok(is_changed.then_some(options))
    }

    /// Creates an object from a validated body.
    pub(crate) async fn create_object(
        &self,
        call: &Call<'_>,
        body: Value,
        warnings: &mut Vec<String>,
    ) -> Result<Written, Status> {
        if !call.subresource.is_empty() || !call.row.verbs.contains(&"get") {
            return Err(Status::method_not_supported(&call.row.group_resource(), "create"));
        }
        self.registry.begin(call).await?;
        self.registry.create(call, body, warnings).await
    }

    /// Replaces an object or its Scale. Some kinds can also be created this way, if the user has the permission `create`.
    pub(crate) async fn update_object(
        &self,
        call: &Call<'_>,
        info: &RequestInfo,
        body: Value,
        warnings: &mut Vec<String>,
    ) -> Result<Written, Status> {
        let scale = scale_kind(call, "update")?;
        self.registry.begin(call).await?;
        match scale {
            Some(gvk) => {
                let change = ScaleChange::Replace(body);
                let object = self.registry.change_scale(call, gvk, &change, warnings).await?;
                Ok(Written { object, created: false })
            }
            None => {
                let may_create = async {
                    let create = RequestInfo { verb: "create".into(), ..info.clone() };
                    self.gate.authorize_request(call.user, &create).await
                };
                self.registry.update(call, body, may_create, warnings).await
            }
        }
    }

    /// Patches an object or its Scale.
    pub(crate) async fn patch_object(
        &self,
        call: &Call<'_>,
        kind: PatchType,
        patch: PatchBody<'_>,
        warnings: &mut Vec<String>,
    ) -> Result<Written, Status> {
        let scale = scale_kind(call, "patch")?;
        self.registry.begin(call).await?;
        match scale {
            Some(gvk) => {
                let change = ScaleChange::Patch(kind, patch);
                let object = self.registry.change_scale(call, gvk, &change, warnings).await?;
                Ok(Written { object, created: false })
            }
            None => self.registry.patch(call, kind, patch, warnings).await,
        }
    }

    /// Server-side apply. Creates the object if it does not exist and the user has the permission `create`.
    pub(crate) async fn apply_object(
        &self,
        call: &Call<'_>,
        info: &RequestInfo,
        config: Configuration<'_>,
        warnings: &mut Vec<String>,
    ) -> Result<Written, Status> {
        let scale = scale_kind(call, "patch")?;
        self.registry.begin(call).await?;
        if let Some(gvk) = scale {
            let object = self.registry.apply_scale(call, gvk, config, warnings).await?;
            return Ok(Written { object, created: false });
        }
        let mut last = None;
        for _ in 0..APPLY_ATTEMPTS {
            match self.registry.apply(call, config, warnings).await {
                Err(status) if status.is_not_found() && call.subresource.is_empty() => {}
                done => return done,
            }
            config.check_new(call)?;
            let create = RequestInfo { verb: "create".into(), ..info.clone() };
            self.gate.authorize_request(call.user, &create).await?;
            match self.registry.apply_new(call, config, warnings).await {
                Err(status) if status.is_already_exists() => last = Some(status),
                done => return done,
            }
        }
        Err(last.unwrap_or_else(|| Status::stale(&call.row.group_resource(), call.name)))
    }

    /// Deletes an object, or marks it for deletion.
    pub(crate) async fn delete_object(
        &self,
        call: &Call<'_>,
        options: &DeleteOptions,
        warnings: &mut Vec<String>,
    ) -> Result<Deleted, Status> {
        self.registry.begin(call).await?;
        self.registry.delete(call, options, warnings).await
    }
}
