//! Processes of `skep-bench-dataplane` in the network namespace and cgroup of a pod.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use crate::kernel;
use crate::run::command;

/// Port of the server, and of the Service.
pub(super) const PORT: u16 = 80;

/// A process in a pod, ended when dropped.
pub(super) struct Worker {
    child: Child,
    stdin: ChildStdin,
    stdout: BufReader<ChildStdout>,
    /// Address of the Service.
    service: String,
}

impl Worker {
    /// Starts `program` in the role `server` or `client`, in the pod that has the process `pid`.
    pub(super) fn start(program: &Path, role: &str, pid: i32, service: &str) -> Result<Self> {
        let mount = kernel::mounted("cgroup2").context("cgroup2 is not mounted")?;
        let cgroups = fs::read_to_string(format!("/proc/{pid}/cgroup")).context("the pod has exited")?;
        let cgroup = cgroups.lines().find_map(|line| line.strip_prefix("0::/"));
        let cgroup = mount.join(cgroup.context("the pod has no cgroup")?);
        let mut inside = command("nsenter");
        inside.arg(format!("--net=/proc/{pid}/ns/net")).arg(program).arg(role);
        inside.arg(cgroup.join("cgroup.procs")).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = inside.spawn().with_context(|| format!("cannot start the {role}"))?;
        let (Some(stdin), Some(stdout)) = (child.stdin.take(), child.stdout.take()) else {
            bail!("the {role} has no pipes")
        };
        let mut worker =
            Worker { child, stdin, stdout: BufReader::new(stdout), service: format!("{service}:{PORT}") };
        let first = worker.line()?;
        ensure!(first == "ready", "the {role} did not start: {first:?}");
        Ok(worker)
    }

    fn line(&mut self) -> Result<String> {
        let mut line = String::new();
        self.stdout.read_line(&mut line)?;
        Ok(line.trim_end().to_owned())
    }

    /// The rate of a metric through the Service.
    pub(super) fn rate(&mut self, metric: &str, window: Duration) -> Result<f64> {
        writeln!(self.stdin, "{metric} {} {}", self.service, window.as_millis())?;
        let line = self.line()?;
        if let Some(error) = line.strip_prefix("! ") {
            bail!("{metric}: {error}");
        }
        let sample: Value =
            serde_json::from_str(&line).with_context(|| format!("the client printed {line:?}"))?;
        sample["rate"].as_f64().context("a sample without a rate")
    }

    /// Whether the Service can be reached.
    pub(super) fn responds(&mut self) -> bool {
        self.rate("connections", Duration::from_millis(1)).is_ok()
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
