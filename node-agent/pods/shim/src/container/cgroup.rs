//! Reads the cgroup of a container: the figures that containerd's CRI reports, its processes, and kills for lack of memory.

use crate::error::{Error, Result};
use crate::events::pack;
use containerd_shim_protos::cgroups::metrics as v1;
use containerd_shim_protos::cgroups_v2::metrics as v2;
use containerd_shim_protos::protobuf::MessageField;
use containerd_shim_protos::protobuf::well_known_types::any::Any;
use std::fs;
use std::path::{Path, PathBuf};

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Cgroup {
    V1 { memory: PathBuf, cpu: PathBuf, pids: PathBuf },
    V2(PathBuf),
}

impl Cgroup {
    pub(crate) fn of(pid: u32) -> Option<Self> {
        Self::find(Path::new("/sys/fs/cgroup"), &fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?)
    }

    fn find(root: &Path, membership: &str) -> Option<Self> {
        let folder = |controller: &str| {
            let path = membership.lines().find_map(|line| {
                let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
                controllers.split(',').any(|name| name == controller).then_some(path)
            })?;
            // Within a container, only a part of a hierarchy may be mounted.
            let ends = path.match_indices('/').map(|(at, _)| &path[at + 1..]).filter(|end| !end.is_empty());
            ends.map(|end| root.join(controller).join(end)).find(|folder| folder.exists())
        };
        Some(match folder("memory") {
            Some(memory) => {
                Cgroup::V1 { memory, cpu: folder("cpuacct")?, pids: folder("pids").unwrap_or_default() }
            }
            None => Cgroup::V2(folder("")?),
        })
    }

    fn memory(&self) -> &Path {
        let (Cgroup::V1 { memory, .. } | Cgroup::V2(memory)) = self;
        memory
    }

    pub(crate) fn processes(&self) -> Vec<u32> {
        read(self.memory(), "cgroup.procs").lines().filter_map(|pid| pid.parse().ok()).collect()
    }

    /// How many processes the kernel has killed for lack of memory; `None` once the cgroup is gone.
    pub(crate) fn oom_kills(&self) -> Option<u64> {
        let file = if matches!(self, Cgroup::V2(_)) { "memory.events" } else { "memory.oom_control" };
        value(&read(self.memory(), file), "oom_kill")
    }

    pub(crate) fn metrics(&self) -> Result<Any> {
        let metrics = match self {
            Cgroup::V1 { memory, cpu, pids } => {
                pack("io.containerd.cgroups.v1", &metrics_v1(memory, cpu, pids))
            }
            Cgroup::V2(folder) => pack("io.containerd.cgroups.v2", &metrics_v2(folder)),
        };
        // Otherwise files were missing, and their figures are zero.
        self.memory().exists().then_some(metrics).ok_or(Error::NotFound("cgroup does not exist"))
    }
}

/// How many processes of the whole machine the kernel has killed for lack of memory.
pub(crate) fn oom_kills_of_machine() -> Option<u64> {
    value(&read(Path::new("/proc"), "vmstat"), "oom_kill")
}

/// A file of a controller that is not enabled is empty.
fn read(folder: &Path, file: &str) -> String {
    fs::read_to_string(folder.join(file)).unwrap_or_default()
}

/// The number in the line that begins with a key.
fn value(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')?.parse().ok())
}

fn number(folder: &Path, file: &str) -> u64 {
    match read(folder, file).trim() {
        "max" => u64::MAX,
        text => text.parse().unwrap_or(0),
    }
}

fn metrics_v1(memory: &Path, cpu: &Path, pids: &Path) -> v1::Metrics {
    let mut all = v1::Metrics::new();
    all.cpu.mut_or_insert_default().usage.mut_or_insert_default().total = number(cpu, "cpuacct.usage");
    all.pids.mut_or_insert_default().current = number(pids, "pids.current");
    let (figures, stat) = (all.memory.mut_or_insert_default(), read(memory, "memory.stat"));
    for (figure, key) in [
        (&mut figures.total_cache, "total_cache"),
        (&mut figures.total_rss, "total_rss"),
        (&mut figures.total_inactive_file, "total_inactive_file"),
        (&mut figures.total_pg_fault, "total_pgfault"),
        (&mut figures.total_pg_maj_fault, "total_pgmajfault"),
    ] {
        *figure = value(&stat, key).unwrap_or(0);
    }
    let usage = figures.usage.mut_or_insert_default();
    usage.usage = number(memory, "memory.usage_in_bytes");
    usage.limit = number(memory, "memory.limit_in_bytes");
    all
}

fn metrics_v2(folder: &Path) -> v2::Metrics {
    let mut all = v2::Metrics::new();
    all.pids.mut_or_insert_default().current = number(folder, "pids.current");
    all.io.mut_or_insert_default().psi = pressure(&read(folder, "io.pressure"));
    let (cpu, memory) = (all.cpu.mut_or_insert_default(), all.memory.mut_or_insert_default());
    let stat = read(folder, "cpu.stat") + &read(folder, "memory.stat");
    for (figure, key) in [
        (&mut cpu.usage_usec, "usage_usec"),
        (&mut cpu.user_usec, "user_usec"),
        (&mut cpu.system_usec, "system_usec"),
        (&mut cpu.nr_periods, "nr_periods"),
        (&mut cpu.nr_throttled, "nr_throttled"),
        (&mut cpu.throttled_usec, "throttled_usec"),
        (&mut memory.anon, "anon"),
        (&mut memory.file, "file"),
        (&mut memory.inactive_file, "inactive_file"),
        (&mut memory.pgfault, "pgfault"),
        (&mut memory.pgmajfault, "pgmajfault"),
    ] {
        *figure = value(&stat, key).unwrap_or(0);
    }
    memory.usage = number(folder, "memory.current");
    memory.usage_limit = number(folder, "memory.max");
    memory.swap_usage = number(folder, "memory.swap.current");
    memory.swap_limit = number(folder, "memory.swap.max");
    cpu.psi = pressure(&read(folder, "cpu.pressure"));
    memory.psi = pressure(&read(folder, "memory.pressure"));
    all
}

/// Reads lines such as `some avg10=0.10 avg60=0.20 avg300=0.30 total=40`.
fn pressure(text: &str) -> MessageField<v2::PSIStats> {
    let line = |kind: &str| {
        let fields = text.lines().find_map(|line| line.strip_prefix(kind))?.split_whitespace();
        let mut values = fields.filter_map(|field| Some(field.split_once('=')?.1));
        let mut average = || values.next()?.parse().ok();
        let (avg10, avg60, avg300) = (average()?, average()?, average()?);
        Some(v2::PSIData { avg10, avg60, avg300, total: values.next()?.parse().ok()?, ..Default::default() })
    };
    let stats =
        |some| v2::PSIStats { some: Some(some).into(), full: line("full").into(), ..Default::default() };
    line("some").map(stats).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use containerd_shim_protos::protobuf::Message as _;

    fn hierarchy(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let file = root.path().join(name);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        }
        root
    }

    #[test]
    fn version_1_is_read_also_where_only_a_part_is_mounted() {
        let root = hierarchy(&[
            ("memory/pod/c/memory.stat", "rss 1\ntotal_rss_huge 2\ntotal_rss 3\n"),
            ("memory/pod/c/memory.oom_control", "oom_kill_disable 0\nunder_oom 0\noom_kill 2\n"),
            ("cpuacct/pod/c/cpuacct.usage", "70\n"),
        ]);
        let membership = "2:cpu,cpuacct:/docker/1/pod/c\n1:memory:/docker/1/pod/c\n0::/\n";
        let cgroup = Cgroup::find(root.path(), membership).unwrap();
        let packed = cgroup.metrics().unwrap();
        assert_eq!(packed.type_url, "io.containerd.cgroups.v1.Metrics");
        let metrics = v1::Metrics::parse_from_bytes(&packed.value).unwrap();
        assert_eq!((metrics.cpu.usage.total, metrics.memory.total_rss, cgroup.oom_kills()), (70, 3, Some(2)));
    }

    #[test]
    fn version_2_is_read_until_the_cgroup_is_gone() {
        let root = hierarchy(&[
            ("pod/c/cpu.stat", "usage_usec 5\n"),
            ("pod/c/memory.stat", "anon_thp 1\nanon 6\n"),
            ("pod/c/memory.max", "max\n"),
            ("pod/c/memory.events", "oom 1\noom_kill 0\n"),
            ("pod/c/cpu.pressure", "some avg10=0.10 avg60=0.20 avg300=0.30 total=40\n"),
        ]);
        let cgroup = Cgroup::find(root.path(), "0::/pod/c\n").unwrap();
        let v2::Metrics { cpu, memory, .. } =
            v2::Metrics::parse_from_bytes(&cgroup.metrics().unwrap().value).unwrap();
        assert_eq!((cpu.usage_usec, memory.anon, memory.usage_limit), (5, 6, u64::MAX));
        assert_eq!((cpu.psi.some.avg60, cpu.psi.some.total, memory.psi.is_none()), (0.2, 40, true));
        assert_eq!(cgroup.oom_kills(), Some(0));
        drop(root);
        assert!(cgroup.metrics().is_err() && cgroup.oom_kills().is_none());
    }
}
