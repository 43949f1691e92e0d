//! HTTP/1 requests that pods serve, by route: from the messages that the eBPF programs report to metrics.
//!
//! `first_line` reads a message, `route` shortens its path, `pairing` finds the response of a request, and `sums` and
//! `clients` count both.
//! Pure: no clock or I/O.

mod clients;
mod first_line;
mod pairing;
mod route;
mod sums;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use clients::ClientSums;
use pairing::Connections;
use skep_abi::HttpMessage;
use skep_metrics::{Exposition, Kind};
use sums::RequestSums;

use crate::HttpReport;

/// The workload of a pod that serves requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServerWorkload {
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
}

/// Requests by workload, method, route and response code.
#[derive(Debug, Default)]
pub struct HttpRequests {
    connections: Connections,
    sums: RequestSums,
    clients: ClientSums,
    omitted: u64,
}

impl HttpRequests {
    /// Reads a message; they must come in the order in which they were reported. `workload` returns who has the server's
    /// address: messages of unknown servers are ignored.
    pub fn read(
        &mut self,
        message: &HttpMessage,
        workload: impl FnOnce(IpAddr) -> Option<Arc<ServerWorkload>>,
    ) {
        if let Some(workload) = workload(message.server.into())
            && let Some(exchange) = self.connections.read(message)
        {
            self.clients.add(message, &exchange);
            self.sums.add(&workload, exchange, message.at);
        }
    }

    /// Counts messages that were lost before they could be read.
    pub fn omit(&mut self, messages: u64) {
        self.omitted = self.omitted.saturating_add(messages);
    }

    /// The sums by client and server, with addresses but no names. `now` is the time of the programs' clock; workloads without
    /// requests for a long time before it are forgotten.
    pub fn by_client(&mut self, now: Duration) -> Vec<HttpReport> {
        self.sums.expire(now);
        self.clients.reports(now)
    }

    /// All sums in the Prometheus format; empty if there are none.
    #[must_use]
    pub fn metrics(&self) -> String {
        if self.sums.is_empty() && self.omitted == 0 {
            return String::new();
        }
        let mut out = Exposition::default();
        self.sums.write(&mut out);
        let help = "HTTP requests and responses that were not read in time, and are missing in the counters.";
        out.family("skep_http_omitted_messages_total", Kind::Counter, help).sample(&[], self.omitted);
        out.into_text()
    }
}

#[cfg(test)]
mod tests {
    use super::pairing::tests::message;
    use super::*;

    #[test]
    fn requests_are_counted_for_the_workload_of_the_server() {
        let mut requests = HttpRequests::default();
        assert_eq!(requests.metrics(), "");
        let web = Arc::new(ServerWorkload { namespace: "shop".into(), name: "web".into() });
        let is_server = |address: IpAddr| (address == IpAddr::from([10, 244, 0, 5])).then(|| web.clone());
        requests.read(&message("GET /orders/17?x=1 HTTP/1.1\r\n", (1, 1), 0), is_server);
        requests.read(&message("HTTP/1.1 200 OK\r\n", (1, 90), 20_000_000), is_server);
        requests.read(&message("GET / HTTP/1.1\r\n", (90, 50), 30_000_000), |_| None);
        requests.omit(3);
        assert_eq!(requests.by_client(Duration::ZERO)[0].seconds, 0.02);
        let text = requests.metrics();
        let labels = r#"namespace="shop",workload="web",method="GET",route="/orders/{id}""#;
        for line in [
            format!("skep_http_requests_total{{{labels},code=\"200\"}} 1"),
            format!("skep_http_request_duration_seconds_bucket{{{labels},le=\"0.005\"}} 0"),
            format!("skep_http_request_duration_seconds_bucket{{{labels},le=\"0.025\"}} 1"),
            format!("skep_http_request_duration_seconds_sum{{{labels}}} 0.02"),
            format!("skep_http_request_duration_seconds_count{{{labels}}} 1"),
            "skep_http_omitted_messages_total 3".to_owned(),
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is not in\n{text}");
        }
    }
}
