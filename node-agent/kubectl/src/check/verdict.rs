//! Pure: runs the gateway's plan as if all classes were Skep's.

use serde_json::{Value, json};
use skep_client::Collection;
use skep_object::Object;
use skep_object::well_known::INGRESS_CLASS;
use skep_routes::control::Cluster;
use skep_routes::{Key, Kind, Name, Plan, Problem, pod};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const DEFAULT_CLASS: &str = "ingressclass.kubernetes.io/is-default-class";
const REDIRECT: &str = "nginx.ingress.kubernetes.io/ssl-redirect";
/// The class of Ingresses that name none, unless one is the default.
const FALLBACK: &str = "skep";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Served,
    Partly,
    Refused,
}

impl Outcome {
    pub(super) fn word(self) -> &'static str {
        match self {
            Outcome::Served => "served",
            Outcome::Partly => "partly",
            Outcome::Refused => "refused",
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
    /// What concerns no single Ingress.
    pub(super) notes: Vec<String>,
}

/// The objects that the plan reads.
#[derive(Default)]
pub(super) struct Objects {
    all: BTreeMap<Key, Arc<Object>>,
    /// The classes that are checked, each with its controller and its annotations.
    classes: BTreeMap<String, (String, Value)>,
    /// Whether a Secret that is not among them does not exist.
    pub(super) has_all_secrets: bool,
    pub(super) notes: Vec<String>,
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

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn named_class(ingress: &Value) -> Option<&str> {
    ingress["spec"]["ingressClassName"]
        .as_str()
        .or(ingress["metadata"]["annotations"][INGRESS_CLASS].as_str())
}

impl Objects {
    pub(super) fn add(&mut self, kind: Kind, tree: Value) {
        let what = format!("{} {}", kind.name(), tree["metadata"]["name"]);
        let has_texts =
            tree["metadata"]["annotations"].as_object().is_none_or(|all| all.values().all(Value::is_string));
        match Object::from_value(tree, 1, &[]) {
            Ok(object) if has_texts => {
                _ = self.all.insert(Key { kind, name: Name::of(&object) }, Arc::new(object))
            }
            Ok(_) => self
                .notes
                .push(format!("The {what} is not checked: the values of annotations must be in quotes.")),
            Err(error) => self.notes.push(format!("The {what} is not checked: {error}.")),
        }
    }

    fn of(&self, kind: Kind) -> impl Iterator<Item = (&Key, Value)> {
        self.all.iter().filter(move |(key, _)| key.kind == kind).map(|(key, object)| (key, object.value()))
    }

    /// Adds the Services that Ingresses name and the files lack.
    pub(super) fn assume_backends(&mut self) {
        let mut missing: BTreeMap<Key, Vec<Value>> = BTreeMap::new();
        for (key, ingress) in self.of(Kind::Ingress) {
            let paths = items(&ingress["spec"]["rules"]).flat_map(|rule| items(&rule["http"]["paths"]));
            for backend in paths.map(|path| &path["backend"]).chain([&ingress["spec"]["defaultBackend"]]) {
                let (Some(name), port) = (backend["service"]["name"].as_str(), &backend["service"]["port"])
                else {
                    continue;
                };
                let port = json!({"name": port["name"], "port": port["number"].as_u64().unwrap_or(1)});
                missing.entry(Kind::Service.key(&key.name.namespace, name)).or_default().push(port);
            }
        }
        missing.retain(|key, _| !self.all.contains_key(key));
        for (Key { name: Name { namespace, name }, .. }, ports) in missing {
            self.add(
                Kind::Service,
                json!({"metadata": {"namespace": *namespace, "name": *name}, "spec": {"ports": ports}}),
            );
        }
    }

    /// The plan for some classes, or for all, each with further annotations.
    pub(super) fn plan(&mut self, only: &[String], annotations: &[(String, String)]) -> Plan {
        let existing = self.of(Kind::IngressClass).map(|(key, mut class)| {
            let controller = class["spec"]["controller"].as_str().unwrap_or_default().to_owned();
            (key.name.name.to_string(), (controller, class["metadata"]["annotations"].take()))
        });
        let mut classes: BTreeMap<String, (String, Value)> = existing.collect();
        let used: BTreeSet<Option<String>> =
            self.of(Kind::Ingress).map(|(_, tree)| named_class(&tree).map(str::to_owned)).collect();
        if used.contains(&None) && !classes.values().any(|(_, all)| all[DEFAULT_CLASS] == "true") {
            classes.entry(FALLBACK.to_owned()).or_default().1[DEFAULT_CLASS] = "true".into();
        }
        used.iter().flatten().for_each(|name| _ = classes.entry(name.clone()).or_default());
        classes.retain(|name, (_, all)| {
            let is_used =
                used.contains(&Some(name.clone())) || used.contains(&None) && all[DEFAULT_CLASS] == "true";
            is_used && (only.is_empty() || only.contains(name))
        });
        let mut plan = Plan::default();
        for (name, (_, all)) in &mut classes {
            annotations.iter().for_each(|(key, value)| all[key] = value.as_str().into());
            let class = json!({"metadata": {"name": name, "annotations": all}, "spec": {"controller": pod::CONTROLLER}});
            Object::from_value(class, 1, &[])
                .into_iter()
                .for_each(|class| plan.set(Kind::IngressClass, &class));
        }
        self.all
            .iter()
            .filter(|(key, _)| key.kind != Kind::IngressClass)
            .for_each(|(key, object)| plan.set(key.kind, object));
        plan.update();
        self.classes = classes;
        plan
    }

    pub(super) fn report(&self, plan: &Plan, namespace: Option<&str>) -> Report {
        let problems = |key: &Key| {
            let mut problems = plan.warnings(key, self);
            problems.retain(|problem| self.has_all_secrets || problem.reason != "SecretNotFound");
            problems
        };
        let verdict = |key: &Key| {
            let problems = problems(key);
            let is_refusal =
                |problem: &Problem| matches!(problem.reason, "Refused" | "HostTaken" | "InvalidKind");
            let outcome = match problems.iter().any(is_refusal) {
                true => Outcome::Refused,
                false if problems.is_empty() => Outcome::Served,
                false => Outcome::Partly,
            };
            Verdict { name: key.name.clone(), outcome, problems }
        };
        let shown = plan.ingresses().filter(|key| namespace.is_none_or(|own| own == &*key.name.namespace));
        let mut notes = self.notes.clone();
        for (name, (controller, all)) in &self.classes {
            let own = problems(&Kind::IngressClass.key("", name));
            notes.extend(own.into_iter().map(|problem| format!("The class {name}: {}.", problem.message)));
            if controller != pod::CONTROLLER && !name.contains("nginx") && all.get(REDIRECT).is_none() {
                notes.push(format!(
                    "The class {name} serves hosts with TLS by HTTP as well, unless an Ingress asks for a redirect. To redirect as \
                     ingress-nginx does, annotate the class with {REDIRECT}=true."
                ));
            }
        }
        if self.classes.len() > 1 {
            notes.push(format!(
                "All classes ({}) have the same address. Give one that is meant for an inner network the annotation \
                 nginx.ingress.kubernetes.io/allowlist-source-range.",
                self.classes.keys().cloned().collect::<Vec<_>>().join(", ")
            ));
        }
        if self.classes.values().any(|(controller, _)| controller != pod::CONTROLLER) {
            notes.push(
                "The settings of the present controller are not read. A default certificate, a login for all sites, HSTS and trusted \
                 proxies become annotations of the class: see /usr/share/skep/manual/ingresses.md in Skep's package."
                    .to_owned(),
            );
        }
        notes.extend((!self.has_all_secrets).then(|| "Secrets were not checked.".to_owned()));
        Report { verdicts: shown.map(verdict).collect(), notes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_checked_as_people_save_them() {
        let ingress = |name: &str, annotation: &str| {
            format!(
                "--- # {name}\r\napiVersion: networking.k8s.io/v1\r\nkind: Ingress\r\nmetadata: {{name: {name}, annotations: {{{annotation}}}}}\r\n\
                 spec: {{ingressClassName: lan, tls: [{{}}], rules: [{{host: {name}, http: {{paths: [{{path: /, pathType: Prefix, \
                 backend: {{service: {{name: web, port: {{name: http}}}}}}}}]}}}}]}}\r\n---\r\n"
            )
        };
        let text = [
            "\u{feff}# no kind\n".to_owned(),
            ingress("a", ""),
            ingress("b", "haproxy.org/timeout-server: 1m"),
            ingress("c", "haproxy.org/allow-list: 10.0.0.1"),
            ingress("d", "haproxy.org/ssl-redirect: true"),
        ];
        let outcomes = |annotations: &[(String, String)]| {
            let mut found = crate::manifests::Manifests::default();
            crate::manifests::add_text(&text.concat(), &mut found).unwrap();
            let mut objects = super::super::files::objects(found, "n");
            objects.assume_backends();
            let plan = objects.plan(&[], annotations);
            let report = objects.report(&plan, None);
            assert!(
                report.notes[0].contains("Ingress \"d\" is not checked")
                    && report.notes[1].contains(REDIRECT),
                "{:?}",
                report.notes
            );
            report.verdicts.iter().map(|one| one.outcome.word()).collect::<Vec<_>>()
        };
        assert_eq!(outcomes(&[]), ["partly", "partly", "refused"]);
        let default = ("gateway.skep.dev/default-certificate".to_owned(), "n/all".to_owned());
        assert_eq!(outcomes(&[default]), ["served", "partly", "refused"]);
    }
}
