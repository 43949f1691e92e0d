//! Forwards queries to upstream servers, with a cache.

use crate::attempts::{self, TOTAL_TIMEOUT};
use crate::core::cache::{self, Cache, Key};
use crate::core::cost;
use crate::metrics::Metrics;
use crate::shares::{Share, Shares};
use crate::upstream::Upstreams;
use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::Name;
use nix::sys::socket::{MsgFlags, recv};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout_at};

/// Timeout for a TCP connection, beyond the time that UDP took, if a part of the response is known already.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1000);
/// Queries in flight, as [`Shares`]. Each has a socket for each of its open [`attempts`].
const AT_ONCE: usize = 1000;
/// Queries of clients that wait for them, likewise.
const MAX_WAITING: usize = 10_000;
/// EDNS payload size: the largest one that avoids fragmentation.
const PAYLOAD: u16 = 1232;

/// Flags of a query that are passed on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct QueryFlags {
    /// Recursion desired (RD).
    pub recursion: bool,
    /// DNSSEC records requested (DO).
    pub dnssec: bool,
    /// DNSSEC validation disabled (CD).
    pub unchecked: bool,
    /// Authentic data requested (AD).
    pub authentic: bool,
}

/// Why a query has no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ForwardError {
    /// Too many queries in flight.
    #[error("too many queries are in flight")]
    Overloaded,
    /// No upstream server.
    #[error("no upstream server is configured")]
    NoUpstream,
    /// Timeout.
    #[error("no upstream server responded in time")]
    Timeout,
}

/// Forwards queries to upstream servers.
pub struct Forwarder {
    upstreams: Upstreams,
    /// The servers of stub domains, by zone.
    stub_domains: BTreeMap<Name, Upstreams>,
    /// The address of a resolver that also answers from this machine's hosts file, and the servers behind it.
    local_resolver: Option<(SocketAddr, Upstreams)>,
    cache: Mutex<Cache>,
    began: Instant,
    slots: Shares,
    waiting: Shares,
    /// Queries in flight.
    in_flight: Mutex<HashMap<Question, SharedAnswer>>,
    /// Local ports of queries in flight: a query received from one of them is in a forwarding loop.
    ports: Mutex<HashSet<u16>>,
    metrics: Arc<Metrics>,
}

/// What the answer to a query depends on.
type Question = (Key, QueryFlags);

/// The answer to a query in flight, for all clients that ask the same.
type SharedAnswer = Arc<OnceCell<Result<Arc<Message>, ForwardError>>>;

/// A client that waits for an answer.
struct WaitingClient<'a> {
    in_flight: &'a Mutex<HashMap<Question, SharedAnswer>>,
    question: Question,
    answer: SharedAnswer,
}

impl<'a> WaitingClient<'a> {
    fn new(in_flight: &'a Mutex<HashMap<Question, SharedAnswer>>, question: Question) -> Self {
        let answer = in_flight.lock().entry(question.clone()).or_default().clone();
        Self { in_flight, question, answer }
    }
}

impl Drop for WaitingClient<'_> {
    fn drop(&mut self) {
        // The answer has come. Later clients find it in the cache, or ask again.
        let mut in_flight = self.in_flight.lock();
        if in_flight.get(&self.question).is_some_and(|known| Arc::ptr_eq(known, &self.answer)) {
            in_flight.remove(&self.question);
        }
    }
}

struct InFlightPort<'a>(&'a Mutex<HashSet<u16>>, u16);

impl Drop for InFlightPort<'_> {
    fn drop(&mut self) {
        self.0.lock().remove(&self.1);
    }
}

fn invalid(what: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

/// The header of a truncated response that ends within a record, and so cannot be decoded.
fn header_of_truncated(bytes: &[u8]) -> Option<Message> {
    let [a, b, flags, ..] = bytes else { return None };
    let is_truncated_response = flags & 0x82 == 0x82;
    is_truncated_response.then(|| {
        let mut message = Message::response(u16::from_be_bytes([*a, *b]), OpCode::Query);
        message.metadata.truncation = true;
        message
    })
}

impl Forwarder {
    /// A forwarder with a cache of `cache` bytes.
    pub fn new(upstreams: Upstreams, cache: usize, metrics: Arc<Metrics>) -> Self {
        Forwarder {
            upstreams,
            stub_domains: BTreeMap::new(),
            local_resolver: None,
            cache: Mutex::new(Cache::new(cache)),
            began: Instant::now(),
            slots: Shares::new(AT_ONCE),
            waiting: Shares::new(MAX_WAITING),
            in_flight: Mutex::default(),
            ports: Mutex::default(),
            metrics,
        }
    }

    /// Asks other servers for the names in some zones.
    pub fn with_stub_domains(self, stub_domains: BTreeMap<Name, Upstreams>) -> Self {
        Forwarder { stub_domains, ..self }
    }

    /// Asks the servers behind a local resolver when that answers with a loopback address. It has those from the machine's hosts file,
    /// often for the machine's own name, and a pod would connect to itself.
    pub fn with_local_resolver(self, resolver: SocketAddr, behind: Upstreams) -> Self {
        Forwarder { local_resolver: Some((resolver, behind)), ..self }
    }

    /// The servers that know a name: those of the smallest zone that holds it.
    fn upstreams_of(&self, name: &Name) -> &Upstreams {
        // Names are sorted from their last label on, so a zone follows those that it belongs to.
        let mut zones = self.stub_domains.iter().rev();
        zones.find(|(zone, _)| zone.zone_of(name)).map_or(&self.upstreams, |(_, upstreams)| upstreams)
    }

    /// Number of cached responses.
    pub fn cached_responses(&self) -> usize {
        self.cache.lock().len()
    }

    /// Whether a query in flight uses this local port.
    pub fn is_ours(&self, port: u16) -> bool {
        self.ports.lock().contains(&port)
    }

    fn key(query: &Query, flags: QueryFlags) -> Key {
        let name = query.name().to_lowercase();
        Key { name, kind: query.query_type(), dnssec: flags.dnssec, unchecked: flags.unchecked }
    }

    /// The cached response, with its TTLs reduced by its age.
    pub fn cached(&self, query: &Query, flags: QueryFlags) -> Option<Message> {
        let found = self.cache.lock().get(&Self::key(query, flags), self.began.elapsed());
        let (bytes, age) = found?;
        let mut message = Message::from_vec(&bytes).ok()?;
        cache::age(&mut message, age);
        self.metrics.count(&self.metrics.hits);
        Some(message)
    }

    /// Sends a query to the upstream servers and caches the response. Clients that ask the same meanwhile get the same response: a popular
    /// name whose servers do not answer must not use up the queries that may be in flight. The response comes with the client's share of
    /// those that wait.
    ///
    /// # Errors
    /// No server responds in time, or the client has too many queries in flight.
    pub(crate) async fn ask(
        &self,
        client: IpAddr,
        query: &Query,
        flags: QueryFlags,
    ) -> Result<(Arc<Message>, Share), ForwardError> {
        let answer = self.shared_answer(client, query, flags).await;
        match &answer {
            Err(ForwardError::Overloaded) => self.metrics.count(&self.metrics.overloaded),
            Err(_) => {
                self.metrics.count(&self.metrics.misses);
                self.metrics.count(&self.metrics.unanswered);
            }
            Ok(_) => self.metrics.count(&self.metrics.misses),
        }
        answer
    }

    async fn shared_answer(
        &self,
        client: IpAddr,
        query: &Query,
        flags: QueryFlags,
    ) -> Result<(Arc<Message>, Share), ForwardError> {
        let share = self.waiting.take(client).ok_or(ForwardError::Overloaded)?;
        let waiting = WaitingClient::new(&self.in_flight, (Self::key(query, flags), flags));
        let forward = || async move {
            // This error is the client's own: another one with the same question sends the query instead.
            let _slot = self.slots.take(client).ok_or(ForwardError::Overloaded)?;
            // In a box, which most clients do not need.
            Ok::<_, ForwardError>(Box::pin(self.forward(query, flags)).await)
        };
        Ok((waiting.answer.get_or_try_init(forward).await?.clone()?, share))
    }

    async fn forward(&self, query: &Query, flags: QueryFlags) -> Result<Arc<Message>, ForwardError> {
        let upstreams = self.upstreams_of(query.name());
        let ends = Instant::now() + TOTAL_TIMEOUT;
        let mut answer = self.ask_in_turn(upstreams, query, flags, ends).await?;
        if let Some((resolver, behind)) = &self.local_resolver
            && answer.answers.iter().any(|record| record.data.ip_addr().is_some_and(|ip| ip.is_loopback()))
            && !query.name().is_localhost()
            && upstreams.in_order().iter().any(|(_, server)| server == resolver)
        {
            answer = self.ask_in_turn(behind, query, flags, ends).await?;
        }
        self.cache_response(query, flags, &answer);
        Ok(Arc::new(answer))
    }

    fn cache_response(&self, query: &Query, flags: QueryFlags, message: &Message) {
        if let Some(seconds) = cache::lifetime(message)
            && let Ok(bytes) = message.to_vec()
        {
            self.cache.lock().put(Self::key(query, flags), bytes.into(), seconds, self.began.elapsed());
        }
    }

    async fn ask_in_turn(
        &self,
        upstreams: &Upstreams,
        query: &Query,
        flags: QueryFlags,
        ends: Instant,
    ) -> Result<Message, ForwardError> {
        let servers = upstreams.in_order();
        if servers.is_empty() {
            return Err(ForwardError::NoUpstream);
        }
        let attempt = |position: usize, follows_silence: bool| {
            // Some firewalls drop queries with EDNS or large responses.
            self.exchange(servers[position].1, query, flags, flags.dnssec || !follows_silence, ends)
        };
        let outcome = attempts::in_turn(servers.len(), ends, attempt).await.ok_or(ForwardError::Timeout)?;
        let (index, _) = servers[outcome.server];
        // A failure is about this name alone, so it does not count.
        if !attempts::is_failure(&outcome.message) && (outcome.follows_silence || index == 0) {
            upstreams.prefer(index);
        }
        Ok(outcome.message)
    }

    /// Sends a query to a server. Old ones refuse queries with EDNS (RFC 6891, section 7) and get it again without.
    async fn exchange(
        &self,
        server: SocketAddr,
        query: &Query,
        flags: QueryFlags,
        has_edns: bool,
        ends: Instant,
    ) -> io::Result<Message> {
        let mut result = self.exchange_once(server, query, flags, has_edns, ends).await;
        let code = result.as_ref().map(|message| message.metadata.response_code);
        if has_edns && matches!(code, Ok(ResponseCode::FormErr | ResponseCode::NotImp)) {
            result = self.exchange_once(server, query, flags, false, ends).await;
        }
        match &result {
            Ok(message) if attempts::is_failure(message) => {
                let code = message.metadata.response_code;
                tracing::debug!(%server, %code, name = %query.name(), "upstream server returned an error");
            }
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(%server, %error, name = %query.name(), "query to upstream server failed")
            }
        }
        result
    }

    async fn exchange_once(
        &self,
        server: SocketAddr,
        query: &Query,
        flags: QueryFlags,
        has_edns: bool,
        ends: Instant,
    ) -> io::Result<Message> {
        let mut request = Message::query();
        request.metadata.recursion_desired = flags.recursion;
        request.metadata.checking_disabled = flags.unchecked;
        request.metadata.authentic_data = flags.authentic;
        request.add_query(query.clone());
        if has_edns {
            let mut edns = Edns::new();
            edns.set_max_payload(PAYLOAD).set_dnssec_ok(flags.dnssec);
            request.set_edns(edns);
        }
        let bytes = request.to_vec().map_err(|_| invalid("cannot encode the query"))?;
        let answers = |bytes: &[u8]| {
            let decoded = cost::is_cheap(bytes).then(|| Message::from_vec(bytes).ok()).flatten();
            let message = decoded.or_else(|| header_of_truncated(bytes))?;
            let meta = &message.metadata;
            let same = message
                .queries
                .first()
                .is_none_or(|asked| asked.name() == query.name() && asked.query_type() == query.query_type());
            let ours = meta.id == request.metadata.id && meta.message_type == MessageType::Response && same;
            ours.then_some(message)
        };
        let began = Instant::now();
        let mut message = timeout_at(ends, self.over_udp(server, &bytes, answers)).await??;
        if message.metadata.truncation {
            let has_part =
                !message.answers.is_empty() || message.metadata.response_code != ResponseCode::NoError;
            let connects_by =
                if has_part { Instant::now() + began.elapsed() + CONNECT_TIMEOUT } else { ends };
            let complete = timeout_at(ends, self.over_tcp(server, &bytes, connects_by, answers)).await;
            match complete.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                Ok(complete) => message = complete,
                Err(error) if !has_part => return Err(error),
                // Some networks block DNS over TCP. Clients can use the part that they get.
                Err(error) => tracing::debug!(%server, %error, "no complete response"),
            }
        }
        // Extended codes concern this exchange alone, and a client without EDNS would read BADVERS as NOERROR.
        if message.metadata.response_code.high() != 0 {
            message.metadata.response_code = ResponseCode::ServFail;
        }
        message.edns = None;
        message.signature = None;
        Ok(message)
    }

    async fn over_udp(
        &self,
        server: SocketAddr,
        request: &[u8],
        answers: impl Fn(&[u8]) -> Option<Message>,
    ) -> io::Result<Message> {
        let any = match server {
            SocketAddr::V4(_) => SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), 0),
            SocketAddr::V6(_) => SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), 0),
        };
        // One socket per query: its random port makes spoofing harder.
        let socket = UdpSocket::bind(any).await?;
        socket.connect(server).await?;
        let port = socket.local_addr()?.port();
        self.ports.lock().insert(port);
        let _under_way = InFlightPort(&self.ports, port);
        socket.send(request).await?;
        // The buffer is on the stack, so that waiting attempts need none.
        let read = || {
            let mut buffer = [0; 4096];
            let length = recv(socket.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
            Ok(answers(&buffer[..length]))
        };
        loop {
            if let Some(message) = socket.async_io(Interest::READABLE | Interest::ERROR, &read).await? {
                return Ok(message);
            }
        }
    }

    async fn over_tcp(
        &self,
        server: SocketAddr,
        request: &[u8],
        connects_by: Instant,
        answers: impl Fn(&[u8]) -> Option<Message>,
    ) -> io::Result<Message> {
        let mut stream = timeout_at(connects_by, TcpStream::connect(server)).await??;
        let length = u16::try_from(request.len()).map_err(|_| invalid("the query is too long"))?;
        let mut framed = length.to_be_bytes().to_vec();
        framed.extend_from_slice(request);
        stream.write_all(&framed).await?;
        let length = stream.read_u16().await?;
        let mut buffer = vec![0; usize::from(length)];
        stream.read_exact(&mut buffer).await?;
        answers(&buffer).ok_or_else(|| invalid("the response is for another query"))
    }
}
