//! Decides which webhooks and policies see a request, by their rules and selectors. Pure: no clock or I/O.

use super::configuration::Constraints;
use serde_json::Value;
use skep_api::{Resource, ResourceTable};
use skep_object::validation::At;
use skep_object::validation::selector::labels_of;
use skep_object::{LabelSelector, Object, Status};
use skep_registry::hooks::{Operation, WriteRequest};
use skep_views::webhooks::Rule;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Labels of an object.
pub(crate) type Labels = BTreeMap<Box<str>, Box<str>>;

/// Looks up what the decision depends on besides the request.
pub(crate) struct Lookup<'a> {
    /// The other versions of the requested resource ([`other_versions`]).
    pub(crate) versions: &'a dyn Fn() -> &'a [Arc<Resource>],
    /// The labels of a namespace.
    pub(crate) namespace_labels: &'a dyn Fn(&str) -> Result<Labels, Status>,
}

/// The rows that serve the objects of a request's resource in another version.
pub(crate) fn other_versions(table: &ResourceTable, request: &WriteRequest<'_>) -> Vec<Arc<Resource>> {
    let is_other = |row: &&Arc<Resource>| {
        row.gvk != request.resource.gvk
            && row.is_version_of(request.resource)
            && (request.subresource.is_empty() || row.subresource(request.subresource).is_some())
    };
    table.rows().filter(is_other).cloned().collect()
}

/// Whether a request is for Namespaces. These are cluster-scoped, but `namespaceSelector` applies to them.
pub(crate) fn is_namespaces(request: &WriteRequest<'_>) -> bool {
    request.resource.gvk.group.is_empty() && request.resource.plural == "namespaces"
}

/// The namespace of a request; for a Namespace its own name.
pub(crate) fn namespace_of<'a>(request: &WriteRequest<'a>) -> &'a str {
    if is_namespaces(request) { request.name } else { request.namespace }
}

/// Whether a request is for the Scale of an object.
pub(crate) fn is_scale(request: &WriteRequest<'_>) -> bool {
    let found = request.resource.subresource(request.subresource);
    found.is_some_and(|subresource| subresource.name == "scale" && subresource.kind != request.resource.gvk)
}

fn has(items: &[String], wanted: &str) -> bool {
    items.iter().any(|item| item == "*" || item == wanted)
}

/// Whether a rule applies to a request if the API group and version are disregarded.
fn covers(rule: &Rule, request: &WriteRequest<'_>) -> bool {
    let names = |entry: &String| {
        let (resource, subresource) = entry.split_once('/').unwrap_or((entry.as_str(), ""));
        (resource == "*" || resource == request.resource.plural)
            && (subresource == "*" || subresource == request.subresource)
    };
    let is_namespaced = !is_namespaces(request) && !request.namespace.is_empty();
    let in_scope = match rule.scope.as_str() {
        "Namespaced" => is_namespaced,
        "Cluster" => !is_namespaced,
        _ => true,
    };
    // Rules with names do not match requests that name no object.
    let name = if request.unnamed { "" } else { request.name };
    in_scope
        && has(&rule.operations, request.operation.as_str())
        && rule.resources.iter().any(names)
        && (rule.names.is_empty() || rule.names.iter().any(|one| one == name))
}

/// Whether a rule names the API group and version of a row.
fn serves(rule: &Rule, row: &Resource) -> bool {
    has(&rule.groups, &row.gvk.group) && has(&rule.versions, &row.gvk.version)
}

/// The row in whose version a request matches one of the rules.
fn matched_row(
    rules: &[Rule],
    equivalent: bool,
    request: &WriteRequest<'_>,
    lookup: &Lookup<'_>,
) -> Option<Arc<Resource>> {
    let covering = || rules.iter().filter(|rule| covers(rule, request));
    if covering().any(|rule| serves(rule, request.resource)) {
        return Some(request.resource.clone());
    }
    let in_version = |rule: &Rule| (lookup.versions)().iter().find(|row| serves(rule, row)).cloned();
    covering().filter(|_| equivalent).find_map(in_version)
}

/// The row in whose version a request is visible; none if it is not. `new` is null for a deletion.
pub(crate) fn find(
    constraints: &Constraints,
    request: &WriteRequest<'_>,
    new: &Value,
    old: Option<&Object>,
    lookup: &Lookup<'_>,
) -> Result<Option<Arc<Resource>>, Status> {
    let matched = |rules: &[Rule]| matched_row(rules, constraints.equivalent, request, lookup);
    let row = if constraints.rules.is_empty() && constraints.rules_are_optional {
        Some(request.resource.clone())
    } else {
        matched(&constraints.rules)
    };
    let Some(row) = row.filter(|_| matched(&constraints.excluded).is_none()) else { return Ok(None) };
    // A missing namespace is an error only if the request would be visible otherwise.
    let in_namespace = selects_namespace(constraints, request, new, lookup);
    let sees = !matches!(in_namespace, Ok(false)) && selects_object(constraints, request, new, old);
    if sees { in_namespace.map(|_| Some(row)) } else { Ok(None) }
}

/// Whether objects of the request's namespace are visible. Cluster-scoped objects other than Namespaces have none.
fn selects_namespace(
    constraints: &Constraints,
    request: &WriteRequest<'_>,
    new: &Value,
    lookup: &Lookup<'_>,
) -> Result<bool, Status> {
    let namespace = namespace_of(request);
    if namespace.is_empty() && !is_namespaces(request) {
        return Ok(true);
    }
    let Some(selector) = &constraints.namespaces else { return Ok(false) };
    if selector.is_everything() {
        return Ok(true);
    }
    let writes_namespace = is_namespaces(request)
        && request.subresource.is_empty()
        && matches!(request.operation, Operation::Create | Operation::Update);
    let labels = if writes_namespace {
        labels_of(&At::root(new).get("metadata"))
    } else {
        (lookup.namespace_labels)(namespace)?
    };
    Ok(selector.matches(&labels))
}

/// Whether the new or the old object is visible.
fn selects_object(
    constraints: &Constraints,
    request: &WriteRequest<'_>,
    new: &Value,
    old: Option<&Object>,
) -> bool {
    let selects = |selector: &LabelSelector| {
        if selector.is_everything() {
            return true;
        }
        if is_scale(request) {
            // A Scale has no labels.
            return selector.matches(&Labels::new());
        }
        let new = new.get("metadata").map(|_| labels_of(&At::root(new).get("metadata")));
        new.is_some_and(|labels| selector.matches(&labels))
            || old.is_some_and(|old| selector.matches(&old.meta().labels))
    };
    constraints.objects.as_ref().is_some_and(selects)
}

#[cfg(test)]
mod tests {
    use super::super::configuration::Webhook;
    use super::*;
    use serde_json::json;
    use skep_object::GroupResource;
    use skep_registry::hooks::Origin;
    use skep_registry::request::UserInfo;

    /// Calls `run` with a request for `GROUP/VERSION/RESOURCE[/SUBRESOURCE]` of object `x`, in namespace `d` if it is namespaced.
    fn with_request<T>(
        operation: Operation,
        what: &str,
        run: impl FnOnce(&WriteRequest<'_>, &ResourceTable) -> T,
    ) -> T {
        let parts: Vec<&str> = what.split('/').collect();
        let (table, user) = (skep_kinds::table(), UserInfo::new("jane", &[]));
        let resource = table.get(parts[0], parts[1], parts[2]).unwrap();
        let request = WriteRequest {
            user: &user,
            resource,
            subresource: parts.get(3).copied().unwrap_or_default(),
            operation,
            namespace: if resource.namespaced() { "d" } else { "" },
            name: "x",
            path_name: "x",
            dry_run: false,
            origin: Origin::Client(""),
            unnamed: false,
            deletion: None,
        };
        run(&request, &table)
    }

    /// The API version in which a webhook sees a request; an error is shown by its code.
    fn matched_version(
        webhook: Value,
        operation: Operation,
        what: &str,
        new: &Value,
        old: Option<&Object>,
    ) -> Result<Option<String>, u16> {
        with_request(operation, what, |request, table| {
            let others = other_versions(table, request);
            let namespace_labels = |name: &str| -> Result<Labels, Status> {
                let labels = (name == "d").then(|| Labels::from([("team".into(), "a".into())]));
                labels.ok_or_else(|| Status::not_found(&GroupResource::new("", "namespaces"), name))
            };
            let versions = || others.as_slice();
            let lookup = Lookup { versions: &versions, namespace_labels: &namespace_labels };
            let constraints = Webhook::read(skep_views::FromTree::from_tree(&webhook), "w").constraints;
            let found = find(&constraints, request, new, old, &lookup);
            found.map(|row| row.map(|row| row.gvk.api_version())).map_err(|status| status.code)
        })
    }

    fn rule(operations: &[&str], groups: &[&str], versions: &[&str], resources: &[&str]) -> Value {
        json!({"operations": operations, "apiGroups": groups, "apiVersions": versions, "resources": resources})
    }

    fn webhook(rule: Value) -> Value {
        json!({"rules": [rule], "namespaceSelector": {}, "objectSelector": {}})
    }

    #[test]
    fn rules_select_by_operation_group_version_and_resource() {
        use Operation::{Connect, Create, Delete, Update};
        let pods = || rule(&["CREATE", "UPDATE"], &[""], &["v1"], &["pods"]);
        let all = || rule(&["*"], &["*"], &["*"], &["*/*"]);
        for (rule, operation, what, wanted) in [
            (pods(), Create, "/v1/pods", true),
            (pods(), Delete, "/v1/pods", false),
            (pods(), Update, "/v1/pods/status", false),
            (pods(), Create, "/v1/services", false),
            (all(), Delete, "apps/v1/deployments", true),
            (all(), Update, "apps/v1/deployments/scale", true),
            (all(), Connect, "/v1/pods/exec", true),
            (rule(&["CONNECT"], &[""], &["v1"], &["pods/exec"]), Connect, "/v1/pods/exec", true),
            (rule(&["CONNECT"], &[""], &["v1"], &["pods/exec"]), Connect, "/v1/pods/attach", false),
            (rule(&["*"], &[""], &["v1"], &["pods/*"]), Create, "/v1/pods/eviction", true),
            (rule(&["*"], &[""], &["v1"], &["*/status"]), Update, "/v1/pods/status", true),
            (rule(&["*"], &[""], &["v1"], &["*"]), Update, "/v1/pods/status", false),
            (rule(&["*"], &["apps"], &["v2"], &["deployments"]), Create, "apps/v1/deployments", false),
        ] {
            let found =
                matched_version(webhook(rule.clone()), operation, what, &json!({"metadata": {}}), None);
            assert_eq!(found.map(|version| version.is_some()), Ok(wanted), "{operation:?} {what}: {rule}");
        }
    }

    #[test]
    fn scope_selects_cluster_scoped_or_namespaced_objects() {
        for (scope, what, wanted) in [
            ("*", "/v1/pods", true),
            ("Namespaced", "/v1/pods", true),
            ("Namespaced", "/v1/nodes", false),
            ("Namespaced", "/v1/namespaces", false),
            ("Cluster", "/v1/pods", false),
            ("Cluster", "/v1/nodes", true),
            ("Cluster", "/v1/namespaces", true),
        ] {
            let mut rule = rule(&["*"], &["*"], &["*"], &["*"]);
            rule["scope"] = scope.into();
            let found =
                matched_version(webhook(rule), Operation::Create, what, &json!({"metadata": {}}), None);
            assert_eq!(found.map(|version| version.is_some()), Ok(wanted), "{scope} {what}");
        }
    }

    #[test]
    fn equivalent_versions_match_unless_the_policy_is_exact() {
        let old_version = || webhook(rule(&["*"], &["autoscaling"], &["v1"], &["horizontalpodautoscalers"]));
        let mut exact = old_version();
        exact["matchPolicy"] = "Exact".into();
        let what = "autoscaling/v2/horizontalpodautoscalers";
        let object = json!({"metadata": {}});
        let version = |version: &str| Ok(Some(version.to_owned()));
        assert_eq!(
            matched_version(old_version(), Operation::Create, what, &object, None),
            version("autoscaling/v1")
        );
        assert_eq!(matched_version(exact, Operation::Create, what, &object, None), Ok(None));
        let both = webhook(rule(&["*"], &["autoscaling"], &["*"], &["horizontalpodautoscalers"]));
        assert_eq!(matched_version(both, Operation::Create, what, &object, None), version("autoscaling/v2"));
    }

    #[test]
    fn rules_for_a_projection_do_not_match_writes_of_its_objects() {
        let projection = webhook(rule(&["*"], &["network.skep.dev"], &["*"], &["*"]));
        let object = json!({"metadata": {}});
        assert_eq!(matched_version(projection, Operation::Create, "/v1/pods", &object, None), Ok(None));
    }

    #[test]
    fn selectors_read_the_labels_of_namespace_and_object() {
        use Operation::{Create, Delete, Update};
        let object = json!({"metadata": {"labels": {"app": "web"}}});
        let plain = json!({"metadata": {}});
        let old = Object::from_value(object.clone(), 1, &[]).unwrap();
        let (selected, other) =
            (json!({"matchLabels": {"app": "web"}}), json!({"matchLabels": {"app": "db"}}));
        let (team, nobody) = (json!({"matchLabels": {"team": "a"}}), json!({"matchLabels": {"team": "b"}}));
        let everything = json!({});
        for (namespaces, objects, operation, what, new, old, wanted) in [
            (&team, &everything, Create, "/v1/pods", &plain, None, true),
            (&nobody, &everything, Create, "/v1/pods", &plain, None, false),
            (&Value::Null, &everything, Create, "/v1/pods", &plain, None, false),
            (&nobody, &everything, Create, "/v1/nodes", &plain, None, true),
            // A write of a Namespace is selected by the labels of the new object.
            (&selected, &everything, Create, "/v1/namespaces", &object, None, true),
            (&selected, &everything, Create, "/v1/namespaces", &plain, None, false),
            (&everything, &selected, Create, "/v1/pods", &object, None, true),
            (&everything, &other, Create, "/v1/pods", &object, None, false),
            (&everything, &selected, Update, "/v1/pods", &plain, Some(&old), true),
            (&everything, &selected, Delete, "/v1/pods", &Value::Null, Some(&old), true),
            (&everything, &selected, Delete, "/v1/pods", &Value::Null, None, false),
            (&everything, &selected, Update, "apps/v1/deployments/scale", &object, Some(&old), false),
        ] {
            let mut webhook = webhook(rule(&["*"], &["*"], &["*"], &["*/*"]));
            (webhook["namespaceSelector"], webhook["objectSelector"]) = (namespaces.clone(), objects.clone());
            let found = matched_version(webhook, operation, what, new, old);
            assert_eq!(
                found.map(|version| version.is_some()),
                Ok(wanted),
                "{operation:?} {what}: {namespaces} {objects}"
            );
        }
    }

    #[test]
    fn policies_can_exclude_resources_and_name_objects() {
        let visible = |constraints: Value, what: &str| {
            with_request(Operation::Create, what, |request, table| {
                let others = other_versions(table, request);
                let versions = || others.as_slice();
                let namespace_labels = |_: &str| -> Result<Labels, Status> { Ok(Labels::new()) };
                let lookup = Lookup { versions: &versions, namespace_labels: &namespace_labels };
                let constraints = Constraints::of_policy(skep_views::FromTree::from_tree(&constraints));
                find(&constraints, request, &json!({"metadata": {}}), None, &lookup).unwrap().is_some()
            })
        };
        let with = |rules: Value, excluded: Value| json!({"namespaceSelector": {}, "objectSelector": {}, "resourceRules": rules, "excludeResourceRules": excluded});
        let named = |name: &str| {
            let mut rule = rule(&["*"], &[""], &["v1"], &["pods"]);
            rule["resourceNames"] = json!([name]);
            rule
        };
        for (constraints, what, wanted) in [
            (with(json!([]), json!([])), "/v1/pods", true),
            (with(json!([]), json!([named("x")])), "/v1/pods", false),
            (with(json!([]), json!([named("y")])), "/v1/pods", true),
            (with(json!([named("x")]), json!([])), "/v1/pods", true),
            (with(json!([named("y")]), json!([])), "/v1/pods", false),
            (with(json!([named("x")]), json!([])), "/v1/services", false),
        ] {
            assert_eq!(visible(constraints.clone(), what), wanted, "{what}: {constraints}");
        }
    }

    #[test]
    fn missing_namespace_is_an_error_only_for_webhooks_that_match() {
        let team = json!({"matchLabels": {"team": "a"}});
        for (resource, wanted) in [("namespaces", Err(404)), ("pods", Ok(None))] {
            let mut webhook = webhook(rule(&["DELETE"], &[""], &["v1"], &[resource]));
            webhook["namespaceSelector"] = team.clone();
            assert_eq!(
                matched_version(webhook, Operation::Delete, "/v1/namespaces", &Value::Null, None),
                wanted
            );
        }
    }
}
