//! Runs an unmodified kubectl.

use std::ffi::OsStr;
use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use xtask::run::{command, wrapped};

use crate::TestCluster;

/// Result of a command.
#[derive(Debug)]
pub struct Output {
    /// Exit code; `None` if a signal ended it.
    pub code: Option<i32>,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

impl From<std::process::Output> for Output {
    fn from(output: std::process::Output) -> Self {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Output { code: output.status.code(), stdout: text(&output.stdout), stderr: text(&output.stderr) }
    }
}

impl TestCluster {
    /// Sets the kubectl to run from now on.
    pub fn use_kubectl(&mut self, kubectl: PathBuf) {
        self.kubectl = kubectl;
    }

    fn kubectl_command(&self, arguments: &[&str]) -> Command {
        let mut command = command(&self.kubectl);
        command.args(arguments).env("KUBECONFIG", self.config.kubeconfig()).env("HOME", &self.config.dir);
        command.current_dir(&self.config.dir);
        command
    }

    /// Runs kubectl, with `input` on standard input.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn kubectl_with(&self, arguments: &[&str], input: &str) -> Result<Output> {
        self.kubectl_in(&[], arguments, input)
    }

    /// As [`TestCluster::kubectl_with`], with additional environment variables.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn kubectl_in(
        &self,
        environment: &[(&str, &str)],
        arguments: &[&str],
        input: &str,
    ) -> Result<Output> {
        let mut command = self.kubectl_command(arguments);
        command.envs(environment.iter().copied());
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .context("kubectl")?;
        let mut stdin = child.stdin.take().context("stdin")?;
        let input = input.to_owned();
        // In parallel, because kubectl may write output before it has read all input. The write fails if kubectl ends early.
        let writer = std::thread::spawn(move || stdin.write_all(input.as_bytes()));
        let output = child.wait_with_output()?;
        let _ = writer.join();
        Ok(output.into())
    }

    /// Runs kubectl, which must succeed without a warning; returns its standard output.
    ///
    /// # Errors
    /// When it fails or writes to standard error.
    pub fn kubectl(&self, arguments: &[&str]) -> Result<String> {
        self.kubectl_input(arguments, "")
    }

    /// [`TestCluster::kubectl`] with `input` on standard input.
    ///
    /// # Errors
    /// When it fails or writes to standard error.
    pub fn kubectl_input(&self, arguments: &[&str], input: &str) -> Result<String> {
        let output = self.kubectl_with(arguments, input)?;
        let what = arguments.join(" ");
        ensure!(output.code == Some(0), "kubectl {what}: {output:#?}");
        ensure!(output.stderr.is_empty(), "kubectl {what} warned: {}", output.stderr);
        Ok(output.stdout)
    }

    /// Runs `kubectl apply -f -` with an object.
    ///
    /// # Errors
    /// When it fails or writes to standard error.
    pub fn apply(&self, object: &Value) -> Result<String> {
        self.kubectl_input(&["apply", "-f", "-"], &object.to_string())
    }

    /// Runs a shell script in which `kubectl` and `kubectl skep` use this cluster. Its standard error is part of its standard output.
    ///
    /// # Errors
    /// When the shell cannot be started.
    pub fn shell(&self, script: &str) -> Result<Output> {
        let script = format!("exec 2>&1; PATH=$1:$PATH; kubectl() {{ command \"$0\" \"$@\"; }}\n{script}");
        let bin = self.layout.bin();
        let arguments = [OsStr::new("-c"), OsStr::new(&script), self.kubectl.as_os_str(), bin.as_os_str()];
        let mut shell = wrapped(Command::new("sh"), arguments, &self.kubectl_command(&[]));
        Ok(shell.stdin(Stdio::null()).output().context("sh")?.into())
    }

    /// Starts kubectl in the background, with its output in `file` of the cluster's directory.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn kubectl_background(&self, arguments: &[&str], file: &str) -> Result<Child> {
        self.kubectl_background_in(&[], arguments, file)
    }

    /// As [`TestCluster::kubectl_background`], with additional environment variables.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn kubectl_background_in(
        &self,
        environment: &[(&str, &str)],
        arguments: &[&str],
        file: &str,
    ) -> Result<Child> {
        let out = File::create(self.config.dir.join(file))?;
        let errors = File::create(self.config.dir.join(format!("{file}.err")))?;
        self.kubectl_command(arguments)
            .envs(environment.iter().copied())
            .stdin(Stdio::null())
            .stdout(out)
            .stderr(errors)
            .spawn()
            .context("kubectl")
    }

    /// Runs kubectl on a terminal, which script(1) provides, and types `input`; returns the terminal's output.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn kubectl_terminal(&self, arguments: &[&str], input: &str) -> Result<Output> {
        let kubectl = self.kubectl.display().to_string();
        let words = std::iter::once(kubectl.as_str()).chain(arguments.iter().copied());
        let line = words.map(|word| format!("'{word}'")).collect::<Vec<_>>().join(" ");
        let arguments = ["--quiet", "--return", "--command", &line, "/dev/null"].map(OsStr::new);
        let mut script = wrapped(Command::new("script"), arguments, &self.kubectl_command(&[]));
        script.env("TERM", "xterm");
        let mut child = script.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        let mut typed = child.stdin.take().context("stdin")?;
        for key in input.lines() {
            // Input before the prompt may be lost when the terminal's mode changes.
            std::thread::sleep(std::time::Duration::from_millis(700));
            writeln!(typed, "{key}")?;
        }
        let output = child.wait_with_output()?;
        drop(typed);
        Ok(output.into())
    }
}
