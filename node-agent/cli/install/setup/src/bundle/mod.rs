//! `skep support-bundle`: an archive with logs, settings and state, without secrets.

use anstream::println;
use skep_local_node::secrets;

use crate::status;
use anyhow::{Context, Result};
use flate2::{Compression, write::GzEncoder};
use jiff::Timestamp;
use secrets::redact;
use serde::Serialize;
use serde_json::{Value, json};
use skep_configuration::{Paths, Settings, text};
use skep_host_checks::Part;
use skep_local_node::api::Api;
use skep_local_node::programs::output;
use skep_local_node::{entries, units};
use skep_views::decode::Field;
use skep_views::{ObjectMeta, Text};
use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Number of lines of each log.
const LINES: usize = 20_000;

/// Commands that show the state of the machine.
const COMMANDS: &[(&str, &str, &[&str])] = &[
    ("machine/kernel", "uname", &["-a"]),
    ("machine/containerd-version", "containerd", &["--version"]),
    ("machine/runc-version", "runc", &["--version"]),
    ("machine/addresses", "ip", &["address"]),
    ("machine/routes", "ip", &["route", "show", "table", "all"]),
    ("machine/rules", "ip", &["rule"]),
    ("machine/firewall", "nft", &["list", "chains"]),
    ("machine/disks", "df", &["-h"]),
    ("machine/memory", "free", &["-m"]),
    ("machine/processes", "ps", &["-eo", "pid,ppid,rss,etime,comm"]),
    ("machine/clock", "timedatectl", &[]),
];

/// Writes the archive and prints its path.
pub fn bundle(paths: &Paths, out: Option<&Path>) -> Result<()> {
    let now = Timestamp::now().strftime("%Y%m%d-%H%M%S").to_string();
    let name = format!("skep-support-{now}");
    let file = out.map_or_else(|| PathBuf::from(format!("{name}.tar.gz")), Path::to_path_buf);
    let created = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&file);
    let created = created
        .with_context(|| format!("cannot create {}: choose another file with --output", file.display()))?;
    let mut archive = tar::Builder::new(GzEncoder::new(created, Compression::default()));
    for (path, text) in contents(paths) {
        let text = redact(&text);
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(u64::try_from(Timestamp::now().as_second()).unwrap_or_default());
        archive.append_data(&mut header, format!("{name}/{path}"), text.as_bytes())?;
    }
    archive.into_inner()?.finish()?.flush()?;
    println!(
        "{} contains logs, settings and the state of this machine, without keys, tokens and Secrets.",
        file.display()
    );
    Ok(())
}

fn contents(paths: &Paths) -> Vec<(String, String)> {
    let mut all: Vec<(String, String)> = Vec::new();
    let mut add = |path: &str, text: String| all.push((path.to_owned(), text));
    add("version", format!("skep {}\n", env!("CARGO_PKG_VERSION")));
    add("status", status::text(paths).unwrap_or_else(|error| format!("{error:#}\n")));
    let settings = Settings::of_machine(paths);
    let problems = settings.map(|settings| skep_host_checks::run(paths, &settings, Part::Node));
    add(
        "check",
        problems.map_or_else(
            |error| format!("{error:#}\n"),
            |problems| problems.iter().map(|problem| format!("{}\n", problem.message)).collect(),
        ),
    );
    for (path, program, arguments) in COMMANDS {
        add(
            path,
            output(paths, program, arguments)
                .unwrap_or_else(|| format!("{program} is missing or has failed\n")),
        );
    }
    for unit in units::ALL {
        let log = units::journal(unit, LINES);
        add(&format!("logs/{unit}"), log.unwrap_or_else(|| "there is no journal\n".to_owned()));
    }
    let mut files = vec![
        paths.config(),
        paths.record(),
        paths.containerd_config(),
        paths.machine_runtime(),
        paths.at("/etc/os-release"),
        paths.at("/proc/mounts"),
        paths.at("/etc/resolv.conf"),
    ];
    for dir in [paths.at("/etc/skep/config.yaml.d"), paths.node().cni_conf] {
        files.extend(entries::paths(&dir));
    }
    for file in files.into_iter().filter(|file| file.exists()) {
        let name = file.display().to_string();
        // Secrets are found in text alone.
        let text = text::read(&file).unwrap_or_else(|error| format!("{error:#}\n"));
        add(&format!("files/{}", name.trim_start_matches('/')), text);
    }
    let own = Api::open(&paths.node().credentials.join("kubeconfig"));
    let api = skep_local_node::api::administrator(paths).or(own);
    match api {
        Ok(api) => objects(&api).into_iter().for_each(|(path, text)| add(path, text)),
        Err(error) => add("cluster/error", format!("{error:#}\n")),
    }
    all
}

skep_views::views! {
    /// A node or pod, whose parts are copied with all their fields.
    struct Parts {
        metadata: ObjectMeta = "metadata",
        spec: Value = "spec",
        status: Value = "status",
    }

    /// What the archive has of an Event.
    #[derive(Serialize)]
    struct Event {
        at: Option<Text> = "lastTimestamp",
        about: Value = "involvedObject",
        reason: Option<Text> = "reason",
        message: Option<Text> = "message",
        count: Option<i64> = "count",
    }
}

/// Nodes, pods and events. Only the status of pods, because their spec may contain passwords.
fn objects(api: &Api) -> [(&'static str, String); 3] {
    let node =
        |Parts { metadata, spec, status }| json!({"name": metadata.name, "spec": spec, "status": status});
    let pod = |Parts { metadata, spec, status }| {
        let ObjectMeta { namespace, name, .. } = metadata;
        json!({"namespace": namespace, "name": name, "node": spec["nodeName"], "status": status})
    };
    [
        ("cluster/nodes", lines(api, "/api/v1/nodes", node)),
        ("cluster/pods", lines(api, "/api/v1/pods", pod)),
        ("cluster/events", lines(api, "/api/v1/events", |event: Event| json!(event))),
    ]
}

/// A line of JSON for each item of a list.
fn lines<T: Field>(api: &Api, path: &str, fields: impl Fn(T) -> Value) -> String {
    match api.list(path) {
        Ok(items) => items.into_iter().map(|item| format!("{}\n", fields(item))).collect(),
        Err(refusal) => format!("{refusal}\n"),
    }
}
