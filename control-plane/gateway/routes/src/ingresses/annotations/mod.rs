//! The annotations of ingress-nginx, in that controller's meaning. Errors are phrases for an event.

mod auth;
mod foreign;
mod middlewares;
mod service;
mod snippet;
mod template;
mod tls;
mod traefik;
mod unknown;

pub(super) use service::ServiceSettings;
pub(super) use snippet::Location as SnippetLocation;

use super::Implied;
use crate::class::{AUTH_CA, Class};
use crate::controllers::is_of_controller;
use crate::input::{AnnotationMap, IngressInput};
use crate::inputs::{ACME, NGINX_PREFIX, OWN_PREFIX, Reader};
use crate::json::list;
use crate::pod::{CLASS, HSTS, HTTPS_REDIRECT, VERIFY_SERVERS};
use crate::problem::Problem;
use crate::services::TRAEFIK_PREFIX;
use crate::table::{
    Affinity, BackendTls, Block, Collection, Condition, Cors, Filter, Header, HeaderEdit, HeaderTarget,
    Location, Part, PathEdit, Pattern, RateLimit, Redirect, Sources, Test, Timeouts, ValueMatch, is_reserved,
    networks,
};
use crate::{Name, rate_limit};
use foreign::{Foreign, MIDDLEWARES, Router};
use http::{HeaderName, HeaderValue, StatusCode, Uri};
use skep_object::names::dns1123_subdomain;
use skep_object::well_known::INGRESS_CLASS;
use snippet::{Snippet, Snippets};
use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use unknown::Loss;

/// The namespaces that may use the hosts of an Ingress as well.
pub(super) const SHARE: &str = "gateway.skep.dev/share-hosts-with";

/// Maximum length of the values that each path gets a copy of.
const MAX_COPIED: usize = 1024;
/// Maximum number of captures in a new path.
const MAX_CAPTURES: usize = 9;

/// Maximum number of further names of a host.
const MAX_ALIASES: usize = 32;

/// The defaults of ingress-nginx for `Strict-Transport-Security` and `proxy-body-size`.
const NGINX_HSTS: &str = "max-age=31536000; includeSubDomains";
const NGINX_BODY_SIZE: u64 = 1 << 20;

/// The annotations that apply to all Ingresses of a host.
const OF_HOST: [&str; 2] = ["auth-tls-secret", "server-snippet"];

/// An Ingress, and what its annotations may refer to.
pub(super) struct Context<'a, 'r> {
    pub(super) name: &'a Name,
    pub(super) input: &'a IngressInput,
    pub(super) class: Class<'a>,
    pub(super) reader: &'a mut Reader<'r>,
}

impl Context<'_, '_> {
    /// The Secret that a text names, if the Ingress may use it.
    fn secret(&self, text: &str) -> Option<Name> {
        let own = &*self.name.namespace;
        let (namespace, name) = text.split_once('/').unwrap_or((own, text));
        Some(Name::new(namespace, name))
            .filter(|secret| !name.is_empty() && (namespace == own || self.class.shares(secret)))
    }
}

/// What the annotations of an Ingress ask for.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Settings {
    /// Filters that decide about access, and then the others.
    pub(super) guards: Vec<Filter>,
    pub(super) filters: Vec<Filter>,
    /// Filters for all paths of its hosts, also those of other Ingresses.
    pub(super) of_host: Vec<Filter>,
    pub(super) locations: Vec<SnippetLocation>,
    /// Further names of its first host.
    pub(super) aliases: Vec<String>,
    pub(super) timeouts: Timeouts,
    pub(super) affinity: Option<Box<Affinity>>,
    pub(super) is_http2: bool,
    pub(super) is_tls: bool,
    /// How backends with TLS are verified.
    pub(super) tls: Option<BackendTls>,
    pub(super) rewrite: Option<Filter>,
    /// Whether one of the filters redirects all requests.
    pub(super) is_redirect: bool,
    pub(super) app_root: Option<Filter>,
    pub(super) canary: Option<Box<Canary>>,
    /// What it has without an annotation.
    pub(super) implied: BTreeSet<Implied>,
}

/// Annotations that hold even if the Ingress is refused, since they decide which requests are its own.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Switches {
    pub(super) uses_regex: bool,
    /// Whether HTTP is redirected to HTTPS; none if that depends on TLS for the host.
    pub(super) redirects: Option<bool>,
    /// Whether no annotation or class asks for that redirect.
    pub(super) implies_redirect: bool,
    /// Whether ingress-nginx served it, so that it has the defaults of that controller.
    pub(super) was_of_nginx: bool,
    pub(super) redirects_www: bool,
    pub(super) is_passthrough: bool,
    pub(super) is_canary: bool,
    pub(super) is_acme: bool,
    /// Whether its hosts have TLS even without `spec.tls`.
    pub(super) is_secure: bool,
    /// Whether it has an annotation for the whole host. If the Ingress is refused, so is the host.
    pub(super) guards_hosts: bool,
    pub(super) router: Router,
}

#[derive(Debug, PartialEq)]
pub(super) struct Canary {
    /// In their order, each with whether the canary gets the request.
    pub(super) conditions: Vec<(Condition, bool)>,
    pub(super) weight: u32,
    pub(super) total: u32,
}

/// The annotations of ingress-nginx that have not been read yet, without their prefix.
struct Annotations<'a>(BTreeMap<&'a str, &'a str>);

/// The annotations of an Ingress, and the defaults of its class.
pub(super) fn with_defaults(own: &AnnotationMap, class: Class) -> AnnotationMap {
    let has = |name: &str| own.get(&format!("{NGINX_PREFIX}{name}"));
    // Annotations that belong together come from the same object.
    let has_login =
        has("auth-url").is_some() || has("enable-global-auth").is_some_and(|value| value == "false");
    let has_list = has("allowlist-source-range").or(has("whitelist-source-range")).is_some();
    let is_replaced = |key: &str| match key.trim_start_matches(NGINX_PREFIX) {
        "allowlist-source-range" | "whitelist-source-range" => has_list,
        "auth-url" | "auth-method" | "auth-response-headers" | "auth-snippet" | AUTH_CA => has_login,
        name => has_login && name.starts_with("auth-signin"),
    };
    class.defaults().filter(|(key, _)| !is_replaced(key)).chain(own.iter()).collect()
}

/// Whether an Ingress was written for a controller, by the name of its class or by one of its own annotations.
fn is_for(input: &IngressInput, controller: &str, is_own: impl Fn(&str, &str) -> bool) -> bool {
    input.class_name().is_some_and(|class| class.contains(controller))
        || input.annotations.iter().any(|(key, value)| is_own(key, value))
}

pub(super) fn is_for_nginx(input: &IngressInput) -> bool {
    is_for(input, "nginx", |key, value| key.starts_with(NGINX_PREFIX) && !value.is_empty())
}

/// An empty annotation counts, too.
pub(super) fn is_for_traefik(input: &IngressInput) -> bool {
    is_for(input, "traefik", |key, _| key.starts_with(TRAEFIK_PREFIX))
}

/// Whether servers are verified without being asked for.
pub(super) fn verifies_servers(input: &IngressInput) -> bool {
    input.annotations.get(VERIFY_SERVERS) != Some("false")
}

/// Reads the annotations of an Ingress, and adds warnings about the ignored ones. Without settings, the Ingress is refused.
pub(super) fn read(
    context: &mut Context<'_, '_>,
    is_for_nginx: bool,
    warnings: &mut Vec<Problem>,
) -> (Switches, Result<Settings, String>) {
    let input = context.input;
    let all = input.annotations.iter().map(|(key, value)| (key, value.trim()));
    // An empty value counts as missing, but an empty list of clients admits nobody.
    let all = all.filter(|(key, value)| !value.is_empty() || key.ends_with("list-source-range"));
    let (mut nginx, mut others, mut ignored) = (Annotations(BTreeMap::new()), BTreeMap::new(), Vec::new());
    for (key, value) in all {
        let is_own = [ACME, HTTPS_REDIRECT, VERIFY_SERVERS].contains(&key)
            && matches!(value, "true" | "false")
            || [SHARE, HSTS, AUTH_CA].contains(&key)
            || rate_limit::ANNOTATIONS.iter().any(|(own, _)| *own == key);
        match key.strip_prefix(NGINX_PREFIX) {
            Some(name) => _ = nginx.0.insert(name, value),
            None if is_of_controller(key) => _ = others.insert(key, value),
            None if key.starts_with(OWN_PREFIX) && !is_own => ignored.push(key.to_owned()),
            None => {}
        }
    }
    let (mut foreign, mut snippets) = (Foreign::new(&mut others), Snippets::default());
    let middlewares = foreign.add_all(MIDDLEWARES, others.remove(MIDDLEWARES).unwrap_or_default(), context);
    let mut switches = nginx.switches(is_for_nginx, &foreign, input);
    let certificates = match others.remove(traefik::TLS_OPTIONS) {
        None if switches.router.is_plain_only => Ok(Vec::new()),
        reference => traefik::tls_options(reference, context, warnings),
    };
    switches.guards_hosts |= !certificates.as_ref().is_ok_and(Vec::is_empty);
    let settings = middlewares.and(certificates).and_then(|certificates| {
        traefik::check_ingress_routes(context, warnings)?;
        let mut settings = nginx.settings(context, switches, is_for_nginx, foreign, &mut snippets)?;
        settings.of_host = [certificates, settings.of_host].concat();
        let rest = nginx.0.iter().map(|(name, value)| (format!("{NGINX_PREFIX}{name}"), value));
        for (key, value) in rest.chain(others.iter().map(|(key, value)| ((*key).to_owned(), value))) {
            match unknown::loss(&key, value) {
                Loss::Nothing => {}
                Loss::Feature => ignored.push(key),
                Loss::Protection => return Err(unknown::refusal(&key)),
            }
        }
        let mut warn = |message: String| warnings.push(Problem::new("AnnotationIgnored", message));
        if switches.is_canary && !settings.guards.is_empty() && has_own_guards(context) {
            warn("A canary has the authentication, source ranges, rate limits and CORS of its main Ingress; set them there".to_owned());
        }
        if switches.is_passthrough && settings.guards.iter().chain(&settings.of_host).any(Filter::needs_request) {
            warn("With ssl-passthrough, the gateway cannot check requests, so it closes connections by TLS; remove that annotation or the check".to_owned());
        }
        if !ignored.is_empty() {
            warn(format!("These annotations are unknown, invalid or without effect; change or remove them: {}", ignored.join(", ")));
        }
        if !snippets.ignored.is_empty() {
            warn(format!("These directives of snippets have no effect; remove them: {}", snippets.ignored.join(", ")));
        }
        Ok(settings)
    });
    (switches, settings)
}

/// Whether an Ingress has further annotations than those of a canary and of its class.
fn has_own_guards(context: &Context<'_, '_>) -> bool {
    context.input.annotations.iter().any(|(key, value)| {
        !key.contains("/canary") && key != INGRESS_CLASS && context.class.0.get(key) != Some(value)
    })
}

fn invalid(key: &str, text: &str, wanted: &str) -> String {
    format!("{NGINX_PREFIX}{key} is {text:?}; it must be {wanted}")
}

/// A size in the syntax of nginx.
fn size(text: &str) -> Option<u64> {
    let units = [('k', 1 << 10), ('m', 1 << 20), ('g', 1 << 30), ('b', 1)];
    let text = text.to_ascii_lowercase();
    let scaled = units.into_iter().find_map(|(unit, factor)| Some((text.strip_suffix(unit)?, factor)));
    let (number, factor) = scaled.unwrap_or((&text, 1));
    number.parse::<u64>().ok()?.checked_mul(factor)
}

/// A list of statuses from 400 on.
fn error_statuses(text: &str) -> Option<Arc<[StatusCode]>> {
    let status = |text: &str| text.parse().ok().filter(|status| *status >= StatusCode::BAD_REQUEST);
    Some(list(text).map(status).collect::<Option<BTreeSet<StatusCode>>>()?.into_iter().collect())
}

/// A value of a header without variables of nginx.
fn plain(text: &str) -> Option<HeaderValue> {
    text.parse().ok().filter(|_| !text.contains('$'))
}

fn url(text: &str) -> Option<Uri> {
    let url: Uri = text.parse().ok().filter(|_| text.len() <= MAX_COPIED && !text.contains('$'))?;
    (matches!(url.scheme_str(), Some("http" | "https")) && url.host().is_some()).then_some(url)
}

/// The target of `rewrite-target` as a template for captures.
fn template(target: &str) -> Option<String> {
    let mut parts = target.split('$');
    let mut template = parts.next()?.to_owned();
    for part in parts {
        let (digit, rest) = part.split_at_checked(1).filter(|(digit, _)| digit.parse::<u8>().is_ok())?;
        template += &format!("${{{digit}}}{rest}");
    }
    let is_path = target.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'#');
    let is_small = target.len() <= MAX_COPIED && target.matches('$').count() <= MAX_CAPTURES;
    (is_path && is_small && target.starts_with(['/', '$'])).then_some(template)
}

/// A redirect to the scheme, host and port of a URL.
fn redirect_to(origin: &str, status: StatusCode, path: Option<PathEdit>) -> Option<Filter> {
    let url = url(origin).filter(|url| url.path_and_query().is_none_or(|rest| rest == "/"))?;
    let (is_https, host) = (Some(url.scheme_str() == Some("https")), Some(url.host()?.into()));
    let location = Location::Edited { is_https, host, port: url.port_u16(), path };
    Some(Filter::Redirect(Box::new(Redirect { status, location })))
}

/// The filter for `rewrite-target`. For a URL, nginx answers with a redirect.
fn rewrite(target: &str) -> Option<Filter> {
    let edit = |path: &str| template(path).map(|template| PathEdit::Captures(template.into()));
    let Some((scheme, rest)) = target.split_once("://").filter(|_| target.starts_with("http")) else {
        return edit(target).map(Filter::RewritePath);
    };
    let (authority, path) = rest.find(['/', '$']).map_or((rest, "/"), |at| rest.split_at(at));
    redirect_to(&format!("{scheme}://{authority}"), StatusCode::FOUND, Some(edit(path)?))
}

/// The filter for the header `Strict-Transport-Security`.
fn hsts(text: &str) -> Result<Option<Filter>, String> {
    if text.is_empty() {
        return Ok(None);
    }
    if !text.starts_with("max-age=") || text.len() > MAX_COPIED || plain(text).is_none() {
        return Err(format!("{HSTS} is {text:?}; write it like \"max-age=31536000; includeSubDomains\""));
    }
    Ok(fixed_header("strict-transport-security", text, HeaderTarget::Response).map(only_with_https))
}

/// The filter that sets a header to a text.
fn fixed_header(name: &str, text: &str, place: HeaderTarget) -> Option<Filter> {
    let name = name.parse().ok().filter(|name| !is_reserved(name) && HeaderValue::from_str(text).is_ok())?;
    Some(Filter::Header(Arc::new(Header { name, value: [Part::Text(text.to_owned())].into(), place })))
}

fn only_with_https(filter: Filter) -> Filter {
    Block::filter(Some(Test::Equals([Part::Scheme].into(), "https".to_owned())), false, vec![filter])
}

impl<'a> Annotations<'a> {
    fn take(&mut self, key: &str) -> Option<&'a str> {
        self.0.remove(key)
    }

    /// As in ingress-nginx, a value that is no boolean of Go counts as missing.
    fn switch(&mut self, key: &str) -> Option<bool> {
        self.tuning(key, |text| match text {
            "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
            "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
            _ => None,
        })
    }

    fn parsed<T>(
        &mut self,
        key: &str,
        wanted: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<Option<T>, String> {
        self.take(key).map(|text| parse(text).ok_or_else(|| invalid(key, text, wanted))).transpose()
    }

    fn value<T: FromStr>(&mut self, key: &str, wanted: &str) -> Result<Option<T>, String> {
        self.parsed(key, wanted, |text| text.parse().ok())
    }

    fn number(&mut self, key: &str) -> Result<Option<u32>, String> {
        self.value(key, "a number")
    }

    /// A value that has no bearing on access. Like ingress-nginx, this ignores an invalid one; the annotation is then reported.
    fn tuning<T>(&mut self, key: &str, parse: impl Fn(&str) -> Option<T>) -> Option<T> {
        parse(self.0.get(key)?).inspect(|_| _ = self.take(key))
    }

    fn count(&mut self, key: &str) -> Option<u32> {
        self.tuning(key, |text| text.parse().ok())
    }

    fn seconds(&mut self, key: &str) -> Option<Duration> {
        self.count(key).map(|seconds| Duration::from_secs(seconds.into()))
    }

    fn snippet(&mut self, key: &str, snippets: &mut Snippets) -> Result<Snippet, String> {
        snippets
            .read(self.take(key).unwrap_or_default())
            .map_err(|fault| format!("{NGINX_PREFIX}{key} {fault}"))
    }

    fn switches(&mut self, is_for_nginx: bool, foreign: &Foreign, input: &IngressInput) -> Switches {
        let Foreign { is_secure, router, .. } = *foreign;
        let is_acme = input.annotations.is_true(ACME);
        let rewrites =
            self.0.get("rewrite-target").is_some_and(|target| input.paths().any(|one| one.path != *target));
        let own = input.annotations.text(HTTPS_REDIRECT).parse::<bool>().ok();
        let asked = self.switch("ssl-redirect").or(own).or((is_for_nginx || is_acme).then_some(true));
        let redirects = asked.unwrap_or(!foreign.allows_plain);
        // Skep's own class borrows the annotations of ingress-nginx, and charts often have those of several controllers.
        let class = input.class_name().unwrap_or_default();
        let was_of_nginx =
            class.contains("nginx") || is_for_nginx && class != CLASS && !is_for_traefik(input);
        let is_forced = self.switch("force-ssl-redirect") == Some(true) || is_secure;
        Switches {
            uses_regex: self.switch("use-regex") == Some(true) || rewrites || router.has_patterns,
            redirects: (is_forced || !redirects).then_some(is_forced),
            implies_redirect: asked.is_none() && redirects && !is_forced,
            was_of_nginx,
            redirects_www: self.switch("from-to-www-redirect") == Some(true),
            is_passthrough: self.switch("ssl-passthrough") == Some(true),
            is_canary: self.switch("canary") == Some(true),
            is_acme,
            is_secure: is_secure && !router.is_plain_only,
            router,
            guards_hosts: OF_HOST.iter().any(|key| self.0.contains_key(key)),
        }
    }

    /// The filters that decide about access, in the order of nginx. Preflight requests come without credentials.
    fn guards(
        &mut self,
        context: &mut Context<'_, '_>,
        snippets: &mut Snippets,
        implied: &mut BTreeSet<Implied>,
    ) -> Result<Vec<Filter>, String> {
        let (mut sources, limits, cors) = (self.sources()?, self.rate_limits()?, self.cors()?);
        let mut logins: Vec<Filter> = self
            .basic_auth(context)?
            .into_iter()
            .chain(self.external_auth(context, snippets, implied)?)
            .collect();
        if logins.len() <= 1
            && self.tuning("satisfy", |text| (text == "any").then_some(())).is_some()
            && !logins.is_empty()
            && !sources.allowed.is_empty()
        {
            // Clients of the list need no login, but must not forge the headers of one.
            let forged = logins.iter().flat_map(|login| match login {
                Filter::ExternalAuth(auth) => &auth.response_headers[..],
                _ => &[],
            });
            let remove = Filter::RequestHeaders(Box::new(HeaderEdit {
                remove: forged.cloned().collect(),
                ..HeaderEdit::default()
            }));
            let listed = Test::From(Arc::new(Sources {
                allowed: std::mem::take(&mut sources.allowed),
                denied: Vec::new(),
            }));
            logins = Block::of(vec![remove, Block::filter(Some(listed), true, logins)]).into_iter().collect();
        }
        let sources = (sources != Sources::default()).then(|| Filter::Sources(Arc::new(sources)));
        Ok(sources
            .into_iter()
            .chain(limits)
            .chain(rate_limit::filters(&context.input.annotations)?)
            .chain(cors)
            .chain(logins)
            .collect())
    }

    fn settings(
        &mut self,
        context: &mut Context<'_, '_>,
        switches: Switches,
        is_for_nginx: bool,
        foreign: Foreign,
        snippets: &mut Snippets,
    ) -> Result<Settings, String> {
        let mut server = self.snippet("server-snippet", snippets)?;
        let mut own = self.snippet("configuration-snippet", snippets)?;
        let of_host = self.client_certificate(context)?.into_iter().chain(server.take_filters()).collect();
        // A canary has the settings of its main Ingress.
        let (input, has_defaults) = (context.input, switches.was_of_nginx && !switches.is_canary);
        let has_tls = switches.is_acme || !input.spec.tls.is_empty();
        let mut implied = BTreeSet::new();
        let strict = input.annotations.get(HSTS).or_else(|| {
            (has_defaults && has_tls).then_some(NGINX_HSTS).inspect(|_| _ = implied.insert(Implied::Hsts))
        });
        let strict = hsts(strict.unwrap_or_default().trim())?;
        let early = strict.into_iter().chain(own.take_guards()).chain(foreign.filters).collect();
        let guards = self.guards(context, snippets, &mut implied)?;
        let guards = Block::of(early).into_iter().chain(guards).collect();
        let hash = self.tuning("upstream-hash-by", |text| {
            snippets.variables.read(text).ok().filter(|_| text.len() <= MAX_COPIED)
        });
        let aliases = self.tuning("server-alias", |text| {
            let is_host =
                |name: &str| dns1123_subdomain(name.strip_prefix("*.").unwrap_or(name), false).is_empty();
            let names: Vec<String> = list(text).take(MAX_ALIASES + 1).map(str::to_owned).collect();
            (names.len() <= MAX_ALIASES && names.iter().all(|name| is_host(name))).then_some(names)
        });
        let limit = self.tuning("proxy-body-size", size).or_else(|| {
            has_defaults.then_some(NGINX_BODY_SIZE).inspect(|_| _ = implied.insert(Implied::BodyLimit))
        });
        let host = self.parsed("upstream-vhost", "a host name", plain)?;
        let prefix = self.tuning("x-forwarded-prefix", plain).map(|prefix| {
            let set = vec![(HeaderName::from_static("x-forwarded-prefix"), prefix)];
            Filter::RequestHeaders(Box::new(HeaderEdit { set, ..HeaderEdit::default() }))
        });
        let redirect = self.redirect()?;
        let is_redirect = redirect.is_some();
        let collection = match self
            .tuning("proxy-request-buffering", |text| ["on", "off"].contains(&text).then_some(text == "on"))
        {
            Some(false) => None,
            _ => Some(if is_for_nginx { Collection::Required } else { Collection::Preferred }),
        };
        let filters = [
            limit.filter(|bytes| *bytes > 0).map(Filter::BodyLimit),
            collection.map(Filter::CollectBody),
            host.map(Filter::RewriteHost),
            prefix,
            hash.map(Filter::HashBy),
            self.tuning("custom-http-errors", error_statuses).map(Filter::HideErrors),
            Block::of(own.late),
            redirect,
        ];
        let protocol = |text: &str| match &*text.to_ascii_uppercase() {
            "HTTP" => Some((false, false)),
            "HTTPS" => Some((false, true)),
            "GRPC" => Some((true, false)),
            "GRPCS" => Some((true, true)),
            _ => None,
        };
        let (is_http2, is_tls) =
            self.parsed("backend-protocol", "HTTP, HTTPS, GRPC or GRPCS", protocol)?.unwrap_or_default();
        let app_root = self.tuning("app-root", |text| plain(text).filter(|_| text.starts_with('/')));
        // The gateway has one limit for both directions, which that for sending can only lengthen.
        let (read, send) = (self.seconds("proxy-read-timeout"), self.seconds("proxy-send-timeout"));
        Ok(Settings {
            guards,
            filters: filters.into_iter().flatten().collect(),
            of_host,
            locations: server.locations.into_iter().chain(own.locations).collect(),
            aliases: aliases.unwrap_or_default(),
            timeouts: Timeouts {
                connect: self.seconds("proxy-connect-timeout"),
                idle: read.max(send.filter(|send| read.is_some() || *send > Timeouts::HEAD)),
                ..Timeouts::default()
            },
            affinity: self.affinity(),
            is_http2,
            is_tls: is_tls || foreign.has_tls_backend || switches.is_passthrough,
            tls: self.backend_tls(context)?,
            rewrite: self.parsed(
                "rewrite-target",
                "a path or URL of at most 1 KiB, with up to nine of $1 to $9",
                rewrite,
            )?,
            is_redirect,
            app_root: app_root.map(|path| fixed(StatusCode::FOUND, path)),
            canary: self.canary()?,
            implied,
        })
    }

    fn sources(&mut self) -> Result<Sources, String> {
        let mut read = |key| self.parsed(key, "a list of addresses and CIDRs", networks);
        let (allowed, older) = (read("allowlist-source-range")?, read("whitelist-source-range")?);
        let (allowed, denied) = (allowed.or(older), read("denylist-source-range")?);
        Ok(Sources { allowed: allowed.unwrap_or_default(), denied: denied.unwrap_or_default() })
    }

    fn rate_limits(&mut self) -> Result<Vec<Filter>, String> {
        let multiplier = self.number("limit-burst-multiplier")?.filter(|factor| *factor > 0).unwrap_or(5);
        let mut limits = Vec::new();
        for (key, seconds) in [("limit-rps", 1), ("limit-rpm", 60)] {
            limits.extend(self.number(key)?.filter(|requests| *requests > 0).map(|requests| {
                // In nginx, the burst is what may come on top of the first request.
                let burst = requests.saturating_mul(multiplier).saturating_add(1);
                let status = StatusCode::SERVICE_UNAVAILABLE;
                Filter::RateLimit(RateLimit { requests, seconds, burst, is_per_client: true, status })
            }));
        }
        Ok(limits)
    }

    fn cors(&mut self) -> Result<Option<Filter>, String> {
        const METHODS: &str = "GET, PUT, POST, DELETE, PATCH, OPTIONS";
        const HEADERS: &str = "DNT,Keep-Alive,User-Agent,X-Requested-With,If-Modified-Since,Cache-Control,\
                               Content-Type,Range,Authorization";
        if self.switch("enable-cors") != Some(true) {
            return Ok(None);
        }
        let mut names = |key| self.parsed(key, "a list of names", plain);
        let (methods, headers) = (names("cors-allow-methods")?, names("cors-allow-headers")?);
        let exposed = names("cors-expose-headers")?;
        let origins: Vec<String> =
            list(self.take("cors-allow-origin").unwrap_or("*")).map(Cors::origin).collect();
        // ingress-nginx answers `*` for any origin, with which browsers send no credentials. The gateway echoes the origin, with which
        // they would.
        let is_any = origins.iter().any(|origin| origin == "*");
        Ok(Some(Filter::Cors(Arc::new(Cors {
            origins,
            methods: methods.or(plain(METHODS)),
            headers: headers.or(plain(HEADERS)),
            exposed,
            credentials: self.switch("cors-allow-credentials") != Some(false) && !is_any,
            max_age: self.count("cors-max-age").unwrap_or(1_728_000),
        }))))
    }

    fn redirect(&mut self) -> Result<Option<Filter>, String> {
        let mut redirect = None;
        for (key, default) in
            [("permanent-redirect", StatusCode::MOVED_PERMANENTLY), ("temporal-redirect", StatusCode::FOUND)]
        {
            let status = |text: &str| text.parse().ok().filter(StatusCode::is_redirection);
            let status = self.tuning(&format!("{key}-code"), status).unwrap_or(default);
            let filter = |text: &str| match text.strip_suffix("$request_uri") {
                Some(origin) => redirect_to(origin, status, None),
                None => {
                    Some(fixed(status, plain(text).filter(|_| text.starts_with('/') || url(text).is_some())?))
                }
            };
            let wanted = "a path, or a URL whose only variable is $request_uri after the host";
            redirect = self.parsed(key, wanted, filter)?.or(redirect);
        }
        Ok(redirect)
    }

    fn affinity(&mut self) -> Option<Box<Affinity>> {
        self.tuning("affinity", |text| (text == "cookie").then_some(()))?;
        let token = |text: &str| HeaderName::from_str(text).ok().and(cookie_attribute(text));
        let cookie = self.tuning("session-cookie-name", token).unwrap_or_else(|| "INGRESSCOOKIE".to_owned());
        let mut read = |key: &str| self.tuning(&format!("session-cookie-{key}"), cookie_attribute);
        let (path, max_age, expires) = (read("path"), read("max-age"), read("expires"));
        let named =
            [("Max-Age", max_age.or(expires)), ("Domain", read("domain")), ("SameSite", read("samesite"))];
        let attributes = named.into_iter().filter_map(|(name, value)| Some(format!("; {name}={}", value?)));
        let (attributes, is_secure) = (attributes.collect(), self.switch("session-cookie-secure"));
        Some(Box::new(Affinity { cookie, path, attributes, is_secure }))
    }

    fn canary(&mut self) -> Result<Option<Box<Canary>>, String> {
        let by_word = || {
            [("always", true), ("never", false)].map(|(word, gets)| (ValueMatch::Exact(word.into()), gets))
        };
        let mut conditions = Vec::new();
        if let Some(header) = self.value::<HeaderName>("canary-by-header", "the name of a header")? {
            let exact = self.take("canary-by-header-value").map(|value| ValueMatch::Exact(value.into()));
            let pattern = self
                .parsed("canary-by-header-pattern", "a regular expression", |text| Pattern::new(text).ok())?;
            let values = exact
                .or(pattern.map(ValueMatch::Pattern))
                .map_or(by_word().into(), |value| vec![(value, true)]);
            conditions.extend(
                values.into_iter().map(|(value, gets)| (Condition::Header(header.clone(), value), gets)),
            );
        }
        if let Some(cookie) = self.take("canary-by-cookie") {
            conditions.extend(by_word().map(|(value, gets)| (Condition::Cookie(cookie.into(), value), gets)));
        }
        let total = self.count("canary-weight-total").unwrap_or_default().clamp(100, 1_000_000);
        let weight = self.count("canary-weight").unwrap_or_default().min(total);
        Ok((weight > 0 || !conditions.is_empty()).then(|| Box::new(Canary { conditions, weight, total })))
    }
}

fn fixed(status: StatusCode, target: HeaderValue) -> Filter {
    Filter::Redirect(Box::new(Redirect { status, location: Location::Fixed(target) }))
}

/// A text that can be the value of an attribute of a cookie.
pub(super) fn cookie_attribute(text: &str) -> Option<String> {
    plain(text).filter(|_| text.len() <= MAX_COPIED && !text.contains(';')).map(|_| text.to_owned())
}

#[cfg(test)]
mod tests {
    #[test]
    fn empty_annotation_marks_an_ingress_only_for_traefik() {
        let input = |prefix: &str| super::IngressInput {
            annotations: [(&*format!("{prefix}a"), "")].into_iter().collect(),
            ..Default::default()
        };
        assert!(
            super::is_for_traefik(&input(super::TRAEFIK_PREFIX))
                && !super::is_for_nginx(&input(super::NGINX_PREFIX))
        );
    }
}
