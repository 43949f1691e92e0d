//! A load with known counts: its past in every command after restarts of the agents, for a team, and its packets in a capture.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use skep_testing::{Random, run, wait};
use skep_tests::traffic::plugin;
use skep_tests::{TestCluster, objects};
use xtask::api::elements;
use xtask::calls::ANNOTATION;
use xtask::cluster::program::AGENT;
use xtask::run::{command, text};

use crate::calls::succeeds;

/// Starts a pod on a node, with its namespace and the label `app`.
fn start(
    cluster: &TestCluster,
    (namespace, name): (&str, &str),
    node: &str,
    arguments: &[&str],
) -> Result<String> {
    let mut pod = objects::pod(name, arguments, "Always");
    pod["spec"]["nodeName"] = node.into();
    pod["spec"]["securityContext"] = json!({"runAsUser": 999, "runAsNonRoot": true});
    let pods = format!("/api/v1/namespaces/{namespace}/pods");
    cluster.wait("the namespace", || cluster.create(&pods, &pod).is_ok())?;
    let read = || cluster.read(&format!("{pods}/{name}"));
    cluster.wait(name, || xtask::api::condition(&read(), "Ready") == Some("True"))?;
    Ok(read()["status"]["podIP"].as_str().context("a pod without an address")?.to_owned())
}

fn demo(cluster: &TestCluster, (namespace, pod): (&str, &str), arguments: &str) -> Result<String> {
    succeeds(cluster, &format!("kubectl exec -n {namespace} {pod} -- /skep-demo {arguments}"))
}

fn bind(cluster: &TestCluster, role: &str) -> Result<String> {
    succeeds(cluster, &format!("kubectl create rolebinding {role} --clusterrole={role} --user=team"))
}

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

fn json_lines(text: &str) -> Result<Vec<Value>> {
    text.lines().map(|line| serde_json::from_str(line).context(line.to_owned())).collect()
}

/// The whole minutes of a load, and what it has sent.
struct Load {
    seconds: (u64, u64),
    requests: u64,
    datagrams: u64,
}

impl Load {
    /// A line of the shell for a command about its minutes, with the standard output alone.
    fn ask(&self, cluster: &TestCluster, words: &str) -> Result<String> {
        let [from, until] = [self.seconds.0, self.seconds.1].map(|at| format!("$(date -u -d @{at} +%FT%R)"));
        let line = format!("kubectl skep {words} --since {from} --until {until}");
        succeeds(cluster, &format!("{line} 2>/dev/null"))
            .with_context(|| format!("{:?}", cluster.shell(&line)))
    }

    /// The requests and connections of `web` in `top`, and the sums of `client` in `flows`.
    fn counts(&self, cluster: &TestCluster, flags: &str) -> Result<Value> {
        let top: Value = serde_json::from_str(&self.ask(cluster, &format!("top --counts -o json {flags}"))?)?;
        let web = elements(&top["workloads"])
            .iter()
            .find(|row| row["workload"] == "web")
            .context(top.to_string())?;
        let flows =
            json_lines(&self.ask(cluster, &format!("flows --json --peer client --port 8080 {flags}"))?)?;
        let sum = |protocol: &str, field: &str| -> u64 {
            let sums =
                flows.iter().filter(|line| line["protocol"] == protocol && line["service"]["name"] == "web");
            sums.filter_map(|line| line.pointer(field)?.as_u64()).sum()
        };
        let bytes = sum("TCP", "/sentBytes") + sum("UDP", "/sentBytes");
        ensure!(web["receivedBytes"] == bytes as f64 && sum("UDP", "/receivedBytes") > 0, "{web} {flows:?}");
        Ok(json!([
            web["requests"],
            web["incoming"]["opened"],
            sum("TCP", "/sum/opened"),
            sum("UDP", "/sum/opened")
        ]))
    }

    /// The requests and connections of the arrow from `client` on the map.
    fn on_map(&self, cluster: &TestCluster) -> Result<Value> {
        let mut map = plugin(&cluster.config.kubeconfig()).arg("map").stdout(Stdio::piped()).spawn()?;
        let line = BufReader::new(map.stdout.take().context("no output")?).lines().next();
        let graph = line.context("no address").and_then(|line| {
            let (line, (from, until)) = (line?, self.seconds);
            let url = line.split(' ').find(|word| word.starts_with("http:")).context("no address")?;
            text(
                command("curl")
                    .args(["-sS", "--noproxy", "*"])
                    .arg(format!("{url}traffic?since={}&until={until}", until - from)),
            )
        });
        map.kill()?;
        map.wait()?;
        let graph: Value = serde_json::from_str(&graph?)?;
        let is_arrow =
            |link: &&Value| link["from"] == "workload/default/client" && link["to"] == "service/default/web";
        let link = elements(&graph["links"]).iter().find(is_arrow).context(graph.to_string())?;
        Ok(json!([link["requests"], link["opened"]]))
    }
}

fn send_load(cluster: &TestCluster) -> Result<Load> {
    let (client, mut random) = (("default", "client"), Random::new(run::seed().unwrap_or(1)));
    cluster.kubectl(&["annotate", "namespace", "default", &format!("{ANNOTATION}=true")])?;
    cluster.kubectl(&["create", "namespace", "bank"])?;
    start(cluster, ("default", "web"), "node-1", &["serve"])?;
    let service = cluster.create("/api/v1/namespaces/default/services", &objects::service("web"))?;
    let service = service["spec"]["clusterIP"].as_str().context("no ClusterIP")?;
    start(cluster, client, "node-2", &["sleep"])?;
    let vault = start(cluster, ("bank", "vault"), "node-1", &["serve"])?;
    start(cluster, ("bank", "teller"), "node-2", &["sleep"])?;
    // Without a packet, which would be counted.
    cluster.wait("the endpoint, and the counting", || {
        let report = cluster.read("/api/v1/nodes/node-1/proxy/skep/edges");
        report["counted"][0]["pod"] == "web"
            && succeeds(cluster, "kubectl skep trace pod/client service/web:80").is_ok()
    })?;
    let (from, requests, datagrams) = (now() / 60 * 60, 100 + random.below(100), 20 + random.below(20));
    demo(cluster, client, &format!("load {service}:80 --requests {requests} --timeout-ms 60000"))?;
    demo(cluster, client, &format!("load {service}:80 --udp --requests {datagrams} --timeout-ms 60000"))?;
    cluster.wait("the route to the vault", || {
        demo(cluster, ("bank", "teller"), &format!("get {vault}:8080")).is_ok()
    })?;
    // The minute in which both nodes have read all of it.
    cluster.wait("the counts", || {
        let top = succeeds(cluster, "kubectl skep top --since 10m --counts -o json").unwrap_or_default();
        let top: Value = serde_json::from_str(&top).unwrap_or_default();
        let edges = cluster.read("/api/v1/nodes/node-2/proxy/skep/edges");
        elements(&top["workloads"]).iter().any(|row| row["requests"] == requests as f64)
            && elements(&edges["edges"]).iter().all(|edge| {
                edge["protocol"] != "TCP" || edge["port"] != 8080 || edge["opened"] == edge["closed"]
            })
    })?;
    Ok(Load { seconds: (from, (now() + 2).next_multiple_of(60)), requests, datagrams })
}

mod slow {
    use super::*;

    #[test]
    fn every_command_has_the_counts_of_past_minutes_after_restarts() -> Result<()> {
        let cluster = TestCluster::start_nodes(2)?;
        let load = send_load(&cluster)?;
        cluster.kubectl(&["delete", "pod", "client"])?;
        cluster.kubectl(&["delete", "pod", "-n", "bank", "teller", "vault"])?;
        let file = cluster.config.agent_data(cluster.node(2)?).join("traffic-history/history.db-wal");
        let saved = || {
            std::fs::metadata(&file).and_then(|file| file.modified()).ok()?.duration_since(UNIX_EPOCH).ok()
        };
        let (_, until) = load.seconds;
        cluster.wait("the end of the minute", || now() > until)?;
        cluster.wait("its row", || saved().is_some_and(|at| at.as_secs() >= until))?;
        cluster.kill_on(2, AGENT.name)?;
        let first = cluster.process_on(1, AGENT.name)?;
        first.signal(Signal::SIGTERM);
        ensure!(first.wait_gone(wait::LIMIT), "the agent does not exit");
        [1, 2].into_iter().try_for_each(|node| cluster.start_agent_on(node))?;
        cluster.wait("the agents", || succeeds(&cluster, "kubectl skep top").is_ok())?;

        let Load { requests, datagrams, .. } = load;
        let expected = json!([requests as f64, (requests + datagrams) as f64, requests, datagrams]);
        assert_eq!(load.counts(&cluster, "")?, expected);
        assert_eq!(load.on_map(&cluster)?, json!([expected[0], expected[1]]));
        let why = load.ask(&cluster, "why service/web --detailed-exit-code=false")?;
        assert!(why.contains(&format!("{requests} requests took")), "{why}");
        // Neither pod exists any more, and no Service has named the server.
        let lines = load.ask(&cluster, "flows --peer bank/teller")?;
        assert!(lines.contains("bank/teller → ") && lines.contains(":8080 1 opened"), "{lines}");
        let singles = json_lines(&load.ask(&cluster, "flows --json --each -n bank")?)?;
        assert!(
            singles.iter().any(|line| line["kind"] == "closed" && line["clientPort"] != 0),
            "{singles:?}"
        );

        assert!(load.ask(&cluster, "top --as team").is_err());
        bind(&cluster, "skep:traffic-viewer")?;
        cluster.wait("the role", || load.ask(&cluster, "top --as team").is_ok())?;
        assert_eq!(load.counts(&cluster, "--as team")?, expected);
        assert!(load.ask(&cluster, "flows -n bank --as team").is_err());
        for (node, path) in ["node-1", "node-2"]
            .into_iter()
            .flat_map(|node| [(node, "edges"), (node, "flows?since=900&step=1&events=all")])
        {
            let path = format!("/api/v1/nodes/{node}/proxy/skep/namespaces/default/{path}");
            let seen = cluster.kubectl(&["get", "--as=team", "--raw", &path])?;
            assert!(seen.contains("\"web\"") && !seen.contains("bank"), "{path}: {seen}");
        }
        Ok(())
    }
}

/// The fields of the packets in a capture of `web`, as tshark reads them.
fn capture(
    cluster: &TestCluster,
    flags: &str,
    fields: &str,
    traffic: impl Fn() -> Result<()>,
) -> Result<Vec<String>> {
    let file = cluster.config.dir.join("web.pcapng");
    let mut capture = plugin(&cluster.config.kubeconfig());
    capture
        .args(["capture", "web", "--as=team", "--duration=10m", "-w"])
        .arg(&file)
        .args(flags.split_whitespace());
    let mut capture = capture.stderr(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(capture.stderr.take().context("no output")?).lines().map_while(Result::ok);
    let first = lines.next().unwrap_or_default();
    ensure!(first.starts_with("Capturing"), "{first}");
    let read = || {
        text(
            command("tshark")
                .arg("-r")
                .arg(&file)
                .args(["-n", "-T", "fields"])
                .args(fields.split(' ').flat_map(|field| ["-e", field])),
        )
    };
    let has_end = || std::fs::read(&file).is_ok_and(|bytes| bytes.windows(8).any(|part| part == b"the-last"));
    let sent = traffic().and_then(|()| cluster.wait("the last packet", has_end));
    xtask::proc::Process::now(capture.id().try_into()?)
        .context("the capture has ended")?
        .signal(Signal::SIGINT);
    let (status, said) = (capture.wait()?, Vec::from_iter(lines));
    sent?;
    ensure!(status.success() && said.len() == 1, "{said:?}");
    Ok(read()?.lines().map(|line| line.trim().replace('\t', " ")).collect())
}

#[test]
fn captures_have_the_packets_of_every_path_and_the_dropped_ones() -> Result<()> {
    let cluster = TestCluster::start_nodes(2)?;
    let web = start(&cluster, ("default", "web"), "node-1", &["serve"])?;
    start(&cluster, ("default", "near"), "node-1", &["sleep"])?;
    let far = start(&cluster, ("default", "far"), "node-2", &["sleep"])?;
    let get = |pod: &str, host: &str, path: &str| {
        demo(&cluster, ("default", pod), &format!("get {host}:8080 /{path}")).map(drop)
    };
    cluster.wait("the route", || get("far", &web, "").is_ok())?;

    bind(&cluster, "admin")?;
    bind(&cluster, "skep:traffic-viewer")?;
    let attempt = || cluster.shell("kubectl skep capture web --as=team --duration=1s -w /dev/null");
    cluster.wait("the refusal", || {
        attempt().is_ok_and(|output| output.stdout.contains("skep:packet-capturer"))
    })?;
    bind(&cluster, "skep:packet-capturer")?;
    cluster
        .wait("the role", || attempt().is_ok_and(|output| output.stdout.contains("has reached its time")))?;

    let paths = capture(&cluster, "--port 8080 --protocol tcp", "http.request.uri", || {
        let second = attempt()?;
        ensure!(second.code == Some(1) && second.stdout.contains("another capture"), "{second:?}");
        demo(&cluster, ("default", "near"), &format!("load {web}:8080 --udp --requests 1"))?;
        [("near", &*web), ("far", &web), ("web", "127.0.0.1")]
            .into_iter()
            .try_for_each(|(pod, host)| get(pod, host, &format!("?{pod}")))?;
        cluster
            .load_from_node(1, &[&format!("{web}:8080"), "--requests", "1", "--path", "/?the-last"])
            .map(drop)
    })?;
    let mut paths = Vec::from_iter(paths.iter().filter(|path| !path.is_empty()));
    paths.dedup();
    assert_eq!(paths, ["/?near", "/?far", "/?web", "/?the-last"]);

    let policy =
        json!({"metadata": {"name": "closed"}, "spec": {"podSelector": {"matchLabels": {"app": "web"}}}});
    cluster.create("/apis/networking.k8s.io/v1/namespaces/default/networkpolicies", &policy)?;
    let refused =
        |pod: &str| demo(&cluster, ("default", pod), &format!("get {web}:8080 --timeout-ms 300")).is_err();
    cluster.wait("the policy, and the end of the capture", || {
        refused("far") && attempt().is_ok_and(|output| output.code == Some(0))
    })?;
    let flags = format!("--peer {far} --peer {}", cluster.node(1)?.ip);
    let drops = capture(&cluster, &flags, "ip.src tcp.flags.syn frame.comment", || {
        ensure!(refused("near") && refused("far"), "the policy lets a client in");
        let file = cluster.config.dir.join("web.pcapng");
        cluster.wait("the drop", || {
            std::fs::read(&file).is_ok_and(|bytes| bytes.windows(8).any(|part| part == b"dropped:"))
        })?;
        cluster
            .load_from_node(1, &[&format!("{web}:8080"), "--requests", "1", "--path", "/?the-last"])
            .map(drop)
    })?;
    let mut drops = Vec::from_iter(
        drops.iter().filter(|line| line.contains("dropped")).map(|line| line.replace("True", "1")),
    );
    drops.dedup();
    assert_eq!(drops, [format!("{far} 1 dropped: policy (ingress)")]);
    Ok(())
}
