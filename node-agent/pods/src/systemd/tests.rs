//! Tests with a fake manager.

use super::*;
use std::thread::JoinHandle;
use tokio::net::UnixListener;
use zbus::{Guid, ObjectPath, Structure};

/// Reply to a call: an error's name and text, or a job's result.
type Answer = Result<&'static str, (&'static str, &'static str)>;

/// Accepts a client and authenticates it; returns its calls.
pub(super) async fn accept(listener: &UnixListener) -> MessageStream {
    let stream = listener.accept().await.unwrap().0.into_std().unwrap();
    Builder::unix_stream(stream).server(Guid::generate()).p2p().build_message_stream().await.unwrap()
}

/// Replies to one call after the other; returns the strings of all calls.
#[tokio::main(flavor = "current_thread")]
async fn fake_manager(listener: std::os::unix::net::UnixListener, answers: Vec<Answer>) -> Vec<Vec<String>> {
    listener.set_nonblocking(true).unwrap();
    let (listener, mut all) = (UnixListener::from_std(listener).unwrap(), Vec::new());
    let mut calls = accept(&listener).await;
    for answer in answers {
        let call = loop {
            match calls.next().await {
                Some(Ok(call)) => break call,
                _ => calls = accept(&listener).await,
            }
        };
        let (client, header, body) = (Connection::from(&calls), call.header(), call.body());
        let arguments: Structure<'_> = body.deserialize().unwrap();
        all.push(arguments.fields().iter().filter_map(|field| field.downcast_ref::<String>().ok()).collect());
        let path = |job| ObjectPath::try_from(job).unwrap();
        let removed = async |job, unit, result| {
            let body = (9_u32, path(job), unit, result);
            client
                .emit_signal(None::<&str>, "/org/freedesktop/systemd1", MANAGER, "JobRemoved", &body)
                .await
                .unwrap();
        };
        match answer {
            Ok(_) if header.member().unwrap() == "SetUnitProperties" => {
                client.reply(&header, &()).await.unwrap()
            }
            Ok(result) => {
                // Signals about other jobs come first.
                for _ in 0..100 {
                    removed("/job/8", "other.slice", "failed").await;
                }
                client.reply(&header, &path("/job/9")).await.unwrap();
                removed("/job/9", "a.slice", result).await;
            }
            Err((name, text)) => client.reply_error(&header, name, &text).await.unwrap(),
        }
        client.flush().await.unwrap();
    }
    all
}

fn with(answers: Vec<Answer>) -> (tempfile::TempDir, Systemd, JoinHandle<Vec<Vec<String>>>) {
    let dir = tempfile::tempdir().unwrap();
    let private_socket = dir.path().join("private");
    let listener = std::os::unix::net::UnixListener::bind(&private_socket).unwrap();
    let thread = std::thread::spawn(move || fake_manager(listener, answers));
    let systemd = Systemd { private_socket, bus: dir.path().join("none") };
    (dir, systemd, thread)
}

#[test]
fn start_waits_for_its_own_job() {
    let (_dir, systemd, thread) = with(vec![Ok("done")]);
    systemd.start("a-b.slice", &CgroupSettings::default(), true).unwrap();
    assert_eq!(thread.join().unwrap(), [["a-b.slice", "replace"]]);
}

#[test]
fn existing_slice_gets_new_limits() {
    let (_dir, systemd, thread) =
        with(vec![Err(("org.freedesktop.systemd1.UnitExists", "Unit a.slice exists.")), Ok("done")]);
    systemd.start("a.slice", &CgroupSettings { shares: 2, ..CgroupSettings::default() }, true).unwrap();
    assert_eq!(thread.join().unwrap(), [vec!["a.slice", "replace"], vec!["a.slice"]]);
}

#[test]
fn processes_of_a_slice_are_limited() {
    let (_dir, systemd, thread) = with(vec![Ok("done")]);
    systemd.limit_tasks("a.slice", 100).unwrap();
    assert_eq!(thread.join().unwrap(), [["a.slice"]]);
}

#[test]
fn failed_jobs_and_calls_return_the_reason() {
    let (_dir, systemd, thread) = with(vec![Ok("failed"), Err(("org.a.AccessDenied", "Not for you."))]);
    assert!(
        systemd
            .start("a.slice", &CgroupSettings::default(), true)
            .unwrap_err()
            .to_string()
            .contains("failed")
    );
    assert!(systemd.stop("a.slice").unwrap_err().to_string().contains("Not for you."));
    thread.join().unwrap();
}

#[test]
fn stopping_a_missing_slice_succeeds() {
    let (_dir, systemd, thread) =
        with(vec![Err(("org.freedesktop.systemd1.NoSuchUnit", "Unit a.slice not loaded."))]);
    systemd.stop("a.slice").unwrap();
    thread.join().unwrap();
}

#[test]
fn error_names_both_sockets() {
    let dir = tempfile::tempdir().unwrap();
    let systemd = Systemd { private_socket: dir.path().join("private"), bus: dir.path().join("bus") };
    let text = systemd.stop("a.slice").unwrap_err().to_string();
    assert!(text.contains("/private") && text.contains("/bus"), "{text}");
}

#[test]
fn cpu_quota_is_rounded_up() {
    let k = CgroupSettings { shares: 1024, quota: 25_050, period: 100_000, memory: 64 << 20 };
    let number = Variant::U64;
    assert_eq!(
        limits(&k, true),
        [("CPUWeight", number(39)), ("CPUQuotaPerSecUSec", number(260_000)), ("MemoryMax", number(64 << 20))]
    );
    assert_eq!(
        limits(&CgroupSettings { shares: 2, ..CgroupSettings::default() }, false),
        [("CPUShares", number(2))]
    );
}
