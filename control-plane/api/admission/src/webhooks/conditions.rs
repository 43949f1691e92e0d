//! Match conditions: CEL expressions that must all hold for a webhook to see a request. Pure: no clock or I/O.

use super::configuration::Condition;
use skep_api::expressions::conditions::{BUDGET, RequestValues};
use skep_api::expressions::policies::OutOfBudget;

/// Whether all conditions hold. If one is false, errors of others do not matter; an error has upstream's words.
pub(crate) fn all_hold(conditions: &[Condition], values: &RequestValues<'_>) -> Result<bool, String> {
    let mut budget = BUDGET;
    let mut outcomes = Vec::with_capacity(conditions.len());
    for condition in conditions {
        outcomes.push(match &condition.compiled {
            Err(why) => Err(format!("compilation error: {why}")),
            Ok(compiled) => {
                let evaluated = compiled.evaluate(values);
                budget = budget.checked_sub(evaluated.cost).ok_or_else(|| OutOfBudget.to_string())?;
                let outcome = evaluated.outcome;
                outcome
                    .map_err(|why| format!("expression '{}' resulted in error: {why}", condition.expression))
            }
        });
    }
    conclude(outcomes)
}

/// The conclusion from the results of all conditions.
pub(crate) fn conclude(outcomes: impl IntoIterator<Item = Result<bool, String>>) -> Result<bool, String> {
    let (mut failed, mut all_true) = (Vec::new(), true);
    for outcome in outcomes {
        match outcome {
            Ok(holds) => all_true &= holds,
            Err(why) if failed.contains(&why) => {}
            Err(why) => failed.push(why),
        }
    }
    match failed.as_slice() {
        _ if !all_true => Ok(false),
        [] => Ok(true),
        [one] => Err(one.clone()),
        several => Err(format!("[{}]", several.join(", "))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use skep_api::custom::rules::Compiler;
    use skep_api::expressions::conditions::{Access, AccessDecision, Permissions};

    #[derive(Debug)]
    struct DenyAll;

    impl Permissions for DenyAll {
        fn check(&self, _: Option<(&str, &str)>, _: &Access<'_>) -> AccessDecision {
            AccessDecision::default()
        }
    }

    fn hold(expressions: &[&str]) -> Result<bool, String> {
        let condition = |expression: &&str| Condition {
            expression: (*expression).to_owned(),
            compiled: skep_cel::Rules.compile_condition(expression),
        };
        let conditions: Vec<Condition> = expressions.iter().map(condition).collect();
        let (object, request) = (json!({"a": 1, "list": vec![0; 200]}), json!({"operation": "CREATE"}));
        let permissions = &DenyAll;
        let values =
            RequestValues { object: &object, old_object: &Value::Null, request: &request, permissions };
        all_hold(&conditions, &values)
    }

    #[test]
    fn false_condition_outweighs_errors() {
        let error =
            |key: &str| format!("expression 'object.{key} == 1' resulted in error: no such key: {key}");
        for (expressions, wanted) in [
            (&[][..], Ok(true)),
            (&["object.a == 1", "request.operation == 'CREATE'"], Ok(true)),
            (&["object.a == 1", "object.a == 2"], Ok(false)),
            (&["object.b == 1", "object.b == 1"], Err(error("b"))),
            (&["object.b == 1", "object.c == 1"], Err(format!("[{}, {}]", error("b"), error("c")))),
            (&["object.b == 1", "object.a == 2"], Ok(false)),
        ] {
            assert_eq!(hold(expressions), wanted, "{expressions:?}");
        }
        assert!(hold(&["object."]).unwrap_err().starts_with("compilation error: compilation failed: ERROR"));
    }

    #[test]
    fn conditions_share_a_cost_budget() {
        let expensive = "object.list.all(x, !object.list.exists(y, y == 1))";
        assert_eq!(hold(&[expensive]), Ok(true));
        let why = hold(&[expensive; 60]).unwrap_err();
        assert!(why.starts_with("validation failed due to running out of cost budget"), "{why}");
    }
}
