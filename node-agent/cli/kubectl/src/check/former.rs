//! Pure: what another ingress controller has besides Ingresses, namely its own kinds and its settings for all sites.

use super::sources::{Source, Sources, full_name};
use super::verdict::UNCHECKED;
use serde_json::Value;
use skep_routes::Problem;
use skep_views::{FromTree, Header, Text, TextMap, views};
use std::collections::BTreeMap;

/// So many objects of a kind are named.
const MAX_NAMES: usize = 20;

views! {
    /// Where an IngressRoute of Traefik leads.
    struct IngressRoute {
        routes: Box<[Route]> = "spec" / "routes",
    }

    struct Route {
        services: Box<[RouteService]> = "services",
    }

    struct RouteService {
        name: Text = "name",
    }
}

/// The first names of a list.
pub(super) fn some_of(names: &[String]) -> String {
    let (shown, rest) = names.split_at(names.len().min(MAX_NAMES));
    let more = if rest.is_empty() { String::new() } else { format!(" and {} more", rest.len()) };
    shown.join(", ") + &more
}

/// Whether an API version is that of another ingress controller. Most of Google's group is about other things.
pub(super) fn has_api(version: &str) -> bool {
    skep_routes::is_of_controller(version) && !version.starts_with("networking.gke.io/")
}

#[derive(Default)]
pub(super) struct Former {
    /// The names of the objects that the gateway does not serve, by kind.
    unserved: BTreeMap<String, Vec<String>>,
    pub(super) sources: Sources,
    settled: Vec<Source>,
}

impl Former {
    /// Takes an object that the gateway does not serve, if it belongs to an ingress controller.
    pub(super) fn add(&mut self, header: &Header, tree: &Value) {
        let Header { kind, api_version: version, .. } = header;
        if has_api(version) && !is_dashboard(tree) {
            self.unserved.entry(format!("{kind} of {version}")).or_default().push(full_name(header));
        } else {
            self.sources.add(header, tree);
        }
    }

    /// Finds the settings, once all objects of a cluster or of files are added.
    pub(super) fn settle(&mut self, is_cluster: bool) {
        self.settled = std::mem::take(&mut self.sources).finish(is_cluster);
    }

    /// Leaves out the settings that the user has judged.
    pub(super) fn ignore(&mut self, names: &[String]) {
        self.settled.iter_mut().for_each(|source| source.settings.retain(|one| !names.contains(&one.name)));
    }

    fn of(&self, may_have_served: impl Fn(&str) -> bool) -> impl Iterator<Item = &Source> {
        self.settled.iter().filter(move |source| may_have_served(source.program))
    }

    /// Whether an object of a controller was found.
    pub(super) fn is_found(&self, may_have_served: impl Fn(&str) -> bool) -> bool {
        self.of(may_have_served).next().is_some()
    }

    /// A sentence for each object with settings that are not known to be harmless.
    pub(super) fn unknown(&self, may_have_served: impl Fn(&str) -> bool) -> impl Iterator<Item = String> {
        self.of(may_have_served).filter_map(|Source { object, settings, .. }| {
            let names = Vec::from_iter(settings.iter().filter(|one| one.is_unknown()).map(|one| &*one.name));
            (!names.is_empty()).then(|| {
                format!(
                    "The {object} has settings that would be lost and may restrict access: {}. \
                     If the sites are safe without a setting, name it with --ignore-setting.",
                    names.join(", ")
                )
            })
        })
    }

    /// A sentence for each kind that is not served.
    pub(super) fn unserved(&self) -> impl Iterator<Item = String> {
        self.unserved.iter().map(|(kind, names)| {
            format!(
                "The gateway does not serve the kind {kind}, so its routes and protections would be lost. Replace these objects by \
                 Ingresses or annotations, and delete them: {}.",
                some_of(names)
            )
        })
    }

    /// What an Ingress would lose, given its own annotations and those of its class.
    pub(super) fn lost(
        &self,
        may_have_served: impl Fn(&str) -> bool,
        own: &TextMap,
        class: &TextMap,
    ) -> Vec<Problem> {
        let mut problems = Vec::new();
        for Source { object, settings, .. } in self.of(&may_have_served) {
            problems.extend(settings.iter().filter_map(|one| {
                let remedy = one.remedy(own, class)?;
                let message = format!("The setting {} of the {object} would be lost; {remedy}", one.name);
                Some(Problem { reason: "SettingLost", message })
            }));
        }
        problems.extend(self.unknown(may_have_served).next().map(|_| Problem {
            reason: UNCHECKED,
            message: "Its controller has settings that the check cannot judge".to_owned(),
        }));
        problems
    }
}

/// Whether an IngressRoute only leads to Traefik's own pages, which go with Traefik.
fn is_dashboard(tree: &Value) -> bool {
    let mut services =
        IngressRoute::from_tree(tree).routes.into_iter().flat_map(|route| route.services).peekable();
    services.peek().is_some() && services.all(|one| one.name == "api@internal" || one.name == "ping@internal")
}
