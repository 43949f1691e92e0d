//! gRPC over Unix sockets: calls to plugins, and the agent's own services for them.

mod authority;
mod client;
pub mod rpc;
mod server;

pub use client::{CallError, Client, call, channel};
pub use server::{HttpRequest, HttpResponse, listen, serve, unary, unary_async, unknown};

#[cfg(test)]
mod tests;
