//! Computes the status of CustomResourceDefinitions.

use serde_json::Value;
use skep_api::custom::{Names, Structural, validate_structure};
use skep_object::conditions::{Condition, all, find, is_true, set};
use skep_views::extensions::Definition;
use skep_views::{FromTree as _, Header};
use std::collections::BTreeSet;

/// Finalizer that keeps a definition until its objects are deleted.
pub(super) const FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";
/// Annotation that is required in API groups of the Kubernetes community.
const APPROVED: &str = "api-approved.kubernetes.io";
const APPROVAL_HELP: &str = "see https://github.com/kubernetes/enhancements/pull/1111";

fn condition(kind: &'static str, status: &'static str, reason: &'static str, message: &str) -> Condition {
    Condition { kind, status, reason, message: message.to_owned() }
}

/// The API group of a definition.
pub(super) fn group(definition: &Value) -> String {
    Definition::from_tree(definition).spec.group.to_string()
}

/// Whether a definition is being deleted and waits for the deletion of its objects.
pub(super) fn is_finalizing(definition: &Value) -> bool {
    let metadata = Header::from_tree(definition).metadata;
    metadata.deletion_timestamp.is_some() && metadata.finalizers.iter().any(|f| f == FINALIZER)
}

fn remove(definition: &mut Value, kind: &str) {
    if let Some(list) = all(definition) {
        list.retain(|c| c.get("type").and_then(Value::as_str) != Some(kind));
    }
}

/// Names that are used by other definitions of the group.
#[derive(Clone, Debug, Default)]
pub(super) struct UsedNames {
    resources: BTreeSet<String>,
    kinds: BTreeSet<String>,
}

impl UsedNames {
    /// The names of these definitions.
    pub(super) fn of<'a>(accepted: impl IntoIterator<Item = &'a Names>) -> Self {
        let mut taken = UsedNames::default();
        for names in accepted {
            let resources = [&names.plural, &names.singular].into_iter().chain(&names.short_names);
            taken.resources.extend(resources.filter(|name| !name.is_empty()).cloned());
            let kinds = [&names.kind, &names.list_kind].into_iter();
            taken.kinds.extend(kinds.filter(|name| !name.is_empty()).cloned());
        }
        taken
    }
}

/// Resolves the names of a definition, with the `NamesAccepted` condition. A name that is already in use is rejected, and the
/// previously accepted name stays.
pub(super) fn accept(requested: &Names, previous: &Names, taken: &UsedNames) -> (Names, Condition) {
    let mut accepted = previous.clone();
    let mut refusal = None;
    let mut resolve =
        |requested: &String, previous: &mut String, taken: &BTreeSet<String>, reason: &'static str| {
            if requested != previous && taken.contains(requested) {
                refusal = Some(condition("NamesAccepted", "False", reason, &in_use(requested)));
            } else {
                previous.clone_from(requested);
            }
        };
    resolve(&requested.plural, &mut accepted.plural, &taken.resources, "PluralConflict");
    resolve(&requested.singular, &mut accepted.singular, &taken.resources, "SingularConflict");
    let refused: BTreeSet<String> = requested
        .short_names
        .iter()
        .filter(|name| !previous.short_names.contains(name) && taken.resources.contains(*name))
        .map(|name| in_use(name))
        .collect();
    if refused.is_empty() {
        accepted.short_names.clone_from(&requested.short_names);
    } else {
        let message = joined(&Vec::from_iter(refused));
        refusal = Some(condition("NamesAccepted", "False", "ShortNamesConflict", &message));
    }
    let mut resolve = |requested: &String, previous: &mut String, reason: &'static str| {
        if requested != previous && taken.kinds.contains(requested) {
            refusal = Some(condition("NamesAccepted", "False", reason, &in_use(requested)));
        } else {
            previous.clone_from(requested);
        }
    };
    resolve(&requested.kind, &mut accepted.kind, "KindConflict");
    resolve(&requested.list_kind, &mut accepted.list_kind, "ListKindConflict");
    accepted.categories.clone_from(&requested.categories);
    let good = || condition("NamesAccepted", "True", "NoConflicts", "no conflicts found");
    (accepted, refusal.unwrap_or_else(good))
}

/// One message, or several in brackets.
fn joined(messages: &[String]) -> String {
    match messages {
        [one] => one.clone(),
        many => format!("[{}]", many.join(", ")),
    }
}

fn in_use(name: &str) -> String {
    format!("{name:?} is already in use")
}

/// Whether a group belongs to the Kubernetes community.
fn is_protected(group: &str) -> bool {
    ["k8s.io", "kubernetes.io"]
        .iter()
        .any(|owner| group.strip_suffix(owner).is_some_and(|rest| rest.is_empty() || rest.ends_with('.')))
}

/// The API approval condition of a definition in a protected group.
fn approval(definition: &Value) -> Option<Condition> {
    const KIND: &str = "KubernetesAPIApprovalPolicyConformant";
    let Definition { metadata, spec, .. } = Definition::from_tree(definition);
    if !is_protected(&spec.group) {
        return None;
    }
    let annotation = metadata.annotations.get(APPROVED).unwrap_or_default();
    let is_url = annotation.parse::<http::Uri>().is_ok_and(|u| u.scheme().is_some() && u.host().is_some());
    let must = format!("protected groups must have approval annotation {APPROVED:?}");
    Some(if annotation.is_empty() {
        condition(KIND, "False", "MissingAnnotation", &format!("{must}, {APPROVAL_HELP}"))
    } else if annotation.starts_with("unapproved") {
        condition(KIND, "False", "UnapprovedAnnotation", &format!("not approved: {annotation:?}"))
    } else if is_url {
        condition(KIND, "True", "ApprovedAnnotation", &format!("approved in {annotation}"))
    } else {
        let why =
            format!("{must} with either a URL or a reason starting with \"unapproved\", {APPROVAL_HELP}");
        condition(KIND, "False", "InvalidAnnotation", &why)
    })
}

/// The `NonStructuralSchema` condition; none if all schemas are structural.
fn non_structural(definition: &Value) -> Option<Condition> {
    const KIND: &str = "NonStructuralSchema";
    let spec = definition.get("spec")?;
    let mut errors = Vec::new();
    if spec.get("preserveUnknownFields") == Some(&Value::Bool(true)) {
        errors.push("spec.preserveUnknownFields: Invalid value: true: must be false".to_owned());
    }
    let versions = spec.get("versions").and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
    for (at, version) in versions.iter().enumerate() {
        let Some(schema) = version.pointer("/schema/openAPIV3Schema") else { continue };
        match Structural::parse(schema) {
            Err(why) => {
                let name = version.get("name").and_then(Value::as_str).unwrap_or_default();
                let message = format!("failed to check validation schema for version {name}: {why}");
                return Some(condition(KIND, "Unknown", "StructuralError", &message));
            }
            Ok(schema) => {
                let path = format!("spec.versions[{at}].schema.openAPIV3Schema");
                let path = skep_object::Path::new(path.as_str());
                errors.extend(validate_structure(&path, &schema).iter().map(ToString::to_string));
            }
        }
    }
    (!errors.is_empty()).then(|| condition(KIND, "True", "Violations", &joined(&errors)))
}

/// Whether the CA bundle of the conversion webhook is invalid.
fn has_bad_authority(definition: &Value) -> bool {
    use base64::Engine;
    use rustls_pki_types::pem::PemObject;
    let bundle = Definition::from_tree(definition).spec.ca_bundle;
    let Ok(pem) = base64::engine::general_purpose::STANDARD.decode(bundle) else { return true };
    if pem.is_empty() {
        return false;
    }
    let mut certificates = rustls_pki_types::CertificateDer::pem_slice_iter(&pem).peekable();
    certificates.peek().is_none() || certificates.any(|certificate| certificate.is_err())
}

/// The accepted names of a definition.
pub(super) fn accepted_names(definition: &Value) -> Names {
    Names::read(definition.pointer("/status/acceptedNames").unwrap_or(&Value::Null))
}

fn requested_names(definition: &Value) -> Names {
    Names::read(definition.pointer("/spec/names").unwrap_or(&Value::Null))
}

/// Whether not all names of a definition are accepted, so that its status depends on those of others.
pub(super) fn waits_for_names(definition: &Value) -> bool {
    requested_names(definition) != accepted_names(definition) || find(definition, "NamesAccepted").is_none()
}

/// The definition with an updated status; none if the status is up to date. `taken` are the names used by other definitions of its
/// group; `ready` means that its resources are served under the accepted names.
pub(super) fn settle(
    definition: &Value,
    taken: &UsedNames,
    ready: bool,
    now: jiff::Timestamp,
) -> Option<Value> {
    let mut new = definition.clone();
    if waits_for_names(definition) {
        let (names, accepted) = accept(&requested_names(definition), &accepted_names(definition), taken);
        set(&mut new, &accepted, now);
        new["status"]["acceptedNames"] = names.to_value();
        if !is_true(&new, "Established") {
            let established = if accepted.status == "True" {
                condition("Established", "False", "Installing", "the initial names have been accepted")
            } else {
                condition("Established", "False", "NotAccepted", "not all names are accepted")
            };
            if accepted.status == "True" || find(&new, "Established").is_none() {
                set(&mut new, &established, now);
            }
        }
    } else if ready && is_true(definition, "NamesAccepted") && !is_true(definition, "Established") {
        let established = if has_bad_authority(definition) {
            let why = "The conversion webhook CABundle is invalid";
            condition("Established", "False", "InvalidCABundle", why)
        } else {
            let why = "the initial names have been accepted";
            condition("Established", "True", "InitialNamesAccepted", why)
        };
        set(&mut new, &established, now);
    }
    if let Some(approval) = approval(definition) {
        set(&mut new, &approval, now);
    }
    match skep_api::compiling::shared(|| non_structural(definition)) {
        Some(violations) => set(&mut new, &violations, now),
        None if find(definition, "NonStructuralSchema").is_some() => remove(&mut new, "NonStructuralSchema"),
        None => {}
    }
    (new != *definition).then_some(new)
}

/// Progress of the deletion of a definition's objects.
pub(super) enum Cleanup {
    /// In progress.
    Running,
    /// Deleting them failed.
    Failed(String),
    /// Some objects remain.
    Remaining(String),
}

impl Cleanup {
    /// The `Terminating` condition.
    pub(super) fn condition(&self) -> Condition {
        let terminating = |reason, why: &str| condition("Terminating", "True", reason, why);
        match self {
            Cleanup::Running => {
                terminating("InstanceDeletionInProgress", "CustomResource deletion is in progress")
            }
            Cleanup::Failed(why) => {
                terminating("InstanceDeletionFailed", &format!("could not issue all deletes: {why}"))
            }
            Cleanup::Remaining(why) => terminating(
                "InstanceDeletionCheck",
                &format!("could not confirm zero CustomResources remaining: {why}"),
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn now() -> jiff::Timestamp {
        "2026-05-01T12:00:00Z".parse().unwrap()
    }

    fn definition(plural: &str, kind: &str, short: &[&str]) -> Value {
        json!({
            "metadata": {"name": format!("{plural}.example.com")},
            "spec": {
                "group": "example.com",
                "names": {
                    "plural": plural, "singular": kind.to_lowercase(), "kind": kind,
                    "listKind": format!("{kind}List"), "shortNames": short,
                },
                "versions": [{"name": "v1", "served": true, "storage": true,
                              "schema": {"openAPIV3Schema": {"type": "object"}}}],
            },
        })
    }

    fn status_and_reason(definition: &Value, kind: &str) -> String {
        let c = find(definition, kind).unwrap();
        format!("{} {}", c["status"].as_str().unwrap(), c["reason"].as_str().unwrap())
    }

    fn accepted(definition: &Value) -> Names {
        Names::read(&definition["status"]["acceptedNames"])
    }

    #[test]
    fn definition_is_accepted_then_established() {
        let fresh = definition("noxus", "Noxu", &["nx"]);
        let first = settle(&fresh, &UsedNames::default(), false, now()).unwrap();
        assert_eq!(status_and_reason(&first, "NamesAccepted"), "True NoConflicts");
        assert_eq!(status_and_reason(&first, "Established"), "False Installing");
        assert_eq!(first["status"]["acceptedNames"], first["spec"]["names"]);
        assert_eq!(settle(&first, &UsedNames::default(), false, now()), None);
        let second = settle(&first, &UsedNames::default(), true, now()).unwrap();
        assert_eq!(status_and_reason(&second, "Established"), "True InitialNamesAccepted");
        assert_eq!(settle(&second, &UsedNames::default(), true, now()), None);
    }

    #[test]
    fn names_in_use_are_rejected_individually() {
        let first =
            settle(&definition("noxus", "Noxu", &["nx"]), &UsedNames::default(), false, now()).unwrap();
        let taken = UsedNames::of([&accepted(&first)]);
        let other = settle(&definition("others", "Noxu", &["nx", "ot"]), &taken, false, now()).unwrap();
        assert_eq!(status_and_reason(&other, "NamesAccepted"), "False ListKindConflict");
        assert_eq!(status_and_reason(&other, "Established"), "False NotAccepted");
        let given = accepted(&other);
        assert_eq!((given.plural.as_str(), given.kind.as_str(), given.short_names.len()), ("others", "", 0));
        // Once the names are free, they are accepted.
        let later = settle(&other, &UsedNames::default(), false, now()).unwrap();
        assert_eq!(status_and_reason(&later, "NamesAccepted"), "True NoConflicts");
        assert_eq!(accepted(&later).short_names, ["nx", "ot"]);
    }

    #[test]
    fn definition_stays_established_when_a_new_name_is_rejected() {
        let first = settle(&definition("noxus", "Noxu", &[]), &UsedNames::default(), false, now()).unwrap();
        let mut live = settle(&first, &UsedNames::default(), true, now()).unwrap();
        live["spec"]["names"]["kind"] = "Other".into();
        let taken = UsedNames { kinds: BTreeSet::from(["Other".into()]), ..UsedNames::default() };
        let refused = settle(&live, &taken, true, now()).unwrap();
        assert_eq!(status_and_reason(&refused, "NamesAccepted"), "False KindConflict");
        assert_eq!(status_and_reason(&refused, "Established"), "True InitialNamesAccepted");
        assert_eq!(accepted(&refused).kind, "Noxu");
    }

    #[test]
    fn protected_groups_need_approval() {
        for (group, annotation, want) in [
            ("example.com", "", None),
            ("notk8s.io", "", None),
            ("k8s.io", "", Some("False MissingAnnotation")),
            ("x.kubernetes.io", "unapproved, because", Some("False UnapprovedAnnotation")),
            ("x.k8s.io", "https://github.com/kubernetes/kubernetes/pull/1", Some("True ApprovedAnnotation")),
            ("x.k8s.io", "bad value", Some("False InvalidAnnotation")),
        ] {
            let mut it = definition("noxus", "Noxu", &[]);
            it["spec"]["group"] = group.into();
            it["metadata"]["annotations"] = json!({APPROVED: annotation});
            let got = approval(&it).map(|c| format!("{} {}", c.status, c.reason));
            assert_eq!(got.as_deref(), want, "{group} {annotation}");
        }
    }

    #[test]
    fn non_structural_schemas_are_reported() {
        let mut it = definition("noxus", "Noxu", &[]);
        assert_eq!(non_structural(&it), None);
        it["spec"]["preserveUnknownFields"] = true.into();
        let condition = non_structural(&it).unwrap();
        assert_eq!(condition.message, "spec.preserveUnknownFields: Invalid value: true: must be false");
        it["spec"]["versions"][0]["schema"]["openAPIV3Schema"] = json!({"properties": {"a": {}}});
        assert!(non_structural(&it).unwrap().message.starts_with('['));
    }

    #[test]
    fn invalid_ca_bundles_are_detected() {
        let bundle =
            |text: &str| json!({"spec": {"conversion": {"webhook": {"clientConfig": {"caBundle": text}}}}});
        assert!(!has_bad_authority(&json!({})));
        assert!(has_bad_authority(&bundle("Cg==")));
        assert!(has_bad_authority(&bundle("aGFsbG8=")));
        assert!(has_bad_authority(&bundle("%")));
    }
}
