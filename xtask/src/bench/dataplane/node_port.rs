//! A busy node port: the programs and the agent of a node carry 20,000 short connections a second to endpoints on other nodes. Each takes four
//! entries of the connection table and a port for SNAT, which the agent has to free in time.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};

use super::agent::{BPFFS, Cluster, SERVICES, SLICES, mib};
use crate::bench::idle::{TICKS, ticks};
use crate::bench::scratch::Scratch;
use crate::bench::{BenchContext, Figure, Goal, results};
use crate::cluster::lan::UPLINK;
use crate::cluster::program::on_node;
use crate::prereq;
use crate::run::{command, text};
use crate::ui::Step;

/// The load, in connections per second. The clients send a little more.
const RATE: u32 = 20_000;
const OFFERED: u32 = RATE + RATE / 100;
/// Number of endpoints. No node has them.
const ENDPOINTS: u8 = 16;

pub(in crate::bench) fn run(context: &BenchContext<'_>, figures: &mut Vec<Figure>) -> Result<()> {
    let layout = context.layout;
    prereq::kernel_ready()?;
    prereq::ensure(&[prereq::RUN])?;
    context.selection.build(layout)?;
    context.selection.build_generators(layout)?;
    let scratch = Scratch::new(layout, "node-port")?;
    let cluster = Cluster::start(layout, &scratch.dir.join("cluster"), 1)?;
    let port = create_service(&cluster)?;

    let (node, seconds) = (cluster.config.node("1")?, context.churn.as_secs());
    let step = Step::begin(format!("opening {RATE} connections a second for {seconds} s"));
    let pins = cluster.config.pins().join(&node.name).join(format!("v{}", cluster.status()?.layout));
    let mut clients = command(super::program(layout));
    clients.arg("node-port").arg(pins.join("programs")).arg(UPLINK);
    clients.args([format!("{}:{port}", node.ip), OFFERED.to_string(), seconds.to_string()]);
    let agent = cluster.agent()?;
    let (before, begun) = (ticks(agent)?, Instant::now());
    let output = text(&mut on_node(&cluster.config, node, &clients))?;
    let share = (ticks(agent)? - before) as f64 / TICKS / begun.elapsed().as_secs_f64() * 100.0;
    step.done("");

    let found = output.lines().map(results::parse).collect::<Result<Vec<_>>>()?;
    let [rate, refused] = &found[..] else { bail!("the clients printed {output:?}") };
    figures.extend([
        Figure::new("new connections through a node port", rate.value, "1/s", Goal::None),
        Figure::new(&format!("refused within {seconds} s"), refused.value, "", Goal::Zero),
        Figure::new("processor time of the agent", share, "% of a core", Goal::None),
        Figure::new("eBPF maps afterwards", mib(cluster.status()?.map_bytes()), "MiB", Goal::None),
    ]);
    let counters = skep_dataplane::counters_from_pins(Path::new(BPFFS), &cluster.config.name, &node.name)?;
    for (_, drops) in counters.node_drops {
        figures.push(Figure::new(
            &format!("drops: {:?}", drops.reason),
            drops.packets as f64,
            "",
            Goal::None,
        ));
    }
    Ok(())
}

/// Creates the Service; returns its node port.
fn create_service(cluster: &Cluster<'_>) -> Result<u64> {
    let endpoints: Vec<Value> =
        (1..=ENDPOINTS).map(|number| json!({"addresses": [format!("10.242.200.{number}")]})).collect();
    let slice = json!({
        "metadata": {"name": "busy", "labels": {"kubernetes.io/service-name": "busy"}},
        "addressType": "IPv4", "endpoints": endpoints, "ports": [{"name": "", "port": 80}],
    });
    cluster.api.create(SLICES, &slice)?.success()?;
    let service =
        json!({"metadata": {"name": "busy"}, "spec": {"type": "NodePort", "ports": [{"port": 80}]}});
    let service = cluster.api.create(SERVICES, &service)?.success()?;
    service["spec"]["ports"][0]["nodePort"].as_u64().context("the Service has no node port")
}
