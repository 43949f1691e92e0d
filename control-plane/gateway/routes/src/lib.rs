//! What Ingresses and the objects of Gateway API mean. Pure: no clock or I/O.
//!
//! The controller and each gateway pod feed the same objects to a [`Plan`] of their own, so no table is stored or sent. A pod serves the
//! plan's [`table`]; the controller writes the statuses and the objects that the plan asks for.

mod class;
pub mod control;
mod controllers;
mod gateway_api;
mod gateways;
mod ingresses;
mod input;
mod inputs;
mod json;
mod key;
mod outputs;
pub mod path;
mod plan;
pub mod pod;
mod problem;
mod rate_limit;
mod services;
pub mod table;
#[cfg(test)]
mod tests;
pub mod users;

pub use class::{INNER, has_word, wanted_value};
pub use controllers::is_of_controller;
pub use gateways::route::intersect as hosts_intersect;
pub use ingresses::{Exposure, Implied};
pub use inputs::{DEFAULT_CLASS, NGINX_PREFIX};
pub use json::list;
pub use key::{GATEWAY_API, Key, Kind, Name};
pub use plan::Plan;
pub use problem::Problem;
