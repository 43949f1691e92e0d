//! Who sends a request ([`authn`]), and whether the user may ([`authz`]).

pub mod authn;
pub mod authz;
pub mod document;
pub(crate) mod metrics;
pub(crate) mod recent;
pub mod reload;
pub mod reviewer;
pub mod text;

pub use metrics::digest_label;
