//! The configured policies and bindings. A policy is read and compiled once for each of its versions.

use crate::compilation::{Compilation, Compiled};
use crate::webhooks::configuration::{Constraints, GROUP, Matching, Step};
use serde_json::Value;
use skep_api::custom::rules::Compiler;
use skep_api::expressions::ResultType;
use skep_api::expressions::policies::{PolicyExpression, PolicyProgram};
use skep_object::{GroupVersion, GroupVersionKind, LabelSelector, Object, Reason};
use skep_registry::cache::Index;
use skep_views::webhooks::Expression;
use skep_views::{Text, View as _, views};
use std::collections::BTreeMap;
use std::sync::Arc;

views! {
    struct PolicyObject: View {
        spec: PolicySpec = "spec",
    }

    struct PolicySpec {
        matching: Matching = "matchConstraints",
        param_kind: Option<ParamKind> = "paramKind",
        failure_policy: Text = "failurePolicy",
        reinvocation_policy: Text = "reinvocationPolicy",
        variables: Box<[Expression]> = "variables",
        conditions: Box<[Expression]> = "matchConditions",
        validations: Box<[ValidationSpec]> = "validations",
        annotations: Box<[AuditAnnotation]> = "auditAnnotations",
        mutations: Box<[Mutation]> = "mutations",
    }

    struct ValidationSpec {
        expression: String = "expression",
        message: String = "message",
        message_expression: String = "messageExpression",
        reason: Text = "reason",
    }

    struct AuditAnnotation {
        key: String = "key",
        expression: String = "valueExpression",
    }

    struct Mutation {
        patch_type: Text = "patchType",
        json_patch: String = "jsonPatch" / "expression",
        apply_configuration: String = "applyConfiguration" / "expression",
    }

    /// The kind of a policy's parameters.
    pub(super) struct ParamKind {
        api_version: Text = "apiVersion",
        kind: String = "kind",
    }

    struct BindingObject: View {
        spec: BindingSpec = "spec",
    }

    struct BindingSpec {
        policy: String = "policyName",
        matching: Option<Matching> = "matchResources",
        params: Option<ParamSpec> = "paramRef",
        actions: Box<[Text]> = "validationActions",
    }

    /// The fields that become a [`ParamRef`].
    pub(super) struct ParamSpec {
        name: String = "name",
        namespace: String = "namespace",
        selector: Value = "selector",
        if_missing: Text = "parameterNotFoundAction",
    }
}

impl ParamKind {
    pub(super) fn gvk(&self) -> GroupVersionKind {
        let GroupVersion { group, version } = GroupVersion::parse(&self.api_version);
        GroupVersionKind::new(group, version, self.kind.clone())
    }
}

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
    spec: PolicySpec,
    programs: Compilation<Programs>,
}

impl Policy {
    /// Reads a policy, which was validated when it was stored.
    fn read(object: &Object) -> Self {
        let mut spec = PolicyObject::decode(object).spec;
        let validation = |entry: &ValidationSpec| Validation {
            expression: entry.expression.clone(),
            message: entry.message.clone(),
            reason: match Reason::parse(&entry.reason) {
                Reason::Unknown => Reason::Invalid,
                reason => reason,
            },
        };
        Policy {
            name: object.meta().name.clone(),
            uid: object.meta().uid.clone(),
            generation: object.meta().generation,
            constraints: Constraints::of_policy(std::mem::take(&mut spec.matching)),
            param_kind: spec.param_kind.as_ref().map(ParamKind::gvk),
            ignores_failure: spec.failure_policy == "Ignore",
            reinvoke_if_needed: spec.reinvocation_policy == "IfNeeded",
            validations: spec.validations.iter().map(validation).collect(),
            annotations: spec.annotations.iter().map(|annotation| annotation.key.clone()).collect(),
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
        let variables: Vec<_> =
            spec.variables.iter().map(|one| (one.name.clone(), one.text.clone())).collect();
        let variables = compiler.compile_variables(self.param_kind.is_some(), &variables)?;
        let compile = |texts: Vec<&String>, result_type: ResultType| {
            // Messages cannot depend on permissions.
            let authorizer = result_type != ResultType::Text;
            let expression = |text: &String| PolicyExpression { text: text.clone(), result_type, authorizer };
            variables.compile(&texts.into_iter().map(expression).collect::<Vec<_>>())
        };
        let mutation = |entry: &Mutation| {
            let (text, result_type) = match &*entry.patch_type {
                "JSONPatch" => (&entry.json_patch, ResultType::JsonPatch),
                _ => (&entry.apply_configuration, ResultType::ApplyConfiguration),
            };
            (result_type, compile(vec![text], result_type))
        };
        let PolicySpec { conditions, validations, annotations, mutations, .. } = spec;
        Ok(Programs {
            conditions: compile(conditions.iter().map(|one| &one.text).collect(), ResultType::Bool),
            validations: compile(validations.iter().map(|one| &one.expression).collect(), ResultType::Bool),
            messages: compile(
                validations.iter().map(|one| &one.message_expression).collect(),
                ResultType::Text,
            ),
            annotations: compile(
                annotations.iter().map(|one| &one.expression).collect(),
                ResultType::TextOrNull,
            ),
            mutations: mutations.iter().map(mutation).collect(),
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
        let spec = BindingObject::decode(object).spec;
        let action = |name: &Text| {
            [Action::Deny, Action::Warn, Action::Audit].into_iter().find(|one| name == one.as_str())
        };
        Binding {
            name: object.meta().name.clone(),
            policy: spec.policy,
            constraints: spec.matching.map(Constraints::of_policy),
            params: spec.params.map(|params| ParamRef {
                name: params.name,
                namespace: params.namespace,
                selector: LabelSelector::from_structure(Some(&params.selector)),
                is_required: params.if_missing == "Deny",
            }),
            actions: spec.actions.iter().filter_map(action).collect(),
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
