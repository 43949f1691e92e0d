//! What a server keeps of objects that were created and deleted.

use std::fs;
use std::path::Path;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::json;

use super::idle::mib;
use super::scratch::{Scratch, kill_at_end};
use super::{BenchContext, Figure, Goal, start};
use crate::api::Api;
use crate::cluster::{servers, status};
use crate::proc::{Process, in_parallel};
use crate::ui::Step;
use crate::{builder, prereq};

/// The numbers of objects after which the server is measured.
const POINTS: [usize; 2] = [100_000, 1_000_000];
/// Each client creates this many objects in a new namespace, and then deletes that.
const BATCH: usize = 500;
const CLIENTS: usize = 20;
/// Time after the last deletion in which the server writes a checkpoint and frees memory.
const REST: Duration = Duration::from_secs(100);
const MEASURES: [(&str, &str); 4] =
    [("memory", "MiB"), ("series", ""), ("descriptors", ""), ("disk use", "MiB")];

pub(super) fn run(context: &BenchContext<'_>, figures: &mut Vec<Figure>) -> Result<()> {
    prereq::ensure(&[prereq::BUILD])?;
    builder::build_binaries(context.layout, builder::Profile::Release)?;
    let scratch = Scratch::new(context.layout, "churn")?;
    let config = start::lone_server(&scratch.dir)?;
    let process = servers::launch(&config, &config.server(1), context.layout)?;
    let _end = kill_at_end(process)?;
    servers::await_ready(&config, &config.server(1), process)?;
    let (mut done, mut points) = (0, Vec::new());
    for objects in POINTS {
        let step = Step::begin(format!("creating and deleting objects up to number {objects}"));
        while done < objects {
            let firsts: Vec<usize> = (0..CLIENTS).map(|client| done + client * BATCH).collect();
            in_parallel(&firsts, |first| create_and_delete(&Api::open(&config.kubeconfig())?, *first))?;
            done += CLIENTS * BATCH;
            step.note(&done.to_string());
        }
        thread::sleep(REST);
        step.done("");
        let values = measure(&Api::open(&config.kubeconfig())?, process, &config.server_data())?;
        let figure =
            |((name, unit), value)| Figure::new(&format!("{name} after {objects}"), value, unit, Goal::None);
        figures.extend(MEASURES.into_iter().zip(values).map(figure));
        points.push(values);
    }
    for (index, (name, _)) in MEASURES.into_iter().enumerate() {
        let growth = (points[1][index] / points[0][index] - 1.0) * 100.0;
        figures.push(Figure::new(&format!("growth of {name}"), growth, "%", Goal::AtMost(10.0)).promised());
    }
    Ok(())
}

fn create_and_delete(api: &Api, first: usize) -> Result<()> {
    let namespace = format!("/api/v1/namespaces/churn-{first}");
    api.create("/api/v1/namespaces", &json!({"metadata": {"name": format!("churn-{first}")}}))?.success()?;
    for number in first..first + BATCH {
        let metadata = json!({"name": format!("map-{number}"), "labels": {"number": number.to_string()}});
        let object = json!({"metadata": metadata, "data": {"key": "x".repeat(1024)}});
        api.create(&format!("{namespace}/configmaps"), &object)?.success()?;
    }
    // Unlike the deletion of the namespace, this returns when the objects are gone.
    api.delete(&format!("{namespace}/configmaps"))?.success()?;
    api.delete(&namespace)?.success().map(drop)
}

/// The values of [`MEASURES`].
fn measure(api: &Api, process: Process, data: &Path) -> Result<[f64; 4]> {
    let metrics = String::from_utf8(api.get("/metrics")?.body)?;
    let files = skep_testing::damage::files(data)?;
    Ok([
        mib(status::resident(process.pid).context("the server exited")?),
        metrics.lines().filter(|line| !line.starts_with('#')).count() as f64,
        fs::read_dir(format!("/proc/{}/fd", process.pid))?.count() as f64,
        mib(files.iter().filter_map(|file| Some(fs::metadata(data.join(file)).ok()?.len())).sum()),
    ])
}
