//! Tests of generic code with the built-in kinds.

mod openapi;
mod rows;
mod table;
mod updates;
mod warnings;
