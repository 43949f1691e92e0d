use super::*;

fn request(variables: Option<&[(&str, &str)]>) -> Variables {
    let owned = |all: &[(&str, &str)]| Declarations {
        all: all.iter().map(|(n, e)| ((*n).to_owned(), (*e).to_owned())).collect(),
        count: all.len(),
    };
    Variables::Request { params: false, variables: variables.map(owned) }
}

fn error_of(text: &str, variables: Variables, result_type: ResultType) -> String {
    let path = skep_object::Path::default();
    let expression = Expression { path, text: text.to_owned(), variables, result_type };
    check_expression(&expression, &mut None).map(|error| error.detail).unwrap_or_default()
}

#[test]
fn expressions_of_a_policy_read_the_variables_before_them() {
    let all: Arc<[(String, String)]> =
        [("a", "1"), ("b", "variables.a"), ("a", "'x'")].map(|(n, e)| (n.to_owned(), e.to_owned())).into();
    let expression = |count, text: &str| Expression {
        path: skep_object::Path::default().child(text),
        text: text.to_owned(),
        variables: Variables::Request {
            params: false,
            variables: Some(Declarations { all: all.clone(), count }),
        },
        result_type: ResultType::Bool,
    };
    let invalid = |expressions: &[Expression]| -> Vec<String> {
        check_expressions(expressions).iter().map(|error| error.path.to_string()).collect()
    };
    // The last variable with a name counts, and errors do not depend on the expressions before.
    let (int, text) = ("variables.a > 0", "variables.a > ''");
    let both = [1, 2, 3, 1].map(|count| [expression(count, int), expression(count, text)]).concat();
    assert_eq!(invalid(&both), [text, text, int, text]);
    assert_eq!(invalid(&[expression(0, int), expression(1, "variables.b > 0")]).len(), 2);
}

#[test]
fn expressions_may_only_use_declared_variables() {
    let own: &[(&str, &str)] = &[("own", "object.metadata.name"), ("twice", "variables.own + 'x'")];
    for (text, variables, result_type, expected) in [
        ("request.namespace == 'd' && object.x > 1", request(None), ResultType::Bool, ""),
        ("request.userInfo.extra['a'][0].startsWith('b')", request(None), ResultType::Bool, ""),
        ("namespaceObject.metadata.labels.a == 'b'", request(None), ResultType::Bool, ""),
        (
            "request.bogus",
            request(None),
            ResultType::Bool,
            "compilation failed: ERROR: <input>:1:8: undefined field 'bogus'",
        ),
        (
            "params.x == 1",
            request(None),
            ResultType::Bool,
            "compilation failed: ERROR: <input>:1:1: undeclared reference",
        ),
        ("object.x", request(None), ResultType::Bool, "must evaluate to bool"),
        ("1", request(None), ResultType::TextOrNull, "must evaluate to one of [string null_type]"),
        (
            "variables.own",
            request(None),
            ResultType::Any,
            "compilation failed: ERROR: <input>:1:1: undeclared reference",
        ),
        ("variables.twice.size() > 1", request(Some(own)), ResultType::Bool, ""),
        (
            "variables.other",
            request(Some(own)),
            ResultType::Any,
            "compilation failed: ERROR: <input>:1:10: undefined field",
        ),
        ("authorizer.group('').resource('pods').check('get').allowed()", request(None), ResultType::Bool, ""),
        ("authorizer.requestResource.name('').check('list').allowed()", request(None), ResultType::Bool, ""),
        (
            "authorizer.group('').check('get').allowed()",
            request(None),
            ResultType::Bool,
            "compilation failed: ERROR: <input>:1:",
        ),
        ("device.driver == 'x' && device.attributes['x'].cores > 1", Variables::Device, ResultType::Bool, ""),
        ("device.capacity['x'].m.isGreaterThan(quantity('1'))", Variables::Device, ResultType::Bool, ""),
        (
            "device.driver",
            Variables::Device,
            ResultType::Bool,
            "must evaluate to bool or the unknown type, not string",
        ),
    ] {
        let found = error_of(text, variables, result_type);
        assert!(found.starts_with(expected) && found.is_empty() == expected.is_empty(), "{text}: {found}");
    }
}
