//! Query parameters of `/skep/trace`.

use skep_dataplane::Protocol;
use skep_pods::server::query::Query;
use std::net::IpAddr;
use std::str::FromStr;

/// Maximum length of a DNS name.
const MAX_NAME: usize = 253;

/// A connection whose client or server is on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Request {
    pub(super) side: Side,
    /// Namespace and name of the pod on this node; `None` for a process in the node's network.
    pub(super) pod: Option<(String, String)>,
    /// The server's port.
    pub(super) port: u16,
    pub(super) protocol: Protocol,
}

/// The side that is on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Side {
    /// The client, which connects to this name or address.
    Client { to: String },
    /// The server at an address, with the client's.
    Server { address: IpAddr, from: IpAddr },
}

fn parameter<T: FromStr>(query: &Query, name: &str, example: &str) -> Result<T, String> {
    let value = query.get(name).unwrap_or_default();
    value
        .parse()
        .map_err(|_| format!("query parameter {name}={value} is invalid; use one such as {name}={example}"))
}

impl Request {
    pub(super) fn parse(query: &str) -> Result<Self, String> {
        let query = Query::parse(query);
        let side = match query.get("side") {
            Some("client") => Side::Client { to: destination(&query)? },
            Some("server") => Side::Server {
                address: parameter(&query, "address", "10.244.1.5")?,
                from: parameter(&query, "from", "10.244.2.7")?,
            },
            _ => return Err("query parameter side must be client or server".to_owned()),
        };
        let pod = match query.get("pod").map(|pod| pod.split_once('/')) {
            None => None,
            Some(Some((namespace, name))) if !namespace.is_empty() && !name.is_empty() => {
                Some((namespace.to_owned(), name.to_owned()))
            }
            Some(_) => {
                return Err("query parameter pod must have a namespace and a name, such as pod=default/web"
                    .to_owned());
            }
        };
        let protocol = Protocol::from_api(query.get("protocol"));
        Ok(Self {
            side,
            pod,
            port: parameter(&query, "port", "80")?,
            protocol: protocol.ok_or("query parameter protocol must be TCP, UDP or SCTP")?,
        })
    }
}

/// The name or address to which a client connects.
fn destination(query: &Query) -> Result<String, String> {
    let to = query.get("to").unwrap_or_default();
    let is_name = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let is_valid =
        to.parse::<IpAddr>().is_ok() || !to.is_empty() && to.len() <= MAX_NAME && to.chars().all(is_name);
    if is_valid {
        Ok(to.to_owned())
    } else {
        Err(format!("query parameter to={to} is neither an address nor a DNS name"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plain_http::{path_of, trace_query};

    #[test]
    fn both_sides_are_parsed() {
        let client =
            Request::parse("side=client&pod=default%2Fweb-0&to=api.default&port=80&protocol=UDP").unwrap();
        assert_eq!(client.side, Side::Client { to: "api.default".into() });
        assert_eq!(client.pod, Some(("default".into(), "web-0".into())));
        assert_eq!((client.port, client.protocol), (80, Protocol::Udp));
        let server = Request::parse("side=server&address=fd00::5&from=10.244.0.7&port=80").unwrap();
        let (address, from) = ("fd00::5".parse().unwrap(), "10.244.0.7".parse().unwrap());
        assert_eq!((server.side, server.pod), (Side::Server { address, from }, None));
        assert_eq!(server.protocol, Protocol::Tcp);
    }

    #[test]
    fn query_parameters_are_kept_for_traces_only() {
        let path = |uri: &str| path_of(&uri.parse().unwrap());
        assert_eq!(trace_query(&path("/skep/trace?side=client&to=a")), Some("side=client&to=a"));
        assert_eq!(path("/metrics?debug=1"), "/metrics");
        assert_eq!((trace_query("/skep/trace"), trace_query("/skep/traces?a=b")), (None, None));
    }

    #[test]
    fn invalid_parameters_are_named() {
        for (query, named) in [
            ("", "side"),
            ("side=client&port=80", "to="),
            ("side=client&to=a%20b&port=80", "to=a b"),
            ("side=client&to=web", "port"),
            ("side=client&to=web&port=65536", "port=65536"),
            ("side=client&to=web&port=80&protocol=ICMP", "protocol"),
            ("side=client&to=web&port=80&pod=web", "pod"),
            ("side=server&port=80&from=10.0.0.1", "address"),
        ] {
            let error = Request::parse(query).unwrap_err();
            assert!(error.contains(named), "{query}: {error}");
        }
    }
}
