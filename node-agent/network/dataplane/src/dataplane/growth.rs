//! Replaces the small maps by those of full size before an update needs them, see [`crate::map_scale`].

use super::{Dataplane, Inner};
use crate::error::Result;
use crate::local_backends::LocalBackends;
use crate::{load, map_scale};

/// What is kept until the maps have grown.
#[derive(Debug)]
pub(super) struct Growth {
    object: load::Object,
    /// Whether an attempt has failed. It may have copied some maps, so no update is written before another attempt succeeds.
    has_begun: bool,
}

impl Growth {
    pub(super) const fn new(object: load::Object) -> Self {
        Self { object, has_begun: false }
    }
}

impl Dataplane {
    /// Prepares the maps for an update during which one of them has at most this many entries.
    pub(super) fn make_room(&self, inner: &mut Inner, entries: usize) -> Result<()> {
        let Some(growth) = &mut inner.growth else { return Ok(()) };
        growth.has_begun |= map_scale::needs_full_size(entries);
        if growth.has_begun {
            inner.maps = load::grow(&self.pins, &self.config, &mut growth.object, &inner.uplinks)?;
            inner.local_backends = LocalBackends::open(&self.pins, &inner.maps, inner.services.tables())?;
            inner.policies.reopen(&self.pins)?;
            inner.growth = None;
        }
        Ok(())
    }
}
