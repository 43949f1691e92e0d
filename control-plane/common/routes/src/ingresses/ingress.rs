//! One Ingress: its hosts and their paths, regardless of other Ingresses.

use super::annotations::{self, Canary, SHARE, Settings, Switches};
use crate::inputs::{DEFAULT_CLASS, Dependencies, Inputs, Reader, created, is_exact};
use crate::json::Fields;
use crate::problem::Problem;
use crate::table::{Backend, Filter, Location, MAX_PATTERNS, PathEdit, Pattern, Redirect, Rule, Upstream};
use crate::{Key, Kind, Name, pod};
use http::StatusCode;
use serde_json::Value;
use skep_object::well_known::INGRESS_CLASS;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

/// The paths of one Ingress.
const MAX_PATHS: usize = 1000;
/// What makes a path more than a text if it is read as a regular expression, apart from dots.
pub(super) const OPERATORS: [char; 10] = ['\\', '^', '$', '*', '+', '?', '(', '[', '{', '|'];

/// An Ingress; one of another class has no sites.
#[derive(Debug, Default)]
pub(crate) struct Ingress {
    pub(super) dependencies: Dependencies,
    pub(crate) is_own: bool,
    pub(super) created: i64,
    /// Whether its status has an address, which it gets only while it holds all its hosts.
    pub(super) has_address: bool,
    /// The other namespaces that may use its hosts, or `*`.
    pub(super) shares: Vec<String>,
    pub(super) switches: Switches,
    pub(super) canary: Option<Box<Canary>>,
    /// The Secret with its passwords.
    pub(super) passwords: Option<Name>,
    /// Sorted by host.
    pub(super) sites: Box<[Site]>,
    pub(super) warnings: Vec<Problem>,
}

/// What an Ingress has for one host.
#[derive(Debug, Default)]
pub(super) struct Site {
    pub(super) host: Arc<str>,
    /// The update since which the Ingress claims the host.
    pub(super) since: u64,
    /// Whether the claim is granted.
    pub(super) is_held: bool,
    pub(super) paths: Vec<Path>,
    pub(super) has_tls: bool,
    pub(super) certificate: Option<Name>,
}

#[derive(Debug)]
pub(super) struct Path {
    pub(super) text: Box<str>,
    pub(super) kind: PathKind,
    pub(super) rule: Arc<Rule>,
    pattern: OnceLock<Result<Pattern, String>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PathKind {
    /// The redirect of `app-root`.
    Root,
    Exact,
    Prefix,
    /// `ImplementationSpecific`.
    Specific,
    /// The default backend.
    Default,
    /// The redirect of `from-to-www-redirect`, which holds only for a host without other paths.
    Alias,
}

impl Path {
    fn new(text: &str, kind: PathKind, rule: Rule) -> Self {
        Path { text: text.into(), kind, rule: Arc::new(rule), pattern: OnceLock::new() }
    }

    /// The path as ingress-nginx reads it on a host with regular expressions.
    pub(super) fn pattern(&self) -> &Result<Pattern, String> {
        self.pattern.get_or_init(|| Pattern::new(&format!("(?i)^(?:{})", self.text)))
    }
}

/// Whether a path is that of ACME challenges, which must pass every check.
pub(super) fn is_challenge(path: &str) -> bool {
    format!("{path}/").starts_with(pod::ACME_PATH) && !path.contains(OPERATORS)
}

/// A redirect that changes some parts of the URL.
pub(super) fn redirect(route: &Key, status: StatusCode, location: Location) -> Rule {
    Rule::answering(route.clone(), Filter::Redirect(Box::new(Redirect { status, location })))
}

/// The answer of ingress-nginx for a path that it refuses.
pub(super) fn refusal(route: &Key) -> Rule {
    Rule::answering(route.clone(), Filter::Respond(StatusCode::SERVICE_UNAVAILABLE))
}

fn is_own(input: &Value, reader: &mut Reader) -> bool {
    let named = input["spec"]["ingressClassName"].as_str().or(input["annotations"][INGRESS_CLASS].as_str());
    let classes = reader.naming(Kind::IngressClass, "", "");
    let is_meant = |(name, class): &&(Name, Value)| match named {
        Some(named) => named == &*name.name,
        None => class["annotations"][DEFAULT_CLASS] == "true",
    };
    // Of several default classes, the newest counts, as in admission.
    classes.iter().rfind(is_meant).is_some_and(|(_, class)| class["spec"]["controller"] == pod::CONTROLLER)
}

impl Ingress {
    /// None if the Ingress does not exist.
    pub(super) fn new(key: &Key, inputs: &Inputs) -> Option<Self> {
        let (input, mut reader) = (inputs.get(key)?, Reader::new(inputs));
        if !is_own(&input, &mut reader) {
            return Some(Ingress { dependencies: reader.finish(), ..Ingress::default() });
        }
        let (spec, mut warnings) = (&input["spec"], Vec::new());
        let (switches, mut settings) = annotations::read(&key.name, &input, &mut warnings);
        let paths = || spec.items("rules").iter().flat_map(|rule| rule["http"].items("paths"));
        let patterns = paths().filter(|path| path.text("path").contains(OPERATORS)).count();
        let is_too_large = paths().count() + spec.items("rules").len() > 2 * MAX_PATHS
            || paths().count() > MAX_PATHS
            || patterns > MAX_PATTERNS;
        if is_too_large {
            settings = Err(format!(
                "it has more than {MAX_PATHS} paths or {MAX_PATTERNS} regular expressions; split it"
            ));
        }
        if let Err(error) = &settings {
            warnings.push(Problem::new("Refused", format!("Requests for this Ingress get 503: {error}")));
        }
        let mut builder = Builder { key, switches, settings: settings.ok(), reader, warnings };
        let sites = builder.sites(spec, is_too_large);
        let Builder { settings, reader, mut warnings, .. } = builder;
        for path in sites.iter().flat_map(|site| &site.paths).filter(|path| path.text.contains(OPERATORS)) {
            if let Some(Err(error)) = switches.uses_regex.then(|| path.pattern()) {
                let message = format!("Requests for the path {:?} get 503; change it: {error}", path.text);
                warnings.push(Problem::new("Refused", message));
            }
        }
        warnings.dedup();
        let passwords = settings.iter().flat_map(|settings| &settings.guards).find_map(|guard| match guard {
            Filter::BasicAuth(auth) => Some(auth.secret.clone()),
            _ => None,
        });
        let shares =
            input["annotations"].text(SHARE).split(',').map(str::trim).filter(|name| !name.is_empty());
        Some(Ingress {
            dependencies: reader.finish(),
            is_own: true,
            created: created(&input),
            has_address: input["hasAddress"] == true,
            shares: shares.map(str::to_owned).collect(),
            switches,
            canary: settings.and_then(|settings| settings.canary),
            passwords,
            sites,
            warnings,
        })
    }

    pub(super) fn site(&self, host: &str) -> Option<usize> {
        self.sites.binary_search_by(|site| (*site.host).cmp(host)).ok()
    }
}

/// The wildcard that covers a host in an Ingress.
pub(super) fn wildcard(host: &str) -> Option<String> {
    host.split_once('.').filter(|(label, _)| *label != "*").map(|(_, domain)| format!("*.{domain}"))
}

struct Builder<'a> {
    key: &'a Key,
    switches: Switches,
    /// None if the Ingress is refused.
    settings: Option<Settings>,
    reader: Reader<'a>,
    warnings: Vec<Problem>,
}

impl Builder<'_> {
    fn sites(&mut self, spec: &Value, is_too_large: bool) -> Box<[Site]> {
        let switches = self.switches;
        let mut hosts: BTreeMap<String, Vec<Path>> = BTreeMap::new();
        for rule in spec.items("rules").iter().take(2 * MAX_PATHS) {
            let paths = hosts.entry(rule.text("host").to_owned()).or_default();
            if is_too_large {
                paths.push(Path::new("/", PathKind::Prefix, refusal(self.key)));
            } else {
                paths.extend(rule["http"].items("paths").iter().map(|path| self.path(path)));
            }
        }
        if let Some(backend) = spec.get("defaultBackend") {
            if hosts.is_empty() {
                hosts.insert(String::new(), Vec::new());
            }
            let rule = self.rule(backend, "/", false);
            hosts.values_mut().for_each(|paths| paths.push(Path::new("/", PathKind::Default, rule.clone())));
        } else if let Some(settings) = self.settings.as_ref().filter(|settings| settings.is_redirect) {
            let filters = settings.guards.iter().chain(&settings.filters).cloned().collect();
            let rule = Rule { filters, ..Rule::of(self.key.clone()) };
            let without_paths = hosts.values_mut().filter(|paths| paths.is_empty());
            without_paths.for_each(|paths| paths.push(Path::new("/", PathKind::Default, rule.clone())));
        }
        if let Some(root) = self.settings.as_ref().and_then(|settings| settings.app_root.as_ref()) {
            let rule = Rule::answering(self.key.clone(), root.clone());
            hosts.values_mut().for_each(|paths| paths.push(Path::new("/", PathKind::Root, rule.clone())));
        }
        let named = hosts.keys().filter(|host| switches.redirects_www && is_exact(host));
        for host in named.cloned().collect::<Vec<_>>() {
            let alias = host.strip_prefix("www.").map_or_else(|| format!("www.{host}"), str::to_owned);
            let location =
                Location::Edited { is_https: None, host: Some(host.into()), port: None, path: None };
            let rule = redirect(self.key, StatusCode::PERMANENT_REDIRECT, location);
            hosts.entry(alias).or_insert_with(|| vec![Path::new("/", PathKind::Alias, rule)]);
        }

        // The first entry for each name; one without hosts is for all.
        let mut secrets: BTreeMap<&str, &str> = BTreeMap::new();
        for tls in spec.items("tls").iter().rev() {
            let hosts = tls.texts("hosts");
            let hosts = if hosts.is_empty() { vec![""] } else { hosts };
            secrets.extend(hosts.into_iter().map(|host| (host, tls.text("secretName"))));
        }
        let first = spec.items("tls").iter().map(|tls| tls.text("secretName")).find(|name| !name.is_empty());
        let own_secret = format!("{}-tls", self.key.name.name);
        if switches.is_acme && !hosts.keys().all(|host| is_exact(host)) {
            let message = "Wildcards and rules without a host get no certificate by ACME; name each host";
            self.warnings.push(Problem::new("CertificateImpossible", message));
        }
        let site = |(host, mut paths): (String, Vec<Path>)| {
            paths.shrink_to_fit();
            let secret = secrets.get(&*host).or_else(|| secrets.get(&*wildcard(&host)?)).or(secrets.get(""));
            let certificate = secret.filter(|name| !name.is_empty());
            let ordered = (switches.is_acme && is_exact(&host)).then_some(&*own_secret);
            let has_tls = secret.is_some() || ordered.is_some();
            // The certificate may cover hosts that its entry does not list.
            let certificate = certificate.copied().or(ordered).or(first.filter(|_| secret.is_none()));
            let certificate = certificate.map(|name| Name::new(&self.key.name.namespace, name));
            Site { host: host.into(), paths, has_tls, certificate, ..Site::default() }
        };
        hosts.into_iter().map(site).collect()
    }

    fn path(&mut self, spec: &Value) -> Path {
        let kind = match spec.text("pathType") {
            "Exact" => PathKind::Exact,
            "Prefix" => PathKind::Prefix,
            _ => PathKind::Specific,
        };
        let text = Some(spec.text("path")).filter(|path| !path.is_empty()).unwrap_or("/");
        Path::new(text, kind, self.rule(&spec["backend"], text, true))
    }

    fn rule(&mut self, backend: &Value, path: &str, may_rewrite: bool) -> Rule {
        let Some(settings) = &self.settings else { return refusal(self.key) };
        let service = Name::new(&self.key.name.namespace, backend["service"].text("name"));
        let port = &backend["service"]["port"];
        let port = match port.get("name").filter(|name| *name != "").or(port.get("number")) {
            Some(port) => self.reader.port(&service, port, "TCP"),
            None => Err(Problem::new("InvalidKind", "A backend is a resource; use a Service")),
        };
        let mut filters = if is_challenge(path) { Vec::new() } else { settings.guards.clone() };
        filters.extend(settings.filters.iter().cloned());
        let is_change = |rewrite: &Filter| *rewrite != Filter::RewritePath(PathEdit::Captures(path.into()));
        filters.extend(settings.rewrite.clone().filter(|rewrite| may_rewrite && is_change(rewrite)));
        let mut affinity = settings.affinity.clone();
        if let Some(affinity) =
            affinity.as_mut().filter(|one| one.path.is_none() && !self.switches.uses_regex)
        {
            affinity.path = annotations::cookie_attribute(path);
        }
        let backend = port.map(|port| {
            let (is_http2, tls) = (settings.is_http2 || port.is_http2(), settings.tls.clone());
            let upstream = Upstream { service, port: port.name.into(), is_http2, tls };
            Backend { weight: 1, upstream: Some(upstream), filters: Box::default() }
        });
        if let Err(problem) = &backend {
            self.warnings.push(problem.clone());
            filters.push(Filter::Respond(StatusCode::SERVICE_UNAVAILABLE));
        }
        Rule {
            filters: filters.into(),
            backends: backend.into_iter().collect(),
            timeouts: settings.timeouts,
            affinity,
            ..Rule::of(self.key.clone())
        }
    }
}
