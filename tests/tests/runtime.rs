//! Skep's shim under containerd, and what is left after the agent, containerd or shims were killed while pods start.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use skep_images::report::{self, Step};
use skep_testing::Random;
use skep_tests::{TestCluster, objects, sample};
use xtask::cluster::{daemons, program};
use xtask::kernel;
use xtask::proc::{self, Process};

const PODS: &str = "/api/v1/namespaces/default/pods";
const JOBS: &str = "/apis/batch/v1/namespaces/default/jobs";
/// Number of Jobs that are unfinished at a time.
const AT_ONCE: usize = 12;
/// containerd reads 32 KiB of a stream at a time, and splits lines in a buffer of 4 KiB.
const BUFFERS_OF_CONTAINERD: usize = 36 << 10;

/// The names of the first node's shims, by process.
fn shims(cluster: &TestCluster) -> Result<BTreeMap<i32, String>> {
    let socket = cluster.config.containerd_socket(cluster.node(1)?).display().to_string();
    let all = proc::all().into_iter().map(|(pid, stat)| (pid, stat.name));
    Ok(all
        .filter(|(pid, name)| name.ends_with("-shim") && proc::command_line(*pid).contains(&socket))
        .collect())
}

/// The names of the processes that shims with this name run.
fn children(cluster: &TestCluster, program: &str) -> Result<Vec<String>> {
    let shims = shims(cluster)?;
    let is_child = |stat: &proc::Stat| shims.get(&stat.parent).is_some_and(|name| name == program);
    let mut names = Vec::from_iter(proc::all().into_values().filter(is_child).map(|stat| stat.name));
    names.sort();
    Ok(names)
}

/// What pods have on the first node.
fn traces(cluster: &TestCluster) -> Result<BTreeSet<String>> {
    let (config, node) = (&cluster.config, cluster.node(1)?);
    let files = daemons::paths(config, node);
    let mut all = BTreeSet::from_iter(shims(cluster)?.into_iter().map(|shim| format!("{shim:?}")));
    let mounts = [config.node_run(node), files.agent_data.join("pods")].map(|dir| kernel::mounts_below(&dir));
    let mounts = mounts.concat().into_iter().filter(|mount| *mount != files.agent_data.join("pods"));
    all.extend(mounts.map(|mount| format!("mount {}", mount.display())));
    let pods =
        program::cgroup_root(config, node)?.context("the node has no cgroup")?.join("kubepods/besteffort");
    let of_runtime = ["crun", "runc"].map(|name| files.containerd_state.with_file_name(name).join("k8s.io"));
    let bundles = files.containerd_state.join("io.containerd.runtime.v2.task/k8s.io");
    let folders = [pods, bundles].into_iter().chain(of_runtime).flat_map(|dir| kernel::subdirectories(&dir));
    // crun keeps compiled seccomp profiles in a hidden folder.
    all.extend(folders.map(|dir| dir.display().to_string()).filter(|dir| !dir.ends_with("/.cache")));
    let addresses = fs::read_dir(files.agent_data.join("network"))?.flatten().map(|entry| entry.path());
    all.extend(addresses.filter(|file| file.is_file()).map(|file| file.display().to_string()));
    let interfaces = fs::read_to_string(format!("/proc/{}/net/dev", cluster.process("skep-agent")?.pid))?;
    let interfaces = interfaces.lines().filter_map(|line| Some(line.split_once(':')?.0.trim().to_owned()));
    // The node's own interfaces may appear after it is ready.
    all.extend(interfaces.filter(|name| !name.starts_with("skep-")));
    Ok(all)
}

/// Waits until the node has only what it had before its pods.
fn await_no_traces(cluster: &TestCluster, before: &BTreeSet<String>) -> Result<()> {
    let mut left = Vec::new();
    let waited = cluster.wait("the removal of all that pods had", || {
        traces(cluster).is_ok_and(|now| {
            left = now.difference(before).cloned().collect();
            left.is_empty()
        })
    });
    waited.with_context(|| format!("left behind: {left:#?}"))
}

fn reporting(name: &str, steps: &[Step]) -> Value {
    let mut pod = objects::pod(name, &["report"], "Never");
    pod["spec"]["containers"][0]["env"] =
        json!([{"name": report::VARIABLE, "value": json!(steps).to_string()}]);
    pod
}

fn log(cluster: &TestCluster, pod: &str) -> Option<String> {
    let response =
        cluster.api.get(&format!("{PODS}/{pod}/log")).ok().filter(|response| response.status == 200)?;
    String::from_utf8(response.body).ok()
}

/// The end of a pod's container, once the pod has ended.
fn end(pod: &Value) -> Option<&Value> {
    let has_ended = pod["status"]["phase"] == "Succeeded" || pod["status"]["phase"] == "Failed";
    has_ended.then(|| &pod["status"]["containerStatuses"][0]["state"]["terminated"])
}

/// crun differs from runc in all these.
fn behaves_as_under_runc(cluster: &TestCluster) -> Result<()> {
    let mut pod = objects::pod("stranger", &["sleep"], "Always");
    pod["spec"]["securityContext"]["runAsUser"] = json!(4242);
    cluster.create(PODS, &pod)?;
    cluster.wait_pod_ready("stranger")?;
    let script = "cat /proc/1/environ /proc/mounts\nenv\ncat /proc/self/oom_score_adj\n";
    let printed = cluster.kubectl_input(&["exec", "-i", "stranger", "--", "/skep-demo", "shell"], script)?;
    for expected in ["HOME=/\0", "HOME=/\n", " /dev/shm tmpfs rw,nosuid,nodev,noexec", "$ 1000\n"] {
        assert!(printed.contains(expected), "{expected:?} is not in {printed}");
    }
    cluster.kubectl(&["exec", "stranger", "--", "/skep-demo", "exit"])?;
    pod["metadata"]["name"] = json!("terminal");
    pod["spec"]["containers"][0]["tty"] = json!(true);
    cluster.create(PODS, &pod)?;
    cluster.wait_pod_ready("terminal")?;
    assert_ne!(fs::metadata("/dev/null")?.uid(), 4242, "the pod owns the null device of the machine");
    Ok(())
}

#[test]
fn only_pods_that_share_processes_have_a_pause_container() -> Result<()> {
    let cluster = TestCluster::start_nodes(1)?;
    let before = traces(&cluster)?;
    let mut plain = objects::pod("plain", &["sleep"], "Always");
    let mut second = plain["spec"]["containers"][0].clone();
    second["name"] = json!("second");
    plain["spec"]["containers"].as_array_mut().context("no containers")?.push(second);
    plain["spec"]["securityContext"]["sysctls"] = json!([{"name": "kernel.shm_rmid_forced", "value": "1"}]);
    let mut sharing = objects::pod("sharing", &["sleep"], "Always");
    sharing["spec"]["shareProcessNamespace"] = json!(true);
    for pod in [&plain, &sharing] {
        cluster.create(PODS, pod)?;
    }
    for name in ["plain", "sharing"] {
        cluster.wait_pod_ready(name)?;
    }
    assert_eq!(children(&cluster, "skep-shim")?, ["skep-demo", "skep-demo"]);
    assert_eq!(children(&cluster, "containerd-shim")?, ["skep-demo", "skep-pause"]);

    let shim = shims(&cluster)?.into_iter().find(|(_, name)| name == "skep-shim").context("no shim")?.0;
    let containers = Vec::from_iter(proc::all().into_iter().filter(|(_, stat)| stat.parent == shim));
    for (kind, is_shared) in [("net", true), ("ipc", true), ("uts", true), ("pid", false), ("mnt", false)] {
        let [of_node, first, second] = [shim, containers[0].0, containers[1].0]
            .map(|pid| fs::read_link(format!("/proc/{pid}/ns/{kind}")).ok());
        assert!(first != of_node && second != of_node && (first == second) == is_shared, "{kind}");
    }
    let script = "cat /proc/sys/kernel/hostname /proc/sys/kernel/shm_rmid_forced /proc/sys/net/ipv4/ip_unprivileged_port_start\n";
    let printed = cluster
        .kubectl_input(&["exec", "-i", "plain", "-c", "second", "--", "/skep-demo", "shell"], script)?;
    assert!(printed.contains("plain\n1\n0\n"), "{printed}");

    let runc =
        daemons::paths(&cluster.config, cluster.node(1)?).containerd_state.with_file_name("runc/k8s.io");
    assert!(!kernel::subdirectories(&runc).is_empty(), "a pod with a pause container runs with runc");
    behaves_as_under_runc(&cluster)?;

    // More than its limit, in memory.
    let mut greedy = objects::pod("greedy", &["fill", "/dev/shm/a", "--mib", "48"], "Never");
    greedy["spec"]["containers"][0]["resources"] = json!({"limits": {"memory": "16Mi"}});
    cluster.create(PODS, &greedy)?;
    let greedy = || cluster.read(&format!("{PODS}/greedy"));
    cluster.wait("the end of a pod without memory", || end(&greedy()).is_some())?;
    assert_eq!(
        end(&greedy()).map(|end| (&end["reason"], &end["exitCode"])),
        Some((&json!("OOMKilled"), &json!(137)))
    );

    assert!(traces(&cluster)?.difference(&before).count() >= 12, "running pods are not found");
    cluster.api.delete(PODS)?.success()?;
    await_no_traces(&cluster, &before)
}

/// Every fifth Job fails, with one of many codes.
fn exit_code(job: usize) -> u8 {
    if job.is_multiple_of(5) { 1 + (job % 120) as u8 } else { 0 }
}

/// Every tenth Job prints more than pipes hold.
fn lines(job: usize) -> usize {
    if job % 10 == 1 { 40_000 } else { 1000 }
}

fn job(number: usize) -> Value {
    let steps = [Step::Out(lines(number), format!("line of {number}\n")), Step::Exit(exit_code(number))];
    let template = json!({"metadata": {"labels": {"number": number.to_string()}}, "spec": reporting("", &steps)["spec"]});
    json!({"metadata": {"name": format!("job-{number}")}, "spec": {"backoffLimit": 0, "template": template}})
}

/// The Jobs whose containers have a log file.
fn logging(cluster: &TestCluster) -> Result<BTreeSet<usize>> {
    let logs = daemons::paths(&cluster.config, cluster.node(1)?).agent_data.join("logs");
    let pods = kernel::subdirectories(&logs).into_iter().filter(|pod| pod.join("demo/0.log").exists());
    let number = |pod: PathBuf| pod.file_name()?.to_str()?.split('-').nth(1)?.parse().ok();
    Ok(pods.filter_map(number).collect())
}

/// Runs Jobs, and calls `kill` at random times while their pods start. Returns the Jobs whose exit code or log is wrong. `kill` returns
/// the Jobs whose output a killed containerd may have read and not written.
fn run_jobs(
    cluster: &TestCluster,
    count: usize,
    kills: usize,
    kill: impl Fn() -> Result<BTreeSet<usize>>,
) -> Result<Vec<String>> {
    let mut random = Random::new(skep_testing::run::seed().unwrap_or(1));
    let (mut unfinished, mut wrong, mut killed) = (BTreeMap::new(), Vec::new(), 0);
    // For each Job, the number of bytes that its log may lack.
    let mut collect = |unfinished: &mut BTreeMap<usize, usize>| {
        for pod in cluster.api.list(PODS).unwrap_or_default() {
            let number = pod["metadata"]["labels"]["number"].as_str().and_then(|number| number.parse().ok());
            let Some((number, end)) = number.filter(|number| unfinished.contains_key(number)).zip(end(&pod))
            else {
                continue;
            };
            let log = log(cluster, pod["metadata"]["name"].as_str().unwrap_or_default());
            let is_right = end["exitCode"] == exit_code(number);
            // The agent may not serve logs yet.
            if log.is_none() && is_right {
                continue;
            }
            let whole = format!("line of {number}\n").repeat(lines(number));
            let is_complete = |log: &String| {
                *log == whole || (1..=unfinished[&number]).contains(&whole.len().saturating_sub(log.len()))
            };
            if !is_right || !log.as_ref().is_some_and(is_complete) {
                wrong.push(format!(
                    "job-{number}: {:?} lines, {}",
                    log.map(|log| log.lines().count()),
                    pod["status"]
                ));
            }
            if cluster.api.delete(&format!("{JOBS}/job-{number}?propagationPolicy=Background")).is_ok() {
                unfinished.remove(&number);
            }
        }
        unfinished.len()
    };
    for number in 0..count {
        cluster
            .wait("the end of a Job", || unfinished.len() < AT_ONCE || collect(&mut unfinished) < AT_ONCE)?;
        cluster.create(JOBS, &job(number))?;
        unfinished.insert(number, 0);
        if (number + 1) * (kills + 1) > (killed + 1) * count && killed < kills {
            std::thread::sleep(Duration::from_millis(random.below(300u64)));
            for number in kill()? {
                unfinished.entry(number).and_modify(|lost| *lost += BUFFERS_OF_CONTAINERD);
            }
            killed += 1;
        }
    }
    let waited = cluster.wait("the end of all Jobs", || collect(&mut unfinished) == 0);
    waited.with_context(|| format!("{:#?}", cluster.kubectl(&["describe", "pods"])))?;
    ensure!(killed == kills, "only {killed} kills");
    Ok(wrong)
}

/// Two containers print and exit between a kill of containerd and its next start. The task of one is gone by then, as it is if
/// containerd is killed while it handles an exit. Their cached results of CNI plugins are empty, as after a kill during a write.
fn end_while_containerd_is_down(cluster: &TestCluster) -> Result<()> {
    let (folder, line) = (cluster.config.dir.join("signals"), "last words\n");
    fs::create_dir(&folder)?;
    let steps = [Step::Await("/signals/go".into()), Step::Out(1000, line.into()), Step::Exit(7)];
    let start = |name: &str| {
        let mut pod = reporting(name, &steps);
        pod["spec"]["volumes"] = json!([{"name": "signals", "hostPath": {"path": folder}}]);
        pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "signals", "mountPath": "/signals"}]);
        cluster.create(PODS, &pod)?;
        cluster.wait_pod_ready(name)
    };
    start("without-task")?;
    let doomed = shims(cluster)?;
    start("with-task")?;
    cluster.kill("containerd")?;
    fs::write(folder.join("go"), "")?;
    let state = daemons::paths(&cluster.config, cluster.node(1)?).containerd_state;
    for sandbox in kernel::subdirectories(&state.join("io.containerd.grpc.v1.cri/sandboxes")) {
        let result =
            format!("/var/lib/cni/results/skep-{}-eth0", sandbox.file_name().unwrap_or_default().display());
        fs::File::options().write(true).truncate(true).open(result)?;
    }
    cluster.wait("the records of both exits", || {
        let containers = kernel::subdirectories(&state.join("io.containerd.grpc.v1.cri/containers"));
        containers.iter().filter(|container| container.join("skep-exit").exists()).count() == 2
    })?;
    // What containerd leaves if it is killed after it has made a bundle, but before it starts the shim.
    let bundles = state.join("io.containerd.runtime.v2.task/k8s.io");
    let other = kernel::subdirectories(&bundles).pop().context("no bundle")?;
    fs::create_dir_all(bundles.join("unused/rootfs"))?;
    fs::copy(other.join("shim-binary-path"), bundles.join("unused/shim-binary-path"))?;
    doomed.into_keys().filter_map(Process::now).for_each(|shim| shim.signal(Signal::SIGKILL));
    cluster.start_containerd()?;
    for name in ["with-task", "without-task"] {
        let pod = || cluster.read(&format!("{PODS}/{name}"));
        cluster.wait("the end of the pod", || end(&pod()).is_some())?;
        assert_eq!(end(&pod()).map(|end| &end["exitCode"]), Some(&json!(7)), "{name}");
    }
    assert_eq!(log(cluster, "with-task"), Some(line.repeat(1000)));
    cluster.api.delete(PODS)?.success().map(drop)
}

mod slow {
    use super::*;

    #[test]
    fn jobs_keep_their_exit_codes_and_logs_while_the_agent_is_killed() -> Result<()> {
        let cluster = TestCluster::start_nodes(1)?;
        let before = traces(&cluster)?;
        let kill = || cluster.kill("skep-agent").and_then(|()| cluster.start_agent()).map(|()| [].into());
        assert_eq!(run_jobs(&cluster, sample((30, 1000)), sample((2, 20)), kill)?, [""; 0]);
        await_no_traces(&cluster, &before)
    }

    #[test]
    fn jobs_keep_their_exit_codes_and_logs_while_containerd_is_killed() -> Result<()> {
        let cluster = TestCluster::start_nodes(1)?;
        let before = traces(&cluster)?;
        end_while_containerd_is_down(&cluster)?;
        let kill = || {
            cluster.kill("containerd")?;
            let logging = logging(&cluster)?;
            cluster.start_containerd().map(|()| logging)
        };
        assert_eq!(run_jobs(&cluster, sample((30, 300)), sample((2, 20)), kill)?, [""; 0]);
        await_no_traces(&cluster, &before)
    }

    #[test]
    fn killed_shims_leave_nothing_behind() -> Result<()> {
        let cluster = TestCluster::start_nodes(1)?;
        let before = traces(&cluster)?;
        cluster.create(PODS, &objects::pod("staying", &["sleep"], "Always"))?;
        let kill = || {
            let mut found = BTreeMap::new();
            cluster.wait("a shim", || {
                shims(&cluster).is_ok_and(|all| {
                    found = all;
                    !found.is_empty()
                })
            })?;
            found.into_keys().filter_map(Process::now).for_each(|shim| shim.signal(Signal::SIGKILL));
            Ok([].into())
        };
        // Jobs whose containers were killed fail.
        run_jobs(&cluster, sample((30, 300)), sample((2, 20)), kill)?;
        cluster.api.delete(PODS)?.success()?;
        await_no_traces(&cluster, &before)
    }
}
