//! Bindings of admission policies: which objects a policy applies to, and its parameters.

use super::{match_resources, mutable_operations};
use crate::columns::{AGE, Field, NAME, Text, selector_text, string};
use serde_json::Value;
use skep_api::{Column, Strategy};
use skep_object::FieldError;
use skep_object::names::{dns1123_subdomain, path_segment};
use skep_object::validation::{At, Errors, selector};
use std::collections::BTreeSet;

/// ValidatingAdmissionPolicyBindings.
#[derive(Debug, Default)]
pub struct ValidatingAdmissionPolicyBinding;

/// MutatingAdmissionPolicyBindings.
#[derive(Debug, Default)]
pub struct MutatingAdmissionPolicyBinding;

const ACTIONS: &[&str] = &["Audit", "Deny", "Warn"];

fn common(errors: &mut Errors, spec: &At<'_, '_>) {
    errors.required_text(&spec.get("policyName"), |name| dns1123_subdomain(name, false));
    let (params, matched) = (spec.get("paramRef"), spec.get("matchResources"));
    if params.present() {
        param_ref(errors, &params);
    }
    if matched.present() {
        match_resources(errors, &matched);
    }
}

fn param_ref(errors: &mut Errors, at: &At<'_, '_>) {
    let (name, chosen) = (at.get("name"), at.get("selector"));
    errors.optional_text(&name, |name| path_segment(name, false));
    selector::validate(errors, &chosen);
    match (name.text().is_empty(), chosen.present()) {
        (false, true) => {
            for place in [&name, &chosen] {
                errors.forbidden(place, "name and selector are mutually exclusive");
            }
        }
        (true, false) => errors.required(at, "one of name or selector must be specified"),
        _ => {}
    }
    errors.one_of(&at.get("parameterNotFoundAction"), &["Deny", "Allow"]);
}

impl Strategy for ValidatingAdmissionPolicyBinding {
    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        let spec = root.get("spec");
        common(&mut errors, &spec);
        let actions = spec.get("validationActions");
        let mut seen = BTreeSet::new();
        for action in actions.items() {
            if !ACTIONS.contains(&action.text()) {
                errors.not_supported(&action, ACTIONS);
            }
            if !seen.insert(action.text()) {
                errors.duplicate(&action);
            }
        }
        if seen.contains("Deny") && seen.contains("Warn") {
            let why = "must not contain both Deny and Warn (repeating the same validation failure information in the API \
                       response and headers serves no purpose)";
            errors.invalid(&actions, why);
        }
        if seen.is_empty() {
            errors.required(&actions, "at least one validation action is required");
        }
        errors.done()
    }

    fn columns(&self) -> &[Column] {
        COLUMNS
    }
}

impl Strategy for MutatingAdmissionPolicyBinding {
    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        let spec = root.get("spec");
        common(&mut errors, &spec);
        mutable_operations(&mut errors, &spec.get("matchResources"));
        errors.done()
    }

    fn columns(&self) -> &[Column] {
        COLUMNS
    }
}

const COLUMNS: &[Column] = &[
    NAME,
    string("PolicyName", "The policy.", Text("/spec/policyName")),
    string("ParamRef", "The parameter objects.", Field("/spec/paramRef", params_cell)),
    AGE,
];

fn params_cell(params: &At<'_, '_>) -> Value {
    match (params.get("name").text(), params.get("namespace").text()) {
        ("", _) if params.get("selector").present() => selector_text(&params.get("selector")),
        ("", _) => "<unset>".into(),
        // Whether the parameters are namespaced is unknown here.
        (name, "") => format!("*/{name}").into(),
        (name, namespace) => format!("{namespace}/{name}").into(),
    }
}
