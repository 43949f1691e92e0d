//! What follows from the spec of a pod: its resources, its QoS class, the objects that it refers to.

pub mod amounts;
pub mod qos;
pub mod refs;
pub mod stop_signal;
