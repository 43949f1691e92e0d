//! The kinds of incidents, each at a random place, and the changes of a healthy shop.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use skep_testing::Random;
use xtask::cluster::lan;

use super::answers::Cause;
use super::shop::Shop;

/// Does something to a shop and checks the answers; returns the last one.
pub(super) type Stage = fn(&Shop<'_>, &mut Random) -> Result<String>;

/// Those whose diagnosis depends on response times.
pub(super) const OF_TIMES: &[(&str, Stage)] = &[("slow", slow), ("slow-tls", slow), ("lock", lock)];
pub(super) const WITHOUT_TIMES: &[(&str, Stage)] = &[
    ("replica", replica),
    ("port", port),
    ("dns", dns),
    ("policy", policy),
    ("memory", memory),
    ("rollout", rollout),
];
/// Those that disturb all shops. The cluster does not recover from the last one.
pub(super) const OF_NODES: &[(&str, Stage)] = &[("loss", loss), ("node", node)];
/// The name of [`outage`].
pub(super) const OUTAGE: &str = "past";

/// Whether the run with this name uses TLS for the database.
pub(super) fn is_encrypted(name: &str, random: &mut Random) -> bool {
    name == "slow-tls" || name != "slow" && random.one_in(2)
}

fn cause(kind: &'static str, field: &'static str, place: &str) -> Cause {
    Cause { kind, vaguer: &[], field, place: place.to_owned() }
}

fn slow(shop: &Shop<'_>, random: &mut Random) -> Result<String> {
    shop.at_database(&format!("sql 'update delay set seconds = 0.{}'", 300 + random.below(400)))?;
    shop.names(&Cause { vaguer: &["waiting"], ..cause("slow", "pod", &shop.pods("postgres")?[0].1) }, "")
}

fn lock_table(shop: &Shop<'_>, seconds: u64) -> Result<Cause> {
    shop.at_database(&format!(
        "exec > lock.log 2>&1; sql 'lock table orders; select pg_sleep({seconds})' &"
    ))?;
    Ok(cause("waiting", "pod", &shop.pods("postgres")?[0].1))
}

fn lock(shop: &Shop<'_>, _: &mut Random) -> Result<String> {
    shop.names(&Cause { vaguer: &["slow"], ..lock_table(shop, 3600)? }, "")
}

/// Lets a replica of one of the two upper tiers answer 500.
fn break_replica(shop: &Shop<'_>, random: &mut Random) -> Result<Cause> {
    let (_, pod) = random.pick(&[shop.pods("api")?, shop.pods("front")?].concat());
    fs::write(shop.control().join(format!("{pod}.fail")), "")?;
    Ok(cause("badPod", "pod", &pod))
}

fn replica(shop: &Shop<'_>, random: &mut Random) -> Result<String> {
    shop.names(&break_replica(shop, random)?, "")
}

/// Returns when it is over.
pub(super) fn outage(shop: &Shop<'_>, random: &mut Random) -> Result<Cause> {
    const SECONDS: u64 = 30;
    let cause = if random.one_in(2) { lock_table(shop, SECONDS)? } else { break_replica(shop, random)? };
    sleep(Duration::from_secs(SECONDS));
    fs::read_dir(shop.control())?.try_for_each(|file| fs::remove_file(file?.path()))?;
    Ok(cause)
}

fn port(shop: &Shop<'_>, random: &mut Random) -> Result<String> {
    let service = random.pick(&["front", "api", "postgres", "redis"]);
    let patch =
        json!([{"op": "replace", "path": "/spec/ports/0/targetPort", "value": 9000 + random.below(100)}]);
    shop.kubectl(&format!("patch service {service} --type=json --patch={patch}"))?;
    shop.names(&cause("port", "service", service), "")
}

fn dns(shop: &Shop<'_>, random: &mut Random) -> Result<String> {
    let service = random.pick(&["postgres", "redis"]);
    let name = random.pick(&[format!("{service}-primary"), format!("{service}.staging.svc.cluster.local")]);
    fs::write(shop.control().join(format!("{service}.host")), &name)?;
    shop.names(&cause("dns", "name", &name), "")
}

/// The policy refuses one step, at its client or at its server.
fn policy(shop: &Shop<'_>, random: &mut Random) -> Result<String> {
    let steps = [("front", "api", 8080), ("api", "postgres", 5432), ("api", "redis", 6379)];
    let (client, server, port) = random.pick(&steps);
    let app = |name: &str| json!({"matchLabels": {"app": name}});
    let spec = if random.one_in(2) {
        json!({"podSelector": app(server), "ingress": [{"from": [{"podSelector": app("worker")}]}]})
    } else {
        let others = steps.iter().filter(|step| step.2 != port).map(|step| json!({"port": step.2}));
        let ports: Value = others.chain([json!({"protocol": "UDP"})]).collect();
        json!({"podSelector": app(client), "policyTypes": ["Egress"], "egress": [{"ports": ports}]})
    };
    let policies = shop.path("apis/networking.k8s.io/v1", "networkpolicies");
    shop.cluster.create(&policies, &json!({"metadata": {"name": "tighten"}, "spec": spec}))?;
    shop.names(&cause("policy", "policy", &format!("{}/tighten", shop.name)), "")
}

fn memory(shop: &Shop<'_>, random: &mut Random) -> Result<String> {
    let (_, pod) = random.pick(&shop.pods("api")?);
    fs::write(shop.control().join(format!("{pod}.leak")), "")?;
    // The kernel closes the pod's port before the runtime reports why.
    shop.names(&Cause { vaguer: &["crash", "badPod", "refused"], ..cause("outOfMemory", "pod", &pod) }, "")
}

/// The new pods are ready, and answer 500. Questions begin with the rollout.
fn rollout(shop: &Shop<'_>, random: &mut Random) -> Result<String> {
    let workload = random.pick(&["api", "front"]);
    shop.kubectl(&format!("set env deployment/{workload} RELEASE=broken"))?;
    shop.names(&Cause { vaguer: &["badPod", "errors"], ..cause("rollout", "workload", workload) }, "")
}

/// A fifth of the frames from a node, to it, or both is lost.
fn loss(shop: &Shop<'_>, random: &mut Random) -> Result<String> {
    let config = &shop.cluster.config;
    let node = random.pick(&config.nodes).name;
    let sides: &[&str] = random.pick(&[&["iifname"][..], &["oifname"], &["iifname", "oifname"]]);
    let rule = |side: &&str| format!("{side} {} numgen random mod 100 < 20 drop;", lan::end_of(&node));
    lan::filter_frames(config, &sides.iter().map(rule).collect::<String>())?;
    let answer = shop.names(&cause("packetLoss", "node", &node), "");
    lan::filter_frames(config, "")?;
    answer.with_context(|| format!("frames were dropped by {sides:?}"))
}

/// A node other than the client's loses its power or its network.
fn node(shop: &Shop<'_>, random: &mut Random) -> Result<String> {
    let (config, (of_client, _)) = (&shop.cluster.config, shop.pods("client")?.remove(0));
    let others: Vec<_> = config.nodes.iter().zip(1..).filter(|(node, _)| node.name != of_client).collect();
    let (node, number) = random.pick(&others);
    match random.one_in(2) {
        true => shop.cluster.delete_machine(number)?,
        false => lan::set_forwarding(config, &node.name, false)?,
    }
    shop.names(&Cause { vaguer: &["packetLoss"], ..cause("node", "node", &node.name) }, "")
}

/// A rollout, and a change of the number of replicas.
pub(super) fn healthy(shop: &Shop<'_>, random: &mut Random) -> Result<String> {
    let rollout =
        format!("rollout restart deployment/{}", random.pick(&["api", "api", "front", "front", "worker"]));
    let (workload, replicas) =
        random.pick(&[("api", 5), ("api", 1), ("front", 3), ("front", 1), ("worker", 3)]);
    let changes = vec![rollout, format!("scale deployment/{workload} --replicas={replicas}")];
    let changes = random.sample(changes, 2);
    for change in &changes {
        shop.kubectl(change)?;
        shop.stays_healthy("", || shop.is_settled()).with_context(|| change.clone())?;
    }
    // The last pods end in this time.
    let mut more = 0..1;
    Ok(format!("{}\n{}", changes.join(", "), shop.stays_healthy("", || more.next().is_none())?))
}
