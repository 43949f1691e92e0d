//! A request from outside: from the address of its host, through the gateway, to a pod.

use super::answer::Answer;
use super::arguments::{Port, ServerName, Target};
use super::objects::Objects;
use super::pod::PodView;
use super::service::{ServicePort, uses_ipv6};
use super::{Client, Tracer};
use crate::{AT_ONCE, agents};
use anyhow::{Result, anyhow};
use futures::StreamExt as _;
use http::Uri;
use skep_client::{Collection, HttpClient, ListOptions};
use skep_object::well_known::{GATEWAY_LABEL, GATEWAY_MANAGED, GATEWAY_NAMESPACE};
use skep_reports::{NodeReport, TraceOutcome, TraceReport, TraceService, TraceStep};
use skep_views::ServiceObject;
use skep_views::service::{TargetPort, TrafficPolicy};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// Time limit for resolving the host.
const LOOKUP: Duration = Duration::from_secs(5);
/// If the host leads to none of the gateway's addresses, so many of them are searched for a route.
const MAX_CANDIDATES: usize = 32;
const STAGE: &str = "address";

/// What the user says about a request besides its URL.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Options for a URL")]
pub(super) struct RequestOptions {
    /// Address of the URL's host; default: what this machine resolves.
    #[arg(long)]
    address: Option<IpAddr>,
    /// Method of the request.
    #[arg(long, default_value = "GET")]
    method: http::Method,
    /// Header of the request; can be repeated.
    #[arg(long = "header", value_name = "NAME:VALUE")]
    headers: Vec<String>,
}

/// A port of a Service that leads to the gateway's pods.
#[derive(Debug, PartialEq)]
struct Entrance {
    /// `NAMESPACE/NAME`.
    service: String,
    addresses: Vec<IpAddr>,
    pod_port: i64,
}

impl Entrance {
    fn of(service: &ServiceObject, port: u16) -> Option<Self> {
        let port = service.spec.ports.iter().find(|one| one.number() == Some(port))?;
        let Some(TargetPort::Number(pod_port)) = port.target_port else { return None };
        // The Services of TCPRoutes and UDPRoutes lead to their backends.
        (service.spec.external_traffic_policy == TrafficPolicy::Local).then(|| Entrance {
            service: service.meta().key(),
            addresses: service.ingress.iter().filter_map(|entry| entry.ip.parse().ok()).collect(),
            pod_port,
        })
    }

    fn has_one_of(&self, addresses: &[IpAddr]) -> Option<IpAddr> {
        addresses.iter().copied().find(|address| self.addresses.contains(address))
    }

    /// Whether the addresses of a host lead here.
    fn step(&self, host: &str, resolved: &[IpAddr]) -> TraceStep {
        let service = &self.service;
        let Some(own) = self.addresses.first() else {
            let remedy = "create an AddressPool, or see the events of that Service";
            return TraceStep::fail(STAGE, format!("Service {service} has no address"), remedy);
        };
        match (self.has_one_of(resolved), resolved.first()) {
            (Some(address), _) => {
                TraceStep::pass(STAGE, format!("{host} is {address}, an address of Service {service}"))
            }
            (None, Some(other)) => {
                let finding = format!("{host} is {other}, but Service {service} has {own}");
                TraceStep::unknown(
                    STAGE,
                    finding,
                    "correct the DNS record, unless a router forwards that address",
                )
            }
            (None, None) => {
                let finding = format!("this machine cannot resolve {host}");
                TraceStep::unknown(STAGE, finding, format!("create a DNS record for {own}"))
            }
        }
    }
}

fn query(url: &Uri, options: &RequestOptions, entrance: &Entrance) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.append_pair("side", "gateway").append_pair("port", &entrance.pod_port.to_string());
    query.append_pair("url", &url.to_string()).append_pair("method", options.method.as_str());
    query.extend_pairs(options.headers.iter().map(|header| ("header", header))).finish()
}

async fn resolve(host: &str) -> Vec<IpAddr> {
    let lookup = tokio::time::timeout(LOOKUP, tokio::net::lookup_host((host.trim_matches(['[', ']']), 0)));
    lookup.await.into_iter().flatten().flatten().map(|address| address.ip()).collect()
}

/// What is wrong with the certificate of a host at an address. `None` also if that address is not the gateway's.
pub(crate) async fn certificate_fault(
    api: &HttpClient,
    host: &str,
    address: IpAddr,
) -> Result<Option<String>> {
    let tracer = Tracer { api, objects: Objects(api), namespace: String::new(), protocol: "TCP" };
    let options = RequestOptions { address: Some(address), method: http::Method::GET, headers: Vec::new() };
    let mut answer = Answer::default();
    tracer.add_gateway(&format!("https://{host}/").parse()?, &options, &mut answer).await?;
    let fault = answer.step(STAGE, TraceOutcome::Pass).and(answer.step("certificate", TraceOutcome::Fail));
    Ok(fault.map(|step| step.finding.clone()))
}

impl Tracer<'_> {
    pub(super) async fn trace_url(&self, url: &Uri, options: &RequestOptions) -> Result<Answer> {
        let mut answer = Answer::default();
        if let Some((pod, endpoint)) = self.add_gateway(url, options, &mut answer).await? {
            let client = Client { node: pod.node.clone().unwrap_or_default(), pod: Some(pod) };
            let server = Target {
                server: ServerName::Host(endpoint.ip().to_string()),
                port: Port::Number(endpoint.port()),
            };
            self.add_connection(&client, &server, &mut answer).await?;
        }
        Ok(answer)
    }

    /// Adds the steps up to the gateway's choice. Returns its pod, and the endpoint if it has chosen one.
    async fn add_gateway(
        &self,
        url: &Uri,
        options: &RequestOptions,
        answer: &mut Answer,
    ) -> Result<Option<(PodView, SocketAddr)>> {
        let host = url.host().unwrap_or_default();
        let selector = |(key, value): (&str, &str)| format!("{key}={value}");
        let pods = self.objects.pods(GATEWAY_NAMESPACE, selector(GATEWAY_LABEL)).await?;
        let (pods, unready): (Vec<_>, Vec<_>) = pods.into_iter().partition(|pod| pod.trouble.is_none());
        let Some(any) = pods.first() else {
            answer.push(match unready.first() {
                Some(pod) => {
                    let finding = format!(
                        "pod {} is not Ready ({})",
                        pod.key(),
                        pod.trouble.as_deref().unwrap_or_default()
                    );
                    TraceStep::fail("gateway", finding, pod.advice())
                }
                None => TraceStep::fail(
                    "gateway",
                    "the gateway has no pods",
                    "set `gateway: true` on the servers",
                ),
            });
            return Ok(None);
        };

        let port = url.port_u16().unwrap_or(if url.scheme_str() == Some("https") { 443 } else { 80 });
        let managed = ListOptions::labels(selector(GATEWAY_MANAGED));
        let services = ServiceObject::all(self.objects.list(&Collection::core("services"), &managed).await?);
        let mut entrances: Vec<Entrance> =
            services.iter().filter_map(|service| Entrance::of(service, port)).collect();
        let resolved = match options.address {
            Some(address) => vec![address],
            None => resolve(host).await,
        };
        if entrances.iter().any(|one| one.has_one_of(&resolved).is_some()) {
            entrances.retain(|one| one.has_one_of(&resolved).is_some());
        }
        let ask = async |pod: &PodView, entrance: &Entrance| -> Result<TraceReport> {
            let (node, path) = (pod.node.as_deref().unwrap_or_default(), query(url, options, entrance));
            let report = agents::read(self.api, node, &format!("/skep/trace?{path}")).await;
            report.map_err(|failure| {
                anyhow!("no answer from the gateway on {node}: {}", failure.message.trim())
            })
        };
        let mut best: Option<(usize, &Entrance)> = None;
        for entrance in entrances.iter().take(MAX_CANDIDATES) {
            let steps = ask(any, entrance).await?.steps;
            let passed = steps.iter().filter(|step| step.outcome == TraceOutcome::Pass).count();
            best = best.filter(|(most, _)| *most >= passed).or(Some((passed, entrance)));
        }
        let Some((_, entrance)) = best else {
            let finding = format!("no Ingress or Gateway of the gateway's classes has the port {port}");
            answer.push(TraceStep::fail(STAGE, finding, "create one, or correct the URL"));
            return Ok(None);
        };
        answer.push(entrance.step(host, &resolved));

        let address = entrance.has_one_of(&resolved).or(entrance.addresses.first().copied());
        let pod = match address {
            Some(address) => self.holder(&pods, address, answer).await.unwrap_or(any),
            None => any,
        };
        let mut report = ask(pod, entrance).await?;
        if let Some(service) = &report.service {
            report.steps.extend(self.missing_endpoints(service).await?);
        }
        let endpoint = report.destination;
        answer.add(report);
        Ok(endpoint.map(|endpoint| (pod.clone(), endpoint)))
    }

    /// The step for the first port of a Service that has no endpoint.
    async fn missing_endpoints(&self, known: &TraceService) -> Result<Option<TraceStep>> {
        let Some(service) = self.objects.service(&known.namespace, &known.name).await? else {
            return Ok(None);
        };
        for port in ServicePort::all(&service) {
            let step = self.objects.view(&service, &port, uses_ipv6(&service, &[])).await?.step;
            if step.outcome == TraceOutcome::Fail {
                return Ok(Some(step));
            }
        }
        Ok(None)
    }

    /// The gateway pod whose node gets the traffic of an address.
    async fn holder<'p>(
        &self,
        pods: &'p [PodView],
        address: IpAddr,
        answer: &mut Answer,
    ) -> Option<&'p PodView> {
        let text = &address.to_string();
        let role = async |pod: &'p PodView| {
            if pod.node_addresses.contains(&address) {
                return Some((pod, "has"));
            }
            let report: NodeReport =
                agents::read(self.api, pod.node.as_deref()?, "/skep/status").await.ok()?;
            let own = report.addresses.iter().find(|one| one.address == *text)?;
            (own.held || own.routed).then_some((pod, if own.held { "holds" } else { "announces" }))
        };
        let mut roles =
            futures::stream::iter(pods).map(role).buffered(AT_ONCE).filter_map(std::future::ready);
        let found = roles.next().await;
        answer.push(match found {
            Some((pod, verb)) => {
                let node = pod.node.as_deref().unwrap_or_default();
                TraceStep::pass("node", format!("{node} {verb} {address}, and runs pod {}", pod.key()))
            }
            None => {
                let finding = format!("no node with a ready pod of the gateway answers for {address}");
                TraceStep::unknown(
                    "node",
                    finding,
                    "see `kubectl skep status`, unless another load balancer has it",
                )
            }
        });
        found.map(|(pod, _)| pod)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn a_host_must_lead_to_an_address_of_the_service() {
        let service = |addresses: Value| {
            let spec =
                json!({"externalTrafficPolicy": "Local", "ports": [{"port": 443, "targetPort": 8443}]});
            let status = json!({"loadBalancer": {"ingress": addresses}});
            let tree = json!({"metadata": {"namespace": "n", "name": "s"}, "spec": spec, "status": status});
            serde_json::from_value::<ServiceObject>(tree).unwrap()
        };
        let assigned = service(json!([{"ip": "192.0.2.1"}]));
        assert_eq!(Entrance::of(&assigned, 80), None);
        let outcome = |service: &ServiceObject, resolved: &[[u8; 4]]| {
            let resolved: Vec<IpAddr> = resolved.iter().map(|address| (*address).into()).collect();
            Entrance::of(service, 443).unwrap().step("site", &resolved).outcome
        };
        assert_eq!(outcome(&assigned, &[[192, 0, 2, 7], [192, 0, 2, 1]]), TraceOutcome::Pass);
        assert_eq!(
            [outcome(&assigned, &[[192, 0, 2, 7]]), outcome(&assigned, &[])],
            [TraceOutcome::Unknown; 2]
        );
        assert_eq!(outcome(&service(Value::Null), &[[192, 0, 2, 1]]), TraceOutcome::Fail);
    }
}
