//! `kubectl skep trace`: why a connection works or fails. The API tells what the Service and the pods are, the agents of the client's
//! and the server's node tell what their maps and programs do with the first packet.

mod agent;
mod answer;
mod arguments;
mod mesh;
mod objects;
mod pod;
mod service;
mod url;

use crate::exit::ExitCodes;
use crate::network::Loss;
use crate::{Output, output};
use agent::{Question, Side};
use answer::Answer;
use anyhow::{Context as _, Result, anyhow, bail};
pub(crate) use arguments::namespace;
use arguments::{ClientName, ObjectName, Owner, Port, ServerName, Start, Target};
use objects::Objects;
use pod::PodView;
use skep_client::HttpClient;
use skep_reports::{TraceOutcome, TraceReport, TraceService, TraceStep};
use std::io::IsTerminal as _;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
pub(crate) use url::certificate_fault;

/// How long a change of the API may take to reach an agent.
const DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// The client, which opens the connection: NAME or NAMESPACE/NAME of a pod, node/NAME, or deploy/NAME, sts/NAME, ds/NAME,
    /// job/NAME or svc/NAME for one of their pods. Or, without a server, the URL of a request from outside, such as https://example.com/path.
    #[arg(value_name = "CLIENT|URL")]
    start: Start,
    /// The server: service/NAME:PORT, pod/NAME:PORT, deploy/NAME:PORT and the like, ADDRESS:PORT or DNS-NAME:PORT. A namespace may
    /// precede the name, as in service/NAMESPACE/NAME:PORT.
    server: Option<Target>,
    /// Protocol of the connection.
    #[arg(long, default_value = "tcp")]
    protocol: Protocol,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    output: Output,
    #[command(flatten)]
    codes: ExitCodes,
    #[command(flatten)]
    request: url::RequestOptions,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Protocol {
    Tcp,
    Udp,
    Sctp,
}

impl Protocol {
    /// The name that the API has for it.
    fn name(self) -> &'static str {
        match self {
            Protocol::Tcp => "TCP",
            Protocol::Udp => "UDP",
            Protocol::Sctp => "SCTP",
        }
    }
}

/// Prints why the connection works or fails. Ends the program unless the exit code is 0.
pub(crate) async fn run(api: &HttpClient, namespace: &str, options: &Options) -> Result<()> {
    let (namespace, protocol) = (namespace.to_owned(), options.protocol.name());
    let tracer = Tracer { api, objects: Objects(api), namespace, protocol };
    let answer = match (&options.start, &options.server) {
        (Start::Client(client), Some(server)) => {
            let mut answer = Answer::default();
            tracer.add_connection(&tracer.client(client).await?, server, &mut answer).await?;
            answer
        }
        (Start::Url(url), None) if options.protocol == Protocol::Tcp => {
            tracer.trace_url(url, &options.request).await?
        }
        (Start::Url(_), _) => {
            bail!("a URL takes neither a server nor another protocol: remove that argument")
        }
        (Start::Client(_), None) => {
            bail!("name a server as well, such as service/web:80; or only a URL with http:// or https://")
        }
    };
    let text = match options.output {
        Output::Table if std::io::stdout().is_terminal() => output::wrapped(&answer.text()),
        Output::Table => answer.text(),
        Output::Json => format!("{:#}\n", answer.json()),
    };
    output::write(&mut std::io::stdout(), &text)?;
    match answer.exit_code(options.codes) {
        0 => Ok(()),
        code => std::process::exit(code.into()),
    }
}

/// What is wrong with the listeners of a TCP connection's server, and the remedy. Both ends are given as for the command.
pub(crate) async fn listener_fault(api: &HttpClient, [client, server]: &[String; 2]) -> Option<String> {
    let tracer =
        Tracer { api, objects: Objects(api), namespace: String::new(), protocol: Protocol::Tcp.name() };
    let (client, mut answer) = (tracer.client(&client.parse().ok()?).await.ok()?, Answer::default());
    tracer.add_connection(&client, &server.parse().ok()?, &mut answer).await.ok()?;
    answer.step("server", TraceOutcome::Fail).map(|step| format!("{}: {}", step.finding, step.remedy))
}

/// The client of the connection.
struct Client {
    node: String,
    /// `None` for a process on the node.
    pod: Option<PodView>,
}

impl Client {
    /// Its addresses; none for processes on nodes.
    fn addresses(&self) -> &[IpAddr] {
        match &self.pod {
            Some(pod) if !pod.on_host => &pod.addresses,
            _ => &[],
        }
    }
}

/// What the client connects to.
struct Destination {
    /// Address or DNS name.
    host: String,
    port: u16,
    /// The pod that the user named.
    pod: Option<PodView>,
    /// The Service that has the address, as the API server knows it.
    service: Option<TraceService>,
}

struct Tracer<'a> {
    api: &'a HttpClient,
    objects: Objects<'a>,
    /// Namespace of names that have none.
    namespace: String,
    protocol: &'static str,
}

impl Tracer<'_> {
    async fn add_connection(&self, client: &Client, server: &Target, answer: &mut Answer) -> Result<()> {
        let Some(to) = self.destination(server, client, answer).await? else { return Ok(()) };
        let report = self.ask_client(client, &to, answer).await?;
        let (ends, node) = (report.source.zip(report.destination), report.server_node.clone());
        answer.add(report);
        let Some((source, server)) = ends else { return Ok(()) };
        let pod = match to.pod {
            None if !server.ip().is_loopback() => self.objects.pod_at(server.ip(), node.as_deref()).await?,
            pod => pod,
        };
        let (pod, node) = (pod.as_ref(), node.as_deref());
        let loss = self.loss(&client.node, pod.and_then(|pod| pod.node.as_deref()).or(node));
        if let ((), Some(step)) =
            futures::future::join(self.add_server(pod, node, source, server, answer), loss).await
        {
            answer.push(step);
        }
        if self.protocol != Protocol::Tcp.name() {
            return Ok(());
        }
        if let Some(port) = mesh::tunnel_port(client.pod.as_ref(), pod) {
            let to = Destination { host: server.ip().to_string(), port, pod: None, service: None };
            let mut tunnel = Answer::default();
            let report = self.ask_client(client, &to, &mut tunnel).await?;
            tunnel.add(report);
            self.add_server(pod, node, source, (server.ip(), port).into(), &mut tunnel).await;
            answer.pass_through(tunnel);
        }
        if let Some(step) = mesh::step(client.pod.as_ref(), pod) {
            answer.push(step);
        }
        Ok(())
    }

    /// The step for packet loss between the nodes of the client and the server, if there is any.
    async fn loss(&self, client: &str, server: Option<&str>) -> Option<TraceStep> {
        let nodes = [client, server.filter(|server| *server != client)?].map(str::to_owned);
        let loss = Loss::read(self.api, &nodes).await;
        loss.step(&nodes).or_else(|| loss.unknown_step())
    }

    fn split<'n>(&'n self, object: &'n ObjectName) -> (&'n str, &'n str) {
        (object.namespace.as_deref().unwrap_or(&self.namespace), &object.name)
    }

    /// The name of a pod of a workload or Service, and `true`. Without any, the object among `others` that the same text names, and `false`.
    async fn choose(&self, owner: &Owner, others: &'static str) -> Result<(ObjectName, bool)> {
        let (kind, (namespace, name)) = (owner.kind, self.split(&owner.object));
        let found = self.objects.pod_of(kind, namespace, name).await;
        if let Ok(Some(pod)) = found {
            let note = format!("Using pod {} of {kind} {name}.", pod.key());
            eprintln!("{}", output::fill("", &output::printable_line(&note)));
            return Ok((ObjectName { namespace: Some(pod.namespace), name: pod.name }, true));
        }
        if let Some(other) = &owner.otherwise
            && let Ok(Some(_)) = self.objects.find(others, self.split(other).0, &other.name).await
        {
            return Ok((other.clone(), false));
        }
        found?;
        bail!(
            "there is no pod of {kind} {namespace}/{name}; list the pods with `kubectl get pods -n {namespace}`"
        )
    }

    async fn client(&self, name: &ClientName) -> Result<Client> {
        let name = match name {
            ClientName::Pod(name) => name,
            ClientName::Owner(owner) => &self.choose(owner, "pods").await?.0,
            ClientName::Node(node) => return Ok(Client { node: node.clone(), pod: None }),
        };
        let (namespace, name) = self.split(name);
        let pod = self.objects.pod(namespace, name).await?;
        let node = pod.node.clone().filter(|_| !pod.has_ended).with_context(|| {
            let why = pod.trouble.as_deref().unwrap_or("it has no node");
            format!("pod {} has no network: {why}", pod.key())
        })?;
        Ok(Client { node, pod: Some(pod) })
    }

    /// What the client connects to. `None` if there is no such address: the last step has the reason.
    async fn destination(
        &self,
        target: &Target,
        client: &Client,
        answer: &mut Answer,
    ) -> Result<Option<Destination>> {
        let server = match &target.server {
            ServerName::Owner(owner) => match self.choose(owner, "services").await? {
                (pod, true) => ServerName::Pod(pod),
                (service, false) => ServerName::Service(service),
            },
            other => other.clone(),
        };
        let name = match (&server, &target.port) {
            (ServerName::Service(name), _) => name,
            (ServerName::Host(host), Port::Number(port)) => {
                return Ok(Some(Destination { host: host.clone(), port: *port, pod: None, service: None }));
            }
            (ServerName::Pod(name), Port::Number(port)) => {
                let (namespace, name) = self.split(name);
                let pod = self.objects.pod(namespace, name).await?;
                let usable =
                    |ip: &&IpAddr| client.addresses().iter().any(|own| own.is_ipv4() == ip.is_ipv4());
                let ip = pod.addresses.iter().find(usable).or(pod.addresses.first());
                let Some(ip) = ip.filter(|_| !pod.has_ended) else {
                    let why = pod.trouble.as_deref().unwrap_or("it has just started");
                    let finding = format!("pod {} has no address ({why})", pod.key());
                    answer.push(TraceStep::fail("server", finding, pod.advice()));
                    return Ok(None);
                };
                let host = ip.to_string();
                return Ok(Some(Destination { host, port: *port, pod: Some(pod), service: None }));
            }
            _ => bail!("only a Service has names for its ports: use the port number"),
        };
        self.service_address(self.split(name), &target.port, client, answer).await
    }

    /// The address of a Service.
    async fn service_address(
        &self,
        (namespace, name): (&str, &str),
        port: &Port,
        client: &Client,
        answer: &mut Answer,
    ) -> Result<Option<Destination>> {
        let Some(service) = self.objects.service(namespace, name).await? else {
            answer.push(service::missing(namespace, name));
            return Ok(None);
        };
        let host = service.spec.external_name.to_string();
        if !host.is_empty() {
            let Port::Number(port) = port else { bail!("Service {name} has no ports: use the port number") };
            answer.push(TraceStep::pass(
                "service",
                format!("Service {namespace}/{name} is an alias of {host}"),
            ));
            return Ok(Some(Destination { host, port: *port, pod: None, service: None }));
        }
        let port = match service::find_port(&service, port, self.protocol) {
            Ok(port) => port,
            Err(step) => {
                answer.push(*step);
                return Ok(None);
            }
        };
        let is_ipv6 = service::uses_ipv6(&service, client.addresses());
        let view = self.objects.view(&service, &port, is_ipv6).await?;
        answer.push(view.step);
        let (address, port, service) = match service::cluster_ip(&service, is_ipv6) {
            Some(address) => (address, port.number, Some(view.versions)),
            None => match view.endpoints.iter().find(|endpoint| endpoint.is_ready) {
                Some(endpoint) => (endpoint.address, endpoint.port, None),
                None => return Ok(None),
            },
        };
        Ok(Some(Destination { host: address.to_string(), port, pod: None, service }))
    }

    /// The report of the client's node.
    async fn ask_client(
        &self,
        client: &Client,
        to: &Destination,
        answer: &mut Answer,
    ) -> Result<TraceReport> {
        let question = Question {
            side: Side::Client { to: to.host.clone() },
            pod: client.pod.as_ref().and_then(PodView::parameter),
            port: to.port,
            protocol: self.protocol,
        };
        let ask = async || {
            let report = agent::ask(self.api, &client.node, &question).await;
            report.map_err(|why| {
                anyhow!("no answer from the agent of the client's node {}: {why}", client.node)
            })
        };
        let mut report = ask().await?;
        if let Some(current) = &to.service {
            let outdated = |report: &TraceReport| service::outdated(report.service.as_ref(), current);
            if !outdated(&report).is_empty() {
                tokio::time::sleep(DELAY).await;
                report = ask().await?;
            }
            let missing = outdated(&report);
            if !missing.is_empty() {
                let node = &client.node;
                answer.push(TraceStep::unknown(
                    "service",
                    format!("the agent of {node} does not know the latest version of {}", missing.join(", ")),
                    format!("look for the cause in `kubectl skep status {node}`"),
                ));
            }
        }
        if let Some(step) = self.service_failure(client, to, &report).await? {
            // Before the step in which the node finds no endpoint.
            report.steps.insert(report.steps.len().saturating_sub(1), step);
        }
        Ok(report)
    }

    /// Why the Service has no endpoint to which a name or address led the client.
    async fn service_failure(
        &self,
        client: &Client,
        to: &Destination,
        report: &TraceReport,
    ) -> Result<Option<TraceStep>> {
        let (None, None, Some(known)) = (&to.service, report.destination, &report.service) else {
            return Ok(None);
        };
        let Some(service) = self.objects.service(&known.namespace, &known.name).await? else {
            return Ok(None);
        };
        let Some(port) = service::reached_port(&service, to.port, self.protocol) else { return Ok(None) };
        let is_ipv6 = service::uses_ipv6(&service, client.addresses());
        let step = self.objects.view(&service, &port, is_ipv6).await?.step;
        Ok(Some(step).filter(|step| step.outcome == TraceOutcome::Fail))
    }

    /// Adds the steps of the server's node. `node` has the address of the server, as far as the client's node knows.
    async fn add_server(
        &self,
        pod: Option<&PodView>,
        node: Option<&str>,
        source: IpAddr,
        server: SocketAddr,
        answer: &mut Answer,
    ) {
        // Without a node, the server is outside the cluster.
        let Some(node) = pod.and_then(|pod| pod.node.as_deref()).or(node) else { return };
        if let Some(step) = pod.and_then(|pod| pod.doubt(jiff::Timestamp::now())) {
            answer.push(step);
        }
        let pod = pod.and_then(PodView::parameter);
        let question = Question::about_server(pod, server, source, self.protocol);
        match agent::ask(self.api, node, &question).await {
            Ok(report) => answer.add(report),
            Err(why) => answer.push(TraceStep::unknown(
                "server",
                format!("the agent of the server's node {node} does not answer ({why})"),
                format!("`kubectl describe node {node}` shows the state of the node"),
            )),
        }
    }
}
