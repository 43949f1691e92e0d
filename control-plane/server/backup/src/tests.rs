//! Transfers with rclone as the S3 server, behind a relay that can fail.

use crate::s3::PART;
use crate::{Access, Location, Uploads, fetch};
use parking_lot::Mutex;
use skep_apiserver::snapshots::Ledger;
use skep_testing::{Random, port, skip, wait};
use std::collections::VecDeque;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

const SECRET: &str = "s3cr3t/of+the=bucket";

/// What the relay does with a connection.
#[derive(Clone, Copy)]
enum Fault {
    /// Closes it after so many bytes from the client.
    Cut(u64),
    /// Answers with this status and code itself.
    Answer(u16, &'static str),
}

struct Server {
    process: Child,
    dir: tempfile::TempDir,
    access: Access,
    /// For the next connections.
    faults: Arc<Mutex<VecDeque<Fault>>>,
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

async fn relay(mut client: TcpStream, port: u16, fault: Option<Fault>) -> std::io::Result<()> {
    if let Some(Fault::Answer(status, code)) = fault {
        let body = format!("<Error><Code>{code}</Code><Message>{SECRET}</Message></Error>");
        _ = client.read(&mut [0; 4096]).await?;
        let head =
            format!("HTTP/1.1 {status} No\r\nConnection: close\r\nContent-Length: {}\r\n\r\n", body.len());
        return client.write_all((head + &body).as_bytes()).await;
    }
    let limit = if let Some(Fault::Cut(limit)) = fault { limit } else { u64::MAX };
    let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
    let ((from_client, mut to_client), (mut from_server, mut to_server)) = (client.split(), server.split());
    let mut from_client = from_client.take(limit);
    tokio::select! {
        sent = tokio::io::copy(&mut from_client, &mut to_server) => sent.map(drop),
        received = tokio::io::copy(&mut from_server, &mut to_client) => received.map(drop),
    }
}

impl Server {
    async fn start() -> Option<Server> {
        let program =
            PathBuf::from(std::env::var_os("SKEP_TOOLS").unwrap_or_default()).join("backup/bin/rclone");
        if skip::unless(program.exists(), "rclone, which `cargo xtask test unit` installs with micromamba") {
            return None;
        }
        let (dir, port) = (tempfile::tempdir().unwrap(), port::reserve());
        fs::create_dir_all(dir.path().join("data/bucket")).unwrap();
        let mut command = Command::new(program);
        command.args([
            "serve",
            "s3",
            "--dir-cache-time=0",
            "--config=",
            "--addr",
            &format!("127.0.0.1:{port}"),
        ]);
        command.arg(format!("--auth-key=AKIDEXAMPLE,{SECRET}")).arg(dir.path().join("data"));
        let process = command.env("HOME", dir.path()).stderr(Stdio::null()).spawn().unwrap();
        let file = |name: &str, text: &str| {
            fs::write(dir.path().join(name), text).unwrap();
            Some(dir.path().join(name))
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let access = Access {
            key_file: file("key", &"k".repeat(32)),
            credentials_file: file(
                "login",
                &format!("AWS_ACCESS_KEY_ID=AKIDEXAMPLE\nAWS_SECRET_ACCESS_KEY={SECRET}\n"),
            ),
            endpoint: Some(format!("http://{}", listener.local_addr().unwrap())),
            region: "us-east-1".to_owned(),
            ..Access::default()
        };
        let server = Server { process, dir, access, faults: Arc::default() };
        wait::until("rclone listens", async || TcpStream::connect(("127.0.0.1", port)).await.is_ok()).await;
        let faults = server.faults.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(relay(client, port, faults.lock().pop_front()));
            }
        });
        Some(server)
    }

    fn uploads(&self, retention: usize) -> Arc<Uploads> {
        Uploads::new(
            "s3://bucket/a b".parse::<Location>().unwrap(),
            self.access.clone(),
            retention,
            self.ledger(),
        )
    }

    fn ledger(&self) -> Arc<Ledger> {
        Arc::new(Ledger::new(self.dir.path().to_owned()))
    }

    /// A local snapshot of a day.
    fn snapshot(&self, day: u8, content: &[u8]) -> PathBuf {
        let path = self.dir.path().join(name("0a1b2c3d", day));
        fs::write(&path, content).unwrap();
        path
    }

    fn folder(&self) -> PathBuf {
        self.dir.path().join("data/bucket/a b")
    }

    fn has(&self, days: [u8; 3]) -> [bool; 3] {
        days.map(|day| self.folder().join(name("0a1b2c3d", day)).exists())
    }

    async fn fetch(&self, source: impl AsRef<Path>) -> Result<Vec<u8>, String> {
        let fetched = fetch(source.as_ref(), None, &self.access, self.dir.path(), |_, _| (), |_| ()).await;
        fetched.map(|fetched| fs::read(&fetched.path).unwrap()).map_err(|error| format!("{error:#}"))
    }
}

fn name(cluster: &str, day: u8) -> String {
    format!("skep-{cluster}-0000000000000001-00000000-0000abcd-{day}-2026-01-{day:02}T00-00-00Z.snapshot")
}

#[tokio::test(flavor = "multi_thread")]
async fn the_newest_snapshots_are_kept_encrypted_and_found_among_other_files() {
    let Some(server) = Server::start().await else { return };
    assert!(server.fetch("s3://bucket").await.unwrap_err().contains("has no snapshot"));
    // More than a page of the list has, and before the snapshots.
    fs::create_dir_all(server.folder()).unwrap();
    (0..1100).for_each(|number| fs::write(server.folder().join(format!("other-{number}")), "").unwrap());
    let uploads = server.uploads(2);
    for day in 1..=3 {
        let file = server.snapshot(day, format!("the keys of day {day}").as_bytes());
        assert!(uploads.attempt(&file).await, "{:?}", uploads.error());
    }
    assert!(server.has([1, 2, 3]) == [false, true, true] && server.folder().join("other-7").exists());
    let newest = server.folder().join(name("0a1b2c3d", 3));
    assert!(!String::from_utf8_lossy(&fs::read(&newest).unwrap()).contains("the keys"));
    assert_eq!(server.fetch("s3://bucket/a b").await.unwrap(), b"the keys of day 3");
    assert_eq!(server.fetch(&newest).await.unwrap(), b"the keys of day 3");

    // A snapshot of 0.3.0 is found. Neither the upgraded server nor a restored one removes it, or a snapshot of the other.
    let released = server.folder().join("skep-0a1b2c3d-0000000000000001-2026-01-03T00-00-00Z.snapshot");
    fs::rename(&newest, &released).unwrap();
    assert_eq!(server.fetch("s3://bucket/a b").await.unwrap(), b"the keys of day 3");
    let restored = name("0a1b2c3d", 4).replace("-00000000-", "-12345678-");
    fs::write(server.dir.path().join(&restored), "of a trial").unwrap();
    for file in [name("0a1b2c3d", 3), restored.clone()] {
        assert!(server.uploads(1).attempt(&server.dir.path().join(file)).await);
    }
    assert!(server.has([1, 2, 3]) == [false, false, true] && released.exists());
    assert!(server.fetch("s3://bucket/a b").await.unwrap_err().contains(&restored));
    fs::remove_file(server.folder().join(restored)).unwrap();

    let planted = name("ffffffff", 9);
    fs::write(server.folder().join(&planted), "SKEPBKUP".repeat(20)).unwrap();
    assert!(server.fetch("s3://bucket/a b").await.unwrap_err().contains("several clusters"));
    assert!(
        server
            .fetch(format!("s3://bucket/a b/{planted}"))
            .await
            .unwrap_err()
            .contains("no encrypted snapshot")
    );
    fs::write(server.access.key_file.as_ref().unwrap(), "x".repeat(32)).unwrap();
    assert!(server.fetch(&newest).await.unwrap_err().contains("another key"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_snapshot_that_arrived_last_is_fetched() {
    let Some(server) = Server::start().await else { return };
    let uploads = server.uploads(3);
    // The server omits zeros at the end of a time, so these times do not sort as texts.
    for (day, milliseconds) in [(1, 120), (2, 123), (3, 0)] {
        assert!(uploads.attempt(&server.snapshot(day, &[day])).await, "{:?}", uploads.error());
        let file = fs::File::open(server.folder().join(name("0a1b2c3d", day))).unwrap();
        file.set_modified(UNIX_EPOCH + Duration::from_millis(1_800_000_000_000 + milliseconds)).unwrap();
    }
    assert_eq!(server.fetch("s3://bucket/a b").await.unwrap(), [2]);

    static RETRIES: Mutex<Vec<String>> = Mutex::new(Vec::new());
    server.faults.lock().push_back(Fault::Answer(503, "SlowDown"));
    let on_retry = |line: &str| RETRIES.lock().push(line.to_owned());
    let fetched =
        fetch("s3://bucket/a b".as_ref(), None, &server.access, server.dir.path(), |_, _| (), on_retry);
    assert!(fetched.await.unwrap().was_encrypted());
    assert_eq!(*RETRIES.lock(), ["attempt 1 of 5 at the S3 server: 503 Service Unavailable"]);

    let empty = fs::File::create(server.folder().join(name("0a1b2c3d", 4))).unwrap();
    empty.set_modified(UNIX_EPOCH + Duration::from_secs(1_900_000_000)).unwrap();
    let error = server.fetch("s3://bucket/a b").await.unwrap_err();
    assert!(error.contains("incomplete") && error.ends_with(&name("0a1b2c3d", 2)), "{error}");

    let bucket = server.dir.path().join("data/bucket");
    fs::write(bucket.join("mine.snapshot"), "a").unwrap();
    for folder in ["s3://bucket".into(), bucket] {
        let error = server.fetch(folder).await.unwrap_err();
        assert!(error.contains("name one") && error.ends_with("bucket/mine.snapshot"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_neither_adds_to_nor_prunes_a_series_that_a_clone_uploads() {
    let Some(server) = Server::start().await else { return };
    let names = [1, 3].map(|day| name("0a1b2c3d", day));
    let ledger =
        format!(r#"{{"format":1,"directory":"","interfaces":[],"writer":"0000abcd","names":{names:?}}}"#);
    fs::create_dir(server.dir.path().join("store")).unwrap();
    fs::write(server.dir.path().join("store/snapshot-series"), ledger).unwrap();
    assert!(server.uploads(1).attempt(&server.snapshot(1, b"common")).await);
    fs::write(server.folder().join(name("0a1b2c3d", 2)), "of the clone").unwrap();
    for _ in 0..2 {
        assert!(server.uploads(1).attempt(&server.snapshot(3, b"own")).await);
        assert_eq!(server.has([1, 2, 3]), [true, true, false]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_regular_snapshot_is_not_taken_unasked_if_that_of_a_reset_is_newer() {
    let (dir, access) = (tempfile::tempdir().unwrap(), Access::default());
    let kept = "before-reset-2026-01-02T00-00-00Z.snapshot";
    let with = async |file: &str| {
        fs::write(dir.path().join(file), "").unwrap();
        fetch(dir.path(), None, &access, dir.path(), |_, _| (), |_| ()).await
    };
    for file in [kept, &name("0a1b2c3d", 1)] {
        assert!(with(file).await.unwrap_err().to_string().contains(kept));
    }
    assert!(with(&name("0a1b2c3d", 3)).await.unwrap().origin.ends_with(&name("0a1b2c3d", 3)));
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn an_upload_that_is_cut_off_leaves_the_earlier_snapshot_and_is_repeated() {
        let Some(server) = Server::start().await else { return };
        let uploads = server.uploads(1);
        let mut good = b"good".to_vec();
        assert!(uploads.attempt(&server.snapshot(1, &good)).await, "{:?}", uploads.error());
        // In one request, and in parts.
        for (day, size) in [(2, 300_000), (3, PART + 300_000)] {
            let content = Random::new(1).bytes(1000).repeat(size / 1000);
            let file = server.snapshot(day, &content);
            server.faults.lock().extend([Fault::Cut(200_000); 20]);
            assert!(!uploads.attempt(&file).await);
            server.faults.lock().clear();
            assert!(server.fetch(format!("s3://bucket/a b/{}", name("0a1b2c3d", day - 1))).await == Ok(good));

            let busy =
                [Fault::Answer(503, "SlowDown"), Fault::Answer(400, "RequestTimeout"), Fault::Cut(200_000)];
            server.faults.lock().extend(busy);
            assert!(uploads.attempt(&file).await, "{:?}", uploads.error());
            assert_eq!(server.has([1, 2, 3]), [false, day == 2, day == 3]);
            assert!(server.fetch("s3://bucket/a b").await.as_ref() == Ok(&content));
            good = content;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn refusals_name_the_remedy_and_no_credentials() {
    let Some(server) = Server::start().await else { return };
    let file = server.snapshot(1, b"content");
    let refusal = async |uploads: Arc<Uploads>| {
        assert!(!uploads.attempt(&file).await && uploads.newest().is_none());
        let error = uploads.error().unwrap();
        assert!([SECRET, "AKIDEXAMPLE", "X-Amz"].iter().all(|secret| !error.contains(secret)), "{error}");
        error
    };
    server.faults.lock().push_back(Fault::Answer(403, "AccessDenied"));
    assert!(refusal(server.uploads(1)).await.contains("their rights"));
    let elsewhere = Uploads::new("s3://missing".parse().unwrap(), server.access.clone(), 1, server.ledger());
    assert!(refusal(elsewhere).await.contains("create the bucket"));
    let login = server.access.credentials_file.as_ref().unwrap();
    fs::write(login, "AWS_ACCESS_KEY_ID=AKIDEXAMPLE\nAWS_SECRET_ACCESS_KEY=wrong").unwrap();
    assert!(refusal(server.uploads(1)).await.contains("check snapshot-s3-credentials-file"));
}
