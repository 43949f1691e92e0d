//! The filters for Traefik's Middlewares.

use super::template::Variables;
use super::{MAX_COPIED, fixed_header, only_with_https, plain};
use crate::Name;
use crate::json::texts;
use crate::table::{
    Answer, BasicAuth, Block, Cors, Filter, Header, HeaderTarget, Part, Pattern, RateLimit, Sources, Test,
    networks,
};
use http::StatusCode;
use serde_json::Value;
use skep_views::{FromTree, Text, TextMap, views};
use std::sync::Arc;

/// The prefixes of one `stripPrefix`, and the length of each.
const MAX_PREFIXES: (usize, usize) = (8, 256);
/// The headers of one `headers`, and the length of each value.
const MAX_HEADERS: (usize, usize) = (64, 8 << 10);

/// The kinds, each with the fields that are fulfilled or lose nothing.
const FIELDS: [(&str, &str); 11] = [
    ("basicAuth", "realm removeHeader secret"),
    ("buffering", "maxRequestBodyBytes memRequestBodyBytes memResponseBodyBytes"),
    ("compress", "defaultEncoding encodings excludedContentTypes includedContentTypes minResponseBodyBytes"),
    (
        "forwardAuth",
        "addAuthCookiesToResponse address authResponseHeaders maxResponseBodySize tls trustForwardHeader",
    ),
    (
        "headers",
        "accessControlAllowCredentials accessControlAllowHeaders accessControlAllowMethods accessControlAllowOriginList \
         accessControlExposeHeaders accessControlMaxAge addVaryHeader browserXssFilter contentSecurityPolicy contentTypeNosniff \
         customBrowserXSSValue customFrameOptionsValue customRequestHeaders customResponseHeaders featurePolicy forceSTSHeader \
         frameDeny hostsProxyHeaders permissionsPolicy referrerPolicy sslProxyHeaders sslRedirect stsIncludeSubdomains stsPreload \
         stsSeconds",
    ),
    ("ipAllowList", "sourceRange"),
    ("ipWhiteList", "sourceRange"),
    ("rateLimit", "average burst period"),
    ("redirectRegex", "permanent regex replacement"),
    ("redirectScheme", "permanent port scheme"),
    ("stripPrefix", "forceSlash prefixes"),
];

/// The fields of `headers` that set a header of the response: to their own text, or to this one if they are true. Later ones win.
const SECURITY_HEADERS: [(&str, &str, &str); 9] = [
    ("frameDeny", "x-frame-options", "DENY"),
    ("customFrameOptionsValue", "x-frame-options", ""),
    ("contentTypeNosniff", "x-content-type-options", "nosniff"),
    ("browserXssFilter", "x-xss-protection", "1; mode=block"),
    ("customBrowserXSSValue", "x-xss-protection", ""),
    ("contentSecurityPolicy", "content-security-policy", ""),
    ("referrerPolicy", "referrer-policy", ""),
    ("permissionsPolicy", "permissions-policy", ""),
    ("featurePolicy", "feature-policy", ""),
];

views! {
    struct BasicAuthSpec {
        secret: Option<Text> = "secret",
        realm: Text = "realm",
        removes_header: bool = "removeHeader",
    }

    struct Buffering {
        max_body: u64 = "maxRequestBodyBytes",
    }

    struct AllowList {
        ranges: Box<[Text]> = "sourceRange",
    }

    struct StripPrefix {
        prefixes: Box<[Text]> = "prefixes",
    }

    /// `redirectRegex` or `redirectScheme`.
    struct RedirectSpec {
        regex: Text = "regex",
        replacement: Text = "replacement",
        is_permanent: bool = "permanent",
        scheme: Text = "scheme",
        port: Option<Text> = "port",
    }

    /// `rateLimit` without its period, which is a number or a string.
    struct RateLimitSpec {
        average: Option<u32> = "average",
        burst: u32 = "burst",
    }

    /// `headers` without the [`SECURITY_HEADERS`].
    struct Headers {
        of_request: TextMap = "customRequestHeaders",
        of_response: TextMap = "customResponseHeaders",
        sts_seconds: u64 = "stsSeconds",
        sts_subdomains: bool = "stsIncludeSubdomains",
        sts_preload: bool = "stsPreload",
        forces_sts: bool = "forceSTSHeader",
        origins: Box<[Text]> = "accessControlAllowOriginList",
        methods: Box<[Text]> = "accessControlAllowMethods",
        headers: Box<[Text]> = "accessControlAllowHeaders",
        exposed: Box<[Text]> = "accessControlExposeHeaders",
        credentials: bool = "accessControlAllowCredentials",
        max_age: u32 = "accessControlMaxAge",
    }
}

/// The kind, or the first of its fields, that is not fulfilled.
pub(super) fn unknown_part(kind: &str, spec: &Value) -> Option<String> {
    let Some(((_, known), all)) = FIELDS.iter().find(|(name, _)| *name == kind).zip(spec.as_object()) else {
        return Some(kind.to_owned());
    };
    all.keys().find(|key| known.split(' ').all(|one| one != *key)).map(|key| format!("{kind}.{key}"))
}

/// None if the Middleware cannot be fulfilled in full.
pub(super) fn filters(kind: &str, spec: &Value, namespace: &str) -> Option<Vec<Filter>> {
    Some(match kind {
        "basicAuth" => {
            let BasicAuthSpec { secret, realm, removes_header } = FromTree::from_tree(spec);
            let auth = BasicAuth::new(Name::new(namespace, &secret?), false, &realm)?;
            vec![Filter::BasicAuth(Arc::new(BasicAuth { is_passed: !removes_header, ..auth }))]
        }
        "buffering" => match Buffering::from_tree(spec).max_body {
            0 => Vec::new(),
            bytes => vec![Filter::BodyLimit(bytes)],
        },
        "compress" => Vec::new(),
        "headers" => headers(spec)?,
        "ipAllowList" | "ipWhiteList" => {
            let allowed = networks(&texts(&AllowList::from_tree(spec).ranges).join(","))?;
            vec![Filter::Sources(Arc::new(Sources { allowed, denied: Vec::new() }))]
        }
        // A view would take a limit of another type for none.
        "rateLimit" if spec["average"].is_null() || spec["average"] == 0 => Vec::new(),
        "rateLimit" => vec![rate_limit(spec)?],
        "redirectRegex" => vec![redirect(&RedirectSpec::from_tree(spec))?],
        "redirectScheme" => {
            let RedirectSpec { scheme, port, .. } = FromTree::from_tree(spec);
            (scheme == "https" && port.is_none_or(|port| port == "443")).then(Vec::new)?
        }
        "stripPrefix" => {
            let prefixes =
                Some(StripPrefix::from_tree(spec).prefixes).filter(|all| all.len() <= MAX_PREFIXES.0)?;
            prefixes.iter().map(|prefix| strip_prefix(prefix)).collect::<Option<_>>()?
        }
        _ => return None,
    })
}

fn strip_prefix(prefix: &str) -> Option<Filter> {
    let prefix = Some(prefix).filter(|prefix| prefix.len() <= MAX_PREFIXES.1)?;
    let pattern = Pattern::new(&format!("^({})/?(.*)", regex::escape(prefix))).ok()?;
    let rest = [Part::Text("/".to_owned()), Part::Capture(2), Part::BeforeQuery("?"), Part::Query];
    let (name, place) = ("x-forwarded-prefix".parse().ok()?, HeaderTarget::Request);
    let told = Header { name, value: [Part::Capture(1)].into(), place };
    let filters = vec![Filter::RewriteTarget(rest.into()), Filter::Header(Arc::new(told))];
    Some(Block::filter(Some(Test::Matches([Part::Path].into(), pattern)), false, filters))
}

fn rate_limit(spec: &Value) -> Option<Filter> {
    let (RateLimitSpec { average, burst }, period) = (FromTree::from_tree(spec), &spec["period"]);
    let period = period.as_u64().map_or(period.as_str().unwrap_or("1").to_owned(), |n| n.to_string());
    let units = [('s', 1), ('m', 60), ('h', 3600)];
    let scaled = units.into_iter().find_map(|(unit, factor)| Some((period.strip_suffix(unit)?, factor)));
    let (count, factor) = scaled.unwrap_or((&period, 1));
    Some(Filter::RateLimit(RateLimit {
        requests: average?,
        seconds: count.parse::<u32>().ok()?.checked_mul(factor).filter(|seconds| *seconds > 0)?,
        burst: burst.max(1),
        is_per_client: true,
        status: StatusCode::TOO_MANY_REQUESTS,
    }))
}

/// The expression replaces the part of the URL that it matches, which has to be the beginning.
fn redirect(spec: &RedirectSpec) -> Option<Filter> {
    let text = spec.regex.as_str();
    let begins = ["^", "http", "(http"].iter().any(|start| text.starts_with(start));
    let pattern =
        Pattern::new(&format!("^(?:{text})(.*)")).ok().filter(|_| begins && text.len() <= MAX_COPIED)?;
    let rest = Some(pattern.0.captures_len() - 1).filter(|group| *group <= 9)?;
    let mut target = Variables::default().read_line(&spec.replacement).ok()?.into_vec();
    if !target.iter().all(|part| matches!(part, Part::Text(_) | Part::Capture(1..))) {
        return None;
    }
    target.push(Part::Capture(rest));
    let status =
        if spec.is_permanent { StatusCode::PERMANENT_REDIRECT } else { StatusCode::TEMPORARY_REDIRECT };
    let url = [Part::Scheme, Part::Text("://".to_owned()), Part::Authority, Part::Target];
    let answer = Filter::Answer(Arc::new(Answer { status, text: target.into() }));
    Some(Block::filter(Some(Test::Matches(url.into(), pattern)), false, vec![answer]))
}

fn headers(tree: &Value) -> Option<Vec<Filter>> {
    let spec = Headers::from_tree(tree);
    let security = SECURITY_HEADERS.into_iter().filter_map(|(field, name, text)| {
        let text = if tree[field] == true { text } else { tree[field].as_str()? };
        (!text.is_empty()).then_some((name, text, HeaderTarget::Response))
    });
    let custom = [(&spec.of_request, HeaderTarget::Request), (&spec.of_response, HeaderTarget::Response)];
    let custom =
        custom.into_iter().flat_map(|(all, place)| all.iter().map(move |(name, text)| (name, text, place)));
    let all = custom.chain(security);
    let filter = |(number, (name, text, place)): (usize, (&str, &str, _))| {
        fixed_header(name, text, place).filter(|_| number < MAX_HEADERS.0 && text.len() <= MAX_HEADERS.1)
    };
    let mut filters: Vec<Filter> = all.enumerate().map(filter).collect::<Option<_>>()?;
    if let seconds @ 1.. = spec.sts_seconds {
        let below = if spec.sts_subdomains { "; includeSubDomains" } else { "" };
        let preload = if spec.sts_preload { "; preload" } else { "" };
        let text = format!("max-age={seconds}{below}{preload}");
        let header = fixed_header("strict-transport-security", &text, HeaderTarget::Response)?;
        filters.push(if spec.forces_sts { header } else { only_with_https(header) });
    }
    let origins: Vec<String> = spec.origins.iter().map(Text::as_str).map(Cors::origin).collect();
    if !origins.is_empty() {
        let names = |all: &[Text]| plain(&texts(all).join(",")).filter(|names| !names.is_empty());
        filters.push(Filter::Cors(Arc::new(Cors {
            methods: names(&spec.methods),
            headers: names(&spec.headers),
            exposed: names(&spec.exposed),
            // As for the annotations of ingress-nginx.
            credentials: spec.credentials && !origins.iter().any(|one| one == "*"),
            max_age: spec.max_age,
            origins,
        })));
    }
    Some(filters)
}
