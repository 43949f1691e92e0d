//! CEL expressions in built-in kinds: their location, variables and result type. They are compiled by
//! [`crate::custom::rules::Compiler::check_expressions`].

pub mod conditions;
pub mod devices;
pub mod identity;
pub mod policies;

use skep_object::validation::At;
use skep_object::{FieldError, Path};
use std::sync::Arc;

/// An expression in an object.
#[derive(Clone, Debug, PartialEq)]
pub struct Expression {
    /// Path of its field.
    pub path: Path,
    /// Its text.
    pub text: String,
    /// The variables that it may use.
    pub variables: Variables,
    /// Its result type.
    pub result_type: ResultType,
}

impl Expression {
    /// The expression in a field; `None` if the field is blank, which other validation reports.
    pub fn of(at: &At<'_, '_>, variables: &Variables, result_type: ResultType) -> Option<Self> {
        let text = at.text();
        let expression = || Expression {
            path: at.path(),
            text: text.to_owned(),
            variables: variables.clone(),
            result_type,
        };
        (!text.trim().is_empty()).then(expression)
    }

    /// The error for an invalid expression.
    pub fn error(&self, why: String) -> FieldError {
        FieldError::invalid(self.path.clone(), self.text.as_str().into(), why)
    }
}

/// The variables of an expression.
#[derive(Clone, Debug, PartialEq)]
pub enum Variables {
    /// Those of admission: `object`, `oldObject`, `request`, `namespaceObject` and `authorizer`.
    Request {
        /// Whether `params` exists.
        params: bool,
        /// The `variables` that are declared before this expression; `None` if there are none at all.
        variables: Option<Declarations>,
    },
    /// Those of device selection: `device`.
    Device,
}

/// The first `variables` of a policy.
#[derive(Clone, Debug, PartialEq)]
pub struct Declarations {
    /// The names and expressions of all of them, in their order.
    pub all: Arc<[(String, String)]>,
    /// The number of those that are meant.
    pub count: usize,
}

/// The required result type of an expression.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResultType {
    /// Any type.
    Any,
    /// A boolean.
    Bool,
    /// A string.
    Text,
    /// A string or null.
    TextOrNull,
    /// An `Object{…}`, as in `applyConfiguration` of a mutation. Only such expressions and those of [`Self::JsonPatch`] can
    /// construct objects.
    ApplyConfiguration,
    /// A list of `JSONPatch{…}`.
    JsonPatch,
}

/// Cost limit of one evaluation (`PerCallLimit`).
pub const PER_CALL: u64 = 1_000_000;

/// The result and cost of an evaluation.
#[derive(Clone, Debug, PartialEq)]
pub struct Evaluated<T> {
    /// The cost, even after an error.
    pub cost: u64,
    /// The value or error.
    pub outcome: Result<T, EvalError>,
}

/// Why an evaluation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EvalError {
    /// [`PER_CALL`] is exceeded: `operation cancelled: actual cost limit exceeded`.
    #[error("{0}")]
    Limit(String),
    /// A type error at runtime: `no such overload`.
    #[error("{0}")]
    Overload(String),
    /// Other errors in CEL's words: `no such key: x`, `index out of bounds: 3`, `division by zero`.
    #[error("{0}")]
    Other(String),
}
