//! Container logs in the CRI format: lines of `TIME STREAM TAG TEXT`, in rotated files.

pub mod links;
pub mod removal;

use bytes::{Bytes, BytesMut};
use futures::Stream;
use jiff::{SignedDuration, Timestamp};
use std::io::SeekFrom;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::fs::File;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncSeekExt, BufReader};
use tokio::sync::mpsc;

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

/// Maximum length of a line that is processed at once.
const MAX_LINE: usize = 1 << 20;

/// Splits a line into time, stream, whether it is complete, and text.
pub fn parse(line: &[u8]) -> Option<(&str, &str, bool, &[u8])> {
    let mut parts = line.splitn(4, |b| *b == b' ');
    let time = std::str::from_utf8(parts.next()?).ok()?;
    let stream = std::str::from_utf8(parts.next()?).ok()?;
    let tag = std::str::from_utf8(parts.next()?).ok()?;
    let text = parts.next().unwrap_or_default();
    Some((time, stream, !tag.split(':').any(|t| t == "P"), text))
}

/// Rotated files of a log, oldest first, then the log itself.
fn files(log: &Path) -> Vec<PathBuf> {
    let mut out = Vec::new();
    if let (Some(dir), Some(name)) = (log.parent(), log.file_name()) {
        let prefix = format!("{}.", name.to_string_lossy());
        out = std::fs::read_dir(dir)
            .into_iter()
            .flatten()
            .flatten()
            .map(|e| e.path())
            .filter(|p| p.file_name().is_some_and(|n| n.to_string_lossy().starts_with(&prefix)))
            .collect();
        out.sort();
    }
    out.push(log.to_path_buf());
    out
}

/// Offset of the last `lines` lines.
async fn tail_start(f: &mut File, lines: usize) -> std::io::Result<u64> {
    let len = f.seek(SeekFrom::End(0)).await?;
    let (mut at, mut found) = (len, 0usize);
    if lines == 0 {
        return Ok(len);
    }
    let mut buf = vec![0u8; 16 << 10];
    while at > 0 {
        let n = at.min(buf.len() as u64);
        at -= n;
        f.seek(SeekFrom::Start(at)).await?;
        let Some(part) = buf.get_mut(..n as usize) else { break };
        f.read_exact(part).await?;
        for (i, b) in part.iter().enumerate().rev() {
            let here = at + i as u64;
            if *b == b'\n' && here + 1 != len {
                found += 1;
                if found == lines {
                    return Ok(here + 1);
                }
            }
        }
    }
    Ok(0)
}

/// Whether a file was written for the last time before a certain one.
async fn ends_before(file: &File, time: Timestamp) -> std::io::Result<bool> {
    // The time of a line is more exact than that of its file.
    const PRECISION: SignedDuration = SignedDuration::from_secs(1);
    let written = Timestamp::try_from(file.metadata().await?.modified()?);
    Ok(written.and_then(|written| written.checked_add(PRECISION)).is_ok_and(|end| end < time))
}

/// Sends a log to `tx`; with `follow`, until `alive` returns false.
pub async fn send(
    log: PathBuf,
    o: Options,
    tx: mpsc::Sender<Bytes>,
    alive: impl Fn() -> bool,
) -> std::io::Result<()> {
    let mut left = o.limit.unwrap_or(usize::MAX);
    let all = if o.tail.is_none() { files(&log) } else { vec![log.clone()] };
    let count = all.len();
    for (i, path) in all.into_iter().enumerate() {
        let last = i + 1 == count;
        let mut f = match File::open(&path).await {
            Ok(f) => f,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound && !last => continue,
            Err(e) => return Err(e),
        };
        if !last
            && let Some(since) = o.since
            && ends_before(&f, since).await?
        {
            continue;
        }
        if last && let Some(n) = o.tail {
            let at = tail_start(&mut f, n).await?;
            f.seek(SeekFrom::Start(at)).await?;
        }
        if !send_file(f, &path, &o, &tx, &mut left, last && o.follow, &alive).await? {
            return Ok(());
        }
    }
    Ok(())
}

/// Sends one file; returns whether more may be sent.
async fn send_file(
    f: File,
    path: &Path,
    o: &Options,
    tx: &mpsc::Sender<Bytes>,
    left: &mut usize,
    follow: bool,
    alive: &impl Fn() -> bool,
) -> std::io::Result<bool> {
    use std::os::unix::fs::MetadataExt;
    let mut inode = f.metadata().await?.ino();
    let mut reader = BufReader::with_capacity(32 << 10, f);
    let mut line = Vec::new();
    let mut out = BytesMut::new();
    let mut last_look = false;
    // The runtime divides long lines into several, each with a time.
    let mut begins = true;
    // Without `follow`, lines written after the offset was computed are not sent.
    let mut lines = o.tail.filter(|_| !follow);
    loop {
        let n = match lines {
            Some(0) => 0,
            _ => (&mut reader).take(MAX_LINE as u64).read_until(b'\n', &mut line).await?,
        };
        if n == 0 || !line.ends_with(b"\n") && n < MAX_LINE {
            // End of file, for now.
            if !out.is_empty() && tx.send(out.split().freeze()).await.is_err() {
                return Ok(false);
            }
            if !follow || tx.is_closed() {
                return Ok(true);
            }
            if n > 0 {
                continue_later(tx).await;
                continue;
            }
            let rotated = std::fs::metadata(path).is_ok_and(|m| m.ino() != inode);
            if rotated {
                let fresh = File::open(path).await?;
                inode = fresh.metadata().await?.ino();
                reader = BufReader::with_capacity(32 << 10, fresh);
                continue;
            }
            if !alive() {
                if last_look {
                    return Ok(true);
                }
                last_look = true;
            } else {
                last_look = false;
            }
            continue_later(tx).await;
            continue;
        }
        if let Some((time, stream, whole, text)) = parse(&line) {
            let text = text.strip_suffix(b"\n").unwrap_or(text);
            let wanted = o.stream.as_deref().is_none_or(|s| s.eq_ignore_ascii_case(stream));
            let recent = o.since.is_none_or(|s| time.parse::<Timestamp>().is_ok_and(|t| t >= s));
            if wanted && recent {
                let before = out.len();
                if o.timestamps && begins {
                    write_time(&mut out, time);
                    out.extend_from_slice(b" ");
                }
                out.extend_from_slice(text);
                if whole {
                    out.extend_from_slice(b"\n");
                }
                begins = whole;
                let added = out.len() - before;
                if added >= *left {
                    out.truncate(before + *left);
                    let _ = tx.send(out.freeze()).await;
                    return Ok(false);
                }
                *left -= added;
            }
        }
        line.clear();
        lines = lines.map(|n| n.saturating_sub(1));
        if out.len() > 16 << 10 && tx.send(out.split().freeze()).await.is_err() {
            return Ok(false);
        }
    }
}

/// Writes a time with nine digits after the point, as the kubelet does, so that merged logs can be sorted. Runtimes omit final zeros.
fn write_time(out: &mut BytesMut, time: &str) {
    let (seconds, rest) = time.split_at_checked("2006-01-02T15:04:05".len()).unwrap_or((time, ""));
    let rest = rest.trim_start_matches('.');
    let (digits, zone) = rest.split_at(rest.bytes().take_while(u8::is_ascii_digit).count());
    for part in [seconds, ".", digits, "000000000".get(digits.len()..).unwrap_or_default(), zone] {
        out.extend_from_slice(part.as_bytes());
    }
}

async fn continue_later(tx: &mpsc::Sender<Bytes>) {
    tokio::select! {
        () = tokio::time::sleep(Duration::from_millis(100)) => {}
        () = tx.closed() => {}
    }
}

/// The last lines of a log, for termination messages.
pub async fn tail_text(log: &Path, lines: usize, bytes: usize) -> String {
    let (tx, mut rx) = mpsc::channel(8);
    let o = Options { tail: Some(lines), ..Options::default() };
    let path = log.to_path_buf();
    tokio::spawn(async move { send(path, o, tx, || false).await });
    let mut all = Vec::new();
    while let Some(b) = rx.recv().await {
        all.extend_from_slice(&b);
    }
    let from = all.len().saturating_sub(bytes);
    String::from_utf8_lossy(all.get(from..).unwrap_or_default()).into_owned()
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
        let dir = std::env::temp_dir().join(format!("skep-log-{}-{}", std::process::id(), unique_number()));
        std::fs::create_dir_all(&dir).unwrap();
        let log = dir.join("0.log");
        std::fs::write(&log, text).unwrap();
        let all = read_log(log, o).await;
        std::fs::remove_dir_all(dir).unwrap();
        all
    }

    async fn read_log(log: PathBuf, o: Options) -> String {
        let (tx, mut rx) = mpsc::channel(8);
        tokio::spawn(send(log, o, tx, || false));
        let mut all = Vec::new();
        while let Some(b) = rx.recv().await {
            all.extend_from_slice(&b);
        }
        String::from_utf8(all).unwrap()
    }

    fn unique_number() -> u128 {
        Timestamp::now().as_nanosecond().unsigned_abs()
    }

    const TEXT: &str = "2026-01-01T00:00:00Z stdout P hal\n2026-01-01T00:00:00Z stdout F f\n\
                        2026-01-01T00:00:01Z stderr F two\n2026-01-01T00:00:02Z stdout F three\n";

    /// The log grows after the offset of its last lines was computed.
    #[tokio::test]
    async fn tail_sends_the_requested_number_of_lines() {
        let path = std::env::temp_dir().join(format!("skep-log-{}-{}", std::process::id(), unique_number()));
        std::fs::write(&path, TEXT).unwrap();
        let (tx, mut rx) = mpsc::channel(8);
        let o = Options { tail: Some(2), ..Options::default() };
        let (file, mut left) = (File::open(&path).await.unwrap(), usize::MAX);
        assert!(send_file(file, &path, &o, &tx, &mut left, false, &|| true).await.unwrap());
        assert_eq!(rx.recv().await.unwrap(), "half\n");
        drop(tx);
        assert_eq!(rx.recv().await, None);
        std::fs::remove_file(path).unwrap();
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
            let mut out = BytesMut::new();
            write_time(&mut out, &format!("2026-01-01T00:00:02{written}"));
            assert_eq!(out, format!("2026-01-01T00:00:02{shown}").as_bytes());
        }
    }
}
