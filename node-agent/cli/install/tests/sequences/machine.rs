//! Machines with mount, network and process namespaces of their own, on a network without a way out.

use http::Method;
use nix::sched::{CloneFlags, unshare};
use serde_json::{Value, json};
use skep_client::{Config, HttpClient};
use skep_testing::wait;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// The address of the test and of the S3 server.
pub(super) const HUB: &str = "192.0.2.1";

/// Repeats `attempt` until it succeeds; panics with its last error at the time limit.
#[track_caller]
pub(super) fn eventually<T>(mut attempt: impl FnMut() -> Result<T, String>) -> T {
    let (mut last, mut pause) = (Err(String::new()), Duration::ZERO);
    let _ = wait::within(wait::LIMIT, || {
        std::thread::sleep(pause);
        pause = (pause + Duration::from_millis(50)).min(Duration::from_secs(1));
        last = attempt();
        last.is_ok()
    });
    match last {
        Ok(value) => value,
        Err(why) => panic!("timed out: {why}"),
    }
}

fn shell(script: &str) {
    let output = Command::new("sh").args(["-ec", script]).output().unwrap();
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Gives this thread a network of its own, and an empty file system in memory at `dir`.
pub(super) fn isolate(dir: &Path) {
    unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWNET).unwrap();
    shell(&format!(
        "mount -n --make-rprivate /; mount -n -t tmpfs -o size=8g tmpfs '{}'
         ip link set lo up; ip link add hub address 02:00:00:00:00:01 up type bridge; ip address add {HUB}/24 dev hub",
        dir.display()
    ));
}

/// The exit code of a command, and all that it has printed.
pub(super) struct Completed {
    pub(super) code: Option<i32>,
    pub(super) text: String,
}

impl Completed {
    pub(super) fn result(self) -> Result<String, String> {
        if self.code == Some(0) { Ok(self.text) } else { Err(self.text) }
    }

    #[track_caller]
    pub(super) fn succeeded(self) -> String {
        assert_eq!(self.code, Some(0), "{}", self.text);
        self.text
    }

    /// The JSON object that a successful command has printed.
    #[track_caller]
    pub(super) fn json(self) -> Value {
        let text = self.succeeded();
        let mut values = serde_json::Deserializer::from_str(&text[text.find('{').unwrap()..]).into_iter();
        values.next().unwrap().unwrap()
    }

    /// Whether the text has these words, however its lines are wrapped.
    pub(super) fn says(&self, words: &str) -> bool {
        Vec::from_iter(self.text.split_whitespace()).join(" ").contains(words)
    }
}

pub(super) struct Machine {
    root: PathBuf,
    pub(super) address: String,
    /// The parent of the machine's process 1.
    unshare: Child,
}

impl Machine {
    /// Starts a machine on the network of [`isolate`].
    pub(super) fn boot(dir: &Path, programs: &Path, number: usize) -> Self {
        let (root, address) = (dir.join(number.to_string()), format!("192.0.2.1{number}"));
        fs::create_dir(&root).unwrap();
        fs::write(root.join("machine.sh"), include_str!("machine.sh")).unwrap();
        let log = File::options().create(true).append(true).open(root.join("log")).unwrap();
        let mut command = Command::new("unshare");
        command
            .args(["--mount", "--net", "--pid", "--kill-child", "bash", "machine.sh", "boot"])
            .arg(programs);
        command.current_dir(&root).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log);
        let machine = Machine { root, address, unshare: command.spawn().unwrap() };
        eventually(|| fs::metadata(machine.at("/unit/booted")).map_err(|_| machine.log()));
        let (pid, address) = (machine.unshare.id(), &machine.address);
        shell(&format!(
            "ip link add port{number} master hub up type veth peer name eth0 netns {pid}
             printf '%s\\n' 'link set lo up' 'link set eth0 up' 'address add {address}/24 dev eth0' 'route add default via {HUB}' |
             nsenter --target {pid} --net ip -batch -"
        ));
        machine
    }

    /// Where the test finds a file of the machine.
    pub(super) fn at(&self, path: &str) -> PathBuf {
        self.root.join(path.trim_start_matches('/'))
    }

    pub(super) fn write(&self, path: &str, content: impl AsRef<[u8]>) {
        let file = self.at(path);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, content).unwrap();
    }

    /// Whether the cluster of its server has, or had, several.
    pub(super) fn has_had_others(&self) -> bool {
        fs::read_to_string(self.at("/var/lib/skep/store/format")).unwrap() == "skep-store 3\n"
    }

    /// The log of all its servers so far.
    pub(super) fn log(&self) -> String {
        fs::read_to_string(self.at("/log")).unwrap_or_default()
    }

    /// Runs a program or a function of `machine.sh`. If that starts the agent, the test reports the node as Ready.
    pub(super) fn run(&self, line: &str) -> Completed {
        let (pid, output) = (self.unshare.id(), File::create(self.at("/unit/output")).unwrap());
        let mut command = Command::new("nsenter");
        command.args([format!("--target={pid}"), format!("--pid=/proc/{pid}/ns/pid_for_children")]);
        command.args(["--mount", "--net", "chroot"]).arg(&self.root);
        command.args(["/usr/bin/env", "-i", "PATH=/stubs:/programs:/usr/bin:/bin", "bash", "/machine.sh"]);
        command.args(line.split_whitespace()).stdin(Stdio::null());
        let mut child = command.stdout(output.try_clone().unwrap()).stderr(output).spawn().unwrap();
        let has_ended = wait::within(wait::LIMIT, || {
            if self.at("/unit/agent").exists() && self.report_ready().is_some() {
                fs::remove_file(self.at("/unit/agent")).unwrap();
            }
            child.try_wait().unwrap().is_some()
        });
        let _ = child.kill();
        let code = child.wait().unwrap().code();
        let text = format!("$ {line}\n{}", fs::read_to_string(self.at("/unit/output")).unwrap());
        assert!(has_ended, "timed out: {text}");
        Completed { code, text }
    }

    pub(super) fn systemctl(&self, action: &str) {
        self.run(&format!("systemctl {action} skep-server")).succeeded();
    }

    pub(super) fn node_name(&self) -> Option<String> {
        let record: Value =
            serde_json::from_slice(&fs::read(self.at("/var/lib/skep/node.json")).ok()?).ok()?;
        record["node"]["name"].as_str().map(str::to_owned)
    }

    fn report_ready(&self) -> Option<Value> {
        let (name, kubeconfig) = (self.node_name()?, "/var/lib/skep/node/kubeconfig");
        // The node may exist.
        let _ =
            self.call(kubeconfig, Method::POST, "/api/v1/nodes", Some(&json!({"metadata": {"name": name}})));
        let now = jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
        let read = |file: PathBuf| fs::read_to_string(file).unwrap().trim().to_owned();
        let status = json!({"status": {
            "conditions": [{"type": "Ready", "status": "True", "lastHeartbeatTime": now}],
            "nodeInfo": {"bootID": read("/proc/sys/kernel/random/boot_id".into()), "machineID": read(self.at("/etc/machine-id"))},
        }});
        self.call(kubeconfig, Method::PATCH, &format!("/api/v1/nodes/{name}/status"), Some(&status)).ok()
    }

    /// Reads from the machine's server; `Null` for an object that does not exist.
    #[track_caller]
    pub(super) fn get(&self, path: &str) -> Value {
        self.administer(Method::GET, path, None, "404")
    }

    #[track_caller]
    pub(super) fn create(&self, path: &str, object: &Value) {
        self.administer(Method::POST, path, Some(object), "409");
    }

    #[track_caller]
    pub(super) fn delete(&self, path: &str) {
        self.administer(Method::DELETE, path, None, "404");
    }

    /// Repeats a request until it succeeds or gets the `accepted` code.
    #[track_caller]
    fn administer(&self, method: Method, path: &str, body: Option<&Value>, accepted: &str) -> Value {
        eventually(|| match self.call("/var/lib/skep/admin.kubeconfig", method.clone(), path, body) {
            Err(why) if why.starts_with(accepted) => Ok(Value::Null),
            answer => answer,
        })
    }

    fn call(
        &self,
        kubeconfig: &str,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value, String> {
        let config = Config::from_file(&self.at(kubeconfig)).map_err(|why| why.to_string())?;
        let kind = if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let answer = runtime.block_on(async {
            HttpClient::new(&config, "test").unwrap().json(method, path, kind, body).await
        });
        answer.map_err(|status| format!("{} for {}{path}: {}", status.code, config.server, status.message))
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // The end of process 1 ends all others.
        let _ = self.unshare.kill();
        let _ = self.unshare.wait();
    }
}
