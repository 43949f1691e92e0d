//! A BGP speaker that announces routes to its own node and learns none.
//!
//! [`Speaker`] keeps one connection to each [`Peer`]; it never listens. What is said on a connection is decided by [`Session`], which has
//! neither a socket nor a clock. With graceful restart (RFC 4724), a peer keeps the routes when the connection ends without a
//! NOTIFICATION: dropping the speaker or killing its process withdraws nothing, and [`Speaker::withdraw`] withdraws everything.
//!
//! The messages are written here, since a speaker that learns nothing parses only OPEN and a few fixed fields. The libraries for BGP
//! messages have 12,000 to 53,000 lines, mostly for the routes of others. The smallest, zettabgp, casts the input to structs in `unsafe`
//! code and reports errors as text, without the codes for a NOTIFICATION.

mod connect;
mod failure;
mod message;
mod model;
mod session;
mod speaker;
mod update;

pub use failure::{Failure, Notification};
pub use model::{Attributes, Family, MAX_PASSWORD, NextHops, Peer, Routes};
pub use session::{Established, Restart, Session};
pub use speaker::{Announcement, Speaker, State};
