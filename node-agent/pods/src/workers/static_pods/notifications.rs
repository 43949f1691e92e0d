//! The kernel's notifications about a directory. Without them, a file that is removed and created again at once looks like one that was
//! written anew, and nothing tells when a new file is complete.

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify, WatchDescriptor};
use std::collections::HashSet;
use std::ffi::OsString;
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use tokio::net::unix::pipe::Receiver;

const REMOVED: AddWatchFlags = AddWatchFlags::IN_DELETE.union(AddWatchFlags::IN_MOVED_FROM);
const COMPLETED: AddWatchFlags = AddWatchFlags::IN_CLOSE_WRITE.union(AddWatchFlags::IN_MOVED_TO);

/// A subscription to the changes in a directory.
#[derive(Debug, Default)]
pub(super) struct Notifications {
    kernel: Option<Inotify>,
    /// The directory, once it was there.
    watch: Option<WatchDescriptor>,
    /// A copy of the kernel's descriptor, for which tasks can wait.
    readiness: Option<Receiver>,
    removed: HashSet<OsString>,
}

impl Notifications {
    /// Subscribes. Where the kernel does not allow that, nothing is reported.
    pub(super) fn subscribe() -> Self {
        let opened = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC);
        let opened = opened.inspect_err(|error| {
            tracing::warn!(%error, "a static pod whose manifest is removed and created again at once will go on");
        });
        Self { kernel: opened.ok(), ..Self::default() }
    }

    /// Notes the removals, and returns the other files that were closed or moved in.
    fn read(&mut self) -> Vec<OsString> {
        let mut completed = Vec::new();
        // An error means that there are no more.
        while let Some(Ok(events)) = self.kernel.as_ref().map(Inotify::read_events) {
            for event in events.into_iter().filter(|event| Some(event.wd) == self.watch) {
                if event.mask.intersects(REMOVED) {
                    self.removed.extend(event.name);
                } else {
                    completed.extend(event.name);
                }
            }
        }
        completed.retain(|name| !self.removed.contains(name));
        completed
    }

    /// Waits for a change, and returns the names of completed files; `None` without notifications. Cancel safe.
    pub(super) async fn completed(&mut self) -> Option<Vec<OsString>> {
        if self.readiness.is_none() {
            let copy = self.kernel.as_ref()?.as_fd().try_clone_to_owned();
            self.readiness = copy.and_then(Receiver::from_owned_fd_unchecked).ok();
        }
        let readiness = self.readiness.as_ref()?;
        readiness.readable().await.ok()?;
        // Clears the readiness, since all events are read next.
        let _ = readiness.try_io(|| io::Result::<()>::Err(io::ErrorKind::WouldBlock.into()));
        Some(self.read())
    }

    /// The files that were removed from the directory or renamed since the last call, also if there are new ones at their paths. One
    /// that another file replaces by its renaming does not count.
    pub(super) fn take_removed(&mut self, dir: &Path) -> HashSet<PathBuf> {
        self.read();
        let removed = self.removed.drain().map(|name| dir.join(name)).collect();
        let Some(kernel) = &self.kernel else { return removed };
        // Another directory may be at this path by now. For the same one, the kernel returns the same descriptor.
        let watch = kernel.add_watch(dir, REMOVED | COMPLETED).ok();
        if let Some(former) = self.watch.filter(|_| self.watch != watch) {
            // Fails if the directory is gone.
            let _ = kernel.rm_watch(former);
        }
        self.watch = watch;
        removed
    }
}
