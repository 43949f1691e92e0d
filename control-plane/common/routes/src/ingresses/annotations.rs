//! The annotations of ingress-nginx, in that controller's meaning. Errors are phrases for an event.

use crate::inputs::{ACME, NGINX_PREFIX, OWN_PREFIX, is_acme, is_exact};
use crate::json::Fields;
use crate::problem::Problem;
use crate::table::{
    Affinity, BackendTls, BasicAuth, Collection, Condition, Cors, ExternalAuth, Filter, HeaderEdit, Location,
    PathEdit, Pattern, RateLimit, Redirect, Sources, Timeouts, Trust, UrlPart, ValueMatch,
};
use crate::{Name, rate_limit};
use http::{HeaderName, HeaderValue, Method, StatusCode, Uri};
use serde_json::Value;
use skep_base::cidr::{self, IpNet};
use skep_object::well_known::INGRESS_CLASS;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

/// The namespaces that may use the hosts of an Ingress as well.
pub(super) const SHARE: &str = "gateway.skep.dev/share-hosts-with";

/// Maximum length of the values that each path gets a copy of.
const MAX_COPIED: usize = 1024;
/// Maximum number of captures in a new path.
const MAX_CAPTURES: usize = 9;

/// An unknown annotation with one of these words may restrict access, or protect the connection to the backend.
const RESTRICTING: &[&str] = &[
    "allow",
    "auth",
    "deny",
    "list",
    "modsecurity",
    "owasp",
    "proxy-ssl",
    "satisfy",
    "snippet",
    "source-range",
];
/// These have such a word but restrict nothing, by prefix.
const HARMLESS: &[&str] = &[
    "auth-always-set-cookie",
    "auth-cache-",
    "auth-keepalive",
    "auth-realm",
    "auth-request-redirect",
    "auth-secret-type",
    "canary-",
    "cors-",
    "enable-global-auth",
    "limit-allowlist",
    "limit-whitelist",
    "modsecurity-transaction-id",
];
/// These apply to all Ingresses of a host.
const OF_HOST: &[&str] = &["auth-tls-", "server-snippet"];

/// What the annotations of an Ingress ask for.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Settings {
    /// Filters that decide about access, and then the others.
    pub(super) guards: Vec<Filter>,
    pub(super) filters: Vec<Filter>,
    pub(super) timeouts: Timeouts,
    pub(super) affinity: Option<Box<Affinity>>,
    pub(super) is_http2: bool,
    pub(super) tls: Option<Arc<BackendTls>>,
    pub(super) rewrite: Option<Filter>,
    /// Whether one of the filters redirects all requests.
    pub(super) is_redirect: bool,
    pub(super) app_root: Option<Filter>,
    pub(super) canary: Option<Box<Canary>>,
}

/// Annotations that hold even if the Ingress is refused, since they decide which requests are its own.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Switches {
    pub(super) uses_regex: bool,
    /// Whether HTTP is redirected to HTTPS; none if that depends on TLS for the host.
    pub(super) redirects: Option<bool>,
    pub(super) redirects_www: bool,
    pub(super) is_passthrough: bool,
    pub(super) is_canary: bool,
    pub(super) is_acme: bool,
    /// Whether an annotation for the whole host is refused.
    pub(super) closes_hosts: bool,
}

#[derive(Debug, PartialEq)]
pub(super) struct Canary {
    /// In their order, each with whether the canary gets the request.
    pub(super) conditions: Vec<(Condition, bool)>,
    pub(super) weight: u32,
    pub(super) total: u32,
}

/// The annotations that have not been read yet, without their prefix.
struct Annotations<'a>(BTreeMap<&'a str, &'a str>);

/// Reads the annotations of an Ingress, and adds warnings about the ignored ones. Without settings, the Ingress is refused.
pub(super) fn read(
    name: &Name,
    input: &Value,
    warnings: &mut Vec<Problem>,
) -> (Switches, Result<Settings, String>) {
    let all = || input["annotations"].as_object().into_iter().flatten();
    let nginx =
        all().filter_map(|(key, value)| Some((key.strip_prefix(NGINX_PREFIX)?, value.as_str()?.trim())));
    // An empty value counts as missing, but an empty list of clients admits nobody.
    let is_set = |(key, value): &(&str, &str)| !value.is_empty() || key.ends_with("list-source-range");
    let mut annotations = Annotations(nginx.filter(is_set).collect());
    // The Ingress API has no redirect to HTTPS, but an Ingress that was written for ingress-nginx expects one.
    let class = input["spec"].text_or("ingressClassName", input["annotations"].text(INGRESS_CLASS));
    let is_for_nginx = class.contains("nginx") || !annotations.0.is_empty();
    let switches = annotations.switches(is_for_nginx, is_acme(input), &input["spec"]);
    let settings = annotations.settings(name, input, switches, is_for_nginx).and_then(|settings| {
        let is_own = |key: &str| {
            let is_switch = key == ACME && matches!(input["annotations"].text(ACME), "true" | "false");
            is_switch || key == SHARE || rate_limit::ANNOTATIONS.iter().any(|(own, _)| *own == key)
        };
        let own = all().map(|(key, _)| key).filter(|key| key.starts_with(OWN_PREFIX) && !is_own(key));
        let mut ignored: Vec<String> = own.cloned().collect();
        for key in annotations.0.keys() {
            if annotations.may_restrict(key) {
                return Err(format!(
                    "{NGINX_PREFIX}{key} is not supported and may restrict access; remove it"
                ));
            }
            ignored.push(format!("{NGINX_PREFIX}{key}"));
        }
        if switches.is_canary && !settings.guards.is_empty() {
            let message = "A canary has the authentication, source ranges, rate limits and CORS of its main Ingress; set them there";
            warnings.push(Problem::new("AnnotationIgnored", message.to_owned()));
        }
        if !ignored.is_empty() {
            let message = format!(
                "These annotations are unknown, invalid or without effect; change or remove them: {}",
                ignored.join(", ")
            );
            warnings.push(Problem::new("AnnotationIgnored", message));
        }
        Ok(settings)
    });
    (switches, settings)
}

fn invalid(key: &str, text: &str, wanted: &str) -> String {
    format!("{NGINX_PREFIX}{key} is {text:?}; it must be {wanted}")
}

fn list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}

fn networks(text: &str) -> Option<Vec<IpNet>> {
    let network = |item: &str| cidr::parse(item).or_else(|| item.parse::<IpAddr>().ok().map(IpNet::from));
    list(text).map(network).collect::<Option<Vec<_>>>().filter(|networks| !networks.is_empty())
}

/// A size in the syntax of nginx.
fn size(text: &str) -> Option<u64> {
    let units = [('k', 1 << 10), ('m', 1 << 20), ('g', 1 << 30), ('b', 1)];
    let text = text.to_ascii_lowercase();
    let scaled = units.into_iter().find_map(|(unit, factor)| Some((text.strip_suffix(unit)?, factor)));
    let (number, factor) = scaled.unwrap_or((&text, 1));
    number.parse::<u64>().ok()?.checked_mul(factor)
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

/// Whether a snippet only sets headers that the gateway sends to a server of authentication anyway.
fn is_redundant(snippet: &str) -> bool {
    let known = ["X-Forwarded-Host $http_host", "X-Forwarded-Method $request_method"];
    let mut commands = snippet.split(';').map(str::trim).filter(|command| !command.is_empty());
    commands
        .all(|command| command.strip_prefix("proxy_set_header ").is_some_and(|rest| known.contains(&rest)))
}

/// The URL of `auth-signin`, with a parameter that leads back to the request.
fn sign_in(text: &str, parameter: &str) -> Option<Vec<UrlPart>> {
    let variables = [
        ("scheme", UrlPart::Scheme),
        ("pass_access_scheme", UrlPart::Scheme),
        ("request_method", UrlPart::Method),
        ("host", UrlPart::Host),
        ("http_host", UrlPart::Host),
        ("best_http_host", UrlPart::Host),
        ("request_uri", UrlPart::Target),
        ("escaped_request_uri", UrlPart::EscapedTarget),
    ];
    let mut text = text.to_owned();
    if !text.contains(&format!("?{parameter}=")) && !text.contains(&format!("&{parameter}=")) {
        let separator = if text.contains('?') { '&' } else { '?' };
        text += &format!("{separator}{parameter}=$scheme://$http_host$escaped_request_uri");
    }
    HeaderValue::from_str(&text).ok()?;
    let mut pieces = text.split('$');
    let mut parts = vec![UrlPart::Text(pieces.next()?.to_owned())];
    for piece in pieces {
        let end = piece.find(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
        let (name, rest) = piece.split_at(end.unwrap_or(piece.len()));
        let (_, part) = variables.iter().find(|(known, _)| *known == name)?;
        parts.extend([part.clone(), UrlPart::Text(rest.to_owned())]);
    }
    Some(parts)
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

    /// Whether an annotation that is not supported may restrict access, or protect the connection to the backend.
    fn may_restrict(&self, key: &str) -> bool {
        let value = |key: &str| self.0.get(key).copied().unwrap_or_default();
        match key {
            "satisfy" => value(key) != "all",
            "enable-modsecurity" | "enable-owasp-core-rules" => value(key) != "false",
            "auth-snippet" => !is_redundant(value(key)),
            // Without their Secret, ingress-nginx ignores them.
            _ if key.starts_with("proxy-ssl-") => !value("proxy-ssl-secret").is_empty(),
            _ if key.starts_with("auth-tls-") => {
                let verifies =
                    value("auth-tls-verify-client") != "off" || !value("auth-tls-match-cn").is_empty();
                verifies && !value("auth-tls-secret").is_empty()
            }
            _ if HARMLESS.iter().any(|prefix| key.starts_with(prefix)) => false,
            _ => RESTRICTING.iter().any(|word| key.contains(word)),
        }
    }

    fn switches(&mut self, is_for_nginx: bool, is_acme: bool, spec: &Value) -> Switches {
        let mut paths = spec.items("rules").iter().flat_map(|rule| rule["http"].items("paths"));
        let rewrites =
            self.0.get("rewrite-target").is_some_and(|target| paths.any(|one| one["path"] != *target));
        let is_of_host = |key: &&&str| OF_HOST.iter().any(|prefix| key.starts_with(prefix));
        let redirects = self.switch("ssl-redirect").unwrap_or(is_for_nginx || is_acme);
        let is_forced = self.switch("force-ssl-redirect") == Some(true);
        Switches {
            uses_regex: self.switch("use-regex") == Some(true) || rewrites,
            redirects: (is_forced || !redirects).then_some(is_forced),
            redirects_www: self.switch("from-to-www-redirect") == Some(true),
            is_passthrough: self.switch("ssl-passthrough") == Some(true),
            is_canary: self.switch("canary") == Some(true),
            is_acme,
            closes_hosts: self.0.keys().filter(is_of_host).any(|key| self.may_restrict(key)),
        }
    }

    fn settings(
        &mut self,
        name: &Name,
        input: &Value,
        switches: Switches,
        is_for_nginx: bool,
    ) -> Result<Settings, String> {
        // Preflight requests come without credentials.
        let mut guards: Vec<Filter> = self.sources()?.into_iter().chain(self.rate_limits()?).collect();
        guards.extend(rate_limit::filters(input)?);
        guards.extend(
            [self.cors()?, self.basic_auth(name)?, self.external_auth(&input["spec"])?].into_iter().flatten(),
        );
        let limit = self.tuning("proxy-body-size", size).filter(|bytes| *bytes > 0);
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
            limit.map(Filter::BodyLimit),
            collection.map(Filter::CollectBody),
            host.map(Filter::RewriteHost),
            prefix,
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
        let unchecked = || BackendTls {
            server_name: String::new(),
            alternative_names: Vec::new(),
            trust: Trust::Anybody,
        };
        let app_root = self.tuning("app-root", |text| plain(text).filter(|_| text.starts_with('/')));
        // The gateway has one limit for both directions, which that for sending can only lengthen.
        let (read, send) = (self.seconds("proxy-read-timeout"), self.seconds("proxy-send-timeout"));
        Ok(Settings {
            guards,
            filters: filters.into_iter().flatten().collect(),
            timeouts: Timeouts {
                connect: self.seconds("proxy-connect-timeout"),
                idle: read.max(send.filter(|send| read.is_some() || *send > Timeouts::HEAD)),
                ..Timeouts::default()
            },
            affinity: self.affinity(),
            is_http2,
            tls: (is_tls || switches.is_passthrough).then(|| Arc::new(unchecked())),
            rewrite: self.parsed(
                "rewrite-target",
                "a path or URL of at most 1 KiB, with up to nine of $1 to $9",
                rewrite,
            )?,
            is_redirect,
            app_root: app_root.map(|path| fixed(StatusCode::FOUND, path)),
            canary: self.canary()?,
        })
    }

    fn sources(&mut self) -> Result<Option<Filter>, String> {
        let mut read = |key| self.parsed(key, "a list of addresses and CIDRs", networks);
        let (allowed, older) = (read("allowlist-source-range")?, read("whitelist-source-range")?);
        let (allowed, denied) = (allowed.or(older), read("denylist-source-range")?);
        Ok((allowed.is_some() || denied.is_some()).then(|| {
            let (allowed, denied) = (allowed.unwrap_or_default(), denied.unwrap_or_default());
            Filter::Sources(Arc::new(Sources { allowed, denied }))
        }))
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

    fn basic_auth(&mut self, ingress: &Name) -> Result<Option<Filter>, String> {
        if self.parsed("auth-type", "basic", |text| (text == "basic").then_some(()))?.is_none() {
            return Ok(None);
        }
        let text = self.take("auth-secret").unwrap_or_default();
        let (namespace, name) = text.split_once('/').unwrap_or((&ingress.namespace, text));
        if name.is_empty() || namespace != &*ingress.namespace {
            return Err(invalid("auth-secret", text, "a Secret in the namespace of the Ingress"));
        }
        let is_map = |text: &str| ["auth-file", "auth-map"].contains(&text).then_some(text == "auth-map");
        let is_map = self.parsed("auth-secret-type", "auth-file or auth-map", is_map)?.unwrap_or_default();
        let realm = self.take("auth-realm").unwrap_or_default();
        let challenge = format!("Basic realm=\"{}\"", realm.replace(['"', '\\'], "")).parse();
        let challenge = challenge.map_err(|_| invalid("auth-realm", realm, "one line of text"))?;
        Ok(Some(Filter::BasicAuth(Arc::new(BasicAuth {
            secret: Name::new(namespace, name),
            is_map,
            challenge,
        }))))
    }

    fn external_auth(&mut self, spec: &Value) -> Result<Option<Filter>, String> {
        // The client must not choose the server.
        let is_fixed = spec.items("rules").iter().all(|rule| is_exact(rule.text("host")))
            && !spec.items("rules").is_empty();
        let server = |text: &str| {
            let variables = ["://$host/", "://$http_host/", "://$best_http_host/"];
            let own = variables.into_iter().find(|variable| is_fixed && text.contains(variable));
            Some((url(&own.map_or(text.to_owned(), |own| text.replacen(own, "://host/", 1)))?, own.is_some()))
        };
        let wanted = "a URL of HTTP or HTTPS whose only variable is $host, in an Ingress without wildcards";
        let Some((url, is_at_own_host)) = self.parsed("auth-url", wanted, server)? else {
            return Ok(None);
        };
        let names =
            |text: &str| list(text).map(|name| name.parse().ok()).collect::<Option<Vec<HeaderName>>>();
        let parameter = self.take("auth-signin-redirect-param").unwrap_or("rd");
        let wanted =
            "a URL with no other variables than $scheme, $host, $request_uri and $escaped_request_uri";
        Ok(Some(Filter::ExternalAuth(Arc::new(ExternalAuth {
            url,
            is_at_own_host,
            method: self.value("auth-method", "a method")?.unwrap_or(Method::GET),
            response_headers: self
                .parsed("auth-response-headers", "a list of names", names)?
                .unwrap_or_default(),
            sign_in: self.parsed("auth-signin", wanted, |text| sign_in(text, parameter))?,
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
