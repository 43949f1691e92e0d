//! Removals of files, by the kernel's notifications: a file that is created again at once looks like one that was written anew.

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify, WatchDescriptor};
use std::collections::HashSet;
use std::path::{Path, PathBuf};

/// A subscription to the removals in a directory.
#[derive(Debug, Default)]
pub(super) struct Removals {
    kernel: Option<Inotify>,
    /// The directory, once it was there.
    watch: Option<WatchDescriptor>,
}

impl Removals {
    /// Subscribes. Where the kernel does not allow that, no removal is reported.
    pub(super) fn subscribe() -> Self {
        let opened = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC);
        let opened = opened.inspect_err(|error| {
            tracing::warn!(%error, "a static pod whose manifest is removed and created again at once will go on");
        });
        Self { kernel: opened.ok(), watch: None }
    }

    /// The files that were removed from the directory or renamed since the last call, also if there are new ones at their paths. One
    /// that another file replaces by its renaming does not count.
    pub(super) fn take(&mut self, dir: &Path) -> HashSet<PathBuf> {
        let mut removed = HashSet::new();
        let Some(kernel) = &self.kernel else { return removed };
        // An error means that there are no more.
        while let Ok(events) = kernel.read_events() {
            let own = events.into_iter().filter(|event| Some(event.wd) == self.watch);
            removed.extend(own.filter_map(|event| Some(dir.join(event.name?))));
        }
        // Another directory may be at this path by now. For the same one, the kernel returns the same descriptor.
        let watch = kernel.add_watch(dir, AddWatchFlags::IN_DELETE | AddWatchFlags::IN_MOVED_FROM).ok();
        if let Some(former) = self.watch.filter(|_| self.watch != watch) {
            // Fails if the directory is gone.
            let _ = kernel.rm_watch(former);
        }
        self.watch = watch;
        removed
    }
}
