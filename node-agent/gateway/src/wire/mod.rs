//! HTTP as bytes, on the side of clients and on that of backends.
//!
//! The gateway reads and writes HTTP/1 itself, with httparse: hyper refuses targets that other servers accept, and keeps the spelling of
//! headers to itself.

pub(crate) mod batch;
pub mod framing;
pub(crate) mod link;
pub mod paths;
pub mod request;
pub mod response;
pub mod spelling;
pub(crate) mod stream;
