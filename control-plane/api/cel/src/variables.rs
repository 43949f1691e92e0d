//! The variables that a policy declares for its other expressions.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;

use skep_api::expressions::PER_CALL;

use crate::ast::{Issue, Issues, Source};
use crate::eval::{Lazy, VARIABLES};
use crate::parser::MAX_DEPTH;
use crate::program::{CompileError, Program, describe};
use crate::types::Type;
use crate::types::decl::{Decl, Env, MAX_REQUEST_BYTES, Object, Shape, declaration};
use crate::value::{Entries, Failure, Key, Map, Outcome, Value};

/// Name of the type of [`VARIABLES`].
const TYPE: &str = "kubernetes.variables";

/// A variable.
struct Variable {
    name: Arc<str>,
    /// The compiled expression, or why it does not compile.
    program: Result<Program, String>,
    /// The height of its tree, with those of the variables that it reads.
    height: u16,
}

/// The variables of a policy. Each can read those before it.
pub(crate) struct VariableSet {
    list: Vec<Variable>,
    /// The position of the last variable with each name.
    positions: BTreeMap<Arc<str>, usize>,
    /// The greatest height of a variable.
    height: u16,
    /// The type of [`VARIABLES`].
    ty: Arc<Object>,
}

impl VariableSet {
    /// No variables.
    pub(crate) fn new() -> Self {
        let ty = Arc::new(Object::new(TYPE));
        VariableSet { list: Vec::new(), positions: BTreeMap::new(), height: 0, ty }
    }

    /// Compiles variables, given by their names and expressions.
    pub(crate) fn compile(env: &Env, declared: &[(String, String)]) -> Self {
        let mut set = VariableSet::new();
        for (name, text) in declared {
            set.add(env, name, text);
        }
        set
    }

    /// Compiles a variable that can read those before it.
    pub(crate) fn add(&mut self, env: &Env, name: &str, text: &str) {
        let name: Arc<str> = name.into();
        let program = self.program(env, text);
        // An invalid variable has an unknown type.
        let ty = program.as_ref().map_or(Type::Dyn, |program| field_type(program.ty()));
        let height = program.as_ref().map_or(0, |program| self.height_of(program));
        let decl =
            Decl { ty, max_elements: MAX_REQUEST_BYTES, min_size: 1, nullable: true, shape: Shape::Any };
        self.ty = Arc::new(self.ty.extended(name.clone(), Arc::new(decl)));
        self.height = self.height.max(height);
        self.positions.insert(name.clone(), self.list.len());
        self.list.push(Variable { name, program: program.map_err(describe), height });
    }

    /// The number of variables.
    pub(crate) fn count(&self) -> usize {
        self.list.len()
    }

    /// Compiles an expression that can read the variables.
    pub(crate) fn program(&self, env: &Env, text: &str) -> Result<Program, CompileError> {
        let env = env.clone().with(VARIABLES, declaration(self.ty.clone()));
        let program = Program::compile(text, &env, None)?;
        if self.height_of(&program) > MAX_DEPTH {
            let message = format!("expression recursion limit exceeded: {MAX_DEPTH} with its variables");
            let issue = Issue { offset: 0, message };
            return Err(CompileError::Issues(Issues::new(&Source::default(), vec![issue])));
        }
        Ok(program)
    }

    fn find(&self, name: &str) -> Option<&Variable> {
        self.list.get(*self.positions.get(name)?)
    }

    /// The height of a tree with those of the variables that it reads, which limits the stack.
    fn height_of(&self, program: &Program) -> u16 {
        let read = match program.fields_of(VARIABLES) {
            Some(names) => names.into_iter().filter_map(|name| self.find(name)).map(|one| one.height).max(),
            None => Some(self.height),
        };
        program.depth().saturating_add(read.unwrap_or(0))
    }
}

/// The type of a variable as other expressions see it: that of objects is unknown.
fn field_type(ty: &Type) -> Type {
    match ty {
        Type::List(element) => Type::list(field_type(element)),
        Type::Map(both) => Type::map(field_type(&both.0), field_type(&both.1)),
        Type::Null
        | Type::Bool
        | Type::Int
        | Type::Uint
        | Type::Double
        | Type::String
        | Type::Bytes
        | Type::Timestamp
        | Type::Duration => ty.clone(),
        _ => Type::Dyn,
    }
}

/// The values of variables for one request. Each is computed when it is first read.
pub(crate) struct VariableValues<'s, 'v> {
    variables: &'s VariableSet,
    bindings: &'s [(&'static str, Value<'v>)],
    known: RefCell<BTreeMap<&'s str, Outcome<Value<'v>>>>,
    cost: Cell<u64>,
    limit: Cell<u64>,
}

impl<'s, 'v> VariableValues<'s, 'v> {
    /// No variable is computed yet.
    pub(crate) fn new(variables: &'s VariableSet, bindings: &'s [(&'static str, Value<'v>)]) -> Self {
        let (known, cost, limit) = (RefCell::default(), Cell::new(0), Cell::new(0));
        VariableValues { variables, bindings, known, cost, limit }
    }

    /// Begins an expression: the variables that it reads may cost this much together.
    pub(crate) fn begin(&self, limit: u64) {
        self.cost.set(0);
        self.limit.set(limit);
    }

    /// The cost of the variables that were computed since [`Self::begin`].
    pub(crate) fn cost(&self) -> u64 {
        self.cost.get()
    }
}

impl<'v> Lazy<'v> for VariableValues<'_, 'v> {
    fn field(&self, name: &str) -> Option<Outcome<Value<'v>>> {
        let variable = self.variables.find(name)?;
        if let Some(found) = self.known.borrow().get(&*variable.name) {
            return Some(found.clone());
        }
        // A variable that replaces one of the same name could read itself.
        let circular = Failure::new(format!("composited variable {name:?} refers to itself"));
        self.known.borrow_mut().insert(&variable.name, Err(circular));
        let value = match &variable.program {
            Err(why) => Err(Failure::new(format!("composited variable {name:?} fails to compile: {why}"))),
            Ok(program) => {
                let run = program.run_with(self.bindings, Some(self), PER_CALL);
                self.cost.set(self.cost.get().saturating_add(run.cost));
                if self.cost.get() > self.limit.get() {
                    return Some(Err(Failure::Limit));
                }
                run.value.map_err(|why| {
                    Failure::new(format!("composited variable {name:?} fails to evaluate: {why}"))
                })
            }
        };
        self.known.borrow_mut().insert(&variable.name, value.clone());
        Some(value)
    }

    fn all(&self) -> Outcome<Value<'v>> {
        let mut entries = Entries::new();
        for variable in &self.variables.list {
            if let Some(value) = self.field(&variable.name) {
                let name = variable.name.clone();
                entries.insert(Key::Text(name.clone()), (Value::text(name), value?));
            }
        }
        Ok(Value::Map(Map::Computed(Arc::new(entries))))
    }
}
