//! The generic registry: reads and writes objects of all kinds, by their row in the resource table.
//!
//! A write passes the steps of `pipeline.rs` and becomes one transaction with a condition on the version that was read.

mod apply;
mod continue_token;
pub mod conversion;
mod delete;
pub mod large;
pub mod meta;
mod owners;
mod patch;
mod pipeline;
mod read;
pub mod scale;
mod size;
mod storage;
mod versions;
mod watch;
mod write;

pub use apply::Configuration;
pub use continue_token::Token;
pub use continue_token::status_value;
pub use delete::Deleted;
pub use patch::PatchBody;
pub use read::{ListQuery, Listing, ReadVersion};
pub use scale::ScaleChange;
pub use storage::{StorageProblem, StorageQuota, used_storage};
pub use watch::{Watch, WatchEvent, WatchQuery, WatchStart};
pub use write::{Change, Written, schema_of};

use crate::cache::Caches;
use crate::hooks::{Admission, Extensions, Origin};
use crate::request::UserInfo;
use skep_api::custom::rules::Compiler;
use skep_api::expressions::Expression;
use skep_api::{Resource, compiling};
use skep_object::{FieldError, Status};
use skep_store::Term;
use std::hash::{Hash, Hasher};
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Reads and writes objects.
pub struct Registry {
    /// The store and its watch caches.
    pub caches: Arc<Caches>,
    /// Admission control.
    pub admission: Arc<dyn Admission>,
    pub(crate) extensions: Extensions,
    /// The queue of work on large objects.
    pub large: large::LargeWork,
    /// Locks for contended keys: a writer that hits a conflict takes the lock before it retries.
    key_locks: Vec<tokio::sync::Mutex<()>>,
    /// Compiler for expressions in objects, once it is set.
    compiler: OnceLock<Arc<dyn Compiler>>,
    /// The limit for the size of all objects, once it is set.
    quota: OnceLock<Arc<StorageQuota>>,
}

/// Number of [`Registry::key_locks`]; keys share them by hash.
const KEY_LOCKS: u64 = 64;
/// Maximum wait for a lock, whose holder may be waiting for a webhook. A write without the lock is correct, but may conflict again.
const LOCK_WAIT: Duration = Duration::from_secs(1);

/// The budget within which expressions are compiled without delaying other requests, in bytes.
const QUICK_COMPILATION: usize = 1 << 20;

/// Target and author of a write.
#[derive(Clone, Copy, Debug)]
pub struct Call<'a> {
    /// The user.
    pub user: &'a UserInfo,
    /// Row of the resource.
    pub row: &'a Arc<Resource>,
    /// Subresource, or empty.
    pub subresource: &'a str,
    /// Namespace, or empty.
    pub namespace: &'a str,
    /// Name; empty for a create.
    pub name: &'a str,
    /// Whether this is a dry run.
    pub dry_run: bool,
    /// Field manager, for `managedFields`.
    pub manager: &'a str,
    /// Who causes the write.
    pub origin: Origin<'a>,
    /// The term of the leader, if the call is one of its actors': its writes fail in any other term.
    pub term: Option<Term>,
}

impl<'a> Call<'a> {
    /// The version to read for this call so that it sees every acknowledged write. The leader has them all, so its actors need not ask
    /// the other servers; if it has lost its term without noticing, what they write afterwards fails.
    pub fn latest(&self) -> ReadVersion {
        if self.term.is_some() { ReadVersion::Local } else { ReadVersion::Latest }
    }
}

impl Registry {
    /// A registry over the caches.
    pub fn new(caches: Arc<Caches>, admission: Arc<dyn Admission>, extensions: Extensions) -> Self {
        let key_locks = (0..KEY_LOCKS).map(|_| tokio::sync::Mutex::new(())).collect();
        Registry {
            caches,
            admission,
            extensions,
            large: large::LargeWork::new(),
            key_locks,
            compiler: OnceLock::new(),
            quota: OnceLock::new(),
        }
    }

    /// The watch caches.
    pub fn caches(&self) -> &Arc<Caches> {
        &self.caches
    }

    /// Makes sure, before a write, that preconditions, admission and allocation see every acknowledged write.
    pub async fn begin(&self, call: &Call<'_>) -> Result<(), Status> {
        if call.term.is_none() {
            self.caches.confirm().await?;
        }
        Ok(())
    }

    /// Sets the compiler for expressions in objects; only the first call has an effect.
    pub fn compile_with(&self, compiler: Arc<dyn Compiler>) {
        let _ = self.compiler.set(compiler);
    }

    /// Sets the limit for the size of all objects; only the first call has an effect.
    pub fn limit_storage(&self, quota: Arc<StorageQuota>) {
        let _ = self.quota.set(quota);
    }

    /// Compilation errors of expressions.
    async fn expression_errors(&self, call: &Call<'_>, expressions: &[Expression]) -> Vec<FieldError> {
        let Some(compiler) = self.compiler.get() else { return Vec::new() };
        let check = || compiler.check_expressions(expressions);
        match compiling::within(QUICK_COMPILATION, check) {
            (errors, Ok(())) => errors,
            (_, Err(_)) => self.large.run(call.user, large::LARGEST, pin!(async { check() })).await,
        }
    }

    /// The size of the object that a call names, in bytes; 0 if there is none.
    pub fn stored_size(&self, call: &Call<'_>) -> usize {
        let object = self.caches.peek(&call.row.stored_in(), call.namespace, call.name);
        object.map_or(0, |object| object.body().len())
    }

    /// Waits for the lock of a key; none after [`LOCK_WAIT`].
    async fn lock_key(&self, key: &[u8]) -> Option<tokio::sync::MutexGuard<'_, ()>> {
        let mut hasher = std::hash::DefaultHasher::new();
        key.hash(&mut hasher);
        let mutex = self.key_locks.get((hasher.finish() % KEY_LOCKS) as usize)?;
        tokio::time::timeout(LOCK_WAIT, mutex.lock()).await.ok()
    }
}
