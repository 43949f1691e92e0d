//! Mount namespaces for tests.

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use std::path::Path;

/// Runs a test in a new mount namespace. Skipped without root, unless `CI=true` is set: then it fails.
#[allow(clippy::unwrap_used, reason = "a panic is how a test fails")]
pub fn isolated(test: impl FnOnce(&Path) + Send + 'static) {
    if crate::skip::unless_root() {
        return;
    }
    let run = std::thread::spawn(move || {
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        let rec = MsFlags::MS_REC;
        mount(None::<&str>, "/", None::<&str>, rec | MsFlags::MS_PRIVATE, None::<&str>).unwrap();
        let dir = tempfile::tempdir().unwrap();
        mount(Some("tmpfs"), dir.path(), Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
        mount(None::<&str>, dir.path(), None::<&str>, rec | MsFlags::MS_SHARED, None::<&str>).unwrap();
        test(dir.path());
        umount2(dir.path(), MntFlags::MNT_DETACH).unwrap();
    });
    if let Err(panic) = run.join() {
        std::panic::resume_unwind(panic);
    }
}
