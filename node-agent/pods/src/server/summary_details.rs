//! Parts of the stats summary that come from the kernel and from file systems, not from the container runtime.

use super::stats::Stats;
use super::summary::{CgroupSummary, Size, Space, Summary, VolumeSummary};
use crate::cgroup::Cgroups;
use crate::cgroup::usage::number;
use crate::workers::context::Context;
use k8s_cri::v1 as cri;
use nix::sys::statvfs::statvfs;
use serde_json::{Value, json};
use skep_pods_host::disk_usage::DiskUsage;
use skep_pods_host::machine::pids;
use std::collections::BTreeMap;
use std::path::Path;
use std::str::FromStr;

/// What the kernel knows about a cgroup.
#[derive(Debug, Clone, Default)]
struct CgroupDetails {
    /// Pressure stall information of CPU, memory and I/O; none with cgroup v1.
    stalls: [Option<Value>; 3],
    /// Page faults, and those among them that read from a disk.
    faults: Option<[u64; 2]>,
    /// Limit for memory in bytes.
    memory_limit: Option<u64>,
}

/// The number after `name` in words such as `avg10=0.00`.
pub(super) fn field<T: FromStr>(words: &str, name: &str) -> Option<T> {
    words.split_whitespace().find_map(|word| word.strip_prefix(name)?.parse().ok())
}

/// Pressure stall information in the kubelet API, from a file such as `cpu.pressure`. The total is in microseconds, as that of the kubelet.
fn stalls(text: &str) -> Option<Value> {
    let line = |kind: &str| {
        let words = text.lines().find_map(|line| line.strip_prefix(kind))?;
        Some(json!({
            "total": field::<u64>(words, "total=")?, "avg10": field::<f64>(words, "avg10=")?,
            "avg60": field::<f64>(words, "avg60=")?, "avg300": field::<f64>(words, "avg300=")?,
        }))
    };
    // Kernels before 5.13 have no such line for the CPU.
    let none = || json!({"total": 0, "avg10": 0.0, "avg60": 0.0, "avg300": 0.0});
    Some(json!({"some": line("some ")?, "full": line("full ").unwrap_or_else(none)}))
}

fn read(cgroups: &Cgroups, path: &str) -> CgroupDetails {
    let is_root = path.trim_matches('/').is_empty();
    let file = |path: String| std::fs::read_to_string(path).ok();
    let pressure = |resource: &str| {
        let text = if is_root {
            file(format!("/proc/pressure/{resource}"))
        } else {
            cgroups.read("", path, &format!("{resource}.pressure"))
        };
        stalls(&text?)
    };
    let events =
        if is_root { file("/proc/vmstat".to_owned()) } else { cgroups.read("memory", path, "memory.stat") };
    let names = if is_root || cgroups.pure_v2() {
        ["pgfault ", "pgmajfault "]
    } else {
        ["total_pgfault ", "total_pgmajfault "]
    };
    CgroupDetails {
        stalls: ["cpu", "memory", "io"].map(pressure),
        faults: events.map(|text| names.map(|name| number(&text, name))),
        memory_limit: cgroups.now(path).memory.and_then(|bytes| u64::try_from(bytes).ok()),
    }
}

/// Adds what is known of a cgroup to its part of the summary.
fn add_cgroup(part: &mut CgroupSummary, found: CgroupDetails, now: &str) {
    let [cpu, memory, io] = found.stalls;
    (part.cpu.psi, part.memory.psi) = (cpu, memory);
    part.io = io.map(|stalls| json!({"time": now, "psi": stalls}));
    (part.memory.page_faults, part.memory.major_page_faults) =
        found.faults.map(|[all, major]| (all, major)).unzip();
    if let Some(limit) = found.memory_limit {
        part.memory.available_bytes = Some(limit.saturating_sub(part.memory.working_set_bytes));
    }
}

/// Size and free space of a file system.
fn file_system(path: &Path) -> Option<Size> {
    let found = statvfs(path).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(found.fragment_size());
    Some(Size {
        capacity_bytes: bytes(found.blocks()),
        available_bytes: bytes(found.blocks_available()),
        inodes: found.files(),
        inodes_free: found.files_available(),
    })
}

/// Adds the volumes that end with the pod, which are in this folder. Returns what they use of `disk`.
fn add_volumes(
    list: &mut Vec<VolumeSummary>,
    folder: &Path,
    volumes: &BTreeMap<String, DiskUsage>,
    disk: Option<Size>,
    now: &str,
) -> DiskUsage {
    let mut sum = DiskUsage::default();
    for (name, usage) in volumes {
        sum += *usage;
        let space = if usage.inodes > 0 {
            Space::used(now, disk, usage.bytes, usage.inodes)
        } else {
            // An emptyDir in memory has a file system of its own.
            Space::whole(now, file_system(&folder.join("kubernetes.io~empty-dir").join(name)))
        };
        list.push(VolumeSummary { name: name.clone(), pvc_ref: None, space });
    }
    sum
}

/// Bytes and number of the log files in a folder.
fn log_files(folder: &Path) -> (u64, u64) {
    let files = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let sizes = files.filter_map(|file| file.metadata().ok()).map(|meta| meta.len());
    sizes.fold((0, 0), |(bytes, count), size| (bytes + size, count + 1))
}

/// Adds the details to a summary of `stats`. Blocks for some milliseconds. `images`: the runtime's usage of its file system.
pub(super) fn add(
    summary: &mut Summary,
    stats: &Stats,
    cx: &Context,
    images: Option<&cri::FilesystemUsage>,
    now: &str,
) {
    let (cgroups, node) = (&*cx.cgroups, &*cx.node);
    let disk = file_system(&node.data_dir);
    let image_dir = images.and_then(|usage| usage.fs_id.as_ref()).map(|id| Path::new(&id.mountpoint));
    let image_disk = image_dir.and_then(file_system);
    let whole = &mut summary.node;
    add_cgroup(&mut whole.cgroup, read(cgroups, &node.cgroup), now);
    if let Some(usage) = images {
        let value = |value: &Option<cri::UInt64Value>| value.as_ref().map_or(0, |value| value.value);
        let system = Space::used(now, image_disk, value(&usage.used_bytes), value(&usage.inodes_used));
        whole.runtime = Some(json!({"imageFs": system, "containerFs": system}));
    }
    if let Some(pids) = pids() {
        let existing = pids.capacity.saturating_sub(pids.available);
        whole.rlimit = Some(json!({"time": now, "maxpid": pids.capacity, "curproc": existing}));
    }
    let system =
        whole.system_containers.iter_mut().filter_map(|part| part.cgroup.as_mut()).zip(&stats.node.parts);
    for (part, known) in system.filter(|(_, known)| !known.cgroup.is_empty()) {
        add_cgroup(part, read(cgroups, &known.cgroup), now);
    }
    for (part, pod) in summary.pods.iter_mut().zip(&stats.pods) {
        add_cgroup(&mut part.cgroup, read(cgroups, &pod.cgroup), now);
        let logs = node.pod_logs(&pod.namespace, &pod.name, &pod.uid);
        let folder = node.pod_dir(&pod.uid).join("volumes");
        let DiskUsage { mut bytes, mut inodes } =
            add_volumes(&mut part.volume, &folder, &pod.ephemeral, disk, now);
        let mut processes = 0;
        for (own, c) in part.containers.iter_mut().zip(&pod.containers) {
            add_cgroup(own.cgroup.get_or_insert_default(), read(cgroups, &c.cgroup), now);
            let (size, count) = log_files(&logs.join(&c.name));
            own.rootfs = Some(Space::used(now, image_disk, c.written, c.inodes));
            own.logs = Some(Space::used(now, disk, size, count));
            bytes += c.written + size;
            inodes += c.inodes + count;
            processes +=
                cgroups.read("pids", &c.cgroup, "cgroup.procs").map_or(0, |text| text.lines().count());
        }
        part.ephemeral_storage =
            Space::used(now, disk, bytes + pod.other_files.bytes, inodes + pod.other_files.inodes);
        part.process_stats = Some(json!({"process_count": processes}));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRESSURE: &str = "some avg10=1.50 avg60=0.25 avg300=0.00 total=4200\n";

    #[test]
    fn reads_pressure_stall_information() {
        let full = format!("{PRESSURE}full avg10=0.50 avg60=0.00 avg300=0.00 total=7\n");
        let found = stalls(&full).unwrap();
        assert_eq!(found["some"], json!({"total": 4200, "avg10": 1.5, "avg60": 0.25, "avg300": 0.0}));
        assert_eq!((&found["full"]["total"], &found["full"]["avg10"]), (&json!(7), &json!(0.5)));
        assert_eq!(stalls(PRESSURE).unwrap()["full"]["total"], 0, "older kernels have one line for the CPU");
        assert_eq!(stalls(""), None);
    }

    #[test]
    fn memory_is_available_up_to_the_limit() {
        let details =
            |memory_limit| CgroupDetails { memory_limit, faults: Some([5, 1]), ..CgroupDetails::default() };
        let added = |found| {
            let mut part = CgroupSummary::default();
            part.memory.working_set_bytes = 30;
            add_cgroup(&mut part, found, "t");
            json!(part)
        };
        let memory = json!({"time": "", "usageBytes": 0, "rssBytes": 0,
            "workingSetBytes": 30, "availableBytes": 70, "pageFaults": 5, "majorPageFaults": 1});
        let expected = json!({"startTime": null, "cpu": CgroupSummary::default().cpu, "memory": memory});
        assert_eq!(added(details(Some(100))), expected);
        let part = added(CgroupDetails { stalls: [None, None, stalls(PRESSURE)], ..details(None) });
        assert_eq!(part["memory"].get("availableBytes"), None);
        assert_eq!((&part["io"]["time"], &part["io"]["psi"]["some"]["total"]), (&json!("t"), &json!(4200)));
    }

    #[test]
    fn volumes_that_end_with_the_pod_count_as_its_storage() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("kubernetes.io~empty-dir/memory")).unwrap();
        let data = DiskUsage { bytes: 4096, inodes: 2 };
        let volumes =
            BTreeMap::from([("data".to_owned(), data), ("memory".to_owned(), DiskUsage::default())]);
        let mut list = vec![VolumeSummary { name: "claimed".into(), ..VolumeSummary::default() }];
        let disk = Some(Size { capacity_bytes: 7, ..Size::default() });
        assert_eq!(add_volumes(&mut list, dir.path(), &volumes, disk, "t"), data);
        let expected = json!({"time": "t", "capacityBytes": 7, "availableBytes": 0, "inodes": 0, "inodesFree": 0,
            "usedBytes": 4096, "inodesUsed": 2, "name": "data"});
        let list = json!(list);
        assert_eq!((&list[0]["name"], &list[1]), (&json!("claimed"), &expected));
        let memory = &list[2];
        assert!(memory["name"] == "memory" && memory["capacityBytes"].as_u64() > Some(7), "{memory}");
        let mut part = super::super::summary::PodSummary::default();
        add_volumes(&mut part.volume, dir.path(), &BTreeMap::new(), disk, "t");
        assert_eq!(json!(part).get("volume"), None);
    }

    #[test]
    fn this_machine_has_page_faults() {
        let found = read(&Cgroups::default(), "/");
        assert!(found.faults.is_some_and(|[all, major]| all > major), "{found:?}");
        let system = json!(Space::used("t", file_system(Path::new("/")), 3, 1));
        assert!(system["capacityBytes"].as_u64() > Some(3) && system["usedBytes"] == 3, "{system}");
    }
}
