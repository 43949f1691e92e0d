//! Which requests match a FlowSchema.

use super::config::{Account, FlowSchema, PathRule, ResourceRule, Rule, Subject};
use skep_registry::request::{RequestInfo, UserInfo};

const ALL: &str = "*";

/// Whether a list contains a text, or consists of `*`.
fn contains(list: &[String], text: &str) -> bool {
    matches!(list, [only] if only == ALL) || list.iter().any(|entry| entry == text)
}

impl FlowSchema {
    /// Whether a request of a user matches.
    pub(crate) fn matches(&self, user: &UserInfo, info: &RequestInfo) -> bool {
        self.rules.iter().any(|rule| rule.matches(user, info))
    }
}

impl Rule {
    fn matches(&self, user: &UserInfo, info: &RequestInfo) -> bool {
        self.subjects.iter().any(|subject| subject.matches(user))
            && if info.is_resource {
                self.resource_rules.iter().any(|rule| rule.matches(info))
            } else {
                self.non_resource_rules.iter().any(|rule| rule.matches(info))
            }
    }
}

impl Subject {
    fn matches(&self, user: &UserInfo) -> bool {
        match self {
            Subject::User { user: named } => named.name == ALL || named.name == user.name,
            Subject::Group { group } => group.name == ALL || user.in_group(&group.name),
            Subject::ServiceAccount { account } => account.is(&user.name),
        }
    }
}

impl Account {
    fn is(&self, user: &str) -> bool {
        let name = user
            .strip_prefix("system:serviceaccount:")
            .and_then(|account| account.strip_prefix(self.namespace.as_str()))
            .and_then(|rest| rest.strip_prefix(':'));
        name.is_some_and(|name| self.name == ALL || self.name == name)
    }
}

impl ResourceRule {
    fn matches(&self, info: &RequestInfo) -> bool {
        let is_requested = |entry: &String| match entry.split_once('/') {
            Some((resource, subresource)) => resource == info.resource && subresource == info.subresource,
            None => info.subresource.is_empty() && *entry == info.resource,
        };
        contains(&self.verbs, &info.verb)
            && (matches!(self.resources.as_slice(), [only] if only == ALL)
                || self.resources.iter().any(is_requested))
            && contains(&self.api_groups, &info.group)
            && if info.namespace.is_empty() {
                self.cluster_scope
            } else {
                contains(&self.namespaces, &info.namespace)
            }
    }
}

impl PathRule {
    fn matches(&self, info: &RequestInfo) -> bool {
        contains(&self.verbs, &info.verb) && self.paths.iter().any(|path| is_below(&info.path, path))
    }
}

/// Whether a path is the one of a rule or below it. `*` at the end of the rule changes nothing.
fn is_below(path: &str, rule: &str) -> bool {
    let parent = rule.strip_suffix(ALL).unwrap_or(rule);
    let parent = parent.strip_suffix('/').unwrap_or(parent);
    rule == ALL || rule == path || path.strip_prefix(parent).is_some_and(|rest| rest.starts_with('/'))
}

#[cfg(test)]
mod tests {
    use super::super::config::mandatory;
    use super::*;
    use serde_json::{Value, json};
    use skep_kinds::flow;
    use skep_object::Object;

    fn schema(object: Value) -> FlowSchema {
        FlowSchema::read(&Object::from_value(object, 0, &[]).unwrap()).unwrap()
    }

    /// The default schema that a request matches first.
    fn first(user: &UserInfo, method: &str, path: &str) -> String {
        let suggested = flow::suggested().into_iter().filter(|object| object["kind"] == "FlowSchema");
        let mut schemas: Vec<FlowSchema> = suggested.map(schema).chain(mandatory().1).collect();
        schemas.sort_by(|a, b| (a.precedence, &a.name).cmp(&(b.precedence, &b.name)));
        let info = RequestInfo::parse(method, path, "");
        schemas.iter().find(|schema| schema.matches(user, &info)).unwrap().name.to_string()
    }

    #[test]
    fn default_schemas_classify_requests_as_upstream() {
        let node = UserInfo::new("system:node:n", &["system:nodes"]);
        let manager = UserInfo::new("system:kube-controller-manager", &[]);
        let account = |namespace: &str| {
            UserInfo::new(format!("system:serviceaccount:{namespace}:a"), &["system:serviceaccounts"])
        };
        let lease = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/l";
        for (user, method, path, want) in [
            (UserInfo::new("a", &["system:masters"]), "DELETE", "/api/v1/pods", "exempt"),
            (UserInfo::new("jane", &[]), "GET", "/livez/ping", "probes"),
            (UserInfo::new("jane", &[]), "POST", "/livez", "global-default"),
            (UserInfo::new("jane", &[]), "GET", "/livezy", "global-default"),
            (manager.clone(), "PUT", lease, "system-leader-election"),
            (manager.clone(), "PATCH", lease, "kube-controller-manager"),
            (manager, "GET", "/version", "kube-controller-manager"),
            (account("kube-system"), "PUT", lease, "system-leader-election"),
            (account("kube-system"), "GET", "/api/v1/pods", "kube-system-service-accounts"),
            (account("kube-system2"), "GET", "/api/v1/pods", "service-accounts"),
            (node.clone(), "PATCH", lease, "system-node-high"),
            (node.clone(), "PATCH", "/api/v1/nodes/n/status", "system-node-high"),
            (node.clone(), "GET", "/api/v1/nodes/n/proxy", "system-nodes"),
            (node, "GET", "/api/v1/pods", "system-nodes"),
            (UserInfo::new("jane", &[]), "GET", "/api/v1/pods", "global-default"),
        ] {
            assert_eq!(first(&user, method, path), want, "{} {method} {path}", user.name);
        }
    }

    #[test]
    fn rules_match_only_their_namespaces_and_subresources() {
        let rule = |fields: Value| {
            let mut rule = json!({"verbs": ["get"], "apiGroups": [""], "resources": ["pods/log"]});
            rule.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
            let subject = json!({"kind": "User", "user": {"name": "*"}, "group": null});
            schema(json!({"metadata": {"name": "s"}, "spec": {
                "priorityLevelConfiguration": {"name": "p"}, "matchingPrecedence": 1,
                "rules": [{"subjects": [subject], "resourceRules": [rule], "nonResourceRules": null}],
            }}))
        };
        let matches = |schema: &FlowSchema, path: &str| {
            schema.matches(&UserInfo::new("jane", &[]), &RequestInfo::parse("GET", path, ""))
        };
        let one = rule(json!({"namespaces": ["a"]}));
        assert!(matches(&one, "/api/v1/namespaces/a/pods/p/log"));
        assert!(!matches(&one, "/api/v1/namespaces/b/pods/p/log"));
        assert!(!matches(&one, "/api/v1/namespaces/a/pods/p"));
        assert!(!matches(&one, "/logs"), "no rule for other paths");
        let nodes = json!({"resources": ["nodes"], "namespaces": ["*"]});
        assert!(!matches(&rule(nodes.clone()), "/api/v1/nodes/n"), "not for the whole cluster");
        let mut cluster = nodes;
        cluster["clusterScope"] = true.into();
        assert!(matches(&rule(cluster), "/api/v1/nodes/n"));
    }
}
