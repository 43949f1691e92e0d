//! Implements [`skep_api::custom::rules`] for validation rules of custom resources (`x-kubernetes-validations`) and expressions
//! of built-in kinds.

use skep_api::compiling;
use std::sync::Arc;

use skep_api::custom::rules::{
    CompileError as RuleCompileError, Compiled, Compiler, Condition, Input, Message, Old,
};
use skep_api::custom::{Rule, Structural};
use skep_api::expressions::conditions::RequestCondition;
use skep_api::expressions::policies::PolicyVariables;
use skep_api::expressions::{Evaluated, Expression, PER_CALL};
use skep_object::FieldError;

use crate::program::{CompileError, Program, eval_error};
use crate::types::Type;
use crate::types::decl::{Decl, Env, MAX_REQUEST_BYTES};
use crate::value::{Failure, Value};

/// The CEL compiler for rules.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rules;

impl Compiler for Rules {
    fn compile(&self, node: &Structural, rules: &[Rule], root: bool) -> Result<Vec<Compiled>, String> {
        let decl = Decl::of(node, root, "self");
        compiling::charge(0).map_err(|why| why.to_string())?;
        let decl = decl.ok_or("failed to convert to declType for CEL validation rules")?;
        let plain = Env::new().with("self", decl.clone()).with("oldSelf", decl.clone());
        let optional = Env::new().with("self", decl.clone()).with_optional("oldSelf", decl.clone());
        let compile = |rule: &Rule| {
            let env = if rule.optional_old_self == Some(true) { &optional } else { &plain };
            compile(rule, env, &decl)
        };
        Ok(rules.iter().map(compile).collect())
    }

    fn check_expressions(&self, expressions: &[Expression]) -> Vec<FieldError> {
        crate::expressions::check_expressions(expressions)
    }

    fn compile_condition(&self, text: &str) -> Result<Box<dyn RequestCondition>, String> {
        Ok(Box::new(crate::conditions::CompiledCondition::compile(text)?))
    }

    fn compile_variables(
        &self,
        params: bool,
        variables: &[(String, String)],
    ) -> Result<Box<dyn PolicyVariables>, String> {
        Ok(Box::new(crate::policies::CompiledVariables::new(params, variables)))
    }
}

fn compile(rule: &Rule, env: &Env, decl: &Arc<Decl>) -> Compiled {
    let mut compiled = Compiled {
        rule: None,
        uses_old_self: false,
        max_cost: 0,
        max_cardinality: 0,
        message: None,
        message_max_cost: 0,
    };
    if rule.rule.trim().is_empty() {
        return compiled;
    }
    match Program::compile(&rule.rule, env, Some(&Type::Bool)) {
        Err(why) => {
            compiled.rule =
                Some(Err(rule_error(why, "", "cel expression must evaluate to a bool", "program")));
            return compiled;
        }
        Ok(program) => {
            compiled.uses_old_self = program.uses("oldSelf");
            compiled.max_cost = program.estimate().max;
            compiled.max_cardinality = MAX_REQUEST_BYTES / (decl.min_size + 1);
            compiled.rule = Some(Ok(Box::new(CompiledExpression { program, decl: decl.clone() })));
        }
    }
    if rule.message_expression.is_empty() {
        return compiled;
    }
    compiled.message = Some(match Program::compile(&rule.message_expression, env, Some(&Type::String)) {
        Err(why) => {
            let type_message = "messageExpression must evaluate to a string";
            Err(rule_error(why, "messageExpression ", type_message, "messageExpression"))
        }
        Ok(program) => {
            compiled.message_max_cost = program.estimate().max;
            Ok(Box::new(CompiledExpression { program, decl: decl.clone() }))
        }
    });
    compiled
}

fn rule_error(why: CompileError, prefix: &str, type_message: &str, what: &str) -> RuleCompileError {
    let detail = match why {
        CompileError::Issues(issues) => format!("{prefix}compilation failed: {issues}"),
        CompileError::Budget(why) => format!("{prefix}compilation failed: {why}"),
        CompileError::Type { .. } => type_message.to_owned(),
        CompileError::Constant(why) => format!("{what} instantiation failed: {why}"),
    };
    RuleCompileError { detail }
}

/// A compiled expression and the declaration of `self`.
struct CompiledExpression {
    program: Program,
    decl: Arc<Decl>,
}

impl CompiledExpression {
    fn run<T>(&self, input: &Input<'_>, read: impl FnOnce(&Value<'_>) -> Option<T>) -> Evaluated<T> {
        match self.bindings(input) {
            Err(why) => Evaluated { cost: 0, outcome: Err(eval_error(&why)) },
            Ok(bindings) => {
                let run = self.program.run(&bindings, PER_CALL);
                let outcome = run.value.and_then(|value| read(&value).ok_or_else(Failure::overload));
                Evaluated { cost: run.cost, outcome: outcome.map_err(|why| eval_error(&why)) }
            }
        }
    }

    fn bindings<'v>(&'v self, input: &Input<'v>) -> Result<Vec<(&'static str, Value<'v>)>, Failure> {
        let read = |json| Value::of_json(json, &self.decl);
        let mut bindings = vec![("self", read(input.this)?)];
        match input.old {
            Old::None => {}
            Old::Value(old) => bindings.push(("oldSelf", read(old)?)),
            Old::Optional(None) => bindings.push(("oldSelf", Value::Optional(None))),
            Old::Optional(Some(old)) => bindings.push(("oldSelf", Value::some(read(old)?))),
        }
        Ok(bindings)
    }
}

impl Condition for CompiledExpression {
    fn evaluate(&self, input: &Input<'_>) -> Evaluated<bool> {
        self.run(input, |value| match value {
            Value::Bool(value) => Some(*value),
            _ => None,
        })
    }
}

impl Message for CompiledExpression {
    fn evaluate(&self, input: &Input<'_>) -> Evaluated<String> {
        self.run(input, |value| match value {
            Value::String(text) => Some(text.to_string()),
            _ => None,
        })
    }
}
