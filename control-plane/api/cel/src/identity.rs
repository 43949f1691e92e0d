//! Expressions of authentication and authorization: [`skep_api::expressions::identity`].

use crate::program::describe;
use crate::{CompileError, Decl, Env, List, Program, Type, Value};
use serde_json::Value as Json;
use skep_api::custom::{Additional, Kind, Structural};
use skep_api::expressions::identity::{IdentityCompiler, IdentityExpression, Variable};
use skep_api::expressions::{PER_CALL, ResultType};
use std::sync::Arc;

/// Compiles the expressions of authentication and authorization.
#[derive(Clone, Copy, Debug, Default)]
pub struct IdentityRules;

fn text() -> Structural {
    Structural { kind: Kind::String, ..Structural::default() }
}

fn list_of(items: Structural) -> Structural {
    Structural { kind: Kind::Array, items: Some(Box::new(items)), ..Structural::default() }
}

fn map_of(values: Structural) -> Structural {
    let additional = Some(Additional::Schema(Box::new(values)));
    Structural { kind: Kind::Object, additional, ..Structural::default() }
}

fn object<const N: usize>(fields: [(&str, Structural); N]) -> Structural {
    let properties = fields.into_iter().map(|(name, field)| (name.to_owned(), field)).collect();
    Structural { kind: Kind::Object, properties, ..Structural::default() }
}

fn user() -> Structural {
    object([
        ("username", text()),
        ("uid", text()),
        ("groups", list_of(text())),
        ("extra", map_of(list_of(text()))),
    ])
}

fn request() -> Structural {
    let requirement = || object([("key", text()), ("operator", text()), ("values", list_of(text()))]);
    let selector = || object([("rawSelector", text()), ("requirements", list_of(requirement()))]);
    let resource = object([
        ("namespace", text()),
        ("verb", text()),
        ("group", text()),
        ("version", text()),
        ("resource", text()),
        ("subresource", text()),
        ("name", text()),
        ("fieldSelector", selector()),
        ("labelSelector", selector()),
    ]);
    object([
        ("resourceAttributes", resource),
        ("nonResourceAttributes", object([("path", text()), ("verb", text())])),
        ("user", text()),
        ("groups", list_of(text())),
        ("extra", map_of(list_of(text()))),
        ("uid", text()),
    ])
}

/// The name and the declaration of a variable.
fn declaration(variable: Variable) -> (&'static str, Arc<Decl>) {
    let declared = |schema: &Structural, name| Decl::of(schema, false, name).unwrap_or_else(Decl::any);
    match variable {
        Variable::Claims => ("claims", Decl::any()),
        Variable::User => ("user", declared(&user(), "kubernetes.UserInfo")),
        Variable::Request => ("request", declared(&request(), "kubernetes.SubjectAccessReviewSpec")),
    }
}

impl IdentityCompiler for IdentityRules {
    fn compile(
        &self,
        text: &str,
        variable: Variable,
        result_type: ResultType,
    ) -> Result<Box<dyn IdentityExpression>, String> {
        let (name, decl) = declaration(variable);
        let env = Env::new().with(name, decl.clone());
        let wanted = match result_type {
            ResultType::Bool => Some(Type::Bool),
            ResultType::Text => Some(Type::String),
            ResultType::Any
            | ResultType::TextOrNull
            | ResultType::ApplyConfiguration
            | ResultType::JsonPatch => None,
        };
        let program = Program::compile(text, &env, wanted.as_ref()).map_err(|why| match why {
            CompileError::Type { wanted, .. } if variable != Variable::Request => {
                format!("must evaluate to {wanted}")
            }
            why => describe(why),
        })?;
        Ok(Box::new(CompiledExpression { program, name, decl }))
    }
}

/// A compiled expression with its variable.
struct CompiledExpression {
    program: Program,
    name: &'static str,
    decl: Arc<Decl>,
}

impl IdentityExpression for CompiledExpression {
    fn evaluate(&self, value: &Json) -> Result<Json, String> {
        let value = Value::of_json(value, &self.decl).map_err(|why| why.to_string())?;
        let run = self.program.run(&[(self.name, value)], PER_CALL);
        let result = run.value.map_err(|why| why.to_string())?;
        to_json(&result).ok_or_else(|| "the result is not a string, a boolean or a list of them".to_owned())
    }
}

/// Converts a result; none if its type is not supported.
fn to_json(value: &Value<'_>) -> Option<Json> {
    match value {
        Value::Null => Some(Json::Null),
        Value::Bool(value) => Some(Json::Bool(*value)),
        Value::String(text) => Some(Json::String(text.to_string())),
        Value::List(List::Json { items, .. }) => Some(Json::Array(items.to_vec())),
        Value::List(List::Computed(items, _)) => items.iter().map(to_json).collect(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn result(text: &str, variable: Variable, value: Json) -> Result<Json, String> {
        IdentityRules.compile(text, variable, ResultType::Any)?.evaluate(&value)
    }

    #[test]
    fn expressions_map_claims_to_texts_and_lists() {
        let claims =
            json!({"sub": "ann", "roles": "a,b", "groups": ["x"], "nested": {"admin": true}, "n": 1});
        for (text, wanted) in [
            ("'oidc:' + claims.sub", json!("oidc:ann")),
            ("claims.roles.split(',')", json!(["a", "b"])),
            ("claims.groups", json!(["x"])),
            ("claims.groups.map(g, 'p:' + g)", json!(["p:x"])),
            ("claims.nested.admin ? 'yes' : 'no'", json!("yes")),
            ("claims.?absent.orValue('none')", json!("none")),
        ] {
            assert_eq!(result(text, Variable::Claims, claims.clone()), Ok(wanted), "{text}");
        }
        assert!(result("claims.n", Variable::Claims, claims.clone()).is_err());
        assert_eq!(result("claims.absent", Variable::Claims, claims), Err("no such key: absent".to_owned()));
    }

    #[test]
    fn requests_and_users_have_declared_fields() {
        let request = json!({"user": "ann", "groups": ["a"], "extra": {}, "uid": "",
            "resourceAttributes": {"namespace": "d", "verb": "get", "resource": "pods"}});
        let text = "has(request.resourceAttributes) && request.resourceAttributes.namespace == 'd' && 'a' in request.groups";
        assert_eq!(result(text, Variable::Request, request), Ok(json!(true)));
        let user = json!({"username": "ann", "uid": "", "groups": [], "extra": {}});
        assert_eq!(result("!user.username.startsWith('system:')", Variable::User, user), Ok(json!(true)));
        let error = |text: &str, variable| IdentityRules.compile(text, variable, ResultType::Bool).err();
        assert!(error("user.name == ''", Variable::User).is_some_and(|why| why.contains("undefined field")));
        assert_eq!(error("user.uid", Variable::User).as_deref(), Some("must evaluate to bool"));
        let why = error("request.uid", Variable::Request);
        assert_eq!(why.as_deref(), Some("must evaluate to bool but got string"));
    }
}
