//! Handles resource requests: parses options and bodies, calls the verb, and builds the response.
//!
//! Generic: it names no kind.

use super::watch;
use crate::audit::Recorder;
use crate::compact;
use crate::gate::Permit;
use crate::http::accept::{self, Accept, AcceptedFormats, Form, Offer};
use crate::http::list::ListPieces;
use crate::http::options::{self, Deletion};
use crate::http::response::{self, Shape};
use crate::http::table::IncludeObject;
use crate::http::{Peer, body};
use crate::server::ApiServer;
use bytes::Bytes;
use futures::FutureExt;
use http::{HeaderMap, Request, Response};
use serde_json::{Value, json};
use skep_api::patch::PatchType;
use skep_api::schema::FieldValidation;
use skep_api::{Flag, Resource};
use skep_object::budget::note;
use skep_object::decode::{Format, decode};
use skep_object::{GroupVersionKind, Object, Status};
use skep_registry::bodies;
use skep_registry::hooks::{Body, Origin};
use skep_registry::registry::{Call, Configuration, Deleted, Listing, PatchBody, Written, large};
use skep_registry::request::{RequestInfo, param};
use std::pin::pin;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// A resource request and the negotiated response format.
struct RequestContext<'a> {
    row: &'a Arc<Resource>,
    permit: &'a Permit<'a>,
    info: &'a RequestInfo,
    query: &'a str,
    accept: Accept,
    include: IncludeObject,
    /// Format of errors.
    error_format: Accept,
    /// Records the request, if the audit policy demands it.
    audit: Option<&'a Recorder>,
    encoded_lists: &'a Arc<Semaphore>,
}

impl RequestContext<'_> {
    fn shape(&self) -> Shape<'_> {
        Shape { row: self.row, subresource: &self.info.subresource, include: self.include }
    }

    fn call<'a>(&'a self, dry_run: bool, manager: &'a str) -> Call<'a> {
        let call = self.permit.call(dry_run, manager);
        Call { origin: Origin::Client(self.query), ..call }
    }

    /// An error response with its warnings.
    fn failed(&self, status: Status, warnings: &[String]) -> Result<Response<Body>, Status> {
        if warnings.is_empty() {
            return Err(status);
        }
        if let Some(audit) = self.audit {
            audit.failure(&status);
        }
        let mut response = response::status(&self.error_format, &status);
        response::warn(&mut response, warnings);
        Ok(response)
    }

    /// The response to a write.
    fn written(
        &self,
        written: Result<Written, Status>,
        warnings: &[String],
    ) -> Result<Response<Body>, Status> {
        match written {
            Ok(written) => self.object(if written.created { 201 } else { 200 }, &written.object, warnings),
            Err(status) => self.failed(status, warnings),
        }
    }

    fn object(&self, code: u16, object: &Arc<Object>, warnings: &[String]) -> Result<Response<Body>, Status> {
        if let Some(audit) = self.audit.filter(|audit| audit.wants_response()) {
            audit.response(response::object_bytes(&self.accept.line(), self.shape(), object, true)?);
        }
        let mut response = response::object(code, &self.accept, self.shape(), object)?;
        response::warn(&mut response, warnings);
        Ok(response)
    }

    async fn list(&self, listing: Listing) -> Result<Response<Body>, Status> {
        if let Some(audit) = self.audit.filter(|audit| audit.wants_response()) {
            audit.list(|edit| {
                ListPieces::new(&self.accept.line(), self.shape(), listing.clone()).edited(edit)
            });
        }
        response::list(&self.accept, self.shape(), listing, self.encoded_lists).await
    }

    fn value(&self, code: u16, accept: &Accept, value: &Value) -> Response<Body> {
        if let Some(audit) = self.audit {
            audit.response_tree(value);
        }
        response::value(code, accept, value)
    }

    /// Records the object in the request body.
    fn record(&self, object: &Value) {
        if let Some(audit) = self.audit {
            audit.request_object(object);
        }
    }

    /// Records the patch in the request body.
    fn record_patch(&self, patch: &Value) {
        if let Some(audit) = self.audit {
            audit.request_patch(patch);
        }
    }
}

/// Negotiates the format of the response.
fn negotiate(
    row: &Resource,
    info: &RequestInfo,
    accepted_formats: &AcceptedFormats,
) -> Result<Accept, Status> {
    let kind = row.subresource(&info.subresource).map_or(&row.gvk, |subresource| &subresource.kind);
    let is_readable = row.verbs.contains(&"get");
    let offer = Offer {
        protobuf: skep_api::protobuf::is_known(&kind.api_version(), &kind.kind),
        partial: is_readable,
        table: is_readable,
        watched: matches!(info.verb.as_str(), "list" | "watch"),
    };
    let accept = accepted_formats.choose(offer)?;
    let refuse = |form: &str, why: &str| {
        let package = kind.group.split('.').next().filter(|group| !group.is_empty()).unwrap_or("core");
        let list = if info.verb == "list" { "List" } else { "" };
        let why = format!(
            "you requested {form}, but the requested object is {why} (*{package}.{}{list})",
            kind.kind
        );
        Err(Status::new(skep_object::Reason::NotAcceptable, why))
    };
    match (accept.form, info.verb.as_str()) {
        (Form::Partial, "list") => refuse("PartialObjectMetadata", "a list"),
        (Form::PartialList, "get" | "create" | "update" | "patch") => {
            refuse("PartialObjectMetadataList", "not a list")
        }
        _ => Ok(accept),
    }
}

/// Parses `includeObject`.
fn included(query: &str) -> Result<IncludeObject, Status> {
    let text = param(query, "includeObject").unwrap_or_default();
    IncludeObject::parse(&text).ok_or_else(|| {
        Status::bad_request(format!(
            "Unable to convert to Table as requested: includeObject: Invalid value: {text:?}: must be 'Metadata', \
             'Object', 'None', or empty"
        ))
    })
}

impl ApiServer {
    /// Handles a resource request and adds the warnings of a deprecated version.
    pub(crate) async fn handle_resource(
        self: &Arc<Self>,
        request: Request<Body>,
        permit: &Permit<'_>,
        accepted_formats: &AcceptedFormats,
        audit: Option<&Recorder>,
    ) -> Result<Response<Body>, Status> {
        let row = permit.row();
        if let Some(audit) = audit.filter(|_| !row.warnings.is_empty()) {
            audit.annotate(vec![("k8s.io/deprecated".into(), "true".into())]);
        }
        let mut response = match self.dispatch(permit, request, accepted_formats, audit).await {
            // Errors also include warnings.
            Err(status) if !row.warnings.is_empty() => {
                if let Some(audit) = audit {
                    audit.failure(&status);
                }
                response::status(&accepted_formats.for_status(), &status)
            }
            answered => answered?,
        };
        response::warn_first(&mut response, &row.warnings);
        Ok(response)
    }

    /// Handles a list or watch in the compact format.
    async fn serve_compact(
        &self,
        request: compact::Request,
        permit: &Permit<'_>,
        parts: &http::request::Parts,
    ) -> Result<Response<Body>, Status> {
        let start = match request {
            compact::Request::List(kind) => return self.compact.list(kind).await,
            compact::Request::Watch(kind, revision) => (kind, revision),
        };
        let query = parts.uri.query().unwrap_or_default();
        let duration = options::watch(permit.row(), permit.info(), query)?.timeout;
        let outage = watch::outage(&parts.headers, self.registry.caches.store())?;
        let peer = parts.extensions.get::<Arc<Peer>>().cloned().unwrap_or_default();
        let guard = watch::WatchGuard::new(peer, self.metrics.clone());
        let end = watch::end(duration, self.stopping.subscribe(), outage, guard);
        self.compact.watch(start, permit.user(), query, end)
    }

    async fn dispatch(
        self: &Arc<Self>,
        permit: &Permit<'_>,
        request: Request<Body>,
        accepted_formats: &AcceptedFormats,
        audit: Option<&Recorder>,
    ) -> Result<Response<Body>, Status> {
        let (row, info) = (permit.row(), permit.info());
        let (parts, sent) = request.into_parts();
        let query = parts.uri.query().unwrap_or_default();
        if let Some(request) = compact::Request::of(info, query) {
            return self.serve_compact(request, permit, &parts).boxed().await;
        }
        let accept = negotiate(row, info, accepted_formats)?;
        let include = if accept.form == Form::Table { included(query)? } else { IncludeObject::default() };
        let cx = RequestContext {
            row,
            permit,
            info,
            query,
            accept,
            include,
            error_format: accepted_formats.for_status(),
            encoded_lists: &self.encoded_lists,
            audit,
        };
        // Writes are boxed, so that the compiler checks their large futures on their own and not as parts of all that contain them.
        match info.verb.as_str() {
            "get" => self.read(&cx).await,
            "list" => {
                let listing = self.registry.list(row, &options::list(row, info, query)?).await?;
                cx.list(listing).await
            }
            "watch" => {
                let name = accept.media.stream_name().ok_or_else(accept::no_stream)?;
                let query = options::watch(row, info, query)?;
                let outage = watch::outage(&parts.headers, self.registry.caches.store())?;
                let running = self.registry.watch(row, query).await?;
                let stop = self.stopping.subscribe();
                let peer = parts.extensions.get::<Arc<Peer>>().cloned().unwrap_or_default();
                let guard = watch::WatchGuard::new(peer, self.metrics.clone());
                let body = watch::body(running, (accept, include), row.clone(), stop, outage, guard);
                let mut response = Response::new(body);
                let headers = response.headers_mut();
                headers.insert(http::header::CONTENT_TYPE, http::HeaderValue::from_static(name));
                Ok(response)
            }
            "create" => self.post(&cx, &parts.headers, sent).boxed().await,
            "update" => self.put(&cx, &parts.headers, sent).boxed().await,
            "patch" => self.patch(&cx, &parts.headers, sent).boxed().await,
            "delete" => {
                let Deletion { options, cascades } = self.read_deletion(&cx, &parts.headers, sent).await?;
                let mut warnings = Vec::new();
                let call = cx.call(options.dry_run, "");
                let deleted = match self.delete_object(&call, &options, &mut warnings).boxed().await {
                    Ok(deleted) => deleted,
                    Err(status) => return cx.failed(status, &warnings),
                };
                let mut response = match &deleted {
                    Deleted::Gone(object) if !row.has(Flag::ReturnsDeleted) => {
                        cx.value(200, &accept, &success(row, object))
                    }
                    Deleted::Stays(object) if cascades => cx.object(202, object, &[])?,
                    other => cx.object(200, other.object(), &[])?,
                };
                response::warn(&mut response, &warnings);
                Ok(response)
            }
            "deletecollection" => {
                let Deletion { options, .. } = self.read_deletion(&cx, &parts.headers, sent).await?;
                let selected = options::list(row, info, query)?;
                let mut warnings = Vec::new();
                let call = cx.call(options.dry_run, "");
                let deleted =
                    self.registry.delete_collection(&call, &selected, &options, &mut warnings).await;
                let listing = match deleted {
                    Ok(listing) => listing,
                    Err(status) => return cx.failed(status, &warnings),
                };
                let mut response = cx.list(listing).await?;
                response::warn(&mut response, &warnings);
                Ok(response)
            }
            _ => Err(Status::method_not_supported(&row.group_resource(), &info.verb)),
        }
    }

    /// Reads the body of a write, and the size that it counts as for [`large`] work. That of the stored object is included, since work
    /// that has begun gets no further slots.
    async fn read_body(
        &self,
        call: &Call<'_>,
        headers: &HeaderMap,
        sent: Body,
    ) -> Result<(Bytes, usize), Status> {
        let bytes = body::read(headers, sent, self.limits.body).await?;
        let size = body::work_size(headers, &bytes);
        Ok((bytes, if large::is_large(size) { size.max(self.registry.stored_size(call)) } else { size }))
    }

    async fn read(&self, cx: &RequestContext<'_>) -> Result<Response<Body>, Status> {
        let object = self.get_object(&cx.call(false, ""), options::read_version(cx.query)?).await?;
        cx.object(200, &object, &[])
    }

    async fn post(
        &self,
        cx: &RequestContext<'_>,
        headers: &HeaderMap,
        sent: Body,
    ) -> Result<Response<Body>, Status> {
        let manager = options::manager(cx.query, headers, "CreateOptions")?;
        let call = cx.call(options::dry_run(cx.query, "CreateOptions")?, &manager);
        let validation = options::field_validation(cx.query, "CreateOptions")?;
        let format = body::format(headers)?;
        let (bytes, size) = self.read_body(&call, headers, sent).await?;
        let work = pin!(async {
            let (tree, mut warnings) = decode_object(&call, headers, bytes, format, validation)?;
            cx.record(&tree);
            match self.perform_action(&call, cx.info, &tree, &mut warnings).await {
                Ok(Some(result)) => {
                    let mut response = cx.value(201, &cx.accept.plain(), &result);
                    response::warn(&mut response, &warnings);
                    Ok(response)
                }
                Ok(None) => {
                    let written = self.create_object(&call, tree, &mut warnings).await;
                    cx.written(written, &warnings)
                }
                Err(status) => cx.failed(status, &warnings),
            }
        });
        self.registry.large.run(cx.permit.user(), size, work).await
    }

    async fn put(
        &self,
        cx: &RequestContext<'_>,
        headers: &HeaderMap,
        sent: Body,
    ) -> Result<Response<Body>, Status> {
        let manager = options::manager(cx.query, headers, "UpdateOptions")?;
        let call = cx.call(options::dry_run(cx.query, "UpdateOptions")?, &manager);
        let validation = options::field_validation(cx.query, "UpdateOptions")?;
        let format = body::format(headers)?;
        let (bytes, size) = self.read_body(&call, headers, sent).await?;
        let work = pin!(async {
            let (tree, mut warnings) = decode_object(&call, headers, bytes, format, validation)?;
            cx.record(&tree);
            let written = self.update_object(&call, cx.info, tree, &mut warnings).await;
            cx.written(written, &warnings)
        });
        self.registry.large.run(cx.permit.user(), size, work).await
    }

    async fn patch(
        &self,
        cx: &RequestContext<'_>,
        headers: &HeaderMap,
        sent: Body,
    ) -> Result<Response<Body>, Status> {
        let media_type = body::media_type(headers);
        let applies = media_type == PatchType::APPLY;
        let force = options::force(cx.query, applies)?;
        let manager = options::manager(cx.query, headers, "PatchOptions")?;
        let call = cx.call(options::dry_run(cx.query, "PatchOptions")?, &manager);
        let validation = options::field_validation(cx.query, "PatchOptions")?;
        let kind = PatchType::parse(&media_type).filter(|_| cx.row.patches().contains(&media_type.as_str()));
        if kind.is_none() && !applies {
            return Err(Status::unsupported_media_type(cx.row.patches()));
        }
        let (bytes, size) = self.read_body(&call, headers, sent).await?;
        let work = pin!(async {
            let mut warnings = Vec::new();
            let Some(kind) = kind else {
                let decoded = decode(&bytes, Format::Yaml).map_err(|e| e.after("error decoding YAML: "))?;
                cx.record_patch(&decoded.value);
                let config = Configuration {
                    tree: &decoded.value,
                    duplicates: &decoded.duplicates,
                    validation,
                    force,
                };
                let written = self.apply_object(&call, cx.info, config, &mut warnings).await;
                return cx.written(written, &warnings);
            };
            let decoded = decode(&bytes, Format::Json).map_err(|e| e.after("error decoding patch: "))?;
            cx.record_patch(&decoded.value);
            let mut duplicates = decoded.duplicates;
            if kind == PatchType::Json {
                duplicates = [unknown_keys(&decoded.value), duplicates].concat();
                duplicates.iter_mut().for_each(|text| text.insert_str(0, "json patch "));
            }
            let patch = PatchBody { tree: &decoded.value, duplicates: &duplicates, validation };
            let written = self.patch_object(&call, kind, patch, &mut warnings).await;
            cx.written(written, &warnings)
        });
        self.registry.large.run(cx.permit.user(), size, work).await
    }

    async fn read_deletion(
        &self,
        cx: &RequestContext<'_>,
        headers: &HeaderMap,
        sent: Body,
    ) -> Result<Deletion, Status> {
        let bytes = body::read(headers, sent, self.limits.body).await?;
        if bytes.is_empty() {
            return options::delete(cx.query, None);
        }
        let size = body::work_size(headers, &bytes);
        let work = pin!(async {
            let gvk = GroupVersionKind::new("meta.k8s.io", "v1", "DeleteOptions");
            let decoded = decode(&body::textual(&gvk, headers, bytes)?, body::format(headers)?)
                .map_err(|e| e.to_status(&gvk))?;
            cx.record(&decoded.value);
            options::delete(cx.query, Some(&decoded.value))
        });
        self.registry.large.run(cx.permit.user(), size, work).await
    }
}

/// The complaints about keys that the operations of a JSON patch do not have.
fn unknown_keys(patch: &Value) -> Vec<String> {
    let mut found = Vec::new();
    for (index, operation) in patch.as_array().into_iter().flatten().enumerate() {
        let keys = operation.as_object().into_iter().flat_map(serde_json::Map::keys);
        let unknown = keys.filter(|key| !matches!(key.as_str(), "op" | "path" | "from" | "value"));
        for key in unknown {
            note(&mut found, || format!("unknown field \"[{index}].{}\"", key.escape_debug()));
        }
    }
    found
}

/// Decodes and validates the body of a create or update.
fn decode_object(
    call: &Call<'_>,
    headers: &HeaderMap,
    bytes: Bytes,
    format: Format,
    validation: FieldValidation,
) -> Result<(Value, Vec<String>), Status> {
    let gvk = bodies::subresource_kind(call.row, call.subresource).unwrap_or(&call.row.gvk);
    let is_custom = call.row.custom.is_some() && *gvk == call.row.gvk;
    body::object(
        (gvk, is_custom),
        &body::textual(gvk, headers, bytes)?,
        format,
        validation,
        |tree, duplicates, validation| {
            bodies::check(call.row, call.subresource, tree, duplicates, validation)
        },
    )
}

/// The response to a deletion if the object no longer exists.
fn success(row: &Resource, object: &Object) -> Value {
    let mut details = json!({
        "name": object.meta().name, "kind": row.plural, "uid": object.meta().uid,
    });
    if !row.gvk.group.is_empty() {
        details["group"] = row.gvk.group.as_ref().into();
    }
    json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "details": details})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unknown_keys_of_a_large_patch_give_a_limited_number_of_messages() {
        let patch = Value::from(vec![serde_json::json!({"op": "test", "path": "", "a": 1}); 10_000]);
        let found = unknown_keys(&patch);
        assert_eq!(found.len(), skep_object::budget::MAX_MESSAGES);
        assert_eq!(found[1], "unknown field \"[1].a\"");
    }
}
