//! Views of the specs of Gateway API. A string whose unknown values appear in messages is no enum.

use crate::Kind;
use serde::de::MapAccess;
use serde_json::Value;
use skep_views::decode::{Field, Mode};
use skep_views::{Present, Text, TextMap, strings, views};

views! {
    /// A reference to a parent, a backend, a Secret, a ConfigMap or a kind. The defaults depend on its place.
    pub(crate) struct Reference {
        group: Option<Text> = "group",
        kind: Option<Text> = "kind",
        namespace: Option<Text> = "namespace",
        name: Text = "name",
        section_name: Option<Text> = "sectionName",
        port: Option<u16> = "port",
        /// Only for backends.
        weight: Option<u32> = "weight",
        /// Only for backends.
        filters: Box<[FilterSpec]> = "filters",
    }

    /// A ReferenceGrant.
    pub(crate) struct GrantSpec {
        from: Box<[Granted]> = "from",
        to: Box<[Granted]> = "to",
    }

    /// The objects at one end of a grant.
    pub(crate) struct Granted {
        group: Text = "group",
        kind: Text = "kind",
        namespace: Text = "namespace",
        name: Option<Text> = "name",
    }

    /// A Gateway, or a ListenerSet, which has only a parent and listeners.
    pub(crate) struct GatewaySpec {
        parent: Reference = "parentRef",
        class_name: Text = "gatewayClassName",
        listeners: Box<[ListenerSpec]> = "listeners",
        addresses: Box<[Address]> = "addresses",
        allowed_listeners: AllowedNamespaces = "allowedListeners" / "namespaces",
        infrastructure: Infrastructure = "infrastructure",
        tls: GatewayTls = "tls",
    }

    pub(crate) struct Address {
        kind: Option<Text> = "type",
        value: Text = "value",
    }

    pub(crate) struct AllowedNamespaces {
        from: Option<Origin> = "from",
        selector: Option<Value> = "selector",
    }

    pub(crate) struct Infrastructure {
        labels: TextMap = "labels",
        annotations: TextMap = "annotations",
        parameters: Option<Present> = "parametersRef",
    }

    pub(crate) struct GatewayTls {
        client_certificate: Option<Reference> = "backend" / "clientCertificateRef",
        frontend: Frontend = "frontend",
    }

    /// The checks of client certificates.
    pub(crate) struct Frontend {
        default: Option<Validation> = "default" / "validation",
        per_port: Box<[PortValidation]> = "perPort",
    }

    pub(crate) struct PortValidation {
        port: u16 = "port",
        validation: Option<Validation> = "tls" / "validation",
    }

    pub(crate) struct Validation {
        authorities: Box<[Reference]> = "caCertificateRefs",
        mode: ValidationMode = "mode",
    }

    pub(crate) struct ListenerSpec {
        name: Text = "name",
        hostname: Text = "hostname",
        port: u16 = "port",
        protocol: ListenerProtocol = "protocol",
        tls: ListenerTls = "tls",
        allowed_routes: AllowedRoutes = "allowedRoutes",
    }

    pub(crate) struct ListenerTls {
        mode: Option<TlsMode> = "mode",
        certificates: Box<[Reference]> = "certificateRefs",
    }

    pub(crate) struct AllowedRoutes {
        kinds: Box<[Reference]> = "kinds",
        namespaces: AllowedNamespaces = "namespaces",
    }

    /// A route of any kind.
    pub(crate) struct RouteSpec {
        parents: Box<[Reference]> = "parentRefs",
        hostnames: Box<[Text]> = "hostnames",
        rules: Box<[RuleSpec]> = "rules",
    }

    pub(crate) struct RuleSpec {
        matches: Box<[MatchSpec]> = "matches",
        filters: Box<[FilterSpec]> = "filters",
        backends: Box<[Reference]> = "backendRefs",
        timeouts: TimeoutsSpec = "timeouts",
        retry: Option<RetrySpec> = "retry",
    }

    pub(crate) struct TimeoutsSpec {
        request: Option<Text> = "request",
        backend_request: Option<Text> = "backendRequest",
    }

    pub(crate) struct RetrySpec {
        attempts: Option<u64> = "attempts",
        codes: Box<[u16]> = "codes",
        backoff: Option<Text> = "backoff",
    }

    pub(crate) struct MatchSpec {
        path: PathSpec = "path",
        method: MethodSpec = "method",
        headers: Box<[NamedValue]> = "headers",
        query: Box<[NamedValue]> = "queryParams",
    }

    pub(crate) struct PathSpec {
        kind: Option<Text> = "type",
        value: Option<Text> = "value",
    }

    pub(crate) struct GrpcMethod {
        kind: Option<Text> = "type",
        service: Text = "service",
        method: Text = "method",
    }

    /// A header, or a parameter of the query.
    pub(crate) struct NamedValue {
        /// Only in matches.
        kind: Option<Text> = "type",
        name: Text = "name",
        value: Text = "value",
    }

    /// A filter. Its type names the field that counts.
    pub(crate) struct FilterSpec {
        kind: Text = "type",
        request_headers: HeadersSpec = "requestHeaderModifier",
        response_headers: HeadersSpec = "responseHeaderModifier",
        redirect: UrlSpec = "requestRedirect",
        rewrite: UrlSpec = "urlRewrite",
        mirror: MirrorSpec = "requestMirror",
        cors: CorsSpec = "cors",
    }

    pub(crate) struct HeadersSpec {
        set: Box<[NamedValue]> = "set",
        add: Box<[NamedValue]> = "add",
        remove: Box<[Text]> = "remove",
    }

    /// A redirect, or a rewrite, which has only a host name and a path.
    pub(crate) struct UrlSpec {
        hostname: Option<Text> = "hostname",
        path: Option<PathModifier> = "path",
        scheme: Option<Text> = "scheme",
        port: Option<u16> = "port",
        status_code: Option<u16> = "statusCode",
    }

    pub(crate) struct PathModifier {
        kind: Text = "type",
        full: Text = "replaceFullPath",
        prefix: Text = "replacePrefixMatch",
    }

    pub(crate) struct MirrorSpec {
        backend: Reference = "backendRef",
        percent: Option<u32> = "percent",
        fraction: Option<Fraction> = "fraction",
    }

    pub(crate) struct Fraction {
        numerator: Option<u32> = "numerator",
        denominator: Option<u32> = "denominator",
    }

    pub(crate) struct CorsSpec {
        origins: Box<[Text]> = "allowOrigins",
        methods: Box<[Text]> = "allowMethods",
        headers: Box<[Text]> = "allowHeaders",
        exposed: Box<[Text]> = "exposeHeaders",
        credentials: bool = "allowCredentials",
        max_age: Option<u32> = "maxAge",
    }

    /// A BackendTLSPolicy.
    pub(crate) struct PolicySpec {
        targets: Box<[Reference]> = "targetRefs",
        validation: PolicyValidation = "validation",
    }

    pub(crate) struct PolicyValidation {
        authorities: Box<[Reference]> = "caCertificateRefs",
        well_known: Text = "wellKnownCACertificates",
        hostname: Text = "hostname",
        alternative_names: Box<[SubjectAltName]> = "subjectAltNames",
    }

    pub(crate) struct SubjectAltName {
        kind: Text = "type",
        hostname: Text = "hostname",
        uri: Text = "uri",
    }
}

strings! {
    /// The namespaces from which objects may attach; `Other` stands for none.
    pub(crate) enum Origin { Same, All, Selector }
}

strings! {
    #[allow(clippy::upper_case_acronyms, reason = "variants are named like the strings")]
    pub(crate) enum ListenerProtocol { HTTP, HTTPS, TLS, TCP, UDP }
}

strings! {
    pub(crate) enum TlsMode { Terminate, Passthrough }
}

strings! {
    pub(crate) enum ValidationMode { AllowInsecureFallback }
}

impl Reference {
    /// Its group, which is the core group by default.
    pub(crate) fn group(&self) -> &str {
        self.group.as_deref().unwrap_or_default()
    }

    /// Its kind, where the definition demands one.
    pub(crate) fn kind(&self) -> &str {
        self.kind.as_deref().unwrap_or_default()
    }

    pub(crate) fn is(&self, kind: Kind) -> bool {
        (self.group(), self.kind()) == (kind.group(), kind.name())
    }
}

/// The field `method` of a match: a string in an HTTPRoute, and an object in a GRPCRoute.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct MethodSpec {
    pub(crate) http: Option<Text>,
    pub(crate) grpc: GrpcMethod,
}

impl Field for MethodSpec {
    fn from_text(name: &str) -> Option<Self> {
        Some(MethodSpec { http: Some(name.into()), ..Self::default() })
    }

    fn from_map<'de, A: MapAccess<'de>>(map: A, mode: Mode) -> Result<Option<Self>, A::Error> {
        Ok(GrpcMethod::from_map(map, mode)?.map(|grpc| MethodSpec { http: None, grpc }))
    }
}
