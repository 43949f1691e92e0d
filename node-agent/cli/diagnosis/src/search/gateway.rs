//! Causes before the Services of an Ingress or route: the gateway's own responses, and its certificates.

use super::{Requests, Search, unknown};
use crate::answer::{Answer, Verdict};
use crate::checks;
use crate::traffic::course;

impl Search<'_> {
    /// Errors of which most have reached no pod.
    pub(super) fn answered_by_gateway(&self, requests: &Requests) -> Option<Answer> {
        let (own, window) = (self.front.unrouted(self.traffic), &self.scope.window);
        let errors = course(own.iter().copied()).sum(window).errors;
        let gateway = &own.iter().find(|one| one.sum(window).errors > 0.0)?.client;
        (errors >= 0.5 * requests.signal.sum(window).errors).then(|| {
            let summary = format!(
                "The gateway itself answers requests to {} with errors, as it does at a rate limit or for a failed login server. Its \
                 access log has the cause.",
                self.front.target
            );
            unknown(summary, self.logs(&gateway.party, &[&gateway.pod]))
        })
    }

    /// Adds a certificate that is not valid. It explains missing requests, but not those that have arrived and failed.
    pub(super) fn with_certificate(&self, answer: Answer) -> Answer {
        let Some((host, fault)) = &self.facts.bad_certificate else { return answer };
        let blamed = checks::bad_certificate(self.front.target, host, fault);
        let (stop, now) = (self.stop(), self.of_clients().sum(&(0..3)));
        let new = if answer.verdict == Verdict::Cause || now.errors > 0.0 {
            return answer.with([format!("Also: {fault}")]);
        } else if stop.is_some() || !now.is_active() {
            blamed
        } else if answer.verdict == Verdict::Healthy {
            unknown(blamed.summary + " Some requests still arrive.", blamed.next)
        } else {
            return answer.with([format!("Also: {fault}")]);
        };
        new.with(stop.map(|stop| format!("The {stop}."))).with(answer.evidence)
    }
}
