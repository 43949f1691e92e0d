//! Image pulls: names of images, logins for registries, and which pods may use an image that is already on the node.

pub mod access;
pub mod host_logins;
pub mod keyring;
pub mod name;
pub mod provider;
