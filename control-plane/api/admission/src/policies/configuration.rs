//! The configured policies and bindings. A policy is read and compiled once for each of its versions.

use crate::compilation::{Compilation, Compiled};
use crate::webhooks::configuration::{Constraints, GROUP, Step};
use crate::{list, text};
use serde_json::Value;
use skep_api::custom::rules::Compiler;
use skep_api::expressions::ResultType;
use skep_api::expressions::policies::{PolicyExpression, PolicyProgram};
use skep_object::{GroupVersion, GroupVersionKind, LabelSelector, Object, Reason};
use skep_registry::cache::Index;
use std::collections::BTreeMap;
use std::sync::Arc;

/// An entry of `validations`.
pub(super) struct Validation {
    /// The expression.
    pub(super) expression: String,
    /// The message for a denial; may be empty.
    pub(super) message: String,
    /// The reason of a denial.
    pub(super) reason: Reason,
}

/// The compiled expressions of a policy.
pub(super) struct Programs {
    pub(super) conditions: Box<dyn PolicyProgram>,
    pub(super) validations: Box<dyn PolicyProgram>,
    /// The message expressions, one for each validation.
    pub(super) messages: Box<dyn PolicyProgram>,
    pub(super) annotations: Box<dyn PolicyProgram>,
    /// One for each mutation, since each sees the changes of those before it.
    pub(super) mutations: Vec<(ResultType, Box<dyn PolicyProgram>)>,
}

/// A policy of either kind.
pub(super) struct Policy {
    /// Its name.
    pub(super) name: Box<str>,
    uid: Box<str>,
    generation: i64,
    /// The requests that it applies to.
    pub(super) constraints: Constraints,
    /// The kind of its parameters.
    pub(super) param_kind: Option<GroupVersionKind>,
    /// Whether a request is allowed if the policy cannot be evaluated.
    pub(super) ignores_failure: bool,
    /// Whether it is applied again if the object changes afterwards.
    pub(super) reinvoke_if_needed: bool,
    /// Its validations.
    pub(super) validations: Vec<Validation>,
    /// The keys of its audit annotations.
    pub(super) annotations: Vec<String>,
    /// `spec`, from which the expressions are compiled.
    spec: Value,
    programs: Compilation<Programs>,
}

/// The texts in a field of all entries of a list.
fn texts_of(spec: &Value, path: &str, field: &str) -> Vec<String> {
    list(spec, path).iter().map(|entry| text(entry, field).to_owned()).collect()
}

impl Policy {
    /// Reads a policy, which was validated when it was stored.
    fn read(object: &Object) -> Self {
        let spec = object.value().get_mut("spec").map(Value::take).unwrap_or_default();
        let validation = |entry: &Value| Validation {
            expression: text(entry, "/expression").to_owned(),
            message: text(entry, "/message").to_owned(),
            reason: match Reason::parse(text(entry, "/reason")) {
                Reason::Unknown => Reason::Invalid,
                reason => reason,
            },
        };
        let param_kind = spec.get("paramKind").filter(|kind| !kind.is_null()).map(|kind| {
            let GroupVersion { group, version } = GroupVersion::parse(text(kind, "/apiVersion"));
            GroupVersionKind::new(group, version, text(kind, "/kind").to_owned())
        });
        Policy {
            name: object.meta().name.clone(),
            uid: object.meta().uid.clone(),
            generation: object.meta().generation,
            constraints: Constraints::of_policy(spec.get("matchConstraints").unwrap_or(&Value::Null)),
            param_kind,
            ignores_failure: text(&spec, "/failurePolicy") == "Ignore",
            reinvoke_if_needed: text(&spec, "/reinvocationPolicy") == "IfNeeded",
            validations: list(&spec, "/validations").iter().map(validation).collect(),
            annotations: texts_of(&spec, "/auditAnnotations", "/key"),
            spec,
            programs: Compilation::default(),
        }
    }

    /// Whether an object has the same `spec`.
    fn is_of(&self, object: &Object) -> bool {
        let meta = object.meta();
        self.generation > 0 && self.uid == meta.uid && self.generation == meta.generation
    }

    /// The compiled expressions.
    pub(super) fn programs(self: &Arc<Self>, compiler: &Arc<dyn Compiler>) -> Compiled<Programs> {
        let (policy, compiler) = (self.clone(), compiler.clone());
        self.programs.start(move || policy.compile(&*compiler))
    }

    fn compile(&self, compiler: &dyn Compiler) -> Result<Programs, String> {
        let spec = &self.spec;
        let names = texts_of(spec, "/variables", "/name");
        let variables: Vec<(String, String)> =
            names.into_iter().zip(texts_of(spec, "/variables", "/expression")).collect();
        let variables = compiler.compile_variables(self.param_kind.is_some(), &variables)?;
        let compile = |texts: Vec<String>, result_type: ResultType| {
            // Messages cannot depend on permissions.
            let authorizer = result_type != ResultType::Text;
            let expression = |text| PolicyExpression { text, result_type, authorizer };
            variables.compile(&texts.into_iter().map(expression).collect::<Vec<_>>())
        };
        let mutation = |entry: &Value| {
            let (path, result_type) = match text(entry, "/patchType") {
                "JSONPatch" => ("/jsonPatch/expression", ResultType::JsonPatch),
                _ => ("/applyConfiguration/expression", ResultType::ApplyConfiguration),
            };
            (result_type, compile(vec![text(entry, path).to_owned()], result_type))
        };
        let expressions =
            |path: &str, field: &str, result_type| compile(texts_of(spec, path, field), result_type);
        Ok(Programs {
            conditions: expressions("/matchConditions", "/expression", ResultType::Bool),
            validations: expressions("/validations", "/expression", ResultType::Bool),
            messages: expressions("/validations", "/messageExpression", ResultType::Text),
            annotations: expressions("/auditAnnotations", "/valueExpression", ResultType::TextOrNull),
            mutations: list(spec, "/mutations").iter().map(mutation).collect(),
        })
    }
}

/// What happens if a validation fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// The request is denied.
    Deny,
    /// The client gets a warning.
    Warn,
    /// The request gets an audit annotation.
    Audit,
}

impl Action {
    /// Its name in bindings.
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Action::Deny => "Deny",
            Action::Warn => "Warn",
            Action::Audit => "Audit",
        }
    }
}

/// The parameters that a binding refers to.
pub(super) struct ParamRef {
    /// Name of the object; empty if it is selected by labels.
    pub(super) name: String,
    /// Its namespace; empty for that of the request.
    pub(super) namespace: String,
    /// Selects the objects.
    pub(super) selector: Option<LabelSelector>,
    /// Whether a request is denied if there is no such object.
    pub(super) is_required: bool,
}

/// A binding: where and how a policy applies.
pub(super) struct Binding {
    /// Its name.
    pub(super) name: Box<str>,
    policy: String,
    /// Further constraints.
    pub(super) constraints: Option<Constraints>,
    /// The parameters.
    pub(super) params: Option<ParamRef>,
    /// What happens if a validation fails.
    pub(super) actions: Vec<Action>,
}

impl Binding {
    fn read(object: &Object) -> Self {
        let tree = object.value();
        let spec = tree.get("spec").unwrap_or(&Value::Null);
        let part = |name: &str| spec.get(name).filter(|part| !part.is_null());
        let action = |name: &Value| {
            [Action::Deny, Action::Warn, Action::Audit].into_iter().find(|one| name == one.as_str())
        };
        Binding {
            name: object.meta().name.clone(),
            policy: text(spec, "/policyName").to_owned(),
            constraints: part("matchResources").map(Constraints::of_policy),
            params: part("paramRef").map(|params| ParamRef {
                name: text(params, "/name").to_owned(),
                namespace: text(params, "/namespace").to_owned(),
                selector: LabelSelector::from_structure(params.get("selector")),
                is_required: text(params, "/parameterNotFoundAction") == "Deny",
            }),
            actions: list(spec, "/validationActions").iter().filter_map(action).collect(),
        }
    }
}

/// A policy with its bindings, of which there is at least one.
pub(crate) struct ActivePolicy {
    pub(super) policy: Arc<Policy>,
    pub(super) bindings: Vec<Arc<Binding>>,
}

/// The policies and bindings of one step, by name.
#[derive(Default)]
struct StepPolicies {
    policies: BTreeMap<Box<str>, Arc<Policy>>,
    bindings: BTreeMap<Box<str>, Arc<Binding>>,
    active: Arc<[Arc<ActivePolicy>]>,
}

impl StepPolicies {
    fn refresh(&mut self) {
        let mut by_policy: BTreeMap<&str, Vec<Arc<Binding>>> = BTreeMap::new();
        for binding in self.bindings.values() {
            by_policy.entry(&binding.policy).or_default().push(binding.clone());
        }
        let bound = by_policy.into_iter().filter_map(|(name, bindings)| {
            Some(Arc::new(ActivePolicy { policy: self.policies.get(name)?.clone(), bindings }))
        });
        self.active = bound.collect();
    }
}

/// All configured policies.
#[derive(Default)]
pub(super) struct Configurations {
    mutating: StepPolicies,
    validating: StepPolicies,
}

impl Configurations {
    /// The policies of a step that have bindings, by name.
    pub(super) fn active(&self, step: Step) -> Arc<[Arc<ActivePolicy>]> {
        match step {
            Step::Mutating => self.mutating.active.clone(),
            Step::Validating => self.validating.active.clone(),
        }
    }

    /// Compiles the policies that have bindings.
    pub(super) fn compile(&self, compiler: &Arc<dyn Compiler>) {
        for active in self.mutating.active.iter().chain(&*self.validating.active) {
            drop(active.policy.programs(compiler));
        }
    }

    fn of(&mut self, step: Step) -> &mut StepPolicies {
        match step {
            Step::Mutating => &mut self.mutating,
            Step::Validating => &mut self.validating,
        }
    }
}

/// What an indexed object is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    /// A policy.
    Policy,
    /// A binding.
    Binding,
}

impl Index for Configurations {
    type Kind = (Step, Part);

    const RESOURCES: &'static [(&'static str, &'static str, (Step, Part))] = &[
        (GROUP, "mutatingadmissionpolicies", (Step::Mutating, Part::Policy)),
        (GROUP, "mutatingadmissionpolicybindings", (Step::Mutating, Part::Binding)),
        (GROUP, "validatingadmissionpolicies", (Step::Validating, Part::Policy)),
        (GROUP, "validatingadmissionpolicybindings", (Step::Validating, Part::Binding)),
    ];

    fn put(&mut self, (step, part): (Step, Part), object: &Object) {
        let all = self.of(step);
        let name = &object.meta().name;
        match part {
            Part::Policy if all.policies.get(name).is_some_and(|policy| policy.is_of(object)) => return,
            Part::Policy => {
                all.policies.insert(name.clone(), Arc::new(Policy::read(object)));
            }
            Part::Binding => {
                all.bindings.insert(name.clone(), Arc::new(Binding::read(object)));
            }
        }
        all.refresh();
    }

    fn remove(&mut self, (step, part): (Step, Part), object: &Object) {
        let all = self.of(step);
        match part {
            Part::Policy => drop(all.policies.remove(&object.meta().name)),
            Part::Binding => drop(all.bindings.remove(&object.meta().name)),
        }
        all.refresh();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn object(name: &str, generation: i64, spec: Value) -> Object {
        let metadata = json!({"name": name, "uid": name, "generation": generation});
        Object::from_value(json!({"metadata": metadata, "spec": spec}), 1, &[]).unwrap()
    }

    #[test]
    fn only_bound_policies_are_active_and_unchanged_ones_are_kept() {
        let mut all = Configurations::default();
        let (policy, binding) = ((Step::Validating, Part::Policy), (Step::Validating, Part::Binding));
        let names = |all: &Configurations| -> Vec<String> {
            let name =
                |active: &Arc<ActivePolicy>| format!("{} {}", active.policy.name, active.bindings.len());
            all.active(Step::Validating).iter().map(name).collect()
        };
        all.put(policy, &object("b", 1, json!({})));
        all.put(policy, &object("a", 1, json!({})));
        assert!(names(&all).is_empty());
        all.put(binding, &object("first", 1, json!({"policyName": "b"})));
        all.put(binding, &object("second", 1, json!({"policyName": "b"})));
        all.put(binding, &object("third", 1, json!({"policyName": "a"})));
        all.put(binding, &object("lost", 1, json!({"policyName": "none"})));
        assert_eq!(names(&all), ["a 1", "b 2"]);
        assert!(all.active(Step::Mutating).is_empty());

        let before = all.active(Step::Validating);
        all.put(policy, &object("b", 1, json!({})));
        assert!(
            Arc::ptr_eq(&before[1].policy, &all.active(Step::Validating)[1].policy),
            "only the status changed"
        );
        all.put(policy, &object("b", 2, json!({})));
        assert!(!Arc::ptr_eq(&before[1].policy, &all.active(Step::Validating)[1].policy));

        all.remove(binding, &object("third", 1, json!({})));
        all.remove(policy, &object("b", 2, json!({})));
        assert!(names(&all).is_empty());
    }
}
