//! Compact lists and watches of what every node follows: Nodes, Services and EndpointSlices.
//!
//! They are ordinary requests with one more query parameter, which other API servers ignore. Skep's server answers with [`Line`]s: objects
//! are reduced to what nodes need, a change is sent as edits of the version before, and bursts come in batches. A [`Mirror`] reduces the
//! objects of an ordinary answer itself, so its readers see no difference.

mod edits;
mod line;
mod mirror;
#[cfg(test)]
mod tests;

pub use line::{Line, write_change};
pub use mirror::{Mirror, Reader};

use crate::Collection;
use bytes::Bytes;
use skep_object::Object;
use skep_object::projection::Part::{self, All, Fields, OfType, Prefixed};

/// The query parameter that asks for a compact answer, and its value. A change of the format or of the kept fields needs a new value.
pub const PARAMETER: (&str, &str) = ("skepCompact", "1");
/// The value for Nodes, which have got annotations. Servers give the same answer to clients that ask with the first value.
const NODES_VERSION: &str = "2";
/// The query parameter by which an agent offers to answer [`Line::Report`].
pub const REPORTS: &str = "skepReports";
/// The media type of a compact answer.
pub const CONTENT_TYPE: &str = "application/vnd.skep.compact";
/// Where agents report the revision of their Service maps (POST), and wait for those of all others (GET).
pub const APPLIED: &str = "/skep/endpoints";

/// Number of objects in a page of an ordinary list, which bounds the memory for complete objects.
const PAGE: usize = 500;

const NODE: Part = Fields(&[
    (
        "metadata",
        Fields(&[("name", All), ("creationTimestamp", All), ("annotations", Prefixed("network.skep.dev/"))]),
    ),
    ("spec", Fields(&[("podCIDR", All), ("podCIDRs", All)])),
    (
        "status",
        Fields(&[
            ("addresses", All),
            ("conditions", OfType("Ready", &Fields(&[("type", All), ("status", All), ("message", All)]))),
            ("daemonEndpoints", All),
        ]),
    ),
]);

const SERVICE_METADATA: Part = Fields(&[
    ("name", All),
    ("namespace", All),
    ("uid", All),
    ("creationTimestamp", All),
    ("deletionTimestamp", All),
    ("labels", All),
    ("annotations", Prefixed("skep.dev/")),
]);

const SERVICE: Part =
    Fields(&[("metadata", SERVICE_METADATA), ("spec", All), ("status", Fields(&[("loadBalancer", All)]))]);

const ENDPOINT: Part = Fields(&[
    ("addresses", All),
    ("conditions", All),
    ("hints", All),
    ("hostname", All),
    ("nodeName", All),
    ("targetRef", Fields(&[("kind", All), ("name", All), ("uid", All)])),
]);

const SLICE: Part = Fields(&[
    ("metadata", Fields(&[("name", All), ("namespace", All), ("labels", All)])),
    ("addressType", All),
    ("endpoints", ENDPOINT),
    ("ports", All),
]);

/// A kind with a compact form.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    /// Pod ranges, addresses, port, public key and readiness of Nodes.
    Nodes,
    /// Services.
    Services,
    /// EndpointSlices.
    Slices,
}

impl Kind {
    /// All kinds.
    pub const ALL: [Kind; 3] = [Kind::Nodes, Kind::Services, Kind::Slices];

    /// Its objects in all namespaces.
    pub fn collection(self) -> Collection {
        match self {
            Kind::Nodes => Collection::core("nodes"),
            Kind::Services => Collection::core("services"),
            Kind::Slices => Collection::of("discovery.k8s.io", "v1", "endpointslices"),
        }
    }

    /// The canonical JSON of what nodes need of an object.
    pub fn reduce(self, object: &Object) -> Bytes {
        let part = match self {
            Kind::Nodes => &NODE,
            Kind::Services => &SERVICE,
            Kind::Slices => &SLICE,
        };
        // Cannot fail, because the parts of an object are an object.
        Object::canonical(part.of(object.value())).unwrap_or_default()
    }

    /// Whether a version is left out if its compact form has not changed, as with the heartbeats of nodes. The other kinds keep their
    /// revisions exact, because deleted pods and traces compare them between nodes.
    pub fn skips_equal_versions(self) -> bool {
        self == Kind::Nodes
    }

    /// The value of [`PARAMETER`] for this kind.
    pub fn version(self) -> &'static str {
        if self == Kind::Nodes { NODES_VERSION } else { PARAMETER.1 }
    }

    /// Path and query of a list. A compact answer has all objects; an ordinary one is the first page.
    pub fn list_path(self) -> String {
        format!("{}?limit={PAGE}&{}={}", self.collection().path(), PARAMETER.0, self.version())
    }

    /// Path and query of a watch from a revision. `reports` says that the client answers [`Line::Report`].
    pub fn watch_path(self, revision: u64, reports: bool) -> String {
        let (path, compact, version) = (self.collection().path(), PARAMETER.0, self.version());
        format!(
            "{path}?watch=true&resourceVersion={revision}&allowWatchBookmarks=true&{compact}={version}&{REPORTS}={reports}"
        )
    }
}

/// Path and query of [`APPLIED`] for a revision.
pub fn applied_path(revision: u64) -> String {
    format!("{APPLIED}?revision={revision}")
}
