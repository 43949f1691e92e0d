//! `skep init`, `join`, `status` and `reset` with real servers on loopback. A machine is a directory with a `systemctl` that starts only
//! its server, by the unit that `skep init` wrote. The test does what node agents do.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use base64::{Engine, engine::general_purpose::STANDARD};
use http::Method;
use serde_json::{Value, json};
use skep_client::{Config, HttpClient};
use skep_testing::wait;
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

const SKEP: &str = env!("CARGO_BIN_EXE_skep");

const SYSTEMCTL: &str = r#"#!/bin/sh
run() {
    program=$1
    shift
    "$program" --root ROOT "$@" >>ROOT/server.log 2>&1 </dev/null &
    echo $! >ROOT/server.pid
}
start() {
    while IFS= read -r line; do
        case $line in
        ExecStart=*) eval run "${line#ExecStart=}" ;;
        esac
    done <ROOT/etc/systemd/system/skep-server.service
}
stop() {
    read -r pid <ROOT/server.pid
    while [ -e "/proc/$pid/exe" ]; do kill "$pid"; /bin/sleep 0.1; done
    /bin/rm ROOT/server.pid
}
case " $* " in
*" enable "*)
    for unit in "$@"; do
        case $unit in
        skep-server) [ -e ROOT/server.pid ] || start ;;
        skep-*) : >ROOT/$unit.started ;;
        esac
    done ;;
*" try-restart "*"skep-server "*) [ ! -e ROOT/server.pid ] || { stop; start; } ;;
*" disable "*) [ ! -e ROOT/server.pid ] || stop ;;
*" show "*) echo LoadState=loaded; echo ActiveState=active; echo SubState=running; echo NRestarts=0 ;;
esac
"#;

struct Machine {
    root: PathBuf,
}

/// Exit code and output of a command.
#[derive(Debug)]
struct Completed {
    code: Option<i32>,
    out: String,
    err: String,
}

impl Completed {
    fn succeeded(self) -> String {
        assert_eq!(self.code, Some(0), "{self:?}");
        self.out
    }

    fn failed(self) -> String {
        assert_eq!(self.code, Some(1), "{self:?}");
        self.err
    }
}

impl Machine {
    fn new(name: &str) -> Self {
        let root = std::env::temp_dir().join(format!("skep-machines-{}-{name}", std::process::id()));
        let machine = Machine { root };
        for (path, text) in [
            ("proc/sys/kernel/osrelease", "6.1.0-18-amd64\n"),
            ("proc/mounts", "cgroup2 /sys/fs/cgroup cgroup2 rw 0 0\nbpf /sys/fs/bpf bpf rw 0 0\n"),
            ("sys/fs/cgroup/cgroup.controllers", "cpu memory pids\n"),
            ("run/systemd/system/x", ""),
            ("var/lib/x", ""),
            ("etc/machine-id", name),
        ] {
            machine.write(path, text);
        }
        let root = machine.root.display().to_string();
        machine.program("systemctl", &SYSTEMCTL.replace("ROOT", &root));
        machine.program("containerd", "#!/bin/sh\necho containerd containerd.io 1.7.27 05044ec0a9a7\n");
        machine.program("runc", "#!/bin/sh\n");
        machine
    }

    fn write(&self, path: &str, text: &str) -> PathBuf {
        let file = self.root.join(path);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(&file, text).unwrap();
        file
    }

    fn program(&self, name: &str, text: &str) {
        fs::set_permissions(self.write(&format!("bin/{name}"), text), fs::Permissions::from_mode(0o755))
            .unwrap();
    }

    fn skep(&self, arguments: &[&str]) -> Completed {
        // Some remote shells start their commands like this.
        let mut skep = Command::new("/usr/bin/env");
        skep.args(["--ignore-signal=CHLD", SKEP]);
        skep.env_clear().env("PATH", self.root.join("bin")).current_dir(&self.root);
        let output = skep.arg("--root").arg(&self.root).args(arguments).output().unwrap();
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
        Completed { code: output.status.code(), out: text(output.stdout), err: text(output.stderr) }
    }

    /// Starts, stops or restarts its server, as an administrator does.
    fn systemctl(&self, action: &str) {
        let mut systemctl = Command::new(self.root.join("bin/systemctl"));
        systemctl.env_clear().env("PATH", self.root.join("bin")).args([action, "skep-server"]);
        assert!(systemctl.status().unwrap().success());
    }

    /// Registers the node of this machine and sets it Ready, as soon as its agent would run.
    fn agent(&self, name: &str) -> std::thread::JoinHandle<()> {
        let started = self.root.join("skep-agent.started");
        let (kubeconfig, name) = (self.root.join("var/lib/skep/node/kubeconfig"), name.to_owned());
        let machine = fs::read_to_string(self.root.join("etc/machine-id")).unwrap();
        std::thread::spawn(move || {
            assert!(wait::within(wait::LIMIT, || started.exists()), "the agent of {name} was never started");
            let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}});
            call(&kubeconfig, Method::POST, "/api/v1/nodes", Some(&node)).unwrap();
            report_ready(&kubeconfig, &name, &machine);
        })
    }

    /// Repeats a command until it succeeds, because the servers of a busy machine may answer each other late.
    fn patiently(&self, arguments: &[&str]) -> Completed {
        let mut last: Option<Completed> = None;
        let _ = wait::within(wait::LIMIT, || last.insert(self.skep(arguments)).code == Some(0));
        last.unwrap()
    }

    /// Runs the command of a printed line, with further words.
    fn run(&self, printed: &str, more: &[&str]) -> Completed {
        let command = join_command(printed);
        self.skep(&command.iter().map(String::as_str).chain(more.iter().copied()).collect::<Vec<_>>())
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if let Ok(pid) = fs::read_to_string(self.root.join("server.pid")) {
            let pid = nix::unistd::Pid::from_raw(pid.trim().parse().unwrap());
            let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGTERM);
            if !wait::within(Duration::from_secs(20), || !Path::new(&format!("/proc/{pid}/exe")).exists()) {
                let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL);
            }
        }
        if std::thread::panicking() {
            eprintln!("{}", fs::read_to_string(self.root.join("server.log")).unwrap_or_default());
        }
        let _ = fs::remove_dir_all(&self.root);
    }
}

fn call(kubeconfig: &Path, method: Method, path: &str, body: Option<&Value>) -> Result<Value, String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let config = Config::from_file(kubeconfig).unwrap();
        let client = HttpClient::new(&config, "test").map_err(|why| why.to_string())?;
        let kind = if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
        client.json(method, path, kind, body).await.map_err(|status| status.message)
    })
}

fn report_ready(kubeconfig: &Path, name: &str, machine: &str) {
    try_report_ready(kubeconfig, name, machine).unwrap();
}

fn try_report_ready(kubeconfig: &Path, name: &str, machine: &str) -> Result<(), String> {
    let now = jiff::Timestamp::from_second(jiff::Timestamp::now().as_second()).unwrap().to_string();
    let ready = json!({"type": "Ready", "status": "True", "reason": "KubeletReady", "message": "", "lastHeartbeatTime": now});
    let status = json!({"status": {"conditions": [ready], "nodeInfo": {"machineID": machine}}});
    call(kubeconfig, Method::PATCH, &format!("/api/v1/nodes/{name}/status"), Some(&status)).map(drop)
}

/// Puts an expired certificate into a kubeconfig.
fn expire_certificate(kubeconfig: &Path) {
    let mut params = rcgen::CertificateParams::new(Vec::<String>::new()).unwrap();
    params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let expired = STANDARD.encode(params.self_signed(&key).unwrap().pem());
    let text = fs::read_to_string(kubeconfig).unwrap();
    let (before, rest) = text.split_once("client-certificate-data: ").unwrap();
    let (_, after) = rest.split_once('\n').unwrap();
    fs::write(kubeconfig, format!("{before}client-certificate-data: {expired}\n{after}")).unwrap();
}

/// The arguments of the printed command that joins a machine.
fn join_command(printed: &str) -> Vec<String> {
    let line = printed.lines().find_map(|line| line.trim().strip_prefix("skep "));
    line.unwrap_or_else(|| panic!("no command in {printed}")).split(' ').map(str::to_owned).collect()
}

fn first_machine() -> (Machine, String) {
    first_machine_with("")
}

fn first_machine_with(settings: &str) -> (Machine, String) {
    let server = Path::new(SKEP).with_file_name("skep-server");
    assert!(server.exists(), "{} is missing: run `cargo build -p skep-server`", server.display());
    let first = Machine::new("one");
    let port = skep_testing::port::reserve();
    first.write("etc/skep/config.yaml", &format!("secure-port: {port}\nbind-address: 127.0.0.1\n{settings}"));
    let agent = first.agent("one");
    let printed =
        first.skep(&["init", "--node-name", "one", "--apiserver-advertise-address=127.0.0.1"]).succeeded();
    agent.join().unwrap();
    (first, printed)
}

#[test]
fn machines_join_with_the_command_that_init_prints() {
    let (first, printed) = first_machine();
    let admin = first.root.join("etc/kubernetes/admin.conf");
    assert_eq!(fs::metadata(&admin).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(first.skep(&["init"]).succeeded().contains("There is a cluster already"));
    assert!(first.skep(&["init", "--tls-san", "a"]).failed().contains("change its settings in"));

    let join = join_command(&printed);
    let join = |more: &[&str]| {
        join.iter().map(String::as_str).chain(more.iter().copied()).map(str::to_owned).collect::<Vec<_>>()
    };
    let run = |machine: &Machine, command: Vec<String>| {
        machine.skep(&command.iter().map(String::as_str).collect::<Vec<_>>())
    };
    let second = Machine::new("two");
    let agent = second.agent("two");
    assert!(run(&second, join(&["--node-name", "two"])).succeeded().contains("This machine is node two"));
    agent.join().unwrap();
    let nodes = call(&admin, Method::GET, "/api/v1/nodes", None).unwrap();
    let servers = nodes["items"].as_array().unwrap().iter().map(|node| {
        let labels = &node["metadata"]["labels"];
        (
            node["metadata"]["name"].as_str().unwrap(),
            labels.get("node-role.kubernetes.io/control-plane").is_some(),
        )
    });
    assert_eq!(servers.collect::<Vec<_>>(), [("one", true), ("two", false)]);
    assert!(run(&second, join(&[])).succeeded().contains("is in the cluster of"));

    // As on machines that were off until their certificates expired.
    for (machine, command, expected) in [
        (&first, vec!["init".to_owned()], "There is a cluster already"),
        (&second, join(&[]), "This machine is node two"),
    ] {
        let kubeconfig = machine.root.join("var/lib/skep/node/kubeconfig");
        expire_certificate(&kubeconfig);
        let off = json!({"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}});
        call(&admin, Method::PATCH, "/api/v1/nodes/two/status", Some(&off)).unwrap();
        assert!(while_ready(&kubeconfig, "two", || run(machine, command)).succeeded().contains(expected));
        call(&kubeconfig, Method::GET, "/api/v1/nodes", None).unwrap();
    }

    // No agent listens there.
    let (kubeconfig, port) =
        (second.root.join("var/lib/skep/node/kubeconfig"), skep_testing::port::reserve());
    let closed = json!({"status": {
        "addresses": [{"type": "InternalIP", "address": "127.0.0.1"}], "daemonEndpoints": {"kubeletEndpoint": {"Port": port}},
        "conditions": [{"type": "Ready", "status": "Unknown"}],
    }});
    call(&admin, Method::PATCH, "/api/v1/nodes/two/status", Some(&closed)).unwrap();
    expire_certificate(&kubeconfig);
    let joined = while_ready(&kubeconfig, "two", || run(&second, join(&[])));
    let words = joined.err.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(words.contains(&format!("cannot connect to the agent at 127.0.0.1:{port}")), "{words}");
    joined.succeeded();

    let third = Machine::new("three");
    let taken = run(&third, join(&["--node-name", "two"])).failed();
    assert!(taken.contains("another machine is node two") && taken.contains("--node-name"), "{taken}");
    assert!(
        !third.root.join("var/lib/skep").exists(),
        "a machine that did not join has no data of the cluster"
    );

    let token = join(&[]).into_iter().skip_while(|word| word != "--token").nth(1).unwrap();
    assert!(first.skep(&["token", "list"]).succeeded().contains(&token));
    first.skep(&["token", "delete", &token]).succeeded();
    let gone = run(&third, join(&["--node-name", "three"])).failed();
    assert!(gone.contains("has expired, was deleted") && gone.contains("skep token create"), "{gone}");
}

/// Runs a command while the agent of a node reports that it is Ready.
fn while_ready(admin: &Path, node: &str, command: impl FnOnce() -> Completed + Send) -> Completed {
    std::thread::scope(|scope| {
        let running = scope.spawn(command);
        while !running.is_finished() {
            // The server may be restarting.
            let _ = try_report_ready(admin, node, node);
            std::thread::sleep(Duration::from_millis(500));
        }
        running.join().unwrap()
    })
}

#[test]
fn machines_follow_a_server_to_its_new_address() {
    let (first, printed) = first_machine();
    let second = Machine::new("two");
    let agent = second.agent("two");
    second.run(&printed, &["--node-name", "two"]).succeeded();
    agent.join().unwrap();

    let settings = "advertise-address: 127.0.0.2\nbind-address: 127.0.0.2\n";
    first.write("etc/skep/config.yaml.d/60-address.yaml", settings);
    first.systemctl("try-restart");
    let printed = first.patiently(&["token", "create", "--print-join-command"]).succeeded();
    assert!(printed.starts_with("skep join 127.0.0.2:"), "{printed}");
    let server = |machine: &Machine, file: &str| {
        Config::from_file(&machine.root.join("var/lib/skep/node").join(file)).unwrap().server
    };
    for file in ["kubeconfig", "dns.kubeconfig"] {
        assert!(server(&first, file).starts_with("https://127.0.0.2:"), "{file}");
    }

    assert!(server(&second, "kubeconfig").starts_with("https://127.0.0.1:"));
    let admin = first.root.join("etc/kubernetes/admin.conf");
    let joined = while_ready(&admin, "two", || second.run(&printed, &[])).succeeded();
    assert!(joined.contains("This machine is node two"), "{joined}");
    assert_eq!(server(&second, "kubeconfig"), server(&first, "kubeconfig"));
    assert_eq!(names(&admin, "/api/v1/nodes"), ["one", "two"]);
}

#[test]
fn a_repeated_attempt_uses_its_own_settings() {
    let (first, _) = first_machine();
    let file = first.root.join("var/lib/skep/node.json");
    let mut record: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    record["complete"] = false.into();
    fs::write(&file, record.to_string()).unwrap();
    let refused = first.skep(&["init", "--pod-network-cidr", "10.9.0.0/16"]).failed();
    assert!(refused.contains("was 10.244.0.0/16") && refused.contains("`skep reset`"), "{refused}");

    let admin = first.root.join("etc/kubernetes/admin.conf");
    let again = || first.skep(&["init", "--tls-san", "again.example"]);
    assert!(while_ready(&admin, "one", again).succeeded().contains("The cluster is ready"));
    let pid = fs::read_to_string(first.root.join("server.pid")).unwrap();
    let arguments = fs::read_to_string(format!("/proc/{}/cmdline", pid.trim())).unwrap();
    assert!(arguments.contains("again.example"), "the server still has the settings of the first attempt");
}

/// The names of all objects at a path.
fn names(kubeconfig: &Path, path: &str) -> Vec<String> {
    let list = call(kubeconfig, Method::GET, path, None).unwrap();
    let name = |object: &Value| object["metadata"]["name"].as_str().unwrap().to_owned();
    list["items"].as_array().unwrap().iter().map(name).collect()
}

mod slow {
    use super::*;

    #[test]
    fn servers_join_a_cluster_and_one_leaves_it() {
        let (first, for_nodes) =
            first_machine_with(&format!("peer-address: 127.0.0.1:{}\n", skep_testing::port::reserve()));
        let admin = first.root.join("etc/kubernetes/admin.conf");
        let printed = first.skep(&["token", "create", "--server", "--print-join-command"]).succeeded();
        let machine = |name: &str| {
            let machine = Machine::new(name);
            let settings = format!(
                "secure-port: {}\npeer-address: 127.0.0.1:{}\nadvertise-address: 127.0.0.1\nbind-address: 127.0.0.1\n",
                skep_testing::port::reserve(),
                skep_testing::port::reserve()
            );
            machine.write("etc/skep/config.yaml", &settings);
            machine
        };

        let second = machine("two");
        let refused = second.run(&for_nodes, &["--server", "--node-name", "two"]).failed();
        assert!(
            refused.contains("but not as servers") && refused.contains("skep token create --server"),
            "{refused}"
        );
        assert!(
            !second.root.join("var/lib/skep").exists(),
            "a machine that did not join has no keys of the cluster"
        );
        let agent = second.agent("two");
        let joined = second.run(&printed, &["--node-name", "two"]);
        assert_eq!(joined.code, Some(0), "{joined:?}");
        assert!(joined.out.contains("This machine is node two and a server"), "{joined:?}");
        // That the cluster does not survive the loss of one, or that one answers late.
        assert!(joined.err.contains("2 servers"), "{joined:?}");
        agent.join().unwrap();
        assert!(second.run(&printed, &[]).succeeded().contains("is in the cluster of"));

        // A node becomes a server.
        let third = machine("three");
        let agent = third.agent("three");
        third.run(&for_nodes, &["--node-name", "three"]).succeeded();
        agent.join().unwrap();
        let joined = while_ready(&admin, "three", || third.run(&printed, &[])).succeeded();
        assert!(joined.contains("This machine is node three and a server"), "{joined}");
        let status = third.patiently(&["status"]).succeeded();
        let states =
            |state: &str| status.lines().filter(|line| line.contains(&format!("  {state} "))).count();
        assert_eq!((states("leader"), states("follower")), (1, 2), "{status}");

        // What one server stores, the others have.
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "shared"}});
        let maps = "/api/v1/namespaces/default/configmaps";
        call(&third.root.join("etc/kubernetes/admin.conf"), Method::POST, maps, Some(&map)).unwrap();
        assert!(names(&second.root.join("etc/kubernetes/admin.conf"), maps).contains(&"shared".to_owned()));

        let output = third.patiently(&["reset"]);
        assert_eq!(output.code, Some(0), "{output:?}");
        assert!(output.err.contains("2 servers"), "{output:?}");
        let names_in = |dir: &str| {
            let files = fs::read_dir(third.root.join(dir)).unwrap();
            Vec::from_iter(files.map(|file| file.unwrap().file_name().into_string().unwrap()))
        };
        assert_eq!(names_in("var/lib/skep"), ["snapshots"]);
        assert!(names_in("var/lib/skep/snapshots").iter().any(|name| name.starts_with("before-reset-")));
        let servers = call(&admin, Method::GET, "/skep/v1/servers", None).unwrap();
        assert_eq!(servers["servers"].as_array().unwrap().len(), 2, "{servers}");
        assert_eq!(names(&admin, "/api/v1/nodes"), ["one", "two"]);

        // A server that loses its data begins no cluster of its own, and can leave the one that it was in.
        fs::remove_file(third.root.join("skep-agent.started")).unwrap();
        let agent = third.agent("three");
        third.run(&printed, &["--node-name", "three"]).succeeded();
        agent.join().unwrap();
        third.systemctl("disable");
        let store = third.root.join("var/lib/skep/store");
        fs::remove_dir_all(&store).unwrap();
        third.systemctl("enable");
        wait::blocking("the server says that its data is missing", || {
            fs::read_to_string(third.root.join("server.log")).unwrap().contains("store has no data")
        });
        assert!(!store.exists());
        let output = third.patiently(&["reset"]);
        assert_eq!(output.code, Some(0), "{output:?}");
        let servers = call(&admin, Method::GET, "/skep/v1/servers", None).unwrap();
        assert_eq!(servers["servers"].as_array().unwrap().len(), 2, "{servers}");
    }
}

#[test]
fn support_bundle_has_no_secrets() {
    let (first, printed) = first_machine();
    let status = first.skep(&["status"]).succeeded();
    for part in ["one (127.0.0.1), server and node", "Ready", "skep-agent", "node/kubeconfig"] {
        assert!(status.contains(part), "{part}: {status}");
    }
    first.write("etc/skep/config.yaml.d/proxy.yaml", "https-proxy: http://me:pass@proxy.example:3128\n");
    first.skep(&["support-bundle", "--output", "bundle.tar.gz"]).succeeded();
    let file = fs::File::open(first.root.join("bundle.tar.gz")).unwrap();
    let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(file));
    let mut all = String::new();
    for entry in archive.entries().unwrap() {
        std::io::Read::read_to_string(&mut entry.unwrap(), &mut all).unwrap();
    }
    assert!(all.contains("proxy.example:3128") && all.contains("6.1.0") || all.contains("cgroup2"), "{all}");
    let token = join_command(&printed).into_iter().skip_while(|word| word != "--token").nth(1).unwrap();
    for secret in [token.as_str(), "me:pass", "PRIVATE KEY", "client-key-data: LS"] {
        assert!(!all.contains(secret), "{secret}");
    }
}

/// All files of a machine, except those of the test's `systemctl`.
fn files(machine: &Machine) -> BTreeSet<PathBuf> {
    fn add(dir: &Path, all: &mut BTreeSet<PathBuf>) {
        for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
            if path.is_dir() && !path.is_symlink() {
                add(&path, all);
            }
            all.insert(path);
        }
    }
    let mut all = BTreeSet::new();
    add(&machine.root, &mut all);
    let of_systemd =
        |path: &PathBuf| path.extension().is_some_and(|end| end == "started" || end == "log" || end == "pid");
    all.into_iter().filter(|path| !of_systemd(path)).collect()
}

#[test]
fn reset_restores_the_machine_and_ends_only_its_own_containers() {
    let port = skep_testing::port::reserve();
    let machine = Machine::new("reset");
    // `skep reset` looks for the processes of pods among those of the machine.
    fs::remove_dir_all(machine.root.join("proc")).unwrap();
    std::os::unix::fs::symlink("/proc", machine.root.join("proc")).unwrap();
    machine.write(
        "etc/skep/config.yaml",
        &format!("secure-port: {port}\nbind-address: 127.0.0.1\nadvertise-address: 127.0.0.1\n"),
    );
    machine.write("var/lib/skep/images/mine.tar", "");
    let before = files(&machine);
    machine.write("etc/skep/config.yaml.d/50-flags.yaml", "node-name: reset\n");
    let record = json!({
        "format": 1, "role": "worker", "node": {"name": "reset", "ips": ["127.0.0.1"]}, "server": "https://127.0.0.1:1", "complete": true,
        "cluster": {"name": "skep", "cluster-cidr": "10.244.0.0/16", "service-cluster-ip-range": "10.96.0.0/16",
                    "cluster-dns": "10.96.0.10", "cluster-dns-port": 10053, "cluster-domain": "cluster.local"},
    });
    machine.write("var/lib/skep/node.json", &record.to_string());
    machine.write("var/lib/kubelet/pods/a/volumes/b", "");
    machine.write("run/skep/containerd/state", "");

    let shim = machine.root.join("containerd-shim-runc-v2");
    std::os::unix::fs::symlink("/bin/sh", &shim).unwrap();
    let start = |socket: &str| {
        let socket = machine.root.join(socket);
        // A container that ignores SIGTERM.
        let script = "(trap '' TERM; exec sleep 600) & echo; wait";
        let mut shim = Command::new(&shim);
        let mut child =
            shim.args(["-c", script, "-address"]).arg(socket).stdout(Stdio::piped()).spawn().unwrap();
        std::io::Read::read_exact(child.stdout.as_mut().unwrap(), &mut [0]).unwrap();
        child
    };
    let (mut own, mut other) = (start("run/skep/containerd.sock"), start("run/containerd/containerd.sock"));
    fs::remove_file(&shim).unwrap();
    let output = machine.skep(&["reset"]);
    let other_runs = other.try_wait().unwrap().is_none();
    // The container outlives its shim.
    for pid in children(other.id()) {
        let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL);
    }
    other.kill().unwrap();
    other.wait().unwrap();
    assert!(output.succeeded().contains("kubectl delete node reset"));
    assert!(other_runs, "reset ended the shim of another containerd");
    assert!(!own.wait().unwrap().success());
    assert_eq!(files(&machine), before);
    assert!(machine.skep(&["status"]).failed().contains("in no cluster yet"));
}

fn children(pid: u32) -> Vec<i32> {
    let text = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
    text.split_whitespace().map(|pid| pid.parse().unwrap()).collect()
}

#[test]
fn check_reports_all_problems_at_once() {
    let machine = Machine::new("problems");
    machine.write("proc/sys/kernel/osrelease", "4.19.0\n");
    machine.write("sys/fs/cgroup/cgroup.controllers", "cpu pids\n");
    machine.write("etc/cni/net.d/10-calico.conflist", "{}");
    machine.write("etc/skep/config.yaml", "advertise-address: 127.0.0.1\nnode-name: problems\n");
    fs::remove_file(machine.root.join("bin/runc")).unwrap();
    let output = machine.skep(&["init"]).failed();
    for part in [
        "too old",
        "cgroup_enable=memory",
        "10-calico.conflist",
        "the package runc, or crun",
        "the 4 problems above",
    ] {
        assert!(output.contains(part), "{part}: {output}");
    }
    assert!(!machine.root.join("var/lib/skep").exists(), "init wrote files although the checks had failed");
    assert_eq!(machine.skep(&["init", "--secure-port", "many"]).code, Some(2));
    assert_eq!(machine.skep(&["join", "127.0.0.1:1", "--token", "short"]).code, Some(2));
}

#[test]
fn check_with_join_ignores_the_port_of_the_server() {
    let machine = Machine::new("check");
    machine.write("etc/skep/config.yaml", "advertise-address: 127.0.0.1\nnode-name: check\n");
    let listener =
        "0: 00000000:192B 00000000:0000 0A 00000000:00000000 00:00000000 00000000 0 0 4242 1 0 100 0 0 10 0";
    machine.write("proc/net/tcp", &format!("sl local_address\n{listener}\n"));
    assert!(machine.skep(&["check"]).failed().contains("uses the TCP port 6443"));
    machine.skep(&["check", "--join"]).succeeded();
}
