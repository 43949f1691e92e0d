//! Pure: which settings of ingress-nginx and Traefik are harmless, and what replaces the others.
//!
//! The lists have names in lower case, in which `*` stands for any text.

use super::NGINX;
use skep_routes::list;
use skep_views::TextMap;
use std::net::IpAddr;

/// The settings without which no site is more open or stops working.
const HARMLESS: [&str; 5] = [
    // The ConfigMap of ingress-nginx.
    "*-timeout *-buffer* *-hash-*-size *access-log* *brotli* *gzip* allow-snippet-annotations annotations-risk-level \
     compute-full-forwarded-for enable-ocsp enable-opentelemetry enable-opentracing error-log-* generate-request-id jaeger-* \
     keep-alive* load-balance log-format-* max-worker-* otel-* otlp-* proxy-next-upstream* reuse-port server-tokens \
     ssl-session-* strict-validate-path-type upstream-keepalive-* use-http2 worker-*",
    // Its flags. The plan reports each host that lacks the default certificate.
    "--configmap --controller-class --default-ssl-certificate --election-* --enable-annotation-validation --enable-metrics \
     --enable-ssl-passthrough --healthz-* --http-port --https-port --ingress-class* --metrics* --publish-* --report-* \
     --tcp-services-configmap --udp-services-configmap --update-status* --v --validating-webhook* --watch-ingress-without-class",
    // The flags of Traefik.
    "--accesslog* --api --api.* --certificatesresolvers.* --entrypoints.*.address --entrypoints.*.http.tls --entrypoints.*.http3* \
     --entrypoints.*.transport.* --global.* --log --log.* --ping* --providers.kubernetescrd --providers.kubernetesgateway* \
     --providers.kubernetesingress --tracing* *.redirections.entrypoint.permanent *.redirections.entrypoint.priority \
     *.redirections.entrypoint.scheme *providers.kubernetes*.allow* *providers.kubernetes*.ingressclass *.ingressendpoint.*",
    // The annotations of their Services.
    "*.cattle.io/* *.fluxcd.io/* *argoproj.io/* *helm.sh/* external-dns.* kubectl.kubernetes.io/* prometheus.io/* \
     metallb.*/ip-allocated-from-pool cloud.google.com/neg* */aws-load-balancer-type *-backend-protocol *-cross-zone-* *-health*",
    // The values of their charts.
    "*nameoverride admissionwebhooks.* affinity.* allowsnippetannotations api.* autoscaling.* certificatesresolvers.* \
     deployment.*annotations.* deployment.enabled deployment.kind deployment.replicas dnspolicy global.* hostnetwork hostport.* image.* \
     ingressclass* ingressroute.dashboard.* kind log.* logs.* metrics.* minavailable nodeselector.* persistence.* podannotations.* \
     poddisruptionbudget.* podlabels.* *securitycontext.* ports.*port ports.*.expose* ports.*.http3.* ports.*.protocol \
     ports.*.tls.enabled ports.*.transport.* priorityclassname providers.kubernetes*.enabled publishservice.* rbac.* replicacount \
     resources.* service.*externaltrafficpolicy service.enabled service.ipfamil* service.type serviceaccount.* tolerations \
     topologyspreadconstraints tracing.* updatestrategy.* watchingresswithoutclass",
];

/// The settings that are harmless if they are false.
const SWITCHES: &str =
    "*enable* *.insecure *.insecureskipverify allow-* force-ssl-redirect hsts-preload ssl-redirect use-*";

/// How the value of an annotation must relate to that of the setting that it replaces.
#[derive(Clone, Copy)]
enum Match {
    Present,
    True,
    False,
    Equal,
    /// It admits no further address.
    Within,
    /// It has each item of the list.
    Includes,
}

const ALLOWLIST: &str = "allowlist-source-range";
const MIDDLEWARES: &str = "traefik.ingress.kubernetes.io/router.middlewares";

/// Settings, and the annotation that replaces them. One without a prefix is of ingress-nginx.
const REPLACED: [(&str, &str, Match); 16] = [
    ("global-auth-url", "auth-url", Match::Equal),
    ("global-auth-signin", "auth-signin", Match::Equal),
    ("global-auth-response-headers", "auth-response-headers", Match::Includes),
    (
        "allowlist-source-range whitelist-source-range *sourceranges */load-balancer-source-ranges",
        ALLOWLIST,
        Match::Within,
    ),
    ("block-cidrs denylist-source-range", "denylist-source-range", Match::Includes),
    (
        "force-ssl-redirect *.redirections.entrypoint.to ports.*.redirectto*",
        "force-ssl-redirect",
        Match::True,
    ),
    ("ssl-redirect", "ssl-redirect", Match::True),
    ("proxy-body-size", "proxy-body-size", Match::Equal),
    ("--serverstransport.insecureskipverify", skep_routes::pod::VERIFY_SERVERS, Match::False),
    ("location-snippet", "configuration-snippet", Match::Equal),
    ("server-snippet", "server-snippet", Match::Equal),
    ("*.middlewares", MIDDLEWARES, Match::Includes),
    ("*.tls.options", "traefik.ingress.kubernetes.io/router.tls.options", Match::Equal),
    ("hsts*", "gateway.skep.dev/hsts", Match::Present),
    ("use-proxy-protocol *.proxyprotocol.*", "gateway.skep.dev/proxy-protocol", Match::True),
    (
        "enable-real-ip proxy-real-ip-cidr use-forwarded-headers *.forwardedheaders.*",
        "gateway.skep.dev/trusted-proxies",
        Match::Present,
    ),
];

/// The defaults of ingress-nginx, which never applied to an Ingress that has the annotation itself.
const DEFAULTS: &str = "*list-source-range *ssl-redirect global-auth-* proxy-body-size";

fn fits(pattern: &str, name: &str) -> bool {
    let Some((start, rest)) = pattern.split_once('*') else { return pattern == name };
    name.strip_prefix(start)
        .is_some_and(|name| (0..=name.len()).filter_map(|at| name.get(at..)).any(|end| fits(rest, end)))
}

/// Whether a name fits one of the patterns.
pub(super) fn is_among(patterns: &str, name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    patterns.split(' ').any(|pattern| fits(pattern, &name))
}

/// The family and the fixed bits of an address or CIDR.
fn prefix(range: &str) -> Option<String> {
    let mut parts = range.split('/');
    let bits = match parts.next()?.parse().ok()? {
        IpAddr::V4(address) => format!("4{:032b}", address.to_bits()),
        IpAddr::V6(address) => format!("6{:0128b}", address.to_bits()),
    };
    let length = parts.next().map_or(Ok(bits.len() - 1), str::parse).ok()?;
    bits.get(..=length).map(str::to_owned)
}

fn annotation<'a>(all: &'a TextMap, key: &str) -> Option<&'a str> {
    all.get(key).or(all.get(&key.replace("allowlist", "whitelist"))).filter(|text| !text.is_empty())
}

/// A flag, variable, key or field that applies to all sites of a controller.
pub(super) struct Setting {
    pub(super) name: String,
    pub(super) value: String,
}

impl Setting {
    /// Traefik's variables mean the same as its flags.
    fn is(&self, patterns: &str) -> bool {
        let flag = self.name.strip_prefix("TRAEFIK_").map(|rest| format!("--{}", rest.replace('_', ".")));
        is_among(patterns, flag.as_ref().unwrap_or(&self.name))
    }

    fn replacement(&self) -> Option<(&'static str, Match)> {
        REPLACED.into_iter().find(|(names, ..)| self.is(names)).map(|(_, name, rule)| (name, rule))
    }

    fn has_no_effect(&self) -> bool {
        self.value.is_empty()
            || self.value == "false" && self.is(SWITCHES)
            || self.name == "--annotations-prefix" && self.value == NGINX.trim_end_matches('/')
    }

    pub(super) fn is_unknown(&self) -> bool {
        !self.has_no_effect() && self.replacement().is_none() && !HARMLESS.iter().any(|names| self.is(names))
    }

    /// What an Ingress still needs instead of this setting, given its own annotations and those of its class.
    pub(super) fn remedy(&self, own: &TextMap, class: &TextMap) -> Option<String> {
        let (name, rule) = self.replacement().filter(|_| !self.has_no_effect())?;
        let key = if name.contains('/') { name.to_owned() } else { format!("{NGINX}{name}") };
        let is_exempt = self.is(DEFAULTS) && annotation(own, &key).is_some()
            || self.is("global-auth-*") && own.get(&format!("{NGINX}enable-global-auth")) == Some("false");
        let is_inherited = !name.starts_with("traefik");
        let effective = |key: &str| annotation(own, key).or(annotation(class, key).filter(|_| is_inherited));
        // With `satisfy: any`, a login admits clients that a load balancer kept out.
        let is_optional = !self.is(DEFAULTS) && effective(&format!("{NGINX}satisfy")) == Some("any");
        let old = self.value.trim();
        let was_admitted = |new: String| list(old).filter_map(prefix).any(|old| new.starts_with(&old));
        let is_replaced = effective(&key).is_some_and(|new| match rule {
            Match::Present => true,
            Match::True => new == "true",
            Match::False => new == "false",
            Match::Equal => new.trim() == old,
            Match::Within => !is_optional && list(new).all(|one| prefix(one).is_some_and(was_admitted)),
            Match::Includes => list(old).all(|item| list(new).any(|one| one == item)),
        });
        let value = match rule {
            Match::Present => String::new(),
            Match::True => "=true".to_owned(),
            Match::False => "=false".to_owned(),
            Match::Equal => " and the same value".to_owned(),
            Match::Within if is_optional => format!("={old}, and remove satisfy"),
            Match::Within | Match::Includes => format!("={old}"),
        };
        let place = if is_inherited && annotation(own, &key).is_none() { "class" } else { "Ingress" };
        (!is_exempt && !is_replaced).then(|| format!("annotate the {place} with {key}{value}"))
    }
}
