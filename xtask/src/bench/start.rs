//! Start times: of a server with existing data, of the server for tests, and of a cluster in a container.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use super::scratch::{Scratch, kill_at_end};
use super::{BenchContext, Figure, Goal, median};
use crate::api::Api;
use crate::builder::Profile;
use crate::cluster::{Config, servers, up};
use crate::containers::Engines;
use crate::layout::Layout;
use crate::prereq;
use crate::proc;
use crate::ui::Step;

const ROUNDS: usize = 10;
/// Objects in the data directory.
const OBJECTS: usize = 1000;

/// What can be measured.
#[derive(Clone, PartialEq, clap::ValueEnum)]
enum Part {
    Server,
    TestServer,
    Docker,
    Kind,
}

pub(super) fn run(context: &BenchContext<'_>, figures: &mut Vec<Figure>) -> Result<()> {
    let BenchContext { layout, against, selection, .. } = *context;
    // A node needs root.
    let parts = selection
        .parts(|part| matches!(part, Part::Server | Part::TestServer) || nix::unistd::geteuid().is_root())?;
    prereq::ensure(&[prereq::BUILD, prereq::CERTIFICATES])?;
    if parts.iter().any(|part| matches!(part, Part::Docker | Part::Kind)) {
        selection.build(layout)?;
    } else {
        selection.build_binaries(layout)?;
    }
    for part in parts {
        let scratch = Scratch::new(layout, "start")?;
        figures.extend(match part {
            Part::Server => measure(layout, &scratch.dir)?,
            Part::TestServer => super::start_for_tests::figures(layout, &scratch.dir, against, ROUNDS)?,
            Part::Docker => in_container(layout, "docker", selection.profile())?,
            Part::Kind => in_container(layout, "kind", selection.profile())?,
        });
    }
    Ok(())
}

/// Seconds from the command of a program until a Deployment's pod answers by its Service's name.
fn in_container(layout: &Layout, program: &str, profile: Profile) -> Result<Vec<Figure>> {
    let engines = Engines::ensure(layout, profile)?;
    let step = Step::begin(format!("starting a cluster with {program} {ROUNDS} times"));
    let times = engines.run(&format!("time_{program}"))?.lines().map(str::parse).collect::<Result<_, _>>()?;
    step.done("");
    Ok(vec![Figure::new(
        &format!("{program}: until a Service answers, median"),
        median(times),
        "s",
        Goal::None,
    )])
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
