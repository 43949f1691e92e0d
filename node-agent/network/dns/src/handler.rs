//! Handles DNS messages: decodes the query, answers or forwards it, encodes the response.

use crate::access::Access;
use crate::attempts::is_failure;
use crate::clients::Exchange;
use crate::core::cost::{self, HEADER};
use crate::core::{Answer, Domain, Hosts, Reply, addresses_of, answer, resolv, rotate};
use crate::domains::PolicyDomains;
use crate::forward::{Forwarder, QueryFlags};
use crate::lookups::Attempt;
use crate::metrics::{AnsweredBy, Metrics};
use crate::protocol::Transport;
use crate::view::View;
use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{DNSClass, Name, Record, RecordType};
use hickory_proto::serialize::binary::{BinEncodable, BinEncoder};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

/// Length of the shortest record.
const SHORTEST_RECORD: usize = 11;
/// Maximum size of UDP responses to clients without EDNS (RFC 1035).
const SMALLEST: u16 = 512;
/// Maximum size of UDP responses.
const LARGEST: u16 = 4096;

/// What to do with a received message.
pub enum Action {
    /// Drop it: it is not a query.
    Drop,
    /// Send this response.
    Respond(Vec<u8>),
    /// Send this response when the client can connect to its addresses: call [`Handler::release`].
    Hold(Response),
    /// Forward the query: call [`Handler::finish`].
    Forward(Box<Pending>),
}

/// An encoded response.
pub struct Response {
    bytes: Vec<u8>,
    /// If the client's network policies do not allow its addresses yet: their number in [`PolicyDomains`].
    unapplied: Option<u64>,
}

impl From<Response> for Action {
    fn from(response: Response) -> Self {
        match response.unapplied {
            None => Action::Respond(response.bytes),
            Some(_) => Action::Hold(response),
        }
    }
}

/// A query to be forwarded.
pub struct Pending {
    context: QueryContext,
    response: Message,
    /// CNAME records that lead to the forwarded name.
    chain: Vec<Record>,
    query: Query,
}

/// Properties of a query that matter for its response.
struct QueryContext {
    client: SocketAddr,
    flags: QueryFlags,
    transport: Transport,
    payload: u16,
    began: Instant,
    /// The name outside the cluster to which an alias of the cluster leads.
    target: Option<Name>,
    /// As [`Attempt::misses_service`].
    misses_service: bool,
}

/// Handles queries.
pub struct Handler {
    /// Access control.
    pub access: Access,
    /// Name of the zone.
    pub domain: Domain,
    /// Answers for names outside of it that are set by hand.
    pub hosts: Hosts,
    /// Data of the zone.
    pub view: Arc<View>,
    /// Forwarder for other names.
    pub forwarder: Forwarder,
    /// DNS names in network policies.
    pub policy_domains: Arc<PolicyDomains>,
    /// Counters.
    pub metrics: Arc<Metrics>,
    /// Counter for rotating addresses in responses.
    pub turn: AtomicUsize,
}

/// A response without sections, for a request of which only the header was read.
fn header_only(request: &[u8], code: ResponseCode) -> Vec<u8> {
    let mut out = vec![0; HEADER];
    out[..2].copy_from_slice(&request[..2]);
    // QR bit, opcode and RD flag of the query, and the response code.
    out[2] = 0x80 | (request[2] & 0x79);
    out[3] = code.low();
    out
}

impl Handler {
    /// The address of a client; none if it is refused.
    pub(crate) fn client(&self, peer: SocketAddr) -> Option<IpAddr> {
        self.access.allows(peer).then(|| resolv::plain(peer).ip())
    }

    /// Decides what to do with a message.
    pub fn decide(&self, request: &[u8], peer: SocketAddr, transport: Transport) -> Action {
        let began = Instant::now();
        // Responses must not be answered, to avoid loops.
        if request.len() < HEADER || request[2] & 0x80 != 0 {
            return Action::Drop;
        }
        let client = resolv::plain(peer);
        if !self.access.allows(peer) {
            // Not counted by client: strangers would displace pods.
            self.metrics.response(ResponseCode::Refused, AnsweredBy::Zone, began.elapsed());
            return Action::Respond(header_only(request, ResponseCode::Refused));
        }
        let refuse = |code: ResponseCode| {
            let took = began.elapsed();
            self.metrics.response(code, AnsweredBy::Zone, took);
            self.metrics.clients.count(client.ip(), code, took);
            Action::Respond(header_only(request, code))
        };
        if OpCode::from_u8(request[2] >> 3 & 0xf) != OpCode::Query {
            return refuse(ResponseCode::NotImp);
        }
        if !cost::is_plain_query(request) {
            return refuse(ResponseCode::FormErr);
        }
        let Ok(message) = Message::from_vec(request) else { return refuse(ResponseCode::FormErr) };
        let Some(query) = message.queries.first() else { return refuse(ResponseCode::FormErr) };
        self.metrics.request(transport == Transport::Tcp, query.query_type());

        let meta = &message.metadata;
        let mut response = Message::new(meta.id, MessageType::Response, OpCode::Query);
        response.metadata.recursion_desired = meta.recursion_desired;
        response.metadata.recursion_available = true;
        response.metadata.checking_disabled = meta.checking_disabled;
        response.add_query(query.clone());
        let mut context = QueryContext {
            client,
            flags: QueryFlags {
                recursion: meta.recursion_desired,
                dnssec: false,
                unchecked: meta.checking_disabled,
                authentic: meta.authentic_data,
            },
            transport,
            payload: SMALLEST,
            began,
            target: None,
            misses_service: false,
        };
        let mut code = None;
        if let Some(requested) = &message.edns {
            context.flags.dnssec = requested.flags().dnssec_ok;
            context.payload = requested.max_payload().clamp(SMALLEST, LARGEST);
            let mut edns = Edns::new();
            edns.set_max_payload(LARGEST).set_dnssec_ok(requested.flags().dnssec_ok);
            response.set_edns(edns);
            code = (requested.version() != 0).then_some(ResponseCode::BADVERS);
        }
        let transfer = matches!(query.query_type(), RecordType::AXFR | RecordType::IXFR);
        if query.query_class() != DNSClass::IN || transfer {
            code = code.or(Some(ResponseCode::Refused));
        }
        if let Some(code) = code {
            response.metadata.response_code = code;
            return self.send(response, &context, AnsweredBy::Zone).into();
        }
        self.resolve(query.clone(), response, context, peer)
    }

    fn resolve(
        &self,
        query: Query,
        mut response: Message,
        mut context: QueryContext,
        peer: SocketAddr,
    ) -> Action {
        let answered = {
            let (guard, kind) = (self.view.lock(), query.query_type());
            let in_cluster = |name: &Name| match guard.zone() {
                Some(zone) => {
                    answer(zone, &self.domain, name, kind, self.turn.fetch_add(1, Ordering::Relaxed))
                }
                // It is unknown whether the name exists.
                None if self.domain.holds(name) => Answer::Reply(Reply::failure()),
                None => Answer::Forward,
            };
            let answered = match in_cluster(query.name()) {
                Answer::Forward => self.hosts.answer(query.name(), kind, in_cluster),
                answered => answered,
            };
            context.misses_service = matches!(&answered, Answer::Reply(reply) if reply.code == ResponseCode::NXDomain)
                && guard.zone().is_some_and(|zone| self.domain.names_service(zone, query.name()));
            answered
        };
        let (chain, query) = match answered {
            Answer::Reply(reply) => {
                fill(&mut response, reply);
                return self.send(response, &context, AnsweredBy::Zone).into();
            }
            Answer::Chase(chain, target) => {
                context.target = Some(target.clone());
                (chain, Query::query(target, query.query_type()))
            }
            Answer::Forward => (Vec::new(), query),
        };
        if !self.policy_domains.limits.allow(context.client.ip(), query.name()) {
            // After any other code, resolvers stop trying their search domains.
            fill(&mut response, Reply::new(ResponseCode::NXDomain, chain));
            return self.send(response, &context, AnsweredBy::Zone).into();
        }
        if self.forwarder.is_ours(peer.port()) && self.access.is_own(peer.ip().to_canonical()) {
            self.metrics.count(&self.metrics.loops);
            tracing::warn!(name = %query.name(), "forwarding loop: an upstream server sends queries back to this one; check --upstream");
            response.metadata.response_code = ResponseCode::ServFail;
            return self.send(response, &context, AnsweredBy::Upstream).into();
        }
        let cached = self.forwarder.cached(&query, context.flags);
        let pending = Pending { context, response, chain, query };
        match cached {
            Some(message) => self.join(pending, Some(message)).into(),
            None => Action::Forward(Box::new(pending)),
        }
    }

    /// Forwards a query and returns the response.
    pub async fn finish(&self, pending: Pending) -> Vec<u8> {
        let Pending { context, query, .. } = &pending;
        let response = match self.forwarder.ask(context.client.ip(), query, context.flags).await {
            Ok((found, share)) => {
                share.in_turn(|| self.join(pending, Some(Arc::unwrap_or_clone(found)))).await
            }
            Err(failure) => {
                tracing::debug!(name = %query.name(), %failure, "query failed");
                self.join(pending, None)
            }
        };
        self.release(response).await
    }

    /// Returns a response when the client can connect to its addresses, or after a short time.
    pub async fn release(&self, response: Response) -> Vec<u8> {
        if let Some(number) = response.unapplied {
            self.policy_domains.wait_for_agent(number).await;
        }
        response.bytes
    }

    /// Adds the upstream response after the CNAME records that led to it.
    fn join(&self, pending: Pending, mut found: Option<Message>) -> Response {
        if let Some(found) = &mut found {
            // A cached response always has the same order.
            rotate(&mut found.answers, self.turn.load(Ordering::Relaxed));
        }
        let Pending { context, mut response, chain, .. } = pending;
        let alias = !chain.is_empty();
        response.metadata.authoritative = alias && found.as_ref().is_some_and(|found| !is_failure(found));
        response.metadata.truncation = found.as_ref().is_some_and(|found| found.metadata.truncation);
        response.add_answers(chain);
        match found {
            Some(found) => {
                // The code is that of the last name in the chain (RFC 6604, section 3).
                response.metadata.response_code = found.metadata.response_code;
                response.metadata.authentic_data = found.metadata.authentic_data && !alias;
                response.add_answers(found.answers);
                response.add_authorities(found.authorities);
                response.add_additionals(found.additionals);
            }
            None => response.metadata.response_code = ResponseCode::ServFail,
        }
        self.send(response, &context, AnsweredBy::Upstream)
    }

    fn send(&self, response: Message, context: &QueryContext, by: AnsweredBy) -> Response {
        let code = response.metadata.response_code;
        // Names in CNAME records of upstream servers do not count: anybody can claim to be an alias of them, with other addresses.
        let names = response.queries.iter().map(Query::name).chain(&context.target);
        let unapplied = self.policy_domains.report(context.client.ip(), names, &response.answers);
        self.keep_outside_name(context, &response);
        let clients = &self.metrics.clients;
        let has_failed = code != ResponseCode::NoError;
        let is_in_search = has_failed || self.metrics.lookups.lock().has_client(context.client.ip());
        let query = response.queries.first().filter(|_| is_in_search || clients.are_followed()).cloned();
        let has_records = response.answers.iter().any(|record| record.record_type() != RecordType::CNAME);
        let limit = match context.transport {
            Transport::Udp => context.payload,
            Transport::Tcp => u16::MAX,
        };
        let bytes = encode(response, limit);
        let took = context.began.elapsed();
        self.metrics.response(code, by, took);
        if !has_failed {
            clients.count(context.client.ip(), code, took);
        }
        if let Some(query) = query {
            let exchange =
                Exchange { client: context.client, transport: context.transport, query, code, took };
            if is_in_search {
                let attempt =
                    Attempt { exchange: &exchange, has_records, misses_service: context.misses_service };
                let verdicts =
                    self.metrics.lookups.lock().add(&attempt, self.domain.text(), jiff::Timestamp::now());
                self.metrics.record(verdicts);
            }
            clients.publish(exchange);
        }
        Response { bytes, unapplied }
    }

    /// Keeps the addresses of a name outside the cluster, so that the agent can name the client's connections.
    fn keep_outside_name(&self, context: &QueryContext, response: &Message) {
        let name = context.target.as_ref().or(response.queries.first().map(Query::name));
        if let Some(name) = name.filter(|name| !self.domain.holds(name))
            && let Some((addresses, _)) = addresses_of(name, &response.answers)
        {
            let (name, mut answers) = (name.to_ascii(), self.metrics.answers.lock());
            addresses.into_iter().for_each(|address| answers.add(context.client.ip(), address, &name));
        }
    }
}

fn fill(response: &mut Message, reply: Reply) {
    response.metadata.authoritative = reply.code != ResponseCode::ServFail;
    response.metadata.response_code = reply.code;
    response.add_answers(reply.answers);
    response.add_authorities(reply.authorities);
    response.add_additionals(reply.additionals);
}

/// Encodes a message if it fits in `limit` bytes.
fn within(message: &Message, limit: u16) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(512);
    let mut encoder = BinEncoder::new(&mut out);
    encoder.set_max_size(u16::MAX);
    message.emit(&mut encoder).ok()?;
    let is_truncated = out.get(2).is_some_and(|flags| flags & 2 != 0) && !message.metadata.truncation;
    (out.len() <= usize::from(limit) && !is_truncated).then_some(out)
}

/// Encodes a message in at most `limit` bytes. The additional section is dropped first, which does not count as
/// truncation (RFC 2181, section 9); then as many answers as necessary, with the TC flag.
fn encode(mut message: Message, limit: u16) -> Vec<u8> {
    // Records that cannot fit are not encoded again and again. One more than can fit stays, so that the message is still too long.
    for section in [&mut message.answers, &mut message.authorities, &mut message.additionals] {
        section.truncate(usize::from(limit) / SHORTEST_RECORD + 1);
    }
    if let Some(bytes) = within(&message, limit) {
        return bytes;
    }
    message.additionals.clear();
    if let Some(bytes) = within(&message, limit) {
        return bytes;
    }
    message.metadata.truncation = true;
    message.authorities.clear();
    let all = std::mem::take(&mut message.answers);
    let mut with = |count: usize| {
        message.answers = all[..count].to_vec();
        within(&message, limit)
    };
    let mut best = with(0);
    let (mut fit, mut may_fit) = (0, all.len());
    while fit < may_fit {
        let middle = (fit + may_fit).div_ceil(2);
        match with(middle) {
            Some(bytes) => (fit, best) = (middle, Some(bytes)),
            None => may_fit = middle - 1,
        }
    }
    best.unwrap_or_else(|| {
        let mut header = vec![0; HEADER];
        header[..2].copy_from_slice(&message.metadata.id.to_be_bytes());
        header[2] = 0x82;
        header
    })
}
