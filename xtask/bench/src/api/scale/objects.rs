//! The objects of simulated nodes. What is sent often is text with a few gaps.

use std::net::Ipv4Addr;
use std::sync::LazyLock;

use jiff::Timestamp;
use serde_json::{Value, json};

/// Number of zones, to which the nodes belong in turn.
pub(super) const ZONES: usize = 3;
pub(super) const ZONE: &str = "topology.kubernetes.io/zone";
pub(super) const HOST: &str = "kubernetes.io/hostname";
/// The address before that of the first node, in the range for benchmarks (RFC 2544).
const ADDRESSES: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);

/// The part of the status that is the same for all nodes, without its braces.
static MACHINE: LazyLock<String> = LazyLock::new(|| {
    let image = |number: u64| {
        let name = format!("example.invalid/platform/component-{number}");
        let names = [format!("{name}@sha256:{number:064x}"), format!("{name}:v1.{number}.0")];
        json!({"names": names, "sizeBytes": (40 - number) * 9_000_000})
    };
    let resources = |cpu: &str, memory: &str| json!({"cpu": cpu, "memory": memory, "ephemeral-storage": "203070420Ki", "hugepages-2Mi": "0", "pods": "110"});
    let status = json!({
        "capacity": resources("16", "65842252Ki"), "allocatable": resources("15890m", "62743628Ki"),
        "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}},
        "images": (0..30).map(image).collect::<Vec<_>>(),
    });
    let text = status.to_string();
    text[1..text.len() - 1].to_owned()
});

fn now() -> String {
    Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

fn now_in_microseconds() -> String {
    Timestamp::now().strftime("%Y-%m-%dT%H:%M:%S.%6fZ").to_string()
}

/// What distinguishes a node.
pub(super) struct Machine {
    pub(super) number: usize,
    pub(super) name: String,
    ip: Ipv4Addr,
    booted: String,
}

impl Machine {
    pub(super) fn new(number: usize) -> Self {
        let ip = Ipv4Addr::from_bits(ADDRESSES.to_bits() + 1 + number as u32);
        Machine { number, name: format!("simulated-{number}"), ip, booted: now() }
    }

    pub(super) fn node(&self) -> String {
        let metadata = json!({
            "name": self.name,
            "labels": {
                HOST: self.name, ZONE: format!("zone-{}", self.number % ZONES),
                "topology.kubernetes.io/region": "region", "node.kubernetes.io/instance-type": "simulated",
                "kubernetes.io/os": "linux", "kubernetes.io/arch": "amd64",
                "beta.kubernetes.io/os": "linux", "beta.kubernetes.io/arch": "amd64",
            },
            "annotations": {"volumes.kubernetes.io/controller-managed-attach-detach": "true"},
        });
        format!(r#"{{"apiVersion":"v1","kind":"Node","metadata":{metadata},"status":{}}}"#, self.status())
    }

    /// The whole status, with a new heartbeat.
    pub(super) fn status(&self) -> String {
        let now = now();
        let condition = |kind: &str, status: &str, reason: &str, message: &str| {
            json!({
                "type": kind, "status": status, "reason": reason, "message": message,
                "lastHeartbeatTime": now, "lastTransitionTime": self.booted,
            })
        };
        let conditions = json!([
            condition("MemoryPressure", "False", "KubeletHasSufficientMemory", "the node has enough memory"),
            condition("DiskPressure", "False", "KubeletHasNoDiskPressure", "the node has enough disk space"),
            condition("PIDPressure", "False", "KubeletHasSufficientPID", "the node has enough process ids"),
            condition("Ready", "True", "KubeletReady", "the simulated node is ready"),
        ]);
        let addresses =
            json!([{"type": "InternalIP", "address": self.ip}, {"type": "Hostname", "address": self.name}]);
        let id = format!("00000000-0000-4000-8000-{:012x}", self.number);
        let info = json!({
            "machineID": format!("{:032x}", self.number), "systemUUID": id, "bootID": id,
            "kernelVersion": "6.12.0", "osImage": "Debian GNU/Linux 13 (trixie)",
            "containerRuntimeVersion": "containerd://2.1.0", "kubeletVersion": "v1.34.0", "kubeProxyVersion": "",
            "operatingSystem": "linux", "architecture": "amd64",
        });
        format!(r#"{{"conditions":{conditions},"addresses":{addresses},"nodeInfo":{info},{}}}"#, *MACHINE)
    }

    pub(super) fn lease(&self, uid: &str) -> Value {
        let owner = json!({"apiVersion": "v1", "kind": "Node", "name": self.name, "uid": uid});
        json!({
            "apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
            "metadata": {"name": self.name, "ownerReferences": [owner]},
            "spec": {"holderIdentity": self.name, "leaseDurationSeconds": 40, "renewTime": now_in_microseconds()},
        })
    }

    /// The patch for a pod that runs and is ready.
    pub(super) fn running(&self, uid: &str, version: &str, ip: Ipv4Addr) -> String {
        let (host, now) = (self.ip, now());
        let kinds = ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady"];
        let conditions = conditions(&kinds, r#""status":"True""#, &now);
        let state = format!(r#""ready":true,"started":true,"state":{{"running":{{"startedAt":"{now}"}}}}"#);
        let container = container(uid, version, &state);
        format!(
            r#"{{"metadata":{{"uid":"{uid}"}},"status":{{"phase":"Running","conditions":[{conditions}],
            "hostIP":"{host}","hostIPs":[{{"ip":"{host}"}}],"podIP":"{ip}","podIPs":[{{"ip":"{ip}"}}],
            "startTime":"{now}","containerStatuses":[{container}]}}}}"#
        )
    }
}

/// The patch for a lease.
pub(super) fn renewal() -> String {
    format!(r#"{{"spec":{{"renewTime":"{}"}}}}"#, now_in_microseconds())
}

/// The patch for a pod whose container has exited after SIGTERM.
pub(super) fn exited(uid: &str, version: &str) -> String {
    let now = now();
    let kinds = ["PodReadyToStartContainers", "Ready", "ContainersReady"];
    let conditions = conditions(&kinds, r#""status":"False","reason":"PodCompleted""#, &now);
    let exit = format!(r#"{{"exitCode":0,"reason":"Completed","startedAt":"{now}","finishedAt":"{now}"}}"#);
    let state = format!(r#""ready":false,"started":false,"state":{{"terminated":{exit}}}"#);
    let container = container(uid, version, &state);
    format!(
        r#"{{"metadata":{{"uid":"{uid}"}},"status":{{"phase":"Succeeded","conditions":[{conditions}],
        "containerStatuses":[{container}]}}}}"#
    )
}

/// The options with which a node removes a pod.
pub(super) fn removal(uid: &str) -> String {
    format!(
        r#"{{"kind":"DeleteOptions","apiVersion":"v1","gracePeriodSeconds":0,"preconditions":{{"uid":"{uid}"}}}}"#
    )
}

fn conditions(kinds: &[&str], state: &str, now: &str) -> String {
    let condition = |kind| format!(r#"{{"type":"{kind}",{state},"lastTransitionTime":"{now}"}}"#);
    kinds.iter().map(condition).collect::<Vec<_>>().join(",")
}

fn container(uid: &str, version: &str, state: &str) -> String {
    format!(
        r#"{{"name":"app",{state},"lastState":{{}},"restartCount":0,"image":"example.invalid/app:{version}",
        "imageID":"example.invalid/app@sha256:{version:0>64}","containerID":"containerd://{uid:0>64}"}}"#
    )
}
