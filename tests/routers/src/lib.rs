//! Real BGP routers for tests: BIRD and FRR from Debian's packages, which `cargo xtask test` unpacks into `target/tools/routers`.

mod software;

pub use software::{AS, Neighbor, Software};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use skep_testing::wait;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tempfile::TempDir;

/// How long [`Router::wait`] waits.
const TIMEOUT: Duration = Duration::from_secs(90);

/// Runs its arguments in a mount namespace where the daemons find their group, and write nothing to the machine.
const SANDBOX: &str = "set -e
mount --bind group /etc/group
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /var/tmp
exec \"$@\"";

/// A router in a network namespace; its processes end when it is dropped.
pub struct Router {
    software: Software,
    /// The unpacked packages.
    files: PathBuf,
    namespace: PathBuf,
    dir: TempDir,
    processes: Vec<Child>,
}

impl Router {
    /// Starts a router of [`AS`] that waits for these neighbors, and writes their routes to the kernel.
    ///
    /// # Errors
    /// When it does not start.
    pub fn start(software: Software, namespace: &Path, neighbors: &[Neighbor]) -> Result<Self> {
        let (files, dir) = (software.files(), tempfile::tempdir()?);
        ensure!(files.is_dir(), "{} is missing: run `cargo xtask test unit`", files.display());
        fs::write(dir.path().join("group"), "root:x:0:\nfrrvty:x:0:root\n")?;
        fs::write(dir.path().join("config"), software.config(neighbors))?;
        let mut router =
            Self { software, files, namespace: namespace.to_owned(), dir, processes: Vec::new() };
        for (command_line, socket) in software.daemons(router.dir.path()) {
            let daemon = router.packaged(&command_line);
            router.spawn(daemon, "log")?;
            router.wait(socket, || router.dir.path().join(socket).exists())?;
        }
        Ok(router)
    }

    /// A command in the router's network namespace, which ends with the test.
    fn command(&self, words: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", self.namespace.display())).args(["setpriv", "--pdeathsig=KILL"]);
        command.args(words.split(' ')).current_dir(self.dir.path()).stdin(Stdio::null());
        command
    }

    /// The same for a program of the packages.
    fn packaged(&self, words: &str) -> Command {
        let (files, triple) = (self.files.display(), format!("{}-linux-gnu", std::env::consts::ARCH));
        let mut command = self.command("unshare --mount sh -c");
        command.args([SANDBOX, "sh", "env"]);
        command.arg(format!(
            "LD_LIBRARY_PATH={files}/lib/{triple}:{files}/usr/lib/{triple}:{files}/usr/lib/{triple}/frr"
        ));
        command.arg(format!("PATH={files}/usr/sbin:{files}/usr/lib/frr")).args(words.split(' '));
        command
    }

    fn spawn(&mut self, mut command: Command, log: &str) -> Result<()> {
        let log = File::options().create(true).append(true).open(self.dir.path().join(log))?;
        self.processes.push(command.stdout(log.try_clone()?).stderr(log).spawn()?);
        Ok(())
    }

    fn read(&self, log: &str) -> String {
        fs::read_to_string(self.dir.path().join(log)).unwrap_or_default()
    }

    /// Runs a program of the machine, such as `ip`, in the router's namespace; returns the output.
    ///
    /// # Errors
    /// When it fails.
    pub fn run(&self, words: &str) -> Result<String> {
        let output = self.command(words).output()?;
        ensure!(output.status.success(), "{words}: {output:?}");
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Waits until `done` returns true.
    ///
    /// # Errors
    /// At the time limit, with the router's log.
    pub fn wait(&self, what: &str, done: impl FnMut() -> bool) -> Result<()> {
        ensure!(wait::within(TIMEOUT, done), "timed out waiting for {what}\n{}", self.read("log"));
        Ok(())
    }

    /// Waits until the kernel's route to a prefix has exactly these next hops; none means that there is no route.
    ///
    /// # Errors
    /// At the time limit.
    pub fn wait_for_route(&self, prefix: &str, next_hops: &[IpAddr]) -> Result<()> {
        let expected: BTreeSet<IpAddr> = next_hops.iter().copied().collect();
        self.wait(&format!("{prefix} via {next_hops:?}"), || {
            self.next_hops(prefix).is_ok_and(|found| found == expected)
        })
        .with_context(|| format!("the next hops are {:?}", self.next_hops(prefix)))
    }

    fn next_hops(&self, prefix: &str) -> Result<BTreeSet<IpAddr>> {
        let family = if prefix.contains(':') { 6 } else { 4 };
        let routes: Vec<Value> =
            serde_json::from_str(&self.run(&format!("ip -json -{family} route show {prefix}"))?)?;
        let hops =
            routes.iter().flat_map(|route| route["nexthops"].as_array().into_iter().flatten().chain([route]));
        Ok(hops.filter_map(|hop| hop["gateway"].as_str()?.parse().ok()).collect())
    }

    /// What the router's own table says about a prefix, with communities as `65000:1` and `1:2:3`.
    ///
    /// # Errors
    /// When the router does not answer.
    pub fn describe(&self, prefix: &str) -> Result<String> {
        let (socket, request, end) = self.software.query(prefix);
        let mut socket = UnixStream::connect(self.dir.path().join(socket))?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.write_all(request.as_bytes())?;
        let (mut text, mut piece) = (String::new(), [0; 4096]);
        while !text.contains(end) {
            let length = socket.read(&mut piece).with_context(|| text.clone())?;
            ensure!(length > 0, "incomplete response: {text}");
            text += &String::from_utf8_lossy(&piece[..length]);
        }
        Ok(text.replace(", ", ":").replace(',', ":"))
    }

    /// Runs `action`, and returns the changes of the kernel's routes meanwhile, in the words of `ip monitor`.
    ///
    /// # Errors
    /// When `action` fails.
    pub fn changes_during(&mut self, action: impl FnOnce(&Self) -> Result<()>) -> Result<Vec<String>> {
        let log = format!("changes-{}", self.processes.len());
        self.spawn(self.command("ip -oneline monitor route"), &log)?;
        // Routes in a table of their own mark the beginning and the end.
        let mark = |address: &str| {
            self.wait("ip monitor", || {
                for verb in ["add", "del"] {
                    let _ = self.run(&format!("ip route {verb} blackhole {address} table 99"));
                }
                self.read(&log).contains(&format!("blackhole {address}"))
            })
        };
        mark("203.0.113.1")?;
        action(self)?;
        mark("203.0.113.2")?;
        // Local routes are in another table, too.
        Ok(self.read(&log).lines().filter(|line| !line.contains(" table ")).map(str::to_owned).collect())
    }
}

impl Drop for Router {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}
