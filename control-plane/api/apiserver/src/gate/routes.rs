//! Which paths and methods a resource has, as pure functions of its row.

use http::Method;
use skep_api::Resource;
use skep_object::Status;
use skep_registry::request::RequestInfo;

/// The methods that a `proxy` subresource passes on.
const PROXIED: [Method; 7] =
    [Method::DELETE, Method::GET, Method::HEAD, Method::OPTIONS, Method::PATCH, Method::POST, Method::PUT];

/// 404 or 405, as upstream, unless the resource has the scope, subresource and verb of a request.
pub(super) fn check(row: &Resource, method: &Method, info: &RequestInfo) -> Result<(), Status> {
    let is_built_in = row.custom.is_none();
    // The path of a Namespace names it as namespace, too, but has no resource below that.
    if !row.namespaced() && info.spelling.is_below_namespace {
        return Err(Status::unknown_path());
    }
    // For a custom kind, upstream looks at the scope before the verb.
    let lacks_namespace = row.namespaced() && info.namespace.is_empty();
    if !is_built_in && lacks_namespace && !matches!(info.verb.as_str(), "list" | "watch") {
        return Err(Status::unknown_path());
    }
    let verbs = match (info.subresource.as_str(), row.subresource(&info.subresource)) {
        ("", _) => row.verbs,
        (_, Some(subresource)) if !info.name.is_empty() => subresource.verbs,
        _ if is_built_in => return Err(Status::unknown_path()),
        _ => return Err(Status::not_found(&row.group_resource(), &info.name)),
    };
    let is_proxy = info.subresource == "proxy" && !info.spelling.has_verb;
    // Upstream has routes for built-in kinds; for custom ones only the attributes of the request count.
    if is_built_in && !is_proxy && !info.rest.is_empty() {
        return Err(Status::unknown_path());
    }
    // A kind that can only be created has no path for single objects.
    if is_built_in && info.spelling.has_name && info.subresource.is_empty() && matches!(verbs, ["create"]) {
        return Err(Status::unknown_path());
    }
    let has_method = match *method {
        _ if is_proxy => PROXIED.contains(method),
        _ if !verbs.contains(&info.verb.as_str()) => false,
        Method::GET => true,
        _ => !is_built_in || (method != Method::HEAD && !info.spelling.has_verb),
    };
    if !has_method {
        return Err(Status::method_not_allowed());
    }
    let spans_namespaces =
        matches!(info.verb.as_str(), "list" | "watch") && !(is_built_in && info.spelling.has_name);
    if lacks_namespace && !spans_namespaces {
        // Upstream answers 405 on the path of all objects of a built-in kind, and 404 on others.
        let exists = is_built_in && row.verbs.contains(&"list") && info.name.is_empty();
        return Err(if exists { Status::method_not_allowed() } else { Status::unknown_path() });
    }
    let fits_name = match info.verb.as_str() {
        "create" => !is_built_in || info.name.is_empty() || !info.subresource.is_empty(),
        "update" | "patch" | "delete" => !info.name.is_empty(),
        _ => true,
    };
    if fits_name { Ok(()) } else { Err(Status::method_not_allowed()) }
}
