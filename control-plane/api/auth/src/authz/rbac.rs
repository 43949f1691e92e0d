//! Role-based access control: an index of roles and bindings, and the decision.
//!
//! The rules are those of `k8s.io/kubernetes/plugin/pkg/auth/authorizer/rbac` and `rbac/v1` evaluation helpers.

use serde::{Deserialize, Serialize};
pub use skep_api::expressions::conditions::Access;
use skep_registry::request::UserInfo;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::ControlFlow;
use std::sync::Arc;

/// `rbac.authorization.k8s.io/v1` PolicyRule.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Rule {
    /// API groups; `*` means all.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "list")]
    pub api_groups: Vec<Box<str>>,
    /// Resources, or `resource/subresource`, `*/subresource`, `*`.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "list")]
    pub resources: Vec<Box<str>>,
    /// Object names; empty means all.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "list")]
    pub resource_names: Vec<Box<str>>,
    /// Non-resource paths; a trailing `*` matches any suffix.
    #[serde(rename = "nonResourceURLs", skip_serializing_if = "Vec::is_empty", deserialize_with = "list")]
    pub non_resource_urls: Vec<Box<str>>,
    /// Verbs; `*` means all.
    #[serde(deserialize_with = "list")]
    pub verbs: Vec<Box<str>>,
}

fn list<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Vec<Box<str>>, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

fn has(set: &[Box<str>], value: &str) -> bool {
    set.iter().any(|s| **s == *"*" || **s == *value)
}

impl Rule {
    /// The rules that allow everything.
    pub fn everything() -> [Rule; 2] {
        let all = || vec!["*".into()];
        [
            Rule { api_groups: all(), resources: all(), verbs: all(), ..Rule::default() },
            Rule { non_resource_urls: all(), verbs: all(), ..Rule::default() },
        ]
    }

    /// Whether the rule allows a request.
    pub fn allows(&self, attributes: &Access<'_>) -> bool {
        match *attributes {
            Access::Resource { verb, group, resource, subresource, name, .. } => {
                has(&self.verbs, verb)
                    && has(&self.api_groups, group)
                    && self.covers_resource(resource, subresource)
                    && (self.resource_names.is_empty() || self.resource_names.iter().any(|n| **n == *name))
            }
            Access::Path { verb, path } => has(&self.verbs, verb) && self.covers_path(path),
        }
    }

    /// Whether an entry of the rule is the resource or the subresource, `*/SUBRESOURCE` or `*`. Names of resources can contain
    /// slashes: those of audiences, for which nodes request tokens, are URLs.
    fn covers_resource(&self, resource: &str, subresource: &str) -> bool {
        self.resources.iter().any(|entry| match (&**entry, subresource) {
            ("*", _) => true,
            (entry, "") => entry == resource,
            (entry, _) => {
                let main = entry.strip_suffix(subresource).and_then(|main| main.strip_suffix('/'));
                main.is_some_and(|main| main == "*" || main == resource)
            }
        })
    }

    fn covers_path(&self, path: &str) -> bool {
        self.non_resource_urls.iter().any(|url| match url.strip_suffix('*') {
            Some(prefix) => path.starts_with(prefix.trim_end_matches('*')),
            None => **url == *path,
        })
    }
}

/// Subject of a binding.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Subject {
    /// A user.
    User(Box<str>),
    /// A group.
    Group(Box<str>),
    /// A service account, by namespace and name.
    Account(Box<str>, Box<str>),
}

impl Subject {
    /// The subject as requests identify it: a service account becomes the user with its name.
    fn key(&self) -> Subject {
        match self {
            Subject::Account(namespace, name) => {
                Subject::User(format!("system:serviceaccount:{namespace}:{name}").into())
            }
            other => other.clone(),
        }
    }

    fn is(&self, user: &UserInfo) -> bool {
        match self.key() {
            Subject::Group(group) => user.in_group(&group),
            Subject::User(name) | Subject::Account(_, name) => *name == *user.name,
        }
    }
}

impl std::fmt::Display for Subject {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Subject::User(name) => write!(f, "User {name:?}"),
            Subject::Group(name) => write!(f, "Group {name:?}"),
            Subject::Account(namespace, name) => write!(f, "ServiceAccount \"{name}/{namespace}\""),
        }
    }
}

/// A RoleBinding, or with an empty `namespace` a ClusterRoleBinding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Binding {
    /// Namespace, empty for a ClusterRoleBinding.
    pub namespace: Box<str>,
    /// Name.
    pub name: Box<str>,
    /// Whether the role is a ClusterRole.
    pub cluster_role: bool,
    /// Name of the role.
    pub role: Box<str>,
    /// Subjects.
    pub subjects: Vec<Subject>,
}

type Key = (Box<str>, Box<str>);

/// The roles and bindings of a cluster, indexed by subject and updated incrementally.
#[derive(Debug, Default)]
pub struct Policy {
    roles: HashMap<Key, Arc<[Rule]>>,
    bindings: BTreeMap<Key, Binding>,
    /// Bindings by namespace and subject.
    by_subject: HashMap<(Box<str>, Subject), BTreeSet<Box<str>>>,
}

impl Policy {
    /// Adds or replaces a role; a ClusterRole has an empty namespace.
    pub fn put_role(&mut self, namespace: &str, name: &str, rules: Vec<Rule>) {
        self.roles.insert((namespace.into(), name.into()), rules.into());
    }

    /// Removes a role.
    pub fn remove_role(&mut self, namespace: &str, name: &str) {
        self.roles.remove(&(namespace.into(), name.into()));
    }

    /// Rules of a role.
    pub fn role(&self, namespace: &str, name: &str) -> Option<&Arc<[Rule]>> {
        self.roles.get(&(namespace.into(), name.into()))
    }

    /// Adds or replaces a binding.
    pub fn put_binding(&mut self, binding: Binding) {
        self.remove_binding(&binding.namespace.clone(), &binding.name.clone());
        for subject in &binding.subjects {
            let key = (binding.namespace.clone(), subject.key());
            self.by_subject.entry(key).or_default().insert(binding.name.clone());
        }
        self.bindings.insert((binding.namespace.clone(), binding.name.clone()), binding);
    }

    /// Removes a binding.
    pub fn remove_binding(&mut self, namespace: &str, name: &str) {
        let Some(old) = self.bindings.remove(&(namespace.into(), name.into())) else { return };
        for subject in old.subjects {
            let key = (old.namespace.clone(), subject.key());
            if let Some(names) = self.by_subject.get_mut(&key) {
                names.remove(&old.name);
                if names.is_empty() {
                    self.by_subject.remove(&key);
                }
            }
        }
    }

    /// Visits the rules that apply to a user in a namespace (empty: cluster-wide rules only). A binding whose role does not
    /// exist is visited as an error.
    fn visit<B>(
        &self,
        user: &UserInfo,
        namespace: &str,
        mut each: impl FnMut(Result<(&Binding, &Rule), String>) -> ControlFlow<B>,
    ) -> Option<B> {
        let scopes: &[&str] = if namespace.is_empty() { &[""] } else { &["", namespace] };
        for scope in scopes {
            let mut names = BTreeSet::new();
            let subjects = std::iter::once(Subject::User(user.name.as_str().into()))
                .chain(user.groups.iter().map(|g| Subject::Group(g.as_str().into())));
            for subject in subjects {
                if let Some(found) = self.by_subject.get(&((*scope).into(), subject)) {
                    names.extend(found.iter());
                }
            }
            for name in names {
                let Some(binding) = self.bindings.get(&((*scope).into(), name.clone())) else { continue };
                let role_namespace = if binding.cluster_role { "" } else { scope };
                let Some(rules) = self.role(role_namespace, &binding.role) else {
                    let kind = if binding.cluster_role { "clusterrole" } else { "role" };
                    let why = format!("{kind}.rbac.authorization.k8s.io \"{}\" not found", binding.role);
                    if let ControlFlow::Break(out) = each(Err(why)) {
                        return Some(out);
                    }
                    continue;
                };
                for rule in rules.iter() {
                    if let ControlFlow::Break(out) = each(Ok((binding, rule))) {
                        return Some(out);
                    }
                }
            }
        }
        None
    }

    /// Decides on a request: the reason why it is allowed, or errors of unresolved roles (empty if no rule matched).
    pub fn decide(&self, user: &UserInfo, attributes: &Access<'_>) -> Result<String, String> {
        if user.in_group(MASTERS) {
            return Ok(String::new());
        }
        let namespace = if let Access::Resource { namespace, .. } = attributes { namespace } else { "" };
        let mut missing = Vec::new();
        let allowed = self.visit(user, namespace, |found| match found {
            Ok((binding, rule)) if rule.allows(attributes) => ControlFlow::Break(allowed_by(binding, user)),
            Ok(_) => ControlFlow::Continue(()),
            Err(why) => {
                missing.push(why);
                ControlFlow::Continue(())
            }
        });
        if let Some(reason) = allowed {
            return Ok(reason);
        }
        Err(match missing.as_slice() {
            [] => String::new(),
            [one] => format!("RBAC: {one}"),
            many => format!("RBAC: [{}]", many.join(", ")),
        })
    }

    /// All rules that apply to a user in a namespace, and errors of unresolved roles.
    pub fn rules_for(&self, user: &UserInfo, namespace: &str) -> (Vec<Rule>, Vec<String>) {
        let (mut rules, mut errors) = (Vec::new(), Vec::new());
        self.visit(user, namespace, |found| {
            match found {
                Ok((_, rule)) => rules.push(rule.clone()),
                Err(why) => errors.push(why),
            }
            ControlFlow::<()>::Continue(())
        });
        (rules, errors)
    }
}

/// Members of this group may do everything.
pub(super) const MASTERS: &str = "system:masters";

/// The reason for an approval: the binding, its role and the matching subject.
fn allowed_by(binding: &Binding, user: &UserInfo) -> String {
    let role = if binding.cluster_role { "ClusterRole" } else { "Role" };
    let (kind, name) = match (&*binding.namespace, &binding.name) {
        ("", name) => ("ClusterRoleBinding", name.to_string()),
        (namespace, name) => ("RoleBinding", format!("{name}/{namespace}")),
    };
    let subject = binding.subjects.iter().find(|subject| subject.is(user));
    let to = subject.map(|subject| format!(" to {subject}")).unwrap_or_default();
    format!("RBAC: allowed by {kind} {name:?} of {role} {:?}{to}", binding.role)
}
