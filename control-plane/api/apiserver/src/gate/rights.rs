//! The rights that a request needs: those of its attributes, except where Skep serves more than Kubernetes does.

use skep_client::node_keys::TRAFFIC_PATHS;
use skep_client::placement;
use skep_registry::hooks::{Authorizer, Decision};
use skep_registry::request::{RequestInfo, UserInfo};

/// Skep's own paths. They hand out the keys of the cluster, and change its servers.
const OWN_PATHS: &str = "/skep/v1/";
/// Verb and group of the right that they need. No role for reading has this verb.
const ADMINISTER: (&str, &str) = ("administer", "skep.dev");
/// The subresource of nodes that allows the [`TRAFFIC_PATHS`] and nothing else; `nodes/proxy` also allows exec.
const TRAFFIC: &str = "traffic";

/// Decides whether a user may send a request.
pub(super) async fn decide(authorizer: &dyn Authorizer, user: &UserInfo, info: &RequestInfo) -> Decision {
    if let Some(pod) = explained_pod(info) {
        return authorizer.authorize(user, &pod).await;
    }
    match authorizer.authorize(user, info).await {
        Decision::Deny(why) => match traffic(info) {
            Some(traffic) => match authorizer.authorize(user, &traffic).await {
                Decision::Deny(_) if why.is_empty() => Decision::Deny(format!(
                    "the ClusterRole skep:traffic-viewer (get on nodes/{TRAFFIC}) allows this path"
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

/// The right that replaces that for the path which explains a pod's placement: to get the pod.
fn explained_pod(info: &RequestInfo) -> Option<RequestInfo> {
    let (namespace, name) = placement::pod_of(&info.path)?;
    Some(RequestInfo {
        verb: "get".to_owned(),
        version: "v1".to_owned(),
        resource: "pods".to_owned(),
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        is_resource: true,
        ..RequestInfo::default()
    })
}

/// The lesser right that suffices for a request for a node's traffic. A name with a port would lead to other programs of the node.
fn traffic(info: &RequestInfo) -> Option<RequestInfo> {
    let is_traffic = [&info.verb, &info.group, &info.resource, &info.subresource]
        == ["get", "", "nodes", "proxy"]
        && !info.name.contains(':')
        && TRAFFIC_PATHS.contains(&info.rest.as_str());
    is_traffic.then(|| RequestInfo { subresource: TRAFFIC.to_owned(), ..info.clone() })
}
