//! Answers the requests below `/skep/v1/servers`.

use super::{ClusterKeys, PATH, Record, Server, Servers, id_text, parse_id};
use crate::gate::{AuthorizedRequest, Handler};
use crate::http::accept::Accept;
use crate::http::{body, response};
use bytes::Bytes;
use http::header::{CACHE_CONTROL, CONNECTION, CONTENT_TYPE, HOST, TRANSFER_ENCODING};
use http::uri::PathAndQuery;
use http::{HeaderName, HeaderValue, Method, Request, Response, request};
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::{Value, json};
use skep_dial::{Dialer, Security, Target, incoming};
use skep_macros::dyn_async;
use skep_object::{Reason, Status};
use skep_pki::tls::{self, CurrentCertificate};
use skep_registry::cache::store_status;
use skep_registry::hooks::{Body, full};
use skep_registry::request::{is_true, param};
use skep_store::{MemberId, StoreError};
use std::net::SocketAddr;

/// Maximum size of a request body, in bytes.
const MAX_BODY: usize = 64 << 10;
/// Marks a request that another server has passed on.
const FORWARDED: HeaderName = HeaderName::from_static("skep-forwarded");

/// What a request asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Call {
    List,
    Keys,
    Add(MemberId),
    Remove(MemberId),
}

/// The body of a request that adds a server.
#[derive(Deserialize)]
struct NewServer {
    address: String,
    api: String,
    version: String,
}

/// Reads method and path; 404 or 405 for others.
fn parse(method: &Method, path: &str) -> Result<Call, Status> {
    let rest = path.strip_prefix(PATH).ok_or_else(Status::unknown_path)?;
    let id = || rest.strip_prefix('/').and_then(parse_id).ok_or_else(Status::unknown_path);
    match (rest, method) {
        ("" | "/", &Method::GET) => Ok(Call::List),
        ("/keys", &Method::POST) => Ok(Call::Keys),
        ("" | "/" | "/keys", _) => Err(Status::method_not_allowed()),
        (_, &Method::PUT) => id().map(Call::Add),
        (_, &Method::DELETE) => id().map(Call::Remove),
        _ => id().and(Err(Status::method_not_allowed())),
    }
}

/// Why a server must not be removed: most of the others have to answer, or nothing can be written any more.
fn obstacle(servers: &[Server], id: &str) -> Option<String> {
    if !servers.iter().any(|server| server.id == id && server.voter) {
        return None;
    }
    let others: Vec<&Server> = servers.iter().filter(|server| server.voter && server.id != id).collect();
    if others.is_empty() {
        return Some("it is the only server of the cluster".to_owned());
    }
    let silent: Vec<&str> = others
        .iter()
        .filter(|server| !server.answering)
        .map(|server| if server.api.is_empty() { &*server.address } else { &*server.api })
        .collect();
    (silent.len() * 2 >= others.len()).then(|| {
        format!(
            "the others would have no quorum, because {} of them do not answer: {}; start them first, or repeat the request with \
             ?force=true",
            silent.len(),
            silent.join(", ")
        )
    })
}

/// The answer to a change of the members that the store refuses.
fn refusal(error: StoreError) -> Status {
    match error {
        StoreError::Invalid(why) => Status::new(Reason::Conflict, why),
        other => store_status(other),
    }
}

fn answer(value: &Value) -> Response<Body> {
    response::value(200, &Accept::default(), value)
}

#[dyn_async]
impl Handler for Servers {
    async fn handle(&self, authorized: AuthorizedRequest) -> Result<Response<Body>, Status> {
        let AuthorizedRequest { user, request, .. } = authorized;
        let (parts, sent) = request.into_parts();
        let call = parse(&parts.method, parts.uri.path())?;
        let sent = body::read(&parts.headers, sent, MAX_BODY).await?;
        if call == Call::Keys {
            let keys = self.keys().await?;
            tracing::info!(user = %user.name, "a machine that joins as a server has got the keys of the cluster");
            let mut response = answer(&serde_json::to_value(keys).map_err(Status::internal)?);
            response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
            return Ok(response);
        }
        let leader = self.store.leadership().borrow().leader;
        if let Some(leader) = leader.filter(|leader| *leader != self.store.member_id()) {
            return self.forward(leader, &parts, sent).await;
        }
        let force =
            param(parts.uri.query().unwrap_or_default(), "force").is_some_and(|force| is_true(&force));
        match call {
            Call::List | Call::Keys => Ok(answer(&json!({"servers": self.list()}))),
            Call::Add(id) => self.add(id, &sent).await,
            Call::Remove(id) => self.remove(id, force).await,
        }
    }
}

impl Servers {
    /// What a new server must have in common with the others.
    async fn keys(&self) -> Result<ClusterKeys, Status> {
        if !self.is_reachable {
            let why =
                "this server accepts no others: restart it with --peer-address, which needs its IP address";
            return Err(Status::new(Reason::Conflict, why));
        }
        let pki = self.pki.clone();
        // Reads files.
        let pki = tokio::task::spawn_blocking(move || pki.export(Timestamp::now())).await;
        let pki = pki.map_err(Status::internal)?.map_err(Status::internal)?;
        Ok(ClusterKeys { pki, settings: self.settings.clone(), servers: self.list() })
    }

    async fn add(&self, id: MemberId, sent: &[u8]) -> Result<Response<Body>, Status> {
        let NewServer { address, api, version } = serde_json::from_slice(sent)
            .map_err(|why| Status::bad_request(format!("the body does not describe a server: {why}")))?;
        // The new server replaces the record when it runs. It has checked that it has the release of this one.
        let record = Record { api, version, ..Record::new(self.api) };
        if address.parse::<SocketAddr>().is_err() || record.address().is_none() {
            let why = format!(
                "the server needs an address as 192.0.2.1:6444 and an api as https://192.0.2.1:6443, not {address:?} and {:?}",
                record.api
            );
            return Err(Status::bad_request(why));
        }
        self.store.add_member(id, &address).await.map_err(refusal)?;
        self.write_record(id, &record).await?;
        let added = self.list().into_iter().find(|server| server.id == id_text(id));
        Ok(answer(&json!(added)))
    }

    async fn remove(&self, id: MemberId, force: bool) -> Result<Response<Body>, Status> {
        if let Some(why) = obstacle(&self.list(), &id_text(id)).filter(|_| !force) {
            return Err(Status::new(Reason::Conflict, format!("the server cannot be removed: {why}")));
        }
        self.store.remove_member(id).await.map_err(refusal)?;
        Ok(answer(&json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success"})))
    }

    /// A dialer with a new certificate of an administrator, of the CA that signs now.
    async fn administrator_dialer(&self) -> Result<Dialer, Status> {
        let pki = self.pki.clone();
        // Reads files.
        let pki = tokio::task::spawn_blocking(move || pki.reopen()).await;
        let pki = pki.map_err(Status::internal)?.map_err(Status::internal)?;
        let identity = pki.superuser(Timestamp::now()).map_err(Status::internal)?;
        let config = CurrentCertificate::new(&identity).and_then(|own| tls::agent_client(own, pki.ca_pem()));
        Dialer::new(config.map_err(Status::internal)?).map_err(Status::internal)
    }

    /// Passes a request on to the leader. This server has authorized it, and sends it as an administrator.
    async fn forward(
        &self,
        leader: MemberId,
        parts: &request::Parts,
        sent: Bytes,
    ) -> Result<Response<Body>, Status> {
        let address = self.records().get(&leader).and_then(Record::address);
        let Some(address) = address.filter(|_| !parts.headers.contains_key(FORWARDED)) else {
            return Err(Status::unavailable("another server has just become the leader: try again"));
        };
        let host = address.ip().to_string();
        let target = Target { host, port: address.port(), security: Security::Server, relay: None };
        let request = Request::builder()
            .method(parts.method.clone())
            .uri(parts.uri.path_and_query().map_or(PATH, PathAndQuery::as_str))
            .header(HOST, target.authority())
            .header(CONTENT_TYPE, "application/json")
            .header(FORWARDED, "true")
            .body(full(sent))
            .map_err(Status::internal)?;
        let answer = self.administrator_dialer().await?.send(&target, request).await.map_err(|why| {
            Status::unavailable(format!("the leader at {address} does not answer: {why}; try again"))
        })?;
        let mut answer = incoming(answer);
        answer.headers_mut().remove(CONNECTION);
        answer.headers_mut().remove(TRANSFER_ENCODING);
        Ok(answer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_documented_paths_and_methods_are_served() {
        let call = |method: &str, path: &str| {
            let method: Method = method.parse().unwrap();
            parse(&method, &format!("{PATH}{path}")).map_err(|status| status.code)
        };
        assert_eq!(call("GET", ""), Ok(Call::List));
        assert_eq!(call("POST", "/keys"), Ok(Call::Keys));
        assert_eq!(call("PUT", "/00000000000000ff"), Ok(Call::Add(255)));
        assert_eq!(call("DELETE", "/ffffffffffffffff"), Ok(Call::Remove(u64::MAX)));
        for (method, path) in [("POST", ""), ("GET", "/keys"), ("GET", "/00000000000000ff")] {
            assert_eq!(call(method, path), Err(405), "{method} {path}");
        }
        for path in ["/ff", "/00000000000000FF", "/00000000000000ff/", "x", "/+0000000000000ff"] {
            assert_eq!(call("PUT", path), Err(404), "{path}");
        }
    }

    #[test]
    fn the_rest_must_keep_a_quorum() {
        let servers = |answering: &[bool]| -> Vec<Server> {
            let server = |(at, answering): (usize, &bool)| Server {
                id: id_text(at as u64),
                address: format!("10.0.0.{at}:6444"),
                api: String::new(),
                version: String::new(),
                leader: at == 0,
                voter: true,
                answering: *answering,
            };
            answering.iter().enumerate().map(server).collect()
        };
        let why = |answering: &[bool], id: u64| obstacle(&servers(answering), &id_text(id));
        assert_eq!(why(&[true, true, true], 0), None);
        assert_eq!(why(&[true, true, false], 2), None, "one that is gone");
        assert!(why(&[true, true, false], 1).unwrap().contains("10.0.0.2:6444"));
        assert_eq!(why(&[true, true], 1), None);
        assert!(why(&[true], 0).unwrap().contains("only server"));
        assert_eq!(why(&[true], 7), None, "no member");
    }
}
