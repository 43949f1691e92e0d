//! Tests of the program without an API server: it answers from the snapshot of an earlier process.

#![allow(missing_docs, clippy::unwrap_used)]

use crate::common;

use common::{FakeUpstream, addresses, over_tcp, over_udp, zone};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};
use skep_dns::view::View;
use skep_reports::{DomainRequest, DomainWatch};
use skep_testing::wait;
use std::io::IoSliceMut;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, fchown};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// A process that is killed when dropped.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A kubeconfig for an API server that does not exist.
fn kubeconfig(dir: &Path) -> PathBuf {
    let authority = rcgen::generate_simple_self_signed(vec!["nobody".to_owned()]).unwrap();
    std::fs::write(dir.join("ca.crt"), authority.cert.pem()).unwrap();
    let file = dir.join("kubeconfig");
    let text = format!(
        "apiVersion: v1\nkind: Config\nclusters:\n- name: c\n  cluster:\n    server: https://127.0.0.1:{}\n    \
         certificate-authority: ca.crt\nusers:\n- name: u\n  user:\n    token: t\ncontexts:\n- name: c\n  context:\n    \
         cluster: c\n    user: u\ncurrent-context: c\n",
        skep_testing::port::reserve()
    );
    std::fs::write(&file, text).unwrap();
    file
}

/// Starts the program with flags for its upstream servers. Returns the addresses for queries and for health.
fn start(dir: &Path, upstreams: &[&str]) -> (Running, SocketAddr, SocketAddr) {
    let (port, http) = (skep_testing::port::reserve(), skep_testing::port::reserve());
    let mut command = Command::new(env!("CARGO_BIN_EXE_skep-dns"));
    command.arg("--kubeconfig").arg(kubeconfig(dir)).arg("--data-dir").arg(dir.join("data"));
    command.args(["--bind-address", "127.0.0.1"]).args(upstreams);
    command.args(["--port", &port.to_string(), "--http-port", &http.to_string()]);
    let child = command.stdin(Stdio::null()).spawn().unwrap();
    let local = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    (Running(child), local(port), local(http))
}

async fn get(at: SocketAddr, path: &str) -> std::io::Result<String> {
    get_as(None, at, path).await
}

/// With a socket that belongs to a user.
async fn get_as(user: Option<u32>, at: SocketAddr, path: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(at).await?;
    fchown(&stream, user, None)?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut text = String::new();
    stream.read_to_string(&mut text).await?;
    Ok(text)
}

async fn wait_until_started(at: SocketAddr) {
    wait::until("the program has started", async || get(at, "/healthz").await.is_ok()).await;
}

/// The next message to systemd, with the name in it and its descriptors.
fn notification(systemd: &UnixDatagram) -> (String, String, Vec<RawFd>) {
    let (mut text, mut control) = ([0; 256], nix::cmsg_space!([RawFd; 1]));
    let mut parts = [IoSliceMut::new(&mut text)];
    let got =
        recvmsg::<()>(systemd.as_raw_fd(), &mut parts, Some(&mut control), MsgFlags::MSG_DONTWAIT).unwrap();
    let rights = got.cmsgs().unwrap().flat_map(|one| match one {
        ControlMessageOwned::ScmRights(all) => all,
        _ => Vec::new(),
    });
    let (sockets, length) = (rights.collect(), got.bytes);
    let text = std::str::from_utf8(&text[..length]).unwrap();
    (text.lines().next().unwrap().to_owned(), text.split_once("FDNAME=").unwrap().1.to_owned(), sockets)
}

#[tokio::test]
async fn systemd_keeps_the_ports_during_a_restart() {
    let unit = include_str!("../../../cli/install/packaging/systemd/skep-dns.service");
    assert!(unit.contains("\nFileDescriptorStoreMax="));
    let (dir, upstream) = (tempfile::tempdir().unwrap(), FakeUpstream::start().await);
    let systemd = UnixDatagram::bind(dir.path().join("notify")).unwrap();
    let [at, http, other_http] =
        [(); 3].map(|()| SocketAddr::from((Ipv4Addr::LOCALHOST, skep_testing::port::reserve())));
    let start = |http: SocketAddr, kept: &[(String, String, Vec<RawFd>)]| {
        // The descriptors go from 3 on, by way of numbers that are free.
        let moves = |from: &dyn Fn(usize) -> String| (0..kept.len()).map(from).collect::<String>();
        let (away, back) = (
            moves(&|n| format!(" {}<&{}", 200 + n, kept[n].2[0])),
            moves(&|n| format!(" {}<&{}", 3 + n, 200 + n)),
        );
        let mut command = Command::new("bash");
        command.args(["-c", &format!("exec{away}; exec{back}; LISTEN_PID=$$ exec \"$@\""), "bash"]);
        command.env("NOTIFY_SOCKET", dir.path().join("notify")).env("LISTEN_FDS", kept.len().to_string());
        command.env("LISTEN_FDNAMES", Vec::from_iter(kept.iter().map(|one| one.1.as_str())).join(":"));
        command.arg(env!("CARGO_BIN_EXE_skep-dns")).arg("--kubeconfig").arg(kubeconfig(dir.path()));
        command.arg("--data-dir").arg(dir.path().join("data")).arg("--bind-address=127.0.0.1");
        command.args([format!("--port={}", at.port()), format!("--http-port={}", http.port())]);
        Running(command.arg(format!("--upstream={}", upstream.at)).stdin(Stdio::null()).spawn().unwrap())
    };
    let first = start(http, &[]);
    wait_until_started(http).await;
    let kept = [(); 3].map(|()| notification(&systemd));
    assert!(kept.iter().all(|(verb, _, sockets)| verb == "FDSTORE=1" && sockets.len() == 1), "{kept:?}");
    drop(first);
    assert!(std::net::UdpSocket::bind(at).is_err());
    assert!([at, http].iter().all(|at| std::net::TcpListener::bind(at).is_err()));

    let _second = start(other_http, &kept);
    wait_until_started(other_http).await;
    assert_eq!(addresses(&over_udp(at, "a.example", RecordType::A).await), ["192.0.2.1"]);
    assert_eq!(addresses(&over_tcp(at, "a.example", RecordType::A).await), ["192.0.2.1"]);
    assert_eq!(notification(&systemd), ("FDSTOREREMOVE=1".to_owned(), kept[2].1.clone(), Vec::new()));
    assert_eq!(notification(&systemd).0, "FDSTORE=1");
}

#[tokio::test]
async fn answers_from_the_last_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let upstream = FakeUpstream::start().await;
    let web = "web.default.svc.cluster.local";
    let server = upstream.at.to_string();
    let upstreams = ["--upstream", &server];

    let (first, at, http) = start(dir.path(), &upstreams);
    wait_until_started(http).await;
    assert!(get(http, "/readyz").await.unwrap().starts_with("HTTP/1.1 503 "));
    assert_eq!(over_udp(at, web, RecordType::A).await.metadata.response_code, ResponseCode::ServFail);
    assert_eq!(addresses(&over_udp(at, "a.example", RecordType::A).await), ["192.0.2.1"]);
    drop(first);

    let view = View::open(&dir.path().join("data"));
    view.publish(zone());
    view.save().unwrap();
    // Killed and started again several times.
    for _ in 0..3 {
        let (second, at, http) = start(dir.path(), &upstreams);
        wait_until_started(http).await;
        assert!(get(http, "/readyz").await.unwrap().starts_with("HTTP/1.1 200 "));
        assert_eq!(addresses(&over_udp(at, web, RecordType::A).await), ["10.96.0.7"]);
        assert_eq!(addresses(&over_tcp(at, web, RecordType::A).await), ["10.96.0.7"]);
        let missing = over_udp(at, "nothing.default.svc.cluster.local", RecordType::A).await;
        assert_eq!(missing.metadata.response_code, ResponseCode::NXDomain);
        let metrics = get(http, "/metrics").await.unwrap();
        assert!(metrics.contains("skep_dns_view{source=\"snapshot\"} 1"), "{metrics}");
        assert!(metrics.contains("skep_dns_requests_total{proto=\"udp\",type=\"A\"} 2"), "{metrics}");
        drop(second);
    }
}

#[tokio::test]
async fn stub_domains_need_no_other_server() {
    let dir = tempfile::tempdir().unwrap();
    let upstream = FakeUpstream::start().await;
    let none = dir.path().join("resolv.conf");
    std::fs::write(&none, "").unwrap();
    let stub_domain = format!("example={}", upstream.at);
    let flags = [
        "--resolv-conf",
        none.to_str().unwrap(),
        "--stub-domains",
        &stub_domain,
        "--dns-hosts=nas.example=192.0.2.7",
    ];
    let (_program, at, http) = start(dir.path(), &flags);
    wait_until_started(http).await;
    assert_eq!(addresses(&over_udp(at, "a.example", RecordType::A).await), ["192.0.2.1"]);
    assert_eq!(addresses(&over_udp(at, "nas.example", RecordType::A).await), ["192.0.2.7"]);
    assert_eq!(over_udp(at, "a.test", RecordType::A).await.metadata.response_code, ResponseCode::ServFail);
}

#[tokio::test]
async fn with_a_user_it_has_no_capabilities_and_tells_only_root_about_pods() {
    if skep_testing::skip::unless_root() {
        return;
    }
    // As on an installed machine, the user cannot enter the directory above its own.
    let closed = tempfile::tempdir().unwrap();
    let dir = closed.path().join("node");
    let data = dir.join("data");
    std::fs::create_dir_all(&data).unwrap();
    std::fs::set_permissions(closed.path(), std::fs::Permissions::from_mode(0o700)).unwrap();
    let view = View::open(&data);
    view.publish(zone());
    view.save().unwrap();
    chown(&data, Some(4321), None).unwrap();
    chown(data.join("names.json"), Some(4321), None).unwrap();
    let (program, at, http) = start(&dir, &["--upstream", "127.0.0.1:9", "--user", "4321:4322"]);
    wait_until_started(http).await;
    let web = "web.default.svc.cluster.local";
    assert_eq!(addresses(&over_udp(at, web, RecordType::A).await), ["10.96.0.7"]);
    for thread in std::fs::read_dir(format!("/proc/{}/task", program.0.id())).unwrap() {
        let status = std::fs::read_to_string(thread.unwrap().path().join("status")).unwrap();
        let none = "\t0000000000000000\n";
        for line in
            ["Uid:\t4321\t4321\t4321\t4321\n", "Gid:\t4322\t4322\t4322\t4322\n", &format!("CapPrm:{none}")]
        {
            assert!(status.contains(line), "{line}{status}");
        }
    }

    skep_socket_owner::TrustedServer::at(http).expect("the agent talks to it");
    for (path, for_root, for_others) in [
        ("/clients", "200", "403"),
        ("/failures", "200", "403"),
        ("/domains", "400", "403"),
        ("/objects/services/u/1", "409", "403"),
        ("/metrics", "200", "200"),
    ] {
        assert_eq!(&get(http, path).await.unwrap()[9..12], for_root, "{path}");
        assert_eq!(&get_as(Some(1234), http, path).await.unwrap()[9..12], for_others, "{path}");
    }
    assert_eq!(&get_as(Some(1234), http, "/queries").await.unwrap()[9..12], "403");

    // Names in policies are written to disk.
    let watch = DomainWatch { patterns: ["a.example".into()].into(), ..DomainWatch::default() };
    let body = serde_json::to_string(&DomainRequest { watch, applied: None }).unwrap();
    let request =
        format!("POST /domains HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    let mut stream = TcpStream::connect(http).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let is_written =
        async || std::fs::metadata(data.join("domains.json")).is_ok_and(|file| file.uid() == 4321);
    wait::until("the user has written the names", is_written).await;
}
