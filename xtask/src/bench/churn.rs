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
use crate::cluster::{servers, status, up};
use crate::prereq;
use crate::proc::{self, Process, in_parallel};
use crate::ui::Step;

/// The numbers of objects after which the server is measured.
const POINTS: [usize; 2] = [100_000, 1_000_000];
/// Each client creates this many objects in a new namespace, and then deletes that.
const BATCH: usize = 500;
const CLIENTS: usize = 20;
/// Time after the last deletion in which the server writes a checkpoint and frees memory.
const REST: Duration = Duration::from_secs(100);
/// The default depends on the machine, and a larger history would still be filling in the second half of the run.
const HISTORY: &str = "--history-mib=256";
/// The bytes for each deleted object above which growth is a leak: a tenth of the server's memory for a million objects. Without a
/// leak, the memory still grows by about 13 bytes for each object in the second half, and levels off later.
const LEAK: f64 = 48.0;
const MEASURES: [(&str, &str); 4] =
    [("memory", "MiB"), ("series", ""), ("descriptors", ""), ("disk use", "MiB")];

pub(super) fn run(context: &BenchContext<'_>, figures: &mut Vec<Figure>) -> Result<()> {
    prereq::ensure(&[prereq::BUILD])?;
    context.selection.build_binaries(context.layout)?;
    let scratch = Scratch::new(context.layout, "churn")?;
    let config = start::lone_server(&scratch.dir)?;
    fs::create_dir_all(config.server_data())?;
    let process =
        proc::daemon(up::server_command(&config, context.layout)?.arg(HISTORY), &config.log(up::SERVER))?;
    let _end = kill_at_end(process)?;
    servers::await_ready(&config, &config.server(1), process)?;
    let (mut done, mut points, mut memory) = (0, Vec::new(), Vec::new());
    for objects in POINTS {
        let step = Step::begin(format!("creating and deleting objects up to number {objects}"));
        while done < objects {
            let firsts: Vec<usize> = (0..CLIENTS).map(|client| done + client * BATCH).collect();
            in_parallel(&firsts, |first| create_and_delete(&Api::open(&config.kubeconfig())?, *first))?;
            done += CLIENTS * BATCH;
            memory.push(status::resident(process.pid).context("the server exited")? as f64);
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
        // At the first point, the memory has not levelled off yet.
        let goal = if name == "memory" { Goal::None } else { Goal::AtMost(10.0) };
        figures.push(Figure::new(&format!("growth of {name}"), growth, "%", goal));
    }
    figures.push(leak(&memory));
    Ok(())
}

/// The trend of the resident bytes, which were read after each batch of all clients. The first half of the readings is the warm-up.
/// Each reading of the third quarter gives a slope with its counterpart in the last quarter, so no single reading decides.
fn leak(memory: &[f64]) -> Figure {
    let settled = &memory[memory.len() / 2..];
    let (earlier, later) = settled.split_at(settled.len() / 2);
    let objects = (earlier.len() * CLIENTS * BATCH) as f64;
    let slopes = earlier.iter().zip(later).map(|(earlier, later)| (later - earlier) / objects).collect();
    Figure { unit: "B".to_owned(), ..Figure::ratio("memory kept for each object", slopes) }
        .with_goal(Goal::AtMost(LEAK))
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

#[cfg(test)]
mod tests {
    use skep_testing::Random;

    use super::*;

    /// Readings like those of a real server, which rise from 424 to 461 MiB and vary by 12 MiB, plus a leak of bytes for each object.
    fn series(seed: u64, leaked: f64) -> Vec<f64> {
        let mut random = Random::new(seed);
        let reading = |batch: usize| {
            let objects = (batch * CLIENTS * BATCH) as f64;
            let level = 461.0 - 37.0 * ((100e3 - objects) / 240e3).exp();
            (level + f64::from(random.below(13_u8)) - 6.0) * 1_048_576.0 + leaked * objects
        };
        (1..=POINTS[1] / (CLIENTS * BATCH)).map(reading).collect()
    }

    #[test]
    fn leaks_fail_whereas_warm_up_and_noise_pass() {
        for seed in 1..=500 {
            let met = [0.0, 80.0, 1024.0].map(|leaked| leak(&series(seed, leaked)).met);
            assert_eq!(met, [Some(true), Some(false), Some(false)], "seed {seed}");
        }
    }

    #[test]
    fn no_single_reading_decides() {
        for (leaked, outlier) in [(0.0, 1e10), (80.0, 0.0)] {
            let readings = series(1, leaked);
            for at in 0..readings.len() {
                let mut changed = readings.clone();
                changed[at] = outlier;
                assert_eq!(leak(&changed).met, leak(&readings).met, "reading {at}");
            }
        }
    }

    #[test]
    fn missing_readings_do_not_pass() {
        assert_eq!(leak(&[1.0]).met, Some(false));
    }
}
