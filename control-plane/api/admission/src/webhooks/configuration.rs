//! The configured webhooks. A configuration is read once for each of its changes.

use crate::compilation::{Compilation, Compiled};
use crate::{list, text};
use serde_json::Value;
use skep_api::custom::rules::Compiler;
use skep_api::expressions::conditions::RequestCondition;
use skep_dial::webhook::Target;
use skep_object::{LabelSelector, Object};
use skep_registry::cache::Index;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// API group of the configurations.
pub(crate) const GROUP: &str = "admissionregistration.k8s.io";
/// Default timeout of a call in seconds.
const TIMEOUT: u64 = 10;

/// The steps of admission in which webhooks and policies are called.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Step {
    /// They may change the object.
    Mutating,
    /// They only allow or deny the request.
    Validating,
}

/// A rule: the requests that a webhook or policy wants to see.
#[derive(Debug, Default)]
pub(crate) struct Rule {
    /// `CREATE`, …; `*` means all.
    pub(crate) operations: Vec<String>,
    /// API groups; `*` means all.
    pub(crate) groups: Vec<String>,
    /// API versions; `*` means all.
    pub(crate) versions: Vec<String>,
    /// `RESOURCE` or `RESOURCE/SUBRESOURCE`; each part may be `*`.
    pub(crate) resources: Vec<String>,
    /// `Cluster`, `Namespaced`, or `*` for both.
    pub(crate) scope: String,
    /// Names of objects; empty means all.
    pub(crate) names: Vec<String>,
}

/// Which requests a webhook, a policy or its binding sees.
#[derive(Debug)]
pub(crate) struct Constraints {
    /// Those that match one of these rules.
    pub(crate) rules: Vec<Rule>,
    /// Those that match one of these rules are not visible.
    pub(crate) excluded: Vec<Rule>,
    /// Whether no rules means all requests.
    pub(crate) rules_are_optional: bool,
    /// Whether rules also match requests for other versions of their resources.
    pub(crate) equivalent: bool,
    /// The namespaces whose objects are visible; none selects nothing.
    pub(crate) namespaces: Option<LabelSelector>,
    /// The visible objects; none selects nothing.
    pub(crate) objects: Option<LabelSelector>,
}

impl Constraints {
    /// Reads selectors, and the rules at `path`.
    fn read(tree: &Value, path: &str) -> Self {
        let rules = |path: &str| list(tree, path).iter().map(Rule::read).collect();
        Constraints {
            rules: rules(path),
            excluded: rules("/excludeResourceRules"),
            rules_are_optional: false,
            equivalent: text(tree, "/matchPolicy") != "Exact",
            namespaces: LabelSelector::from_structure(tree.get("namespaceSelector")),
            objects: LabelSelector::from_structure(tree.get("objectSelector")),
        }
    }

    /// Reads `matchConstraints` or `matchResources` of a policy or binding.
    pub(crate) fn of_policy(tree: &Value) -> Self {
        Constraints { rules_are_optional: true, ..Constraints::read(tree, "/resourceRules") }
    }
}

/// A match condition.
pub(crate) struct Condition {
    /// The CEL expression.
    pub(crate) expression: String,
    /// The compiled expression, or why it does not compile.
    pub(crate) compiled: Result<Box<dyn RequestCondition>, String>,
}

/// A webhook.
pub(crate) struct Webhook {
    /// Its name.
    pub(crate) name: String,
    /// Name of its configuration.
    pub(crate) configuration: Box<str>,
    /// The requests that it sees.
    pub(crate) constraints: Constraints,
    /// The CEL expressions of its match conditions.
    expressions: Vec<String>,
    conditions: Compilation<Vec<Condition>>,
    /// Its address, or why that is invalid.
    pub(crate) target: Result<Target, String>,
    /// Timeout of a call.
    pub(crate) timeout: Duration,
    /// The versions of AdmissionReview that it supports, the preferred one first.
    pub(crate) review_versions: Vec<String>,
    /// `None`, `NoneOnDryRun` or another value; only the first two permit dry runs.
    pub(crate) side_effects: String,
    /// Whether a request is allowed if the call fails.
    pub(crate) ignores_failure: bool,
    /// Whether it is called again if the object changes after its call.
    pub(crate) reinvoke_if_needed: bool,
}

/// The strings of the list at a path.
pub(crate) fn texts(tree: &Value, path: &str) -> Vec<String> {
    list(tree, path).iter().filter_map(Value::as_str).map(str::to_owned).collect()
}

impl Rule {
    fn read(tree: &Value) -> Self {
        Rule {
            operations: texts(tree, "/operations"),
            groups: texts(tree, "/apiGroups"),
            versions: texts(tree, "/apiVersions"),
            resources: texts(tree, "/resources"),
            scope: text(tree, "/scope").to_owned(),
            names: texts(tree, "/resourceNames"),
        }
    }
}

impl Webhook {
    /// Reads an entry of a configuration's `webhooks`, which was validated when it was stored.
    pub(crate) fn read(tree: &Value, configuration: &str) -> Self {
        let seconds = tree.get("timeoutSeconds").and_then(Value::as_u64).unwrap_or(TIMEOUT);
        let conditions = list(tree, "/matchConditions").iter();
        Webhook {
            name: text(tree, "/name").to_owned(),
            configuration: configuration.into(),
            constraints: Constraints::read(tree, "/rules"),
            expressions: conditions.map(|condition| text(condition, "/expression").to_owned()).collect(),
            conditions: Compilation::default(),
            target: Target::read(tree.get("clientConfig").unwrap_or(&Value::Null)).map_err(|e| e.to_string()),
            timeout: Duration::from_secs(seconds),
            review_versions: texts(tree, "/admissionReviewVersions"),
            side_effects: text(tree, "/sideEffects").to_owned(),
            ignores_failure: text(tree, "/failurePolicy") == "Ignore",
            reinvoke_if_needed: text(tree, "/reinvocationPolicy") == "IfNeeded",
        }
    }

    /// The match conditions.
    pub(crate) fn conditions(self: &Arc<Self>, compiler: &Arc<dyn Compiler>) -> Compiled<Vec<Condition>> {
        let (webhook, compiler) = (self.clone(), compiler.clone());
        self.conditions.start(move || {
            let compile = |expression: &String| Condition {
                expression: expression.clone(),
                compiled: compiler.compile_condition(expression),
            };
            Ok(webhook.expressions.iter().map(compile).collect())
        })
    }
}

/// The webhooks of one step.
#[derive(Default)]
struct Webhooks {
    by_configuration: BTreeMap<Box<str>, Vec<Arc<Webhook>>>,
    /// All of them, by the name of their configuration and their position in it.
    in_order: Arc<[Arc<Webhook>]>,
}

/// All configured webhooks.
#[derive(Default)]
pub(crate) struct Configurations {
    mutating: Webhooks,
    validating: Webhooks,
}

impl Configurations {
    /// The webhooks of a step, in the order of their calls.
    pub(crate) fn webhooks(&self, step: Step) -> Arc<[Arc<Webhook>]> {
        match step {
            Step::Mutating => self.mutating.in_order.clone(),
            Step::Validating => self.validating.in_order.clone(),
        }
    }

    /// Compiles the match conditions of all webhooks.
    pub(crate) fn compile(&self, compiler: &Arc<dyn Compiler>) {
        for webhook in self.mutating.in_order.iter().chain(&*self.validating.in_order) {
            drop(webhook.conditions(compiler));
        }
    }

    fn change(&mut self, step: Step, change: impl FnOnce(&mut BTreeMap<Box<str>, Vec<Arc<Webhook>>>)) {
        let webhooks = match step {
            Step::Mutating => &mut self.mutating,
            Step::Validating => &mut self.validating,
        };
        change(&mut webhooks.by_configuration);
        webhooks.in_order = webhooks.by_configuration.values().flatten().cloned().collect();
    }
}

impl Index for Configurations {
    type Kind = Step;

    const RESOURCES: &'static [(&'static str, &'static str, Step)] = &[
        (GROUP, "mutatingwebhookconfigurations", Step::Mutating),
        (GROUP, "validatingwebhookconfigurations", Step::Validating),
    ];

    fn put(&mut self, step: Step, object: &Object) {
        let name = &object.meta().name;
        let read = |tree: &Value| Arc::new(Webhook::read(tree, name));
        let webhooks = list(&object.value(), "/webhooks").iter().map(read).collect();
        self.change(step, |configurations| {
            configurations.insert(name.clone(), webhooks);
        });
    }

    fn remove(&mut self, step: Step, object: &Object) {
        self.change(step, |configurations| {
            configurations.remove(&object.meta().name);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn configuration(name: &str, webhooks: &[&str]) -> Object {
        let webhooks: Vec<Value> = webhooks.iter().map(|name| json!({"name": name})).collect();
        Object::from_value(json!({"metadata": {"name": name}, "webhooks": webhooks}), 1, &[]).unwrap()
    }

    fn names(configurations: &Configurations, step: Step) -> Vec<String> {
        configurations.webhooks(step).iter().map(|webhook| webhook.name.clone()).collect()
    }

    #[test]
    fn webhooks_are_ordered_by_configuration_and_position() {
        let mut all = Configurations::default();
        all.put(Step::Mutating, &configuration("b", &["z", "a"]));
        all.put(Step::Mutating, &configuration("a", &["m"]));
        all.put(Step::Validating, &configuration("a", &["v"]));
        assert_eq!(names(&all, Step::Mutating), ["m", "z", "a"]);
        all.put(Step::Mutating, &configuration("b", &["n"]));
        assert_eq!(names(&all, Step::Mutating), ["m", "n"]);
        all.remove(Step::Mutating, &configuration("a", &[]));
        assert_eq!(names(&all, Step::Mutating), ["n"]);
        assert_eq!(names(&all, Step::Validating), ["v"]);
    }
}
