//! Events.

use crate::{Reference, Text};
use jiff::Timestamp;

views! {
    /// An Event of the core group.
    pub struct Event: View {
        involved_object: Reference = "involvedObject",
        reason: Text = "reason",
        message: Text = "message",
        last_timestamp: Option<Timestamp> = "lastTimestamp",
        event_time: Option<Timestamp> = "eventTime",
        last_observed_time: Option<Timestamp> = "series" / "lastObservedTime",
    }
}

impl Event {
    /// When it happened last. Writers differ in the fields that they set.
    pub fn last_seen(&self) -> Option<Timestamp> {
        self.last_timestamp.max(self.event_time).max(self.last_observed_time)
    }
}
