//! Node certificates that are approved automatically: the serving certificate of the agent and the client certificate of its DNS
//! server; and which names a machine with a bootstrap token cannot have. Pure: no clock or I/O.

use super::usages;
use skep_client::node_keys::{MACHINE_ID, SERVER_TOKENS, STILL_READY};
use skep_object::certificates::{Request, signers};
use skep_object::well_known::CONTROL_PLANE;
use skep_views::NodeObject;
use skep_views::certificates::SigningRequest;
use std::collections::HashMap;
use std::net::IpAddr;

const GROUP: &str = "system:nodes";
const USER: &str = "system:node:";
const DNS_GROUP: &str = "skep:dns";
/// Names of the API server in every cluster. No node gets a certificate for the longer one or a name below it; the shorter one
/// is only for a node of that name.
const SERVER: (&str, &str) = ("kubernetes", "kubernetes.default");

/// Names and addresses that belong to others than the requesting node.
#[derive(Default)]
pub(super) struct ForeignAddresses {
    /// Cluster IPs of the API server's Service.
    pub(super) service: Vec<IpAddr>,
    /// Addresses of the API servers.
    pub(super) servers: Vec<IpAddr>,
    /// Names and addresses in the certificates of the API servers, as written by [`normalize`].
    pub(super) server_names: Vec<String>,
    /// Other nodes by their requested names and addresses, as written by [`normalize`].
    pub(super) nodes: HashMap<String, String>,
}

impl ForeignAddresses {
    /// Whether a name is one of a Service, which may be a webhook or an aggregated API server.
    fn is_of_service(&self, name: &str) -> bool {
        let domains = self.server_names.iter().filter_map(|own| own.strip_prefix(SERVER.1));
        domains.filter(|domain| domain.starts_with(".svc.")).chain([".svc"]).any(|end| name.ends_with(end))
    }

    /// Whether clients may reach an API server by this name or address.
    fn is_of_server(&self, address: &str) -> bool {
        let is_ip = |ip: IpAddr| ip.to_canonical().is_loopback() || self.servers.contains(&ip.to_canonical());
        address == "localhost"
            || address.parse().is_ok_and(is_ip)
            || self.server_names.iter().any(|own| own == address)
    }
}

fn runs_server(node: &NodeObject) -> bool {
    node.meta().labels.contains_key(CONTROL_PLANE)
}

fn is_in_group(request: &SigningRequest, group: &str) -> bool {
    request.spec.groups.iter().any(|own| own == group)
}

/// The node whose client certificate a machine requests with a bootstrap token.
pub(super) fn joining_node<'a>(request: &SigningRequest, csr: &'a Request) -> Option<&'a str> {
    let has_token = request.spec.username.starts_with("system:bootstrap:");
    csr.common_name.strip_prefix(USER).filter(|_| has_token)
}

/// Reason and message of the denial, if a bootstrap token must not give the identity of this existing Node. That of a server's machine
/// includes certificates for the server's addresses, so it takes a token for servers.
pub(super) fn name_in_use(request: &SigningRequest, node: &NodeObject) -> Option<(&'static str, String)> {
    let name = &node.meta().name;
    let remedy = format!(
        "choose another name with --node-name, or delete that node with `kubectl delete node {name}`"
    );
    if runs_server(node) && !is_in_group(request, SERVER_TOKENS) {
        let message =
            format!("node {name} is the machine of a server, and the token is not one for servers: {remedy}");
        return Some(("NodeOfServer", message));
    }
    if !node.is_ready() {
        return None;
    }
    let machine = request.metadata.annotations.get(MACHINE_ID).filter(|id| !id.is_empty());
    if machine.is_some_and(|id| node.status.machine_id != id) {
        return Some(("NodeNameInUse", format!("another machine is node {name} and is Ready: {remedy}")));
    }
    let message = format!(
        "node {name} is Ready: if its agent has just been stopped, try again in a minute; otherwise {remedy}"
    );
    Some((STILL_READY, message))
}

/// The canonical form of a DNS name or IP address, for comparisons.
pub(super) fn normalize(address: &str) -> String {
    match address.parse::<IpAddr>() {
        Ok(ip) => ip.to_string(),
        Err(_) => address.trim_end_matches('.').to_ascii_lowercase(),
    }
}

/// The requesting node, if this module decides about the request.
pub(super) fn requesting_node(request: &SigningRequest) -> Option<&str> {
    let signer = request.spec.signer_name.as_str();
    let ours = [signers::KUBELET_SERVING, signers::CLIENT].contains(&signer) && is_in_group(request, GROUP);
    let node = request.spec.username.strip_prefix(USER)?;
    (ours && !node.is_empty()).then_some(node)
}

/// The message of the approval, or why the request is not approved (yet). `object` is the Node of that name.
pub(super) fn approval(
    request: &SigningRequest,
    csr: &Request,
    node: &str,
    object: Option<&NodeObject>,
    foreign: &ForeignAddresses,
) -> Result<&'static str, String> {
    let signer = request.spec.signer_name.as_str();
    signers::judge(signer, csr, &usages(request))
        .unwrap_or_else(|| Err(format!("unknown signer {signer}")))?;
    match signer {
        signers::KUBELET_SERVING => {
            serving(csr, node, object, foreign)?;
            Ok(
                "Auto approving the serving certificate of a node: its DNS names and IP addresses are those of the Node.",
            )
        }
        _ => {
            dns_client(csr, node)?;
            Ok("Auto approving the client certificate of a node's DNS server.")
        }
    }
}

/// Every DNS name and IP address must be listed in the Node object and belong to no other machine.
fn serving(
    csr: &Request,
    node: &str,
    object: Option<&NodeObject>,
    foreign: &ForeignAddresses,
) -> Result<(), String> {
    if csr.common_name.strip_prefix(USER) != Some(node) {
        return Err(format!("the common name {:?} is not {USER}{node}", csr.common_name));
    }
    let listed = object.into_iter().flat_map(|object| &object.status.addresses);
    let addresses: Vec<String> = listed.map(|listed| normalize(&listed.address)).collect();
    if addresses.is_empty() {
        return Err(format!("the Node {node} has no addresses yet"));
    }
    let runs_server = object.is_some_and(runs_server);
    let no_server = |address: &str| match foreign.is_of_server(address) && !runs_server {
        true => Err(format!(
            "{address} is the API server's: if Node {node} is the same machine, label it with \
             `kubectl label node {node} {CONTROL_PLANE}=`"
        )),
        false => Ok(()),
    };
    for name in csr.dns.iter().map(|name| normalize(name)) {
        if name.contains('*') {
            return Err(format!("wildcard name {name} is not allowed"));
        }
        if name.strip_prefix(SERVER.1).is_some_and(|rest| rest.is_empty() || rest.starts_with('.')) {
            return Err(format!("{name} is a name of the API server: join this machine under another name"));
        }
        if foreign.is_of_service(&name) {
            return Err(format!("{name} is a name of a Service: join this machine under another name"));
        }
        // A node may be named `kubernetes`, but must not list that name as another node's address.
        let listed = name != SERVER.0 && addresses.contains(&name);
        if name != normalize(node) && !listed {
            return Err(format!("DNS name {name} is not a name of Node {node}"));
        }
        no_server(&name)?;
        no_other_node(&name, foreign)?;
    }
    for ip in &csr.ips {
        let text = ip.to_string();
        if foreign.service.contains(ip) || !addresses.contains(&text) {
            return Err(format!("IP address {ip} is not an address of Node {node}"));
        }
        no_server(&text)?;
        no_other_node(&text, foreign)?;
    }
    Ok(())
}

fn no_other_node(address: &str, foreign: &ForeignAddresses) -> Result<(), String> {
    match foreign.nodes.get(address) {
        Some(other) => {
            Err(format!("{address} belongs to Node {other} already: delete that Node if its machine is gone"))
        }
        None => Ok(()),
    }
}

fn dns_client(csr: &Request, node: &str) -> Result<(), String> {
    if csr.common_name != format!("{DNS_GROUP}:{node}") || csr.organizations != [DNS_GROUP] {
        return Err(format!(
            "a node may only request client certificates with common name {DNS_GROUP}:{node} and organization {DNS_GROUP}"
        ));
    }
    let has_names =
        !(csr.dns.is_empty() && csr.ips.is_empty() && csr.emails.is_empty() && csr.uris.is_empty());
    if has_names { Err("a client certificate must not have alternative names".into()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{decoded, view};
    use serde_json::Value;
    use serde_json::json;

    fn request(signer: &str, user: &str, groups: Value, usage: &str) -> SigningRequest {
        view(
            &json!({"metadata": {"name": "c"}, "spec": {"signerName": signer, "username": user, "groups": groups,
            "usages": ["digital signature", usage]}}),
        )
    }

    fn node(name: &str) -> Value {
        json!({"metadata": {"name": name}, "status": {"addresses": [
            {"type": "InternalIP", "address": "10.0.0.1"},
            {"type": "InternalIP", "address": "fd00:0::1"},
            {"type": "Hostname", "address": "Box-1.example.com"}]}})
    }

    fn csr(common_name: &str, organizations: &[&str], names: &[&str], ips: &[&str]) -> Request {
        Request {
            common_name: common_name.into(),
            organizations: organizations.iter().map(|o| (*o).to_owned()).collect(),
            dns: names.iter().map(|n| (*n).to_owned()).collect(),
            ips: ips.iter().map(|ip| ip.parse().unwrap()).collect(),
            signed: true,
            ..Request::default()
        }
    }

    fn foreign() -> ForeignAddresses {
        ForeignAddresses {
            service: vec!["10.96.0.1".parse().unwrap()],
            servers: vec!["10.0.0.9".parse().unwrap()],
            server_names: ["api.example.com", "192.0.2.7", "kubernetes.default.svc.cluster.local"]
                .map(String::from)
                .into(),
            nodes: HashMap::from([("10.0.0.8".into(), "n8".into()), ("n8".into(), "n8".into())]),
        }
    }

    fn serving_of(csr: &Request, object: Option<&Value>) -> Result<&'static str, String> {
        let nodes = json!(["system:nodes", "system:authenticated"]);
        let request = request(signers::KUBELET_SERVING, "system:node:n1", nodes, "server auth");
        assert_eq!(requesting_node(&request), Some("n1"));
        approval(&request, csr, "n1", object.map(decoded).as_ref(), &foreign())
    }

    #[test]
    fn nodes_get_serving_certificates_only_for_their_own_names_and_addresses() {
        let all =
            csr("system:node:n1", &["system:nodes"], &["n1", "box-1.example.com"], &["10.0.0.1", "fd00::1"]);
        assert!(serving_of(&all, Some(&node("n1"))).is_ok());
        for (what, names, ips) in [
            ("another node's name", &["n1", "n2"][..], &["10.0.0.1"][..]),
            ("a foreign address", &["n1"], &["10.0.0.1", "10.0.0.2"]),
            ("neither name nor address", &[], &[]),
        ] {
            let other = csr("system:node:n1", &["system:nodes"], names, ips);
            assert!(serving_of(&other, Some(&node("n1"))).is_err(), "{what}");
        }
        for (what, common_name, organizations) in [
            ("the name of another node", "system:node:n2", &["system:nodes"][..]),
            ("a further organization", "system:node:n1", &["system:nodes", "system:masters"]),
            ("no organization", "system:node:n1", &[]),
        ] {
            let other = csr(common_name, organizations, &["n1"], &["10.0.0.1"]);
            assert!(serving_of(&other, Some(&node("n1"))).is_err(), "{what}");
        }
    }

    #[test]
    fn serving_certificates_wait_for_the_addresses_of_the_node() {
        let own = csr("system:node:n1", &["system:nodes"], &["n1"], &[]);
        for object in [None, Some(json!({"status": {}})), Some(json!({"status": {"addresses": []}}))] {
            let why = serving_of(&own, object.as_ref()).unwrap_err();
            assert_eq!(why, "the Node n1 has no addresses yet");
        }
    }

    #[test]
    fn a_node_cannot_get_a_certificate_for_the_api_server() {
        let mut object = node("n1");
        object["status"]["addresses"] = json!([
            {"type": "Hostname", "address": "kubernetes.default.svc"}, {"type": "Hostname", "address": "kubernetes"},
            {"type": "Hostname", "address": "*.default.svc"}, {"type": "InternalIP", "address": "10.96.0.1"}, {"type": "InternalIP", "address": "10.0.0.1"}]);
        let may = |names: &[&str], ips: &[&str]| {
            serving_of(&csr("system:node:n1", &["system:nodes"], names, ips), Some(&object)).is_ok()
        };
        assert!(may(&["n1"], &["10.0.0.1"]));
        for name in ["kubernetes.default.svc", "kubernetes", "*.default.svc"] {
            assert!(!may(&[name], &[]), "{name}");
        }
        assert!(!may(&["n1"], &["10.96.0.1"]));
        for (name, allowed) in
            [("kubernetes", true), ("kubernetes.default", false), ("Kubernetes.default.svc", false)]
        {
            let own = csr(&format!("system:node:{name}"), &["system:nodes"], &[name], &[]);
            assert_eq!(
                serving(&own, name, Some(&decoded(&object)), &foreign()).is_ok(),
                allowed,
                "a node called {name}"
            );
        }
    }

    #[test]
    fn a_node_cannot_get_a_certificate_for_another_machine_by_listing_its_address() {
        let mut object = node("n1");
        object["status"]["addresses"] = json!([{"type": "InternalIP", "address": "10.0.0.8"},
            {"type": "Hostname", "address": "N8."}, {"type": "InternalIP", "address": "10.0.0.9"}]);
        let refusal = |object: &Value, names: &[&str], ips: &[&str]| {
            serving_of(&csr("system:node:n1", &["system:nodes"], names, ips), Some(object)).unwrap_err()
        };
        assert!(refusal(&object, &["n1"], &["10.0.0.8"]).contains("belongs to Node n8"));
        assert!(refusal(&object, &["n8"], &[]).contains("belongs to Node n8"));
        assert!(refusal(&object, &["n1"], &["10.0.0.9"]).contains("is the API server's"));
        object["metadata"]["labels"] = json!({CONTROL_PLANE: ""});
        let own = csr("system:node:n1", &["system:nodes"], &["n1"], &["10.0.0.9"]);
        assert!(serving_of(&own, Some(&object)).is_ok());
    }

    #[test]
    fn no_name_by_which_clients_reach_a_server_or_a_service_is_for_a_plain_node() {
        for (address, is_for_servers) in [
            ("api.example.com", true),
            ("API.example.com.", true),
            ("192.0.2.7", true),
            ("localhost", true),
            ("127.0.0.1", true),
            ("::1", true),
            ("hook.tools.svc", false),
            ("hook.tools.svc.cluster.local", false),
        ] {
            let mut object = node("n1");
            object["status"]["addresses"] = json!([{"type": "Hostname", "address": address}]);
            let listed = [address];
            let (names, ips): (&[&str], &[&str]) =
                if address.parse::<IpAddr>().is_ok() { (&[], &listed) } else { (&listed, &[]) };
            let own = csr("system:node:n1", &["system:nodes"], names, ips);
            assert!(serving_of(&own, Some(&object)).is_err(), "{address}");
            object["metadata"]["labels"] = json!({CONTROL_PLANE: ""});
            assert_eq!(serving_of(&own, Some(&object)).is_ok(), is_for_servers, "{address}");
        }
    }

    #[test]
    fn a_token_gives_no_identity_that_is_in_use() {
        for (ready, labels, group, machine, expected) in [
            ("True", json!({}), "nodes", "m2", Some("NodeNameInUse")),
            ("True", json!({}), "nodes", "m1", Some(STILL_READY)),
            ("True", json!({}), "nodes", "", Some(STILL_READY)),
            ("Unknown", json!({}), "nodes", "m2", None),
            ("Unknown", json!({CONTROL_PLANE: ""}), "nodes", "m1", Some("NodeOfServer")),
            ("Unknown", json!({CONTROL_PLANE: ""}), SERVER_TOKENS, "m1", None),
            ("True", json!({CONTROL_PLANE: ""}), SERVER_TOKENS, "m2", Some("NodeNameInUse")),
        ] {
            let status =
                json!({"conditions": [{"type": "Ready", "status": ready}], "nodeInfo": {"machineID": "m1"}});
            let node = json!({"metadata": {"name": "n1", "labels": labels}, "status": status});
            let request =
                json!({"metadata": {"annotations": {MACHINE_ID: machine}}, "spec": {"groups": [group]}});
            let denial = name_in_use(&view(&request), &decoded(&node));
            assert_eq!(denial.as_ref().map(|denial| denial.0), expected, "{node} {request}");
            assert!(denial.is_none_or(|denial| denial.1.contains("kubectl delete node n1")));
        }
    }

    #[test]
    fn nodes_get_client_certificates_only_for_their_own_dns_server() {
        let request = request(signers::CLIENT, "system:node:n1", json!(["system:nodes"]), "client auth");
        let may = |csr: &Request| approval(&request, csr, "n1", None, &foreign()).is_ok();
        assert_eq!(requesting_node(&request), Some("n1"));
        assert!(may(&csr("skep:dns:n1", &["skep:dns"], &[], &[])));
        for (what, other) in [
            ("another node's", csr("skep:dns:n2", &["skep:dns"], &[], &[])),
            ("a further organization", csr("skep:dns:n1", &["skep:dns", "system:nodes"], &[], &[])),
            ("another organization", csr("skep:dns:n1", &["system:masters"], &[], &[])),
            ("a person's", csr("ann", &["skep:dns"], &[], &[])),
            ("one with a name to serve", csr("skep:dns:n1", &["skep:dns"], &["n1"], &[])),
        ] {
            assert!(!may(&other), "{what}");
        }
        let mut serving = request.clone();
        serving.spec.usages = ["server auth".into()].into();
        let own = csr("skep:dns:n1", &["skep:dns"], &[], &[]);
        assert!(approval(&serving, &own, "n1", None, &foreign()).is_err());
    }

    #[test]
    fn other_requests_are_left_to_other_approvers() {
        let nodes = json!(["system:nodes"]);
        for (signer, user, groups) in [
            (signers::CLIENT, "ann", &nodes),
            (signers::CLIENT, "system:node:", &nodes),
            (signers::CLIENT, "system:node:n1", &json!(["dev"])),
            (signers::KUBELET_CLIENT, "system:node:n1", &nodes),
            ("example.com/own", "system:node:n1", &nodes),
        ] {
            assert_eq!(
                requesting_node(&request(signer, user, groups.clone(), "client auth")),
                None,
                "{signer} {user}"
            );
        }
    }
}
