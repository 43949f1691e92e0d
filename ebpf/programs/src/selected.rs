//! The result of load balancing.

use skep_abi::Backend;

/// A selected backend.
#[derive(Clone, Copy, Default)]
pub(crate) struct SelectedBackend {
    /// Its key in `BACKENDS`.
    pub(crate) id: u32,
    /// Its address and port.
    pub(crate) backend: Backend,
}
