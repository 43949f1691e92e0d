//! Calls of gRPC services whose messages are written by hand.

use prost::Message;

/// A request, with the path of its method and the type of the response.
pub trait Call: Message + Default + 'static {
    /// Path of the method.
    const PATH: &'static str;
    /// Name and value of a header that the service needs.
    const METADATA: Option<(&'static str, &'static str)> = None;
    /// The response.
    type Answer: Message + Default + 'static;
}

/// A message without fields.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Empty {}
