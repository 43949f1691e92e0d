//! The client and the server as they are written on the command line. Pure: no clock or I/O.

use std::net::IpAddr;
use std::str::FromStr;

/// An object with its namespace; `None` stands for the one of the command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ObjectName {
    pub(super) namespace: Option<String>,
    pub(super) name: String,
}

/// An object that stands for one of its pods, as for `kubectl exec`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Owner {
    /// Such as `Deployment`.
    pub(super) kind: &'static str,
    pub(super) object: ObjectName,
    /// What the same text means if the word for the kind is the name of a namespace.
    pub(super) otherwise: Option<ObjectName>,
}

/// The side that opens the connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ClientName {
    Pod(ObjectName),
    Owner(Owner),
    /// A process on a node, outside of pods.
    Node(String),
}

/// The first argument.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Start {
    Client(ClientName),
    /// A request from outside.
    Url(http::Uri),
}

/// The side that accepts the connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ServerName {
    Service(ObjectName),
    Pod(ObjectName),
    Owner(Owner),
    /// An address, or a DNS name that the client resolves.
    Host(String),
}

/// A port by its number or name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Port {
    Number(u16),
    Name(String),
}

/// A server with its port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) server: ServerName,
    pub(super) port: Port,
}

const CLIENT: &str = "expected NAME or NAMESPACE/NAME of a pod, KIND/NAME such as deploy/web, or node/NAME";
const SERVER: &str =
    "expected service/NAME:PORT, pod/NAME:PORT, deploy/NAME:PORT, ADDRESS:PORT or DNS-NAME:PORT";

/// Kinds of objects with the names that kubectl has for them.
const PODS: [&str; 3] = ["pod", "pods", "po"];
const SERVICES: [&str; 3] = ["service", "services", "svc"];
const NODES: [&str; 3] = ["node", "nodes", "no"];
const OWNERS: [(&str, &str); 7] = [
    ("Deployment", "deploy"),
    ("StatefulSet", "sts"),
    ("DaemonSet", "ds"),
    ("ReplicaSet", "rs"),
    ("Job", "job"),
    ("CronJob", "cj"),
    ("Service", "svc"),
];

/// Whether a text can be the name of an object, so that it needs no escapes in a URL.
fn is_name(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_'))
}

/// The name of a namespace.
pub(crate) fn namespace(text: &str) -> Result<String, &'static str> {
    if is_name(text) { Ok(text.to_owned()) } else { Err("expected the name of a namespace") }
}

/// `NAME` or `NAMESPACE/NAME`.
fn object(text: &str) -> Option<ObjectName> {
    let (namespace, name) = match text.split_once('/') {
        Some((namespace, name)) => (Some(namespace), name),
        None => (None, text),
    };
    let is_valid = is_name(name) && namespace.is_none_or(is_name);
    is_valid.then(|| ObjectName { namespace: namespace.map(str::to_owned), name: name.to_owned() })
}

/// `KIND/NAME` or `KIND/NAMESPACE/NAME`. The kind may be short, plural or with its group, as in `deployment.apps`.
fn owner(text: &str) -> Option<Owner> {
    let (word, rest) = text.split_once('/')?;
    let word = word.strip_suffix(".apps").or(word.strip_suffix(".batch")).unwrap_or(word);
    let (kind, _) = OWNERS.into_iter().find(|(kind, short)| {
        word == *short || kind.eq_ignore_ascii_case(word.strip_suffix('s').unwrap_or(word))
    })?;
    Some(Owner { kind, object: object(rest)?, otherwise: object(text) })
}

impl FromStr for Start {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if !text.contains("://") {
            return text.parse().map(Self::Client);
        }
        let url =
            text.parse::<http::Uri>().ok().filter(|url| matches!(url.scheme_str(), Some("http" | "https")));
        url.map(Self::Url).ok_or("expected a URL such as https://example.com/path")
    }
}

impl FromStr for ClientName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // As for `kubectl exec`, a name alone is that of a pod.
        let (kind, rest) = text.split_once('/').unwrap_or(("pod", text));
        if NODES.contains(&kind) {
            return if is_name(rest) { Ok(Self::Node(rest.to_owned())) } else { Err(CLIENT) };
        }
        if let Some(owner) = owner(text) {
            return Ok(Self::Owner(owner));
        }
        object(if PODS.contains(&kind) { rest } else { text }).map(Self::Pod).ok_or(CLIENT)
    }
}

impl FromStr for Target {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (host, port) = text.rsplit_once(':').ok_or(SERVER)?;
        let port = match port.parse() {
            Ok(0) => return Err(SERVER),
            Ok(number) => Port::Number(number),
            Err(_) if is_name(port) && port.contains(|c: char| c.is_ascii_alphabetic()) => {
                Port::Name(port.to_owned())
            }
            Err(_) => return Err(SERVER),
        };
        let server = match host.split_once('/') {
            Some((kind, rest)) if PODS.contains(&kind) => object(rest).map(ServerName::Pod),
            Some((kind, rest)) if SERVICES.contains(&kind) => object(rest).map(ServerName::Service),
            // As in the output of other commands.
            Some(_) => owner(host).map(ServerName::Owner).or_else(|| object(host).map(ServerName::Service)),
            None => address(host).or_else(|| is_name(host).then(|| host.to_owned())).map(ServerName::Host),
        };
        let server = server.ok_or(SERVER)?;
        match (&server, &port) {
            (ServerName::Host(_) | ServerName::Pod(_), Port::Name(_)) => Err("use the port number"),
            _ => Ok(Self { server, port }),
        }
    }
}

/// An IPv4 address, or an IPv6 address in brackets.
fn address(host: &str) -> Option<String> {
    let inner = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    let ip: IpAddr = inner.unwrap_or(host).parse().ok()?;
    (ip.is_ipv6() == inner.is_some()).then(|| ip.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(namespace: Option<&str>, name: &str) -> ObjectName {
        ObjectName { namespace: namespace.map(str::to_owned), name: name.to_owned() }
    }

    #[test]
    fn clients_are_pods_and_nodes() {
        for (text, expected) in [
            ("a", ClientName::Pod(name(None, "a"))),
            ("pod/a", ClientName::Pod(name(None, "a"))),
            ("po/shop/a", ClientName::Pod(name(Some("shop"), "a"))),
            ("shop/a", ClientName::Pod(name(Some("shop"), "a"))),
            ("node/n1.example", ClientName::Node("n1.example".into())),
        ] {
            assert_eq!(text.parse(), Ok(expected), "{text}");
        }
        for bad in ["", "/a", "pod/", "pod/a/b/c", "node/a/b", "a/b?c"] {
            assert_eq!(bad.parse::<ClientName>(), Err(CLIENT), "{bad}");
        }
    }

    #[test]
    fn workloads_have_the_names_that_kubectl_knows() {
        for (word, kind) in [
            ("deploy", "Deployment"),
            ("deployment.apps", "Deployment"),
            ("sts", "StatefulSet"),
            ("daemonsets", "DaemonSet"),
        ] {
            let owner = Owner { kind, object: name(None, "a"), otherwise: Some(name(Some(word), "a")) };
            assert_eq!(format!("{word}/a").parse(), Ok(ClientName::Owner(owner.clone())));
            assert_eq!(format!("{word}/a:80").parse::<Target>().unwrap().server, ServerName::Owner(owner));
        }
        let service = Owner { kind: "Service", object: name(Some("shop"), "a"), otherwise: None };
        assert_eq!("svc/shop/a".parse(), Ok(ClientName::Owner(service)));
    }

    #[test]
    fn servers_have_a_port() {
        let number = Port::Number(80);
        for (text, server, port) in [
            ("service/b:80", ServerName::Service(name(None, "b")), &number),
            ("svc/shop/b:http", ServerName::Service(name(Some("shop"), "b")), &Port::Name("http".into())),
            ("shop/b:80", ServerName::Service(name(Some("shop"), "b")), &number),
            ("pod/b:80", ServerName::Pod(name(None, "b")), &number),
            ("192.0.2.7:80", ServerName::Host("192.0.2.7".into()), &number),
            ("[fd00::1]:80", ServerName::Host("fd00::1".into()), &number),
            ("web.shop:80", ServerName::Host("web.shop".into()), &number),
        ] {
            assert_eq!(text.parse(), Ok(Target { server, port: port.clone() }), "{text}");
        }
        for bad in [
            "service/b",
            "pod/b:0",
            "pod/b:99999",
            "fd00::1:80",
            "b:http",
            "pod/b:http",
            "pod/:80",
            "a b:80",
            "",
        ] {
            assert!(bad.parse::<Target>().is_err(), "{bad}");
        }
    }
}
