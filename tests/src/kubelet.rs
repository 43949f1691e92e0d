//! A node whose pods a kubelet runs, as an agent beside it sees it: Node and Pod objects, and the calls that a container runtime makes to
//! CNI plugins. The pods are demo servers in network namespaces.

use std::fs;
use std::io::Write as _;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use skep_client::SERVICE_ACCOUNT;
use skep_images::load::Outcome;
use xtask::api::Api;
use xtask::cluster::program::{DNS, await_process, cgroup_root, on_node, process_name};
use xtask::cluster::{Config, Node};
use xtask::gate::databases::REDIS;
use xtask::kubernetes::search_path;
use xtask::layout::Layout;
use xtask::proc::{Process, daemon};
use xtask::run::{command, text};
use xtask::{helm, kernel};

use crate::{LoadClient, TestCluster, objects};

/// Name of the chart's release, and of its ServiceAccount and DaemonSet.
pub const RELEASE: &str = "beside";
const NAMESPACE: &str = "kube-system";
/// Interval for renewing the node's lease. Without renewal, its pods are not ready after 40 s.
const HEARTBEAT: Duration = Duration::from_secs(5);

/// The node.
pub struct KubeletNode<'a> {
    cluster: &'a TestCluster,
    number: usize,
    /// Flags of the agent, without the role.
    flags: Vec<String>,
    /// Root directory of its pods.
    root: PathBuf,
    agent: Option<Process>,
    pods: Vec<(String, PathBuf, Child)>,
    heartbeat: Option<(Arc<AtomicBool>, JoinHandle<()>)>,
}

impl<'a> KubeletNode<'a> {
    /// Takes a node of the cluster over from Skep's agent, which ends and leaves nothing. It must have no pods.
    ///
    /// # Errors
    /// When the agent does not end, or leaves something.
    pub fn take_over(cluster: &'a TestCluster, number: usize) -> Result<Self> {
        let (config, node) = (&cluster.config, cluster.node(number)?);
        let agent = cluster.process_on(number, "skep-agent")?;
        agent.signal(Signal::SIGTERM);
        ensure!(agent.wait_gone(Duration::from_secs(60)), "the agent did not end");
        let flags = flags(cluster, node)?;
        let this = Self {
            cluster,
            number,
            flags,
            root: pod_root(config, node, &cluster.demo_program())?,
            agent: None,
            pods: Vec::new(),
            heartbeat: Some(heartbeat(config, node)?),
        };
        this.remove("network")?;
        Ok(this)
    }

    /// Directory for the ServiceAccount's files, as in a pod.
    fn account(&self) -> Result<PathBuf> {
        let dir = self.cluster.config.node_dir(self.cluster.node(self.number)?).join("serviceaccount");
        if dir.exists() {
            return Ok(dir);
        }
        let rights = chart(&self.cluster.layout, "rbac", "")?;
        self.cluster.kubectl_input(&["apply", "-f", "-"], &rights)?;
        let authority = ["get", "configmap", "kube-root-ca.crt", "-o", r"jsonpath={.data.ca\.crt}"];
        let authority = self.cluster.kubectl(&authority)?;
        let token = self.cluster.kubectl(&["create", "token", "-n", NAMESPACE, RELEASE])?;
        fs::create_dir_all(&dir)?;
        fs::write(dir.join("ca.crt"), authority)?;
        fs::write(dir.join("token"), token)?;
        Ok(dir)
    }

    fn command(&self, role: &str) -> Result<Command> {
        let mut agent = command(self.cluster.layout.bin().join("skep-agent"));
        agent.arg(format!("--role={role}")).args(&self.flags);
        Ok(on_node(&self.cluster.config, self.cluster.node(self.number)?, &agent))
    }

    /// Starts Skep's agent with this role, as the chart's DaemonSet does.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn start_agent(&mut self, role: &str) -> Result<()> {
        let account = self.account()?;
        let config = &self.cluster.config;
        let mut agent = self.command(role)?;
        agent.arg("--kubeconfig").arg(account).arg(format!("--daemonset={NAMESPACE}/{RELEASE}"));
        agent.envs(server_variables(config));
        // The name makes this log part of the messages of failed tests.
        self.agent = Some(daemon(
            &agent,
            &config.log(&format!("skep-agent-{}", self.cluster.node(self.number)?.name)),
        )?);
        Ok(())
    }

    /// Replaces the cluster's DNS servers by a single one on this node, with the flags and rights that the chart gives it. The Service
    /// `kube-dns` remains that of the cluster. Like the chart's, it leads each pod to the server on its own node.
    ///
    /// # Errors
    /// When the former servers do not end, or the new one is not ready in time.
    pub fn start_dns(&self) -> Result<()> {
        let (cluster, node) = (self.cluster, self.cluster.node(self.number)?);
        let config = &cluster.config;
        for number in 1..=config.nodes.len() {
            cluster.kill_on(number, DNS.name)?;
        }
        let values =
            format!(",dns.enabled=true,dns.port={},clusterCIDR={}", config.dns_port, config.cluster_cidr);
        // Without the names that the former server has left on disk.
        let data = config.node_dir(node).join("chart-dns");
        // As an emptyDir, for the server's user.
        fs::create_dir_all(&data)?;
        fs::set_permissions(&data, std::os::unix::fs::PermissionsExt::from_mode(0o777))?;
        let objects = chart(&cluster.layout, "dns", &values)?
            .replace(SERVICE_ACCOUNT, &self.account()?.display().to_string())
            .replace("=/data", &format!("={}", data.display()))
            .replace("$(NODE_IP)", &node.ip.to_string());
        let items = objects.lines().filter_map(|line| line.trim().strip_prefix("- "));
        let mut dns = command(cluster.layout.bin().join(DNS.name));
        dns.args(items.filter(|item| item.starts_with("--"))).envs(server_variables(config));
        let name = process_name(DNS.name, node);
        let process = daemon(&on_node(config, node, &dns), &config.log(&name))?;
        process.write(&config.pid_file(&name))?;
        await_process(&name, config, process, || (DNS.ready)(config, node))
    }

    /// Ends the agent and waits until it is gone.
    ///
    /// # Errors
    /// When none runs, or it does not end.
    pub fn stop_agent(&mut self, signal: Signal) -> Result<()> {
        let agent = self.agent.take().context("no agent runs")?;
        agent.signal(signal);
        ensure!(agent.wait_gone(Duration::from_secs(60)), "the agent did not end after {signal}");
        Ok(())
    }

    /// Removes what an agent with this role left.
    ///
    /// # Errors
    /// When it does not remove everything.
    pub fn remove(&self, role: &str) -> Result<()> {
        text(self.command(role)?.arg("--remove")).map(drop)
    }

    /// What an agent has made on the node: programs, CNI configuration, routes.
    ///
    /// # Errors
    /// When that cannot be read.
    pub fn leftovers(&self) -> Result<Vec<String>> {
        let (config, node) = (&self.cluster.config, self.cluster.node(self.number)?);
        let mut found = Vec::new();
        for path in
            [config.pins().join(&node.name), self.conf_dir()?.join("10-skep.conflist"), self.data_dir()?]
        {
            found.extend(path.exists().then(|| path.display().to_string()));
        }
        for family in ["-4", "-6"] {
            let mut ip = command("ip");
            ip.args([family, "route", "show", "table", "all", "proto", "83"]);
            found.extend(text(&mut on_node(config, node, &ip))?.lines().map(str::to_owned));
        }
        Ok(found)
    }

    fn conf_dir(&self) -> Result<PathBuf> {
        Ok(self.cluster.config.node_dir(self.cluster.node(self.number)?).join("cni/net.d"))
    }

    fn data_dir(&self) -> Result<PathBuf> {
        Ok(data_dir(&self.cluster.config, self.cluster.node(self.number)?))
    }

    /// Waits for the agent's CNI configuration.
    ///
    /// # Errors
    /// At the time limit.
    pub fn network_config(&self) -> Result<Value> {
        let file = self.conf_dir()?.join("10-skep.conflist");
        self.cluster.wait("the CNI configuration", || file.exists())?;
        let list: Value = serde_json::from_slice(&fs::read(file)?)?;
        let mut config = list["plugins"][0].clone();
        (config["name"], config["cniVersion"]) = (list["name"].clone(), list["cniVersion"].clone());
        Ok(config)
    }

    /// Starts a demo server in the network of a CNI plugin, with a ready Pod object. Returns its IPv4 address.
    ///
    /// # Errors
    /// When the plugin or the API server refuses.
    pub fn start_pod(&mut self, name: &str, network: &Value) -> Result<IpAddr> {
        let (cluster, node) = (self.cluster, self.cluster.node(self.number)?);
        let namespace = cluster.config.node_run(node).join(format!("pod-{name}"));
        kernel::ensure_netns(&namespace)?;
        let mut pod = objects::pod(name, &["serve", "--port", "8080"], "Always");
        pod["spec"]["nodeName"] = json!(node.name);
        cluster.create("/api/v1/namespaces/default/pods", &pod)?;

        let plugin = network["type"].as_str().context("a CNI configuration without type")?;
        let bin = cluster.config.node_dir(node).join("cni/bin");
        let path = format!("{}:/usr/lib/cni:/opt/cni/bin", bin.display());
        let program = path.split(':').map(|dir| PathBuf::from(dir).join(plugin)).find(|file| file.exists());
        let mut add = command(program.with_context(|| format!("no CNI plugin {plugin}"))?);
        add.env("CNI_COMMAND", "ADD").env("CNI_CONTAINERID", name).env("CNI_IFNAME", "eth0");
        // A plugin may run `iptables`.
        add.env("CNI_NETNS", &namespace).env("CNI_PATH", &path).env("PATH", search_path());
        add.env(
            "CNI_ARGS",
            format!("IgnoreUnknown=1;K8S_POD_NAMESPACE=default;K8S_POD_NAME={name};K8S_POD_UID={name}"),
        );
        let output = run_plugin(&mut on_node(&cluster.config, node, &add), network)?;
        ensure!(output.status.success(), "{plugin}: {output:?}");
        let result: Value = serde_json::from_slice(&output.stdout)?;
        let ip = result["ips"][0]["address"].as_str().and_then(|ip| ip.split('/').next());
        let ip: IpAddr = ip.context("a pod without address")?.parse()?;

        let mut server = self.inside(&namespace, &["serve", "--port", "8080"])?;
        let server = server.env("POD_NAME", name).stdin(Stdio::null()).stdout(Stdio::null()).spawn()?;
        self.pods.push((name.to_owned(), namespace, server));
        let status = json!({"status": {
            "phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}], "hostIP": node.ip,
            "conditions": [{"type": "Ready", "status": "True"}],
        }});
        cluster.api.merge(&format!("/api/v1/namespaces/default/pods/{name}/status"), &status)?.success()?;
        Ok(ip)
    }

    /// Starts Redis in the network namespace of a pod, and in the cgroup that a kubelet makes for the pod.
    ///
    /// # Errors
    /// When there is no such pod, or the server cannot be started.
    pub fn start_redis(&mut self, name: &str) -> Result<()> {
        let cluster = self.cluster;
        let pod = cluster.read(&format!("/api/v1/namespaces/default/pods/{name}"));
        let root = cgroup_root(&cluster.config, cluster.node(self.number)?)?.context("no cgroup v2")?;
        let cgroup =
            root.join(format!("kubepods/pod{}", pod["metadata"]["uid"].as_str().context("no such pod")?));
        fs::create_dir_all(&cgroup)?;
        let namespace = self.pods.iter().find(|(pod, ..)| pod == name).context("no such pod")?.1.clone();
        let line = r#"echo $$ > "$0/cgroup.procs" && exec nsenter --net="$1" --root="$2" /usr/bin/redis-server --protected-mode no --save ''"#;
        let mut server = command("sh");
        server.args(["-c", line]).args([&cgroup, &namespace, &REDIS.files(&cluster.layout)?]);
        self.pods.push((
            name.to_owned(),
            namespace,
            server.stdin(Stdio::null()).stdout(Stdio::null()).spawn()?,
        ));
        Ok(())
    }

    /// The demo program in the network namespace and root directory of a pod, and in the node's cgroup.
    fn inside(&self, namespace: &Path, arguments: &[&str]) -> Result<Command> {
        let mut enter = command("nsenter");
        enter.arg(format!("--net={}", namespace.display())).arg(format!("--root={}", self.root.display()));
        enter.arg("/skep-demo").args(arguments);
        Ok(on_node(&self.cluster.config, self.cluster.node(self.number)?, &enter))
    }

    /// Sends requests from a pod.
    ///
    /// # Errors
    /// When there is no such pod, or the client has no result.
    pub fn load_from_pod(&self, name: &str, arguments: &[&str]) -> Result<Outcome> {
        self.start_load_from_pod(name, arguments)?.outcome()
    }

    /// As [`KubeletNode::load_from_pod`], in the background.
    ///
    /// # Errors
    /// When there is no such pod, or the client cannot be started.
    pub fn start_load_from_pod(&self, name: &str, arguments: &[&str]) -> Result<LoadClient> {
        self.start_client(name, &[&["load"], arguments].concat())
    }

    /// Looks up a name from a pod, in the background. The result has the number of lookups by the addresses found.
    ///
    /// # Errors
    /// As [`KubeletNode::start_load_from_pod`].
    pub fn start_lookups_from_pod(&self, name: &str, arguments: &[&str]) -> Result<LoadClient> {
        self.start_client(name, &[&["lookups"], arguments].concat())
    }

    fn start_client(&self, name: &str, arguments: &[&str]) -> Result<LoadClient> {
        let pod = self.pods.iter().find(|(pod, ..)| pod == name).context("no such pod")?;
        LoadClient::start(self.inside(&pod.1, arguments)?)
    }
}

impl Drop for KubeletNode<'_> {
    fn drop(&mut self) {
        for (_, _, server) in &mut self.pods {
            let _ = server.kill();
            let _ = server.wait();
        }
        if let Some(agent) = self.agent {
            agent.signal(Signal::SIGKILL);
            let _ = agent.wait_gone(Duration::from_secs(10));
        }
        if let Some((ends, thread)) = self.heartbeat.take() {
            ends.store(true, Ordering::Relaxed);
            thread.thread().unpark();
            let _ = thread.join();
        }
    }
}

/// The objects of a template of the chart; `values` are further ones, each after a comma.
///
/// # Errors
/// When helm is missing or refuses the values.
pub fn chart(layout: &Layout, template: &str, values: &str) -> Result<String> {
    let mut helm = command(helm::program(layout)?);
    helm.args(["template", RELEASE]).arg(layout.root.join("charts/skep")).args(["--namespace", NAMESPACE]);
    helm.args(["--show-only", &format!("templates/{template}.yaml")]);
    text(helm.args(["--set", &format!("apiServer.host=192.0.2.1,serviceCIDR=10.96.0.0/16{values}")]))
}

/// The address of the API server, in the variables that every container has.
fn server_variables(config: &Config) -> [(&'static str, String); 2] {
    [
        ("KUBERNETES_SERVICE_HOST", config.server_ip.to_string()),
        ("KUBERNETES_SERVICE_PORT", config.secure_port.to_string()),
    ]
}

/// Creates the root directory of a node's pods: with the demo program, and the resolver configuration that a kubelet writes.
fn pod_root(config: &Config, node: &Node, demo: &Path) -> Result<PathBuf> {
    let root = config.node_dir(node).join("pod-root");
    fs::create_dir_all(root.join("etc"))?;
    fs::copy(demo, root.join("skep-demo"))?;
    // With one attempt, a lost DNS query is a failed lookup.
    let resolver = format!(
        "search default.svc.cluster.local svc.cluster.local cluster.local\nnameserver {}\noptions ndots:5 attempts:1\n",
        config.facts()?.cluster_dns
    );
    fs::write(root.join("etc/resolv.conf"), resolver)?;
    Ok(root)
}

fn data_dir(config: &Config, node: &Node) -> PathBuf {
    config.node_run(node).join("beside")
}

fn flags(cluster: &TestCluster, node: &Node) -> Result<Vec<String>> {
    let config = &cluster.config;
    let dir = |below: &str| config.node_dir(node).join(below).display().to_string();
    let mut flags = vec![
        format!("--node-name={}", node.name),
        format!("--data-dir={}", data_dir(config, node).display()),
        format!("--bpf-object={}", cluster.layout.bin().join("skep-ebpf.o").display()),
        format!("--cluster-name={}", config.name),
        format!("--cluster-cidr={}", config.cluster_cidrs()),
        format!("--service-cluster-ip-range={}", config.service_cidrs()),
        format!("--cni-socket={}", data_dir(config, node).join("cni.sock").display()),
        format!("--cni-conf-dir={}", dir("cni/net.d")),
        format!("--cni-bin-dir={}", dir("cni/bin")),
    ];
    flags.extend(cgroup_root(config, node)?.map(|root| format!("--cgroup-root={}", root.display())));
    Ok(flags)
}

/// Renews the lease of a node until the flag is set.
fn heartbeat(config: &Config, node: &Node) -> Result<(Arc<AtomicBool>, JoinHandle<()>)> {
    let api = Api::open(&config.kubeconfig())?;
    let lease = format!("/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/{}", node.name);
    let ends = Arc::new(AtomicBool::new(false));
    let flag = ends.clone();
    let thread = thread::spawn(move || {
        while !flag.load(Ordering::Relaxed) {
            let now = text(command("date").args(["-u", "+%Y-%m-%dT%H:%M:%S.%6NZ"])).unwrap_or_default();
            let _ = api.merge(&lease, &json!({"spec": {"renewTime": now.trim()}}));
            thread::park_timeout(HEARTBEAT);
        }
    });
    Ok((ends, thread))
}

/// Runs a CNI plugin, and retries for five seconds on `ETXTBSY`, as container runtimes do. That error occurs if a child process of the
/// agent has inherited the descriptor through which the plugin was installed, and has not called `exec` yet.
fn run_plugin(plugin: &mut Command, network: &Value) -> Result<Output> {
    let mut retries = 0..5;
    loop {
        let mut child = plugin.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        let written = child.stdin.take().context("stdin")?.write_all(network.to_string().as_bytes());
        let output = child.wait_with_output()?;
        if output.status.success() {
            written.context("cannot write the plugin's configuration")?;
        }
        if !String::from_utf8_lossy(&output.stderr).contains("Text file busy") || retries.next().is_none() {
            return Ok(output);
        }
        std::thread::sleep(Duration::from_secs(1));
    }
}
