//! Questions about a connection to the agents of nodes.

use crate::network;
use skep_client::HttpClient;
use skep_reports::TraceReport;
use std::net::{IpAddr, SocketAddr};

/// The query to an agent. `pod` has a namespace and a name; without one, the node itself is meant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Question {
    pub(super) side: Side,
    pub(super) pod: Option<String>,
    pub(super) port: u16,
    /// `TCP`, `UDP` or `SCTP`.
    pub(super) protocol: &'static str,
}

/// The side of the connection that is on the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Side {
    /// The client, which connects to this name or address.
    Client { to: String },
    /// The server at an address, with the client's.
    Server { address: IpAddr, from: IpAddr },
}

impl Question {
    /// The question about a server.
    pub(super) fn about_server(
        pod: Option<String>,
        server: SocketAddr,
        from: IpAddr,
        protocol: &'static str,
    ) -> Self {
        let (address, port) = (server.ip(), server.port());
        Question { side: Side::Server { address, from }, pod, port, protocol }
    }

    /// The path of the agent. Names and addresses have no characters that a URL would need to escape.
    fn path(&self) -> String {
        let side = match &self.side {
            Side::Client { to } => format!("side=client&to={to}"),
            Side::Server { address, from } => format!("side=server&address={address}&from={from}"),
        };
        let pod = self.pod.as_ref().map(|pod| format!("&pod={pod}")).unwrap_or_default();
        format!("/skep/trace?{side}{pod}&port={}&protocol={}", self.port, self.protocol)
    }
}

/// The report of a node's agent.
///
/// # Errors
/// Why there is none.
pub(super) async fn ask(api: &HttpClient, node: &str, question: &Question) -> Result<TraceReport, String> {
    let report = network::read(api, node, &question.path()).await;
    report.map_err(|failure| failure.message.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn questions_have_the_parameters_that_agents_read() {
        let side = Side::Client { to: "web.shop".into() };
        let client = Question { side, pod: Some("default/a".into()), port: 80, protocol: "TCP" };
        assert_eq!(client.path(), "/skep/trace?side=client&to=web.shop&pod=default/a&port=80&protocol=TCP");
        let from = IpAddr::from([10, 244, 0, 5]);
        let server = Question::about_server(None, "[fd00::1]:53".parse().unwrap(), from, "UDP");
        let expected = "/skep/trace?side=server&address=fd00::1&from=10.244.0.5&port=53&protocol=UDP";
        assert_eq!(server.path(), expected);
    }
}
