//! The only reader and writer of objects: the watch [`cache`] over the store, and the generic [`registry`] with its write pipeline.
//!
//! The traits of [`hooks`] are what the crates above add: authentication, authorization, admission.
//!
//! Generic: it names no kind.

pub mod action;
pub mod annotations;
pub mod bodies;
pub mod cache;
pub mod hooks;
pub mod registry;
pub mod request;
pub mod selection;
pub mod throttle;
