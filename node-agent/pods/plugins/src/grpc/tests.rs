use super::*;
use crate::grpc::rpc::Call;
use crate::messages::InfoRequest;
use prost::Message;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tonic::{Code, Status};

const LIMIT: Duration = Duration::from_secs(20);

#[derive(Clone, PartialEq, Message)]
struct GetPodResourcesRequest {
    #[prost(string, tag = "1")]
    pod_name: String,
}

impl Call for GetPodResourcesRequest {
    const PATH: &'static str = "/v1.PodResourcesLister/Get";
    type Answer = GetPodResourcesResponse;
}

#[derive(Clone, PartialEq, Message)]
struct GetPodResourcesResponse {
    #[prost(message, optional, tag = "1")]
    pod_resources: Option<PodResources>,
}

#[derive(Clone, PartialEq, Message)]
struct PodResources {
    #[prost(string, tag = "1")]
    name: String,
}

/// A service that finds every pod with a name.
async fn service(request: HttpRequest) -> HttpResponse {
    if request.uri().path() != GetPodResourcesRequest::PATH {
        return unknown(&request);
    }
    unary(request, |request: GetPodResourcesRequest| match request.pod_name {
        name if name.is_empty() => Err(Status::invalid_argument("no name")),
        name => Ok(GetPodResourcesResponse { pod_resources: Some(PodResources { name }) }),
    })
    .await
}

fn start(dir: &Path) -> PathBuf {
    let path = dir.join("plugins").join("a.sock");
    // The socket of a process that was killed.
    drop(listen(&path).unwrap());
    tokio::spawn(serve(listen(&path).unwrap(), service));
    path
}

fn request(name: &str) -> GetPodResourcesRequest {
    GetPodResourcesRequest { pod_name: name.into() }
}

#[tokio::test]
async fn clients_get_answers_and_errors() {
    let dir = tempfile::tempdir().unwrap();
    let client = Client::new(start(dir.path())).unwrap();
    let answer = client.call(request("web"), LIMIT).await.unwrap();
    assert_eq!(answer.pod_resources.unwrap().name, "web");
    let refused = client.call(request(""), LIMIT).await.unwrap_err();
    assert_eq!(refused.to_string(), "rpc error: code = InvalidArgument desc = no name");
    let unknown = client.call(InfoRequest {}, LIMIT).await.unwrap_err();
    assert_eq!(unknown.code, Code::Unimplemented);
}

#[tokio::test]
async fn channel_knows_the_process_of_its_service() {
    let (dir, server) = (tempfile::tempdir().unwrap(), Arc::new(AtomicI32::new(0)));
    let client = Client::from(channel(start(dir.path()), server.clone()).unwrap());
    assert_eq!(server.load(Ordering::Relaxed), 0);
    client.call(request("web"), LIMIT).await.unwrap();
    assert_eq!(u32::try_from(server.load(Ordering::Relaxed)), Ok(std::process::id()));
}

#[tokio::test]
async fn missing_and_silent_services_are_explained() {
    let dir = tempfile::tempdir().unwrap();
    let missing = call(&dir.path().join("a.sock"), InfoRequest {}, LIMIT).await;
    let error = missing.unwrap_err().to_string();
    assert!(error.contains("No such file"), "{error}");
    let silent = dir.path().join("b.sock");
    let _listener = listen(&silent).unwrap();
    let error = call(&silent, InfoRequest {}, Duration::from_millis(100)).await.unwrap_err();
    assert!(matches!(error.code, Code::DeadlineExceeded | Code::Cancelled), "{error}");
}

fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    let length = u8::try_from(payload.len()).unwrap();
    [&[0, 0, length, kind, flags, 0, 0, 0, stream][..], payload].concat()
}

/// Reads a frame; returns its type and the number of its stream.
async fn read_frame(connection: &mut UnixStream) -> (u8, u8) {
    let mut head = [0; 9];
    connection.read_exact(&mut head).await.unwrap();
    let mut payload = vec![0; usize::from(head[1]) << 8 | usize::from(head[2])];
    connection.read_exact(&mut payload).await.unwrap();
    (head[3], head[8])
}

#[tokio::test]
async fn a_broken_connection_is_no_answer_of_the_service() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a.sock");
    let listener = listen(&path).unwrap();
    tokio::spawn(async move {
        let (mut client, _) = listener.accept().await.unwrap();
        let mut preface = [0; 24];
        client.read_exact(&mut preface).await.unwrap();
        // The request is a frame of type 1.
        while read_frame(&mut client).await.0 != 1 {}
    });
    let error = call(&path, InfoRequest {}, LIMIT).await.unwrap_err();
    assert_eq!(error.code, Code::Unavailable, "{error}");
}

#[tokio::test]
async fn clients_may_send_the_path_of_the_socket_as_host_name() {
    let dir = tempfile::tempdir().unwrap();
    let mut client = UnixStream::connect(start(dir.path())).await.unwrap();
    let text = |text: &str| [&[u8::try_from(text.len()).unwrap()][..], text.as_bytes()].concat();
    // POST, http, the path, the host name, and the content type.
    let fields = [
        b"\x83\x86\x04".to_vec(),
        text(GetPodResourcesRequest::PATH),
        b"\x41".to_vec(),
        text("/var/lib/kubelet/device-plugins/kubelet.sock"),
        b"\x0f\x10".to_vec(),
        text("application/grpc"),
    ];
    let message = request("web").encode_to_vec();
    let body = [&[0, 0, 0, 0, u8::try_from(message.len()).unwrap()][..], &message].concat();
    let frames = [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        frame(4, 0, 0, &[]),
        frame(1, 4, 1, &fields.concat()),
        frame(0, 1, 1, &body),
    ];
    client.write_all(&frames.concat()).await.unwrap();
    // The first frame of the response has type 1; a refused request gets type 3 instead.
    loop {
        let (kind, stream) = read_frame(&mut client).await;
        if stream == 1 {
            assert_eq!(kind, 1, "the request was refused");
            break;
        }
    }
}
