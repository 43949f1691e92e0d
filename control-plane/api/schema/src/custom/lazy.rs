//! The schema of a custom resource, kept as text and compiled when it is first used. Most kinds of most add-ons never have an object.

use super::evaluate::Rules;
use super::nodes;
use super::normalizer::{ByStructure, pruned_defaults};
use super::rules::Compiler;
use super::structural::{Structural, Unsupported};
use crate::compiling::{self, MAX_COMPILED};
use crate::resource::CustomSchema;
use crate::schema::{Normalizer, Schema, Schemas};
use bytes::Bytes;
use serde_json::Value;
use skep_object::Status;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

/// The name of the root type. It has no version, because versions share a schema.
const ROOT: &str = "root";

/// How schemas are compiled.
#[derive(Clone, Debug)]
pub struct Compilation {
    /// The compiler of rules.
    pub compiler: Arc<dyn Compiler>,
    /// Calls a function that may block for long.
    pub run_blocking: fn(&mut dyn FnMut()),
}

/// A schema that one or more versions of a definition have. Reading objects needs only its structure; writing also its types and rules.
#[derive(Debug)]
pub struct LazySchema {
    /// Its JSON, within the buffer of the definition; `None` if the version has no schema.
    json: Mutex<Option<Bytes>>,
    /// `spec.preserveUnknownFields`.
    preserve: bool,
    compilation: Compilation,
    digest: OnceLock<u64>,
    structure: OnceLock<Result<Arc<ByStructure>, Unsupported>>,
    types: OnceLock<Schemas>,
    rules: OnceLock<Option<Rules>>,
}

impl LazySchema {
    /// A schema with this JSON. With `preserve`, no field is pruned.
    pub fn new(json: Option<Bytes>, preserve: bool, compilation: Compilation) -> Self {
        let (digest, structure, types, rules) = Default::default();
        Self { json: Mutex::new(json), preserve, compilation, digest, structure, types, rules }
    }

    /// Whether it is the schema with these arguments of [`LazySchema::new`]. If so, it keeps this buffer from now on, so that the former
    /// version of the definition can be freed.
    pub fn adopt(&self, json: &Option<Bytes>, preserve: bool) -> bool {
        let mut own = self.json.lock().unwrap_or_else(PoisonError::into_inner);
        let is_same = *own == *json && self.preserve == preserve;
        if is_same {
            own.clone_from(json);
        }
        is_same
    }

    /// Its JSON; `None` if the version has no schema.
    pub fn json(&self) -> Option<Bytes> {
        self.json.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// How objects are pruned and defaulted. Fails for a schema that validation would reject.
    pub fn normalizer(&self) -> Result<&dyn Normalizer, Status> {
        Ok(&**self.by_structure()?)
    }

    /// The structure, with pruned defaults. `None` also where [`CustomSchema::root`] fails, which every write calls first.
    pub(super) fn structure(&self) -> Option<&Structural> {
        self.by_structure().ok()?.schema.as_ref()
    }

    pub(super) fn rules(&self) -> Option<&Rules> {
        let structure = self.structure()?;
        self.once(&self.rules, || Rules::compile(&*self.compilation.compiler, structure, true)).as_ref()
    }

    fn by_structure(&self) -> Result<&Arc<ByStructure>, Status> {
        let parsed = self.once(&self.structure, || {
            let schema = self.tree().as_ref().map(Structural::parse).transpose()?;
            Ok(Arc::new(ByStructure {
                schema: schema.as_ref().map(pruned_defaults),
                preserve: self.preserve,
            }))
        });
        parsed.as_ref().map_err(|why| {
            Status::internal(format!("the CustomResourceDefinition has an invalid schema: {why}"))
        })
    }

    /// Compiles a part unless that was done, or waits for the thread that compiles it.
    fn once<'a, T>(&self, part: &'a OnceLock<T>, compile: impl Fn() -> T) -> &'a T {
        let get = || part.get_or_init(|| compiling::within(MAX_COMPILED, &compile).0);
        if part.get().is_none() {
            (self.compilation.run_blocking)(&mut || _ = get());
        }
        get()
    }
}

impl CustomSchema for LazySchema {
    fn root(&self) -> Result<Schema<'_>, Status> {
        let structure = self.by_structure()?;
        let types = self.once(&self.types, || {
            let (types, nodes) = nodes::compile(ROOT, structure.schema.as_ref(), self.preserve);
            Schemas::custom(types, nodes, structure.clone())
        });
        types.get(ROOT).ok_or_else(|| Status::internal("a schema has no root"))
    }

    fn tree(&self) -> Option<Value> {
        serde_json::from_slice(&self.json()?).ok()
    }

    fn digest(&self) -> u64 {
        *self.digest.get_or_init(|| {
            let mut hasher = DefaultHasher::new();
            self.json().hash(&mut hasher);
            hasher.finish()
        })
    }

    fn is_compiled(&self) -> bool {
        self.structure.get().is_some()
    }
}
