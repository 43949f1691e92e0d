//! Conditions, for reading. [`skep_object::conditions`] writes them.

use crate::Text;
use crate::decode::Mode;
use jiff::Timestamp;
use serde::{Deserialize, Deserializer};

strings! {
    /// The status of a condition.
    pub enum ConditionStatus { True, False, Unknown }
}

views! {
    /// An entry of `status.conditions`.
    pub struct Condition {
        kind: Text = "type",
        status: ConditionStatus = "status",
        reason: Text = "reason",
        message: Text = "message",
        last_transition_time: Option<Timestamp> = "lastTransitionTime",
    }

    /// A condition with the fields that [`Condition`] leaves out to save memory. Most kinds have only some of them.
    pub struct ConditionDetails {
        kind: Text = "type",
        status: ConditionStatus = "status",
        reason: Text = "reason",
        message: Text = "message",
        observed_generation: Option<i64> = "observedGeneration",
        last_heartbeat_time: Option<Timestamp> = "lastHeartbeatTime",
        last_transition_time: Option<Timestamp> = "lastTransitionTime",
        last_update_time: Option<Timestamp> = "lastUpdateTime",
    }
}

impl Condition {
    /// The first condition with this type and status.
    pub fn find<'a>(all: &'a [Condition], kind: &str, status: ConditionStatus) -> Option<&'a Condition> {
        all.iter().find(|condition| condition.kind == kind && condition.status == status)
    }
}

impl ConditionDetails {
    /// Whether it has this type, and is true.
    pub fn affirms(&self, kind: &str) -> bool {
        self.kind == kind && self.status == ConditionStatus::True
    }
}

impl<'de> Deserialize<'de> for Condition {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Mode::Lenient.decode(deserializer)
    }
}
