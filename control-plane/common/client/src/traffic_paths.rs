//! The paths of an agent for which lesser rights suffice than `nodes/proxy`. They have no slash at their beginning.

use skep_object::names::{dns1123_label, dns1123_subdomain};

/// Those that the right to get `nodes/traffic` allows: what `kubectl skep` reads.
pub const OF_NODE: [&str; 4] = ["skep/edges", "skep/flows", "skep/status", "skep/trace"];

/// Prefix of the API server's path for the names and readiness of all nodes, which continues with a namespace. A request needs the right
/// to get `pods/traffic` there.
pub const NODES: &str = "/skep/traffic-nodes/";

/// A path about one namespace. An older agent knows none of them, so it cannot answer with more than was allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Namespaced<'a> {
    /// The part of `skep/edges` or `skep/flows` for a namespace, with the right to get `pods/traffic` there.
    Traffic {
        /// The namespace.
        namespace: &'a str,
        /// `edges` or `flows`.
        report: &'a str,
    },
    /// The packets of a pod, with the right to create its `pods/capture`.
    Capture {
        /// Its namespace.
        namespace: &'a str,
        /// Its name.
        pod: &'a str,
    },
}

impl<'a> Namespaced<'a> {
    /// `None` for other paths, and for names that a proxy or an agent could read in another way.
    pub fn parse(path: &'a str) -> Option<Self> {
        let (parsed, namespace) = match Vec::from_iter(path.split('/'))[..] {
            ["skep", "namespaces", namespace, report @ ("edges" | "flows")] => {
                (Self::Traffic { namespace, report }, namespace)
            }
            ["skep", "capture", namespace, pod] if dns1123_subdomain(pod, false).is_empty() => {
                (Self::Capture { namespace, pod }, namespace)
            }
            _ => return None,
        };
        dns1123_label(namespace, false).is_empty().then_some(parsed)
    }

    /// The reverse of [`Namespaced::parse`].
    pub fn path(&self) -> String {
        match self {
            Self::Traffic { namespace, report } => format!("skep/namespaces/{namespace}/{report}"),
            Self::Capture { namespace, pod } => format!("skep/capture/{namespace}/{pod}"),
        }
    }
}

/// The namespace in a path that begins with [`NODES`].
pub fn namespace_of_nodes(path: &str) -> Option<&str> {
    path.strip_prefix(NODES).filter(|namespace| dns1123_label(namespace, false).is_empty())
}
