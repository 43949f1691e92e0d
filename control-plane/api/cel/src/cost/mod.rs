//! Costs of expressions: estimates before they run ([`estimate`]), and actual costs ([`actual`]).
//!
//! All constants match the reference implementation and Kubernetes. They decide whether a validation rule is accepted, so they are
//! part of the API.

pub(crate) mod actual;
mod calls;
pub(crate) mod estimate;

/// A range of costs or sizes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Range {
    /// The minimum.
    pub min: u64,
    /// The maximum.
    pub max: u64,
}

/// Cost of reading a character or byte.
pub(crate) const STRING_FACTOR: f64 = 0.1;
/// Cost factor of a regular expression's character.
pub(crate) const REGEX_FACTOR: f64 = 0.25;
/// Cost of creating a list.
pub(crate) const LIST_BASE: u64 = 10;
/// Cost of creating a map.
pub(crate) const MAP_BASE: u64 = 30;
/// Cost of creating an object.
pub(crate) const STRUCT_BASE: u64 = 40;

impl Range {
    /// Zero.
    pub(crate) const ZERO: Range = Range::fixed(0);
    /// Unknown.
    pub(crate) const UNKNOWN: Range = Range { min: 0, max: u64::MAX };

    /// An exact value.
    pub(crate) const fn fixed(value: u64) -> Self {
        Range { min: value, max: value }
    }

    pub(crate) fn add(self, other: Range) -> Self {
        Range { min: self.min.saturating_add(other.min), max: self.max.saturating_add(other.max) }
    }

    pub(crate) fn multiply(self, other: Range) -> Self {
        Range { min: self.min.saturating_mul(other.min), max: self.max.saturating_mul(other.max) }
    }

    pub(crate) fn scale(self, factor: f64) -> Self {
        Range { min: scale(self.min, factor), max: scale(self.max, factor) }
    }

    pub(crate) fn union(self, other: Range) -> Self {
        Range { min: self.min.min(other.min), max: self.max.max(other.max) }
    }
}

/// `value` times `factor`, rounded up; saturates.
pub(crate) fn scale(value: u64, factor: f64) -> u64 {
    // The conversion from floating point saturates.
    (value as f64 * factor).ceil() as u64
}
