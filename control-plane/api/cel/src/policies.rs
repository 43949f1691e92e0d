//! Implements [`skep_api::expressions::policies`] for admission policies.

use std::sync::Arc;
use std::time::Duration;

use serde_json::Value as Json;
use skep_api::expressions::policies::{
    Evaluation, ExpressionError, OutOfBudget, PolicyExpression, PolicyProgram, PolicyValues, PolicyVariables,
};
use skep_api::expressions::{PER_CALL, ResultType};

use crate::conditions::request_resource;
use crate::expressions::{AUTHORIZER, REQUEST_RESOURCE, constructs, request_env, type_error};
use crate::program::{Program, describe};
use crate::types::decl::{Decl, Env};
use crate::value::Value;
use crate::value::authz::{Authorization, Subject};
use crate::value::patch::{to_json, to_json_patch};
use crate::variables::{VariableSet, VariableValues};

/// The compiled variables of a policy, and the environments of its expressions.
pub(crate) struct CompiledVariables {
    variables: Arc<VariableSet>,
    /// With `authorizer`.
    env: Env,
    /// Without `authorizer`.
    plain: Env,
}

impl CompiledVariables {
    /// Compiles the variables of a policy, given by their names and expressions.
    pub(crate) fn new(params: bool, variables: &[(String, String)]) -> Self {
        let (objects, params) = (Decl::any(), params.then(Decl::any));
        let env = request_env(&objects, params.as_ref(), true);
        let variables = Arc::new(VariableSet::compile(&env, variables));
        CompiledVariables { variables, env, plain: request_env(&objects, params.as_ref(), false) }
    }

    fn program(&self, expression: &PolicyExpression) -> Result<Program, String> {
        let env = if expression.authorizer { &self.env } else { &self.plain };
        let env = if constructs(expression.result_type) { env.clone().with_patches() } else { env.clone() };
        let program = self.variables.program(&env, &expression.text).map_err(describe)?;
        match type_error(expression.result_type, program.ty()) {
            Some(why) => Err(why),
            None => Ok(program),
        }
    }
}

impl PolicyVariables for CompiledVariables {
    fn compile(&self, expressions: &[PolicyExpression]) -> Box<dyn PolicyProgram> {
        let decl = |name: &str| self.env.variable(name).map_or_else(Decl::any, |one| one.decl.clone());
        let compile = |expression: &PolicyExpression| CompiledExpression {
            text: expression.text.clone(),
            result_type: expression.result_type,
            program: (!expression.text.trim().is_empty()).then(|| self.program(expression)),
        };
        Box::new(CompiledExpressions {
            variables: self.variables.clone(),
            request: decl("request"),
            namespace: decl("namespaceObject"),
            authorizer: expressions.iter().any(|expression| expression.authorizer),
            expressions: expressions.iter().map(compile).collect(),
        })
    }
}

struct CompiledExpression {
    text: String,
    result_type: ResultType,
    /// The program, or why it does not compile; none if the text is empty.
    program: Option<Result<Program, String>>,
}

/// Expressions that are evaluated together.
struct CompiledExpressions {
    variables: Arc<VariableSet>,
    request: Arc<Decl>,
    namespace: Arc<Decl>,
    /// Whether `authorizer` exists.
    authorizer: bool,
    expressions: Vec<CompiledExpression>,
}

impl CompiledExpressions {
    fn bindings<'v>(&'v self, values: &PolicyValues<'v>) -> Vec<(&'static str, Value<'v>)> {
        let typed = |json: &'v Json, decl: &'v Decl| match json {
            Json::Null => Value::Null,
            json => Value::of_json(json, decl).unwrap_or_else(|_| Value::dynamic(json)),
        };
        let request = values.request;
        let mut bindings = vec![
            ("object", Value::dynamic(request.object)),
            ("oldObject", Value::dynamic(request.old_object)),
            ("request", typed(request.request, &self.request)),
            ("namespaceObject", typed(values.namespace, &self.namespace)),
            ("params", Value::dynamic(values.params)),
        ];
        if self.authorizer {
            let subject = Subject { permissions: request.permissions, account: None };
            bindings.push((AUTHORIZER, Value::Authorization(Authorization::Authorizer(subject))));
            bindings.push((REQUEST_RESOURCE, request_resource(request.request, request.permissions)));
        }
        bindings
    }
}

impl PolicyProgram for CompiledExpressions {
    fn evaluate(&self, values: &PolicyValues<'_>, budget: &mut u64) -> Result<Vec<Evaluation>, OutOfBudget> {
        let bindings = self.bindings(values);
        let variables = VariableValues::new(&self.variables, &bindings);
        let mut evaluations = Vec::with_capacity(self.expressions.len());
        for CompiledExpression { text, result_type, program } in &self.expressions {
            let program = match program {
                Some(Ok(program)) => program,
                other => {
                    let outcome = match other {
                        Some(Err(why)) => Err(ExpressionError::Compilation(why.clone())),
                        _ => Ok(Json::Null),
                    };
                    evaluations.push(Evaluation { outcome, took: Duration::ZERO });
                    continue;
                }
            };
            let began = (values.clock)();
            variables.begin(*budget);
            let run = program.run_with(&bindings, Some(&variables), PER_CALL);
            let outcome = match run.value {
                Err(why) => Err(format!("expression '{text}' resulted in error: {why}")),
                Ok(value) if *result_type == ResultType::JsonPatch => to_json_patch(&value),
                Ok(value) => to_json(&value),
            };
            *budget = budget.checked_sub(run.cost.saturating_add(variables.cost())).ok_or(OutOfBudget)?;
            let took = (values.clock)().saturating_sub(began);
            evaluations.push(Evaluation { outcome: outcome.map_err(ExpressionError::Evaluation), took });
        }
        Ok(evaluations)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use skep_api::expressions::conditions::{Access, AccessDecision, Permissions, RequestValues};

    #[derive(Debug)]
    struct AllowAll;

    impl Permissions for AllowAll {
        fn check(&self, _: Option<(&str, &str)>, _: &Access<'_>) -> AccessDecision {
            AccessDecision { allowed: true, reason: String::new() }
        }
    }

    /// Evaluates expressions on a Deployment with 3 replicas.
    fn evaluate(
        variables: &[(&str, &str)],
        result_type: ResultType,
        texts: &[&str],
        budget: &mut u64,
    ) -> Result<Vec<Result<Json, String>>, OutOfBudget> {
        let variables: Vec<(String, String)> =
            variables.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())).collect();
        let expression = |text: &&str| PolicyExpression {
            text: (*text).to_owned(),
            result_type,
            authorizer: result_type != ResultType::Text,
        };
        let expressions: Vec<PolicyExpression> = texts.iter().map(expression).collect();
        let program = CompiledVariables::new(true, &variables).compile(&expressions);
        let object = json!({"metadata": {"name": "web"}, "spec": {"replicas": 3}});
        let request = json!({"operation": "CREATE", "userInfo": {"username": "jane"}});
        let (params, namespace) =
            (json!({"max": 2}), json!({"metadata": {"name": "d", "labels": {"a": "b"}}}));
        let permissions = &AllowAll;
        let old_object = &Json::Null;
        let request = RequestValues { object: &object, old_object, request: &request, permissions };
        let clock = || Duration::ZERO;
        let values = PolicyValues { request, params: &params, namespace: &namespace, clock: &clock };
        let found = program.evaluate(&values, budget)?;
        Ok(found.into_iter().map(|one| one.outcome.map_err(|why| why.to_string())).collect())
    }

    fn one(variables: &[(&str, &str)], result_type: ResultType, text: &str) -> Result<Json, String> {
        evaluate(variables, result_type, &[text], &mut 10_000_000).unwrap().remove(0)
    }

    #[test]
    fn expressions_read_all_variables_of_a_policy() {
        for text in [
            "object.spec.replicas > params.max",
            "namespaceObject.metadata.labels['a'] == 'b'",
            "request.userInfo.username == 'jane' && oldObject == null",
            "!has(oldObject.metadata) && !oldObject.?metadata.name.hasValue()",
            "authorizer.group('').resource('pods').check('get').allowed()",
        ] {
            assert_eq!(one(&[], ResultType::Bool, text), Ok(json!(true)), "{text}");
        }
        assert_eq!(one(&[], ResultType::Text, "'at most ' + string(params.max)"), Ok(json!("at most 2")));
        let why =
            one(&[], ResultType::Text, "string(authorizer.path('/x').check('get').allowed())").unwrap_err();
        assert!(why.contains("undeclared reference to 'authorizer'"), "{why}");
        let why = one(&[], ResultType::Bool, "object.spec.replicas").unwrap_err();
        assert_eq!(why, "compilation error: must evaluate to bool but got dyn");
        for (text, missing) in [("object.spec.missing == 1", "missing"), ("oldObject.spec.x == 1", "spec")] {
            let wanted = format!("expression '{text}' resulted in error: no such key: {missing}");
            assert_eq!(one(&[], ResultType::Bool, text), Err(wanted));
        }
    }

    #[test]
    fn variables_are_computed_once_and_only_if_they_are_read() {
        let variables = &[
            ("replicas", "object.spec.replicas"),
            ("odd", "variables.replicas % 2 == 1"),
            ("wrong", "object.spec.missing"),
            ("invalid", "object."),
        ];
        assert_eq!(
            one(variables, ResultType::Bool, "variables.odd || variables.wrong == 1"),
            Ok(json!(true))
        );
        let why = one(variables, ResultType::Bool, "variables.wrong == 1").unwrap_err();
        assert!(
            why.ends_with("composited variable \"wrong\" fails to evaluate: no such key: missing"),
            "{why}"
        );
        let why = one(variables, ResultType::Bool, "variables.invalid == 1").unwrap_err();
        assert!(
            why.contains("composited variable \"invalid\" fails to compile: compilation failed: "),
            "{why}"
        );

        let expensive = &[("sum", "lists.range(1000).sum()")];
        let cost = |texts: &[&str]| {
            let mut budget = 1_000_000;
            evaluate(expensive, ResultType::Bool, texts, &mut budget).unwrap();
            1_000_000 - budget
        };
        let (once, twice) = (cost(&["variables.sum > 1"]), cost(&["variables.sum > 1", "variables.sum > 1"]));
        assert!(once > 1000 && twice < once + 100, "{once} {twice}");
        assert_eq!(evaluate(expensive, ResultType::Bool, &["variables.sum > 1"], &mut 500), Err(OutOfBudget));
    }

    #[test]
    fn chains_of_variables_are_limited_as_nested_expressions_are() {
        let chain: Vec<(String, String)> = (0..300)
            .map(|number| match number {
                0 => ("v0".to_owned(), "1".to_owned()),
                _ => (format!("v{number}"), format!("variables.v{} + 1", number - 1)),
            })
            .collect();
        let chain: Vec<(&str, &str)> = chain.iter().map(|(name, text)| (&**name, &**text)).collect();
        assert_eq!(one(&chain, ResultType::Bool, "variables.v20 == 21"), Ok(json!(true)));
        let why = one(&chain, ResultType::Bool, "variables.v299 == 300").unwrap_err();
        assert!(why.contains("expression recursion limit exceeded"), "{why}");
    }

    #[test]
    fn mutations_construct_objects() {
        let apply = |text: &str| one(&[], ResultType::ApplyConfiguration, text);
        assert_eq!(
            apply("Object{metadata: Object.metadata{labels: {'a': 'b'}}, ?spec: optional.none()}"),
            Ok(json!({"metadata": {"labels": {"a": "b"}}}))
        );
        assert_eq!(
            apply(
                "Object{spec: Object.spec{containers: [Object.spec.containers{name: 'x', ports: [object.spec]}]}}"
            ),
            Ok(json!({"spec": {"containers": [{"name": "x", "ports": [{"replicas": 3}]}]}}))
        );
        for (text, wanted) in [
            (
                "Object{spec: Object.status{replicas: 1}}",
                "type mismatch: unexpected type name \"Object.status\", expected \"Object.spec\", which matches field name path \
                 from root Object type",
            ),
            ("{'a': 1}", "compilation error: must evaluate to Object but got map(string, int)"),
        ] {
            assert_eq!(apply(text).unwrap_err(), wanted, "{text}");
        }
        let why = one(&[], ResultType::Bool, "Object{} == Object{}").unwrap_err();
        assert!(why.contains("undeclared reference to 'Object' (in container '')"), "{why}");
    }

    #[test]
    fn mutations_construct_json_patches() {
        let patch = |text: &str| one(&[], ResultType::JsonPatch, text);
        assert_eq!(
            patch(
                "[JSONPatch{op: 'test', path: '/spec/a', value: 1},
                  JSONPatch{op: 'add', path: '/metadata/labels/' + jsonpatch.escapeKey('a.b/c~d'),
                            value: Object.spec.selector{matchLabels: {'x': 'y'}}},
                  JSONPatch{op: 'move', from: '/a', path: '/b'}]"
            ),
            Ok(json!([
                {"op": "test", "path": "/spec/a", "value": 1},
                {"op": "add", "path": "/metadata/labels/a.b~1c~0d", "value": {"matchLabels": {"x": "y"}}},
                {"op": "move", "from": "/a", "path": "/b"},
            ]))
        );
        for (text, wanted) in [
            ("[JSONPatch{op: 1}]", "expected type of field 'op' is 'string' but provided type is 'int'"),
            ("[JSONPatch{other: 1}]", "undefined field 'other'"),
            ("[JSONPatch{op: dyn(1)}]", "unexpected type int for JSONPatchType 'op' field"),
            ("[1]", "must evaluate to list(JSONPatch) but got list(int)"),
        ] {
            let why = patch(text).unwrap_err();
            assert!(why.contains(wanted), "{text}: {why}");
        }
        let why = one(&[], ResultType::Bool, "jsonpatch.escapeKey('a') == 'a'").unwrap_err();
        assert!(why.contains("undeclared reference to"), "{why}");
    }
}
