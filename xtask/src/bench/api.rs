//! The API server under load, alone or compared with kube-apiserver in the same run.

use std::collections::BTreeMap;
use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::json;

use super::scratch::Scratch;
use super::{BenchContext, Figure, Goal, results};
use crate::at_end::AtEnd;
use crate::cluster::{Config, up};
use crate::kubernetes;
use crate::kubernetes::apiserver::{KubeApiserver, PROGRAMS};
use crate::layout::Layout;
use crate::prereq;
use crate::proc::{self, Process};
use crate::run::command;
use crate::ui::Step;
use crate::webhooks::WebhookServer;

pub(super) fn run(context: &BenchContext<'_>, figures: &mut Vec<Figure>) -> Result<()> {
    let programs = context.against.map(|folder| kubernetes::programs(folder, PROGRAMS)).transpose()?;
    prereq::ensure(&[prereq::BUILD, prereq::CERTIFICATES])?;
    context.selection.build_binaries(context.layout)?;
    context.selection.build_generators(context.layout)?;
    let scratch = Scratch::new(context.layout, "api")?;
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    let outcome = measure(context.layout, programs.as_deref(), &scratch.dir, &mut ours, &mut theirs);
    figures.extend(compare(ours, &theirs));
    outcome
}

/// Measures Skep's server, and then the other one if there are `programs` of it.
fn measure(
    layout: &Layout,
    programs: Option<&Path>,
    dir: &Path,
    ours: &mut Vec<Figure>,
    theirs: &mut Vec<Figure>,
) -> Result<()> {
    let review = json!({
        "kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1",
        // The warning shows the client that the webhook was called.
        "response": {"allowed": true, "warnings": ["allowed"]},
    });
    let webhook = WebhookServer::start([("/allow".to_owned(), review)].into(), &dir.join("webhook"))?;
    {
        let server = SkepServer::start(layout, &dir.join("skep"))?;
        let (name, kubeconfig) = (up::SERVER, server.config.kubeconfig());
        load(layout, name, &kubeconfig, &webhook, &[server.process], ours).with_context(|| {
            format!("the last message of {name}: {}", proc::last_message(&server.config.log(name)))
        })?;
    }
    let Some(programs) = programs else { return Ok(()) };
    let server = KubeApiserver::local(programs, &dir.join("other"), &[])?;
    load(layout, "kube-apiserver and etcd", &server.kubeconfig, &webhook, &server.processes(), theirs)
        .with_context(|| server.hint())
}

/// Skep's results, kube-apiserver's, and their ratios. A result of Skep that the other lacks stands alone.
fn compare(ours: Vec<Figure>, theirs: &[Figure]) -> Vec<Figure> {
    let theirs: BTreeMap<&str, &Figure> = theirs.iter().map(|figure| (&*figure.name, figure)).collect();
    let mut figures = Vec::new();
    for own in ours {
        let Some(other) = theirs.get(&*own.name) else {
            figures.push(own);
            continue;
        };
        let ratio = Figure::new(&format!("{}: ratio", own.name), own.value / other.value, "", Goal::None);
        let is_ratio = own.unit.is_empty();
        figures.push(Figure { name: format!("{}: theirs", own.name), ..(*other).clone() });
        figures.push(Figure { name: format!("{}: ours", own.name), ..own });
        if !is_ratio {
            figures.push(ratio);
        }
    }
    figures
}

/// Measures a server under load, and adds the results to `figures`.
fn load(
    layout: &Layout,
    name: &str,
    kubeconfig: &Path,
    webhook: &WebhookServer,
    processes: &[Process],
    figures: &mut Vec<Figure>,
) -> Result<()> {
    let step = Step::begin(format!("measuring {name} under load"));
    let mut bench = command(super::generator(layout, "api"));
    bench.arg(kubeconfig).arg(format!("https://{}/allow", webhook.address)).arg(&webhook.authority);
    bench.args(processes.iter().map(|process| process.pid.to_string()));
    results::read(&mut bench, figures, || {})?;
    step.done("");
    Ok(())
}

/// A `skep-server`, ended when this is dropped, or when SIGINT or SIGTERM ends this process.
pub(super) struct SkepServer {
    pub(super) config: Config,
    pub(super) process: Process,
    _end: AtEnd,
}

impl SkepServer {
    pub(super) fn start(layout: &Layout, dir: &Path) -> Result<Self> {
        Self::with(layout, Config { name: "bench".into(), ..Config::new(dir)? })
    }

    /// Starts the server of `config` on a free port of the loopback address.
    pub(super) fn with(layout: &Layout, config: Config) -> Result<Self> {
        let config =
            Config { secure_port: skep_testing::port::reserve(), server_ip: Ipv4Addr::LOCALHOST, ..config };
        for folder in ["logs", "pids"] {
            fs::create_dir_all(config.dir.join(folder))?;
        }
        // Also while it starts, which takes up to two minutes.
        let file = config.pid_file(&config.server(1).name);
        let end = AtEnd::new(move || Process::read(&file).ok().flatten().into_iter().for_each(up::end))?;
        let process = up::start_server(&config, layout)?;
        Ok(SkepServer { config, process, _end: end })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::floors;

    #[test]
    fn ratios_are_compared_with_their_floors() {
        let figure = |name: &str, value| Figure::new(name, value, "µs", Goal::None);
        let ours = vec![figure("CPU time per get, 64 clients", 9.0), figure("get, 64 clients", 3.0)];
        let theirs = [figure("CPU time per get, 64 clients", 100.0), figure("get, 64 clients", 1.0)];
        let figures = floors::applied("api", compare(ours, &theirs));
        assert_eq!(figures.len(), 6);
        assert_eq!((figures[2].value, figures[2].met), (0.09, None));
        assert_eq!((figures[5].value, figures[5].met), (3.0, Some(false)));
    }

    #[test]
    fn results_remain_when_the_other_server_fails() {
        let ours =
            vec![Figure::new("get", 3.0, "1/s", Goal::None), Figure::new("list", 2.0, "ms", Goal::None)];
        let figures = compare(ours.clone(), &ours[..1]);
        let names: Vec<&str> = figures.iter().map(|figure| figure.name.as_str()).collect();
        assert_eq!(names, ["get: theirs", "get: ours", "get: ratio", "list"]);
    }

    #[test]
    fn own_ratios_are_compared_with_nothing_else() {
        let figure = |value| Figure::new("create beside others", value, "", Goal::None);
        let figures = compare(vec![figure(1.04)], &[figure(2.0)]);
        let met: Vec<_> = figures.iter().map(|figure| (figure.value, figure.met)).collect();
        assert_eq!(met, [(2.0, None), (1.04, None)]);
    }
}
