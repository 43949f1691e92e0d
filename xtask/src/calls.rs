//! Real servers with their own clients in pods of a running cluster, and what the first node counts of their calls.

use std::path::PathBuf;

use anyhow::{Context, Result};
use serde_json::json;

use crate::api::Api;
use crate::cluster::Config;
use crate::gate::databases::Database;
use crate::kubectl;
use crate::layout::Layout;
use crate::run::{command, text};

/// The annotation of pods and namespaces whose calls are counted.
pub const ANNOTATION: &str = "skep.dev/request-metrics";

/// A namespace for servers and clients.
pub struct Servers<'a> {
    layout: &'a Layout,
    config: &'a Config,
    namespace: &'a str,
    api: Api,
    kubectl: PathBuf,
}

impl<'a> Servers<'a> {
    /// For a namespace that exists.
    ///
    /// # Errors
    /// When the kubeconfig is invalid, or kubectl cannot be downloaded.
    pub fn new(layout: &'a Layout, config: &'a Config, namespace: &'a str) -> Result<Self> {
        Ok(Self {
            layout,
            config,
            namespace,
            api: Api::open(&config.kubeconfig())?,
            kubectl: kubectl::recent(layout)?,
        })
    }

    fn node(&self) -> Result<&str> {
        Ok(&self.config.nodes.first().context("the cluster has no nodes")?.name)
    }

    /// Runs kubectl in the namespace; returns its output.
    ///
    /// # Errors
    /// When it fails.
    pub fn kubectl(&self, arguments: &[&str]) -> Result<String> {
        let mut kubectl = command(&self.kubectl);
        kubectl
            .env("NO_PROXY", "*")
            .env("KUBECONFIG", self.config.kubeconfig())
            .env("KUBECACHEDIR", self.config.dir.join("cache"));
        text(kubectl.args(["--namespace", self.namespace]).args(arguments))
    }

    /// Starts the Deployment `NAME` with a server behind a Service of that name, and `NAME-client` with the same image and a shell that
    /// waits. Returns when both are ready.
    ///
    /// # Errors
    /// When the image cannot be imported, or a pod does not become ready.
    pub fn start(&self, server: &Database) -> Result<()> {
        let (image, client) = (server.import(self.layout, self.config)?, format!("{}-client", server.name));
        let probe = json!({"readinessProbe": {"tcpSocket": {"port": server.port}, "periodSeconds": 1}});
        for (name, mut container) in
            [(server.name, probe), (&client, json!({"command": ["sh", "-c", "read line"], "stdin": true}))]
        {
            (container["name"], container["image"], container["workingDir"]) =
                (json!("main"), json!(image), json!("/data"));
            container["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
            let pod = json!({"nodeName": self.node()?, "terminationGracePeriodSeconds": 1, "containers": [container], "volumes": [{"name": "data", "emptyDir": {}}]});
            let spec = json!({"selector": {"matchLabels": {"app": name}}, "template": {"metadata": {"labels": {"app": name}}, "spec": pod}});
            let deployments = format!("/apis/apps/v1/namespaces/{}/deployments", self.namespace);
            self.api.create(&deployments, &json!({"metadata": {"name": name}, "spec": spec}))?.success()?;
        }
        self.kubectl(&["expose", "deployment", server.name, &format!("--port={}", server.port)])?;
        for name in [server.name, &client] {
            let rollout = self.kubectl(&["rollout", "status", "--timeout=3m", "deployment", name]);
            rollout.with_context(|| {
                self.kubectl(&["logs", "--tail=20", &format!("deployment/{name}")]).unwrap_or_default()
            })?;
        }
        Ok(())
    }

    /// Runs a line of the shell in a server's client; returns its output, with that of errors.
    ///
    /// # Errors
    /// When the line fails.
    pub fn run(&self, server: &Database, line: &str) -> Result<String> {
        self.kubectl(&[
            "exec",
            &format!("deployment/{}-client", server.name),
            "--",
            "sh",
            "-c",
            &format!("exec 2>&1; {line}"),
        ])
    }

    /// The metrics of the node.
    ///
    /// # Errors
    /// When its agent does not answer.
    pub fn metrics(&self) -> Result<Metrics> {
        let response = self.api.get(&format!("/api/v1/nodes/{}/proxy/metrics", self.node()?))?;
        anyhow::ensure!(response.status == 200, "the agent answers with {}", response.status);
        Ok(Metrics(String::from_utf8(response.body)?))
    }
}

/// Metrics in the Prometheus text format.
#[derive(Debug, Default)]
pub struct Metrics(pub String);

impl Metrics {
    /// The lines of the series with this name and these labels, which are written as `KEY=VALUE` between spaces, each with its value.
    pub fn series(&self, name: &str, labels: &str) -> impl Iterator<Item = (&str, f64)> {
        let pairs = labels.split(' ').filter_map(|label| label.split_once('='));
        let pairs: Vec<String> = pairs.map(|(key, value)| format!("{key}=\"{value}\"")).collect();
        let matches = move |line: &&str| {
            line.split(['{', ' ']).next() == Some(name) && pairs.iter().all(|pair| line.contains(pair))
        };
        self.0.lines().filter(matches).filter_map(|line| Some((line, line.rsplit(' ').next()?.parse().ok()?)))
    }

    /// The sum of these series.
    #[must_use]
    pub fn sum(&self, name: &str, labels: &str) -> u64 {
        self.series(name, labels).map(|(_, value)| value as u64).sum()
    }
}

/// The number that follows a text in the output of a program.
///
/// # Errors
/// If there is none.
pub fn number_after(output: &str, before: &str) -> Result<f64> {
    let digits = output.split_once(before).and_then(|(_, rest)| {
        rest.trim_start().split(|one: char| !one.is_ascii_digit() && one != '.').next()
    });
    digits
        .and_then(|digits| digits.parse().ok())
        .with_context(|| format!("no number follows {before:?} in:\n{output}"))
}
