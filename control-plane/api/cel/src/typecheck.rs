//! Checks the expressions of ValidatingAdmissionPolicies against the schemas of the kinds that they match.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::{Value as Json, json};
use skep_api::ResourceTable;
use skep_object::{GroupVersion, GroupVersionKind};

use crate::expressions::request_env;
use crate::program::CompileError;
use crate::schemas::declare;
use crate::types::decl::{Decl, Env};
use crate::variables::VariableSet;

/// Maximum number of kinds of a rule that are checked.
const MAX_KINDS: usize = 10;

/// The warnings about a policy, as in its `status.typeChecking.expressionWarnings`. Kinds that the table does not contain are not
/// checked.
pub fn expression_warnings(policy: &Json, table: &ResourceTable) -> Vec<Json> {
    let spec = policy.get("spec").unwrap_or(&Json::Null);
    let contexts: Vec<Context> =
        matched_kinds(spec, table).into_iter().filter_map(|kind| Context::new(kind, spec, table)).collect();
    let mut warnings = Vec::new();
    for (index, validation) in list(spec, "validations").iter().enumerate() {
        for field in ["expression", "messageExpression"] {
            let expression = text(validation, field);
            if expression.is_empty() {
                continue;
            }
            let found: Vec<String> =
                contexts.iter().filter_map(|context| context.check(expression)).collect();
            if !found.is_empty() {
                let place = format!("spec.validations[{index}].{field}");
                warnings.push(json!({"fieldRef": place, "warning": found.join("\n")}));
            }
        }
    }
    warnings
}

fn list<'a>(tree: &'a Json, field: &str) -> &'a [Json] {
    tree.get(field).and_then(Json::as_array).map_or(&[], Vec::as_slice)
}

fn text<'a>(tree: &'a Json, field: &str) -> &'a str {
    tree.get(field).and_then(Json::as_str).unwrap_or_default()
}

/// Group, version and kind, in the order of the warnings.
type Kind = (String, String, String);

fn names<'a>(rule: &'a Json, field: &str) -> BTreeSet<&'a str> {
    list(rule, field).iter().filter_map(Json::as_str).collect()
}

/// The kinds that a policy's rules name. Rules with wildcards and resources with subresources name none.
fn matched_kinds(spec: &Json, table: &ResourceTable) -> BTreeSet<Kind> {
    let mut kinds = BTreeSet::new();
    let constraints = spec.get("matchConstraints").unwrap_or(&Json::Null);
    for rule in list(constraints, "resourceRules") {
        let (groups, versions) = (names(rule, "apiGroups"), names(rule, "apiVersions"));
        if groups.iter().chain(&versions).any(|name| name.contains('*')) {
            continue;
        }
        let mut resources = names(rule, "resources");
        resources.retain(|name| !name.contains(['*', '/']));
        let mut count = 0;
        for group in &groups {
            for version in &versions {
                for resource in &resources {
                    let Some(row) = table.get(group, version, resource) else { continue };
                    let GroupVersionKind { group, version, kind } = &row.gvk;
                    kinds.insert((group.to_string(), version.to_string(), kind.to_string()));
                    count += 1;
                    if count == MAX_KINDS {
                        return kinds;
                    }
                }
            }
        }
    }
    kinds
}

/// The variables of expressions for one of the kinds.
struct Context {
    kind: Kind,
    env: Env,
    variables: VariableSet,
}

impl Context {
    fn new(kind: Kind, spec: &Json, table: &ResourceTable) -> Option<Self> {
        let decl = |gvk: &GroupVersionKind| -> Option<Arc<Decl>> {
            Some(declare(table.by_kind(gvk)?.schema().ok()?))
        };
        let (group, version, name) = kind.clone();
        let objects = decl(&GroupVersionKind::new(group, version, name))?;
        let params = spec.get("paramKind").filter(|kind| !kind.is_null()).map(|kind| {
            let GroupVersion { group, version } = GroupVersion::parse(text(kind, "apiVersion"));
            let gvk = GroupVersionKind::new(group, version, text(kind, "kind").to_owned());
            decl(&gvk).unwrap_or_else(Decl::any)
        });
        let env = request_env(&objects, params.as_ref(), true);
        let declared: Vec<(String, String)> = list(spec, "variables")
            .iter()
            .map(|variable| (text(variable, "name").to_owned(), text(variable, "expression").to_owned()))
            .collect();
        let variables = VariableSet::compile(&env, &declared);
        Some(Context { kind, env, variables })
    }

    /// The warning about an expression, if it is wrong for this kind.
    fn check(&self, expression: &str) -> Option<String> {
        let why = match self.variables.program(&self.env, expression).err()? {
            CompileError::Issues(issues) => issues.to_string(),
            // Only types are checked.
            CompileError::Constant(_) | CompileError::Type { .. } | CompileError::Budget(_) => return None,
        };
        let (group, version, kind) = &self.kind;
        Some(format!("{group}/{version}, Kind={kind}: {why}\n"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(resources: Json, expression: &str, message: &str) -> Json {
        let rule = json!({"apiGroups": ["apps"], "apiVersions": ["v1"], "operations": ["*"], "resources": resources});
        json!({"spec": {
            "matchConstraints": {"resourceRules": [rule]},
            "variables": [{"name": "replicas", "expression": "object.spec.replicas"}],
            "validations": [{"expression": expression, "messageExpression": message}],
        }})
    }

    #[test]
    fn expressions_with_wrong_types_are_reported_for_each_kind() {
        let table = skep_kinds::table();
        let warnings = |policy: &Json| expression_warnings(policy, &table);
        let valid = policy(json!(["deployments"]), "object.spec.replicas > 1", "");
        assert_eq!(warnings(&valid), Vec::<Json>::new());

        let confused = policy(
            json!(["deployments", "replicasets"]),
            "object.spec.replicas > '1'",
            "'wants replicas > 1, got ' + variables.replicas",
        );
        let found = warnings(&confused);
        assert_eq!(found.len(), 2, "{found:?}");
        assert_eq!(found[0]["fieldRef"], "spec.validations[0].expression");
        let warning = found[0]["warning"].as_str().unwrap();
        let wrong = "found no matching overload for '_>_' applied to '(int, string)'";
        assert!(warning.starts_with("apps/v1, Kind=Deployment: ERROR: <input>:1:22: "), "{warning}");
        assert_eq!(warning.matches(wrong).count(), 2, "{warning}");
        assert!(warning.contains("\n\napps/v1, Kind=ReplicaSet: "), "{warning}");
        assert_eq!(found[1]["fieldRef"], "spec.validations[0].messageExpression");
        assert!(found[1]["warning"].as_str().unwrap().contains("'_+_' applied to '(string, int)'"));

        let missing = policy(json!(["deployments"]), "object.spec.maxRetries < 10", "");
        assert!(warnings(&missing)[0]["warning"].as_str().unwrap().contains("undefined field 'maxRetries'"));
        let unknown = policy(json!(["*"]), "object.spec.maxRetries < 10", "");
        assert_eq!(warnings(&unknown), Vec::<Json>::new());
    }
}
