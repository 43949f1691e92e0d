//! Generated requests and responses through the gateway and through Debian's nginx, set up like ingress-nginx. Backend and client must see
//! the same through both, but for what [`differences`] lists.

mod cases;
mod differences;

use super::*;
use cases::{Case, Protocol};
use skep_testing::{Random, run, skip};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

/// A request or response as its receiver sees it.
#[derive(Clone, Debug, Default, PartialEq)]
struct Message {
    /// Method and target, or status and reason phrase.
    line: String,
    /// Sorted by name.
    headers: Vec<(String, String)>,
    body: String,
}

/// What one case looks like at both ends; no request if the proxy has answered itself.
#[derive(Clone, Debug, PartialEq)]
struct Transcript {
    request: Option<Message>,
    response: Message,
}

/// Bytes as text, and back, by Latin-1.
fn text(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}

fn bytes(text: &str) -> Vec<u8> {
    text.chars().map(|letter| letter as u8).collect()
}

async fn line(stream: &mut (impl tokio::io::AsyncBufRead + Unpin)) -> String {
    let mut line = Vec::new();
    let _ = tokio::io::AsyncBufReadExt::read_until(stream, b'\n', &mut line).await;
    text(&line).trim_end_matches(['\r', '\n']).to_owned()
}

impl Message {
    fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(own, _)| own.eq_ignore_ascii_case(name)).map(|(_, value)| &**value)
    }

    fn sorted(mut self) -> Self {
        self.headers.sort_by_key(|(name, _)| name.to_ascii_lowercase());
        self
    }

    async fn read_head(stream: &mut (impl tokio::io::AsyncBufRead + Unpin)) -> Self {
        let mut message = Message { line: line(stream).await, ..Message::default() };
        while let Some((name, value)) = line(stream).await.split_once(':') {
            message.headers.push((name.to_owned(), value.trim_matches([' ', '\t']).to_owned()));
        }
        message.sorted()
    }

    /// Reads the body; without a framing, it has at most `otherwise` bytes.
    async fn read_body(&mut self, stream: &mut (impl tokio::io::AsyncBufRead + Unpin), otherwise: u64) {
        let mut body = Vec::new();
        if self.header("transfer-encoding").is_some() {
            while let Ok(size) = u64::from_str_radix(&line(stream).await, 16) {
                let _ = stream.take(size).read_to_end(&mut body).await;
                line(stream).await;
                if size == 0 {
                    break;
                }
            }
        } else {
            let length = self.header("content-length").map_or(otherwise, |length| length.parse().unwrap());
            let _ = stream.take(length).read_to_end(&mut body).await;
        }
        self.body = text(&body);
    }
}

/// Answers each request with the response of the current case, and closes the connection.
#[derive(Default)]
struct Script {
    response: String,
    request: Option<Message>,
}

async fn play(listener: TcpListener, script: Arc<Mutex<Script>>) {
    while let Ok((stream, _)) = listener.accept().await {
        let mut stream = tokio::io::BufReader::new(stream);
        let mut request = Message::read_head(&mut stream).await;
        request.read_body(&mut stream, 0).await;
        script.lock().request = Some(request);
        let response = bytes(&script.lock().response);
        let _ = stream.write_all(&response).await;
    }
}

async fn by_http1(case: &Case, proxy: SocketAddr) -> Message {
    let mut stream = tokio::io::BufReader::new(TcpStream::connect(proxy).await.unwrap());
    let _ = stream.write_all(&bytes(&case.in_http1())).await;
    let mut response = Message::read_head(&mut stream).await;
    if response.line.starts_with("HTTP/1.1 100") {
        response = Message::read_head(&mut stream).await;
    }
    response.line = response.line.trim_start_matches("HTTP/1.1 ").trim_end().to_owned();
    if case.method != "HEAD" && !["204", "304"].iter().any(|status| response.line.starts_with(status)) {
        response.read_body(&mut stream, u64::MAX).await;
    }
    response
}

async fn by_http2(case: &Case, proxy: SocketAddr) -> Message {
    let stream = TcpStream::connect(proxy).await.unwrap();
    stream.set_nodelay(true).unwrap();
    let (mut client, connection) = h2::client::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    let mut request = Request::builder().method(case.method).uri(format!("http://site{}", case.target));
    for (name, value) in case.headers.iter().cloned().chain(case.length()) {
        request = request.header(name, bytes(&value));
    }
    let (response, mut upload) = client.send_request(request.body(()).unwrap(), case.body.is_none()).unwrap();
    if let Some((body, _)) = &case.body {
        let _ = upload.send_data(bytes(body).into(), true);
    }
    let Ok((head, mut download)) = response.await.map(Response::into_parts) else {
        return Message::default();
    };
    let headers =
        head.headers.iter().map(|(name, value)| (name.to_string(), text(value.as_bytes()))).collect();
    let mut message = Message { line: head.status.as_str().to_owned(), headers, body: String::new() };
    while let Some(Ok(piece)) = download.data().await {
        let _ = download.flow_control().release_capacity(piece.len());
        message.body += &text(&piece);
    }
    message.sorted()
}

struct Nginx {
    process: Child,
    /// For HTTP/1 and for HTTP/2.
    addresses: [SocketAddr; 2],
    _dir: tempfile::TempDir,
}

impl Nginx {
    /// Where `cargo xtask test` unpacks the package.
    fn root() -> PathBuf {
        let target = std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into());
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(target).join("tools/nginx")
    }

    async fn start(backend: SocketAddr) -> Self {
        let (dir, [(_one, old), (_other, new)]) = (tempfile::tempdir().unwrap(), [reserve(), reserve()]);
        let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
            .map(|kind| format!("{kind}_temp_path {kind};"));
        let configuration = format!(
            "daemon off; master_process off; pid pid; events {{}} http {{ access_log off; {}
            map $http_upgrade $wish {{ default upgrade; '' ''; }} map $http_host $name {{ default $http_host; '' _; }}
            underscores_in_headers on; ignore_invalid_headers off; proxy_buffering off; proxy_redirect off;
            client_max_body_size 0; large_client_header_buffers 4 64k; proxy_buffer_size 64k; proxy_buffers 4 64k;
            server {{ listen {old}; listen {new} http2; location / {{
                proxy_pass http://{backend}; proxy_http_version 1.1; proxy_set_header Host $name;
                proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection $wish;
                proxy_pass_header Date; proxy_pass_header Server; }} }} }}",
            paths.concat()
        );
        std::fs::write(dir.path().join("nginx.conf"), configuration).unwrap();
        let libraries = ["lib", "usr/lib"]
            .map(|lib| Self::root().join(format!("{lib}/{}-linux-gnu", std::env::consts::ARCH)));
        let mut command = Command::new(Self::root().join("usr/sbin/nginx"));
        command.env("LD_LIBRARY_PATH", std::env::join_paths(libraries).unwrap());
        command.args(["-e", "/dev/null", "-c", "nginx.conf", "-p"]).arg(dir.path());
        let nginx = Nginx { process: command.spawn().unwrap(), addresses: [old, new], _dir: dir };
        wait::until("nginx listens", async || TcpStream::connect(new).await.is_ok()).await;
        nginx
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        let _ = (self.process.kill(), self.process.wait());
    }
}

#[tokio::test]
async fn backend_and_client_see_the_same_as_through_nginx() {
    if skip::unless(Nginx::root().is_dir(), "nginx, which `cargo xtask test unit` downloads") {
        return;
    }
    let (mut gateway, script) = (Gateway::new(), Arc::<Mutex<Script>>::default());
    let backend = scripted(&gateway, "web").await;
    let nginx = Nginx::start(backend.local_addr().unwrap()).await;
    tokio::spawn(play(backend, script.clone()));
    gateway.route([("", to(upstream("web"), [Filter::CollectBody(Collection::Required)]))]);
    let seed = run::seed().unwrap_or(1);
    let (mut random, mut wrong, mut passed) = (Random::new(seed), Vec::new(), 0);
    let count = if run::is_long() { 10_000 } else { 600 };
    for case in std::iter::repeat_with(|| Case::new(&mut random)).take(count) {
        let through = async |proxy| {
            *script.lock() = Script { response: case.response.clone(), request: None };
            let response = match case.protocol {
                Protocol::Http2 => by_http2(&case, proxy).await,
                _ => by_http1(&case, proxy).await,
            };
            Transcript { request: script.lock().request.take(), response }
        };
        let own = through(gateway.address).await;
        let theirs = through(nginx.addresses[usize::from(case.protocol == Protocol::Http2)]).await;
        passed += usize::from(theirs.request.is_some());
        let (own, theirs) = differences::without(&case, own, theirs);
        if own != theirs {
            wrong.push(format!(
                "{:.400}\n gateway: {:.400}\n nginx:   {:.400}\n",
                format!("{case:?}"),
                format!("{own:?}"),
                format!("{theirs:?}")
            ));
        }
    }
    assert!(
        wrong.is_empty(),
        "SKEP_SEED={seed}: {} differ\n{}",
        wrong.len(),
        wrong[..wrong.len().min(8)].concat()
    );
    assert!(passed > count * 3 / 4, "{passed}");
}
