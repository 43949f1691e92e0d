//! Responses by client, and single ones as a live stream while somebody reads it.

use crate::protocol::{CODE_NAMES, Transport, code_index};
use futures::Stream;
use hickory_proto::op::{Query, ResponseCode};
use hyper::body::Bytes;
use jiff::Timestamp;
use parking_lot::Mutex;
use skep_reports::{DnsQuery, DnsReport, EventLimit, FlowEvent, Peer};
use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{Instant, Interval};

/// Maximum number of clients with counters.
const MAX_CLIENTS: usize = 1024;
/// Maximum number of responses that wait for a reader of the stream; it misses the oldest ones if there are more.
const BACKLOG: usize = 1024;
/// Maximum number of readers of the stream.
const MAX_READERS: usize = 8;
/// Interval between reports of omitted responses.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Counters of one client.
#[derive(Clone, Copy, Debug, Default)]
struct ClientCounters {
    /// By the index of the response code; the last one is [`DnsReport::SEARCH`].
    responses: [u64; CODE_NAMES.len() + 1],
    micros: u64,
    /// Number of all responses to all clients until its last one.
    last: u64,
}

/// Counters of the clients that asked most recently.
#[derive(Debug, Default)]
struct ClientTable {
    clients: HashMap<IpAddr, ClientCounters>,
    responses: u64,
}

impl ClientTable {
    /// Counts a response. If the table is full, a new client replaces the one that has been quiet for the longest time.
    fn count(&mut self, client: IpAddr, index: usize, took: Duration) {
        if self.clients.len() >= MAX_CLIENTS && !self.clients.contains_key(&client) {
            let quietest = self.clients.iter().min_by_key(|(_, counters)| counters.last).map(|(ip, _)| *ip);
            quietest.and_then(|ip| self.clients.remove(&ip));
        }
        self.responses += 1;
        let counters = self.clients.entry(client).or_default();
        counters.responses[index] += 1;
        counters.micros += u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        counters.last = self.responses;
    }
}

/// A query and its response.
#[derive(Clone, Debug)]
pub struct Exchange {
    /// Address of the client.
    pub client: SocketAddr,
    /// Transport of the query.
    pub transport: Transport,
    /// What was asked.
    pub query: Query,
    /// Code of the response.
    pub code: ResponseCode,
    /// Time until the response.
    pub took: Duration,
}

impl Exchange {
    pub(crate) fn event(&self, at: Timestamp) -> FlowEvent {
        // Escapes everything that is not printable.
        let name = self.query.name().to_ascii();
        let name = name.strip_suffix('.').filter(|name| !name.is_empty()).unwrap_or(&name);
        FlowEvent {
            at: format!("{at:.6}"),
            kind: "dns".to_owned(),
            client: Peer { address: self.client.ip().to_string(), ..Peer::default() },
            client_port: self.client.port(),
            protocol: if self.transport == Transport::Tcp { "TCP" } else { "UDP" }.to_owned(),
            seconds: self.took.as_secs_f64(),
            query: Some(DnsQuery {
                name: name.to_owned(),
                record: self.query.query_type().to_string(),
                code: CODE_NAMES[code_index(self.code)].to_owned(),
            }),
            ..FlowEvent::default()
        }
    }
}

/// Responses by client.
#[derive(Debug)]
pub struct Clients {
    table: Mutex<ClientTable>,
    exchanges: broadcast::Sender<Arc<(Timestamp, Exchange)>>,
}

impl Default for Clients {
    fn default() -> Self {
        Clients { table: Mutex::default(), exchanges: broadcast::Sender::new(BACKLOG) }
    }
}

impl Clients {
    /// Counts a response.
    pub fn count(&self, client: IpAddr, code: ResponseCode, took: Duration) {
        self.table.lock().count(client, code_index(code), took);
    }

    /// Counts an error that has not decided its lookup.
    pub(crate) fn count_search(&self, client: IpAddr, took: Duration) {
        self.table.lock().count(client, CODE_NAMES.len(), took);
    }

    /// Whether somebody reads single responses.
    pub fn are_followed(&self) -> bool {
        self.exchanges.receiver_count() > 0
    }

    /// Shows a response to those who read single ones.
    pub fn publish(&self, exchange: Exchange) {
        // Fails if the last reader has just left.
        let _ = self.exchanges.send(Arc::new((Timestamp::now(), exchange)));
    }

    /// The counters of each client, by address.
    pub fn reports(&self) -> Vec<DnsReport> {
        let mut clients: Vec<(IpAddr, ClientCounters)> =
            self.table.lock().clients.iter().map(|(ip, counters)| (*ip, *counters)).collect();
        clients.sort_by_key(|(ip, _)| *ip);
        let report = |(ip, counters): (IpAddr, ClientCounters)| DnsReport {
            client: Peer { address: ip.to_string(), ..Peer::default() },
            responses: CODE_NAMES
                .into_iter()
                .chain([DnsReport::SEARCH])
                .zip(counters.responses)
                .filter(|(_, count)| *count > 0)
                .map(|(code, count)| (code.to_owned(), count))
                .collect(),
            seconds: counters.micros as f64 / 1e6,
        };
        clients.into_iter().map(report).collect()
    }

    /// Responses from now on, as lines of JSON. `None` if there are too many readers.
    pub(crate) fn lines(&self) -> Option<impl Stream<Item = Bytes> + Send + use<>> {
        if self.exchanges.receiver_count() >= MAX_READERS {
            return None;
        }
        let reader = Reader {
            exchanges: self.exchanges.subscribe(),
            limit: EventLimit::default(),
            began: Instant::now(),
            report: tokio::time::interval(REPORT_INTERVAL),
        };
        Some(futures::stream::unfold(reader, |mut reader| async move {
            let event = reader.next().await?;
            let mut line = serde_json::to_vec(&event).unwrap_or_default();
            line.push(b'\n');
            Some((Bytes::from(line), reader))
        }))
    }
}

/// A reader of single responses.
struct Reader {
    exchanges: broadcast::Receiver<Arc<(Timestamp, Exchange)>>,
    limit: EventLimit,
    began: Instant,
    report: Interval,
}

impl Reader {
    async fn next(&mut self) -> Option<FlowEvent> {
        loop {
            tokio::select! {
                received = self.exchanges.recv() => match received {
                    Ok(response) => {
                        if self.limit.admits(self.began.elapsed()) {
                            return Some(response.1.event(response.0));
                        }
                    }
                    Err(RecvError::Lagged(missed)) => self.limit.omit(missed),
                    Err(RecvError::Closed) => return None,
                },
                _ = self.report.tick() => {
                    let omitted = self.limit.take_omitted(self.began.elapsed());
                    if omitted > 0 {
                        let at = format!("{:.6}", Timestamp::now());
                        return Some(FlowEvent::omission(at, omitted));
                    }
                }
            }
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use futures::StreamExt;
    use hickory_proto::rr::{Name, RecordType};

    pub(crate) fn exchange(name: &str, code: ResponseCode) -> Exchange {
        Exchange {
            client: "10.244.0.5:4000".parse().unwrap(),
            transport: Transport::Udp,
            query: Query::query(Name::from_ascii(name).unwrap(), RecordType::A),
            code,
            took: Duration::from_millis(2),
        }
    }

    #[test]
    fn the_quietest_client_is_forgotten_when_the_table_is_full() {
        let mut table = ClientTable::default();
        let client = |number: usize| IpAddr::from(u32::try_from(number).unwrap().to_be_bytes());
        let mut count = |number| table.count(client(number), 0, Duration::from_micros(1));
        (0..MAX_CLIENTS).for_each(&mut count);
        count(0);
        count(MAX_CLIENTS);
        assert_eq!(table.clients.len(), MAX_CLIENTS);
        assert!(!table.clients.contains_key(&client(1)), "it was quiet for the longest time");
        assert_eq!(table.clients[&client(0)].responses[0], 2);
    }

    #[test]
    fn counters_are_reported_by_client_and_code() {
        let clients = Clients::default();
        let (one, other) = (IpAddr::from([10, 244, 0, 9]), IpAddr::from([10, 244, 0, 10]));
        for code in [ResponseCode::NoError, ResponseCode::NXDomain, ResponseCode::NXDomain] {
            clients.count(other, code, Duration::from_millis(500));
        }
        clients.count(one, ResponseCode::BADVERS, Duration::ZERO);
        let reports = clients.reports();
        let addresses: Vec<&str> = reports.iter().map(|report| report.client.address.as_str()).collect();
        assert_eq!(addresses, ["10.244.0.9", "10.244.0.10"]);
        assert_eq!(reports[0].responses, [("other".to_owned(), 1)].into());
        assert_eq!(reports[1].responses, [("NOERROR".to_owned(), 1), ("NXDOMAIN".to_owned(), 2)].into());
        assert_eq!(reports[1].seconds, 1.5);
    }

    #[test]
    fn names_in_events_are_printable() {
        let mut name = exchange("a.example.", ResponseCode::NoError);
        let of = |exchange: &Exchange| exchange.event(Timestamp::UNIX_EPOCH).query.unwrap();
        let expected = DnsQuery { name: "a.example".into(), record: "A".into(), code: "NOERROR".into() };
        assert_eq!(of(&name), expected);
        name.query = Query::query(Name::root(), RecordType::NS);
        assert_eq!(of(&name).name, ".");
        name.query = Query::query(Name::from_labels([&b"\x1b[2J"[..]]).unwrap(), RecordType::A);
        assert!(!of(&name).name.contains('\x1b'));
    }

    #[tokio::test(start_paused = true)]
    async fn responses_are_streamed_and_those_that_a_reader_missed_are_counted() {
        let clients = Clients::default();
        assert!(!clients.are_followed());
        let mut lines = Box::pin(clients.lines().unwrap());
        assert!(clients.are_followed());
        clients.publish(exchange("gone.example.", ResponseCode::NXDomain));
        let event = |line: Option<Bytes>| serde_json::from_slice::<FlowEvent>(&line.unwrap()).unwrap();
        let first = event(lines.next().await);
        assert_eq!((first.kind.as_str(), first.client.address.as_str()), ("dns", "10.244.0.5"));
        assert_eq!(first.query.unwrap().code, "NXDOMAIN");
        for _ in 0..BACKLOG + 3 {
            clients.publish(exchange("a.example.", ResponseCode::NoError));
        }
        let mut omitted = 0;
        while omitted == 0 {
            omitted = event(lines.next().await).omitted;
        }
        assert!(omitted >= 3, "{omitted}");
        drop(lines);
        assert!(!clients.are_followed());
    }
}
