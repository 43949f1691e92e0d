//! Pure: what another ingress controller has besides Ingresses, namely its own kinds and its settings for all sites.

use super::{ALLOWLISTS, NGINX, items};
use serde_json::Value;
use std::collections::BTreeMap;

/// The label, and its values, by which the charts of ingress-nginx and Traefik mark their objects.
pub(super) const LABEL: &str = "app.kubernetes.io/name";
pub(super) const PROGRAMS: &str = "ingress-nginx,rke2-ingress-nginx,rke2-traefik,traefik";

/// So many objects of a kind are named.
const MAX_NAMES: usize = 20;

/// The keys of ingress-nginx' ConfigMap and the flags of Traefik's entry points that may restrict access, by the ends of their names. Each
/// has the annotations of a class that replace it.
const PROTECTIONS: [(&str, &[&str]); 8] = [
    ("global-auth-url", &["auth-url"]),
    ("allowlist-source-range whitelist-source-range", &ALLOWLISTS),
    ("block-cidrs denylist-source-range", &["denylist-source-range"]),
    ("force-ssl-redirect .http.redirections.entrypoint.to", &["force-ssl-redirect"]),
    (
        "block-referers block-user-agents location-snippet server-snippet",
        &["configuration-snippet", "server-snippet"],
    ),
    (".http.middlewares", &["auth-url", "auth-type", ALLOWLISTS[0], ALLOWLISTS[1], "configuration-snippet"]),
    (".http.tls.options", &["auth-tls-secret"]),
    ("enable-modsecurity http-snippet", &[]),
];

/// Whether an API version is that of another ingress controller. Most of Google's group is about other things.
pub(super) fn has_api(version: &str) -> bool {
    skep_routes::is_of_controller(version) && !version.starts_with("networking.gke.io/")
}

/// One of the [`PROTECTIONS`] in use.
struct Setting {
    /// Its name and its object.
    what: String,
    /// A part of the controller's name.
    program: &'static str,
    replacements: &'static [&'static str],
}

#[derive(Default)]
pub(super) struct Former {
    /// The names of the objects that the gateway does not serve, by kind.
    unserved: BTreeMap<String, Vec<String>>,
    settings: Vec<Setting>,
}

impl Former {
    /// Takes an object that the gateway does not serve, if it belongs to an ingress controller.
    pub(super) fn add(&mut self, tree: &Value) {
        let metadata = &tree["metadata"];
        let [kind, version, program] = [&tree["kind"], &tree["apiVersion"], &metadata["labels"][LABEL]]
            .map(|one| one.as_str().unwrap_or_default());
        let name = Vec::from_iter(["namespace", "name"].iter().filter_map(|field| metadata[field].as_str()))
            .join("/");
        if has_api(version) && !is_dashboard(tree) {
            self.unserved.entry(format!("{kind} of {version}")).or_default().push(name);
        } else if PROGRAMS.split(',').any(|known| known == program) {
            let program = if program.contains("nginx") { "nginx" } else { "traefik" };
            let data = tree["data"]
                .as_object()
                .into_iter()
                .flatten()
                .filter(|(_, value)| *value != "" && *value != "false");
            let arguments =
                items(&tree["spec"]["template"]["spec"]["containers"]).flat_map(|one| items(&one["args"]));
            for key in data
                .map(|(key, _)| key.as_str())
                .chain(arguments.filter_map(|one| one.as_str()?.split('=').next()))
            {
                let lower = key.to_ascii_lowercase();
                let found =
                    PROTECTIONS.into_iter().find(|(ends, _)| ends.split(' ').any(|end| lower.ends_with(end)));
                self.settings.extend(found.map(|(_, replacements)| Setting {
                    what: format!("{key} of the {kind} {name}"),
                    program,
                    replacements,
                }));
            }
        }
    }

    /// A sentence for each kind that is not served.
    pub(super) fn unserved(&self) -> impl Iterator<Item = String> {
        self.unserved.iter().map(|(kind, names)| {
            let (shown, rest) = names.split_at(names.len().min(MAX_NAMES));
            let more = if rest.is_empty() { String::new() } else { format!(" and {} more", rest.len()) };
            format!(
                "The gateway does not serve the kind {kind}, so its routes and protections would be lost. Replace these objects by \
                 Ingresses or annotations, and delete them: {}{more}.",
                shown.join(", ")
            )
        })
    }

    /// A message for each setting that an Ingress would lose. `has` says whether the Ingress or its class has an annotation.
    pub(super) fn lost(
        &self,
        may_have_served: impl Fn(&str) -> bool,
        has: impl Fn(&str) -> bool,
    ) -> Vec<String> {
        let is_lost =
            |one: &&Setting| may_have_served(one.program) && !one.replacements.iter().any(|name| has(name));
        let message = |Setting { what, replacements, .. }: &Setting| match replacements.first() {
            Some(name) => format!(
                "The setting {what} would be lost; replace it by an annotation of the class, such as {NGINX}{name}"
            ),
            None => format!(
                "The setting {what} is not supported and may restrict access; remove it if the site is safe without it"
            ),
        };
        self.settings.iter().filter(is_lost).map(message).collect()
    }
}

/// Whether an IngressRoute only leads to Traefik's own pages, which go with Traefik.
fn is_dashboard(tree: &Value) -> bool {
    let mut services = items(&tree["spec"]["routes"]).flat_map(|route| items(&route["services"])).peekable();
    services.peek().is_some()
        && services.all(|one| one["name"] == "api@internal" || one["name"] == "ping@internal")
}
