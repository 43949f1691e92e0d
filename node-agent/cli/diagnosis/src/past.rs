//! Facts about a period that has ended. The API has only the present state of objects, so what began later is taken out.

use crate::facts::Facts;
use jiff::{SignedDuration, Timestamp};

/// Kubernetes notices a change up to this much later.
const DELAY: SignedDuration = SignedDuration::from_secs(60);

impl Facts {
    /// Makes them those of the period that ended at `end`, as far as they tell about it.
    pub fn rewind(&mut self, end: Timestamp, now: Timestamp) {
        (self.now, self.elapsed) = (end, Some(now.duration_since(end).as_secs_f64().max(0.0)));
        let is_later =
            |time: Option<Timestamp>, delay| time.is_some_and(|time| time.duration_since(end) > delay);
        for node in self.nodes.values_mut() {
            node.excluded_by.clear();
            node.faults.retain(|fault| !is_later(fault.last_transition_time, DELAY));
            if !node.is_ready && is_later(node.changed, DELAY) {
                (node.is_ready, node.changed) = (true, None);
            }
        }
        for namespace in self.namespaces.values_mut() {
            namespace.revisions.retain(|revision| !is_later(revision.created, SignedDuration::ZERO));
            namespace.pods.retain(|_, pod| !is_later(pod.created, SignedDuration::ZERO));
            for pod in namespace.pods.values_mut() {
                if !pod.is_ready && is_later(pod.changed, DELAY) {
                    (pod.is_ready, pod.has_ended, pod.evicted, pod.changed) = (true, false, None, None);
                }
                for container in &mut pod.containers {
                    container.exit.take_if(|exit| is_later(exit.at, SignedDuration::ZERO));
                }
            }
        }
        // They do not tell since when they are true.
        (self.objects, self.warnings, self.bad_certificate, self.is_unchecked) =
            (Vec::new(), Vec::new(), None, false);
        let end = end.strftime("%F %T UTC");
        self.unseen.push(format!(
            "This is about the time until {end}. Most states of pods and objects at that time are not known."
        ));
    }

    /// The value of `--since` for a command that is to show what is this old.
    pub(crate) fn since(&self, age: f64) -> String {
        format!("{}m", ((age + self.elapsed.unwrap_or_default()) / 60.0).ceil() + 1.0)
    }
}
