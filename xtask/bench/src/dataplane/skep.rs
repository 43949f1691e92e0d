//! A node with Skep's eBPF programs and maps, in a separate BPF file system and cgroup.

use std::collections::BTreeMap;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use aya::programs::loaded_programs;
use aya::sys::{Stats, enable_stats};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use skep_dataplane::{
    Config, Dataplane, Endpoint, LbMode, PodAttachment, PortSpec, Protocol, ServiceSpec, ServiceView,
    SocketScope, TcMode, Uplinks, XdpMode,
};

use crate::netns::Netns;
use crate::node::{INTERFACES, Node};
use crate::rules::{CLUSTER_IPS, Entry, PODS, PORT, entries};
use crate::worker::Metric;

/// Creates a mount namespace for this process. Must be called before it has other threads.
pub(crate) fn private_mounts() -> Result<()> {
    unshare(CloneFlags::CLONE_NEWNS).context("cannot create a mount namespace: run this as root")?;
    let flags = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
    Ok(mount(None::<&str>, "/", None::<&str>, flags, None::<&str>)?)
}

/// A directory that is removed when dropped.
struct Dir(PathBuf);

impl Drop for Dir {
    fn drop(&mut self) {
        let _ = nix::mount::umount2(&self.0, nix::mount::MntFlags::MNT_DETACH);
        let _ = fs::remove_dir(&self.0);
    }
}

/// The node.
pub(crate) struct Skep {
    dataplane: Option<Dataplane>,
    config: Config,
    /// Dropped before the directories, because the cgroup can be removed only after its processes have ended.
    pub(crate) node: Node,
    _bpffs: Dir,
    _cgroup: Dir,
}

/// Mount point of the cgroup2 hierarchy.
fn cgroups() -> Result<PathBuf> {
    let mounts = fs::read_to_string("/proc/self/mounts")?;
    let found = mounts.lines().find_map(|line| {
        let mut words = line.split(' ');
        let (at, kind) = (words.nth(1)?, words.next()?);
        (kind == "cgroup2").then(|| PathBuf::from(at))
    });
    found.context("cgroup2 is not mounted")
}

/// Services with one endpoint each, as read from the API.
fn view(services: usize) -> ServiceView {
    let service = |(number, Entry { vip, backend }): (usize, Entry)| ServiceSpec {
        namespace: "bench".into(),
        name: format!("service-{number}"),
        cluster_ips: vec![vip.into()],
        ports: vec![PortSpec {
            name: String::new(),
            protocol: Protocol::Tcp,
            port: PORT,
            node_port: None,
            endpoints: vec![Endpoint::ready(IpAddr::from(backend), PORT, true)],
        }],
        ..ServiceSpec::default()
    };
    entries(services).map(service).collect()
}

fn open(config: &Config, netns: &Netns, pods: &[Netns; 2]) -> Result<Dataplane> {
    netns.run(|| {
        let dataplane = Dataplane::open(config.clone())?;
        for ((name, address), pod) in INTERFACES.into_iter().zip(pods) {
            let ifindex = nix::net::if_::if_nametoindex(name)?;
            dataplane.attach_pod(&PodAttachment {
                ifindex,
                addresses: vec![address.into()],
                uid: format!("uid-{name}"),
                namespace: "bench".into(),
                name: name.into(),
            })?;
            // Like the agent, so that the programs write it into frames. Pods accept any address.
            dataplane.set_pod_mac(ifindex, [2, 0, 0, 0, 0, 1])?;
            dataplane.add_namespace(ifindex, Path::new(&pod.path()))?;
        }
        dataplane.set_socket_scope(&SocketScope::AttachedPods)?;
        Ok(dataplane)
    })
}

impl Skep {
    /// The node, with the programs of this object file.
    pub(crate) fn new(object: &Path) -> Result<Self> {
        let name = format!("skep-bench-{}", std::process::id());
        let bpffs = Dir(std::env::temp_dir().join(&name));
        fs::create_dir_all(&bpffs.0)?;
        mount(Some("bpf"), &bpffs.0, Some("bpf"), MsFlags::empty(), None::<&str>)?;
        let cgroup = Dir(cgroups()?.join(&name));
        fs::create_dir_all(&cgroup.0)?;
        let node = Node::new(Some(&cgroup.0))?;
        let config = Config {
            cluster: "bench".into(),
            node: "bench".into(),
            bpffs: bpffs.0.clone(),
            cgroup_root: cgroup.0.clone(),
            object: object.to_owned(),
            cluster_cidr: PODS.parse()?,
            service_cidr: CLUSTER_IPS.parse()?,
            cluster_cidr6: None,
            service_cidr6: None,
            uplinks: Uplinks::default(),
            node_addr: None,
            node_addr6: None,
            tc: TcMode::Probe,
            xdp: XdpMode::Off,
            node_port_networks: Vec::new(),
            map_scale: 1,
            memory: u64::MAX,
            lb: LbMode::Snat,
        };
        let dataplane = Some(open(&config, &node.netns, &node.pods)?);
        Ok(Skep { dataplane, config, node, _bpffs: bpffs, _cgroup: cgroup })
    }

    fn dataplane(&self) -> Result<&Dataplane> {
        self.dataplane.as_ref().context("the dataplane is closed")
    }

    /// Writes this number of Services into the maps.
    pub(crate) fn load(&self, services: usize) -> Result<()> {
        self.dataplane()?.sync_services(&view(services))?;
        Ok(())
    }

    /// Time to load the programs, create the maps, and write this number of Services into them.
    pub(crate) fn cold(&mut self, services: usize) -> Result<Duration> {
        let view = view(services);
        drop(self.dataplane.take());
        let config = &self.config;
        self.node.netns.run(|| {
            Ok(skep_dataplane::remove_all(&config.bpffs, &config.cluster, &config.node).map(drop)?)
        })?;
        let begun = Instant::now();
        let dataplane = open(&self.config, &self.node.netns, &self.node.pods)?;
        dataplane.sync_services(&view)?;
        self.dataplane = Some(dataplane);
        Ok(begun.elapsed())
    }

    /// Kernel memory of the maps, in bytes.
    pub(crate) fn map_bytes(&self) -> Result<u64> {
        Ok(self.dataplane()?.kernel_map_bytes()?)
    }

    /// Nanoseconds per run and number of runs of each program while the client sends requests.
    pub(crate) fn nanoseconds(
        &mut self,
        metric: Metric,
        to: std::net::Ipv4Addr,
        window: Duration,
    ) -> Result<BTreeMap<String, (f64, u64)>> {
        let names: BTreeMap<u32, String> = self
            .dataplane()?
            .status()?
            .programs
            .into_iter()
            .map(|program| (program.id, program.name))
            .collect();
        // The kernel measures the runs only while this is open.
        let counting = enable_stats(Stats::RunTime)?;
        let before = runs(&names)?;
        self.node.sample(metric, to, window)?;
        let after = runs(&names)?;
        drop(counting);
        let mut found = BTreeMap::new();
        for (name, (time, count)) in after {
            let (time_before, count_before) = before.get(&name).copied().unwrap_or_default();
            let count = count - count_before;
            if count > 0 {
                found.insert(name, ((time - time_before).as_nanos() as f64 / count as f64, count));
            }
        }
        Ok(found)
    }
}

/// Time and number of runs of the programs with these ids.
fn runs(names: &BTreeMap<u32, String>) -> Result<BTreeMap<String, (Duration, u64)>> {
    let mut found = BTreeMap::new();
    for program in loaded_programs() {
        let program = program?;
        if let Some(name) = names.get(&program.id()) {
            found.insert(name.clone(), (program.run_time(), program.run_count()));
        }
    }
    Ok(found)
}
