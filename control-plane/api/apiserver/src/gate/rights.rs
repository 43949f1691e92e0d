//! The rights that a request needs: those of its attributes, except where Skep serves more than Kubernetes does.

use skep_client::placement;
use skep_client::traffic_paths::{self, Namespaced};
use skep_registry::hooks::{Authorizer, Decision};
use skep_registry::request::{RequestInfo, UserInfo};

/// Skep's own paths. They hand out the keys of the cluster, and change its servers.
const OWN_PATHS: &str = "/skep/v1/";
/// Verb and group of the right that they need. No role for reading has this verb.
const ADMINISTER: (&str, &str) = ("administer", "skep.dev");
/// The subresource of nodes and of pods that allows some [`traffic_paths`] and nothing else; `nodes/proxy` also allows exec.
const TRAFFIC: &str = "traffic";

/// Decides whether a user may send a request.
pub(super) async fn decide(authorizer: &dyn Authorizer, user: &UserInfo, info: &RequestInfo) -> Decision {
    if let Some(right) = right_to_pods(info) {
        return authorizer.authorize(user, &right).await;
    }
    match authorizer.authorize(user, info).await {
        Decision::Deny(why) => match traffic(info) {
            Some((role, right)) => match authorizer.authorize(user, &right).await {
                Decision::Deny(_) if why.is_empty() => Decision::Deny(format!(
                    "the ClusterRole {role} ({} on {}/{}) allows this path",
                    right.verb, right.resource, right.subresource
                )),
                decision => decision,
            },
            None => Decision::Deny(why),
        },
        allow => match administration(info) {
            // Roles that were written for Kubernetes allow all paths, since none has credentials there.
            Some(right) if !authorizer.names_path(user, info, &format!("{OWN_PATHS}{}", right.resource)) => {
                match authorizer.authorize(user, &right).await {
                    Decision::Deny(_) => Decision::Deny(format!(
                        "a wildcard does not allow this path: name it in the role's nonResourceURLs, or grant the verb {} on {} in the API \
                         group {}",
                        right.verb, right.resource, right.group
                    )),
                    decision => decision,
                }
            }
            _ => allow,
        },
    }
}

/// The right that a request for one of Skep's own paths needs besides that for the path.
fn administration(info: &RequestInfo) -> Option<RequestInfo> {
    let resource = info.path.strip_prefix(OWN_PATHS)?.split('/').next()?;
    Some(RequestInfo {
        verb: ADMINISTER.0.to_owned(),
        group: ADMINISTER.1.to_owned(),
        version: "v1".to_owned(),
        resource: resource.to_owned(),
        is_resource: true,
        ..RequestInfo::default()
    })
}

fn on_pods(verb: &str, subresource: &str, namespace: &str, name: &str) -> RequestInfo {
    RequestInfo {
        verb: verb.to_owned(),
        version: "v1".to_owned(),
        resource: "pods".to_owned(),
        subresource: subresource.to_owned(),
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        is_resource: true,
        ..RequestInfo::default()
    }
}

/// The right that replaces that for a path: to get the pod whose placement is explained, or the traffic for which nodes are listed.
fn right_to_pods(info: &RequestInfo) -> Option<RequestInfo> {
    let explained =
        placement::pod_of(&info.path).map(|(namespace, name)| on_pods("get", "", namespace, name));
    explained.or_else(|| Some(on_pods("get", TRAFFIC, traffic_paths::namespace_of_nodes(&info.path)?, "")))
}

/// The lesser right that suffices for a request for a node's traffic, with the role that has it. A name with a port would lead to other
/// programs of the node.
fn traffic(info: &RequestInfo) -> Option<(&'static str, RequestInfo)> {
    const VIEWER: &str = "skep:traffic-viewer";
    let is_proxied =
        [&info.verb, &info.group, &info.resource, &info.subresource] == ["get", "", "nodes", "proxy"];
    if !is_proxied || info.name.contains(':') {
        return None;
    }
    if traffic_paths::OF_NODE.contains(&info.rest.as_str()) {
        return Some((VIEWER, RequestInfo { subresource: TRAFFIC.to_owned(), ..info.clone() }));
    }
    Some(match Namespaced::parse(&info.rest)? {
        Namespaced::Traffic { namespace, .. } => (VIEWER, on_pods("get", TRAFFIC, namespace, "")),
        // No role for reading has this verb.
        Namespaced::Capture { namespace, pod } => {
            ("skep:packet-capturer", on_pods("create", "capture", namespace, pod))
        }
    })
}
