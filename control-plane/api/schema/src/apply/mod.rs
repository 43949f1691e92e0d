//! Server-side apply (KEP-555): field ownership, merging applied configurations, and conflicts.
//!
//! [`apply()`] merges a configuration into an object; [`track`] records what any other write changed. Both follow
//! the schema, which tells how list items are identified ([`ListType`](crate::schema::ListType)) and which values are
//! owned as a whole.

mod applying;
mod fresh;
mod managed;
mod merging;
mod set;
#[cfg(test)]
mod tests;
mod typed;
mod versions;

pub use applying::{ApplyError, Conflict, apply};
pub use managed::{Operation, Writer, check_managed, put_managed, take_managed, track};
pub use merging::merge;
pub use versions::{OneVersion, PendingConversion, Versions};
