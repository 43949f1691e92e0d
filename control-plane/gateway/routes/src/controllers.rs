//! The names by which other ingress controllers are recognized.

/// The domains of the annotations of other ingress controllers: AWS, Azure, Contour, F5, Google, HAProxy, Kong, OpenShift, Skipper, Traefik
/// and others.
const CONTROLLERS: &str = "apisix.apache.org appprotect.f5.com appprotectdos.f5.com contour.heptio.com getambassador.io \
    haproxy-ingress.github.io haproxy.com haproxy.org higress.io ingress.appscode.com ingress.bluemix.net ingress.cilium.io \
    ingress.citrix.com ingress.kubernetes.io ingress.pomerium.io konghq.com k8s.ngrok.com networking.gke.io nginx.com nginx.org \
    oci-native-ingress.oraclecloud.com projectcontour.io router.openshift.io traefik.containo.us traefik.io \
    virtual-server.f5.com zalando.org";

/// Whether an annotation or an API version is for an ingress controller. That includes ingress-nginx.
pub fn is_of_controller(key: &str) -> bool {
    let domain = key.split_once('/').unwrap_or_default().0;
    let is_within =
        |known| domain.strip_suffix(known).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'));
    CONTROLLERS.split(' ').any(is_within) || key == "kubernetes.io/ingress.allow-http"
}
