//! Records the responses of a kube-apiserver to the requests of `skep_tests::differential`. It writes a file for each group, with the
//! server's `/version` and what all cases need in the first line, and then a line for each case.
//!
//! `cargo run -p skep-tests --bin record-differential -- --against DIR FOLDER [GROUP...]` starts etcd and kube-apiserver from DIR.
//! Instead of `--against DIR`, the kubeconfig of an administrator can be given. Its server must be on this machine, because it calls
//! webhooks of this program, and without controllers, which would change objects between requests. Use it for nothing else, because the
//! created objects are not deleted.
//!
//! Each GROUP is the beginning of a group's name, such as `admission`; without any, all are recorded.

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use skep_tests::differential::{self, Group, Step, admission};
use skep_tests::until;
use std::fmt::Write as _;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::time::Duration;
use xtask::api::{Api, ApiResponse};
use xtask::kubernetes::apiserver::{self, KubeApiserver};
use xtask::prereq;
use xtask::webhooks::WebhookServer;

const USAGE: &str = "usage: record-differential {KUBECONFIG | --against DIR} FOLDER [GROUP...]";
/// Seed of the requests.
const SEED: u64 = 1;
/// Time limit until the server is ready, serves the custom resource, and applies webhooks and policies.
const READY_TIMEOUT: Duration = Duration::from_secs(300);

/// The server, and the texts that stand for addresses and certificates of its webhooks.
struct Recorder {
    api: Api,
    /// What is recorded, and what the server gets instead.
    texts: [(&'static str, String); 3],
}

impl Recorder {
    /// Starts the webhooks, with the files of their certificate in `dir`.
    fn new(api: Api, dir: &Path) -> anyhow::Result<Self> {
        let webhooks = WebhookServer::start(admission::answers(), dir)?;
        // Nothing listens there any more.
        let refusing = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?;
        let texts = [
            (admission::WEBHOOKS, webhooks.address.to_string()),
            (admission::REFUSING, refusing.to_string()),
            (admission::AUTHORITY, webhooks.authority),
        ];
        Ok(Recorder { api, texts })
    }

    fn send(&self, step: &Step) -> anyhow::Result<ApiResponse> {
        let mut body = step.body.to_string();
        for (recorded, real) in &self.texts {
            body = body.replace(*recorded, real);
        }
        let mut response =
            self.api.request(step.method.parse()?, &step.path, step.media, body.into_bytes())?;
        let mut text = String::from_utf8_lossy(&response.body).into_owned();
        for (recorded, real) in &self.texts {
            text = text.replace(real.as_str(), recorded);
        }
        response.body = text.into_bytes();
        Ok(response)
    }

    /// Sends requests that create common objects; an object may exist already.
    fn prepare(&self, steps: &[Step]) -> anyhow::Result<()> {
        for step in steps {
            let response = self.send(step)?;
            if response.status != 409 {
                response.success().with_context(|| format!("{}: {}", step.path, step.body))?;
            }
        }
        Ok(())
    }

    /// Repeats the request of a marker until its response has the text.
    fn wait_for(&self, marker: &admission::Marker) -> anyhow::Result<()> {
        let mut last = String::new();
        let is_in_force = until(READY_TIMEOUT, || {
            last = match self.send(&marker.step) {
                Ok(response) => String::from_utf8_lossy(&response.body).into_owned(),
                Err(error) => format!("{error:#}"),
            };
            last.contains(marker.text)
        });
        ensure!(
            is_in_force,
            "{} was not answered with {:?} within {} s; the last response is {last}",
            marker.step.body,
            marker.text,
            READY_TIMEOUT.as_secs()
        );
        Ok(())
    }

    /// The record of a request with its response; `None` if the server closed the connection without a response.
    fn record(&self, step: &Step) -> anyhow::Result<Option<Value>> {
        let response = match self.send(step) {
            Ok(response) => response,
            Err(error) => {
                // Fails if the server no longer runs.
                self.api.get("/version")?.success()?;
                eprintln!("no response: {error:#}: {}", step.body);
                return Ok(None);
            }
        };
        let mut line = request(step);
        line["code"] = response.status.into();
        line["answer"] = response.json().with_context(|| step.path.clone())?;
        if !response.warnings.is_empty() {
            line["warnings"] = json!(response.warnings);
        }
        Ok(Some(line))
    }

    /// Writes the file of a group. `head` is its first line.
    fn write(&self, folder: &Path, head: &Value, group: &Group) -> anyhow::Result<()> {
        let mut out = format!("{head}\n");
        let mut responses = 0;
        for case in &group.cases {
            let mut before = Vec::new();
            for step in &case.before {
                let response = self.send(step)?;
                if response.status > 299 {
                    eprintln!("{}: {}", case.name, String::from_utf8_lossy(&response.body));
                }
                let mut line = request(step);
                line["code"] = response.status.into();
                before.push(line);
            }
            let mut steps = Vec::new();
            for step in &case.steps {
                steps.extend(self.record(step)?);
            }
            responses += steps.len();
            let mut line = json!({"case": case.name, "steps": steps});
            if !before.is_empty() {
                line["before"] = before.into();
            }
            writeln!(out, "{line}")?;
        }
        let file = folder.join(format!("{}.jsonl", group.name));
        std::fs::write(&file, out)?;
        println!("{}: {responses} responses of {}", file.display(), head["version"]["gitVersion"]);
        Ok(())
    }
}

/// The record of a request.
fn request(step: &Step) -> Value {
    json!({"method": step.method, "path": step.path, "type": step.media, "body": step.body})
}

/// Records the groups that `is_wanted` selects by name.
fn record(recorder: &Recorder, folder: &Path, is_wanted: impl Fn(&Group) -> bool) -> anyhow::Result<()> {
    let is_served = |path: &str| recorder.api.get(path).is_ok_and(|response| response.status == 200);
    let limit = READY_TIMEOUT.as_secs();
    ensure!(until(READY_TIMEOUT, || is_served("/readyz")), "the server was not ready within {limit} s");
    let version = recorder.api.get("/version")?.success()?;
    let prelude = differential::prelude()?;
    recorder.prepare(&prelude)?;
    let ready = differential::ready();
    ensure!(until(READY_TIMEOUT, || is_served(&ready)), "{ready} was not served within {limit} s");
    let head = |before: &[Step]| {
        let before: Vec<Value> = prelude.iter().chain(before).map(request).collect();
        json!({"version": version, "seed": SEED, "ready": ready, "before": before})
    };
    std::fs::create_dir_all(folder)?;
    for admission::AdmissionGroup { group, configurations, markers } in admission::groups() {
        if !is_wanted(&group) {
            continue;
        }
        recorder.prepare(&configurations)?;
        let mut head = head(&configurations);
        head["webhooks"] = json!({
            "address": admission::WEBHOOKS, "refusing": admission::REFUSING,
            "authority": admission::AUTHORITY, "answers": admission::answers(),
        });
        for marker in &markers {
            recorder.wait_for(marker)?;
        }
        let marked = |marker: &admission::Marker| {
            let mut line = request(&marker.step);
            line["text"] = marker.text.into();
            line
        };
        head["markers"] = markers.iter().map(marked).collect();
        recorder.write(folder, &head, &group)?;
    }
    let head = head(&[]);
    for group in differential::groups(SEED)?.iter().filter(|group| is_wanted(group)) {
        recorder.write(folder, &head, group)?;
    }
    Ok(())
}

fn main() -> anyhow::Result<()> {
    let mut arguments = std::env::args().skip(1);
    let mut next = || arguments.next().context(USAGE);
    let first = next()?;
    let against = if first == "--against" { Some(next()?) } else { None };
    let folder = PathBuf::from(next()?);
    let groups: Vec<String> = arguments.collect();
    prereq::ensure(&[prereq::CERTIFICATES])?;

    let dir = std::env::temp_dir().join(format!("differential-{}", std::process::id()));
    let server = match against {
        Some(programs) => {
            let programs = apiserver::programs(Path::new(&programs), apiserver::PROGRAMS)?;
            Some(KubeApiserver::local(&programs, &dir, &[])?)
        }
        None => None,
    };
    let kubeconfig = server.as_ref().map_or(Path::new(&first), |server| server.kubeconfig.as_path());
    let recorder = Recorder::new(Api::open(kubeconfig)?, &dir)?;
    let result = record(&recorder, &folder, |group| {
        groups.is_empty() || groups.iter().any(|name| group.name.starts_with(name))
    });
    let has_logs = server.is_some();
    drop(server);
    if result.is_err() && has_logs {
        return result
            .with_context(|| format!("the logs of etcd and kube-apiserver are in {}", dir.display()));
    }
    let _ = std::fs::remove_dir_all(&dir);
    result
}
