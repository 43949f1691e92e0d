//! One Ingress: its hosts and their paths, regardless of other Ingresses.

use super::Implied;
use super::annotations::{self, Canary, Context, SHARE, ServiceSettings, Settings, Switches};
use crate::class::{Class, ClassInput, EXTERNAL_NAMES, is_separate};
use crate::input::IngressInput;
use crate::inputs::{DEFAULT_CLASS, Dependencies, Inputs, NGINX_PREFIX, Reader, is_exact};
use crate::json::{list, texts};
use crate::problem::Problem;
use crate::services::{SHARE_SERVICE, Service, WantedPort, no_port, service_named};
use crate::table::{
    Affinity, Backend, BackendTls, Block, Filter, Location, MAX_PATTERNS, PathEdit, PathMatch, Pattern,
    Redirect, Rule, Trust, Upstream,
};
use crate::{Key, Kind, Name, pod};
use http::StatusCode;
use skep_views::ingress::{self as spec, IngressSpec};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::{Arc, OnceLock};

/// The paths of one Ingress.
const MAX_PATHS: usize = 1000;
/// The namespaces with which an Ingress shares its hosts.
const MAX_SHARES: usize = 1000;
/// The hosts of an Ingress, times the locations of its snippets.
const MAX_LOCATIONS: usize = 2000;
/// The warnings about the paths of one Ingress.
const MAX_WARNINGS: usize = 20;
/// Where authentik's outposts serve logins, at the hosts of the applications that they guard.
const OUTPOST: &str = "/outpost.goauthentik.io";
/// How the names of cert-manager's Services for HTTP-01 begin.
const SOLVER: &str = "cm-acme-http-solver-";
/// What makes a path more than a text if it is read as a regular expression, apart from dots.
pub(super) const OPERATORS: [char; 10] = ['\\', '^', '$', '*', '+', '?', '(', '[', '{', '|'];

/// An Ingress; one of another class has no sites.
#[derive(Debug, Default)]
pub(crate) struct Ingress {
    pub(super) dependencies: Dependencies,
    pub(crate) is_own: bool,
    /// Its class, unless that has the shared address.
    pub(super) class: Option<Arc<str>>,
    pub(super) created: i64,
    /// Whether its status has an address, which it gets only while it holds all its hosts.
    pub(super) has_address: bool,
    /// The other namespaces that may use its hosts, or `*`.
    pub(super) shares: BTreeSet<String>,
    pub(super) switches: Switches,
    pub(super) canary: Option<Box<Canary>>,
    /// Whether all its paths are those of an outpost. It then joins the hosts of Ingresses whose logins its namespace checks.
    pub(super) is_outpost: bool,
    /// The namespace of the Service that checks its logins.
    pub(super) judge: Option<Arc<str>>,
    /// Whether an annotation for the whole host is not fulfilled.
    pub(super) closes_hosts: bool,
    /// The filter for all paths of its hosts.
    pub(super) of_host: Option<Filter>,
    /// The locations of its snippets, each with whether it wins against regular expressions.
    pub(super) locations: Vec<(PathMatch, bool, Arc<Rule>)>,
    /// The Secrets that its filters and backends read.
    pub(super) secrets: Vec<(Name, Purpose)>,
    /// The ConfigMaps with the CAs of its servers.
    pub(super) bundles: BTreeSet<Key>,
    /// Sorted by host.
    pub(super) sites: Box<[Site]>,
    pub(super) warnings: Vec<Problem>,
    /// What its filters and backends have without an annotation.
    pub(super) implied: BTreeSet<Implied>,
}

/// What a Secret of an Ingress is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Purpose {
    Certificate,
    /// A file of htpasswd.
    Users,
    /// Hashes by user.
    UserMap,
    /// The CAs of clients.
    Authorities,
    /// The CAs of a backend or a login server.
    Issuers,
    /// Perhaps the certificate that the gateway presents to such a server.
    Identity,
}

/// What an Ingress has for one host.
#[derive(Debug, Default)]
pub(super) struct Site {
    pub(super) host: Arc<str>,
    /// The update since which the Ingress claims the host.
    pub(super) since: u64,
    /// Whether the claim is granted.
    pub(super) is_held: bool,
    /// Whether its Secret is the first one of the host.
    pub(super) is_certifying: bool,
    /// Whether an older Ingress has one of its paths, with another effect.
    pub(super) is_shadowed: bool,
    pub(super) paths: Vec<Path>,
    pub(super) has_tls: bool,
    pub(super) certificate: Option<Name>,
}

#[derive(Clone, Debug)]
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

impl PathKind {
    /// Whether it is that of a path in a rule.
    pub(super) fn is_written(self) -> bool {
        matches!(self, PathKind::Exact | PathKind::Prefix | PathKind::Specific)
    }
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

fn is_outpost(path: &str) -> bool {
    path.strip_prefix(OUTPOST).is_some_and(|rest| rest.is_empty() || rest == "/")
}

/// The class of an Ingress, if that is one of Skep's.
fn own_class(input: &IngressInput, reader: &mut Reader) -> Option<(Name, ClassInput)> {
    let classes = reader.naming(Kind::IngressClass, "", "");
    let is_meant = |(name, class): &(Name, ClassInput)| match input.class_name() {
        Some(named) => named == &*name.name,
        None => class.annotations.is_true(DEFAULT_CLASS),
    };
    // Of several default classes, the newest counts, as in admission.
    classes
        .into_iter()
        .rfind(is_meant)
        .filter(|(_, class)| pod::is_ingress_controller(&class.spec.ingress_controller))
}

impl Ingress {
    /// None if the Ingress does not exist.
    pub(super) fn new(key: &Key, inputs: &Inputs) -> Option<Self> {
        let (mut input, mut reader) = (inputs.get::<IngressSpec>(key)?, Reader::new(inputs));
        let Some((class_name, class)) = own_class(&input, &mut reader) else {
            return Some(Ingress { dependencies: reader.finish(), ..Ingress::default() });
        };
        let separate = is_separate(&class_name.name, &class, &inputs.earlier).then_some(class_name.name);
        let (class, is_for_nginx) = (Class(&class.annotations), annotations::is_for_nginx(&input));
        input.annotations = annotations::with_defaults(&input.annotations, class);
        let (spec, mut warnings) = (&input.spec, Vec::new());
        let mut context = Context { name: &key.name, input: &input, class, reader: &mut reader };
        let (switches, mut settings) = annotations::read(&mut context, is_for_nginx, &mut warnings);
        let (names, locations) =
            settings.as_ref().map_or((1, 0), |one| (1 + one.aliases.len(), one.locations.len()));
        let patterns = input.paths().filter(|path| path.path.contains(OPERATORS)).count();
        let is_too_large = input.paths().count() + spec.rules.len() > 2 * MAX_PATHS
            || input.paths().count() * names > MAX_PATHS
            || (spec.rules.len() + names) * locations > MAX_LOCATIONS
            || patterns > MAX_PATTERNS;
        if is_too_large {
            settings = Err(format!(
                "it has more than {MAX_PATHS} paths or {MAX_PATTERNS} regular expressions; split it"
            ));
        }
        if let Err(error) = &settings {
            warnings.push(Problem::new("Refused", format!("Requests for this Ingress get 503: {error}")));
        }
        let is_for_traefik = annotations::is_for_traefik(&input);
        let mut builder = Builder {
            key,
            input: &input,
            class,
            switches,
            is_for_traefik,
            settings: settings.ok(),
            services: BTreeMap::new(),
            reader,
            warnings,
        };
        let sites = builder.sites(spec, is_too_large);
        let Builder { settings, services, reader, mut warnings, .. } = builder;
        for path in sites.iter().flat_map(|site| &site.paths).filter(|path| path.text.contains(OPERATORS)) {
            if let Some(Err(error)) = switches.uses_regex.then(|| path.pattern()) {
                let message = format!("Requests for the path {:?} get 503; change it: {error}", path.text);
                warnings.push(Problem::new("Refused", message));
            }
        }
        warnings.dedup();
        warnings.truncate(MAX_WARNINGS);
        let mut shares: BTreeSet<String> =
            list(input.annotations.text(SHARE)).take(MAX_SHARES + 1).map(str::to_owned).collect();
        if shares.len() > MAX_SHARES {
            shares.clear();
            warnings.push(Problem::new(
                "AnnotationIgnored",
                format!("{SHARE} has more than {MAX_SHARES} names; use fewer, or *"),
            ));
        }
        let mut ingress = Ingress {
            dependencies: reader.finish(),
            is_own: true,
            class: separate,
            created: input.created,
            has_address: input.has_address,
            shares,
            switches,
            closes_hosts: switches.guards_hosts && settings.is_none(),
            sites,
            warnings,
            ..Ingress::default()
        };
        for service in services.values().flatten().filter(|_| settings.is_some()) {
            ingress.keep_references(&service.filter, service.tls.as_ref());
        }
        settings.into_iter().for_each(|settings| ingress.keep(key, settings));
        Some(ingress)
    }

    /// Notes the Secrets, ConfigMaps and login servers that filters and the TLS to a backend need.
    fn keep_references<'a>(
        &mut self,
        filters: impl IntoIterator<Item = &'a Filter>,
        tls: Option<&'a BackendTls>,
    ) {
        let mut servers = Vec::from_iter(tls);
        for filter in filters {
            filter.visit(&mut |filter| match filter {
                Filter::BasicAuth(auth) => self
                    .secrets
                    .push((auth.secret.clone(), if auth.is_map { Purpose::UserMap } else { Purpose::Users })),
                Filter::ClientCertificate(check) => {
                    self.secrets.push((check.secret.clone(), Purpose::Authorities))
                }
                Filter::ExternalAuth(auth) => {
                    servers.extend((auth.server.scheme_str() == Some("https")).then_some(&auth.tls));
                    self.judge = auth.service.as_ref().map(|one| one.service.namespace.clone())
                }
                _ => {}
            });
        }
        for tls in servers {
            self.secrets.extend(tls.certificate.clone().map(|name| (name, Purpose::Identity)));
            match tls.trust.clone() {
                Trust::Anybody => {}
                Trust::ConfigMaps(names) => {
                    self.bundles.extend(names.into_iter().map(|name| Key { kind: Kind::ConfigMap, name }))
                }
                Trust::Secrets(names) => {
                    self.secrets.extend(names.into_iter().map(|name| (name, Purpose::Issuers)))
                }
            }
        }
    }

    /// Keeps the settings that its rules do not have.
    fn keep(&mut self, key: &Key, settings: Settings) {
        self.keep_references(settings.guards.iter().chain(&settings.of_host), settings.tls.as_ref());
        if settings.implied.contains(&Implied::Verification) {
            self.keep_references([], Some(&BackendTls { trust: Trust::system(), ..BackendTls::unchecked() }));
        }
        let mut paths = self.sites.iter().flat_map(|site| &site.paths).peekable();
        let is_plain =
            settings.of_host.is_empty() && settings.locations.is_empty() && !self.switches.uses_regex;
        self.is_outpost = is_plain && paths.peek().is_some() && paths.all(|path| is_outpost(&path.text));
        let rule = |filters: Vec<Filter>| Arc::new(Rule { filters: filters.into(), ..Rule::of(key.clone()) });
        self.locations = settings
            .locations
            .into_iter()
            .map(|one| (one.path, one.is_preferred, rule(one.filters)))
            .collect();
        (self.of_host, self.canary) = (Block::of(settings.of_host), settings.canary);
        self.implied = settings.implied;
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
    input: &'a IngressInput,
    class: Class<'a>,
    switches: Switches,
    is_for_traefik: bool,
    /// None if the Ingress is refused.
    settings: Option<Settings>,
    /// What the annotations of its Services ask for.
    services: BTreeMap<Name, Result<Rc<ServiceSettings>, Problem>>,
    reader: Reader<'a>,
    warnings: Vec<Problem>,
}

impl Builder<'_> {
    fn sites(&mut self, spec: &IngressSpec, is_too_large: bool) -> Box<[Site]> {
        let switches = self.switches;
        let mut hosts: BTreeMap<String, Vec<Path>> = BTreeMap::new();
        for rule in spec.rules.iter().take(2 * MAX_PATHS) {
            let paths = hosts.entry(rule.host.to_string()).or_default();
            if is_too_large {
                paths.push(Path::new("/", PathKind::Prefix, refusal(self.key)));
            } else {
                paths.extend(rule.paths.iter().map(|path| self.path(path)));
            }
        }
        if let Some(backend) = &spec.default_backend {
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
        let first = spec.rules.first().and_then(|rule| hosts.get(rule.host.as_str())).cloned();
        for alias in self.settings.iter().flat_map(|settings| &settings.aliases) {
            hosts.entry(alias.clone()).or_insert_with(|| first.clone().unwrap_or_default());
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
        for tls in spec.tls.iter().rev() {
            let hosts = texts(&tls.hosts);
            let hosts = if hosts.is_empty() { vec![""] } else { hosts };
            secrets.extend(hosts.into_iter().map(|host| (host, tls.secret_name.as_str())));
        }
        let first = spec.tls.iter().map(|tls| tls.secret_name.as_str()).find(|name| !name.is_empty());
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
            let has_tls = secret.is_some() || ordered.is_some() || switches.is_secure;
            // The certificate may cover hosts that its entry does not list.
            let certificate = certificate.copied().or(ordered).or(first.filter(|_| secret.is_none()));
            let certificate = certificate.map(|name| Name::new(&self.key.name.namespace, name));
            Site { host: host.into(), paths, has_tls, certificate, ..Site::default() }
        };
        hosts.into_iter().map(site).collect()
    }

    fn path(&mut self, spec: &spec::Path) -> Path {
        let text = Some(spec.path.as_str()).filter(|path| !path.is_empty()).unwrap_or("/");
        let router = self.switches.router;
        let kind = match spec.path_type.as_str() {
            "Exact" => PathKind::Exact,
            "Prefix" if router.has_text_prefixes && !text.ends_with('/') => PathKind::Specific,
            "Prefix" => PathKind::Prefix,
            _ if router.has_exact_paths => PathKind::Exact,
            _ => PathKind::Specific,
        };
        Path::new(text, kind, self.rule(&spec.backend, text, true))
    }

    /// Reads the annotations of a Service, once for all paths.
    fn service_settings(&mut self, name: &Name, service: &Service) -> Result<Rc<ServiceSettings>, Problem> {
        let mut context =
            Context { name: &self.key.name, input: self.input, class: self.class, reader: &mut self.reader };
        let refused = |fault: &str| {
            Problem::new("Refused", format!("Requests for the Service {name} get 503: {fault}"))
        };
        let read = || {
            let settings = ServiceSettings::read(service, &mut context).map_err(|fault| refused(&fault))?;
            let skips_checks = self.switches.is_canary || self.switches.is_passthrough;
            if skips_checks && (settings.filter.is_some() || settings.tls.is_some()) {
                let message = format!(
                    "The Service {name} gets no requests: its Middlewares and ServersTransport cannot apply to a canary or with \
                     ssl-passthrough; remove one of the two"
                );
                return Err(Problem::new("Refused", message));
            }
            if !settings.ignored.is_empty() {
                let all = settings.ignored.join(", ");
                let message = format!(
                    "These settings of the Service {name} have no effect; change or remove them: {all}"
                );
                self.warnings.push(Problem::new("AnnotationIgnored", message));
            }
            Ok(Rc::new(settings))
        };
        self.services.entry(name.clone()).or_insert_with(read).clone()
    }

    /// Adds the protocol that the Ingress and its Services ask for; `is_usual` says whether the port suggests TLS.
    fn with_protocol(
        &mut self,
        mut upstream: Upstream,
        services: &[Rc<ServiceSettings>],
        is_usual: bool,
    ) -> Upstream {
        let Some(settings) = &mut self.settings else { return upstream };
        upstream.is_http2 |= settings.is_http2 || services.iter().any(|one| one.is_http2);
        if settings.is_tls || services.iter().find_map(|one| one.is_tls).unwrap_or(is_usual) {
            // One that verifies comes first.
            let asked = settings.tls.iter().chain(services.iter().filter_map(|one| one.tls.as_ref()));
            let mut tls = asked
                .min_by_key(|tls| tls.trust == Trust::Anybody)
                .cloned()
                .unwrap_or_else(BackendTls::unchecked);
            // Traefik verifies each backend. One outside the cluster is verified whatever the former controller was.
            let was_of_traefik = !self.switches.was_of_nginx
                && (self.is_for_traefik || services.iter().any(|one| one.is_tls.is_some()));
            let is_decided = tls.trust != Trust::Anybody
                || services.iter().any(|one| one.tls.is_some())
                || !self.input.annotations.text(&format!("{NGINX_PREFIX}proxy-ssl-verify")).is_empty()
                    && settings.tls.is_some();
            if (was_of_traefik || upstream.external.is_some())
                && !is_decided
                && annotations::verifies_servers(self.input)
            {
                tls.trust = Trust::system();
                settings.implied.insert(Implied::Verification);
            }
            if tls.trust != Trust::Anybody && tls.server_name.is_empty() {
                tls.server_name = match &upstream.external {
                    Some((host, _)) => host.trim_end_matches('.').to_owned(),
                    None => format!("{}.{}.svc", upstream.service.name, upstream.service.namespace),
                };
            }
            upstream.tls = Some(Arc::new(tls));
        }
        upstream
    }

    /// Where the requests for a path go. An ExternalName for a Service of the cluster stands for that Service. Adds the settings of both
    /// to `services`.
    fn upstream(
        &mut self,
        backend: &spec::Backend,
        path: &str,
        services: &mut Vec<Rc<ServiceSettings>>,
    ) -> Result<Upstream, Problem> {
        let invalid = |message: String| Problem::new("InvalidKind", message);
        let backend = backend
            .service
            .as_ref()
            .ok_or_else(|| invalid("A backend is a resource; use a Service".to_owned()))?;
        let own = &*self.key.name.namespace;
        let mut name = Name::new(own, &backend.name);
        let mut wanted = match (backend.port.name.as_str(), backend.port.number) {
            ("", Some(number)) => WantedPort::Number(number),
            // The API server refuses this, but the check before a migration also reads files.
            ("", None) => {
                return Err(invalid(format!(
                    "The backend {name} has no valid port; give it a name or a number"
                )));
            }
            (name, _) => WantedPort::Name(name),
        };
        let mut service = self.reader.service(&name)?;
        services.push(self.service_settings(&name, &service)?);
        if let Some(host) = service.external_name.clone() {
            let listed = service.port(wanted, "TCP").map(|port| port.target.unwrap_or(port.number));
            let number = listed.or(wanted.number());
            let number = number.ok_or_else(|| no_port(&name, wanted, "TCP"))?;
            let inner = service_named(&host).and_then(|name| Some((self.reader.service(&name).ok()?, name)));
            let is_unchanged = |settings: &Settings| {
                let rewrites = |filter: &Filter| filter.any(&|one| matches!(one, Filter::RewriteTarget(_)));
                settings.rewrite.is_none()
                    && settings.of_host.is_empty()
                    && !settings.guards.iter().any(rewrites)
            };
            let is_login = is_outpost(path)
                && services.iter().all(|one| one.filter.is_none())
                && !self.switches.uses_regex
                && self.settings.as_ref().is_some_and(is_unchanged);
            let is_allowed = |(service, name): &(Rc<Service>, Name)| {
                service.external_name.is_none()
                    && (&*name.namespace == own
                        || service.is_shared_with(own)
                        || is_login && ["outpost", "authentik"].iter().any(|word| name.name.contains(word)))
            };
            match inner.filter(is_allowed) {
                Some(inner) => {
                    ((service, name), wanted) = (inner, WantedPort::Number(number));
                    services.push(self.service_settings(&name, &service)?);
                }
                None if self.class.allows_external_names() => {
                    let upstream =
                        Upstream { external: Some((host.into(), number)), ..Upstream::of(name, "") };
                    let is_usual = self.is_for_traefik && number == 443;
                    return Ok(self.with_protocol(upstream, services, is_usual));
                }
                None => {
                    let message = format!(
                        "The Service {name} is an ExternalName; set {EXTERNAL_NAMES} of the IngressClass to true, or list this \
                         namespace in {SHARE_SERVICE} of the Service to which it leads"
                    );
                    return Err(Problem::new("InvalidKind", message));
                }
            }
        }
        let port = service.port_or_target(wanted).ok_or_else(|| no_port(&name, wanted, "TCP"))?;
        let is_for_traefik = self.is_for_traefik || services.iter().any(|one| one.tls.is_some());
        let is_usual = is_for_traefik && (port.number == 443 || port.name.starts_with("https"));
        let upstream = Upstream { is_http2: port.is_http2(), ..port.upstream(name) };
        Ok(self.with_protocol(upstream, services, is_usual))
    }

    fn rule(&mut self, backend: &spec::Backend, path: &str, may_rewrite: bool) -> Rule {
        let mut services = Vec::new();
        let mut upstream = self.upstream(backend, path, &mut services);
        let sticky = services.iter().find_map(|service| service.cookie.clone());
        let Some(mut settings) = self.settings.as_ref() else { return refusal(self.key) };
        // cert-manager may add its solver to the Ingress of a site, whose redirect, rewrite or protocol would fail the challenge.
        let plain = Settings { timeouts: settings.timeouts, ..Settings::default() };
        if is_challenge(path)
            && backend.service.as_ref().is_some_and(|service| service.name.starts_with(SOLVER))
        {
            settings = &plain;
            upstream = upstream.map(|upstream| Upstream { is_http2: false, tls: None, ..upstream });
        }
        let mut filters = if is_challenge(path) { Vec::new() } else { settings.guards.clone() };
        filters.extend(services.iter().filter_map(|service| service.filter.clone()));
        filters.extend(settings.filters.iter().cloned());
        let is_change = |rewrite: &Filter| *rewrite != Filter::RewritePath(PathEdit::Captures(path.into()));
        filters.extend(settings.rewrite.clone().filter(|rewrite| may_rewrite && is_change(rewrite)));
        let mut affinity = settings.affinity.clone();
        if let Some(affinity) =
            affinity.as_mut().filter(|one| one.path.is_none() && !self.switches.uses_regex)
        {
            affinity.path = annotations::cookie_attribute(path);
        }
        let sticky =
            sticky.map(|cookie| Affinity { cookie, path: None, attributes: String::new(), is_secure: None });
        let backend =
            upstream.map(|upstream| Backend { weight: 1, upstream: Some(upstream), filters: Box::default() });
        if let Err(problem) = &backend {
            self.warnings.push(problem.clone());
            filters.push(Filter::Respond(StatusCode::SERVICE_UNAVAILABLE));
        }
        Rule {
            filters: filters.into(),
            backends: backend.into_iter().collect(),
            timeouts: settings.timeouts,
            affinity: affinity.or(sticky.map(Box::new)),
            ..Rule::of(self.key.clone())
        }
    }
}
