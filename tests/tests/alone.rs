//! Tests that have the machine for themselves, because they look for all that a cluster leaves on it, or keep all CPUs busy.

mod containerd;
mod down;
mod nodes;
mod pools;
