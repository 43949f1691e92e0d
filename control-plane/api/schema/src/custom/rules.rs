//! The interface to a CEL implementation for `x-kubernetes-validations`.
//!
//! A [`Compiler`] compiles the rules of a schema node to [`Compiled`] ones, which are evaluated on each write by
//! [`super::evaluate`]. Cost limits for new CustomResourceDefinitions are checked in `kinds::custom`.

use super::structural::{Rule, Structural};
use crate::expressions::conditions::RequestCondition;
use crate::expressions::policies::PolicyVariables;
use crate::expressions::{Evaluated, Expression};
use serde_json::Value;
use skep_object::FieldError;
use std::fmt;

/// Cost budget of all rules of one object in one request (`RuntimeCELCostBudget`).
pub const BUDGET: u64 = 10_000_000;
/// Limit of an expression's estimated cost (`StaticEstimatedCostLimit`).
pub const ESTIMATE: u64 = 10_000_000;
/// Limit of the estimated cost of all expressions of a schema (`StaticEstimatedCRDCostLimit`).
pub const ESTIMATE_ALL: u64 = 100_000_000;
/// Maximum length of the text from a `messageExpression` in bytes.
pub const MESSAGE_MAX: usize = 5 * 1024;

/// Compiles rules.
pub trait Compiler: Send + Sync + fmt::Debug {
    /// Compiles `rules` for `node`, with one result per rule in their order. The rules may be those of an `allOf`, which apply to
    /// the enclosing node.
    ///
    /// `root` says whether the node is the root of a resource, embedded ones included, so that `self` has `apiVersion`, `kind`,
    /// `metadata.name` and `metadata.generateName` in any case.
    ///
    /// Fails if the node cannot be converted to CEL types, whether or not the rules are valid.
    fn compile(&self, node: &Structural, rules: &[Rule], root: bool) -> Result<Vec<Compiled>, String>;

    /// The errors of the expressions in an object of a built-in kind, worded as upstream's; none if CEL is not available.
    fn check_expressions(&self, _expressions: &[Expression]) -> Vec<FieldError> {
        Vec::new()
    }

    /// Compiles a condition on requests; an error is worded as upstream's.
    fn compile_condition(&self, _text: &str) -> Result<Box<dyn RequestCondition>, String> {
        Err(UNSUPPORTED.to_owned())
    }

    /// Compiles the variables of an admission policy, given by their names and expressions in their order. `params` says whether
    /// the policy has parameters.
    fn compile_variables(
        &self,
        _params: bool,
        _variables: &[(String, String)],
    ) -> Result<Box<dyn PolicyVariables>, String> {
        Err(UNSUPPORTED.to_owned())
    }
}

const UNSUPPORTED: &str = "compilation failed: this server does not support CEL";

/// The result of compiling a rule.
pub struct Compiled {
    /// The rule; `None` if its text is blank.
    pub rule: Option<Result<Box<dyn Condition>, CompileError>>,
    /// Whether it refers to `oldSelf`.
    pub uses_old_self: bool,
    /// Estimated maximum cost of one evaluation.
    pub max_cost: u64,
    /// Maximum number of values of the node in an object that fits into a request of 3 MiB, by their minimum size in JSON.
    pub max_cardinality: u64,
    /// The `messageExpression`, if there is one.
    pub message: Option<Result<Box<dyn Message>, CompileError>>,
    /// Estimated maximum cost of the `messageExpression`.
    pub message_max_cost: u64,
}

/// Why an expression does not compile.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{detail}")]
pub struct CompileError {
    /// Worded as upstream's: `compilation failed: ERROR: …`, `cel expression must evaluate to a bool`,
    /// `messageExpression compilation failed: …`, `messageExpression must evaluate to a string`.
    pub detail: String,
}

/// The variables of an expression.
#[derive(Clone, Copy, Debug)]
pub struct Input<'a> {
    /// The schema node that the rule was compiled for.
    pub node: &'a Structural,
    /// Whether the node is the root of a resource, as in [`Compiler::compile`].
    pub root: bool,
    /// `self`, never null.
    pub this: &'a Value,
    /// `oldSelf`.
    pub old: Old<'a>,
}

/// The value of `oldSelf`.
#[derive(Clone, Copy, Debug)]
pub enum Old<'a> {
    /// Absent; rules that refer to it are not evaluated.
    None,
    /// A value of the type of `self`.
    Value(&'a Value),
    /// An optional of that type (`optionalOldSelf: true`).
    Optional(Option<&'a Value>),
}

/// A boolean expression.
pub trait Condition: Send + Sync {
    /// Evaluates it, using at most [`PER_CALL`](crate::expressions::PER_CALL).
    fn evaluate(&self, input: &Input<'_>) -> Evaluated<bool>;
}

/// A string expression.
pub trait Message: Send + Sync {
    /// Evaluates it, using at most [`PER_CALL`](crate::expressions::PER_CALL).
    fn evaluate(&self, input: &Input<'_>) -> Evaluated<String>;
}

/// A compiler for servers without CEL, which rejects all rules rather than ignoring them.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoRules;

impl Compiler for NoRules {
    fn compile(&self, _node: &Structural, rules: &[Rule], _root: bool) -> Result<Vec<Compiled>, String> {
        let refuse = |rule: &Rule| Compiled {
            rule: (!rule.rule.trim().is_empty()).then(|| {
                Err(CompileError {
                    detail: "compilation failed: this server does not support CEL rules".into(),
                })
            }),
            uses_old_self: false,
            max_cost: 0,
            max_cardinality: 0,
            message: None,
            message_max_cost: 0,
        };
        Ok(rules.iter().map(refuse).collect())
    }
}

impl fmt::Debug for Compiled {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let good = matches!(self.rule, Some(Ok(_)));
        f.debug_struct("Compiled").field("good", &good).field("max_cost", &self.max_cost).finish()
    }
}
