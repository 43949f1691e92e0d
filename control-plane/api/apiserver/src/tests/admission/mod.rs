//! Admission plugins, webhooks and policies in a server.

mod compilation;
mod devices;
mod escalation;
mod podsecurity;
mod policies;
mod topology;
pub(super) mod webhooks;
