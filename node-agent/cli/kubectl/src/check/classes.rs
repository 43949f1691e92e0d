//! Pure: the IngressClasses as if they were Skep's, and what their Ingresses lose with the former controller's address and defaults.

use super::former::Former;
use super::{ALLOWLISTS, NGINX};
use serde_json::{Value, json};
use skep_object::Object;
use skep_object::well_known::INGRESS_CLASS;
use skep_routes::{DEFAULT_CLASS, Exposure, INNER, Implied, Key, Problem, has_word, is_of_controller, pod};
use skep_views::ingress::{Ingress, IngressClass};
use skep_views::{Text, TextMap, View};
use std::collections::{BTreeMap, BTreeSet};

/// Skep's own class. Ingresses that name none have it, unless another one is the default.
pub(super) const OWN_CLASS: &str = pod::CLASS;
/// The words in the names of classes for the internet.
const OUTER: &str = "ext extern external internet pub public skep wan";

pub(super) fn named_class(ingress: &Ingress) -> Option<&str> {
    ingress.spec.class_name.as_deref().or(ingress.metadata.annotations.get(INGRESS_CLASS))
}

pub(super) struct Class {
    pub(super) name: String,
    uid: Text,
    controller: Text,
    annotations: TextMap,
    has_parameters: bool,
    is_checked: bool,
}

impl Class {
    pub(super) fn is_skeps(&self) -> bool {
        pod::is_ingress_controller(&self.controller)
    }

    fn new_controller(&self) -> &str {
        match self.annotations.get(pod::ADDRESS) {
            _ if self.is_skeps() => &self.controller,
            Some(_) => pod::SEPARATE_CONTROLLER,
            None => pod::CONTROLLER,
        }
    }

    /// Whether it has another controller, and will need an annotation for its address.
    pub(super) fn lacks_address(&self) -> bool {
        !self.is_skeps()
            && self.name != OWN_CLASS
            && [pod::ADDRESS, pod::SHARED_ADDRESS].iter().all(|key| self.annotations.get(key).is_none())
    }

    /// The IngressClass for the plan.
    pub(super) fn tree(&self) -> Value {
        let mut metadata = json!({"name": self.name, "uid": self.uid, "annotations": self.annotations});
        if self.lacks_address() {
            metadata["annotations"][pod::SHARED_ADDRESS] = "true".into();
        }
        json!({"metadata": metadata, "spec": {"controller": self.new_controller()}})
    }

    /// Whether its name or its controller has the name of a program.
    pub(super) fn is_of(&self, program: &str) -> bool {
        self.name.contains(program) || self.controller.contains(program)
    }

    /// Whether a program may have been its controller.
    pub(super) fn may_be_of(&self, program: &str) -> bool {
        self.is_of(program) || !self.is_of("nginx") && !self.is_of("traefik")
    }

    fn has_word(&self, words: &str) -> bool {
        has_word(&self.name, words)
    }

    /// Whether it has an annotation of ingress-nginx.
    fn has(&self, name: &str) -> bool {
        self.annotations.get(&format!("{NGINX}{name}")).is_some()
    }

    /// A message for each part of the class that the gateway does not read.
    pub(super) fn unread(&self) -> impl Iterator<Item = String> {
        let keys = self.annotations.iter().map(|(key, _)| key);
        let parts = keys
            .filter(|key| is_of_controller(key) && !key.starts_with(NGINX))
            .chain(self.has_parameters.then_some("spec.parameters"));
        parts.map(|part| format!("{part} has no effect; use the annotations of ingress-nginx instead"))
    }
}

/// The classes that Ingresses use.
#[derive(Default)]
pub(super) struct Classes {
    all: BTreeMap<String, Class>,
    default: String,
}

impl Classes {
    /// Those in `only`, or else all, are checked and get further annotations.
    pub(super) fn new(
        existing: Vec<&Object>,
        used: BTreeSet<Option<String>>,
        only: &[String],
        annotations: &[(String, String)],
    ) -> Self {
        let mut existing = Vec::from_iter(existing.into_iter().map(IngressClass::decode));
        // Of several default classes, the newest counts. One in a file is still to be created.
        existing.sort_by_key(|class| {
            (class.metadata.creation_timestamp.is_none(), class.metadata.creation_timestamp)
        });
        let default =
            existing.iter().rfind(|class| class.metadata.annotations.get(DEFAULT_CLASS) == Some("true"));
        let default = default.map_or(OWN_CLASS, |class| &class.metadata.name).to_owned();
        let class = |name: String| {
            let found = existing.iter().find(|class| class.metadata.name == *name);
            let IngressClass { metadata, spec } = found.cloned().unwrap_or_default();
            let is_checked = only.is_empty() || only.contains(&name);
            let mut all = BTreeMap::from_iter(metadata.annotations.iter());
            all.insert(DEFAULT_CLASS, if name == default { "true" } else { "false" });
            all.extend(annotations.iter().filter(|_| is_checked).map(|(key, value)| (&**key, &**value)));
            let (annotations, has_parameters) =
                (all.into_iter().collect(), spec.ingress_parameters.is_some());
            (
                name.clone(),
                Class {
                    name,
                    uid: metadata.uid,
                    controller: spec.ingress_controller,
                    annotations,
                    has_parameters,
                    is_checked,
                },
            )
        };
        Classes {
            all: used.into_iter().map(|name| name.unwrap_or_else(|| default.clone())).map(class).collect(),
            default,
        }
    }

    pub(super) fn checked(&self) -> impl Iterator<Item = &Class> {
        self.all.values().filter(|class| class.is_checked)
    }

    /// The class of an Ingress that may have had another controller.
    pub(super) fn former_of(&self, ingress: &Ingress) -> Option<&Class> {
        match named_class(ingress) {
            Some(OWN_CLASS) => None,
            named => self.all.get(named.unwrap_or(&self.default)),
        }
    }

    /// Whether a class may have had an address that fewer clients reach. Of two classes whose names do not tell, either may.
    fn may_be_inner(&self, class: &Class) -> bool {
        let is_open = |other: &Class| {
            ![class.name.as_str(), OWN_CLASS].contains(&other.name.as_str())
                && other.new_controller() == pod::CONTROLLER
                && !other.has_word(INNER)
                && !ALLOWLISTS.iter().any(|name| other.has(name))
        };
        class.has_word(INNER) || !class.has_word(OUTER) && self.all.values().any(is_open)
    }

    /// How an Ingress would be more open than with the former controller.
    pub(super) fn losses(
        &self,
        key: &Key,
        ingress: &Ingress,
        exposure: &Exposure<'_>,
        implied: &[Implied],
        former: &Former,
    ) -> Vec<Problem> {
        let Some(class) = self.former_of(ingress) else { return Vec::new() };
        let (name, own) = (&class.name, &ingress.metadata.annotations);
        let has =
            |annotation: &str| class.has(annotation) || own.get(&format!("{NGINX}{annotation}")).is_some();
        let mut problems = former.lost(|program| class.may_be_of(program), own, &class.annotations);
        // Once the class is Skep's, only its name or the annotations of an Ingress tell that it was of ingress-nginx.
        let has_hsts = implied.contains(&Implied::Hsts)
            || ingress.spec.tls.is_empty()
            || [own, &class.annotations].iter().any(|all| all.get(pod::HSTS).is_some());
        let has_limit = implied.contains(&Implied::BodyLimit) || has("proxy-body-size") || has("canary");
        if class.is_of("nginx") && !name.contains("nginx") && !(has_hsts && has_limit) {
            let message = format!(
                "The defaults of ingress-nginx would be lost; annotate the class {name} with {NGINX}proxy-body-size=1m and \
                 \"{}=max-age=31536000; includeSubDomains\"",
                pod::HSTS
            );
            problems.push(Problem { reason: "SettingLost", message });
        }
        let is_accepted = class.annotations.get(pod::SHARED_ADDRESS) == Some("true");
        if exposure.unguarded.contains(key) && self.may_be_inner(class) && !is_accepted {
            let message = format!(
                "The class {name} may be meant for an inner network, but any client of the shared address reaches this site; give the \
                 class its own address ({}) or {NGINX}{}, or {}=true if it is public",
                pod::ADDRESS,
                ALLOWLISTS[0],
                pod::SHARED_ADDRESS
            );
            problems.push(Problem { reason: "SharedAddress", message });
        }
        problems
    }
}
