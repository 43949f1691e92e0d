//! Pure: runs the gateway's plan as if all classes were Skep's.

use super::classes::{Classes, OWN_CLASS, named_class};
use super::former::{Former, some_of};
use serde_json::{Value, json};
use skep_client::Collection;
use skep_object::Object;
use skep_routes::control::Cluster;
use skep_routes::{Exposure, Implied, Key, Kind, Name, Plan, Problem, pod};
use skep_views::ingress::{BackendPort, Ingress};
use skep_views::{FromTree, Header, View};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The reason of a problem that says what the check could not read.
pub(super) const UNCHECKED: &str = "NotChecked";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Served,
    Partly,
    Refused,
    /// No problem was found, but something that the check could not read may have one.
    Unknown,
}

impl Outcome {
    pub(super) fn word(self) -> &'static str {
        match self {
            Outcome::Served => "served",
            Outcome::Partly => "partly",
            Outcome::Refused => "refused",
            Outcome::Unknown => "unknown",
        }
    }
}

pub(super) struct Verdict {
    pub(super) name: Name,
    pub(super) outcome: Outcome,
    pub(super) problems: Vec<Problem>,
}

pub(super) struct Report {
    pub(super) verdicts: Vec<Verdict>,
    /// The problems that concern no single Ingress.
    pub(super) problems: Vec<String>,
    /// What could not be read.
    pub(super) unchecked: Vec<String>,
    /// What the check never covers.
    pub(super) notes: Vec<String>,
}

/// The objects that the plan reads.
#[derive(Default)]
pub(super) struct Objects {
    all: BTreeMap<Key, Arc<Object>>,
    classes: Classes,
    pub(super) former: Former,
    /// The Services that the files lack.
    assumed: BTreeSet<Key>,
    /// Whether all Secrets could be read; none for files, where their values are usually encrypted.
    pub(super) secrets: Option<bool>,
    /// Whether a list of another controller's objects could not be read.
    pub(super) lacks_lists: bool,
    pub(super) unchecked: Vec<String>,
}

impl Cluster for Objects {
    fn get(&self, collection: &Collection, name: &Name) -> Option<Arc<Object>> {
        self.all.get(&Key { kind: Kind::of(collection)?, name: name.clone() }).cloned()
    }

    fn labelled(&self, _: &Collection, _: &str, _: (&str, &str)) -> Vec<Arc<Object>> {
        Vec::new()
    }

    fn system_authorities(&self) -> String {
        String::new()
    }
}

/// The Services that an Ingress names, each with its port.
fn backends<'a>(key: &'a Key, ingress: &'a Ingress) -> impl Iterator<Item = (Key, &'a BackendPort)> {
    let paths = ingress.spec.rules.iter().flat_map(|rule| &rule.paths);
    let backends = paths.map(|path| &path.backend).chain(&ingress.spec.default_backend);
    let services = backends.filter_map(|backend| backend.service.as_ref()).filter(|one| !one.name.is_empty());
    services.map(move |one| (Kind::Service.key(&key.name.namespace, &one.name), &one.port))
}

impl Objects {
    /// Takes an object of any kind.
    pub(super) fn take(&mut self, tree: Value) {
        let header = Header::from_tree(&tree);
        let is_read = |kind: &Kind| {
            (kind.is_of_traefik() || matches!(kind, Kind::Ingress | Kind::IngressClass | Kind::Service))
                && header.kind == kind.name()
                && header.api_version == *kind.collection().group_version.to_string()
        };
        match Kind::followed().find(is_read) {
            Some(kind) if kind == Kind::Service || kind.name().starts_with("IngressRoute") => {
                self.former.add(&header, &tree);
                self.add(kind, tree);
            }
            Some(kind) => self.add(kind, tree),
            None if header.kind == "Ingress" => self.unchecked.push(format!(
                "The Ingress {} has the version {}; convert it to networking.k8s.io/v1.",
                tree["metadata"]["name"], tree["apiVersion"]
            )),
            None => self.former.add(&header, &tree),
        }
    }

    pub(super) fn add(&mut self, kind: Kind, tree: Value) {
        let what = format!("{} {}", kind.name(), tree["metadata"]["name"]);
        let has_texts =
            tree["metadata"]["annotations"].as_object().is_none_or(|all| all.values().all(Value::is_string));
        let fault = match Object::from_value(tree, 1, &[]).map(Arc::new) {
            Ok(object) if has_texts => {
                match self.all.insert(Key { kind, name: Name::of(&object) }, object.clone()) {
                    Some(old) if old.value() != object.value() => {
                        "is defined twice, and only the last one counts; check the files separately"
                            .to_owned()
                    }
                    _ => return,
                }
            }
            Ok(_) => "is not checked: the values of annotations must be in quotes".to_owned(),
            Err(error) => format!("is not checked: {error}"),
        };
        self.unchecked.push(format!("The {what} {fault}."));
    }

    /// Whether an Ingress may have had another controller.
    pub(super) fn has_other_classes(&self) -> bool {
        self.ingresses().any(|(_, ingress)| named_class(&ingress) != Some(OWN_CLASS))
    }

    fn of(&self, kind: Kind) -> impl Iterator<Item = (&Key, &Object)> {
        self.all.iter().filter(move |(key, _)| key.kind == kind).map(|(key, object)| (key, &**object))
    }

    fn ingresses(&self) -> impl Iterator<Item = (&Key, Ingress)> {
        self.of(Kind::Ingress).map(|(key, object)| (key, Ingress::decode(object)))
    }

    /// Adds the Services that Ingresses name and the files lack.
    pub(super) fn assume_backends(&mut self) {
        let mut missing: BTreeMap<Key, Vec<Value>> = BTreeMap::new();
        for (key, ingress) in self.ingresses() {
            for (service, port) in backends(key, &ingress) {
                let port = json!({"name": port.name, "port": port.number.unwrap_or(1)});
                missing.entry(service).or_default().push(port);
            }
        }
        missing.retain(|key, _| !self.all.contains_key(key));
        self.assumed = missing.keys().cloned().collect();
        for (Key { name: Name { namespace, name }, .. }, ports) in missing {
            self.add(
                Kind::Service,
                json!({"metadata": {"namespace": *namespace, "name": *name}, "spec": {"ports": ports}}),
            );
        }
    }

    /// The plan for some classes, or for all, each with further annotations.
    pub(super) fn plan(&mut self, only: &[String], annotations: &[(String, String)]) -> Plan {
        let existing = self.of(Kind::IngressClass).map(|(_, class)| class).collect();
        let used = self.ingresses().map(|(_, ingress)| named_class(&ingress).map(str::to_owned)).collect();
        self.classes = Classes::new(existing, used, only, annotations);
        let unused = only.iter().filter(|name| self.classes.checked().all(|class| class.name != **name));
        self.unchecked
            .extend(unused.map(|name| format!("No Ingress has the class {name}; correct --class.")));
        let mut plan = Plan::default();
        for class in self.classes.checked() {
            match Object::from_value(class.tree(), 1, &[]) {
                Ok(class) => plan.set(Kind::IngressClass, &class),
                Err(error) => {
                    self.unchecked.push(format!("The class {} is not checked: {error}.", class.name))
                }
            }
        }
        self.all
            .iter()
            .filter(|(key, _)| key.kind != Kind::IngressClass)
            .for_each(|(key, object)| plan.set(key.kind, object));
        plan.update();
        plan
    }

    /// The plan's warnings about an object. A Secret that could not be read may exist.
    fn warnings(&self, plan: &Plan, key: &Key) -> Vec<Problem> {
        let mut problems = plan.warnings(key, self);
        let is_unread =
            |problem: &mut Problem| self.secrets != Some(true) && problem.reason == "SecretNotFound";
        if problems.extract_if(.., is_unread).count() > 0 && self.secrets.is_some() {
            problems.push(Problem {
                reason: UNCHECKED,
                message: "A Secret that it names is missing or could not be read".to_owned(),
            });
        }
        problems
    }

    fn verdict(&self, plan: &Plan, exposure: &Exposure<'_>, key: &Key) -> Verdict {
        let ingress = self.all.get(key).map(|object| Ingress::decode(object)).unwrap_or_default();
        let (mut problems, former) = (self.warnings(plan, key), self.classes.former_of(&ingress));
        problems.extend(self.classes.losses(key, &ingress, exposure, &plan.implied(key), &self.former));
        // ingress-nginx reads no annotations of Services.
        if former.is_some_and(|class| !class.is_of("nginx")) {
            let services: BTreeSet<Key> = backends(key, &ingress).map(|(service, _)| service).collect();
            problems.extend(services.intersection(&self.assumed).map(|service| Problem {
                reason: UNCHECKED,
                message: format!(
                    "The files lack the {service}, whose annotations may restrict access; add it with -f"
                ),
            }));
        }
        let is_refusal =
            |one: &Problem| matches!(one.reason, "Refused" | "HostTaken" | "InvalidKind" | "NoAddress");
        let outcome = match problems.iter().any(is_refusal) {
            true => Outcome::Refused,
            false if problems.iter().any(|one| one.reason != UNCHECKED) => Outcome::Partly,
            false if !problems.is_empty() || self.lacks_lists => Outcome::Unknown,
            false => Outcome::Served,
        };
        Verdict { name: key.name.clone(), outcome, problems }
    }

    pub(super) fn report(&self, plan: &Plan, namespace: Option<&str>) -> Report {
        let (exposure, mut problems, mut notes) =
            (plan.exposure(), Vec::from_iter(self.former.unserved()), Vec::new());
        for class in self.classes.checked() {
            let own = self.warnings(plan, &Kind::IngressClass.key("", &class.name));
            let messages = own.into_iter().map(|problem| problem.message).chain(class.unread());
            problems.extend(messages.map(|message| format!("The class {}: {message}.", class.name)));
        }
        let is_shown = |key: &&Key| namespace.is_none_or(|own| own == &*key.name.namespace);
        let shown = Vec::from_iter(plan.ingresses().filter(is_shown));
        let former =
            shown.iter().filter_map(|key| self.classes.former_of(&Ingress::decode(self.all.get(*key)?)));
        let former = BTreeMap::from_iter(former.map(|class| (&class.name, class)));
        let mut unchecked = self.unchecked.clone();
        unchecked
            .extend(self.former.unknown(|program| former.values().any(|class| class.may_be_of(program))));
        for (name, class) in &former {
            if !class.is_skeps() && !self.former.is_found(|program| class.may_be_of(program)) {
                notes.push(format!(
                    "No ingress-nginx or Traefik was found for the class {name}, so its controller's settings were not checked."
));
            }
        }
        notes.extend(former.values().filter(|class| class.lacks_address()).map(|class| {
            format!(
                "The class {} is checked at the shared address, for which it needs {}=true.",
                class.name,
                pod::SHARED_ADDRESS
            )
        }));
        let mut implied = BTreeMap::<Implied, Vec<String>>::new();
        for key in &shown {
            for one in plan.implied(key).into_iter().filter(|one| *one != Implied::NoAddress) {
                implied.entry(one).or_default().push(key.name.to_string());
            }
        }
        notes.extend(implied.iter().map(|(one, names)| {
            format!("{}: {}. {}", one.effect().trim_end_matches('.'), some_of(names), one.remedy())
        }));
        if self.classes.checked().any(|class| !class.is_skeps()) {
            notes.push(
                "Firewalls and network policies in front of the controller are not checked. A default certificate and trusted \
                 proxies become annotations of the class: see /usr/share/skep/manual/ingresses.md in Skep's package."
                    .to_owned(),
            );
        }
        notes.extend(self.secrets.is_none().then(|| "Secrets were not checked.".to_owned()));
        let verdicts = shown.into_iter().map(|key| self.verdict(plan, &exposure, key)).collect();
        Report { verdicts, problems, unchecked, notes }
    }
}

impl Report {
    /// Whether the check could read all that it needs.
    pub(super) fn is_complete(&self) -> bool {
        self.unchecked.is_empty()
            && self.verdicts.iter().flat_map(|one| &one.problems).all(|one| one.reason != UNCHECKED)
    }
}
