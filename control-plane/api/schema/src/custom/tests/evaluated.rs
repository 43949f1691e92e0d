//! Evaluation of rules, with a compiler that supports five rules.

use super::*;
use crate::custom::rules::*;
use crate::expressions::EvalError;
use crate::expressions::Evaluated;

/// Supports `self == oldSelf`, `self < N`, `same` (whether the optional old value is equal), `cost N` (true at that cost) and
/// `fail TEXT` (an error).
#[derive(Debug)]
struct Five;

#[derive(Clone)]
struct Text(String);

impl Compiler for Five {
    fn compile(&self, _node: &Structural, rules: &[Rule], _root: bool) -> Result<Vec<Compiled>, String> {
        let one = |rule: &Rule| Compiled {
            rule: match rule.rule.as_str() {
                "" => None,
                "bad" => Some(Err(CompileError { detail: "compilation failed: x".into() })),
                text => Some(Ok(Box::new(Text(text.to_owned())))),
            },
            uses_old_self: rule.rule.contains("oldSelf") || rule.rule == "same",
            max_cost: 10,
            max_cardinality: 5,
            message: (!rule.message_expression.is_empty())
                .then(|| Ok(Box::new(Text(rule.message_expression.clone())) as Box<dyn Message>)),
            message_max_cost: 1,
        };
        Ok(rules.iter().map(one).collect())
    }
}

impl Condition for Text {
    fn evaluate(&self, input: &Input<'_>) -> Evaluated<bool> {
        let done = |cost, value| Evaluated { cost, outcome: Ok(value) };
        let words: Vec<&str> = self.0.splitn(2, ' ').collect();
        match (words.as_slice(), input.old) {
            (["self", "== oldSelf"], Old::Value(old)) => done(1, input.this == old),
            (["same"], Old::Optional(old)) => done(1, old.is_none_or(|old| old == input.this)),
            (["self", limit], _) => {
                let limit: i64 = limit.trim_start_matches("< ").parse().unwrap();
                done(1, input.this.as_i64().unwrap() < limit)
            }
            (["cost", cost], _) => done(cost.parse().unwrap(), true),
            (["fail", why], _) => Evaluated {
                cost: 1,
                outcome: Err(match *why {
                    "limit" => EvalError::Limit("operation cancelled: actual cost limit exceeded".into()),
                    "overload" => EvalError::Overload("no such overload".into()),
                    why => EvalError::Other(why.to_owned()),
                }),
            },
            (words, old) => panic!("{words:?} with {old:?}"),
        }
    }
}

impl Message for Text {
    fn evaluate(&self, input: &Input<'_>) -> Evaluated<String> {
        Evaluated { cost: 1, outcome: Ok(self.0.replace("self", &input.this.to_string())) }
    }
}

fn verdict(tree: Value, new: Value, old: Option<Value>) -> Verdict {
    let schema = schema(tree);
    let rules = Rules::compile(&Five, &schema, true).unwrap();
    rules.evaluate(&schema, &new, old.as_ref())
}

fn errors(field: Value, new: Value, old: Option<Value>) -> Vec<String> {
    let tree = json!({"type": "object", "properties": {"f": field}});
    let value = |v: Value| json!({"f": v});
    messages(&verdict(tree, value(new), old.map(value)).errors)
}

fn int(rules: Value) -> Value {
    json!({"type": "integer", "x-kubernetes-validations": rules})
}

#[test]
fn violated_rules_report_their_message_reason_and_path() {
    let none: Vec<&str> = Vec::new();
    let root = json!({"type": "object", "x-kubernetes-validations": [{"rule": "fail x"}]});
    assert_eq!(
        messages(&verdict(root, json!({}), None).errors),
        ["<nil>: Invalid value: \"object\": x evaluating rule: fail x"]
    );
    for (rule, expected) in [
        (json!({"rule": "self < 9"}), none.clone()),
        (json!({"rule": ""}), none),
        (json!({"rule": "self < 3"}), vec!["f: Invalid value: 7: failed rule: self < 3"]),
        (json!({"rule": "self < 3", "message": " too much "}), vec!["f: Invalid value: 7: too much"]),
        (
            json!({"rule": "self < 3", "messageExpression": "self is it"}),
            vec!["f: Invalid value: 7: 7 is it"],
        ),
        (
            json!({"rule": "self < 3", "messageExpression": " ", "message": "m"}),
            vec!["f: Invalid value: 7: m"],
        ),
        (
            json!({"rule": "self < 3", "reason": "FieldValueForbidden", "message": "m"}),
            vec!["f: Forbidden: m"],
        ),
        (
            json!({"rule": "self < 3", "reason": "FieldValueRequired", "message": "m"}),
            vec!["f: Required value: m"],
        ),
        (
            json!({"rule": "self < 3", "reason": "FieldValueDuplicate", "message": "m"}),
            vec!["f: Duplicate value: 7"],
        ),
        (
            json!({"rule": "bad"}),
            vec!["f: Invalid value: \"integer\": rule compile error: compilation failed: x"],
        ),
        (
            json!({"rule": "fail overload", "message": "m"}),
            vec![
                "f: Invalid value: \"integer\": 'no such overload': call arguments did not match a supported operator, function or macro signature for rule: m",
            ],
        ),
        (
            json!({"rule": "cost 10000001"}),
            vec![
                "f: Invalid value: \"integer\": validation failed due to running out of cost budget, no further validation rules will be run",
            ],
        ),
    ] {
        assert_eq!(errors(int(json!([rule])), json!(7), None), expected, "{rule}");
    }
}

#[test]
fn an_exhausted_cost_budget_stops_validation() {
    let both = |first: &str| int(json!([{"rule": first}, {"rule": "self < 3"}]));
    assert_eq!(errors(both("fail limit"), json!(7), None).len(), 1);
    assert_eq!(errors(both("fail other"), json!(7), None).len(), 2);
    // Zero units are left, which is not enough for another rule.
    let list =
        json!({"type": "array", "items": int(json!([{"rule": "cost 4000000"}, {"rule": "self < 9"}]))});
    let found = errors(list, json!([1, 2, 3, 100]), None);
    assert_eq!(
        found,
        [
            "f[2]: Invalid value: \"integer\": validation failed due to running out of cost budget, no further validation rules will be run"
        ]
    );
}

#[test]
fn errors_omit_object_values_and_have_the_field_path() {
    let field = json!({"type": "object", "properties": {"a": {"type": "integer"}}, "x-kubernetes-validations": [
        {"rule": "fail x", "fieldPath": ".a"},
    ]});
    // The error of a failed expression belongs to the node.
    assert_eq!(
        errors(field, json!({"a": 1}), None),
        ["f: Invalid value: \"object\": x evaluating rule: fail x"]
    );
    let field = json!({"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "integer"}, "x-kubernetes-validations": [
        {"rule": "self == oldSelf", "message": "stays"},
    ]});
    assert_eq!(errors(field, json!([1]), Some(json!([2]))), ["f: Invalid value: stays"]);
    let field = json!({"type": "object", "properties": {"a": {"type": "integer"}}, "x-kubernetes-validations": [
        {"rule": "self == oldSelf", "message": "stays", "fieldPath": ".a"},
    ]});
    assert_eq!(errors(field, json!({"a": 1}), Some(json!({"a": 2}))), ["f.a: Invalid value: stays"]);
}

#[test]
fn transition_rules_need_an_old_value() {
    let same = json!([{"rule": "self == oldSelf", "message": "stays"}]);
    let none = Vec::<String>::new();
    assert_eq!(errors(int(same.clone()), json!(1), None), none);
    assert_eq!(errors(int(same.clone()), json!(1), Some(json!(1))), none);
    assert_eq!(errors(int(same.clone()), json!(1), Some(json!(2))), ["f: Invalid value: 1: stays"]);
    assert_eq!(errors(int(same.clone()), json!(1), Some(Value::Null)), none);
    let optional = json!([{"rule": "same", "optionalOldSelf": true, "message": "stays"}]);
    assert_eq!(errors(int(optional.clone()), json!(1), None), none);
    assert_eq!(errors(int(optional), json!(1), Some(json!(2))), ["f: Invalid value: 1: stays"]);
    let keyed = json!({
        "type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"],
        "items": {"type": "object", "properties": {"k": {"type": "string"}, "v": int(same.clone())}},
    });
    let found = errors(
        keyed,
        json!([{"k": "new", "v": 1}, {"k": "b", "v": 1}, {"k": "a", "v": 1}]),
        Some(json!([{"k": "a", "v": 2}, {"k": "b", "v": 1}])),
    );
    assert_eq!(found, ["f[2].v: Invalid value: 1: stays"]);
    let map = json!({"type": "object", "additionalProperties": int(same)});
    assert_eq!(
        errors(map, json!({"a": 1, "b": 1}), Some(json!({"a": 2}))),
        ["f[a]: Invalid value: 1: stays"]
    );
}

#[test]
fn unchanged_violations_are_ratcheted_to_warnings() {
    let tree = json!({"type": "object", "properties": {
        "f": int(json!([{"rule": "self < 3"}])), "g": {"type": "integer"},
        "o": {"type": "object", "properties": {"x": {"type": "array", "items": int(json!([{"rule": "self < 3"}]))}}},
    }});
    let found = verdict(tree.clone(), json!({"f": 7, "g": 1}), Some(json!({"f": 7, "g": 2})));
    assert_eq!(
        (found.errors.len(), found.warnings),
        (0, vec!["f: Invalid value: 7: failed rule: self < 3".into()])
    );
    assert_eq!(verdict(tree.clone(), json!({"f": 8}), Some(json!({"f": 7}))).errors.len(), 1);
    // Items of lists without keys are unchanged only if the whole list is.
    let list = |list: Value| json!({"o": {"x": list}});
    assert_eq!(verdict(tree.clone(), list(json!([7])), Some(list(json!([7])))).errors.len(), 0);
    assert_eq!(verdict(tree, list(json!([7, 1])), Some(list(json!([7])))).errors.len(), 1);
}

#[test]
fn rules_in_all_of_apply_to_the_enclosing_schema() {
    let field = json!({"type": "integer", "x-kubernetes-validations": [{"rule": "self < 100"}], "allOf": [
        {"x-kubernetes-validations": [{"rule": "self < 3"}]},
    ]});
    assert_eq!(errors(field, json!(7), None), ["f: Invalid value: 7: failed rule: self < 3"]);
}

#[test]
fn rules_run_only_on_structurally_valid_objects() {
    let tree = json!({"type": "object", "properties": {
        "f": int(json!([{"rule": "self < 3"}])), "g": {"type": "string", "maxLength": 1, "pattern": "a"},
    }});
    let custom = compiled_by(Arc::new(Five), tree, json!({}));
    let errors = |f: Value, g: &str| {
        let object = json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "a"}, "f": f, "g": g});
        messages(&crate::Strategy::validate_create(&custom.strategy, &object))
    };
    assert_eq!(errors(json!(7), "a"), ["f: Invalid value: 7: failed rule: self < 3"]);
    assert_eq!(errors(json!(7), "b").len(), 2);
    assert_eq!(
        errors(json!(7), "aa"),
        [
            "<nil>: Invalid value: null: some validation rules were not checked because the object was invalid; correct the existing errors to complete validation",
            "g: Too long: may not be more than 1 bytes",
        ]
    );
}
