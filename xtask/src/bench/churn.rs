//! What a server keeps of objects that were created and deleted.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::json;

use super::container::in_cgroups;
use super::idle::mib;
use super::scratch::{Scratch, kill_at_end};
use super::{BenchContext, Figure, Goal, start};
use crate::api::{Api, ApiResponse};
use crate::at_end::AtEnd;
use crate::cluster::{Config, servers, status, up};
use crate::kubernetes::kubelet::enable_controllers;
use crate::proc::{self, Process, in_parallel};
use crate::run::wrapped;
use crate::ui::Step;
use crate::{kernel, prereq};

/// The numbers of objects after which the server is measured.
const POINTS: [usize; 2] = [100_000, 1_000_000];
/// Each client creates this many objects in a new namespace, and then deletes that.
const BATCH: usize = 500;
const CLIENTS: usize = 20;
/// Time after the last deletion in which the server writes a checkpoint and frees memory.
const REST: Duration = Duration::from_secs(100);
/// Time after the last deletion at which the memory has to be back, and the factor by which it may exceed that from before.
const RECOVERY: (Duration, f64) = (Duration::from_secs(600), 2.0);
/// The memory of a small machine, in bytes.
const SMALL: u64 = 384 << 20;
/// The default depends on the machine, and a larger history would still be filling in the second half of the run.
const HISTORY: &str = "--history-mib=256";
/// The bytes for each deleted object above which growth is a leak: a tenth of the server's memory for a million objects. Without a
/// leak, the memory still grows by about 13 bytes for each object in the second half, and levels off later.
const LEAK: f64 = 48.0;
/// The same for the store's files, which have no such growth.
const DISK_LEAK: f64 = 24.0;
const MEASURES: [(&str, &str); 4] =
    [("memory", "MiB"), ("series", ""), ("descriptors", ""), ("disk use", "MiB")];

/// The memory that the server has.
#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
enum Part {
    /// That of this machine.
    Large,
    /// That of a small machine, in a cgroup. This needs root.
    Small,
}

pub(super) fn run(context: &BenchContext<'_>, figures: &mut Vec<Figure>) -> Result<()> {
    let parts = context.selection.parts(|part| *part == Part::Large || nix::unistd::geteuid().is_root())?;
    prereq::ensure(&[prereq::BUILD])?;
    context.selection.build_binaries(context.layout)?;
    for part in parts {
        let scratch = Scratch::new(context.layout, "churn")?;
        let config = start::lone_server(&scratch.dir)?;
        fs::create_dir_all(config.server_data())?;
        let mut server = up::server_command(&config, context.layout)?;
        let (name, _cgroup) = match part {
            Part::Large => {
                server.arg(HISTORY);
                ("large", None)
            }
            Part::Small => ("small", Some(limit_memory(&mut server)?)),
        };
        let process = proc::daemon(&server, &config.log(up::SERVER))?;
        let _end = kill_at_end(process)?;
        servers::await_ready(&config, &config.server(1), process)?;
        let mut own = Vec::new();
        let outcome = churn(&config, process, context.factor, &mut own);
        figures.extend(
            own.into_iter().map(|figure| Figure { name: format!("{name}, {}", figure.name), ..figure }),
        );
        outcome.with_context(|| {
            format!("the server's last message: {}", proc::last_message(&config.log(up::SERVER)))
        })?;
    }
    Ok(())
}

/// Makes a command run in a cgroup with [`SMALL`] bytes of memory, which is removed when the result is dropped.
fn limit_memory(program: &mut Command) -> Result<AtEnd> {
    let cgroup = PathBuf::from(format!("skep-bench-churn-{}", std::process::id()));
    let dirs: Vec<_> = kernel::cgroup_roots().iter().map(|root| root.join(&cgroup)).collect();
    let all = dirs.clone();
    let removal = AtEnd::new(move || all.iter().for_each(|dir| drop(fs::remove_dir(dir))))?;
    kernel::make_cgroup(&cgroup)?;
    enable_controllers(&cgroup);
    let mut files =
        dirs.iter().flat_map(|dir| ["memory.max", "memory.limit_in_bytes"].map(|name| dir.join(name)));
    let limit = files
        .find(|file| file.exists())
        .context("no cgroup has the controller `memory`: use `--only large`")?;
    fs::write(&limit, SMALL.to_string())?;
    let mut join = in_cgroups(&[limit.with_file_name("")]);
    join.arg(program.get_program());
    *program = wrapped(join, program.get_args(), program);
    Ok(removal)
}

fn churn(config: &Config, process: Process, factor: f64, figures: &mut Vec<Figure>) -> Result<()> {
    let resident = || status::resident(process.pid).context("the server exited");
    let read = || measure(&Api::open(&config.kubeconfig())?, process, &config.server_data());
    // The controllers start after the server is ready.
    thread::sleep(REST / 10);
    let [before, ..] = read()?;
    figures.push(Figure::new("memory before", before, "MiB", Goal::None));
    let (mut done, mut points, mut memory, mut disk) = (0, Vec::new(), Vec::new(), Vec::new());
    for objects in POINTS.map(|objects| (objects as f64 * factor) as usize) {
        let step = Step::begin(format!("creating and deleting objects up to number {objects}"));
        while done < objects {
            let firsts: Vec<usize> = (0..CLIENTS).map(|client| done + client * BATCH).collect();
            in_parallel(&firsts, |first| create_and_delete(&Api::open(&config.kubeconfig())?, *first))?;
            done += CLIENTS * BATCH;
            memory.push(resident()? as f64);
            disk.push(disk_use(&config.server_data())? as f64);
            step.note(&done.to_string());
        }
        thread::sleep(REST);
        step.done("");
        let values = read()?;
        let figure =
            |((name, unit), value)| Figure::new(&format!("{name} after {objects}"), value, unit, Goal::None);
        figures.extend(MEASURES.into_iter().zip(values).map(figure));
        points.push(values);
    }
    // Memory and disk use are judged by their trends.
    for (index, (name, _)) in MEASURES.into_iter().enumerate().filter(|(_, (_, unit))| unit.is_empty()) {
        let growth = (points[1][index] / points[0][index] - 1.0) * 100.0;
        figures.push(Figure::new(&format!("growth of {name}"), growth, "%", Goal::AtMost(10.0)));
    }
    let most = memory.iter().copied().fold(0.0, f64::max);
    figures.extend([
        disk_leak(&disk),
        leak(&memory),
        Figure::new("most memory under load", mib(most as u64), "MiB", Goal::None),
    ]);
    let step = Step::begin("waiting until ten minutes have passed");
    thread::sleep(RECOVERY.0.saturating_sub(REST));
    step.done("");
    let after = mib(resident()?);
    figures.push(Figure::new("memory ten minutes later", after, "MiB", Goal::None));
    figures.push(Figure::new("memory later / before", after / before, "", Goal::AtMost(RECOVERY.1)));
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

/// The trend of the bytes on disk, which were read after each batch of all clients. The first tenth of the readings is the warm-up.
///
/// Every few batches, a checkpoint truncates the log and replaces the database. So this compares the means of two halves, each of which
/// has many such cycles. The median of slopes would depend on how far apart in their cycles the readings of a pair are.
fn disk_leak(disk: &[f64]) -> Figure {
    let settled = &disk[disk.len() / 10..];
    let (earlier, later) = settled.split_at(settled.len() / 2);
    let objects = (settled.len() * CLIENTS * BATCH) as f64 / 2.0;
    let [(before, first_variance), (after, second_variance)] = [earlier, later].map(|half| {
        let count = half.len() as f64;
        let mean = half.iter().sum::<f64>() / count;
        let squares: f64 = half.iter().map(|reading| (reading - mean).powi(2)).sum();
        (mean, squares / (count - 1.0) / count)
    });
    let (slope, error) = ((after - before) / objects, (first_variance + second_variance).sqrt() / objects);
    let interval = Some([slope - 2.0 * error, slope + 2.0 * error]);
    Figure { interval, ..Figure::new("disk use kept for each object", slope, "B", Goal::None) }
        .with_goal(Goal::AtMost(DISK_LEAK))
}

fn create_and_delete(api: &Api, first: usize) -> Result<()> {
    let namespace = format!("/api/v1/namespaces/churn-{first}");
    api.create("/api/v1/namespaces", &json!({"metadata": {"name": format!("churn-{first}")}}))?.success()?;
    let (maps, value) = (format!("{namespace}/configmaps"), "x".repeat(1024));
    // Without JSON trees, for which this unoptimized program would need as much CPU time as the server.
    for number in first..first + BATCH {
        let metadata = format!(r#"{{"name":"map-{number}","labels":{{"number":"{number}"}}}}"#);
        let object = format!(r#"{{"metadata":{metadata},"data":{{"key":"{value}"}}}}"#);
        succeeded(&api.request("POST".parse()?, &maps, "application/json", object.into())?)?;
    }
    // Unlike the deletion of the namespace, this returns when the objects are gone.
    succeeded(&api.delete(&maps)?)?;
    api.delete(&namespace)?.success().map(drop)
}

fn succeeded(response: &ApiResponse) -> Result<()> {
    if response.status < 300 { Ok(()) } else { response.success().map(drop) }
}

/// The values of [`MEASURES`].
fn measure(api: &Api, process: Process, data: &Path) -> Result<[f64; 4]> {
    let metrics = String::from_utf8(api.get("/metrics")?.body)?;
    Ok([
        mib(status::resident(process.pid).context("the server exited")?),
        metrics.lines().filter(|line| !line.starts_with('#')).count() as f64,
        fs::read_dir(format!("/proc/{}/fd", process.pid))?.count() as f64,
        mib(disk_use(data)?),
    ])
}

/// The bytes of the files in a directory. The server may remove files and directories meanwhile.
fn disk_use(data: &Path) -> Result<u64> {
    let of = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => disk_use(&entry.path()).unwrap_or(0),
        metadata => metadata.map_or(0, |metadata| metadata.len()),
    };
    Ok(fs::read_dir(data).with_context(|| data.display().to_string())?.flatten().map(of).sum())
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

    /// Readings of a log that grows by 32 MiB within two to six batches and is then truncated, beside a checkpoint of up to 24 MiB that is
    /// replaced at these moments, plus a leak of bytes for each object.
    fn sawtooth(seed: u64, leaked: f64) -> Vec<f64> {
        let mut random = Random::new(seed);
        let period = 2.0 + f64::from(random.below(200_u8)) / 50.0;
        let (mut phase, mut checkpoint) = (0.0, 0.0);
        let reading = |batch: usize| {
            phase += (0.9 + f64::from(random.below(21_u8)) / 100.0) / period;
            if phase >= 1.0 {
                (phase, checkpoint) = (phase - 1.0, f64::from(random.below(25_u8)));
            }
            (24.0 + 32.0 * phase + checkpoint) * 1_048_576.0 + leaked * (batch * CLIENTS * BATCH) as f64
        };
        (1..=POINTS[1] / (CLIENTS * BATCH)).map(reading).collect()
    }

    #[test]
    fn leaks_on_disk_fail_whereas_cycles_pass() {
        for seed in 1..=500 {
            let met = [0.0, 64.0, 1024.0].map(|leaked| disk_leak(&sawtooth(seed, leaked)).met);
            assert_eq!(met, [Some(true), Some(false), Some(false)], "seed {seed}");
        }
    }

    #[test]
    fn missing_readings_do_not_pass() {
        assert_eq!(disk_leak(&[1.0]).met, Some(false));
        assert_eq!(leak(&[1.0]).met, Some(false));
    }
}
