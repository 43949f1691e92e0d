//! The life of a pod on its node, as decisions that `skep-pods` carries out. Pure: no clock or I/O.

pub mod pod;
