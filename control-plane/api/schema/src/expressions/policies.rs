//! Expressions of admission policies: the values of their variables, and the interface to a CEL implementation.

use super::ResultType;
use super::conditions::RequestValues;
use serde_json::Value;
use std::time::Duration;

/// An expression of a policy.
#[derive(Clone, Debug)]
pub struct PolicyExpression {
    /// Its text. An empty one has the result null.
    pub text: String,
    /// Its result type.
    pub result_type: ResultType,
    /// Whether it may use `authorizer`.
    pub authorizer: bool,
}

/// The compiled variables of a policy, with which its expressions are compiled.
pub trait PolicyVariables: Send + Sync {
    /// Compiles expressions that are evaluated together. One that does not compile fails when it is evaluated.
    fn compile(&self, expressions: &[PolicyExpression]) -> Box<dyn PolicyProgram>;
}

/// Compiled expressions of a policy.
pub trait PolicyProgram: Send + Sync {
    /// Evaluates all expressions in their order and reduces the budget by their cost. A variable is evaluated when an expression
    /// first reads it, and at most once.
    ///
    /// # Errors
    /// The budget is exceeded.
    fn evaluate(&self, values: &PolicyValues<'_>, budget: &mut u64) -> Result<Vec<Evaluation>, OutOfBudget>;
}

/// The values of the variables.
#[derive(Clone, Copy)]
pub struct PolicyValues<'a> {
    /// Those that conditions of webhooks have as well.
    pub request: RequestValues<'a>,
    /// `params`; null if there is no parameter object.
    pub params: &'a Value,
    /// `namespaceObject`; null for cluster-scoped objects.
    pub namespace: &'a Value,
    /// The time since any fixed instant, to measure evaluations.
    pub clock: &'a dyn Fn() -> Duration,
}

/// The result of an expression.
#[derive(Clone, Debug, PartialEq)]
pub struct Evaluation {
    /// The result as JSON.
    pub outcome: Result<Value, ExpressionError>,
    /// How long the evaluation took.
    pub took: Duration,
}

/// Why an expression has no result, in upstream's words.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExpressionError {
    /// It does not compile.
    #[error("compilation error: {0}")]
    Compilation(String),
    /// Its evaluation failed.
    #[error("{0}")]
    Evaluation(String),
}

/// The cost budget is exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("validation failed due to running out of cost budget, no further validation rules will be run")]
pub struct OutOfBudget;
