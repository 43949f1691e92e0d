//! Health check ports of Services (`healthCheckNodePort`), on which load balancers ask whether this node has
//! ready endpoints. Same responses as kube-proxy: 200 or 503, and the number of endpoints.

use crate::plain_http::{self, Answer};
use crate::status::AgentStatus;
use hyper::StatusCode;
use parking_lot::Mutex;
use skep_dataplane::ServiceView;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

/// Response header with the number of endpoints, for weighted load balancing.
const WEIGHT: &str = "x-load-balancing-endpoint-weight";
/// Delay before the next attempt to open a port that is in use.
const RETRY: Duration = Duration::from_secs(1);

/// Response of one health check port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HealthCheck {
    namespace: String,
    name: String,
    /// Ready endpoints on this node, by address.
    local_endpoints: usize,
}

impl HealthCheck {
    /// `follows_api` is whether the Service maps do: a load balancer should avoid a node with outdated ones.
    fn response(&self, follows_api: bool) -> Answer {
        let is_healthy = self.local_endpoints > 0 && follows_api;
        let status = if is_healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        // Service and namespace names are DNS labels and need no escaping.
        let body = format!(
            "{{\n\t\"service\": {{\n\t\t\"namespace\": \"{}\",\n\t\t\"name\": \"{}\"\n\t}},\n\t\"localEndpoints\": {},\n\t\"serviceProxyHealthy\": {}\n}}",
            self.namespace, self.name, self.local_endpoints, follows_api
        );
        let mut response = plain_http::answer(status, "application/json", body);
        response.headers_mut().insert(WEIGHT, self.local_endpoints.into());
        response
    }
}

/// Response of each port. If two Services claim a port, the first one by namespace and name gets it.
pub(crate) fn health_checks(view: &ServiceView) -> BTreeMap<u16, HealthCheck> {
    let mut services: Vec<_> = view.services.iter().filter(|s| s.health_check_port.is_some()).collect();
    services.sort_by_key(|s| (&s.namespace, &s.name));
    let mut health_checks = BTreeMap::new();
    for service in services {
        let Some(port) = service.health_check_port else { continue };
        let endpoints = service.ports.iter().flat_map(|p| &p.endpoints);
        let local: BTreeSet<IpAddr> = endpoints.filter(|e| e.local && e.ready).map(|e| e.addr).collect();
        // An endpoint of a dual-stack Service has an address of each family.
        let v4 = local.iter().filter(|ip| ip.is_ipv4()).count();
        health_checks.entry(port).or_insert_with(|| HealthCheck {
            namespace: service.namespace.clone(),
            name: service.name.clone(),
            local_endpoints: v4.max(local.len() - v4),
        });
    }
    health_checks
}

/// The health check ports.
#[derive(Default)]
pub(crate) struct HealthChecks {
    status: AgentStatus,
    open: BTreeMap<u16, (Arc<Mutex<HealthCheck>>, JoinHandle<()>)>,
    /// Ports that another program uses, such as kube-proxy until it is removed.
    occupied: BTreeMap<u16, HealthCheck>,
    /// When these are tried again.
    next_attempt: Option<Instant>,
}

impl HealthChecks {
    /// `status` tells whether the Service maps follow the API.
    pub(crate) fn new(status: AgentStatus) -> Self {
        Self { status, ..Self::default() }
    }

    /// Opens, closes and updates ports to match the view; returns problems. A port that is in use is left to
    /// [`HealthChecks::retry`].
    pub(crate) async fn sync(&mut self, view: &ServiceView) -> Vec<String> {
        let mut wanted = health_checks(view);
        self.occupied.retain(|port, _| wanted.contains_key(port));
        self.open.retain(|port, (current, task)| match wanted.remove(port) {
            Some(check) => {
                *current.lock() = check;
                true
            }
            None => {
                task.abort();
                false
            }
        });
        self.open_ports(wanted).await
    }

    /// Waits for the time of the next attempt to open ports that are in use, and makes it; returns the problems that are left. Waits
    /// forever if all ports are open.
    pub(crate) async fn retry(&mut self) -> Vec<String> {
        let Some(due) = self.next_attempt else { return std::future::pending().await };
        tokio::time::sleep_until(due.into()).await;
        self.open_ports(self.occupied.clone()).await
    }

    async fn open_ports(&mut self, checks: BTreeMap<u16, HealthCheck>) -> Vec<String> {
        let mut problems = Vec::new();
        for (port, check) in checks {
            match TcpListener::bind((crate::host::unspecified_address(), port)).await {
                Ok(listener) => {
                    self.occupied.remove(&port);
                    let current = Arc::new(Mutex::new(check));
                    let (shown, status) = (current.clone(), self.status.clone());
                    let respond = move |_: String| {
                        let follows_api = status.health(Instant::now()).healthy;
                        let response = shown.lock().response(follows_api);
                        async move { response }
                    };
                    let task = tokio::spawn(plain_http::serve(listener, respond));
                    self.open.insert(port, (current, task));
                }
                Err(error) => {
                    let service = format!("{}/{}", check.namespace, check.name);
                    if self.occupied.insert(port, check).is_none() {
                        tracing::warn!(port, service, %error, "cannot open health check port; retrying");
                    }
                    problems
                        .push(format!("cannot open health check port {port} of Service {service}: {error}"));
                }
            }
        }
        self.next_attempt = (!problems.is_empty()).then(|| Instant::now() + RETRY);
        problems
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::CompletedSync;
    use jiff::Timestamp;
    use skep_dataplane::{Endpoint, PortSpec, Protocol, ServiceSpec, SyncReport};
    use std::net::Ipv4Addr;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    fn view(port: u16, local: &[(u8, bool)]) -> ServiceView {
        let endpoint = |(last, ready): &(u8, bool)| Endpoint {
            ready: *ready,
            ..Endpoint::ready(IpAddr::from([10, 244, 0, *last]), 80, true)
        };
        let mut endpoints: Vec<Endpoint> = local.iter().map(endpoint).collect();
        endpoints.push(Endpoint::ready(IpAddr::from([10, 244, 1, 1]), 80, false));
        let of = |name: &str| PortSpec {
            name: name.into(),
            protocol: Protocol::Tcp,
            port: 80,
            node_port: None,
            endpoints: endpoints.clone(),
        };
        let service = ServiceSpec {
            namespace: "ns".into(),
            name: "web".into(),
            ports: vec![of("a"), of("b")],
            health_check_port: Some(port),
            ..ServiceSpec::default()
        };
        ServiceView::from_iter([service])
    }

    #[test]
    fn counts_local_ready_endpoints_once() {
        let count = |local| health_checks(&view(32_001, local))[&32_001].local_endpoints;
        assert_eq!(count(&[(1, true), (2, true), (3, false)]), 2);
        assert_eq!(count(&[]), 0);
        let mut both = view(32_001, &[(1, true), (2, true)]);
        let second = Endpoint::ready("fd00::1".parse().unwrap(), 80, true);
        Arc::make_mut(&mut both.services[0]).ports[0].endpoints.push(second);
        assert_eq!(health_checks(&both)[&32_001].local_endpoints, 2);
    }

    async fn ask(port: u16) -> Option<String> {
        let mut stream = tokio::net::TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.ok()?;
        stream.write_all(b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").await.ok()?;
        let mut text = String::new();
        stream.read_to_string(&mut text).await.ok()?;
        Some(text)
    }

    #[tokio::test]
    async fn ports_are_opened_updated_and_closed() {
        let port = skep_testing::port::reserve();
        let mut checks = HealthChecks::default();
        assert_eq!(checks.sync(&view(port, &[(1, true)])).await, [""; 0]);
        let text = ask(port).await.unwrap();
        assert!(text.starts_with("HTTP/1.1 200 OK\r\n"), "{text}");
        assert!(text.contains("x-load-balancing-endpoint-weight: 1\r\n"), "{text}");
        assert!(text.contains("\"localEndpoints\": 1,\n\t\"serviceProxyHealthy\": true\n}"), "{text}");
        checks.sync(&view(port, &[])).await;
        let text = ask(port).await.unwrap();
        assert!(text.starts_with("HTTP/1.1 503 "), "{text}");
        assert!(text.contains("\"namespace\": \"ns\",\n\t\t\"name\": \"web\""), "{text}");
        checks.sync(&ServiceView::default()).await;
        // The listener is closed when the runtime has run the aborted task.
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        assert_eq!(ask(port).await, None);
    }

    #[tokio::test]
    async fn a_port_is_opened_when_another_program_has_closed_it() {
        let other = TcpListener::bind((crate::host::unspecified_address(), 0)).await.unwrap();
        let port = other.local_addr().unwrap().port();
        let mut checks = HealthChecks::default();
        assert_eq!(checks.sync(&view(port, &[(1, true)])).await.len(), 1);
        assert_eq!(checks.retry().await.len(), 1, "still in use");
        drop(other);
        assert_eq!(checks.retry().await, [""; 0]);
        assert!(ask(port).await.unwrap().starts_with("HTTP/1.1 200 OK\r\n"));
    }

    #[tokio::test]
    async fn load_balancers_avoid_a_node_with_outdated_maps() {
        let (port, status) = (skep_testing::port::reserve(), AgentStatus::default());
        let (at, took, report) = (Timestamp::now(), Duration::ZERO, SyncReport::default());
        status.synced(CompletedSync { at, took, report });
        let long_ago = Instant::now().checked_sub(Duration::from_secs(60)).unwrap();
        status.queued(long_ago, at);
        let mut checks = HealthChecks::new(status);
        assert_eq!(checks.sync(&view(port, &[(1, true)])).await, [""; 0]);
        let text = ask(port).await.unwrap();
        assert!(text.starts_with("HTTP/1.1 503 "), "{text}");
        assert!(text.contains("\"localEndpoints\": 1,\n\t\"serviceProxyHealthy\": false\n}"), "{text}");
    }
}
