//! Pods with PersistentVolumeClaims: local volumes that Skep makes itself, and volumes made by hand.

mod certificates;
mod moves;

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde_json::{Value, json};
use skep_tests::{TestCluster, objects};

const PODS: &str = "/api/v1/namespaces/default/pods";
const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";
const VOLUMES: &str = "/api/v1/persistentvolumes";
const STATEFUL_SETS: &str = "/apis/apps/v1/namespaces/default/statefulsets";
/// What a write to a read-only volume reports.
const READ_ONLY: &str = "Read-only file system";

#[test]
fn volumes_keep_their_data_until_their_claims_are_deleted() -> Result<()> {
    let cluster = TestCluster::start_nodes(1)?;
    stateful_set_finds_its_data_again(&cluster)?;
    volumes_made_by_hand_obey_their_pods(&cluster)?;
    new_stateful_set_finds_the_data_of_the_former_one(&cluster)?;
    users_can_write_to_scratch_volumes_up_to_their_size(&cluster)?;
    ephemeral_volume_ends_with_its_pod(&cluster)?;
    refused_claims_say_why(&cluster)?;
    // Provisioners look it up, also on nodes without CSI drivers.
    cluster.wait("the CSINode", || {
        cluster.read("/apis/storage.k8s.io/v1/csinodes/node-1")["kind"] == "CSINode"
    })?;
    assert_eq!(cluster.stop(), Vec::<String>::new());
    Ok(())
}

/// A command of the demo program's shell in a pod; returns its output.
fn run(cluster: &TestCluster, pod: &str, line: &str) -> Result<String> {
    let shell = ["exec", "-i", pod, "--", "/skep-demo", "shell"];
    let session = cluster.kubectl_input(&shell, &format!("{line}\nexit\n"))?;
    Ok(session.replace("demo$ ", ""))
}

/// A pod that waits, with this claim at `/data`.
fn pod_with(name: &str, claim: &str) -> Value {
    let mut pod = objects::pod(name, &["sleep"], "Always");
    pod["spec"]["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": claim}}]);
    pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
    pod
}

/// The `nodeAffinity` of a volume that only the first node can reach.
fn on_first_node(cluster: &TestCluster) -> Result<Value> {
    let node = cluster.api.get(&format!("/api/v1/nodes/{}", cluster.node(1)?.name))?.success()?;
    let host = &node["metadata"]["labels"]["kubernetes.io/hostname"];
    Ok(json!({"required": {"nodeSelectorTerms": [
        {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [host]}]},
    ]}}))
}

fn directory(volume: &Value) -> Result<PathBuf> {
    Ok(volume["spec"]["local"]["path"].as_str().context("a local volume")?.into())
}

fn stateful_set_finds_its_data_again(cluster: &TestCluster) -> Result<()> {
    let names = ["store-0", "store-1"];
    cluster.create(STATEFUL_SETS, &objects::stateful_set("store", 2, &["sleep"]))?;
    let mut volumes = Vec::new();
    for name in names {
        cluster.wait_pod_ready(name)?;
        assert_eq!(run(cluster, name, &format!("write /data/name {name}"))?, "");
        let volume = cluster.volume_of(&format!("data-{name}"))?;
        assert_eq!(volume["spec"]["nodeAffinity"], on_first_node(cluster)?, "{volume}");
        assert_eq!(fs::read_to_string(directory(&volume)?.join("name"))?, format!("{name}\n"));
        volumes.push(volume);
    }
    check_tables(cluster, &volumes[0])?;
    pod_beyond_its_claim_waits_until_the_claim_grows(cluster)?;

    let expect_data = || -> Result<()> {
        for name in names {
            cluster.wait_pod_ready(name)?;
            assert_eq!(run(cluster, name, "cat /data/name")?, format!("{name}\n"));
        }
        Ok(())
    };
    // The next agent finds one pod that runs, and one that was deleted meanwhile.
    cluster.kill("skep-agent")?;
    let deleted = cluster.api.delete(&format!("{PODS}/store-1"))?.success()?;
    cluster.start_agent()?;
    cluster.wait_next_pod(&deleted)?;
    expect_data()?;

    cluster.kubectl(&["scale", "statefulset/store", "--replicas=0"])?;
    cluster.wait("the pods to end", || cluster.pods_of("store").is_ok_and(|pods| pods.is_empty()))?;
    cluster.kubectl(&["scale", "statefulset/store", "--replicas=2"])?;
    expect_data()?;

    cluster.api.delete(&format!("{STATEFUL_SETS}/store"))?.success()?;
    for name in names {
        cluster.api.delete(&format!("{CLAIMS}/data-{name}"))?.success()?;
    }
    for (volume, name) in volumes.iter().zip(names) {
        let path = format!("{VOLUMES}/{}", volume["metadata"]["name"].as_str().context("a name")?);
        cluster.wait("the volume to be kept", || {
            let found = cluster.api.get(&path).and_then(|found| found.success());
            found.is_ok_and(|found| found["metadata"]["annotations"]["skep.dev/kept-until"].is_string())
        })?;
        assert_eq!(fs::read_to_string(directory(volume)?.join("name"))?, format!("{name}\n"));
        cluster.api.delete(&path)?.success()?;
    }
    volumes.iter().try_for_each(|volume| cluster.wait_volume_deleted(volume))
}

/// The pod `store-0` writes more than its claim of 100Mi.
fn pod_beyond_its_claim_waits_until_the_claim_grows(cluster: &TestCluster) -> Result<()> {
    let neighbor = cluster.wait_pod_ready("store-1")?;
    // The pod may end before the command does.
    cluster
        .kubectl_with(&["exec", "store-0", "--", "/skep-demo", "fill", "/data/large", "--mib", "110"], "")?;
    for reason in ["Evicted", "FailedMount"] {
        cluster.wait_event("store-0", reason, "claim default/data-store-0 uses 1")?;
    }
    let resize = |size: &str| {
        let patch = json!({"spec": {"resources": {"requests": {"storage": size}}}}).to_string();
        cluster.kubectl(&["patch", "pvc", "data-store-0", "-p", &patch])
    };
    resize("900Ti")?;
    cluster.wait_event("data-store-0", "VolumeResizeFailed", "left for local volumes")?;
    resize("200Mi")?;
    cluster.wait_pod_ready("store-0")?;
    cluster.wait("the new size in the claim and in the metrics", || {
        let size =
            cluster.kubectl(&["get", "pvc", "data-store-0", "-o", "jsonpath={.status.capacity.storage}"]);
        let metrics =
            cluster.kubectl(&["get", "--raw", "/api/v1/nodes/node-1/proxy/metrics"]).unwrap_or_default();
        let mib = |name: &str| {
            let line =
                metrics.lines().find(|line| line.starts_with(name) && line.contains("\"data-store-0\""))?;
            Some(line.rsplit(' ').next()?.parse::<f64>().ok()? as u64 >> 20)
        };
        size.is_ok_and(|size| size == "200Mi")
            && mib("kubelet_volume_stats_capacity_bytes") == Some(200)
            && matches!(mib("kubelet_volume_stats_used_bytes"), Some(100..=110))
    })?;
    assert_eq!(cluster.wait_pod_ready("store-1")?["metadata"]["uid"], neighbor["metadata"]["uid"]);
    Ok(())
}

/// `kubectl get` shows class, capacity, claim and volume in its usual columns.
fn check_tables(cluster: &TestCluster, volume: &Value) -> Result<()> {
    let name = volume["metadata"]["name"].as_str().context("a name")?;
    let table = cluster.kubectl(&["get", "pv,pvc,sc,csistoragecapacities", "--all-namespaces"])?;
    let rows: Vec<String> =
        table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
    for expected in [
        format!("persistentvolume/{name} 100Mi RWO Delete Bound default/data-store-0 skep-local "),
        format!("persistentvolumeclaim/data-store-0 Bound {name} 100Mi RWO skep-local "),
        "storageclass.storage.k8s.io/skep-local (default) skep.dev/local Delete WaitForFirstConsumer true "
            .to_owned(),
    ] {
        assert!(rows.iter().any(|row| row.contains(&expected)), "no {expected:?} in {table}");
    }
    let capacity = |row: &String| row.contains("csistoragecapacity") && row.contains(" skep-local ");
    assert!(rows.iter().any(capacity), "no capacity in {table}");
    Ok(())
}

/// A volume to which only the group in its annotation can write.
const BY_GROUP: &str = "by-group";

/// Creates a volume of the first node in this directory, a claim for it, and two pods that use it: one may only read.
fn create_by_hand(cluster: &TestCluster, kind: &str, name: &str, directory: &Path) -> Result<()> {
    fs::create_dir_all(directory)?;
    let mut volume = json!({
        "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name},
        "spec": {
            "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"],
            "nodeAffinity": on_first_node(cluster)?, kind: {"path": directory},
        },
    });
    if name == BY_GROUP {
        chown(directory, None, Some(3000))?;
        fs::set_permissions(directory, fs::Permissions::from_mode(0o2770))?;
        volume["metadata"]["annotations"] = json!({"pv.beta.kubernetes.io/gid": "3000"});
    }
    cluster.create(VOLUMES, &volume)?;
    let mut claim = objects::claim(name, "ReadWriteOnce");
    claim["spec"]["volumeName"] = json!(name);
    claim["spec"]["storageClassName"] = json!("");
    cluster.create(CLAIMS, &claim)?;

    let mut writer = pod_with(&format!("writer-{name}"), name);
    if kind == "local" || name == BY_GROUP {
        writer["spec"]["securityContext"] = json!({"runAsUser": 1000, "fsGroup": 2000});
    }
    writer["spec"]["containers"][0]["volumeMounts"] = json!([
        {"name": "data", "mountPath": "/data", "subPath": "inner"},
        {"name": "data", "mountPath": "/all", "readOnly": true},
    ]);
    cluster.create(PODS, &writer)?;
    let mut reader = pod_with(&format!("reader-{name}"), name);
    reader["spec"]["volumes"][0]["persistentVolumeClaim"]["readOnly"] = json!(true);
    cluster.create(PODS, &reader).map(drop)
}

fn volumes_made_by_hand_obey_their_pods(cluster: &TestCluster) -> Result<()> {
    // As with a kubelet, `fsGroup` does not apply to `hostPath`.
    let volumes = [
        ("hostPath", "by-path", (0, 0)),
        ("hostPath", BY_GROUP, (1000, 3000)),
        ("local", "by-node", (1000, 2000)),
    ];
    let directory = |name: &str| cluster.config.dir.join(name);
    for (kind, name, _) in volumes {
        create_by_hand(cluster, kind, name, &directory(name))?;
    }
    for (kind, name, owner) in volumes {
        let (writer, reader) = (format!("writer-{name}"), format!("reader-{name}"));
        cluster.wait_pod_ready(&writer)?;
        assert_eq!(run(cluster, &writer, "write /data/greeting hello")?, "", "{kind}");
        let found = fs::metadata(directory(name).join("inner/greeting"))?;
        assert_eq!((found.uid(), found.gid()), owner, "{kind}");
        cluster.wait_pod_ready(&reader)?;
        for (pod, folder) in [(&writer, "/all"), (&reader, "/data")] {
            assert_eq!(run(cluster, pod, &format!("cat {folder}/inner/greeting"))?, "hello\n", "{kind}");
            let refused = run(cluster, pod, &format!("write {folder}/greeting hello"))?;
            assert!(refused.contains(READ_ONLY), "{kind}: {refused}");
        }
        cluster.api.delete(&format!("{CLAIMS}/{name}"))?.success()?;
        for pod in [writer, reader] {
            cluster.api.delete(&format!("{PODS}/{pod}"))?.success()?;
        }
    }
    for (kind, name, _) in volumes {
        cluster.wait("the volume to be released", || {
            let volume = cluster.api.get(&format!("{VOLUMES}/{name}")).and_then(|found| found.success());
            volume.is_ok_and(|volume| volume["status"]["phase"] == "Released")
        })?;
        let kept = fs::read_to_string(directory(name).join("inner/greeting"))?;
        assert_eq!(kept, "hello\n", "{kind}: the data of a retained volume is gone");
    }
    Ok(())
}

/// The claims of the set get a volume that was made by hand, because both have the same class.
fn new_stateful_set_finds_the_data_of_the_former_one(cluster: &TestCluster) -> Result<()> {
    let directory = cluster.config.dir.join("by-class");
    fs::create_dir_all(&directory)?;
    let volume = json!({
        "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "by-class"},
        "spec": {
            "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "storageClassName": "by-hand",
            "hostPath": {"path": directory},
        },
    });
    cluster.create(VOLUMES, &volume)?;
    let mut set = objects::stateful_set("ledger", 1, &["sleep"]);
    set["spec"]["volumeClaimTemplates"][0]["spec"]["storageClassName"] = json!("by-hand");
    for (line, output) in [("write /data/entry first", ""), ("cat /data/entry", "first\n")] {
        cluster.create(STATEFUL_SETS, &set)?;
        cluster.wait_pod_ready("ledger-0")?;
        assert_eq!(run(cluster, "ledger-0", line)?, output);
        cluster.api.delete(&format!("{STATEFUL_SETS}/ledger"))?.success()?;
        cluster.wait("the pod to end", || cluster.pods_of("ledger").is_ok_and(|pods| pods.is_empty()))?;
    }
    assert_eq!(fs::read_to_string(directory.join("entry"))?, "first\n");
    Ok(())
}

/// Directories that `subPath` creates in an emptyDir have its mode, so that users other than root can write there.
fn users_can_write_to_scratch_volumes_up_to_their_size(cluster: &TestCluster) -> Result<()> {
    let pods = [
        ("user", json!({"runAsUser": 1000}), 0o777),
        ("member", json!({"runAsUser": 1000, "runAsGroup": 1000, "fsGroup": 2000}), 0o2777),
    ];
    for (name, security, _) in &pods {
        let mut pod = objects::pod(name, &["sleep"], "Always");
        pod["spec"]["securityContext"] = security.clone();
        pod["spec"]["volumes"] = json!([
            {"name": "disk", "emptyDir": {}},
            {"name": "memory", "emptyDir": {"medium": "Memory", "sizeLimit": "4Mi"}},
        ]);
        pod["spec"]["containers"][0]["volumeMounts"] = json!([
            {"name": "disk", "mountPath": "/part", "subPath": "some/where"},
            {"name": "memory", "mountPath": "/memory"},
        ]);
        cluster.create(PODS, &pod)?;
    }
    for (name, _, mode) in pods {
        let pod = cluster.wait_pod_ready(name)?;
        assert_eq!(run(cluster, name, "write /part/note x")?, "", "{name}");
        let uid = pod["metadata"]["uid"].as_str().context("a uid")?;
        let volumes = cluster.config.agent_data(cluster.node(1)?).join("pods").join(uid).join("volumes");
        let part = fs::metadata(volumes.join("kubernetes.io~empty-dir/disk/some/where"))?;
        assert_eq!(part.mode() & 0o7777, mode, "{name}");
        let fill = ["exec", name, "--", "/skep-demo", "fill", "/memory/file", "--mib", "8"];
        let full = cluster.kubectl_with(&fill, "")?;
        assert!(full.stderr.contains("No space left on device"), "{name}: {full:?}");
        cluster.api.delete(&format!("{PODS}/{name}"))?.success()?;
    }
    Ok(())
}

fn ephemeral_volume_ends_with_its_pod(cluster: &TestCluster) -> Result<()> {
    let mut pod = pod_with("brief", "");
    let template = json!({"spec": objects::claim("", "ReadWriteOnce")["spec"]});
    pod["spec"]["volumes"] = json!([{"name": "data", "ephemeral": {"volumeClaimTemplate": template}}]);
    cluster.create(PODS, &pod)?;
    cluster.wait_pod_ready("brief")?;
    assert_eq!(run(cluster, "brief", "write /data/note x")?, "");
    let volume = cluster.volume_of("brief-data")?;
    assert!(directory(&volume)?.join("note").exists());
    cluster.end_pod("brief")?;
    cluster.wait_volume_deleted(&volume)
}

fn refused_claims_say_why(cluster: &TestCluster) -> Result<()> {
    let mut unknown = objects::claim("unknown", "ReadWriteOnce");
    unknown["spec"]["storageClassName"] = json!("fast");
    cluster.create(CLAIMS, &unknown)?;
    let mut device = objects::claim("device", "ReadWriteOnce");
    device["spec"]["volumeMode"] = json!("Block");
    cluster.create(CLAIMS, &device)?;
    // Local volumes are made only when a pod needs them.
    let mut pod = pod_with("device", "device");
    pod["spec"]["containers"][0]["volumeMounts"] = json!([]);
    pod["spec"]["containers"][0]["volumeDevices"] = json!([{"name": "data", "devicePath": "/dev/data"}]);
    cluster.create(PODS, &pod)?;
    cluster.wait_event("unknown", "ProvisioningFailed", "\"fast\" not found")?;
    cluster.wait_event("device", "ProvisioningFailed", "block devices")?;
    cluster.end_pod("device")
}
