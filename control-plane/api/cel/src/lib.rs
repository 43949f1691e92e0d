//! The Common Expression Language with the libraries of Kubernetes 1.36.
//!
//! [`Program::compile`] parses an expression, checks its types against the variables of an [`Env`] and estimates its cost;
//! [`Program::run`] evaluates it on JSON with a cost limit. Variables are declared by structural schemas ([`Decl::of`]) or dynamic
//! ([`Decl::any`]). This crate does no I/O, and limits time and memory. Pure: no clock or I/O.

mod ast;
mod call;
mod check;
mod conditions;
mod cost;
mod devices;
mod eval;
mod expressions;
mod functions;
mod identity;
pub mod names;
mod parser;
mod plan;
mod policies;
mod program;
mod rules;
mod schemas;
mod typecheck;
mod types;
mod value;
mod variables;

pub use ast::Issues;
pub use cost::Range;
pub use devices::DeviceRules;
pub use identity::IdentityRules;
pub use program::{CompileError, Program, Run};
pub use rules::Rules;
pub use typecheck::expression_warnings;
pub use types::decl::{Decl, Env, Field, ListKind, Object, Variable};
pub use types::{Kube, Type};
pub use value::time::Moment;
pub use value::{Entries, Failure, Key, List, Map, Text, Value};
