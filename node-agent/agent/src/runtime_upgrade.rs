//! Notices when the files of Skep's own containerd change. `skep adopt-containerd` decides what follows, and names the files.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// Interval between looks at the files. A change counts when they have stayed the same for one interval.
const PERIOD: Duration = Duration::from_secs(2);
/// Time until the next attempt after a failure.
const RETRY: Duration = Duration::from_secs(60);

/// Starts the thread that runs `skep`, which ends with that thread.
pub(crate) fn follow(skep: PathBuf) -> std::io::Result<()> {
    std::thread::Builder::new().name("containerd".to_owned()).spawn(move || run(&skep)).map(drop)
}

fn stamps(files: &str) -> Vec<Option<(u64, u64, i64, i64)>> {
    let stamp = |file| std::fs::metadata(file).ok().map(|m| (m.ino(), m.len(), m.mtime(), m.mtime_nsec()));
    files.lines().map(stamp).collect()
}

fn run(skep: &Path) {
    let (mut files, mut said) = (String::new(), String::new());
    loop {
        // Taken first, so that a change during the command leads to another run.
        let handled = stamps(&files);
        let output = Command::new(skep).arg("adopt-containerd").env_remove("RUST_BACKTRACE").output();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let (is_done, log) = match output {
            Ok(output) => {
                files = text(&output.stdout);
                (output.status.success(), Vec::from_iter(text(&output.stderr).split_whitespace()).join(" "))
            }
            Err(error) => (false, format!("cannot run {}: {error}", skep.display())),
        };
        match log.trim_start_matches("error: ") {
            _ if log.is_empty() || log == said => {}
            message if is_done => tracing::info!("{message}"),
            why => tracing::warn!(%why, "cannot take over the installed containerd"),
        }
        said = log;
        let (ended, mut last) = (Instant::now(), stamps(&files));
        while is_done || ended.elapsed() < RETRY {
            std::thread::sleep(PERIOD);
            let before = std::mem::replace(&mut last, stamps(&files));
            if last == before && last != handled {
                break;
            }
        }
    }
}
