//! The formats of HTTP: content negotiation, options, request and response bodies, tables.
//!
//! Generic: it names no kind.

pub(crate) mod accept;
pub(crate) mod body;
pub(crate) mod document;
mod indented;
pub(crate) mod list;
pub(crate) mod options;
pub(crate) mod order;
mod peer;
pub(crate) mod response;
mod stalled;
pub(crate) mod table;
pub(crate) mod websocket;

pub(crate) use peer::Peer;
