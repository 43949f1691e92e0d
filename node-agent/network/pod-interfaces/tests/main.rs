//! The integration tests of the pod network. They are one program, which is linked once.

mod common;

mod cni_socket;
mod monitor;
mod veth;
