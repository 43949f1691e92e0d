//! OwnerReferencesPermissionEnforcement: changing the owners of an object requires the permission to delete it; setting
//! `blockOwnerDeletion` requires the permission to set the owner's finalizers.

use super::{access, forbidden, is};
use serde::Deserialize;
use serde_json::Value;
use skep_api::ResourceTable;
use skep_auth::authz::Rbac;
use skep_object::meta::OwnerReference;
use skep_object::{GroupVersion, GroupVersionKind, Object, Status};
use skep_registry::hooks::{Operation, WriteRequest};
use std::collections::HashSet;

fn owners(tree: &Value) -> Vec<OwnerReference> {
    let list = super::at(tree, "/metadata/ownerReferences").map(Option::<Vec<OwnerReference>>::deserialize);
    list.and_then(Result::ok).flatten().unwrap_or_default()
}

fn blocks(owner: &OwnerReference) -> bool {
    owner.block_owner_deletion == Some(true)
}

/// Rejects owner references that the user may not set.
pub(crate) fn check(
    request: &WriteRequest<'_>,
    new: &Value,
    old: Option<&Object>,
    table: &ResourceTable,
    rbac: &Rbac,
) -> Result<(), Status> {
    let row = request.resource;
    // A status update of a pod never changes its owners.
    if request.operation == Operation::Delete || is(request, "", "pods/status") {
        return Ok(());
    }
    let new_owners = owners(new);
    let old_owners = old.map_or(&[][..], |old| &old.meta().owner_references);
    if new_owners == old_owners {
        return Ok(());
    }
    if request.operation != Operation::Create {
        let attributes = access(
            "delete",
            [&row.gvk.group, &row.plural, request.subresource],
            [request.namespace, request.name],
        );
        rbac.decide(request.user, &attributes).map_err(|why| {
            let why = format!("cannot set an ownerRef on a resource you can't delete: {why}, <nil>");
            forbidden(request, why)
        })?;
    }
    let blocking: HashSet<&str> = old_owners.iter().filter(|was| blocks(was)).map(|was| &*was.uid).collect();
    let blocked_before = |owner: &OwnerReference| blocking.contains(&*owner.uid);
    let newly_blocking: Vec<&OwnerReference> =
        new_owners.iter().filter(|owner| blocks(owner) && !blocked_before(owner)).collect();
    if newly_blocking.is_empty() {
        return Ok(());
    }
    let finalize = |group: &str, resource: &str, namespace: &str, name: &str| {
        let attributes = access("update", [group, resource, "finalizers"], [namespace, name]);
        rbac.decide(request.user, &attributes)
    };
    if finalize("*", "*", "", "*").is_ok() {
        return Ok(());
    }
    for owner in newly_blocking {
        let (api_version, kind) = (&*owner.api_version, &*owner.kind);
        let version = GroupVersion::parse(api_version);
        let gvk =
            GroupVersionKind { group: version.group, version: version.version, kind: kind.to_owned().into() };
        let Some(target) = table.by_kind(&gvk) else {
            let why = format!(
                "cannot set blockOwnerDeletion in this case because cannot find RESTMapping for APIVersion \
                 {api_version} Kind {kind}: no matches for kind {kind:?} in version {api_version:?}"
            );
            return Err(forbidden(request, why));
        };
        let namespace = if target.namespaced() { request.namespace } else { "" };
        finalize(&target.gvk.group, &target.plural, namespace, &owner.name).map_err(|why| {
            let why = format!(
                "cannot set blockOwnerDeletion if an ownerReference refers to a resource you can't set finalizers \
                 on: {why}, <nil>"
            );
            forbidden(request, why)
        })?;
    }
    Ok(())
}
