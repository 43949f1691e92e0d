//! The command line of the OCI runtime, which crun and runc have in common.

use crate::bundle::Bundle;
use crate::error::{Context as _, Error, Result};
use crate::reaper::{self, Child, Expectation};
use crate::stdio::Ends;
use crate::sys;
use containerd_shim_protos::shim::oci::Options;
use nix::errno::Errno;
use nix::sys::stat::{Mode, SFlag, fchmod, makedev, mknod};
use serde::Deserialize;
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};

/// The runtime of one container.
#[derive(Debug)]
pub(crate) struct Runtime {
    pub(crate) options: Options,
    /// containerd's namespace.
    pub(crate) namespace: String,
    pub(crate) id: String,
    pub(crate) bundle: Bundle,
}

/// A file of one call, which is removed when this is dropped.
struct Scratch(PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// A command that has not run yet.
struct Call {
    name: &'static str,
    command: Command,
    log: Scratch,
}

impl Runtime {
    /// Creates the first process, which waits for [`Self::start`].
    pub(crate) async fn create(&self, ends: Ends) -> Result<Child> {
        let mut call = self.call("create");
        call.command.arg("--bundle").arg(&self.bundle.0);
        call.command.args(self.options.no_pivot_root.then_some("--no-pivot"));
        call.command.args(self.options.no_new_keyring.then_some("--no-new-keyring"));
        self.launch(call, ends).await
    }

    pub(crate) async fn start(&self) -> Result {
        self.run(self.call("start"), &[]).await
    }

    /// Starts another process, whose specification is in JSON. crun would leave it containerd's protection from the OOM killer.
    pub(crate) async fn exec(&self, process: &[u8], oom_score: Option<i64>, ends: Ends) -> Result<Child> {
        let (mut call, file) = (self.call("exec"), self.input(process)?);
        call.command.arg("--detach").arg("--process").arg(&file.0);
        oom_score.into_iter().for_each(|score| sys::set_oom_score(&mut call.command, score));
        self.launch(call, ends).await
    }

    /// Sends a signal to all processes of the container.
    pub(crate) async fn kill_all(&self, signal: u32) -> Result {
        let mut call = self.call("kill");
        call.command.arg("--all");
        self.run(call, &[&signal.to_string()]).await
    }

    /// Changes the container's limits, which are in JSON.
    pub(crate) async fn update(&self, resources: &[u8]) -> Result {
        let (mut call, file) = (self.call("update"), self.input(resources)?);
        call.command.arg("--resources").arg(&file.0);
        self.run(call, &[]).await
    }

    pub(crate) async fn set_paused(&self, is_paused: bool) -> Result {
        self.run(self.call(if is_paused { "pause" } else { "resume" }), &[]).await
    }

    /// Kills and removes the container. One that does not exist is no error.
    pub(crate) async fn delete(&self) -> Result {
        let mut call = self.call("delete");
        call.command.arg("--force");
        self.run(call, &[])
            .await
            .or_else(|error| if self.root().join(&self.id).exists() { Err(error) } else { Ok(()) })
    }

    /// Has a folder with the state of each container.
    fn root(&self) -> PathBuf {
        Path::new(or(&self.options.root, "/run/containerd/runc")).join(&self.namespace)
    }

    fn scratch(&self) -> Scratch {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let name = format!("skep-call-{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
        // containerd may have removed the bundle, but the state of all containers is in the folder above.
        let folder = self.bundle.0.ancestors().find(|folder| folder.exists());
        Scratch(folder.unwrap_or(&self.bundle.0).join(name))
    }

    fn input(&self, content: &[u8]) -> Result<Scratch> {
        let file = self.scratch();
        fs::write(&file.0, content).cannot(format_args!("write {}", file.0.display()))?;
        Ok(file)
    }

    fn call(&self, name: &'static str) -> Call {
        let (mut command, log) = (Command::new(or(&self.options.binary_name, "runc")), self.scratch());
        command.arg("--root").arg(self.root()).arg("--log").arg(&log.0).args(["--log-format", "json"]);
        command.args(self.options.systemd_cgroup.then_some("--systemd-cgroup")).arg(name);
        // With it, the runtime would wait until the container reports to containerd's unit.
        command.env_remove("NOTIFY_SOCKET").current_dir("/");
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        // Otherwise it could create a container after containerd has cleaned up behind a killed shim.
        sys::end_with_parent(&mut command);
        Call { name, command, log }
    }

    /// Runs a command that leaves a process to the shim.
    async fn launch(&self, mut call: Call, ends: Ends) -> Result<Child> {
        let (pid_file, expectation) = (self.scratch(), Expectation::new());
        call.command.arg("--pid-file").arg(&pid_file.0);
        let pipes = match ends {
            Ends::Pipes(pipes) => pipes,
            Ends::Terminal(socket) => {
                call.command.arg("--console-socket").arg(socket);
                [None, None, None]
            }
        };
        let [input, output, errors] =
            pipes.map(|pipe| pipe.map_or_else(own_null, Ok).cannot("create a null device in /dev"));
        call.command.stdin(input?).stdout(output?).stderr(errors?);
        self.run(call, &[]).await?;
        let pid = fs::read_to_string(&pid_file.0).cannot("read the id of the new process")?;
        Ok(expectation.fulfil(pid.trim().parse().cannot("read the id of the new process")?))
    }

    async fn run(&self, Call { name, mut command, log }: Call, after_id: &[&str]) -> Result {
        let child = command.arg(&self.id).args(after_id).spawn();
        let child =
            reaper::watch(child.cannot(format_args!("run {}", command.get_program().display()))?.id());
        // It has the process's ends of the pipes.
        drop(command);
        match child.exit.wait().await.status {
            0 => Ok(()),
            status => {
                let message = last_error(&fs::read(&log.0).unwrap_or_default());
                Err(Error::Runtime {
                    command: name,
                    message: message.unwrap_or(format!("exit status {status}")),
                })
            }
        }
    }
}

/// A null device that nothing else uses, because crun gives the streams of a process to its user.
fn own_null() -> io::Result<OwnedFd> {
    let open = |path: &str| File::options().read(true).write(true).open(path).map(OwnedFd::from);
    let path = format!("/dev/.null-{}", std::process::id());
    let _ = fs::remove_file(&path);
    match mknod(&*path, SFlag::S_IFCHR, Mode::empty(), makedev(1, 3)) {
        // Then the owner of the machine's device cannot be changed either.
        Err(Errno::EPERM | Errno::EACCES | Errno::EROFS) => return open("/dev/null"),
        made => made?,
    }
    let null = open(&path);
    fs::remove_file(path)?;
    let null = null?;
    fchmod(&null, Mode::from_bits_truncate(0o666))?;
    Ok(null)
}

fn or<'a>(option: &'a str, default: &'a str) -> &'a str {
    if option.is_empty() { default } else { option }
}

fn last_error(log: &[u8]) -> Option<String> {
    #[derive(Deserialize)]
    struct Line {
        level: String,
        msg: String,
    }
    let lines = serde_json::Deserializer::from_slice(log).into_iter::<Line>().map_while(|line| line.ok());
    lines.filter(|line| line.level == "error").last().map(|line| line.msg.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_error_of_a_log_is_the_message() {
        let log = br#"{"level":"error","msg":"a"}
            {"msg":"b\n","level":"error","time":"0"}
            {"level":"warning","msg":"c"}
            {"level":"err"#;
        assert_eq!((last_error(log).as_deref(), last_error(b"")), (Some("b"), None));
    }
}
