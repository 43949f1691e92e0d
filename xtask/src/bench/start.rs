//! Time from the start of a server with existing data to its first response.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use super::scratch::{Scratch, kill_at_end};
use super::{BenchContext, Figure, Goal, median};
use crate::api::Api;
use crate::builder;
use crate::cluster::{Config, servers, up};
use crate::layout::Layout;
use crate::prereq;
use crate::proc;
use crate::ui::Step;

const ROUNDS: usize = 10;
/// Objects in the data directory.
const OBJECTS: usize = 1000;

pub(super) fn run(context: &BenchContext<'_>, figures: &mut Vec<Figure>) -> Result<()> {
    prereq::ensure(&[prereq::BUILD])?;
    builder::build_binaries(context.layout, builder::Profile::Release)?;
    let scratch = Scratch::new(context.layout, "start")?;
    figures.extend(measure(context.layout, &scratch.dir)?);
    Ok(())
}

/// The configuration of a server without nodes, in a directory.
pub(super) fn lone_server(dir: &Path) -> Result<Config> {
    let port = skep_testing::port::reserve();
    let config = Config {
        name: "bench".into(),
        secure_port: port,
        server_ip: Ipv4Addr::LOCALHOST,
        ..Config::new(dir)?
    };
    for folder in ["logs", "pids"] {
        fs::create_dir_all(dir.join(folder))?;
    }
    Ok(config)
}

fn measure(layout: &Layout, dir: &Path) -> Result<Vec<Figure>> {
    let config = lone_server(dir)?;
    let step = Step::begin(format!("creating a data directory with {OBJECTS} objects"));
    let server = config.server(1);
    let process = servers::launch(&config, &server, layout)?;
    let end = kill_at_end(process)?;
    servers::await_ready(&config, &server, process)?;
    fill(&Api::open(&config.kubeconfig())?)?;
    drop(end);
    step.done("");
    let step = Step::begin(format!("starting the server {ROUNDS} times"));
    let mut times = Vec::new();
    for round in 1..=ROUNDS {
        step.note(&format!("{round} of {ROUNDS}"));
        let begun = Instant::now();
        let process = proc::daemon(&up::server_command(&config, layout)?, &config.log(&server.name))?;
        let end = kill_at_end(process)?;
        let api = Api::open(&config.kubeconfig())?;
        let first = loop {
            if api.get("/api/v1/namespaces/default").is_ok_and(|response| response.status == 200) {
                break Some(begun.elapsed());
            }
            if begun.elapsed() > Duration::from_secs(30) {
                break None;
            }
            std::thread::sleep(Duration::from_millis(2));
        };
        drop(end);
        match first {
            Some(first) => times.push(first.as_secs_f64() * 1000.0),
            None => {
                let message = proc::last_message(&config.log(&server.name));
                bail!("skep-server did not respond within 30 s: {message}")
            }
        }
    }
    step.done("");
    let slowest = times.iter().copied().fold(0.0, f64::max);
    Ok(vec![
        Figure::new("start to first answer, median", median(times), "ms", Goal::Below(1000.0)),
        Figure::new("start to first answer, slowest", slowest, "ms", Goal::None),
    ])
}

fn fill(api: &Api) -> Result<()> {
    for number in 0..OBJECTS {
        let object = serde_json::json!({
            "apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": format!("bench-{number}")}, "data": {"key": "x".repeat(1024)},
        });
        api.create("/api/v1/namespaces/default/configmaps", &object)?.success()?;
    }
    Ok(())
}
