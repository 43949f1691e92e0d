//! The devices of ResourceClaims also count as the extended resources of their classes (KEP-5004). That usage depends on other objects,
//! which may change before a claim is deleted. So a write only adds it, and the controller releases it.

use super::usage::{count, usage};
use crate::Object;
use crate::device_claims::{CLASS_RESOURCE, is_extended_claim, requested_devices};
use crate::group::GroupResource;
use crate::json::{list, text};
use crate::pod::amounts::{Amounts, add};
use serde_json::Value;
use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The name and uid of the pod for whose extended resources the scheduler has created a claim.
pub fn requester(claim: &Value) -> Option<(&str, &str)> {
    let is_pod = |owner: &&Value| owner["controller"] == true && owner["kind"] == "Pod";
    let owner = list(claim, "/metadata/ownerReferences").iter().find(is_pod)?;
    is_extended_claim(claim).then(|| (text(owner, "/name"), text(owner, "/uid")))
}

/// What the usage of claims depends on.
pub struct Related<'a> {
    /// All DeviceClasses.
    pub classes: &'a [Arc<Object>],
    /// The pod of the claims' namespace that has this name.
    pub pod: &'a dyn Fn(&str) -> Option<Arc<Object>>,
    /// The current time.
    pub now: jiff::Timestamp,
}

impl Related<'_> {
    /// The extended resources that these claims use, beyond those that their [`requester`]s are charged for.
    pub fn usage(&self, claims: impl IntoIterator<Item = impl Borrow<Value>>) -> Amounts {
        let name_of = |class: &Object| text(&class.value(), "/spec/extendedResourceName").to_owned();
        let names =
            BTreeMap::from_iter(self.classes.iter().map(|class| (&*class.meta().name, name_of(class))));
        let mut by_requester: BTreeMap<Option<(String, String)>, Amounts> = BTreeMap::new();
        for claim in claims {
            let claim: &Value = claim.borrow();
            let pod = requester(claim).map(|(name, uid)| (name.to_owned(), uid.to_owned()));
            let used = by_requester.entry(pod).or_default();
            for (class, number) in requested_devices(claim) {
                let named = names.get(class).filter(|name| !name.is_empty()).cloned();
                let all = named.into_iter().chain([format!("{CLASS_RESOURCE}{class}")]);
                add(used, &all.map(|name| (format!("requests.{name}"), count(number))).collect());
            }
        }
        let mut sum = Amounts::new();
        for (pod, used) in by_requester {
            let pod = pod.and_then(|(name, uid)| (self.pod)(&name).filter(|pod| *pod.meta().uid == *uid));
            let charged = pod.map(|pod| usage(&GroupResource::new("", "pods"), &pod.value(), self.now));
            add(&mut sum, &excess(used, &charged.unwrap_or_default()));
        }
        sum
    }

    /// What a new claim adds to the usage of the `present` claims of its namespace.
    pub fn added(&self, new: &Value, present: &[Arc<Object>]) -> Amounts {
        let is_sibling = |claim: &&Arc<Object>| {
            let owners = claim.meta().controller().zip(requester(new));
            owners.is_some_and(|(owner, (_, uid))| *owner.uid == *uid)
        };
        let siblings = Vec::from_iter(present.iter().filter(is_sibling).map(|claim| claim.value()));
        excess(self.usage(siblings.iter().chain([new])), &self.usage(&siblings))
    }
}

/// By how much `amounts` exceed `others`.
fn excess(amounts: Amounts, others: &Amounts) -> Amounts {
    let rest = amounts.into_iter().filter_map(|(name, amount)| match others.get(&name) {
        Some(other) => (amount > *other).then(|| (name, amount.sub(other))),
        None => Some((name, amount)),
    });
    rest.collect()
}
