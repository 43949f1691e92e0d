//! CEL expressions of built-in kinds, with the variables that `k8s.io/apiserver/pkg/admission/plugin/cel` and
//! `k8s.io/dynamic-resource-allocation/cel` declare.

use skep_api::compiling;
use skep_api::expressions::PER_CALL;
use skep_object::budget::MAX_MESSAGES;
use std::sync::Arc;

use skep_api::expressions::{Declarations, Expression, ResultType, Variables};
use skep_object::FieldError;

use crate::program::{Program, describe};
use crate::types::decl::{
    DEVICE_VARIABLE, Decl, Env, Field, ListKind, MAX_REQUEST_BYTES, Object, Scalar, Shape, declaration,
};
use crate::types::{JSON_PATCH, Kube, OBJECT, Type};
use crate::variables::VariableSet;

/// The type of a declared field.
#[derive(Clone, Copy)]
enum Part {
    Any,
    Bool,
    Int,
    Text,
    Time,
    Library(Kube),
    ListOf(&'static Part),
    MapOf(&'static Part),
    /// With at most this many characters or entries.
    AtMost(u64, &'static Part),
    Object(&'static str, &'static [(&'static str, Part)]),
}

use Part::{Any, AtMost, Bool, Int, ListOf, MapOf, Text, Time};

const KIND: Part =
    Part::Object("kubernetes.GroupVersionKind", &[("group", Text), ("version", Text), ("kind", Text)]);
const RESOURCE: Part = Part::Object(
    "kubernetes.GroupVersionResource",
    &[("group", Text), ("version", Text), ("resource", Text)],
);
const USER: Part = Part::Object(
    "kubernetes.UserInfo",
    &[("username", Text), ("uid", Text), ("groups", ListOf(&Text)), ("extra", MapOf(&ListOf(&Text)))],
);
const REQUEST: Part = Part::Object(
    "kubernetes.AdmissionRequest",
    &[
        ("kind", KIND),
        ("resource", RESOURCE),
        ("subResource", Text),
        ("requestKind", KIND),
        ("requestResource", RESOURCE),
        ("requestSubResource", Text),
        ("name", Text),
        ("namespace", Text),
        ("operation", Text),
        ("userInfo", USER),
        ("dryRun", Bool),
        ("options", Any),
    ],
);
const METADATA: Part = Part::Object(
    "kubernetes.NamespaceMetadata",
    &[
        ("name", Text),
        ("generateName", Text),
        ("namespace", Text),
        ("labels", MapOf(&Text)),
        ("annotations", MapOf(&Text)),
        ("UID", Text),
        ("creationTimestamp", Time),
        ("deletionGracePeriodSeconds", Int),
        ("deletionTimestamp", Time),
        ("generation", Int),
        ("resourceVersion", Text),
        ("finalizers", ListOf(&Text)),
    ],
);
const CONDITION: Part = Part::Object(
    "kubernetes.NamespaceCondition",
    &[("status", Text), ("type", Text), ("lastTransitionTime", Time), ("message", Text), ("reason", Text)],
);
const NAMESPACE: Part = Part::Object(
    "kubernetes.Namespace",
    &[
        ("metadata", METADATA),
        ("spec", Part::Object("kubernetes.NamespaceSpec", &[("finalizers", ListOf(&Text))])),
        (
            "status",
            Part::Object(
                "kubernetes.NamespaceStatus",
                &[("conditions", ListOf(&CONDITION)), ("phase", Text)],
            ),
        ),
    ],
);
const DEVICE: Part = Part::Object(
    "kubernetes.DRADevice",
    &[
        ("driver", AtMost(63, &Text)),
        ("attributes", AtMost(32, &MapOf(&AtMost(32, &MapOf(&AtMost(64, &Any)))))),
        ("capacity", AtMost(32, &MapOf(&AtMost(32, &MapOf(&AtMost(0, &Part::Library(Kube::Quantity))))))),
        ("allowMultipleAllocations", AtMost(1, &Bool)),
    ],
);
/// The variable for authorization checks.
pub(crate) const AUTHORIZER: &str = "authorizer";
/// The variable for checks of access to the requested resource.
pub(crate) const REQUEST_RESOURCE: &str = "authorizer.requestResource";

fn decl(part: Part) -> Arc<Decl> {
    let make = |ty, shape| {
        Arc::new(Decl { ty, max_elements: MAX_REQUEST_BYTES, min_size: 1, nullable: false, shape })
    };
    let scalar = |ty, scalar| make(ty, Shape::Scalar(scalar));
    match part {
        Any => Decl::any(),
        Bool => scalar(Type::Bool, Scalar::Bool),
        Int => scalar(Type::Int, Scalar::Int),
        Text => scalar(Type::String, Scalar::String),
        Time => scalar(Type::Timestamp, Scalar::DateTime),
        Part::Library(kube) => make(Type::Kube(kube), Shape::Any),
        AtMost(most, part) => Arc::new(Decl { max_elements: most, ..Decl::clone(&decl(*part)) }),
        ListOf(part) => {
            let element = decl(*part);
            make(Type::list(element.ty.clone()), Shape::List(element, ListKind::Atomic))
        }
        MapOf(part) => {
            let value = decl(*part);
            make(Type::map(Type::String, value.ty.clone()), Shape::Map(value))
        }
        Part::Object(name, fields) => {
            object(name, fields.iter().map(|(name, part)| ((*name).to_owned(), decl(*part))))
        }
    }
}

/// The declaration of an object with these fields.
pub(crate) fn object(name: &str, fields: impl Iterator<Item = (String, Arc<Decl>)>) -> Arc<Decl> {
    let mut object = Object::new(name);
    for (name, decl) in fields {
        let name: Arc<str> = name.into();
        object.by_json.insert(name.clone(), (Some(name.clone()), decl.clone()));
        object.fields.insert(name.clone(), Field { json: name, decl });
    }
    declaration(Arc::new(object))
}

/// The environment of an expression without variables of a policy.
pub(crate) fn env(variables: &Variables) -> Env {
    match variables {
        Variables::Device => Env::new().with(DEVICE_VARIABLE, decl(DEVICE)),
        Variables::Request { params, .. } => {
            let params = params.then(Decl::any);
            request_env(&Decl::any(), params.as_ref(), true)
        }
    }
}

/// The environment of expressions on requests, with the declarations of objects and parameters.
pub(crate) fn request_env(objects: &Arc<Decl>, params: Option<&Arc<Decl>>, authorizer: bool) -> Env {
    let mut env = Env::new()
        .with("namespaceObject", decl(NAMESPACE))
        .with("object", objects.clone())
        .with("oldObject", objects.clone())
        .with("request", decl(REQUEST));
    if authorizer {
        env = env
            .with(AUTHORIZER, decl(Part::Library(Kube::Authorizer)))
            .with(REQUEST_RESOURCE, decl(Part::Library(Kube::ResourceCheck)));
    }
    match params {
        Some(params) => env.with("params", params.clone()),
        None => env,
    }
}

/// Whether expressions with this result construct objects.
pub(crate) fn constructs(result_type: ResultType) -> bool {
    matches!(result_type, ResultType::ApplyConfiguration | ResultType::JsonPatch)
}

/// The variables of a policy that were compiled for earlier expressions.
struct DeclaredVariables {
    all: Arc<[(String, String)]>,
    params: bool,
    env: Env,
    compiled: VariableSet,
}

impl DeclaredVariables {
    /// The variables of an expression in an environment. Those that `known` has are not compiled again.
    fn of<'k>(
        known: &'k mut Option<Self>,
        wanted: &Declarations,
        params: bool,
        env: impl FnOnce() -> Env,
    ) -> &'k VariableSet {
        let fits = |known: &Self| {
            let is_same = known.params == params && Arc::ptr_eq(&known.all, &wanted.all);
            is_same && known.compiled.count() <= wanted.count
        };
        if !known.as_ref().is_some_and(fits) {
            *known = None;
        }
        let known = known.get_or_insert_with(|| {
            let (all, compiled) = (wanted.all.clone(), VariableSet::new());
            DeclaredVariables { all, params, env: env(), compiled }
        });
        let missing = wanted.all.iter().take(wanted.count).skip(known.compiled.count());
        for (name, text) in missing {
            known.compiled.add(&known.env, name, text);
        }
        &known.compiled
    }
}

/// Checks the expressions of an object, and returns the errors.
pub(crate) fn check_expressions(expressions: &[Expression]) -> Vec<FieldError> {
    let mut declared = None;
    let mut errors = Vec::new();
    compiling::shared(|| {
        for expression in expressions {
            errors.extend(check_expression(expression, &mut declared));
            if errors.len() > MAX_MESSAGES || compiling::charge(0).is_err() {
                break;
            }
        }
    });
    errors
}

/// The error of an expression, if it is invalid.
fn check_expression(expression: &Expression, declared: &mut Option<DeclaredVariables>) -> Option<FieldError> {
    let text = &expression.text;
    let compiled = match &expression.variables {
        Variables::Device => Program::compile(text, &env(&Variables::Device), None),
        Variables::Request { params: has_params, variables } => {
            let (objects, params) = (Decl::any(), has_params.then(Decl::any));
            // Only expressions of messages have the type string; they cannot check permissions.
            let authorizer = expression.result_type != ResultType::Text;
            let mut env = request_env(&objects, params.as_ref(), authorizer);
            if constructs(expression.result_type) {
                env = env.with_patches();
            }
            match variables {
                None => Program::compile(text, &env, None),
                Some(variables) => {
                    let all = || request_env(&objects, params.as_ref(), true);
                    DeclaredVariables::of(declared, variables, *has_params, all).program(&env, text)
                }
            }
        }
    };
    let program = match compiled {
        Err(why) => return Some(expression.error(describe(why))),
        Ok(program) => program,
    };
    let is_costly = expression.variables == Variables::Device && program.estimate().max > PER_CALL;
    let costly =
        || is_costly.then(|| FieldError::forbidden(&expression.path, "too complex, exceeds cost limit"));
    wrong_type(expression, program.ty()).map(|why| expression.error(why)).or_else(costly)
}

fn wrong_type(expression: &Expression, found: &Type) -> Option<String> {
    if expression.variables != Variables::Device {
        return type_error(expression.result_type, found);
    }
    match accepted(expression.result_type).as_slice() {
        [wanted] if wanted != found && !matches!(found, Type::Dyn) => {
            Some(format!("must evaluate to {wanted} or the unknown type, not {found}"))
        }
        _ => None,
    }
}

/// The types that an expression may have; empty if it may have any.
fn accepted(result_type: ResultType) -> Vec<Type> {
    match result_type {
        ResultType::Any => Vec::new(),
        ResultType::Bool => vec![Type::Bool],
        ResultType::Text => vec![Type::String],
        ResultType::TextOrNull => vec![Type::String, Type::Null],
        ResultType::ApplyConfiguration => vec![Type::Patch(OBJECT.into())],
        ResultType::JsonPatch => vec![Type::list(Type::Patch(JSON_PATCH.into()))],
    }
}

/// The error for an expression on requests that has another type, in upstream's words.
pub(crate) fn type_error(result_type: ResultType, found: &Type) -> Option<String> {
    let accepted = accepted(result_type);
    if accepted.is_empty() || accepted.contains(found) {
        return None;
    }
    let names: Vec<String> = accepted.iter().map(printed).collect();
    let names = match names.as_slice() {
        [one] => one.clone(),
        several => format!("one of [{}]", several.join(" ")),
    };
    Some(format!("must evaluate to {names} but got {}", printed(found)))
}

/// A type as upstream's errors about result types show it.
fn printed(ty: &Type) -> String {
    let parts: Vec<String> = ty.parts().into_iter().flatten().map(printed).collect();
    if parts.is_empty() { ty.name().to_owned() } else { format!("{}({})", ty.name(), parts.join(", ")) }
}

#[cfg(test)]
mod tests;
