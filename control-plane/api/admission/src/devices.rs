//! Permissions for devices: admin access (KEP-5018), which does not keep devices from others, needs a label of the namespace, and
//! parts of a ResourceClaim's status need permissions of their own, so that drivers cannot allocate devices.

use super::{access, at, is, list, text};
use serde_json::Value;
use skep_auth::authz::Rbac;
use skep_object::device_claims::{ADMIN_ACCESS, GROUP, allocation};
use skep_object::validation::same;
use skep_object::{FieldError, Object, Path, Status, well_known};
use skep_registry::hooks::{Operation, WriteRequest};
use skep_registry::request::UserInfo;
use skep_views::devices::ResourceClaim;
use skep_views::volume_details::NodeTerm;
use skep_views::{FromTree as _, View as _};
use std::collections::{BTreeMap, BTreeSet};

/// Verbs on `resourceclaims/binding`, of which one suffices: admission does not see how a client sends its change.
const BIND: &[&str] = &["update", "patch"];
/// The same on `resourceclaims/driver`, for devices on any node.
const ON_ANY_NODE: &[&str] = &["arbitrary-node:update", "arbitrary-node:patch"];
/// The same for devices on the node on which the driver's pod runs.
const ON_OWN_NODE: &[&str] = &["associated-node:update", "associated-node:patch"];

/// The first request that asks for admin access.
fn requested(claim: &Value) -> Option<Path> {
    let requests = ResourceClaim::from_tree(claim).devices.requests;
    let position = requests.iter().position(|one| one.exactly.as_ref().is_some_and(|it| it.admin_access))?;
    Some(Path::new("spec.devices.requests").index(position).child("adminAccess"))
}

/// The first device that a claim has with admin access.
fn granted(claim: &ResourceClaim) -> Option<Path> {
    let position = claim.granted().iter().position(|device| device.admin_access)?;
    Some(Path::new("status.allocation.devices.results").index(position).child("adminAccess"))
}

/// The field by which a write gives an object admin access; none if it does not.
pub(crate) fn admin_access(request: &WriteRequest<'_>, new: &Value, old: Option<&Object>) -> Option<Path> {
    let row = request.resource;
    if row.gvk.group != GROUP {
        return None;
    }
    match (&*row.plural, request.subresource, request.operation) {
        // Specs are immutable.
        ("resourceclaims", "", Operation::Create) => requested(new),
        ("resourceclaimtemplates", "", Operation::Create) => requested(&new["spec"]),
        ("resourceclaims", "status", _) => {
            let had_it = || old.is_some_and(|old| granted(&ResourceClaim::decode(old)).is_some());
            granted(&ResourceClaim::from_tree(new)).filter(|_| !had_it())
        }
        _ => None,
    }
}

/// Rejects admin access unless the namespace has the label.
pub(crate) fn check(
    request: &WriteRequest<'_>,
    field: Path,
    namespace: Option<&Object>,
) -> Result<(), Status> {
    let label = namespace.and_then(|namespace| namespace.meta().labels.get(ADMIN_ACCESS));
    if label.is_some_and(|value| **value == *"true") {
        return Ok(());
    }
    let why = format!(
        "admin access to devices requires the `{ADMIN_ACCESS}: true` label on the containing namespace"
    );
    Err(Status::invalid(request.resource.stored_as(), request.name, &[FieldError::forbidden(field, why)]))
}

/// Rejects a change of a claim's status by a user who may change only other parts of it.
pub(crate) fn check_status(
    request: &WriteRequest<'_>,
    new: &Value,
    old: Option<&Object>,
    rbac: &Rbac,
) -> Result<(), Status> {
    let is_status = is(request, GROUP, "resourceclaims/status");
    let Some(old) = old.filter(|_| is_status).map(Object::value) else { return Ok(()) };
    let may = |verbs: &[&str], subresource: &str, namespace: &str, name: &str| {
        let of = |verb| access(verb, [GROUP, "resourceclaims", subresource], [namespace, name]);
        verbs.iter().any(|&verb| rbac.decide(request.user, &of(verb)).is_ok())
    };
    let mut errors = Vec::new();
    let changes = |path: &str| !same(at(new, path), at(&old, path));
    let allocates = changes("/status/allocation") || changes("/status/reservedFor");
    if allocates && !may(BIND, "binding", "", "") {
        let why = "changing status.allocation or status.reservedFor requires the permission to update resourceclaims/binding in \
                   all namespaces";
        errors.push(FieldError::forbidden("status.allocation", why));
    }
    // The reports of drivers are removed with the allocation.
    let drivers = if allocation(new).is_some() { changed_drivers(new, &old) } else { BTreeSet::new() };
    for driver in drivers {
        let on_own_node =
            runs_on_node_of(request.user, new) && may(ON_OWN_NODE, "driver", request.namespace, driver);
        if !on_own_node && !may(ON_ANY_NODE, "driver", request.namespace, driver) {
            let why = format!(
                "changing status.devices requires a permission on resourceclaims/driver for {driver}, and is forbidden: the user \
                 cannot {}, nor {} on the node of the devices",
                ON_ANY_NODE[0], ON_OWN_NODE[0]
            );
            errors.push(FieldError::forbidden("status.devices", why));
        }
    }
    if errors.is_empty() {
        return Ok(());
    }
    Err(Status::invalid(request.resource.stored_as(), request.name, &errors))
}

/// The drivers whose reports on devices differ between two versions of a claim.
fn changed_drivers<'v>(new: &'v Value, old: &'v Value) -> BTreeSet<&'v str> {
    fn key(report: &Value) -> [&str; 4] {
        ["/driver", "/pool", "/device", "/shareID"].map(|field| text(report, field))
    }
    let (new, old) = (list(new, "/status/devices"), list(old, "/status/devices"));
    let keyed = |all: &'v [Value]| -> BTreeMap<[&str; 4], &Value> {
        all.iter().map(|report| (key(report), report)).collect()
    };
    let (of_new, of_old) = (keyed(new), keyed(old));
    let is_in = |all: &BTreeMap<[&str; 4], &Value>, report: &Value| {
        same(all.get(&key(report)).copied(), Some(report))
    };
    let added = new.iter().filter(|report| !is_in(&of_old, report));
    let removed = old.iter().filter(|report| !is_in(&of_new, report));
    added.chain(removed).map(|report| text(report, "/driver")).collect()
}

/// Whether a service account's pod runs on the only node that can use the devices of a claim.
fn runs_on_node_of(user: &UserInfo, claim: &Value) -> bool {
    let nodes = ResourceClaim::from_tree(claim).status.allocation.and_then(|allocation| allocation.nodes);
    let Some([term]) = nodes.as_ref().map(|nodes| &*nodes.terms) else { return false };
    let term = NodeTerm::from_tree(term);
    let ([field], []) = (&*term.match_fields, &*term.match_expressions) else { return false };
    let is_name = field.key == "metadata.name" && field.operator == "In";
    let ([node], Some([own])) =
        (&*field.values, user.extra.get(well_known::AUTHENTICATED_NODE).map(Vec::as_slice))
    else {
        return false;
    };
    is_name && **node == **own && user.name.starts_with("system:serviceaccount:")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn drivers_whose_reports_differ_are_found() {
        let device =
            |driver: &str, data: i64| json!({"driver": driver, "pool": "p", "device": "0", "data": data});
        let claim = |devices: Value| json!({"status": {"devices": devices}});
        let old = claim(json!([device("same", 1), device("changed", 1), device("removed", 1)]));
        let new = claim(json!([device("same", 1), device("changed", 2), device("added", 1)]));
        assert_eq!(changed_drivers(&new, &old), BTreeSet::from(["added", "changed", "removed"]));
        assert_eq!(changed_drivers(&old, &old), BTreeSet::new());
    }

    #[test]
    fn driver_runs_on_the_node_of_the_devices() {
        let user = |name: &str, node: &str| {
            let mut user = UserInfo::new(name, &[]);
            user.extra.insert("authentication.kubernetes.io/node-name".into(), vec![node.to_owned()]);
            user
        };
        let driver = user("system:serviceaccount:drivers:gpu", "n1");
        let claim = |values: Value| {
            let field = json!({"key": "metadata.name", "operator": "In", "values": values});
            json!({"status": {"allocation": {"nodeSelector": {"nodeSelectorTerms": [{"matchFields": [field]}]}}}})
        };
        assert!(runs_on_node_of(&driver, &claim(json!(["n1"]))));
        assert!(!runs_on_node_of(&driver, &claim(json!(["n2"]))));
        assert!(!runs_on_node_of(&driver, &claim(json!(["n1", "n2"]))));
        assert!(!runs_on_node_of(&driver, &json!({"status": {"allocation": {}}})));
        assert!(!runs_on_node_of(&user("jane", "n1"), &claim(json!(["n1"]))));
    }
}
