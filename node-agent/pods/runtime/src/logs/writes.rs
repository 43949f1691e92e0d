//! Waits for writes to logs without polling.
//!
//! Each subscription is for one write, so that a flood costs no more notifications than its reader asks for. All share one instance
//! of inotify, of which the kernel gives a user only 128.

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify, WatchDescriptor};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Arc;
use tokio::net::unix::pipe::Receiver;
use tokio::sync::Notify;
use tokio::sync::futures::OwnedNotified;

/// The deletion of an open file only changes its attributes.
const EVENTS: AddWatchFlags = AddWatchFlags::IN_MODIFY
    .union(AddWatchFlags::IN_MOVE_SELF)
    .union(AddWatchFlags::IN_ATTRIB)
    .union(AddWatchFlags::IN_ONESHOT);

/// The subscriptions of a process; clones share them. They use nothing of the kernel before the first one.
#[derive(Clone, Default)]
pub struct Writes(Arc<Mutex<Option<Watches>>>);

struct Watches {
    kernel: Inotify,
    waiting: HashMap<WatchDescriptor, Arc<Notify>>,
}

impl Writes {
    /// Subscribes to a file. The result completes after its next write, renaming or deletion, and sometimes without one.
    ///
    /// # Errors
    /// If the file does not exist, or a limit of inotify is reached.
    pub fn next(&self, file: &Path) -> io::Result<OwnedNotified> {
        let mut watches = self.0.lock();
        let watches = match &mut *watches {
            Some(watches) => watches,
            none => none.insert(self.start()?),
        };
        let watch = watches.kernel.add_watch(file, EVENTS)?;
        Ok(watches.waiting.entry(watch).or_default().clone().notified_owned())
    }

    fn start(&self) -> io::Result<Watches> {
        let kernel = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC)?;
        let readiness = Receiver::from_owned_fd_unchecked(kernel.as_fd().try_clone_to_owned()?)?;
        let this = self.clone();
        tokio::spawn(async move {
            while readiness.readable().await.is_ok() {
                // Reading fails, and so clears the readiness, when there are no more events.
                let _ = readiness.try_io(|| this.0.lock().as_mut().map_or(Ok(()), Watches::notify));
            }
        });
        Ok(Watches { kernel, waiting: HashMap::new() })
    }
}

impl Watches {
    fn notify(&mut self) -> io::Result<()> {
        for event in self.kernel.read_events()? {
            if event.mask.contains(AddWatchFlags::IN_Q_OVERFLOW) {
                self.waiting.drain().for_each(|(_, waiting)| waiting.notify_waiters());
            } else if let Some(waiting) = self.waiting.remove(&event.wd) {
                waiting.notify_waiters();
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[tokio::test]
    async fn all_subscribers_of_a_file_learn_of_its_changes_and_no_others() {
        let dir = tempfile::tempdir().unwrap();
        let [quiet, log, rotated] = ["quiet", "log", "rotated"].map(|name| dir.path().join(name));
        let _open = [&quiet, &log].map(|path| std::fs::File::create(path).unwrap());
        let writes = Writes::default();
        let unchanged = writes.next(&quiet).unwrap();
        let changes: [(&Path, &dyn Fn() -> io::Result<()>); 3] = [
            (&log, &|| std::fs::write(&log, "line")),
            (&log, &|| std::fs::rename(&log, &rotated)),
            (&rotated, &|| std::fs::remove_file(&rotated)),
        ];
        for (path, change) in changes {
            let (first, second) = (writes.next(path).unwrap(), writes.next(path).unwrap());
            change().unwrap();
            tokio::join!(first, second);
        }
        assert_eq!(unchanged.now_or_never(), None);
        assert_eq!(writes.next(&log).err().map(|error| error.kind()), Some(io::ErrorKind::NotFound));
    }
}
