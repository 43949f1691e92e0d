//! Translates Cilium's egress gateways, and its policies with DNS names, where Skep's objects mean the same. Pure.

mod gateways;
mod names;
mod selectors;
#[cfg(test)]
mod tests;

use crate::Report;
use crate::report::name_of;
use crate::views::SourceObject;
use serde_json::Value;
use skep_object::json::list;

const GATEWAY: &str = "CiliumEgressGatewayPolicy";
/// What the names of the new objects begin with.
const PREFIX: &str = "cilium-";

/// A new object, or the part of the old one that Skep cannot express.
type Translated<T> = Result<T, String>;

/// Whether [`translate`] reports on an object.
pub(crate) fn is_attempted(object: &SourceObject) -> bool {
    let has_names = || list(&object.tree, "/spec/egress").iter().any(|rule| rule.get("toFQDNs").is_some());
    object.api_version.starts_with("cilium.io/")
        && (object.kind == GATEWAY || object.kind == "CiliumNetworkPolicy" && has_names())
}

/// Whether the translation needs an object, besides the Nodes.
pub(crate) fn needs(object: &SourceObject) -> bool {
    is_attempted(object)
        || matches!(&*object.kind, "NetworkPolicy" | "EgressPolicy") && object.name().starts_with(PREFIX)
}

/// The new objects. An old one is translated whole or not at all.
pub(crate) fn translate(seen: &[SourceObject], report: &mut Report) -> Vec<Value> {
    let mut objects = Vec::new();
    for old in seen.iter().filter(|one| is_attempted(one)) {
        let (new, loss) = if old.kind == GATEWAY {
            (
                gateways::egress_policy(old, seen),
                "their pods leave under the addresses of the nodes. Write them as EgressPolicies",
            )
        } else {
            (names::network_policy(old), "what only they forbid is allowed. Write them as NetworkPolicies")
        };
        let is_taken = |new: &SourceObject| seen.iter().any(|one| name_of(one) == name_of(new));
        match new.map(SourceObject::new) {
            Ok(new) if is_taken(&new) => report.problem(
                "The name for the translation of a policy of Cilium is taken. Rename these objects.",
                &name_of(&new),
            ),
            Ok(new) => {
                report.change(
                    "These objects are made from policies of Cilium. Add them to your manifests.",
                    &name_of(&new),
                );
                objects.push(new.tree);
            }
            Err(part) => {
                let text = format!(
                    "Skep cannot express {part}, and does not enforce these policies: {loss} first, or use --keep-network."
                );
                report.problem(&text, &name_of(old));
            }
        }
    }
    objects
}

/// Refuses an object with other fields than these, which are separated by spaces.
fn only(object: &Value, known: &str) -> Translated<()> {
    let is_set = |value: &Value| {
        !value.is_null() && value != "" && value.as_array().is_none_or(|items| !items.is_empty())
    };
    let mut fields = object.as_object().into_iter().flatten();
    let other = fields.find(|(field, value)| is_set(value) && !crate::add_ons::is_among(known, field));
    other.map_or(Ok(()), |(field, _)| Err(format!("`{field}`")))
}
