use crate::connection::connect;
use crate::protocol::{MAX_CHUNK, MAX_MESSAGE};
use crate::server::{Service, run};
use crate::{BoxFuture, GrpcTransport, Identity, PeerError, SERVER_NAME};
use bytes::Bytes;
use futures::stream::{self, FuturesUnordered, StreamExt};
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair};
use rustls_pki_types::{CertificateDer, pem::PemObject};
use skep_store::{ChunkStream, Transport, TransportError};
use skep_testing::wait;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::JoinHandle;

/// Longer than any call takes.
const LONG: Duration = Duration::from_secs(600);

struct Authority {
    pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    fn new(name: &str) -> Authority {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        Authority { pem: params.self_signed(&key).unwrap().pem(), issuer: Issuer::new(params, key) }
    }

    fn issue(&self, name: &str) -> Identity {
        let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
        let key = KeyPair::generate().unwrap();
        let cert_pem = params.signed_by(&key, &self.issuer).unwrap().pem();
        Identity { cert_pem, key_pem: key.serialize_pem(), ca_pem: self.pem.clone() }
    }

    /// A certificate that is never renewed.
    fn peer(&self) -> watch::Receiver<Arc<Identity>> {
        fixed(self.issue(SERVER_NAME))
    }
}

fn fixed(identity: Identity) -> watch::Receiver<Arc<Identity>> {
    watch::channel(Arc::new(identity)).1
}

/// Returns messages unchanged, except for `refuse` and `wait`. Answers a transfer with the length and the first byte of each chunk.
#[derive(Clone, Default)]
struct Echo {
    waiting: Arc<Notify>,
    /// Number of chunks received.
    chunks: Arc<AtomicUsize>,
    /// Number of complete transfers.
    transfers: Arc<AtomicUsize>,
    /// Time for each chunk.
    delay: Duration,
    /// Notified when a connection has ended.
    disconnected: Arc<Notify>,
}

impl Service for Echo {
    fn answer(self, message: Bytes) -> BoxFuture<Result<Bytes, String>> {
        Box::pin(async move {
            match &message[..] {
                b"refuse" => Err("this is member 3, not „2“: 100 % sure".to_owned()),
                b"wait" => {
                    self.waiting.notify_one();
                    std::future::pending().await
                }
                _ => Ok(message),
            }
        })
    }

    fn receive(self, mut chunks: ChunkStream) -> BoxFuture<Result<Bytes, String>> {
        Box::pin(async move {
            let mut parts = Vec::new();
            while let Some(chunk) = chunks.next().await {
                let chunk = chunk?;
                if chunk[..] == b"refuse"[..] {
                    return Err("no room for it".to_owned());
                }
                parts.push((chunk.len(), chunk[0]));
                tokio::time::sleep(self.delay).await;
                self.chunks.fetch_add(1, Ordering::SeqCst);
            }
            self.transfers.fetch_add(1, Ordering::SeqCst);
            Ok(Bytes::from(format!("{parts:?}")))
        })
    }

    fn connection(&self) -> Echo {
        self.clone()
    }

    fn disconnected(&self) {
        self.disconnected.notify_one();
    }
}

struct Server {
    address: String,
    stop: oneshot::Sender<()>,
    task: JoinHandle<Result<(), PeerError>>,
}

impl Server {
    async fn start(address: &str, identity: watch::Receiver<Arc<Identity>>, service: Echo) -> Server {
        let listener = TcpListener::bind(address).await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (stop, stopped) = oneshot::channel();
        let stopped = async move {
            let _ = stopped.await;
        };
        Server { address, stop, task: tokio::spawn(run(listener, identity, service, stopped)) }
    }

    async fn stop(self) {
        self.stop.send(()).unwrap();
        self.task.await.unwrap().unwrap();
    }
}

async fn call(transport: &GrpcTransport, server: &str, text: &'static str) -> Result<Bytes, TransportError> {
    transport.call(server, Bytes::from_static(text.as_bytes()), LONG).await
}

fn source(chunks: Vec<Result<Bytes, String>>) -> ChunkStream {
    Box::pin(stream::iter(chunks))
}

#[tokio::test]
async fn answers_and_refusals_arrive_unchanged() {
    let peers = Authority::new("peers");
    let server = Server::start("127.0.0.1:0", peers.peer(), Echo::default()).await;
    let transport = GrpcTransport::new(peers.peer()).unwrap();
    for length in [0, 1, 9 << 20] {
        let message = Bytes::from(vec![7; length]);
        assert!(transport.call(&server.address, message.clone(), LONG).await.unwrap() == message, "{length}");
    }
    let refusal = call(&transport, &server.address, "refuse").await.unwrap_err();
    assert_eq!(refusal.reason, format!("{}: this is member 3, not „2“: 100 % sure", server.address));
    assert!(refusal.sent);
    let long = Bytes::from(vec![0; MAX_MESSAGE + 1]);
    let error = transport.call(&server.address, long, LONG).await.unwrap_err();
    assert!(error.reason.contains("more than the maximum") && !error.sent, "{error:?}");
}

#[tokio::test]
async fn slow_answers_delay_no_others_and_are_given_up_when_nobody_waits() {
    let (peers, service) = (Authority::new("peers"), Echo::default());
    let server = Server::start("127.0.0.1:0", peers.peer(), service.clone()).await;
    let transport = GrpcTransport::new(peers.peer()).unwrap();
    assert_eq!(call(&transport, &server.address, "a").await.unwrap(), "a");
    let (uses, mut slow) = (Arc::strong_count(&service.waiting), FuturesUnordered::new());
    // More than HTTP/2 allows calls at once.
    for _ in 0..250 {
        slow.push(call(&transport, &server.address, "wait"));
        tokio::select! {
            answer = slow.next() => panic!("{answer:?}"),
            () = service.waiting.notified() => {}
        }
    }
    assert_eq!(call(&transport, &server.address, "b").await.unwrap(), "b");
    drop(slow);
    while Arc::strong_count(&service.waiting) > uses {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn a_slow_receiver_slows_the_source_down() {
    const CHUNKS: u8 = 20;
    let peers = Authority::new("peers");
    let service = Echo { delay: Duration::from_millis(20), ..Echo::default() };
    let server = Server::start("127.0.0.1:0", peers.peer(), service.clone()).await;
    let transport = GrpcTransport::new(peers.peer()).unwrap();
    let received = service.chunks.clone();
    let chunks = stream::iter(0..CHUNKS).map(move |number| {
        let ahead = usize::from(number) - received.load(Ordering::SeqCst);
        assert!(ahead <= 10, "{ahead} chunks were read that the peer has not received");
        Ok::<_, String>(Bytes::from(vec![number; MAX_CHUNK]))
    });
    let answer = transport.stream(&server.address, Box::pin(chunks), LONG).await.unwrap();
    let expected: Vec<(usize, u8)> = (0..CHUNKS).map(|number| (MAX_CHUNK, number)).collect();
    assert_eq!(answer, format!("{expected:?}"));
}

#[tokio::test]
async fn only_complete_transfers_are_complete_for_the_receiver() {
    let peers = Authority::new("peers");
    let service = Echo::default();
    let server = Server::start("127.0.0.1:0", peers.peer(), service.clone()).await;
    let transport = GrpcTransport::new(peers.peer()).unwrap();

    let broken = source(vec![Ok(Bytes::from_static(b"a")), Err("the disk failed".to_owned())]);
    let error = transport.stream(&server.address, broken, LONG).await.unwrap_err();
    assert!(error.reason.ends_with("the disk failed"), "{error}");
    let refused = source(vec![Ok(Bytes::from_static(b"refuse")), Ok(Bytes::from(vec![0; 8 * MAX_CHUNK]))]);
    let error = transport.stream(&server.address, refused, LONG).await.unwrap_err();
    assert!(error.reason.ends_with("no room for it"), "{error}");

    // Chunks of other sizes are divided, and empty ones left out.
    let whole = source(vec![Ok(Bytes::new()), Ok(Bytes::from(vec![1; MAX_CHUNK + 5])), Ok(Bytes::new())]);
    let answer = transport.stream(&server.address, whole, LONG).await.unwrap();
    assert_eq!(answer, format!("{:?}", [(MAX_CHUNK, 1), (5, 1)]));
    assert_eq!(service.transfers.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn only_certificates_of_the_peer_ca_are_accepted() {
    let (peers, cluster) = (Authority::new("peers"), Authority::new("kubernetes"));
    let server = Server::start("127.0.0.1:0", peers.peer(), Echo::default()).await;

    // Clients that know the right CA, but have a certificate of another, or none.
    let node = Identity { ca_pem: peers.pem.clone(), ..cluster.issue(SERVER_NAME) };
    let transport = GrpcTransport::new(fixed(node.clone())).unwrap();
    let error = call(&transport, &server.address, "a").await.unwrap_err();
    assert!(error.reason.contains("fatal alert") && !error.sent, "{error:?}");
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(peers.pem.as_bytes()).unwrap()).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut anonymous = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    anonymous.alpn_protocols = vec![b"h2".to_vec()];
    let error = connect(server.address.clone(), Arc::new(anonymous)).await.unwrap_err();
    assert!(error.reason.contains("CertificateRequired"), "{error:?}");

    // Servers with a certificate of another CA, or for another name.
    let transport = GrpcTransport::new(peers.peer()).unwrap();
    for identity in [node, peers.issue("10.0.0.2")] {
        let other = Server::start("127.0.0.1:0", fixed(identity), Echo::default()).await;
        let error = call(&transport, &other.address, "a").await.unwrap_err();
        assert!(error.reason.contains("invalid peer certificate") && !error.sent, "{error:?}");
    }
    call(&transport, &server.address, "a").await.unwrap();
}

#[tokio::test]
async fn a_restarted_peer_is_reached_by_the_first_call() {
    let peers = Authority::new("peers");
    let service = Echo::default();
    let server = Server::start("127.0.0.1:0", peers.peer(), service.clone()).await;
    let (address, transport) = (server.address.clone(), GrpcTransport::new(peers.peer()).unwrap());
    // A stopped server ends its connections, and with them calls without an answer.
    let (answer, ()) = tokio::join!(call(&transport, &address, "wait"), async {
        service.waiting.notified().await;
        server.stop().await;
    });
    assert!(answer.unwrap_err().sent);
    loop {
        let error = call(&transport, &address, "a").await.unwrap_err();
        if error.refused {
            assert!(error.reason.contains("refused") && !error.sent, "{error:?}");
            break;
        }
    }
    let _server = Server::start(&address, peers.peer(), service).await;
    assert_eq!(call(&transport, &address, "b").await.unwrap(), "b");
}

#[tokio::test]
async fn a_server_learns_that_a_connection_of_a_peer_has_ended() {
    let peers = Authority::new("peers");
    let service = Echo::default();
    let server = Server::start("127.0.0.1:0", peers.peer(), service.clone()).await;
    let transport = GrpcTransport::new(peers.peer()).unwrap();
    call(&transport, &server.address, "a").await.unwrap();
    // The connection is closed with it.
    drop(transport);
    service.disconnected.notified().await;
}

#[tokio::test]
async fn a_message_that_waits_for_a_connection_is_reported_as_not_sent() {
    let peers = Authority::new("peers");
    let transport = GrpcTransport::new(peers.peer()).unwrap();
    // Connections are accepted by the kernel, but nobody answers.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let limit = Duration::from_millis(20);
    let error = transport.call(&address, Bytes::from_static(b"a"), limit).await.unwrap_err();
    assert!(error.reason.contains("no answer within 20ms") && !error.sent && !error.refused, "{error:?}");
    let chunks = source(vec![Ok(Bytes::from_static(b"a"))]);
    assert!(!transport.stream(&address, chunks, limit).await.unwrap_err().sent);
}

#[tokio::test]
async fn renewal_of_certificates_loses_no_call() {
    let (old, new) = (Authority::new("old"), Authority::new("new"));
    let (renewal, identity) = watch::channel(Arc::new(old.issue(SERVER_NAME)));
    let server = Server::start("127.0.0.1:0", identity.clone(), Echo::default()).await;
    let transport = GrpcTransport::new(identity).unwrap();
    // The server has begun with a valid certificate.
    call(&transport, &server.address, "first").await.unwrap();
    let (renewed, mut done) = oneshot::channel::<()>();
    let calls = async {
        while done.try_recv().is_err() {
            call(&transport, &server.address, "a").await.unwrap();
        }
    };
    let renews = async {
        let address = &server.address;
        // An invalid certificate changes nothing.
        renewal.send_replace(Arc::new(Identity { cert_pem: "x".to_owned(), ..old.issue(SERVER_NAME) }));
        call(&GrpcTransport::new(old.peer()).unwrap(), address, "b").await.unwrap();

        renewal.send_replace(Arc::new(new.issue(SERVER_NAME)));
        call(&GrpcTransport::new(new.peer()).unwrap(), address, "c").await.unwrap();
        assert!(!call(&GrpcTransport::new(old.peer()).unwrap(), address, "d").await.unwrap_err().sent);
        let other = Server::start("127.0.0.1:0", new.peer(), Echo::default()).await;
        call(&transport, &other.address, "e").await.unwrap();
        renewed.send(()).unwrap();
    };
    tokio::join!(calls, renews);
}

#[tokio::test]
async fn an_open_connection_ends_when_its_ca_is_replaced() {
    let (old, new) = (Authority::new("old"), Authority::new("new"));
    let (rotation, identity) = watch::channel(Arc::new(old.issue(SERVER_NAME)));
    let server = Server::start("127.0.0.1:0", identity, Echo::default()).await;
    let transport = GrpcTransport::new(old.peer()).unwrap();
    call(&transport, &server.address, "a").await.unwrap();
    rotation.send_replace(Arc::new(new.issue(SERVER_NAME)));
    wait::until("the old CA is refused", async || call(&transport, &server.address, "b").await.is_err())
        .await;
}
