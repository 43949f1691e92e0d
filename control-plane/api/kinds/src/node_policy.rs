//! NodePolicies (`network.skep.dev`). Their rules have the form of those in a ClusterNetworkPolicy, which cannot apply to nodes.

use super::columns::{AGE, Field, Int, NAME, integer, selector_text, string};
use serde_json::Value;
use skep_api::{Column, Strategy};
use skep_object::FieldError;
use skep_object::validation::{At, Errors, port_number, selector};

/// The most rules of a policy, and the most peers and protocols of a rule.
const MOST: usize = 100;
/// The most networks of a peer.
const MOST_NETWORKS: usize = 1000;
const PLACES: [&str; 2] = ["Host", "Services"];

/// NodePolicies.
#[derive(Debug, Default)]
pub struct NodePolicy;

impl Strategy for NodePolicy {
    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let (root, mut errors) = (At::root(object), Errors::new());
        let spec = root.get("spec");
        selector::validate(&mut errors, &spec.get("nodeSelector"));
        errors.in_range(&spec.get("priority"), 0, 1000);
        let rules = spec.get("ingress");
        if rules.is_empty() {
            errors.required(
                &rules,
                "a policy without rules has no effect; to deny everything, add the rule {action: Deny}",
            );
        }
        // For each of the places, an earlier rule that decides about all its connections.
        let mut decided = [None; 2];
        for (index, rule) in items(&mut errors, &rules, MOST).enumerate() {
            validate_rule(&mut errors, &rule);
            let at = rule.get("at").text();
            let own = decided.iter_mut().zip(PLACES).filter(|(_, place)| at.is_empty() || at == *place);
            let mut own: Vec<&mut Option<usize>> = own.map(|(earlier, _)| earlier).collect();
            if let Some(Some(earlier)) = own.iter().map(|earlier| **earlier).min() {
                errors.forbidden(&rule, format!("has no effect, because spec.ingress[{earlier}] matches everything: move it before that"));
            } else if rule.get("from").is_empty() && rule.get("protocols").is_empty() {
                own.iter_mut().for_each(|earlier| **earlier = Some(index));
            }
        }
        errors.done()
    }

    fn columns(&self) -> &[Column] {
        COLUMNS
    }
}

const COLUMNS: &[Column] = &[
    NAME,
    integer("Priority", "Policies with lower numbers decide first.", Int("/spec/priority")),
    string("Node Selector", "Labels of the nodes.", Field("/spec/nodeSelector", selector_text)),
    AGE,
];

/// The items of a list; none if they are too many.
fn items<'v, 'q>(errors: &mut Errors, list: &'q At<'v, '_>, most: usize) -> std::vec::IntoIter<At<'v, 'q>> {
    if list.len() > most {
        errors.push(FieldError::too_many(list.path(), list.len(), most));
        return Vec::new().into_iter();
    }
    Vec::from_iter(list.items()).into_iter()
}

/// The one of these fields that an object has.
fn only_field(errors: &mut Errors, at: &At<'_, '_>, fields: &[&'static str]) -> Option<&'static str> {
    let present: Vec<&str> = fields.iter().copied().filter(|field| at.get(field).present()).collect();
    if present.len() != 1 {
        errors.invalid(at, format!("must have exactly one of {}", fields.join(", ")));
    }
    present.first().copied()
}

fn validate_rule(errors: &mut Errors, rule: &At<'_, '_>) {
    errors.one_of(&rule.get("action"), &["Accept", "Deny"]);
    errors.optional_one_of(&rule.get("at"), &PLACES);
    let (from, protocols) = (rule.get("from"), rule.get("protocols"));
    for peer in items(errors, &from, MOST) {
        let Some(field) = only_field(errors, &peer, &["networks", "namespaces", "pods"]) else { continue };
        let at = peer.get(field);
        if field == "networks" {
            for network in items(errors, &at, MOST_NETWORKS) {
                errors.text(&network, Vec::from_iter(skep_pools::network(network.text()).err()));
            }
        } else if rule.get("at").text() == "Services" {
            errors.forbidden(&at, "pods reach Services within the cluster, where NetworkPolicies apply: remove `at`, or this peer");
        } else if field == "namespaces" {
            selector::validate(errors, &at);
        } else {
            for field in ["namespaceSelector", "podSelector"] {
                if !at.get(field).present() {
                    errors.required(&at.get(field), "{} selects all");
                }
                selector::validate(errors, &at.get(field));
            }
        }
    }
    for protocol in items(errors, &protocols, MOST) {
        let Some(field) = only_field(errors, &protocol, &["tcp", "udp", "sctp"]) else { continue };
        validate_ports(errors, &protocol.get(field).get("destinationPort"));
    }
}

fn validate_ports(errors: &mut Errors, ports: &At<'_, '_>) {
    match ports.present().then(|| only_field(errors, ports, &["number", "range"])).flatten() {
        Some("number") => port_number(errors, &ports.get("number")),
        Some(field) => {
            let range = ports.get(field);
            let (start, end) = (range.get("start"), range.get("end"));
            port_number(errors, &start);
            port_number(errors, &end);
            if start.int().is_none() {
                errors.required(&start, "");
            } else if end.int() < start.int() {
                errors.invalid(&end, "must not be less than start");
            }
        }
        None => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use skep_api::schema::FieldValidation;

    /// The paths of the errors in a policy with these rules, which must be stored as they are.
    fn refused(rules: &Value) -> Vec<String> {
        let table = crate::table();
        let row = table.get(skep_pools::GROUP, skep_pools::VERSION, skep_pools::NODE_POLICIES).unwrap();
        let mut object = json!({"apiVersion": "network.skep.dev/v1", "kind": "NodePolicy", "metadata": {"name": "a"},
            "spec": {"ingress": rules}});
        row.check(&mut object, &[], FieldValidation::Strict).unwrap();
        let errors = row.strategy.validate(&object);
        assert!(!errors.is_empty() || object["spec"]["ingress"] == *rules, "{object}");
        errors.iter().map(|error| error.path.as_str().replace("spec.ingress", "")).collect()
    }

    #[test]
    fn invalid_rules_and_those_without_effect_are_named() {
        let pods = json!({"pods": {"namespaceSelector": {}, "podSelector": {}}});
        let from = json!([{"networks": ["10.0.0.0/8", "::/0"]}, {"namespaces": {}}, pods]);
        let ports = |ports: Value| json!({"udp": {"destinationPort": ports}});
        let protocols = json!([{"tcp": {}}, ports(json!({"number": 1})), ports(json!({"range": {"start": 1, "end": 9}}))]);
        let at = |place: &str| json!({"action": "Deny", "at": place});
        let with = |field: &str, item: Value| json!([{"action": "Deny", field: [item]}]);
        let all = json!({"name": "all", "action": "Accept", "from": from, "protocols": protocols});
        assert_eq!(refused(&json!([all, at("Host"), {"action": "Accept"}])), [""; 0]);
        for (rules, path) in [
            (json!([]), ""),
            (json!([{"action": "Pass"}]), "[0].action"),
            (json!([at("Pods")]), "[0].at"),
            (json!([{"action": "Deny"}, all]), "[1]"),
            (json!([at("Host"), at("Services"), all]), "[2]"),
            (json!([{"action": "Deny", "at": "Services", "from": [pods]}]), "[0].from[0].pods"),
            (with("from", json!({})), "[0].from[0]"),
            (with("from", json!({"networks": []})), "[0].from[0]"),
            (with("from", json!({"networks": ["10.0.0.1"]})), "[0].from[0].networks[0]"),
            (with("from", json!({"pods": {"podSelector": {}}})), "[0].from[0].pods.namespaceSelector"),
            (with("protocols", json!({"tcp": {}, "udp": {}})), "[0].protocols[0]"),
            (with("protocols", ports(json!({}))), "[0].protocols[0].udp.destinationPort"),
            (
                with("protocols", ports(json!({"range": {"start": 9, "end": 1}}))),
                "[0].protocols[0].udp.destinationPort.range.end",
            ),
        ] {
            assert_eq!(refused(&rules), [path], "{rules}");
        }
    }
}
