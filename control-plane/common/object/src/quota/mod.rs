//! ResourceQuotas: the [`usage`] of objects, the [`scope`] of quotas, and the [`charge`] for a write.

pub mod charge;
pub mod devices;
pub mod scope;
pub mod usage;
