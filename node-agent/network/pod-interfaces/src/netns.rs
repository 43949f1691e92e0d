//! Creates network namespaces and runs code in them.

use std::fs::File;
use std::io;
use std::path::Path;

/// Runs `f` in a network namespace, on a new thread.
pub fn within<T: Send + 'static>(ns: &Path, f: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    let file = File::open(ns)?;
    let work = std::thread::Builder::new().name("netns".into()).spawn(move || -> io::Result<T> {
        nix::sched::setns(file, nix::sched::CloneFlags::CLONE_NEWNET)?;
        Ok(f())
    })?;
    work.join().map_err(|_| io::Error::other("the thread in the network namespace has panicked"))?
}

/// Creates a network namespace, which exists as long as the file is open or a process is in it.
pub fn create() -> io::Result<File> {
    let work = std::thread::Builder::new().name("netns".into()).spawn(|| -> io::Result<File> {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET)?;
        File::open("/proc/thread-self/ns/net")
    })?;
    work.join().map_err(|_| io::Error::other("the thread that creates a network namespace has panicked"))?
}
