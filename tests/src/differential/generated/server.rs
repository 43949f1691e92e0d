//! A server that gets generated requests.

use super::outcome::NO_RESPONSE;
use super::probe::ADMINISTRATOR;
use super::samples::{Sample, samples};
use super::{Known, Outcome, Probe};
use crate::differential::{APPLY, JSON, prelude, ready};
use crate::until;
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use xtask::api::{Api, ApiResponse, condition};
use xtask::at_end::AtEnd;
use xtask::cluster::up;
use xtask::{proc, run};

/// Time limit until a server is ready, and until it knows of an object.
const TIMEOUT: Duration = Duration::from_secs(120);
/// The field manager of the stored objects, so that an apply can remove their fields.
const MANAGER: &str = "fieldManager=samples";
/// Conditions that the servers set on new objects of a kind.
const SETTLED: &[(&str, &str)] =
    &[("CustomResourceDefinition", "Established"), ("FlowSchema", "Dangling"), ("APIService", "Available")];

/// `skep-server` without controllers and scheduler, which ends when this is dropped.
pub struct Skep {
    /// Kubeconfig of its administrator.
    pub kubeconfig: PathBuf,
    _end: AtEnd,
}

impl Skep {
    /// Starts the program on the loopback address, with its files in `dir`.
    ///
    /// # Errors
    /// When it writes no kubeconfig in time.
    pub fn start(program: &Path, dir: &Path) -> Result<Self> {
        let port = skep_testing::port::reserve();
        let (data, log) = (dir.join("skep"), dir.join("skep.log"));
        let mut command = run::command(program);
        command.arg("--data-dir").arg(&data).arg(format!("--secure-port={port}"));
        command.args([
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--controllers=",
            "--cluster-dns=",
        ]);
        command.args(["--scheduler=false", "--local-volumes=false", "--external-ip-ranges=0.0.0.0/0,::/0"]);
        let process = proc::daemon(&command, &log)?;
        let skep =
            Skep { kubeconfig: data.join("admin.kubeconfig"), _end: AtEnd::new(move || up::end(process))? };
        let _ = until(TIMEOUT, || skep.kubeconfig.exists() || !process.alive());
        ensure!(
            skep.kubeconfig.exists(),
            "{} did not start: {}",
            program.display(),
            proc::last_message(&log)
        );
        Ok(skep)
    }
}

/// Sends a request again if it got no response: a server may close a connection after it has refused a request without reading its body.
fn twice(send: impl Fn() -> Result<ApiResponse>) -> Result<ApiResponse> {
    send().or_else(|_| send())
}

/// A server that has stored the samples.
pub struct Server {
    api: Api,
    /// Its version, such as `v1.34.3`.
    pub version: String,
    samples: BTreeMap<String, Sample>,
    /// Stored objects by path, and by the name of a sample what its creation returns.
    objects: BTreeMap<String, Value>,
}

impl Server {
    /// Stores the samples in a new server. Those of kinds that it lacks are left out.
    ///
    /// # Errors
    /// When it is not ready in time, or refuses a sample.
    pub fn prepare(kubeconfig: &Path) -> Result<Self> {
        let api = Api::open(kubeconfig)?;
        let wait = |path: &str, is_done: &dyn Fn(&Value) -> bool| -> Result<()> {
            let check = || {
                api.get(path).is_ok_and(|got| got.status == 200 && is_done(&got.json().unwrap_or_default()))
            };
            ensure!(until(TIMEOUT, check), "{path} was not ready within {} s", TIMEOUT.as_secs());
            Ok(())
        };
        wait("/readyz", &|_| true)?;
        for step in prelude()? {
            api.create(&step.path, &step.body)?.success().context(step.path)?;
        }
        wait(&ready(), &|_| true)?;
        let mut all = BTreeMap::new();
        for sample in samples()? {
            if let Some(path) = sample.stored_at()
                && api.get(&sample.collection)?.status == 200
            {
                let (target, body) = (format!("{path}?{MANAGER}"), sample.example.object.to_string());
                // Admission of kube-apiserver learns of namespaces, accounts and classes a little later.
                let mut stored = Ok(Value::Null);
                let _ = until(Duration::from_secs(10), || {
                    stored = api
                        .request(http::Method::PATCH, &target, APPLY, body.clone().into())
                        .and_then(|got| got.success());
                    stored.is_ok()
                });
                stored.with_context(|| path.clone())?;
                for (subresource, patch) in &sample.states {
                    api.merge(&format!("{path}/{subresource}?{MANAGER}"), patch)?
                        .success()
                        .with_context(|| path.clone())?;
                }
                if let Some((_, last)) = SETTLED.iter().find(|(kind, _)| sample.example.gvk.kind == *kind) {
                    wait(&path, &|object| {
                        condition(object, last)
                            .is_some_and(|status| status == "True" || *last != "Established")
                    })?;
                }
            }
            all.insert(sample.example.name.clone(), sample);
        }
        let version = api.get("/version")?.success()?["gitVersion"].as_str().unwrap_or_default().to_owned();
        Ok(Server { api, version, samples: all, objects: BTreeMap::new() })
    }

    /// The object at a path as it was first read, without its field managers; `null` if there is none.
    ///
    /// # Errors
    /// When the server does not answer.
    pub fn object(&mut self, path: &str) -> Result<Value> {
        if !self.objects.contains_key(path) {
            let mut object = twice(|| self.api.get(path))?.success().unwrap_or_default();
            if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
                metadata.remove("managedFields");
            }
            self.objects.insert(path.to_owned(), object);
        }
        Ok(self.objects[path].clone())
    }

    /// What the server makes of a sample without edits; the sample itself if it is refused.
    fn created(&mut self, name: &str) -> Result<Value> {
        if !self.objects.contains_key(name) {
            let sample = &self.samples[name];
            let path = format!("{}?dryRun=All", sample.collection);
            let created = twice(|| self.api.create(&path, &sample.new_object()))?;
            self.objects.insert(name.to_owned(), created.success().unwrap_or_else(|_| sample.new_object()));
        }
        Ok(self.objects[name].clone())
    }

    /// Sends a request; a write as a dry run.
    ///
    /// # Errors
    /// When the server no longer answers any request, or the sample does not exist.
    pub fn send(&mut self, probe: &Probe, known: &Known) -> Result<Outcome> {
        let (base, unchanged) = match probe.base.as_str() {
            "-" => (Value::Null, None),
            "." => (self.object(&probe.path)?, None),
            path if path.starts_with('/') => (self.object(path)?, None),
            name => {
                let new = self
                    .samples
                    .get(name)
                    .with_context(|| format!("no sample is named {name}"))?
                    .new_object();
                let is_edited = probe.edits.as_ref().is_some_and(|edits| !edits.is_empty());
                (new, is_edited.then(|| self.created(name)).transpose()?)
            }
        };
        let (media, body) = match probe.body(&base) {
            Ok(body) => (probe.media_type(), body),
            // A value that protobuf cannot express.
            Err(_) => (JSON, Probe { format: "json", ..probe.clone() }.body(&base)?),
        };
        let query = match (probe.method.as_str(), media) {
            ("GET" | "HEAD", _) => "limit=1&timeoutSeconds=1".to_owned(),
            (_, APPLY) => format!("dryRun=All&force=true&{MANAGER}"),
            _ => "dryRun=All".to_owned(),
        };
        let api = match probe.user.as_str() {
            ADMINISTRATOR => self.api.clone(),
            node if node.starts_with("system:node:") => self.api.impersonating(node, &["system:nodes"]),
            user => self.api.impersonating(user, &[]),
        };
        let (method, path) = (probe.method.parse::<http::Method>()?, format!("{}?{query}", probe.path));
        let (code, body) = match twice(|| api.request(method.clone(), &path, media, body.clone())) {
            Ok(response) => (response.status, response.json().unwrap_or_default()),
            Err(error) => {
                self.api.get("/version").with_context(|| format!("after {probe}: {error:#}"))?;
                (NO_RESPONSE, Value::Null)
            }
        };
        let unchanged = probe.edits.as_ref().map(|_| unchanged.as_ref().unwrap_or(&base));
        Ok(Outcome::of(code, &body, unchanged, known))
    }
}
