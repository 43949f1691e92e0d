//! Evaluates a validating policy, without enforcing its decisions. Pure: no clock or I/O.

use super::configuration::{Policy, Programs, Validation};
use crate::webhooks::conditions::conclude;
use serde_json::Value;
use skep_api::custom::rules::{BUDGET, MESSAGE_MAX};
use skep_api::expressions::conditions::BUDGET as CONDITIONS_BUDGET;
use skep_api::expressions::policies::{Evaluation, OutOfBudget, PolicyValues};
use skep_object::Reason;
use std::time::Duration;

/// Maximum length of an audit annotation's value in bytes.
const ANNOTATION_MAX: usize = 10 * 1024;

/// The result of one validation.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Decision {
    /// Whether the validation failed, or could not be evaluated and the policy does not ignore that.
    pub(super) denied: bool,
    /// The label `error_type` in metrics.
    pub(super) error_type: &'static str,
    /// The reason of the denial.
    pub(super) reason: Reason,
    /// Its message.
    pub(super) message: String,
    /// How long the evaluation took.
    pub(super) took: Duration,
}

impl Decision {
    /// The decision if the policy cannot be evaluated.
    pub(super) fn failure(policy: &Policy, message: String, took: Duration) -> Self {
        let error_type = error_type(&message);
        Decision { denied: !policy.ignores_failure, error_type, reason: Reason::Invalid, message, took }
    }
}

/// The label `error_type` for a message, which upstream derives from its beginning.
pub(super) fn error_type(message: &str) -> &'static str {
    if message.starts_with("compilation") {
        "compile_error"
    } else if message.starts_with("validation failed due to running out of cost budget") {
        "out_of_budget"
    } else {
        "invalid_error"
    }
}

/// All results of a policy for one parameter object.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Verdict {
    /// The results of the validations in their order.
    pub(super) decisions: Vec<Decision>,
    /// Key and value of audit annotations.
    pub(super) annotations: Vec<(String, String)>,
    /// Audit annotations that could not be evaluated; they deny the request.
    pub(super) failed_annotations: Vec<Decision>,
}

/// Whether the match conditions hold. An error counts only if the policy does not ignore failures.
pub(super) fn matches(
    policy: &Policy,
    programs: &Programs,
    values: &PolicyValues<'_>,
) -> Result<bool, String> {
    // As upstream, conditions do not see the namespace.
    let values = PolicyValues { namespace: &Value::Null, ..*values };
    let mut budget = CONDITIONS_BUDGET;
    let evaluated = programs.conditions.evaluate(&values, &mut budget).map_err(|why| why.to_string());
    let holds = |evaluation: Evaluation| {
        evaluation.outcome.map(|value| value == Value::Bool(true)).map_err(|why| why.to_string())
    };
    match evaluated.and_then(|all| conclude(all.into_iter().map(holds))) {
        Err(_) if policy.ignores_failure => Ok(false),
        concluded => concluded,
    }
}

/// Evaluates a policy for one parameter object.
pub(super) fn evaluate(policy: &Policy, programs: &Programs, values: &PolicyValues<'_>) -> Verdict {
    let failure = |message: String| Verdict {
        decisions: vec![Decision::failure(policy, message, Duration::ZERO)],
        ..Verdict::default()
    };
    match matches(policy, programs, values) {
        Ok(true) => {}
        Ok(false) => return Verdict::default(),
        Err(why) => return failure(why),
    }
    let mut budget = BUDGET;
    let evaluations = match programs.validations.evaluate(values, &mut budget) {
        Ok(evaluations) => evaluations,
        Err(why) => return failure(why.to_string()),
    };
    // Messages are needed only for failed validations.
    let has_failed = evaluations.iter().any(|one| one.outcome == Ok(Value::Bool(false)));
    let messages = if has_failed { programs.messages.evaluate(values, &mut budget) } else { Ok(Vec::new()) };
    let mut verdict = Verdict::default();
    for (index, (evaluation, validation)) in evaluations.into_iter().zip(&policy.validations).enumerate() {
        let message = messages.as_ref().map(|all| all.get(index)).map_err(|why| *why);
        verdict.decisions.push(decide(policy, validation, evaluation, message));
    }
    let mut budget = BUDGET;
    let annotations = programs.annotations.evaluate(values, &mut budget).unwrap_or_else(|why| {
        // Unlike upstream, keep the decisions: otherwise expensive annotations could allow what a validation denies.
        verdict.decisions.push(Decision::failure(policy, why.to_string(), Duration::ZERO));
        Vec::new()
    });
    for (key, Evaluation { outcome, took }) in policy.annotations.iter().zip(annotations) {
        match outcome {
            Err(_) if policy.ignores_failure => {}
            Err(why) => {
                verdict.failed_annotations.push(Decision::failure(policy, why.to_string(), took));
            }
            Ok(value) => {
                let value = value.as_str().unwrap_or_default().trim();
                if !value.is_empty() {
                    verdict.annotations.push((key.clone(), truncated(value).to_owned()));
                }
            }
        }
    }
    verdict
}

/// The decision of a validation. `message` is the result of its message expression.
fn decide(
    policy: &Policy,
    validation: &Validation,
    Evaluation { outcome, took }: Evaluation,
    message: Result<Option<&Evaluation>, OutOfBudget>,
) -> Decision {
    match (outcome, message) {
        (Err(why), _) => Decision::failure(policy, why.to_string(), took),
        (Ok(_), Err(why)) => Decision::failure(policy, format!("failed messageExpression: {why}"), took),
        (Ok(Value::Bool(true)), Ok(_)) => Decision {
            denied: false,
            error_type: "no_error",
            reason: Reason::Invalid,
            message: String::new(),
            took,
        },
        (Ok(_), Ok(message)) => {
            let message = message_of(validation, message);
            let error_type = error_type(&message);
            Decision { denied: true, error_type, reason: validation.reason, message, took }
        }
    }
}

/// The message of a failed validation: the result of its message expression if that is a short line, its fixed message, or its
/// expression.
fn message_of(validation: &Validation, evaluated: Option<&Evaluation>) -> String {
    let evaluated = evaluated.and_then(|one| one.outcome.as_ref().ok()).and_then(Value::as_str);
    let evaluated = evaluated.map(str::trim).filter(|text| text.len() <= MESSAGE_MAX && !text.contains('\n'));
    let candidates = [evaluated.unwrap_or_default(), validation.message.trim()];
    match candidates.into_iter().find(|text| !text.is_empty()) {
        Some(message) => message.to_owned(),
        None => format!("failed expression: {}", validation.expression.trim()),
    }
}

/// The text up to the maximum length of an annotation.
fn truncated(text: &str) -> &str {
    let mut end = text.len().min(ANNOTATION_MAX);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    &text[..end]
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_api::expressions::policies::ExpressionError;

    #[test]
    fn message_is_the_first_usable_text() {
        let validation = |message: &str| Validation {
            expression: " a > 1 ".into(),
            message: message.into(),
            reason: Reason::Invalid,
        };
        let evaluation = |outcome| Evaluation { outcome, took: Duration::ZERO };
        let failed = evaluation(Err(ExpressionError::Evaluation("no".into())));
        let long = "x".repeat(MESSAGE_MAX + 1);
        for (fixed, evaluated, wanted) in [
            ("fixed", Some(evaluation(Ok(" own ".into()))), "own"),
            ("fixed ", Some(evaluation(Ok("two\nlines".into()))), "fixed"),
            ("fixed", Some(evaluation(Ok(long.into()))), "fixed"),
            ("fixed", Some(evaluation(Ok(Value::Null))), "fixed"),
            ("fixed", Some(failed), "fixed"),
            ("", None, "failed expression: a > 1"),
        ] {
            assert_eq!(message_of(&validation(fixed), evaluated.as_ref()), wanted);
        }
    }

    #[test]
    fn long_annotations_are_truncated_between_characters() {
        assert_eq!(truncated("short"), "short");
        let long = "é".repeat(ANNOTATION_MAX);
        assert_eq!(truncated(&format!("x{long}")).len(), ANNOTATION_MAX - 1);
    }
}
