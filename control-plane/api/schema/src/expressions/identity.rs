//! Expressions in the configuration of authentication and authorization: their variables, and the interface to a CEL
//! implementation.

use super::ResultType;
use serde_json::Value;
use std::fmt;

/// The variable of an expression.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Variable {
    /// `claims`: the claims of a token, by name.
    Claims,
    /// `user`: a UserInfo.
    User,
    /// `request`: the spec of a SubjectAccessReview.
    Request,
}

/// Compiles expressions.
pub trait IdentityCompiler: Send + Sync + fmt::Debug {
    /// Compiles an expression with this variable and result type. An error is worded as upstream's.
    fn compile(
        &self,
        text: &str,
        variable: Variable,
        result_type: ResultType,
    ) -> Result<Box<dyn IdentityExpression>, String>;
}

/// A compiled expression.
pub trait IdentityExpression: Send + Sync {
    /// The result for a value of the variable: null, a boolean, a string or a list of them. Results of other types are an error,
    /// which is worded as upstream's.
    fn evaluate(&self, value: &Value) -> Result<Value, String>;
}
