//! Implements [`skep_api::expressions::conditions`] for match conditions of admission webhooks.

use std::sync::Arc;

use serde_json::Value as Json;
use skep_api::expressions::conditions::{Permissions, RequestCondition, RequestValues};
use skep_api::expressions::{Evaluated, PER_CALL, Variables};

use crate::expressions::{AUTHORIZER, REQUEST_RESOURCE, env};
use crate::program::{Program, describe, eval_error};
use crate::types::Type;
use crate::types::decl::Decl;
use crate::value::authz::{Authorization, ResourceCheck, Subject};
use crate::value::{Failure, Value};

/// A compiled condition and the declaration of `request`.
pub(crate) struct CompiledCondition {
    program: Program,
    request: Arc<Decl>,
}

impl CompiledCondition {
    /// Compiles a condition.
    pub(crate) fn compile(text: &str) -> Result<Self, String> {
        let env = env(&Variables::Request { params: false, variables: None });
        let program = Program::compile(text, &env, Some(&Type::Bool)).map_err(describe)?;
        let request = env.variable("request").map_or_else(Decl::any, |variable| variable.decl.clone());
        Ok(CompiledCondition { program, request })
    }
}

/// The check of access to the requested resource.
pub(crate) fn request_resource<'v>(request: &Json, permissions: &'v dyn Permissions) -> Value<'v> {
    let text = |pointer: &str| request.pointer(pointer).and_then(Json::as_str).unwrap_or_default().to_owned();
    let check = ResourceCheck {
        group: text("/requestResource/group"),
        resource: text("/requestResource/resource"),
        subresource: text("/requestSubResource"),
        namespace: text("/namespace"),
        name: text("/name"),
        ..ResourceCheck::default()
    };
    let subject = Subject { permissions, account: None };
    Value::Authorization(Authorization::Resource(subject, Arc::new(check)))
}

impl RequestCondition for CompiledCondition {
    fn evaluate(&self, values: &RequestValues<'_>) -> Evaluated<bool> {
        let permissions = values.permissions;
        let request = match Value::of_json(values.request, &self.request) {
            Ok(request) => request,
            Err(why) => return Evaluated { cost: 0, outcome: Err(eval_error(&why)) },
        };
        let bindings = [
            ("object", Value::dynamic(values.object)),
            ("oldObject", Value::dynamic(values.old_object)),
            ("request", request),
            // As upstream, conditions of webhooks do not see the namespace.
            ("namespaceObject", Value::Null),
            (
                AUTHORIZER,
                Value::Authorization(Authorization::Authorizer(Subject { permissions, account: None })),
            ),
            (REQUEST_RESOURCE, request_resource(values.request, permissions)),
        ];
        let run = self.program.run(&bindings, PER_CALL);
        let outcome = run.value.and_then(|value| match value {
            Value::Bool(holds) => Ok(holds),
            _ => Err(Failure::overload()),
        });
        Evaluated { cost: run.cost, outcome: outcome.map_err(|why| eval_error(&why)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use skep_api::expressions::conditions::{Access, AccessDecision};

    /// Allows the user everything on Pods, and the account `d/robot` everything on paths.
    #[derive(Debug)]
    struct TestPermissions;

    impl Permissions for TestPermissions {
        fn check(&self, account: Option<(&str, &str)>, access: &Access<'_>) -> AccessDecision {
            let allowed = match access {
                Access::Path { .. } => account == Some(("d", "robot")),
                Access::Resource { resource, .. } => account.is_none() && *resource == "pods",
            };
            AccessDecision { allowed, reason: format!("{access:?}") }
        }
    }

    fn evaluate(text: &str) -> Evaluated<bool> {
        let object = json!({"metadata": {"labels": {"a": "b"}}});
        let request = json!({"operation": "CREATE", "namespace": "d", "name": "x", "requestSubResource": "status",
            "requestResource": {"group": "", "version": "v1", "resource": "pods"}, "userInfo": {"groups": ["g"]}});
        let values = RequestValues {
            object: &object,
            old_object: &Json::Null,
            request: &request,
            permissions: &TestPermissions,
        };
        CompiledCondition::compile(text).unwrap_or_else(|why| panic!("{text}: {why}")).evaluate(&values)
    }

    #[test]
    fn conditions_read_all_variables_of_admission() {
        for text in [
            "object.metadata.labels.a == 'b' && oldObject == null && namespaceObject == null",
            "request.operation == 'CREATE' && 'g' in request.userInfo.groups && !has(request.dryRun)",
            "authorizer.group('').resource('pods').subresource('log').namespace('d').name('x').check('get').allowed()",
            "!authorizer.group('apps').resource('deployments').check('get').allowed()",
            "authorizer.serviceAccount('d', 'robot').path('/healthz').check('get').allowed()",
            "!authorizer.path('/healthz').check('get').allowed()",
            "authorizer.group('').resource('pods').fieldSelector('a=b').labelSelector('c').check('list').reason().contains('a=b')",
            "authorizer.group('').resource('pods').labelSelector('c=d').check('list').reason().contains('c=d')",
            "authorizer.requestResource.check('update').allowed()",
            "authorizer.requestResource.check('update').reason().contains('subresource: \"status\", namespace: \"d\", name: \"x\"')",
            "!authorizer.requestResource.check('get').errored() && authorizer.requestResource.check('get').error() == ''",
        ] {
            assert_eq!(evaluate(text).outcome, Ok(true), "{text}");
        }
    }

    #[test]
    fn failed_conditions_have_upstreams_errors() {
        for (text, wanted) in [
            ("object.spec.x == 1", "no such key: spec"),
            ("authorizer.path(' ').check('get').allowed()", "path must not be empty"),
            ("authorizer.group('').resource('').check('get').allowed()", "resource must not be empty"),
            (
                "authorizer.serviceAccount('d', '@').path('/').check('get').allowed()",
                "Invalid service account name",
            ),
            (
                "authorizer.serviceAccount('a.b', 'c').path('/').check('get').allowed()",
                "Invalid service account namespace",
            ),
        ] {
            assert_eq!(
                evaluate(text).outcome.map_err(|why| why.to_string()),
                Err(wanted.to_owned()),
                "{text}"
            );
        }
        assert_eq!(
            CompiledCondition::compile("1").err().as_deref(),
            Some("must evaluate to bool but got int")
        );
    }

    #[test]
    fn third_authorization_check_exceeds_the_cost_limit() {
        let checks =
            |count: usize| vec!["authorizer.requestResource.check('get').allowed()"; count].join(" && ");
        assert_eq!(evaluate(&checks(2)).outcome, Ok(true));
        assert!(evaluate(&checks(3)).outcome.is_err());
    }
}
