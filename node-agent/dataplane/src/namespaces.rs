//! The network namespaces of a node: those of the processes in its cgroup, and that of the agent.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use nix::sched::{CloneFlags, setns};

use crate::error::{Error, Result};
use crate::pins::file;
use crate::sys;

/// Opens each namespace of the node once.
fn of_node(cgroup: &Path) -> Result<Vec<File>> {
    let mut seen = HashSet::new();
    let mut found = Vec::new();
    let mut take = |path: &Path| {
        // The process may have exited since it was listed.
        if let Ok(namespace) = File::open(path)
            && let Ok(data) = namespace.metadata()
            && seen.insert(data.ino())
        {
            found.push(namespace);
        }
    };
    take(Path::new("/proc/thread-self/ns/net"));
    let mut directories = vec![cgroup.to_owned()];
    fs::metadata(cgroup).map_err(file("cannot read the cgroup", cgroup))?;
    while let Some(directory) = directories.pop() {
        let processes = fs::read_to_string(directory.join("cgroup.procs")).unwrap_or_default();
        for process in processes.lines() {
            take(&Path::new("/proc").join(process).join("ns/net"));
        }
        let entries = fs::read_dir(&directory).into_iter().flatten().flatten();
        directories.extend(entries.filter(|e| e.file_type().is_ok_and(|t| t.is_dir())).map(|e| e.path()));
    }
    Ok(found)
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

/// Runs a function in each namespace, in a thread of its own. Continues after a failure, and returns the first one at
/// the end.
pub(crate) fn in_each(cgroup: &Path, mut work: impl FnMut() -> Result<()> + Send) -> Result<()> {
    let namespaces = of_node(cgroup)?.into_iter().map(|namespace| (namespace, ())).collect();
    in_all(namespaces, cgroup, |()| work())
}

/// Does the same for each of these namespace files, and skips namespaces that are gone. The function gets the value that is paired with the
/// file.
pub(crate) fn in_files<T: Send>(
    files: impl IntoIterator<Item = (PathBuf, T)>,
    work: impl FnMut(T) -> Result<()> + Send,
) -> Result<()> {
    let open = |(file, argument): (PathBuf, T)| Some((File::open(file).ok()?, argument));
    in_all(files.into_iter().filter_map(open).collect(), Path::new("pods"), work)
}

fn in_all<T: Send>(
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
