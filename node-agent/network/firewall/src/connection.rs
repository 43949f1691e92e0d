//! Any single connection, to find out whether the host's firewall blocks it.

use std::net::IpAddr;

use super::flow::Peer;
use super::{Flow, Hook};
use skep_dataplane::Protocol;

/// The first packet of a connection, as it passes the host's network stack.
#[derive(Clone, Copy, Debug)]
pub struct Connection<'a> {
    /// The interface on which it arrives.
    pub input: &'a str,
    /// The interface on which it leaves; `None` if it is for the host itself.
    pub output: Option<&'a str>,
    /// The client's address.
    pub source: IpAddr,
    /// The server's address.
    pub destination: IpAddr,
    /// The protocol.
    pub protocol: Protocol,
    /// The server's port.
    pub port: u16,
    /// The addresses of clients whose packets the firewall should accept.
    pub network: &'a str,
}

impl From<Connection<'_>> for Flow {
    fn from(connection: Connection<'_>) -> Self {
        Self {
            name: "the connection".to_owned(),
            hook: if connection.output.is_some() { Hook::Forward } else { Hook::Input },
            input: connection.input.to_owned(),
            output: connection.output.unwrap_or_default().to_owned(),
            source: connection.source,
            destination: connection.destination,
            protocol: match connection.protocol {
                Protocol::Tcp => "tcp",
                Protocol::Udp => "udp",
                Protocol::Sctp => "sctp",
            },
            port: connection.port,
            network: connection.network.to_owned(),
            state: "new",
            peer: Peer::Known,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::Rules;
    use super::*;

    #[test]
    fn blocked_connection_is_named_with_its_rule() {
        let filters = "*filter\n:INPUT DROP\n:FORWARD ACCEPT\n-A INPUT -p tcp --dport 22 -j ACCEPT\n\
                       -A FORWARD -i skep+ -p udp --dport 53 -j DROP\nCOMMIT\n";
        let rules = Rules::parse("", filters);
        let connection = Connection {
            input: "skep0123456789a",
            output: None,
            source: IpAddr::from([10, 244, 0, 5]),
            destination: IpAddr::from([192, 0, 2, 10]),
            protocol: Protocol::Tcp,
            port: 443,
            network: "10.244.0.0/16",
        };
        let explain = |connection: Connection<'_>| rules.explain_drop(&connection.into());
        let why = explain(connection).unwrap();
        assert!(why.starts_with("the connection is blocked") && why.contains("chain INPUT"), "{why}");
        assert_eq!(explain(Connection { port: 22, ..connection }), None);
        let forwarded = Connection { output: Some("eth0"), port: 53, ..connection };
        assert_eq!(explain(forwarded), None);
        assert!(explain(Connection { protocol: Protocol::Udp, ..forwarded }).is_some());
    }

    #[test]
    fn a_rule_that_drops_only_replies_is_found() {
        let connection = Connection {
            input: "skep0123456789a",
            output: Some("eth0"),
            source: IpAddr::from([10, 244, 0, 5]),
            destination: IpAddr::from([198, 51, 100, 2]),
            protocol: Protocol::Tcp,
            port: 80,
            network: "10.244.0.0/16",
        };
        for (first, is_blocked) in
            [("", true), ("-A FORWARD -m state --state ESTABLISHED -j ACCEPT\n", false)]
        {
            let text =
                format!("*filter\n:FORWARD ACCEPT\n{first}-A FORWARD -i eth0 ! -s 192.0.2.0/24 -j DROP\n");
            let (rules, flow) = (Rules::parse("", &text), Flow::from(connection));
            assert_eq!(rules.explain_drop(&flow), None);
            assert_eq!(rules.explain_drop(&flow.replies()).is_some(), is_blocked);
        }
    }

    #[test]
    fn a_drop_before_routing_is_found_for_received_and_forwarded_connections() {
        let rules =
            Rules::parse("", "*raw\n:PREROUTING ACCEPT\n-A PREROUTING -s 10.244.0.0/24 -j DROP\nCOMMIT\n");
        for (output, third) in [(None, 0), (Some("eth0"), 0), (None, 1), (Some("eth0"), 1)] {
            let connection = Connection {
                input: "skep0123456789a",
                output,
                source: IpAddr::from([10, 244, third, 5]),
                destination: IpAddr::from([192, 0, 2, 1]),
                protocol: Protocol::Tcp,
                port: 80,
                network: "10.244.0.0/16",
            };
            let rule = rules.explain_drop(&connection.into());
            assert_eq!(rule.is_some_and(|rule| rule.contains("PREROUTING")), third == 0, "{connection:?}");
        }
    }
}
