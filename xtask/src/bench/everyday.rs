//! What people wait for with kubectl, on a node of Skep and on one of Kubernetes' own programs. Both run at once and take turns.
//!
//! Each task also gives kubectl's own CPU time, which no cluster can save, and that of Skep's server and agent.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;
use nix::time::clock_getcpuclockid;
use nix::unistd::Pid;
use serde_json::{Value, json};

use super::scratch::{Scratch, kill_at_end};
use super::{BenchContext, Figure, Goal, median};
use crate::cluster::containerd::{self, DEMO_IMAGE};
use crate::cluster::program::{AGENT, process_name};
use crate::cluster::{Config, down, new, up};
use crate::conformance::images::{self, Content};
use crate::kubernetes::{self, plain};
use crate::prereq;
use crate::proc::Process;
use crate::run::{captured, command};
use crate::ui::Step;

const ROUNDS: usize = 3;
/// Bytes of the two files.
const SMALL: u64 = 1 << 10;
const LARGE: u64 = 64 << 20;
const IMAGE: &str = "localhost/skep-bench-everyday:1";
const CONTENT: &[Content] = &[
    Content::Package("bin/busybox", "/bin/busybox"),
    Content::Link("/bin/tar", "busybox"),
    Content::Link("/bin/test", "busybox"),
    Content::Empty("/tmp"),
];

/// What can be measured.
#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
enum Part {
    /// exec, logs, cp and port-forward.
    Streams,
    /// Jobs, rolling updates, custom objects and deletion.
    Objects,
}

/// What a user does.
#[derive(Clone, Copy)]
enum Work {
    /// Runs kubectl with each of these lines.
    Run(&'static [&'static str]),
    /// Runs it with this line, which leaves this many bytes in the file `out`. That is also its standard output.
    Fetch(&'static str, u64),
    /// Forwards a port, and downloads a file of this size several times, each on a new connection.
    Forward(&'static str, u64, usize),
}
use Work::{Fetch, Forward, Run};

/// Name, repetitions in a round, and work. A task without a name prepares the next ones.
type Task = (&'static str, usize, Work);

/// They run once in each cluster.
const SETUP: Work = Run(&[
    "create -f setup.json",
    "wait --for=condition=Ready pod/box --timeout=300s",
    "wait --for=jsonpath={.status.phase}=Succeeded pod/logs --timeout=300s",
    "cp small box:/tmp/small",
    "cp large box:/tmp/large",
]);

#[rustfmt::skip]
const STREAMS: &[Task] = &[
    ("exec", 5, Fetch("exec box -- busybox echo", 1)),
    ("exec, 64 MiB of output", 1, Fetch("exec box -- busybox cat /tmp/large", LARGE)),
    ("logs, 10 lines", 5, Fetch("logs logs -c few", 21)),
    ("logs, 100,000 lines", 1, Fetch("logs logs -c many", 588_895)),
    ("cp to a pod, 1 KiB", 3, Run(&["cp small box:/tmp/small"])),
    ("cp to a pod, 64 MiB", 1, Run(&["cp large box:/tmp/large"])),
    ("cp from a pod, 1 KiB", 3, Fetch("cp box:tmp/small out", SMALL)),
    ("cp from a pod, 64 MiB", 1, Fetch("cp box:tmp/large out", LARGE)),
    ("port-forward, 1 connection", 3, Forward("small", SMALL, 1)),
    ("port-forward, 100 connections", 1, Forward("small", SMALL, 100)),
    ("port-forward, 64 MiB", 1, Forward("large", LARGE, 1)),
];

#[rustfmt::skip]
const OBJECTS: &[Task] = &[
    ("", 1, Run(&["create namespace work", "-n work wait --for=create serviceaccount/default"])),
    ("Job, 1 pod", 1, Run(&["-n work create -f job-1.json", "-n work wait --for=condition=Complete job/of-1 --timeout=300s"])),
    ("Job, 10 pods", 1, Run(&["-n work create -f job-10.json", "-n work wait --for=condition=Complete job/of-10 --timeout=300s"])),
    ("", 1, Run(&["-n work create -f deployments.json", "-n work rollout status deployment --timeout=300s"])),
    ("rolling update, 1 pod", 1, Run(&["-n work set env deployment/of-1 A=1", "-n work rollout status deployment/of-1 --timeout=300s"])),
    ("rolling update, 10 pods", 1, Run(&["-n work set env deployment/of-10 A=1", "-n work rollout status deployment/of-10 --timeout=300s"])),
    ("custom objects, apply 1", 1, Run(&["-n work apply -f notes-1.json"])),
    ("custom objects, apply 200", 1, Run(&["-n work apply -f notes-200.json"])),
    ("custom objects, get 200", 3, Run(&["-n work get notes"])),
    ("", 1, Run(&["-n work create -f pod.json", "-n work wait --for=condition=Ready pod/single --timeout=300s"])),
    ("deletion of a pod", 1, Run(&["-n work delete pod single --timeout=300s"])),
    ("deletion of a namespace", 1, Run(&["delete namespace work --timeout=300s"])),
];

pub(super) fn run(context: &BenchContext<'_>, figures: &mut Vec<Figure>) -> Result<()> {
    let BenchContext { layout, against, selection, .. } = *context;
    let of_part = |part| if part == Part::Streams { STREAMS } else { OBJECTS };
    let tasks: Vec<&Task> = selection.parts(|_: &Part| true)?.into_iter().flat_map(of_part).collect();
    let programs = against.context(kubernetes::NO_FOLDER)?;
    let programs = kubernetes::folder_with(programs, &[kubernetes::PROGRAMS, &["kubectl"]].concat())?;
    prereq::kernel_ready()?;
    selection.build(layout)?;
    let image = layout.target.join("bench-everyday/image");
    let image = images::from_packages(IMAGE, &["busybox-static"], CONTENT, &image)?;
    let scratch = Scratch::new(layout, "everyday")?;
    write_inputs(&scratch.dir)?;
    let configure =
        |name| new::cluster(&scratch.dir.join(name), name, Some((1, 1)), None, |one| Ok(one.ipv4_only()));
    let compare = |theirs: &Config, _: &_| {
        let ours = configure("bench")?;
        let _removal = down::at_end(&ours)?;
        up::up(&ours, layout)?;
        let kubectl = programs.join("kubectl");
        let users =
            [&ours, theirs].map(|config| User { kubectl: kubectl.clone(), dir: &scratch.dir, config });
        for user in &users {
            containerd::import(user.config, std::slice::from_ref(&image))?;
            user.work(SETUP)?;
        }
        measure(&users, &tasks, selection.rounds.unwrap_or(ROUNDS), figures)
    };
    plain::with(layout, &programs, || configure("kube"), compare)
}

/// `users` has that of Skep first.
fn measure(users: &[User<'_>; 2], tasks: &[&Task], rounds: usize, figures: &mut Vec<Figure>) -> Result<()> {
    let skep = users[0].config;
    let mut results = vec![(Vec::new(), Vec::new()); tasks.len()];
    for round in 0..rounds {
        let step = Step::begin(format!("round {} of {rounds}", round + 1));
        for ((name, repetitions, work), (pairs, used)) in tasks.iter().zip(&mut results) {
            step.note(name);
            let mut times = [Vec::new(), Vec::new()];
            for side in (round..round + 2 * repetitions).map(|turn| turn % 2) {
                let (before, begun) = (cpu_times(skep)?, Instant::now());
                users[side].work(*work).with_context(|| ["Skep", "Kubernetes"][side])?;
                times[side].push(begun.elapsed().as_secs_f64() * 1e3);
                used.extend((side == 0).then_some([before, cpu_times(skep)?]));
            }
            pairs.push(times.map(median));
        }
        step.done("");
    }
    let named = || tasks.iter().map(|task| task.0).zip(&results).filter(|(name, _)| !name.is_empty());
    figures
        .extend(named().flat_map(|(name, (pairs, _))| Figure::comparison(name, "Kubernetes", "ms", pairs)));
    for (name, (_, used)) in named() {
        for (at, of) in ["kubectl", "server and agent"].into_iter().enumerate() {
            let time = median(used.iter().map(|[before, after]| after[at] - before[at]).collect());
            figures.push(Figure::new(&format!("{name}: CPU time of {of}"), time, "ms", Goal::None));
        }
    }
    Ok(())
}

/// Milliseconds of CPU time of the child processes that have ended, and of Skep's server and agent.
fn cpu_times(skep: &Config) -> Result<[f64; 2]> {
    let children = getrusage(UsageWho::RUSAGE_CHILDREN)?;
    let of = |name: &str| -> Result<f64> {
        let process = Process::read(&skep.pid_file(name))?.with_context(|| format!("{name} does not run"))?;
        Ok(clock_getcpuclockid(Pid::from_raw(process.pid))?.now()?.num_microseconds() as f64)
    };
    let own = of(&skep.server(1).name)? + of(&process_name(AGENT.name, skep.node("1")?))?;
    Ok([(children.user_time() + children.system_time()).num_microseconds() as f64 / 1e3, own / 1e3])
}

/// Somebody with kubectl and a cluster.
struct User<'a> {
    kubectl: PathBuf,
    /// The folder with the inputs.
    dir: &'a Path,
    config: &'a Config,
}

impl User<'_> {
    fn kubectl(&self, line: &str) -> Command {
        let mut kubectl = command(&self.kubectl);
        kubectl.current_dir(self.dir).args(line.split(' '));
        kubectl
            .env("KUBECONFIG", self.config.kubeconfig())
            .env("KUBECACHEDIR", self.config.dir.join("cache"));
        kubectl.env("NO_PROXY", "*").env("no_proxy", "*");
        kubectl
    }

    fn work(&self, work: Work) -> Result<()> {
        match work {
            Run(lines) => lines.iter().try_for_each(|line| captured(&mut self.kubectl(line)).map(drop)),
            Fetch(line, bytes) => {
                let out = self.dir.join("out");
                captured(self.kubectl(line).stdout(File::create_new(&out)?))?;
                let found = out.metadata()?.len();
                ensure!(found == bytes, "kubectl {line}: {found} bytes instead of {bytes}");
                Ok(fs::remove_file(out)?)
            }
            Forward(file, bytes, connections) => self.forward(file, bytes, connections),
        }
    }

    fn forward(&self, file: &str, bytes: u64, connections: usize) -> Result<()> {
        let mut kubectl = self.kubectl("port-forward box :80").stdout(Stdio::piped()).spawn()?;
        let _end = Process::now(kubectl.id().try_into()?).map(kill_at_end).transpose()?;
        let mut lines = BufReader::new(kubectl.stdout.take().context("kubectl has no output")?).lines();
        let line = lines.next().context("kubectl port-forward has failed")??;
        let address = line.split(' ').nth(2).with_context(|| format!("no address in {line:?}"))?;
        for _ in 0..connections {
            let mut stream = TcpStream::connect(address)?;
            stream.set_read_timeout(Some(Duration::from_secs(60)))?;
            stream.write_all(format!("GET /{file} HTTP/1.0\r\n\r\n").as_bytes())?;
            let mut response = BufReader::with_capacity(1 << 16, stream);
            response.by_ref().lines().map_while(Result::ok).find(String::is_empty);
            // Not until the end of the connection, which containerd delays by a second.
            let found = io::copy(&mut response.take(bytes), &mut io::sink())?;
            ensure!(found == bytes, "kubectl port-forward: {found} bytes instead of {bytes}");
        }
        kubectl.kill()?;
        Ok(kubectl.wait().map(drop)?)
    }
}

/// Writes the files that the tasks name.
fn write_inputs(dir: &Path) -> Result<()> {
    for (name, bytes) in [("small", SMALL), ("large", LARGE)] {
        io::copy(&mut File::open("/dev/urandom")?.take(bytes), &mut File::create(dir.join(name))?)?;
    }
    let object = |version: &str, kind: &str, name: &str, spec: Value| json!({"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec});
    let demo = |name: &str, line: &str| json!({"name": name, "image": DEMO_IMAGE, "args": Vec::from_iter(line.split(' '))});
    let once = |containers: &[Value]| json!({"restartPolicy": "Never", "containers": containers});
    let job = |pods: u32| {
        let spec = json!({"completions": pods, "parallelism": pods, "template": {"spec": once(&[demo("c", "exit")])}});
        object("batch/v1", "Job", &format!("of-{pods}"), spec)
    };
    let deployment = |pods: u32| {
        let labels = json!({"pods": pods.to_string()});
        let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [demo("c", "serve")]}});
        let spec = json!({"replicas": pods, "selector": {"matchLabels": labels}, "template": template});
        object("apps/v1", "Deployment", &format!("of-{pods}"), spec)
    };
    let note = |number| {
        object("example.com/v1", "Note", &format!("note-{number}"), json!({"text": "a".repeat(500)}))
    };
    let spec = json!({"type": "object", "properties": {"text": {"type": "string"}}});
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}});
    let definition = json!({
        "group": "example.com", "scope": "Namespaced", "names": {"kind": "Note", "plural": "notes"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
    });
    let server = json!({"name": "c", "image": IMAGE, "command": ["busybox", "httpd", "-f", "-h", "/tmp"]});
    let logs = [("few", 10), ("many", 100_000)].map(|(name, lines)| {
        // containerd 1.6.20 drops the output that it has not read when a container exits.
        let script = format!("busybox seq {lines}; busybox sleep 3");
        json!({"name": name, "image": IMAGE, "command": ["busybox", "sh", "-c", script]})
    });
    let setup = vec![
        object("apiextensions.k8s.io/v1", "CustomResourceDefinition", "notes.example.com", definition),
        object("v1", "Pod", "box", once(&[server])),
        object("v1", "Pod", "logs", once(&logs)),
    ];
    for (name, items) in [
        ("setup", setup),
        ("job-1", vec![job(1)]),
        ("job-10", vec![job(10)]),
        ("deployments", vec![deployment(1), deployment(10)]),
        ("notes-1", vec![note(0)]),
        ("notes-200", (1..=200).map(note).collect()),
        ("pod", vec![object("v1", "Pod", "single", once(&[demo("c", "serve")]))]),
    ] {
        let list = json!({"apiVersion": "v1", "kind": "List", "items": items});
        fs::write(dir.join(format!("{name}.json")), list.to_string())?;
    }
    Ok(())
}
