//! Tests without nodes.

mod bad_input;
mod clients;
mod controllers;
mod paging;
mod policies;
mod storage;
mod traffic;
