//! The authorizer library: checks what the user of a request, or a service account, may do.

use std::sync::Arc;

use skep_api::expressions::conditions::{Access, AccessDecision};
use skep_object::names::{dns1123_label, dns1123_subdomain};

use super::Native;
use super::arith::text;
use crate::value::authz::{Authorization, ResourceCheck, Subject};
use crate::value::{Failure, Outcome, Value};

pub(super) fn find(function: &str) -> Option<Native> {
    Some(match function {
        "path" => |_, args| {
            on_authorizer(args, |subject, path| {
                required(path, "path")?;
                Ok(Authorization::Path(subject.clone(), path.into()))
            })
        },
        "group" => |_, args| {
            on_authorizer(args, |subject, group| Ok(Authorization::Group(subject.clone(), group.into())))
        },
        "serviceAccount" => |_, args| service_account(args),
        "resource" => |_, args| resource(args),
        "subresource" => |_, args| refine(args, |check, value| check.subresource = value),
        "namespace" => |_, args| refine(args, |check, value| check.namespace = value),
        "name" => |_, args| refine(args, |check, value| check.name = value),
        "fieldSelector" => |_, args| refine(args, |check, value| check.fields = value),
        "labelSelector" => |_, args| refine(args, |check, value| check.labels = value),
        "check" => |_, args| check(args),
        "allowed" => |_, args| on_decision(args, |decision| Value::Bool(decision.allowed)),
        "reason" => |_, args| on_decision(args, |decision| Value::text(decision.reason.as_str())),
        // Checks cannot fail.
        "errored" => |_, args| on_decision(args, |_| Value::Bool(false)),
        "error" => |_, args| on_decision(args, |_| Value::text("")),
        _ => return None,
    })
}

fn required(text: &str, what: &str) -> Outcome<()> {
    if text.trim().is_empty() { Err(Failure::new(format!("{what} must not be empty"))) } else { Ok(()) }
}

fn on_authorizer<'v>(
    args: &[Value<'v>],
    run: impl FnOnce(&Subject<'v>, &str) -> Outcome<Authorization<'v>>,
) -> Outcome<Value<'v>> {
    match args {
        [Value::Authorization(Authorization::Authorizer(subject)), value] => {
            run(subject, text(value)?).map(Value::Authorization)
        }
        _ => Err(Failure::overload()),
    }
}

fn service_account<'v>(args: &[Value<'v>]) -> Outcome<Value<'v>> {
    let [Value::Authorization(Authorization::Authorizer(subject)), namespace, name] = args else {
        return Err(Failure::overload());
    };
    let (namespace, name) = (text(namespace)?, text(name)?);
    if !dns1123_subdomain(name, false).is_empty() {
        return Err(Failure::new("Invalid service account name"));
    }
    if !dns1123_label(namespace, false).is_empty() {
        return Err(Failure::new("Invalid service account namespace"));
    }
    let account = Some(Arc::new((namespace.to_owned(), name.to_owned())));
    Ok(Value::Authorization(Authorization::Authorizer(Subject { account, permissions: subject.permissions })))
}

fn resource<'v>(args: &[Value<'v>]) -> Outcome<Value<'v>> {
    let [Value::Authorization(Authorization::Group(subject, group)), name] = args else {
        return Err(Failure::overload());
    };
    let name = text(name)?;
    required(name, "resource")?;
    let check =
        ResourceCheck { group: group.to_string(), resource: name.to_owned(), ..ResourceCheck::default() };
    Ok(Value::Authorization(Authorization::Resource(subject.clone(), Arc::new(check))))
}

/// Sets a field of a resource check.
fn refine<'v>(args: &[Value<'v>], set: impl FnOnce(&mut ResourceCheck, String)) -> Outcome<Value<'v>> {
    let [Value::Authorization(Authorization::Resource(subject, check)), value] = args else {
        return Err(Failure::overload());
    };
    let mut check = ResourceCheck::clone(check);
    set(&mut check, text(value)?.to_owned());
    Ok(Value::Authorization(Authorization::Resource(subject.clone(), Arc::new(check))))
}

fn check<'v>(args: &[Value<'v>]) -> Outcome<Value<'v>> {
    let [Value::Authorization(asked), verb] = args else { return Err(Failure::overload()) };
    let verb = text(verb)?;
    let decision = match asked {
        Authorization::Path(subject, path) => subject.check(&Access::Path { verb, path }),
        Authorization::Resource(subject, check) => subject.check(&Access::Resource {
            verb,
            group: &check.group,
            resource: &check.resource,
            subresource: &check.subresource,
            namespace: &check.namespace,
            name: &check.name,
            fields: &check.fields,
            labels: &check.labels,
        }),
        _ => return Err(Failure::overload()),
    };
    Ok(Value::Authorization(Authorization::Decision(Arc::new(decision))))
}

fn on_decision<'v>(
    args: &[Value<'v>],
    read: impl FnOnce(&AccessDecision) -> Value<'v>,
) -> Outcome<Value<'v>> {
    match args {
        [Value::Authorization(Authorization::Decision(decision))] => Ok(read(decision)),
        _ => Err(Failure::overload()),
    }
}
