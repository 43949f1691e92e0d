//! `kubectl skep volume`.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown, symlink};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use skep_tests::{TestCluster, objects};

use super::{PODS, STATEFUL_SETS, directory, run};

const CLAIM: &str = "data-store-0";
const POD: &str = "store-0";

fn plugin(cluster: &TestCluster, words: &str) -> Command {
    let mut command = skep_tests::traffic::plugin(&cluster.config.kubeconfig());
    command.env("HOME", &cluster.config.dir).arg("volume").args(words.split(' '));
    command
}

/// Runs the command, which must succeed, and returns its output.
fn volume(cluster: &TestCluster, words: &str) -> Result<String> {
    let output = plugin(cluster, words).stderr(Stdio::inherit()).output()?;
    ensure!(output.status.success(), "{words} failed");
    Ok(String::from_utf8(output.stdout)?)
}

/// Runs the command, which must fail with this text.
fn refused(cluster: &TestCluster, words: &str, expected: &str) -> Result<()> {
    let output = plugin(cluster, words).output()?;
    let error = String::from_utf8_lossy(&output.stderr).split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(output.status.code() == Some(1) && error.contains(expected), "{words}: {error}");
    Ok(())
}

/// Waits until the pod runs on a node and has the last note; then writes the next one.
fn expect(cluster: &TestCluster, node: usize, note: usize) -> Result<Value> {
    cluster.wait("the pod on its node", || {
        let pod = cluster.read(&format!("{PODS}/{POD}"));
        pod["spec"]["nodeName"] == format!("node-{node}") && pod["metadata"]["deletionTimestamp"].is_null()
    })?;
    let pod = cluster.wait_pod_ready(POD)?;
    assert_eq!(run(cluster, POD, "cat /data/note")?, format!("{note}\n"));
    assert_eq!(run(cluster, POD, &format!("write /data/note {}", note + 1))?, "");
    Ok(pod)
}

fn copies(volume: &Path) -> Result<usize> {
    Ok(fs::read_dir(volume.parent().context("a parent")?)?.count())
}

/// Starts a move, calls `meanwhile` while the evicted pod is still running, and returns whether the move succeeds.
fn move_to(cluster: &TestCluster, node: &str, meanwhile: impl FnOnce() -> Result<()>) -> Result<bool> {
    let mut command = plugin(cluster, &format!("move {CLAIM} --to {node}")).spawn()?;
    let is_evicted = || !cluster.read(&format!("{PODS}/{POD}"))["metadata"]["deletionTimestamp"].is_null();
    cluster.wait("the eviction", is_evicted)?;
    meanwhile()?;
    cluster.kubectl(&["delete", "pod", POD, "--grace-period=1", "--wait=false"])?;
    Ok(command.wait()?.success())
}

/// The agent of the second node dies during a move to it.
fn interrupt(cluster: &TestCluster, source: &Path) -> Result<()> {
    assert!(!move_to(cluster, "node-2", || cluster.kill_on(2, "skep-agent"))?);
    assert!(!source.exists(), "the source has given the volume up");
    cluster.wait("the next pod", || cluster.read(&format!("{PODS}/{POD}"))["spec"]["nodeName"] == "node-2")
}

fn start_second_agent(cluster: &TestCluster) -> Result<()> {
    cluster.start_agent_on(2)?;
    cluster.wait("the agent", || {
        cluster.kubectl(&["get", "--raw", "/api/v1/nodes/node-2/proxy/healthz"]).is_ok()
    })
}

mod slow {
    use super::*;

    #[test]
    fn a_volume_moves_with_its_pod_and_survives_interruptions() -> Result<()> {
        let cluster = TestCluster::start_nodes(2)?;
        cluster.kubectl(&["cordon", "node-2"])?;
        let mut set = objects::stateful_set("store", 1, &["sleep"]);
        // An evicted pod ends only when the test lets it.
        let spec = &mut set["spec"]["template"]["spec"];
        spec["terminationGracePeriodSeconds"] = 600.into();
        spec["containers"][0]["lifecycle"] = json!({"preStop": {"sleep": {"seconds": 600}}});
        cluster.create(STATEFUL_SETS, &set)?;
        let pod = cluster.wait_pod_ready(POD)?;
        let source = directory(&cluster.volume_of(CLAIM)?)?;
        let large = Vec::from_iter((0..251).cycle().take(9 << 20));
        fs::write(source.join("large"), &large)?;
        chown(source.join("large"), Some(1000), Some(2000))?;
        symlink("/etc", source.join("link"))?;
        fs::write(source.join("note"), "0\n")?;
        let state =
            &cluster.read("/api/v1/nodes/node-2")["metadata"]["annotations"]["skep.dev/local-volumes"];
        let state: Value = serde_json::from_str(state.as_str().context("the second node's volumes")?)?;
        let target =
            Path::new(state["path"].as_str().context("a path")?).join(source.file_name().context("a name")?);

        let to_second = format!("move {CLAIM} --to node-2");
        refused(&cluster, &format!("move {CLAIM} --to node-9"), "there is no node node-9")?;
        refused(&cluster, &to_second, "kubectl uncordon node-2")?;
        cluster.kubectl(&["uncordon", "node-2"])?;
        fs::create_dir(&target)?;
        refused(&cluster, &to_second, "exists already")?;
        fs::remove_dir(&target)?;
        cluster.kubectl(&[
            "create",
            "clusterrole",
            "reader",
            "--verb=get,list",
            "--resource=pv,nodes,nodes/proxy,pods",
        ])?;
        cluster.kubectl(&[
            "create",
            "clusterrolebinding",
            "reader",
            "--clusterrole=reader",
            "--user=reader",
        ])?;
        let step = format!(
            "/api/v1/nodes/node-1/proxy/skep/volumes/{}/1",
            source.file_name().context("a name")?.display()
        );
        cluster.wait("the reader's rights", || volume(&cluster, "list --as=reader").is_ok())?;
        let sealed =
            cluster.kubectl_input(&["create", "--raw", &step, "-f", "-", "--as=reader"], r#""Seal""#);
        assert!(sealed.is_err_and(|error| format!("{error:#}").contains("Forbidden")));
        assert_eq!(
            expect(&cluster, 1, 0)?["metadata"]["uid"],
            pod["metadata"]["uid"],
            "a refusal disturbs no pod"
        );

        interrupt(&cluster, &source)?;
        let list = volume(&cluster, "list")?;
        assert!(list.contains("default/data-store-0   node-1   100Mi   9.0Mi   moving to node-2"), "{list}");
        volume(&cluster, &format!("move {CLAIM} --cancel"))?;
        expect(&cluster, 1, 1)?;
        start_second_agent(&cluster)?;
        assert_eq!(copies(&target)?, 1);
        volume(&cluster, &format!("move {CLAIM} --cancel"))?;
        assert_eq!(copies(&target)?, 0);

        interrupt(&cluster, &source)?;
        start_second_agent(&cluster)?;
        volume(&cluster, &format!("move {CLAIM} --to node-2"))?;
        expect(&cluster, 2, 2)?;
        assert_eq!((copies(&source)?, copies(&target)?), (0, 1));

        // What a pod writes while it ends arrives too.
        assert!(move_to(&cluster, "node-1", || Ok(fs::write(target.join("note"), "7\n")?))?);
        expect(&cluster, 1, 7)?;
        assert_eq!((copies(&source)?, copies(&target)?), (1, 0));
        let found = fs::metadata(source.join("large"))?;
        assert!(fs::read(source.join("large"))? == large && (found.uid(), found.gid()) == (1000, 2000));
        assert_eq!(fs::read_link(source.join("link"))?, Path::new("/etc"));
        assert!(
            !cluster.volume_of(CLAIM)?["metadata"]["annotations"].to_string().contains("local-volume-move")
        );
        cluster.kubectl(&["delete", "statefulset/store", "pod/store-0", "--grace-period=1"])?;
        assert_eq!(cluster.stop(), Vec::<String>::new());
        Ok(())
    }
}
