//! What the controller, the gateway's program and its image agree on.

use crate::{Key, Kind};
use skep_object::well_known;

/// The controller in Skep's IngressClasses and GatewayClasses.
pub const CONTROLLER: &str = "skep.dev/gateway";
/// The controller in an IngressClass with its own address. A misspelled annotation would leave the class at the shared address, and so would
/// a gateway pod of an earlier version. Nobody serves a class with an unknown controller.
pub const SEPARATE_CONTROLLER: &str = "skep.dev/separate-gateway";
/// The annotation of such a class with an AddressPool, or with an address of one or both families.
pub const ADDRESS: &str = "gateway.skep.dev/address";
/// The name of the IngressClass and of the GatewayClass that the controller creates.
pub const CLASS: &str = "skep";
/// The annotation, `true`, by which any other IngressClass gets the shared address. It is no value of [`ADDRESS`], because gateway pods of
/// 0.4.0 would stop serving the class.
pub const SHARED_ADDRESS: &str = "gateway.skep.dev/shared-address";
/// The annotation, `false`, of an Ingress or class whose hosts with TLS also answer by plain HTTP.
pub const HTTPS_REDIRECT: &str = "gateway.skep.dev/https-redirect";
/// The annotation, `false`, of an Ingress or class whose backends and login servers are verified only on request.
pub const VERIFY_SERVERS: &str = "gateway.skep.dev/verify-servers";
/// The value of `Strict-Transport-Security`, as an annotation of an Ingress or class.
pub const HSTS: &str = "gateway.skep.dev/hsts";
/// The namespace of the gateway's pods.
pub const NAMESPACE: &str = well_known::GATEWAY_NAMESPACE;
/// The name of the DaemonSet, its service account, its roles and its headless Service.
pub const NAME: &str = well_known::GATEWAY_LABEL.1;
/// The label of the pods, whose value is [`NAME`].
pub const LABEL: &str = well_known::GATEWAY_LABEL.0;
/// The port for probes and metrics.
pub const ADMIN_PORT: u16 = well_known::GATEWAY_ADMIN_PORT;
/// The port behind port 80 of Ingresses.
pub const HTTP_PORT: u16 = 8080;
/// The port behind port 443 of Ingresses.
pub const HTTPS_PORT: u16 = 8443;
/// The ports behind those of classes with their own address: an even one for HTTP, and the next for HTTPS.
pub const CLASS_PORTS: std::ops::Range<u16> = 11000..20000;
/// The ports behind those of Gateways; below the ephemeral ports of connections to backends.
pub const GATEWAY_PORTS: std::ops::Range<u16> = 20000..30000;
/// Where an ACME server asks for HTTP-01 challenges. Paths of Ingresses below it are neither redirected nor restricted.
pub const ACME_PATH: &str = "/.well-known/acme-challenge/";
/// The key of a certificate's Secret with the answers to its challenges, one in each line.
pub const CHALLENGES: &str = "acme-challenges";
/// Its annotation with the cause and remedy of the last failure, while orders fail.
pub const ACME_FAILURE: &str = "gateway.skep.dev/acme-failure";
/// The header that identifies a request of an Ingress.
pub const REQUEST_ID: http::HeaderName = http::HeaderName::from_static("x-request-id");
/// The ConfigMap in [`NAMESPACE`] with the CAs that the servers' system trusts. The image has none, which would become outdated.
pub const SYSTEM_AUTHORITIES: &str = "skep-gateway-authorities";

/// Whether the controller of an IngressClass is one of Skep's.
pub fn is_ingress_controller(controller: &str) -> bool {
    [CONTROLLER, SEPARATE_CONTROLLER].contains(&controller)
}

/// The ports for HTTP and HTTPS behind an address of Ingresses, given either of them.
pub fn ingress_ports(either: u16) -> [u16; 2] {
    match either {
        HTTP_PORT | HTTPS_PORT => [HTTP_PORT, HTTPS_PORT],
        _ => [either & !1, either | 1],
    }
}

/// The headless Service of the pods, in which the controller records its decisions.
pub(crate) fn service() -> Key {
    Kind::Service.key(NAMESPACE, NAME)
}
