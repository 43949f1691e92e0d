//! Suggested network policies for Argo CD, Prometheus and PostgreSQL.

use anyhow::{Context, Result};
use serde_json::{Value, json};
use skep_tests::{TestCluster, objects};
use xtask::api::elements;
use xtask::calls::Servers;
use xtask::gate::databases::{POSTGRESQL, REDIS};

use super::deployments::APPLICATION;
use super::{Lab, reading};
use crate::calls::succeeds;

/// The pods that serve something, by their label `app`, each with a port.
const SERVERS: [(&str, u16); 5] =
    [("repo-server", 8081), ("argocd", 8082), ("redis", 6379), ("prometheus", 8080), ("postgresql", 5432)];

impl Lab {
    /// Runs a part of Argo CD as a Deployment with this name, whose port `metrics` has this number.
    fn argo_cd(&self, name: &str, program: &str, arguments: &str, metrics: u16) -> Result<()> {
        self.account(name, &json!([{"apiGroups": ["*"], "resources": ["*"], "verbs": ["*"]}]))?;
        let arguments: Vec<&str> = arguments.split(' ').chain(["--redis=redis:6379"]).collect();
        let mut pod = self.pod_of(&self.programs.bin.join("argocd"), name, &arguments, &json!({}))?;
        let mut push = |list: &str, item: Value| {
            pod.pointer_mut(list).and_then(Value::as_array_mut).map(|list| list.push(item))
        };
        push("/spec/volumes", json!({"name": "repository", "hostPath": {"path": self.repository()}}));
        push(
            "/spec/containers/0/volumeMounts",
            json!({"name": "repository", "mountPath": self.repository()}),
        );
        for (name, value) in [
            ("ARGOCD_BINARY_NAME", program),
            ("ARGOCD_GPG_ENABLED", "false"),
            ("PATH", "/usr/bin"),
            ("HOME", "/tmp"),
        ] {
            push("/spec/containers/0/env", json!({"name": name, "value": value}));
        }
        pod["spec"]["containers"][0]["ports"] = json!([{"name": "metrics", "containerPort": metrics}]);
        let mut deployment = objects::deployment(name, 1);
        deployment["spec"]["template"]["spec"] = pod["spec"].take();
        self.create("/apis/apps/v1/namespaces/default/deployments", &deployment).map(drop)
    }

    /// Lets Argo CD apply a commit.
    fn sync(&self, round: u32) -> Result<()> {
        self.commit(&[&json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "web"}, "data": {"round": round.to_string()}})])?;
        let synced = self
            .shows("--namespace=apps get configmap web --output=jsonpath={.data.round}", &round.to_string());
        synced.with_context(|| {
            format!("{:?}\n{:?}", self.run(APPLICATION), self.run("logs --tail=10 deployment/argocd"))
        })
    }

    /// Lets all programs work: Argo CD applies a commit, Prometheus scrapes it, and pgbench changes rows.
    fn work(&self, servers: &Servers<'_>, round: u32) -> Result<()> {
        self.sync(round)?;
        self.has_data(["sum(min_over_time(up[10s])) == 2"])?;
        servers
            .run(
                &POSTGRESQL,
                "PGUSER=postgres pgbench -h postgresql -i && PGUSER=postgres pgbench -h postgresql -t 50",
            )
            .map(drop)
    }
}

#[test]
#[ignore = "run by `cargo xtask test ecosystem`"]
fn suggested_policies_let_real_programs_work_and_keep_a_stranger_out() -> Result<()> {
    let mut lab = Lab::on(TestCluster::start_nodes_with(1, &["--request-metrics=true"])?)?;
    let (layout, config) = (lab.layout.clone(), lab.config.clone());
    let servers = Servers::new(&layout, &config, "default")?;
    [&REDIS, &POSTGRESQL].into_iter().try_for_each(|server| servers.start(server))?;
    lab.run("delete deployment redis-client")?;
    lab.run("create namespace apps")?;
    lab.commit(&[])?;
    lab.prepare_argo_cd("apps")?;
    lab.argo_cd("repo-server", "argocd-repo-server", "--revision-cache-expiration=1s --disable-tls", 8084)?;
    lab.run("expose deployment repo-server --port=8081")?;
    let arguments =
        "--repo-server=repo-server:8081 --repo-server-plaintext --app-resync=3 --app-resync-jitter=0";
    lab.argo_cd("argocd", "argocd-application-controller", arguments, 8082)?;
    lab.account("prometheus", &json!([reading(&["pods"])]))?;
    let keep = json!({"action": "keep", "source_labels": ["__meta_kubernetes_pod_container_port_name"], "regex": "metrics"});
    let job =
        json!({"job_name": "pods", "kubernetes_sd_configs": [{"role": "pod"}], "relabel_configs": [keep]});
    let files = json!({"prometheus.yaml": json!({"global": {"scrape_interval": "2s"}, "scrape_configs": [job]}).to_string()});
    let arguments =
        ["--config.file=/config/prometheus.yaml", "--storage.tsdb.path=/tmp", "--web.listen-address=:8080"];
    lab.pod("prometheus", &arguments, &files, "/-/ready")?;
    lab.work(&servers, 1)?;

    succeeds(
        &lab,
        &format!(
            "cd {}; kubectl skep policy suggest --allow-wide-rules > seen.yaml && kubectl skep policy check -f seen.yaml && kubectl apply -f seen.yaml",
            config.dir.display()
        ),
    )?;
    lab.work(&servers, 2)?;
    let drops = || succeeds(&lab, "kubectl skep flows --since 1h --drops --json");
    assert_eq!(servers.metrics()?.sum("skep_pod_drop_packets_total", "reason=policy"), 0, "{}", drops()?);
    map_has_protocols_errors_and_a_refusal(&mut lab, &servers)?;

    // New pods have other names and addresses, and open new connections. Packets to the former ones are dropped.
    lab.run("rollout restart deployment/repo-server deployment/argocd")?;
    for name in ["repo-server", "argocd"] {
        lab.run(&format!("rollout status --timeout=3m deployment/{name}"))?;
    }
    lab.work(&servers, 3)?;

    lab.create("/api/v1/namespaces/apps/pods", &objects::pod("stranger", &["sleep"], "Always"))?;
    lab.run("--namespace=apps wait --for=condition=Ready pod/stranger")?;
    for (app, port) in SERVERS {
        let pods = lab.read(&format!("/api/v1/namespaces/default/pods?labelSelector=app%3D{app}"));
        let pod = elements(&pods["items"])
            .iter()
            .find(|pod| pod["metadata"]["deletionTimestamp"].is_null())
            .context(app)?;
        let (name, address) =
            (pod["metadata"]["name"].as_str().context(app)?, pod["status"]["podIP"].as_str().context(app)?);
        assert!(
            lab.run(&format!(
                "--namespace=apps exec stranger -- /skep-demo get {address}:{port} / --timeout-ms 500"
            ))
            .is_err()
        );
        assert!(
            servers
                .metrics()?
                .sum("skep_pod_drop_packets_total", &format!("reason=policy direction=receive pod={name}"))
                > 0,
            "{app}"
        );
    }
    Ok(())
}

/// The picture of the README.
fn map_has_protocols_errors_and_a_refusal(lab: &mut Lab, servers: &Servers<'_>) -> Result<()> {
    let line = "PGOPTIONS='-c default_transaction_isolation=serializable' PGUSER=postgres pgbench -h postgresql -c 4 -R 40 -T 600 > log 2>&1 & echo $! > pid";
    servers.run(&POSTGRESQL, line)?;
    let words = "load redis.default:6379 --requests 1000 --concurrency 1 --rate 1 --timeout-ms 500";
    lab.create(
        "/api/v1/namespaces/apps/pods",
        &objects::pod("report", &words.split(' ').collect::<Vec<_>>(), "Always"),
    )?;
    let mut browser =
        lab.open_map("calls", &["gRPC", "Redis", "PostgreSQL", "% errors", "refused by default/redis-seen"])?;
    // Rates are averages over some seconds.
    (10..14).try_for_each(|round| lab.sync(round))?;
    browser.save_screenshots(&lab.layout.root.join("target/screenshots"), "calls")?;
    lab.run("--namespace=apps delete pod report")?;
    servers.run(&POSTGRESQL, "read pid < pid; kill $pid").map(drop)
}
