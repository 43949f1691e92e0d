//! Pure: finds the parts of network policies that nodes cannot enforce, although their schemas allow them.

use serde_json::Value;
use skep_object::domain;
use skep_object::json::list;

/// The annotations that apply to egress, each with the values that turn it off.
const FOR_EGRESS: [(&str, &[&str]); 2] =
    [("skep.dev/egress-domains", &[""]), ("skep.dev/restrict-lookups", &["", "false"])];

/// A phrase with cause and remedy for each such part of an object.
pub(super) fn contradictions(group: &str, kind: &str, object: &Value) -> Vec<String> {
    let rules = list(object, "/spec/egress");
    let (restricts_egress, remedy) = match (group, kind) {
        ("networking.k8s.io", "NetworkPolicy") => (
            list(object, "/spec/policyTypes").iter().any(|one| one == "Egress"),
            "add Egress to spec.policyTypes",
        ),
        ("policy.networking.k8s.io", "ClusterNetworkPolicy") => {
            (!rules.is_empty(), "add a rule to spec.egress")
        }
        _ => return Vec::new(),
    };
    let mut found = Vec::new();
    for (key, off) in FOR_EGRESS.into_iter().filter(|_| !restricts_egress) {
        if object["metadata"]["annotations"][key].as_str().is_some_and(|value| !off.contains(&value.trim())) {
            found.push(format!(
                "the annotation {key} has no effect, because the policy does not restrict egress; {remedy}"
            ));
        }
    }
    for (index, rule) in rules.iter().enumerate() {
        let mut names = list(rule, "/to").iter().flat_map(|peer| list(peer, "/domainNames")).peekable();
        if names.peek().is_some() && rule["action"] != "Accept" {
            found.push(format!("spec.egress[{index}] can only accept domainNames, since a name has unknown addresses; use networks"));
        } else if let Some(name) = names.find(|name| name.as_str().and_then(domain::pattern).is_none()) {
            found.push(format!(
                "spec.egress[{index}] has {name}; it must be a name like example.com or *.example.com"
            ));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn names_need_a_rule_that_accepts_egress() {
        let network = |key: &str, value: &str, kind: &str| {
            let object = json!({"metadata": {"annotations": {format!("skep.dev/{key}"): value}}, "spec": {"policyTypes": [kind]}});
            contradictions("networking.k8s.io", "NetworkPolicy", &object).len()
        };
        assert_eq!(["Ingress", "Egress"].map(|kind| network("egress-domains", "a.example", kind)), [1, 0]);
        assert_eq!(["true", "false"].map(|value| network("restrict-lookups", value, "Ingress")), [1, 0]);
        let cluster = |(action, name): (&str, &str)| {
            let object = json!({"spec": {"egress": [{"action": action, "to": [{"domainNames": [name]}]}]}});
            contradictions("policy.networking.k8s.io", "ClusterNetworkPolicy", &object).len()
        };
        assert_eq!(
            [("Accept", "*.a.example"), ("Deny", "a.example"), ("Accept", "a.*.example")].map(cluster),
            [0, 1, 1]
        );
    }
}
