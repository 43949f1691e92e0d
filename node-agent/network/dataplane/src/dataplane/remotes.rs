//! Other machines, and their exclusion.

use super::Dataplane;
use crate::error::Result;
use crate::remotes::{Doubts, Remotes};

impl Dataplane {
    /// The address ranges of other machines. They are kept over restarts. Only one writer should exist.
    ///
    /// # Errors
    /// When the map cannot be opened.
    pub fn remotes(&self) -> Result<Remotes> {
        Remotes::open(&self.pins)
    }

    /// The doubts about those machines. Each record is read once, so only one reader should exist.
    ///
    /// # Errors
    /// When the buffer cannot be opened.
    pub fn doubts(&self) -> Result<Doubts> {
        Doubts::open(&self.pins)
    }
}
