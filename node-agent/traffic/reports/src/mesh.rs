//! Recognizes the pods of service meshes by their annotations.

/// A service mesh, which redirects the connections of its pods to a proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mesh {
    /// Its name, for people.
    pub name: &'static str,
    /// The port that carries all TCP connections between its pods, if Skep knows one.
    pub tunnel_port: Option<u16>,
}

/// The annotation of each mesh; with a value where another one means the opposite.
const MESHES: &[(&str, Option<&str>, Mesh)] = &[
    // Istio's CNI plugin looks at the same annotation.
    ("sidecar.istio.io/status", None, Mesh::with_sidecars("Istio")),
    // That plugin adds this one while the pod starts.
    ("ambient.istio.io/redirection", Some("enabled"), Mesh::AMBIENT),
    ("linkerd.io/proxy-version", None, Mesh::with_sidecars("Linkerd")),
    ("kuma.io/sidecar-injected", Some("true"), Mesh::with_sidecars("Kuma")),
    ("consul.hashicorp.com/connect-inject-status", Some("injected"), Mesh::with_sidecars("Consul")),
];

impl Mesh {
    /// Istio's ambient mode.
    pub const AMBIENT: Self = Self { name: "Istio", tunnel_port: Some(15008) };
    /// What that mode needs, because it replaces the source address of probes.
    pub const AMBIENT_PROBES: &str = "ingress policies of pods in Istio's ambient mode must allow probes from 169.254.7.127/32 \
        (with IPv6, fd16:9254:7127:1337:ffff:ffff:ffff:ffff/128)";

    const fn with_sidecars(name: &'static str) -> Self {
        Self { name, tunnel_port: None }
    }

    /// The mesh of a pod. `annotation` returns the value of one of the pod's annotations.
    pub fn of<'a>(annotation: impl Fn(&str) -> Option<&'a str>) -> Option<Self> {
        MESHES.iter().find_map(|(name, value, mesh)| {
            let found = annotation(name)?;
            value.is_none_or(|value| found == value).then_some(*mesh)
        })
    }
}
