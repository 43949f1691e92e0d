//! The network namespaces of a node: those of the processes in its cgroup, of its attached pods, and of the agent.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use nix::sched::{CloneFlags, setns};
use nix::sys::statfs::{NSFS_MAGIC, statfs};

use crate::error::{Error, Result};
use crate::pins::file;
use crate::sys;

/// The namespaces and processes of a node.
pub(crate) struct Node {
    /// Each namespace once, and whether it has a process in the cgroup of pods.
    pub(crate) namespaces: Vec<(File, bool)>,
    /// The processes that the agent sees.
    pub(crate) processes: Vec<u32>,
    pub(crate) is_agent_in_pods_cgroup: bool,
}

/// Opens the namespaces of the node. `pods` are files of namespaces, whose processes an agent in a container may not see. `pods_cgroup` is
/// the ID of the cgroup of pods, or zero.
pub(crate) fn of_node<'a>(
    cgroup: &Path,
    pods: impl Iterator<Item = &'a PathBuf>,
    pods_cgroup: u64,
) -> Result<Node> {
    let mut found = HashMap::new();
    let mut take = |path: &Path, is_of_pod: bool| {
        // The process may have exited since it was listed.
        if let Ok(namespace) = File::open(path)
            && let Ok(data) = namespace.metadata()
        {
            found.entry(data.ino()).or_insert((namespace, false)).1 |= is_of_pod;
        }
    };
    take(Path::new("/proc/thread-self/ns/net"), false);
    // After a pod's end, its file may remain without a namespace.
    pods.filter(|path| statfs(*path).is_ok_and(|of| of.filesystem_type() == NSFS_MAGIC))
        .for_each(|path| take(path, false));
    let (mut processes, mut is_agent_in_pods_cgroup) = (Vec::new(), false);
    let mut directories = vec![(cgroup.to_owned(), false)];
    fs::metadata(cgroup).map_err(file("cannot read the cgroup", cgroup))?;
    while let Some((directory, is_below)) = directories.pop() {
        let is_of_pod = is_below || fs::metadata(&directory).is_ok_and(|data| data.ino() == pods_cgroup);
        let listed = fs::read_to_string(directory.join("cgroup.procs")).unwrap_or_default();
        // Processes of other PID namespaces are listed as zero.
        for process in listed.lines().filter_map(|line| line.parse::<u32>().ok()).filter(|id| *id != 0) {
            take(Path::new(&format!("/proc/{process}/ns/net")), is_of_pod);
            is_agent_in_pods_cgroup |= is_of_pod && process == std::process::id();
            processes.push(process);
        }
        let entries = fs::read_dir(&directory).into_iter().flatten().flatten();
        directories.extend(
            entries.filter(|e| e.file_type().is_ok_and(|t| t.is_dir())).map(|e| (e.path(), is_of_pod)),
        );
    }
    Ok(Node { namespaces: found.into_values().collect(), processes, is_agent_in_pods_cgroup })
}

/// The cookie of the network namespace in this file. Blocks while a helper thread enters the namespace.
pub(crate) fn cookie(at: &Path) -> Result<u64> {
    let namespace = File::open(at).map_err(file("cannot open the network namespace", at))?;
    let read = move || -> io::Result<u64> {
        setns(&namespace, CloneFlags::CLONE_NEWNET)?;
        sys::netns_cookie()
    };
    let thread = std::thread::Builder::new().name("netns".to_owned()).spawn(read);
    let thread = thread.map_err(file("cannot start a thread for", at))?;
    let cookie = thread.join().unwrap_or_else(|_| Err(io::Error::other("the thread panicked")));
    cookie.map_err(file("cannot read the cookie of the network namespace", at))
}

/// As [`in_all`], for these namespace files. Skips namespaces that are gone.
pub(crate) fn in_files<T: Send>(
    files: impl IntoIterator<Item = (PathBuf, T)>,
    work: impl FnMut(T) -> Result<()> + Send,
) -> Result<()> {
    let open = |(file, argument): (PathBuf, T)| Some((File::open(file).ok()?, argument));
    in_all(files.into_iter().filter_map(open).collect(), Path::new("pods"), work)
}

/// Runs a function in each namespace, in a thread of its own, with the value that is paired with the namespace. Continues after a failure,
/// and returns the first one at the end.
pub(crate) fn in_all<T: Send>(
    namespaces: Vec<(File, T)>,
    owner: &Path,
    mut work: impl FnMut(T) -> Result<()> + Send,
) -> Result<()> {
    let run = move || {
        let mut failure = None;
        for (namespace, argument) in namespaces {
            let entered = setns(&namespace, CloneFlags::CLONE_NEWNET)
                .map_err(|e| file("cannot enter a namespace of", owner)(e.into()));
            if let Err(error) = entered.and_then(|()| work(argument)) {
                failure.get_or_insert(error);
            }
        }
        failure.map_or(Ok(()), Err)
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("namespaces".to_owned()).spawn_scoped(scope, run);
        let thread = thread.map_err(file("cannot start a thread for", owner))?;
        thread
            .join()
            .unwrap_or_else(|_| Err(Error::Invalid("the thread for network namespaces panicked".to_owned())))
    })
}
