//! Selectors of devices, in ResourceClaims and DeviceClasses: the value of `device`, and the interface to a CEL implementation.

use serde_json::Value;
use std::fmt;
use std::sync::Arc;

/// A compiled selector, or why it is invalid.
pub type Compilation = Result<Arc<dyn DeviceCondition>, String>;

/// Compiles selectors.
pub trait DeviceCompiler: Send + Sync + fmt::Debug {
    /// Compiles a selector; an error is worded as upstream's.
    fn compile(&self, text: &str) -> Compilation;
}

/// A compiled selector.
pub trait DeviceCondition: Send + Sync + fmt::Debug {
    /// Whether it selects a device. It fails if the expression cannot be evaluated for it.
    fn matches(&self, device: &DeviceValues<'_>) -> Result<bool, String>;
}

/// A device of a ResourceSlice.
#[derive(Clone, Copy, Debug)]
pub struct DeviceValues<'a> {
    /// The driver, which is also the domain of names without one.
    pub driver: &'a str,
    /// The entry in the ResourceSlice, with `attributes` and `capacity`.
    pub entry: &'a Value,
}
