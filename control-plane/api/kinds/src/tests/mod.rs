//! Tests of generic code with the built-in kinds.

mod openapi;
mod table;
mod updates;
mod warnings;
