//! Which requests an entry matches, and what its rule does with them.

use super::{Answer, Block, Header, Template, Test};
use crate::json::list;
use crate::{Key, Name, pod};
use http::{HeaderName, HeaderValue, Method, StatusCode, Uri};
use regex::bytes::{Regex, RegexBuilder};
use skep_base::cidr::{self, IpNet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

/// Limit of a compiled regular expression, and of its cache in each thread, in bytes.
const PATTERN_BYTES: usize = 64 << 10;

/// Limit of the regular expressions of one object.
pub(crate) const MAX_PATTERNS: usize = 64;

/// One match of a rule.
#[derive(Clone, Debug, PartialEq)]
pub struct Entry {
    /// For the normalized path, without the query.
    pub path: PathMatch,
    /// All must hold.
    pub conditions: Box<[Condition]>,
    /// What happens to the request.
    pub rule: Arc<Rule>,
}

/// A condition on the path.
#[derive(Clone, Debug, PartialEq)]
pub enum PathMatch {
    /// The path is this text.
    Exact(Box<str>),
    /// The path is this text, or continues it with a slash. The text has no final slash, so it is empty for all paths.
    Prefix(Box<str>),
    /// The path begins with this text, even within a segment.
    Start(Box<str>),
    /// The expression matches.
    Pattern(Pattern),
}

/// A regular expression over bytes, with the anchors that it needs.
#[derive(Clone, Debug)]
pub struct Pattern(pub Arc<Regex>);

impl Pattern {
    /// Compiles an expression.
    ///
    /// # Errors
    /// With the cause in one line, if the expression is invalid or too large.
    pub fn new(expression: &str) -> Result<Self, String> {
        let mut builder = RegexBuilder::new(expression);
        builder.unicode(false).size_limit(PATTERN_BYTES).dfa_size_limit(PATTERN_BYTES);
        builder.build().map(|regex| Pattern(Arc::new(regex))).map_err(|error| {
            error.to_string().lines().last().unwrap_or_default().trim_start_matches("error: ").to_owned()
        })
    }
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.0.as_str() == other.0.as_str()
    }
}

/// A condition on a request, besides its path.
#[derive(Clone, Debug, PartialEq)]
pub enum Condition {
    /// The method.
    Method(Method),
    /// A header.
    Header(HeaderName, ValueMatch),
    /// The first query parameter of a name, decoded.
    Query(Box<str>, ValueMatch),
    /// A cookie.
    Cookie(Box<str>, ValueMatch),
    /// The content type begins with `application/grpc`.
    Grpc,
}

/// A condition on a value, which must be present.
#[derive(Clone, Debug, PartialEq)]
pub enum ValueMatch {
    /// The value is this text.
    Exact(Box<str>),
    /// The expression matches.
    Pattern(Pattern),
}

/// What happens to a request: the filters in their order, then one of the backends.
#[derive(Clone, Debug, PartialEq)]
pub struct Rule {
    /// The route or Ingress, for metrics, logs and rate limits.
    pub route: Key,
    /// Each may answer the request, which ends the handling. Those for responses also apply to such an answer if they come before it.
    pub filters: Box<[Filter]>,
    /// Chosen by weight; 500 if there is none with a weight.
    pub backends: Box<[Backend]>,
    /// Time limits.
    pub timeouts: Timeouts,
    /// Retries that the route asks for.
    pub retry: Option<Box<Retry>>,
    /// The cookie that keeps a client at one endpoint.
    pub affinity: Option<Box<Affinity>>,
}

impl Rule {
    /// A rule without filters and backends.
    pub fn of(route: Key) -> Self {
        let (filters, backends) = Default::default();
        Rule { route, filters, backends, timeouts: Timeouts::default(), retry: None, affinity: None }
    }

    /// A rule whose only filter answers all requests.
    pub(crate) fn answering(route: Key, filter: Filter) -> Self {
        Rule { filters: Box::new([filter]), ..Rule::of(route) }
    }
}

/// Time limits; zero turns one off, and none leaves it to the gateway.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Timeouts {
    /// For the whole request, with retries.
    pub request: Option<Duration>,
    /// For one attempt.
    pub attempt: Option<Duration>,
    /// For a connection to an endpoint.
    pub connect: Option<Duration>,
    /// Between two reads from the backend, or two writes to it.
    pub idle: Option<Duration>,
}

impl Timeouts {
    /// How long a backend may be silent before the head of its response, unless the route has a time limit.
    pub const HEAD: Duration = Duration::from_secs(60);
}

/// Retries after errors of the connection, after the time limit of an attempt, and after some status codes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Retry {
    /// Attempts after the first one.
    pub attempts: u32,
    /// The status codes.
    pub codes: Vec<StatusCode>,
    /// Minimum delay before each retry.
    pub backoff: Duration,
}

/// A cookie that names an endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Affinity {
    /// Its name, an HTTP token.
    pub cookie: String,
    /// Its path, if that is not `/`.
    pub path: Option<String>,
    /// Further attributes in `Set-Cookie`: `; Max-Age=60`.
    pub attributes: String,
    /// Whether it is `Secure`; by default it is for a client with TLS.
    pub is_secure: Option<bool>,
}

/// A share of the requests of a rule.
#[derive(Clone, Debug, PartialEq)]
pub struct Backend {
    /// Relative to the other backends of the rule; at most 1,000,000.
    pub weight: u32,
    /// None for an invalid reference, whose share gets 500.
    pub upstream: Option<Upstream>,
    /// Applied after those of the rule.
    pub filters: Box<[Filter]>,
}

/// A port of a Service, and how to talk to its endpoints. Without a ready endpoint, the answer is 503.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Upstream {
    /// The Service.
    pub service: Name,
    /// The name of the port in the Service's EndpointSlices; may be empty.
    pub port: Box<str>,
    /// Whether the endpoints speak HTTP/2 instead of HTTP/1.1.
    pub is_http2: bool,
    /// TLS to the endpoints.
    pub tls: Option<Arc<BackendTls>>,
    /// For a Service of type ExternalName: the host and port that stand for its endpoints.
    pub external: Option<(Box<str>, u16)>,
    /// Whether endpoints get requests even while their node is excluded as unreachable.
    pub keeps_unreachable: bool,
}

impl Upstream {
    /// HTTP/1.1 to a port of a Service.
    pub fn of(service: Name, port: &str) -> Self {
        Upstream {
            service,
            port: port.into(),
            is_http2: false,
            tls: None,
            external: None,
            keeps_unreachable: false,
        }
    }
}

/// TLS to a backend.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct BackendTls {
    /// For SNI; empty for none. The certificate must have this name, unless there are alternative names.
    pub server_name: String,
    /// The certificate must have one of these DNS names or URIs, if there is any.
    pub alternative_names: Vec<AlternativeName>,
    /// Who may have issued the certificate.
    pub trust: Trust,
    /// The Secret whose certificate, if it has one, the gateway presents.
    pub certificate: Option<Name>,
}

impl BackendTls {
    /// TLS to a server whose certificate is not checked.
    pub fn unchecked() -> Self {
        BackendTls {
            server_name: String::new(),
            alternative_names: Vec::new(),
            trust: Trust::Anybody,
            certificate: None,
        }
    }
}

/// A subject alternative name.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum AlternativeName {
    /// A DNS name.
    Dns(String),
    /// A URI.
    Uri(String),
}

/// The trusted issuers of a backend's certificate.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Trust {
    /// The certificate is not checked, as in ingress-nginx.
    Anybody,
    /// `ca.crt` of these ConfigMaps. Missing ones are skipped; without any, connections fail.
    ConfigMaps(Vec<Name>),
    /// The same with the first of the [`AUTHORITY_KEYS`] in these Secrets.
    Secrets(Vec<Name>),
}

/// The keys of a Secret with CAs; Traefik prefers the first one.
pub const AUTHORITY_KEYS: [&str; 2] = ["tls.ca", "ca.crt"];

impl Trust {
    /// The CAs that the control plane's machine trusts.
    pub(crate) fn system() -> Self {
        Trust::ConfigMaps(vec![Name::new(pod::NAMESPACE, pod::SYSTEM_AUTHORITIES)])
    }
}

/// A step in the handling of a request.
#[derive(Clone, Debug, PartialEq)]
pub enum Filter {
    /// Answers with this status.
    Respond(StatusCode),
    /// Answers with a redirect.
    Redirect(Box<Redirect>),
    /// Answers 403 to some client addresses.
    Sources(Arc<Sources>),
    /// Answers with its status to clients above a rate.
    RateLimit(RateLimit),
    /// Answers 413 to bodies of more bytes.
    BodyLimit(u64),
    /// Gives a body without a length one, by reading all of it before it goes to a backend of HTTP/1.
    CollectBody(Collection),
    /// Answers preflight requests, and adds headers to responses.
    Cors(Arc<Cors>),
    /// Answers 401 without a valid password.
    BasicAuth(Arc<BasicAuth>),
    /// Asks another server.
    ExternalAuth(Arc<ExternalAuth>),
    /// Checks the client's certificate, and tells the backend about it.
    ClientCertificate(Arc<ClientCertificate>),
    /// Applies further filters.
    Block(Arc<Block>),
    /// Answers with a text.
    Answer(Arc<Answer>),
    /// Sets a header.
    Header(Arc<Header>),
    /// Replaces path and query, unless an earlier filter has.
    RewriteTarget(Template),
    /// Sends requests with the same text to the same endpoint.
    HashBy(Template),
    /// Replaces responses with these statuses by the gateway's own.
    HideErrors(Arc<[StatusCode]>),
    /// Changes the headers of the request.
    RequestHeaders(Box<HeaderEdit>),
    /// Changes the headers of the response.
    ResponseHeaders(Box<HeaderEdit>),
    /// Replaces the host of the request.
    RewriteHost(HeaderValue),
    /// Replaces the path of the request; the query stays.
    RewritePath(PathEdit),
    /// Sends copies of requests to another backend, and ignores its responses.
    Mirror(Box<Mirror>),
}

impl Filter {
    /// Calls a function for this filter and for those within it.
    pub(crate) fn visit<'a>(&'a self, call: &mut dyn FnMut(&'a Filter)) {
        call(self);
        if let Filter::Block(block) = self {
            block.filters.iter().for_each(|filter| filter.visit(call));
        }
    }

    /// Whether this filter, or one within it, meets a condition.
    pub(crate) fn any(&self, meets: &dyn Fn(&Filter) -> bool) -> bool {
        let mut is_met = false;
        self.visit(&mut |filter| is_met |= meets(filter));
        is_met
    }

    /// Whether the filter is a guard that needs more than the client's address.
    pub(crate) fn needs_request(&self) -> bool {
        self.is_guard() && !matches!(self, Filter::Sources(_))
    }

    /// Whether each request needs a login, a client certificate or a listed address to pass the filter.
    pub fn admits_only_known_clients(&self) -> bool {
        match self {
            Filter::BasicAuth(_) | Filter::ExternalAuth(_) => true,
            Filter::ClientCertificate(check) => check.demand == Demand::Valid,
            Filter::Sources(sources) => !sources.allowed.is_empty(),
            Filter::Block(block) => {
                matches!((&block.test, block.is_negated), (None, false) | (Some(Test::From(_)), true))
                    && block.filters.iter().any(Filter::admits_only_known_clients)
            }
            _ => false,
        }
    }

    /// Whether the filter keeps some clients or requests from the backend.
    pub fn is_guard(&self) -> bool {
        use Filter::{Answer, BasicAuth, ClientCertificate, ExternalAuth, Respond, Sources};
        self.any(&|one| {
            matches!(
                one,
                Answer(_) | BasicAuth(_) | ClientCertificate(_) | ExternalAuth(_) | Respond(_) | Sources(_)
            )
        })
    }
}

/// What happens to a body that is to be collected, if the gateway has no room for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Collection {
    /// It is refused.
    Required,
    /// It goes to the backend in chunks.
    Preferred,
}

/// A new path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PathEdit {
    /// This path.
    Full(Box<str>),
    /// The text of the entry's [`PathMatch::Prefix`] is replaced by this text, which has no final slash. An empty result is `/`.
    Prefix(Box<str>),
    /// A template for [`regex::bytes::Captures::expand`] with the captures of the entry's [`PathMatch::Pattern`].
    Captures(Box<str>),
}

/// A redirect.
#[derive(Clone, Debug, PartialEq)]
pub struct Redirect {
    /// 301, 302, 303, 307 or 308.
    pub status: StatusCode,
    /// The target.
    pub location: Location,
}

/// The target of a redirect.
#[derive(Clone, Debug, PartialEq)]
pub enum Location {
    /// This value of the header.
    Fixed(HeaderValue),
    /// The URL of the request, with its query, and with these parts replaced.
    Edited {
        /// Whether the scheme is `https` or `http`.
        is_https: Option<bool>,
        /// The host name.
        host: Option<Box<str>>,
        /// Without it: the default port of a replaced scheme, or else [`super::Port::number`]. A default port is left out of the URL.
        port: Option<u16>,
        /// The path.
        path: Option<PathEdit>,
    },
}

/// Client addresses that may use a route.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sources {
    /// Only these; all if empty.
    pub allowed: Vec<IpNet>,
    /// But not these.
    pub denied: Vec<IpNet>,
}

/// A list of addresses and CIDRs that is not empty.
pub(crate) fn networks(text: &str) -> Option<Vec<IpNet>> {
    let network = |item: &str| cidr::parse(item).or_else(|| item.parse::<IpAddr>().ok().map(IpNet::from));
    list(text).map(network).collect::<Option<Vec<_>>>().filter(|networks| !networks.is_empty())
}

/// A token bucket in each gateway pod. All rules of a route share the buckets of equal limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RateLimit {
    /// Tokens in each period; at least 1.
    pub requests: u32,
    /// The period in seconds; at least 1.
    pub seconds: u32,
    /// Size of the bucket; at least 1.
    pub burst: u32,
    /// Whether each client address has a bucket, instead of one for all.
    pub is_per_client: bool,
    /// The answer without a token.
    pub status: StatusCode,
}

/// Cross-origin resource sharing. In the three lists, `*` stands for what the request asks for; an empty list gives no header.
#[derive(Clone, Debug, PartialEq)]
pub struct Cors {
    /// `*`, or lower-case origins such as `https://example.com:8443`, `https://*.example.com` (one or more labels) and `https://*`.
    pub origins: Vec<String>,
    /// `Access-Control-Allow-Methods`.
    pub methods: Option<HeaderValue>,
    /// `Access-Control-Allow-Headers`.
    pub headers: Option<HeaderValue>,
    /// `Access-Control-Expose-Headers`.
    pub exposed: Option<HeaderValue>,
    /// `Access-Control-Allow-Credentials`.
    pub credentials: bool,
    /// `Access-Control-Max-Age`, in seconds.
    pub max_age: u32,
}

impl Cors {
    /// An origin as browsers send it: in lower case, and without the default port.
    pub(crate) fn origin(text: &str) -> String {
        let text = text.to_ascii_lowercase();
        let default_port = if text.starts_with("https:") { ":443" } else { ":80" };
        text.strip_suffix(default_port).unwrap_or(&text).to_owned()
    }
}

/// HTTP basic authentication. The answer is 503 while the Secret is missing.
#[derive(Clone, Debug, PartialEq)]
pub struct BasicAuth {
    /// The Secret, as [`crate::users::of_secret`] reads it.
    pub secret: Name,
    /// Whether the keys of the Secret are users instead, and its values their hashes.
    pub is_map: bool,
    /// `WWW-Authenticate`.
    pub challenge: HeaderValue,
    /// Whether the backend gets the header with the password.
    pub is_passed: bool,
}

impl BasicAuth {
    /// None if the realm is no line of text.
    pub(crate) fn new(secret: Name, is_map: bool, realm: &str) -> Option<Self> {
        let challenge = format!("Basic realm=\"{}\"", realm.replace(['"', '\\'], "")).parse().ok()?;
        Some(BasicAuth { secret, is_map, challenge, is_passed: false })
    }
}

/// The check of a client's certificate, which fails with 400. The answer is 503 while the Secret is missing.
#[derive(Clone, Debug, PartialEq)]
pub struct ClientCertificate {
    /// The Secret with the CAs in `ca.crt`, and perhaps revocation lists in `ca.crl`.
    pub secret: Name,
    /// What a client needs.
    pub demand: Demand,
    /// The number of intermediate certificates that a chain may have.
    pub depth: u32,
    /// What the subject must match, in the form of RFC 2253; otherwise the answer is 403.
    pub subject: Option<Pattern>,
    /// The target of a redirect instead of 400.
    pub error_page: Option<HeaderValue>,
    /// Whether the backend gets the certificate itself.
    pub is_passed: bool,
}

/// Which certificate a client needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Demand {
    /// A valid one.
    Valid,
    /// A valid one, if it has any.
    ValidOrNone,
    /// None; the backend decides.
    Nothing,
}

/// A request with the client's headers and no body to another server. 2xx allows the request, 401 and 403 go to the client, all else is 500.
#[derive(Clone, Debug, PartialEq)]
pub struct ExternalAuth {
    /// The scheme, `http` or `https`, and the authority.
    pub server: Uri,
    /// For `https`; the host replaces its server name.
    pub tls: BackendTls,
    /// Whether the host of the request replaces that of the URL. All hosts of the rule are exact names then.
    pub is_at_own_host: bool,
    /// The Service for which the host stands. Without one, the host is resolved.
    pub service: Option<Upstream>,
    /// Whether the host may resolve to an address that is not [public](ExternalAuth::is_public).
    pub may_be_private: bool,
    /// The method.
    pub method: Method,
    /// Path and query.
    pub target: Template,
    /// Further headers of the request.
    pub headers: Vec<Arc<Header>>,
    /// Headers of the server's response that replace those of the request; the client's own are always removed.
    pub response_headers: Vec<HeaderName>,
    /// The target of a 302 instead of 401.
    pub sign_in: Option<Template>,
    /// Whether the client gets each status that is no success, with its `Location`, as from Traefik.
    pub passes_refusals: bool,
}

impl ExternalAuth {
    /// Whether an address is on the internet, and so neither a pod's nor that of a metadata service. Pods may have any of IPv6.
    pub fn is_public(address: IpAddr) -> bool {
        let IpAddr::V4(address) = address.to_canonical() else { return false };
        let is_special = matches!(
            address.octets(),
            [0 | 127 | 224.., ..]
                | [100, 64..128, ..]
                | [198, 18 | 19, ..]
                | [192, 0, 0, _]
                | [168, 63, 129, 16]
        );
        !is_special && !address.is_private() && !address.is_link_local()
    }
}

/// Whether a header says where a message ends or where it goes. A route that changed it could make a backend read another request than
/// the gateway has read.
pub(crate) fn is_reserved(name: &HeaderName) -> bool {
    matches!(
        name.as_str(),
        "connection" | "content-length" | "host" | "keep-alive" | "te" | "transfer-encoding" | "upgrade"
    )
}

/// Changes of headers, none of which is about framing or the connection.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct HeaderEdit {
    /// Replace all values.
    pub set: Vec<(HeaderName, HeaderValue)>,
    /// Follow the existing values.
    pub add: Vec<(HeaderName, HeaderValue)>,
    /// Are removed.
    pub remove: Vec<HeaderName>,
}

/// Copies of requests.
#[derive(Clone, Debug, PartialEq)]
pub struct Mirror {
    /// Their backend.
    pub upstream: Upstream,
    /// Of a million requests, this many are copied.
    pub per_million: u32,
}
