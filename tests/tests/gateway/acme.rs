//! Certificates from Pebble.

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use skep_tests::TestCluster;
use skep_tests::acme::{AcmeServer, BINDING};
use xtask::cluster::servers;
use xtask::proc::Process;

use super::client::{Client, root};
use super::{INGRESSES, SECRETS, ingress};

const HOST: &str = "www.example.com";
/// The life of a certificate in seconds.
const LIFE: u32 = 60;

fn site(name: &str, host: &str) -> Value {
    let mut site = ingress(name, &[(&format!("{host}/"), "Prefix", "web")]);
    site["metadata"]["annotations"] = json!({"gateway.skep.dev/acme": "true"});
    site
}

fn lose_the_leader_during_the_order(cluster: &TestCluster) -> Result<()> {
    let config = &cluster.config;
    let leader =
        servers::members(&cluster.api)?.into_iter().find(|member| member.leader).context("no leader")?;
    let leader =
        config.all_servers().find(|one| config.peer_address(one) == leader.address).context("no server")?;
    let process = Process::read(&config.pid_file(&leader.name))?.context("no process")?;
    let data = |api: &xtask::api::Api| {
        Some(api.get(&format!("{SECRETS}/site-tls")).ok()?.success().ok()?["data"].take())
    };
    cluster.wait("the answers to the challenges", || data(&cluster.api).is_some())?;
    process.signal(Signal::SIGKILL);
    let mut found = None;
    cluster.wait("another leader", || {
        found = servers::answering(config).ok().and_then(|api| data(&api));
        found.is_some()
    })?;
    ensure!(
        found.is_some_and(|data| data["tls.crt"] == ""),
        "the order was complete before the leader was killed"
    );
    servers::start(config, &leader, &cluster.layout).map(drop)
}

fn the_trace_leads_to_a_pod(cluster: &TestCluster, client: &Client) -> Result<()> {
    let trace =
        cluster.shell(&format!("kubectl skep trace https://{HOST}/a --address {}", client.gateway))?.stdout;
    let stages = [
        "address",
        "node",
        "listener",
        "certificate",
        "route",
        "backend",
        "egress policies",
        "ingress policies",
    ];
    let has = |stage| {
        trace.lines().any(|line| line.strip_prefix("ok").is_some_and(|rest| rest.trim().starts_with(stage)))
    };
    ensure!(stages.into_iter().all(has) && trace.ends_with("The connection works.\n"), "{trace}");
    Ok(())
}

fn faults_are_named_and_harm_nobody(cluster: &TestCluster, acme: &AcmeServer) -> Result<()> {
    acme.resolve("elsewhere.example.com", "127.0.0.1")?;
    cluster.create(INGRESSES, &site("elsewhere", "elsewhere.example.com"))?;
    let own = cluster
        .create(SECRETS, &json!({"metadata": {"name": "taken-tls"}, "stringData": {"password": "x"}}))?;
    cluster.create(INGRESSES, &site("taken", "taken.example.com"))?;
    cluster.create("/api/v1/namespaces", &json!({"metadata": {"name": "thief"}}))?;
    cluster.create(&INGRESSES.replace("default", "thief"), &site("site", HOST))?;
    for text in [
        "cannot validate elsewhere.example.com",
        "taken-tls: it belongs to somebody else",
        "another namespace has",
    ] {
        cluster
            .wait(text, || cluster.kubectl(&["events", "-A"]).is_ok_and(|events| events.contains(text)))?;
    }
    assert_eq!(cluster.api.get(&format!("{SECRETS}/taken-tls"))?.success()?, own);
    assert_eq!(cluster.api.list(&SECRETS.replace("default", "thief"))?, [] as [Value; 0]);
    Ok(())
}

mod slow {
    use super::*;

    #[test]
    fn certificates_are_issued_despite_a_change_of_leader_and_renewed_in_time() -> Result<()> {
        let cluster = TestCluster::start_gateway_with_servers(3, 2, "basic")?;
        let acme = AcmeServer::start(&cluster, LIFE, HOST)?;
        cluster.serve("web", 2)?;
        cluster.create(INGRESSES, &site("site", HOST))?;
        let client = Client::trusting(&cluster, "site", root(&acme.root)?)?;
        lose_the_leader_during_the_order(&cluster)?;

        let certificate = || client.connect(Some(HOST))?.certificate.context("no certificate");
        cluster.wait("the first certificate", || certificate().is_ok())?;
        let first = certificate()?;
        assert!(cluster.shell(&format!("curl https://{HOST}"))?.stdout.starts_with("web-"));
        assert_eq!(client.get(&format!("{HOST}/"))?, "308");
        the_trace_leads_to_a_pod(&cluster, &client)?;
        faults_are_named_and_harm_nobody(&cluster, &acme)?;
        // A handshake fails once the first certificate has expired.
        let mut latest = certificate();
        cluster.wait("the renewal", || {
            latest = certificate();
            !latest.as_ref().is_ok_and(|latest| *latest == first)
        })?;
        latest.map(drop)
    }

    #[test]
    fn thirty_namespaces_get_and_renew_certificates_within_the_limits_despite_a_dead_host() -> Result<()> {
        const NAMESPACES: usize = 30;
        let cluster = TestCluster::start_gateway(1, "basic")?;
        // The proxy's advice is to renew after half of this life.
        let acme = AcmeServer::start_limited(&cluster, 90, HOST)?;
        let holder =
            json!({"email": "admin@example.com", "eab-key-id": BINDING.0, "eab-hmac-key": BINDING.1});
        cluster.create(
            &SECRETS.replace("default", "kube-system"),
            &json!({"metadata": {"name": "skep-acme"}, "stringData": holder}),
        )?;
        acme.resolve("dead.example.com", "127.0.0.1")?;
        for namespace in (0..NAMESPACES).map(|number| format!("n{number}")) {
            cluster.create("/api/v1/namespaces", &json!({"metadata": {"name": namespace}}))?;
            let mut site = site("site", &format!("{namespace}.example.com"));
            let further = [("n0", "dead.example.com"), ("n1", "dying.example.com")]
                .into_iter()
                .filter(|(own, _)| *own == namespace);
            site["spec"]["rules"]
                .as_array_mut()
                .context("no rules")?
                .extend(further.map(|(_, host)| json!({"host": host})));
            cluster.create(&INGRESSES.replace("default", &namespace), &site)?;
        }
        let certificates = || -> Vec<Value> {
            let all = cluster
                .api
                .list("/api/v1/secrets?fieldSelector=metadata.name%3Dsite-tls")
                .unwrap_or_default();
            all.into_iter()
                .map(|mut secret| secret["data"]["tls.crt"].take())
                .filter(|chain| chain != "")
                .collect()
        };
        cluster.wait("the first certificates", || certificates().len() == NAMESPACES)?;
        let first = certificates();
        acme.resolve("dying.example.com", "127.0.0.1")?;
        cluster.wait("the renewals", || {
            certificates().iter().filter(|one| !first.contains(one)).count() == NAMESPACES
        })?;
        let failures = r#"skep_certificate_order_failures{secret_namespace="n1",secret="site-tls"}"#;
        cluster.wait("the metric and the status", || {
            let metrics = cluster.kubectl(&["get", "--raw", "/metrics"]).unwrap_or_default();
            let status = cluster.shell("kubectl skep status").map(|output| output.stdout).unwrap_or_default();
            let names = ["Secret n0/site-tls", "dead.example.com", "Secret n1/site-tls", "dying.example.com"];
            names.iter().all(|name| status.contains(name))
                && metrics.contains(failures)
                && !metrics.contains(&format!("{failures} 0"))
        })?;

        let counts = acme.counts(&cluster)?;
        let number = |name: &str| counts[name].as_u64().unwrap_or_default();
        ensure!(number("accounts") == 1 && number("refused") == 0 && number("outages") > 0, "{counts}");
        ensure!(
            number("replacements") >= NAMESPACES as u64 && number("certificates ['n9.example.com']") == 1,
            "{counts}"
        );
        Ok(())
    }
}
