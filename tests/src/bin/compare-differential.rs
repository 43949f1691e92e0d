//! Sends the requests of `skep_tests::differential::generated` to a kube-apiserver and to Skep, and prints where the outcomes differ.

use anyhow::{Context, Result, bail, ensure};
use regex::Regex;
use skep_tests::differential::generated::{Known, Recording, Server, Skep, fields, routes};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use xtask::kubernetes::apiserver::{self, KubeApiserver};
use xtask::layout::Layout;
use xtask::prereq;

const USAGE: &str = "usage: compare-differential {--against DIR | --replay FILE} [OPTION VALUE]...
  --against DIR    ask the kube-apiserver and etcd in DIR
  --replay FILE    use recorded outcomes instead
  --seed N         chooses the requests (1)
  --fields N       number of creates and updates (5000)
  --routes N       number of requests that try a route (1000)
  --match REGEX    only requests whose line matches
  --server FILE    skep-server (the one of `cargo xtask build`)
  --record FILE    add the outcomes of kube-apiserver to FILE
  --keep FILE      add only those that differ from Skep's";

/// The values of the options by name.
struct Options(BTreeMap<String, String>);

impl Options {
    fn parse() -> Result<Self> {
        let (mut arguments, mut options) = (std::env::args().skip(1), BTreeMap::new());
        while let Some(name) = arguments.next() {
            ensure!(
                name.starts_with("--") && USAGE.contains(&format!("  {name} ")),
                "unknown option {name}\n{USAGE}"
            );
            options.insert(name, arguments.next().context(USAGE)?);
        }
        Ok(Options(options))
    }

    fn path(&self, name: &str) -> Option<&Path> {
        self.0.get(name).map(Path::new)
    }

    fn number(&self, name: &str, default: usize) -> Result<usize> {
        self.0
            .get(name)
            .map_or(Ok(default), |text| text.parse().with_context(|| format!("{name} needs a number")))
    }
}

/// Generates requests and sends them to the kube-apiserver in `programs`.
fn ask(programs: &Path, dir: &Path, options: &Options, wanted: &Regex) -> Result<Recording> {
    prereq::ensure(&[prereq::CERTIFICATES])?;
    let programs = apiserver::programs(programs, apiserver::PROGRAMS)?;
    let flags =
        ["--authorization-mode=Node", "--enable-admission-plugins=NodeRestriction"].map(str::to_owned);
    let process = KubeApiserver::local(&programs, &dir.join("upstream"), &flags)?;
    let mut server = Server::prepare(&process.kubeconfig).context("kube-apiserver")?;
    let (known, seed) = (Known::of(&server.version)?, options.number("--seed", 1)? as u64);
    let mut probes = fields::probes(&mut server, &known, seed)?;
    println!("{} classes of creates and updates", probes.len());
    probes.retain(|probe| wanted.is_match(&probe.to_string()));
    probes.truncate(options.number("--fields", 5000)?);
    let mut is_served = |path: &str| server.object(path).is_ok_and(|object| object.is_object());
    let routes = routes::probes(seed, options.number("--routes", 1000)?, &mut is_served)?;
    probes.extend(routes.into_iter().filter(|probe| wanted.is_match(&probe.to_string())));
    let rows = probes.into_iter().map(|probe| server.send(&probe, &known).map(|outcome| (probe, outcome)));
    let rows = rows.collect::<Result<_>>()?;
    Ok(Recording { version: server.version, rows })
}

fn read(file: &Path) -> Result<Recording> {
    Recording::parse(&std::fs::read_to_string(file).with_context(|| file.display().to_string())?)
}

/// Adds these rows of a recording to a file.
fn add(file: &Path, recording: &Recording, rows: impl Iterator<Item = usize>) -> Result<()> {
    let version = recording.version.clone();
    let mut all = if file.exists() { read(file)? } else { Recording { version, rows: Vec::new() } };
    ensure!(all.version == recording.version, "{} is of {}: remove it first", file.display(), all.version);
    all.rows.extend(rows.map(|row| recording.rows[row].clone()));
    std::fs::write(file, all.text()).with_context(|| file.display().to_string())
}

fn main() -> Result<()> {
    let (options, dir) = (Options::parse()?, tempfile::tempdir()?);
    let wanted = Regex::new(options.0.get("--match").map_or("", String::as_str))?;
    let mut recording = match (options.path("--against"), options.path("--replay")) {
        (Some(programs), None) => ask(programs, dir.path(), &options, &wanted)?,
        (None, Some(file)) => read(file)?,
        _ => bail!(USAGE),
    };
    recording.rows.retain(|(probe, _)| wanted.is_match(&probe.to_string()));
    if let Some(file) = options.path("--record") {
        add(file, &recording, 0..recording.rows.len())?;
    }
    let program =
        options.path("--server").map_or_else(|| Layout::find().bin().join("skep-server"), PathBuf::from);
    let skep = Skep::start(&program, dir.path())?;
    let found = recording.compare(&mut Server::prepare(&skep.kubeconfig).context("Skep")?)?;
    if let Some(file) = options.path("--keep") {
        add(file, &recording, found.iter().map(|difference| difference.row))?;
    }
    for difference in &found {
        println!("{}", difference.text);
    }
    let summary =
        format!("{} of {} outcomes differ from {}", found.len(), recording.rows.len(), recording.version);
    ensure!(found.is_empty(), summary);
    println!("{summary}");
    Ok(())
}
