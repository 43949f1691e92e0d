//! Certificates from Pebble, with three servers and two gateway pods.

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use skep_tests::TestCluster;
use skep_tests::acme::AcmeServer;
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
