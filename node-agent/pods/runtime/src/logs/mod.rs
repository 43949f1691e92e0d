//! Container logs in the CRI format: lines of `TIME STREAM TAG TEXT`, in rotated files.

pub mod links;
mod reader;
pub mod removal;
mod writes;

pub use writes::Writes;

use bytes::Bytes;
use futures::{FutureExt, Stream};
use jiff::Timestamp;
use reader::{Reader, Rest};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::sleep;

/// Options of a log request.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// Keep sending new lines.
    pub follow: bool,
    /// Number of lines from the end.
    pub tail: Option<usize>,
    /// Start time.
    pub since: Option<Timestamp>,
    /// Prefix each line with its time.
    pub timestamps: bool,
    /// Maximum number of bytes.
    pub limit: Option<usize>,
    /// Only this stream (`Stdout` or `Stderr`).
    pub stream: Option<String>,
}

/// How long the runtime may still write to a file after it has begun the next one, or has reported the container's exit.
const LAST_LINES: Duration = Duration::from_millis(100);
/// Interval between reads of a followed log whose writes the kernel does not report.
const POLL: Duration = Duration::from_millis(100);

/// Splits a line into time, stream, whether it is complete, and text.
pub fn parse(line: &[u8]) -> Option<(&str, &str, bool, &[u8])> {
    let mut parts = line.splitn(4, |b| *b == b' ');
    let time = std::str::from_utf8(parts.next()?).ok()?;
    let stream = std::str::from_utf8(parts.next()?).ok()?;
    let tag = std::str::from_utf8(parts.next()?).ok()?;
    let text = parts.next().unwrap_or_default();
    Some((time, stream, !tag.split(':').any(|t| t == "P"), text))
}

/// The rotated files of a log, oldest first.
pub fn rotated(log: &Path) -> io::Result<Vec<PathBuf>> {
    let prefix = format!("{}.", log.file_name().unwrap_or_default().to_string_lossy());
    let entries = std::fs::read_dir(log.parent().unwrap_or(Path::new("/")))?.flatten();
    let of_log = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(&prefix));
    let mut files: Vec<PathBuf> = of_log.map(|entry| entry.path()).collect();
    files.sort();
    Ok(files)
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await?
}

/// Sends a log to `tx`; with `follow`, until the container has `ended`.
pub async fn send(
    log: PathBuf,
    options: Options,
    tx: mpsc::Sender<Bytes>,
    writes: &Writes,
    ended: impl Future<Output = ()>,
) -> io::Result<()> {
    let mut ended = std::pin::pin!(ended);
    let mut waits = options.follow && ended.as_mut().now_or_never().is_none();
    let path = log.clone();
    let mut reader = blocking(move || Reader::open(path, options)).await?;
    loop {
        // Before the read, so that no write is missed.
        let written = waits.then(|| writes.next(&log).ok()).flatten();
        let (text, rest);
        ((text, rest), reader) = blocking(move || Ok((reader.read()?, reader))).await?;
        if tx.is_closed() || !text.is_empty() && tx.send(text.into()).await.is_err() {
            return Ok(());
        }
        let changed = async {
            match written {
                Some(written) => written.await,
                None => sleep(POLL).await,
            }
        };
        match rest {
            Rest::More => {}
            Rest::NewFile => sleep(LAST_LINES).await,
            Rest::End if waits => tokio::select! {
                () = changed => {}
                () = tx.closed() => {}
                () = &mut ended => {
                    waits = false;
                    sleep(LAST_LINES).await;
                }
            },
            Rest::End | Rest::Limit => return Ok(()),
        }
    }
}

/// The last lines of a log, for termination messages.
pub async fn tail_text(log: &Path, lines: usize, bytes: usize) -> String {
    let (log, options) = (log.to_path_buf(), Options { tail: Some(lines), ..Options::default() });
    let read = move || {
        let (mut reader, mut all) = (Reader::open(log, options)?, Vec::new());
        loop {
            let (text, rest) = reader.read()?;
            all.extend(text);
            if rest != Rest::More {
                return Ok(all);
            }
        }
    };
    let all = blocking(read).await.unwrap_or_default();
    String::from_utf8_lossy(&all[all.len().saturating_sub(bytes)..]).into_owned()
}

/// The chunks of a log as a stream that is pending once before it ends, so that the server flushes the last chunk first:
/// kube-apiserver drops data that it reads together with the end of a response.
pub fn chunks(receiver: mpsc::Receiver<Bytes>) -> impl Stream<Item = Bytes> + Send {
    futures::stream::unfold(receiver, |mut receiver| async move {
        let chunk = receiver.recv().await;
        if chunk.is_none() {
            tokio::task::yield_now().await;
        }
        chunk.map(|chunk| (chunk, receiver))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use jiff::SignedDuration;
    use std::fs::File;
    use std::io::Write;
    use std::task::{Context, Poll, Waker};

    #[tokio::test]
    async fn last_chunk_is_flushed_before_the_response_ends() {
        let (sender, receiver) = mpsc::channel(2);
        sender.send(Bytes::from_static(b"last")).await.unwrap();
        drop(sender);
        let mut chunks = std::pin::pin!(chunks(receiver));
        let mut cx = Context::from_waker(Waker::noop());
        let mut poll = || chunks.as_mut().poll_next(&mut cx).map(|chunk| chunk.is_some());
        assert_eq!([poll(), poll(), poll()], [Poll::Ready(true), Poll::Pending, Poll::Ready(false)]);
    }

    async fn read(text: &str, o: Options) -> String {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("0.log");
        std::fs::write(&log, text).unwrap();
        read_log(log, o).await
    }

    async fn read_log(log: PathBuf, o: Options) -> String {
        let (tx, mut rx) = mpsc::channel(8);
        tokio::spawn(async move { send(log, o, tx, &Writes::default(), async {}).await });
        let mut all = Vec::new();
        while let Some(b) = rx.recv().await {
            all.extend_from_slice(&b);
        }
        String::from_utf8(all).unwrap()
    }

    const TEXT: &str = "2026-01-01T00:00:00Z stdout P hal\n2026-01-01T00:00:00Z stdout F f\n\
                        2026-01-01T00:00:01Z stderr F two\n2026-01-01T00:00:02Z stdout F three\n";

    /// The log grows after the offset of its last lines was computed.
    #[test]
    fn tail_sends_the_requested_number_of_lines() {
        let mut runtime = Runtime::start();
        runtime.write(0..4);
        let mut reader =
            Reader::open(runtime.log(), Options { tail: Some(2), ..Options::default() }).unwrap();
        runtime.write(4..6);
        assert_eq!(reader.read().unwrap(), (b"2\n3\n".to_vec(), Rest::End));
    }

    /// Writes and rotates a log of numbers.
    struct Runtime {
        dir: tempfile::TempDir,
        file: File,
        rotations: usize,
    }

    impl Runtime {
        fn start() -> Self {
            let dir = tempfile::tempdir().unwrap();
            Runtime { file: File::create(dir.path().join("0.log")).unwrap(), dir, rotations: 0 }
        }

        fn log(&self) -> PathBuf {
            self.dir.path().join("0.log")
        }

        fn write(&mut self, numbers: std::ops::Range<u32>) {
            let lines: String = numbers.map(|n| format!("2026-01-01T00:00:00Z stdout F {n}\n")).collect();
            self.file.write_all(lines.as_bytes()).unwrap();
        }

        fn rename(&mut self) {
            self.rotations += 1;
            std::fs::rename(self.log(), self.dir.path().join(format!("0.log.{:03}", self.rotations)))
                .unwrap();
        }

        fn rotate(&mut self) {
            self.rename();
            self.file = File::create(self.log()).unwrap();
        }
    }

    fn numbers(range: std::ops::Range<u32>) -> String {
        range.map(|number| format!("{number}\n")).collect()
    }

    #[tokio::test]
    async fn the_last_lines_may_be_in_rotated_files() {
        let mut runtime = Runtime::start();
        for part in [0..5000, 5000..5002] {
            runtime.write(part);
            runtime.rotate();
        }
        for is_renamed in [false, true] {
            if is_renamed {
                runtime.rename();
            }
            for tail in [0, 1, 2, 3, 4000, 6000] {
                let text = read_log(runtime.log(), Options { tail: Some(tail), ..Options::default() }).await;
                assert!(text == numbers(5002_u32.saturating_sub(tail as u32)..5002), "{tail} {is_renamed}");
            }
        }
    }

    #[test]
    fn a_follower_gets_each_line_once_however_the_log_is_rotated() {
        let mut runtime = Runtime::start();
        runtime.write(0..1);
        runtime.rotate();
        runtime.write(1..2);
        let mut reader = Reader::open(runtime.log(), Options { follow: true, ..Options::default() }).unwrap();
        let mut expect =
            |lines, rest| assert_eq!(reader.read().unwrap(), (numbers(lines).into_bytes(), rest));
        expect(0..2, Rest::End);
        // The follower is three files behind.
        for number in 2..5 {
            runtime.write(number..number + 1);
            runtime.rotate();
        }
        expect(2..3, Rest::NewFile);
        expect(3..5, Rest::End);
        // The runtime goes on with the old file, even after it has created the new one.
        runtime.rename();
        runtime.write(5..6);
        expect(5..6, Rest::End);
        let next = File::create(runtime.log()).unwrap();
        expect(0..0, Rest::NewFile);
        runtime.write(6..7);
        runtime.file = next;
        runtime.write(7..8);
        expect(6..8, Rest::End);
        // Somebody deletes the log.
        std::fs::remove_file(runtime.log()).unwrap();
        runtime.file = File::create(runtime.log()).unwrap();
        runtime.write(8..9);
        expect(0..0, Rest::NewFile);
        expect(8..9, Rest::End);
    }

    #[tokio::test]
    async fn a_follower_gets_new_lines_until_the_container_has_ended() {
        let mut runtime = Runtime::start();
        let ((tx, mut rx), (end, ended)) = (mpsc::channel(1), tokio::sync::oneshot::channel::<()>());
        let (log, options) = (runtime.log(), Options { follow: true, ..Options::default() });
        tokio::spawn(async move { send(log, options, tx, &Writes::default(), ended.map(drop)).await });
        for number in 0..4 {
            runtime.write(number..number + 1);
            assert_eq!(rx.recv().await.unwrap(), numbers(number..number + 1));
            if number == 1 {
                runtime.rotate();
            }
        }
        drop(end);
        runtime.write(4..5);
        assert_eq!([rx.recv().await, rx.recv().await], [Some("4\n".into()), None]);
    }

    #[tokio::test]
    async fn joins_partial_lines_and_applies_limits() {
        assert_eq!(read(TEXT, Options::default()).await, "half\ntwo\nthree\n");
        assert_eq!(read(TEXT, Options { tail: Some(2), ..Options::default() }).await, "two\nthree\n");
        assert_eq!(read(TEXT, Options { tail: Some(0), ..Options::default() }).await, "");
        assert_eq!(read(TEXT, Options { limit: Some(6), ..Options::default() }).await, "half\nt");
        let since = Some("2026-01-01T00:00:02Z".parse().unwrap());
        assert_eq!(read(TEXT, Options { since, ..Options::default() }).await, "three\n");
        let o = Options { timestamps: true, tail: Some(1), ..Options::default() };
        assert_eq!(read(TEXT, o).await, "2026-01-01T00:00:02.000000000Z three\n");
        let o = Options { timestamps: true, limit: Some(40), ..Options::default() };
        assert_eq!(
            read(TEXT, o).await,
            "2026-01-01T00:00:00.000000000Z half\n2026",
            "one time for a divided line"
        );
        let o = Options { stream: Some("Stderr".into()), ..Options::default() };
        assert_eq!(read(TEXT, o).await, "two\n");
    }

    #[tokio::test]
    async fn rotated_files_from_before_the_start_time_are_not_read() {
        let dir = tempfile::tempdir().unwrap();
        let (log, rotated) = (dir.path().join("0.log"), dir.path().join("0.log.20260101-000000"));
        std::fs::write(&log, TEXT).unwrap();
        std::fs::write(&rotated, "2026-01-01T00:00:02Z stdout F rotated\n").unwrap();
        let since: Timestamp = "2026-01-01T00:00:02Z".parse().unwrap();
        let file = std::fs::File::options().write(true).open(rotated).unwrap();
        for (seconds, expected) in [(0, "rotated\nthree\n"), (-60, "three\n")] {
            file.set_modified((since + SignedDuration::from_secs(seconds)).into()).unwrap();
            let o = Options { since: Some(since), ..Options::default() };
            assert_eq!(read_log(log.clone(), o).await, expected);
        }
    }

    #[test]
    fn times_have_nine_digits_and_keep_their_zone() {
        for (written, shown) in [
            ("Z", ".000000000Z"),
            (".05Z", ".050000000Z"),
            ("-07:00", ".000000000-07:00"),
            (".123456789+02:00", ".123456789+02:00"),
        ] {
            let mut out = Vec::new();
            reader::write_time(&mut out, &format!("2026-01-01T00:00:02{written}"));
            assert_eq!(out, format!("2026-01-01T00:00:02{shown}").as_bytes());
        }
    }
}
