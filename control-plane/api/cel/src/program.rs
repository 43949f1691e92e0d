//! Compiled expressions.

use skep_api::compiling::{self, Exceeded};
use skep_api::expressions::EvalError;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use crate::ast::{Expr, Issue, Issues, Kind, Literal, Source};
use crate::check::{Checked, check};
use crate::cost::{Range, estimate};
use crate::eval::{Lazy, Machine};
use crate::parser::parse;
use crate::plan::Plan;
use crate::types::Type;
use crate::types::decl::Env;
use crate::value::{Failure, Meter, Value};

/// Why an expression is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CompileError {
    /// Syntax or type errors.
    #[error("{0}")]
    Issues(Issues),
    /// Another result type is required.
    #[error("must evaluate to {wanted}, not {found}")]
    Type {
        /// The required type.
        wanted: String,
        /// The actual type.
        found: String,
    },
    /// A constant in it cannot be computed.
    #[error("{0}")]
    Constant(Failure),
    /// The expression exceeds the compilation budget, together with the earlier expressions of the same object.
    #[error(transparent)]
    Budget(#[from] Exceeded),
}

/// What an expression is charged apart from its nodes, in bytes: for its tables, and for each byte of its text.
const PROGRAM_BYTES: usize = 1 << 10;
const TEXT_BYTES: usize = 8;

/// A compiled expression.
pub struct Program {
    expr: Expr,
    checked: Checked,
    plan: Plan,
    estimate: Range,
}

/// The result of an evaluation.
#[derive(Debug)]
pub struct Run<'v> {
    /// The value or the error.
    pub value: Result<Value<'v>, Failure>,
    /// The actual cost.
    pub cost: u64,
}

impl Program {
    /// Compiles an expression with the variables of an environment, and optionally a required result type.
    ///
    /// # Errors
    /// If the expression is invalid in that environment or has another type, or exceeds the [budget](compiling).
    pub fn compile(text: &str, env: &Env, wanted: Option<&Type>) -> Result<Self, CompileError> {
        compiling::shared(|| {
            compiling::charge(PROGRAM_BYTES + TEXT_BYTES * text.len())?;
            let built = Program::build(text, env, wanted);
            // Other errors may be consequences of this one.
            compiling::charge(0)?;
            built
        })
    }

    fn build(text: &str, env: &Env, wanted: Option<&Type>) -> Result<Self, CompileError> {
        let (mut expr, source) = parse(text).map_err(CompileError::Issues)?;
        let checked = check(&mut expr, &source, env).map_err(|issues| compile_error(&source, issues))?;
        let found = checked.ty(expr.id);
        if let Some(wanted) = wanted.filter(|wanted| *wanted != found) {
            return Err(CompileError::Type { wanted: wanted.to_string(), found: found.to_string() });
        }
        let plan = Plan::new(&expr, &checked).map_err(CompileError::Constant)?;
        let estimate = estimate::estimate(&expr, &checked, env);
        Ok(Program { expr, checked, plan, estimate })
    }

    /// The estimated cost, which depends on the maximum sizes of the variables.
    pub fn estimate(&self) -> Range {
        self.estimate
    }

    /// The result type.
    pub fn ty(&self) -> &Type {
        self.checked.ty(self.expr.id)
    }

    /// Whether it uses a variable.
    pub fn uses(&self, variable: &str) -> bool {
        uses(&self.expr, variable)
    }

    /// The height of its tree.
    pub(crate) fn depth(&self) -> u16 {
        self.expr.depth
    }

    /// The fields that it reads of a variable; none if it uses the variable as a whole.
    pub(crate) fn fields_of(&self, variable: &str) -> Option<BTreeSet<&str>> {
        let is_variable = |expr: &Expr| matches!(&expr.kind, Kind::Ident(name) if **name == *variable);
        let (mut found, mut rest) = (BTreeSet::new(), vec![&self.expr]);
        while let Some(expr) = rest.pop() {
            match &expr.kind {
                Kind::Select { operand, field, .. } if is_variable(operand) => {
                    found.insert(&**field);
                }
                _ if is_variable(expr) => return None,
                _ => rest.extend(expr.parts()),
            }
        }
        Some(found)
    }

    /// The literal texts in brackets behind an operand, as in `operand['text']`.
    pub(crate) fn literal_keys(&self) -> BTreeSet<Arc<str>> {
        let (mut found, mut rest) = (BTreeSet::new(), vec![&self.expr]);
        while let Some(expr) = rest.pop() {
            if let Kind::Call(call) = &expr.kind
                && &*call.function == "_[_]"
                && let Some(Kind::Literal(Literal::String(text))) = call.args.get(1).map(|key| &key.kind)
            {
                found.insert(text.clone());
            }
            rest.extend(expr.parts());
        }
        found
    }

    /// Evaluates it with values for its variables and a cost limit.
    pub fn run<'v>(&self, bindings: &[(&str, Value<'v>)], limit: u64) -> Run<'v> {
        self.run_with(bindings, None, limit)
    }

    /// [`Self::run`] with variables that are computed when they are read.
    pub(crate) fn run_with<'v>(
        &self,
        bindings: &[(&str, Value<'v>)],
        variables: Option<&dyn Lazy<'v>>,
        limit: u64,
    ) -> Run<'v> {
        let mut machine = Machine {
            plan: &self.plan,
            checked: &self.checked,
            bindings,
            variables,
            meter: Meter::new(),
            cost: 0,
            limit,
            locals: Vec::new(),
        };
        let value = machine.eval(&self.expr);
        Run { value, cost: machine.cost }
    }
}

impl fmt::Debug for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Program").field("type", &self.ty()).field("estimate", &self.estimate).finish()
    }
}

fn compile_error(source: &Source, issues: Vec<Issue>) -> CompileError {
    CompileError::Issues(Issues::new(source, issues))
}

fn uses(expr: &Expr, variable: &str) -> bool {
    let one = |expr: &Expr| uses(expr, variable);
    match &expr.kind {
        Kind::Literal(_) => false,
        Kind::Ident(name) => **name == *variable,
        Kind::Select { operand, .. } => one(operand),
        Kind::Call(call) => call.target.as_deref().into_iter().chain(&call.args).any(one),
        Kind::List(list) => list.iter().any(|(element, _)| one(element)),
        Kind::Map(entries) => entries.iter().any(|entry| one(&entry.key) || one(&entry.value)),
        Kind::Struct { fields, .. } => fields.iter().any(|field| one(&field.value)),
        Kind::Fold(fold) => {
            let inner =
                [&*fold.var, &*fold.accu].contains(&variable) || fold.var2.as_deref() == Some(variable);
            one(&fold.range)
                || one(&fold.init)
                || !inner && [&fold.condition, &fold.step, &fold.result].into_iter().any(one)
        }
    }
}

/// The error of an expression that does not compile, in upstream's words.
pub(crate) fn describe(why: CompileError) -> String {
    match why {
        CompileError::Issues(issues) => format!("compilation failed: {issues}"),
        CompileError::Budget(why) => format!("compilation failed: {why}"),
        CompileError::Constant(why) => format!("program instantiation failed: {why}"),
        CompileError::Type { wanted, found } => format!("must evaluate to {wanted} but got {found}"),
    }
}

/// Classifies a failed evaluation for the API server.
pub(crate) fn eval_error(why: &Failure) -> EvalError {
    let text = why.to_string();
    match why {
        Failure::Limit => EvalError::Limit(text),
        Failure::Error(_) if text.starts_with("no such overload") => EvalError::Overload(text),
        Failure::Error(_) => EvalError::Other(text),
    }
}
