//! Builds responses: objects, lists and statuses in the negotiated format.

use super::accept::{Accept, Form, Media};
use super::list::{ListPieces, list_kind};
use super::stalled::{Pieces, UntilStalled};
use crate::http::order::Ordered;
use crate::http::table::{Columns, IncludeObject, partial, table, write_partial};
use bytes::{BufMut, Bytes, BytesMut};
use flate2::Compression;
use flate2::write::GzEncoder;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE, RETRY_AFTER, VARY, WARNING};
use http::{HeaderValue, Response, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use serde::Serialize;
use serde_json::{Value, json};
use skep_api::protobuf::{self, ListMeta, Message};
use skep_api::{Resource, Strategy};
use skep_kinds::scale::Scale;
use skep_object::{Object, Status, yaml};
use skep_registry::hooks::{Body, full};
use skep_registry::registry::{Listing, Token, status_value};
use std::collections::HashSet;
use std::io::Write;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Chunk size of large responses.
pub(crate) const PIECE: usize = 64 << 10;
/// Minimum size of compressed responses, as upstream.
const COMPRESS_FROM: usize = 128 << 10;
/// Maximum number of warnings. Each is a header, and many clients accept only 100 of them.
const WARNINGS: usize = 80;
/// Number of characters of all warnings above which each is cut to [`WARNING_CUT`], and the last ones are left out, as upstream.
const WARNINGS_MAX: usize = 4 << 10;
/// Length of a warning that was cut, in characters.
const WARNING_CUT: usize = 256;

/// A response with a body in memory.
pub(crate) fn bytes(code: u16, accept: &Accept, body: impl Into<Bytes>) -> Response<Body> {
    let body: Bytes = body.into();
    let size = body.len();
    if accept.gzip && size >= COMPRESS_FROM {
        let pieces = (0..size).step_by(PIECE).map(move |at| body.slice(at..size.min(at + PIECE)));
        return streamed(code, accept, Box::new(pieces), size);
    }
    let mut response = Response::new(full(body));
    head(&mut response, code, accept);
    response
}

fn head(response: &mut Response<Body>, code: u16, accept: &Accept) {
    *response.status_mut() = StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(accept.media.name()));
}

fn streamed(code: u16, accept: &Accept, pieces: Pieces, size: usize) -> Response<Body> {
    let zip = accept.gzip && size >= COMPRESS_FROM;
    let pieces: Pieces = if zip { Box::new(Zipped::new(pieces)) } else { pieces };
    let frames = UntilStalled::new(pieces).map(|piece| piece.map(Frame::data));
    let mut response = Response::new(StreamBody::new(futures::stream::iter(frames)).boxed_unsync());
    head(&mut response, code, accept);
    if zip {
        response.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        response.headers_mut().insert(VARY, HeaderValue::from_static("Accept-Encoding"));
    }
    response
}

/// Compresses a stream of chunks.
struct Zipped {
    pieces: Pieces,
    encoder: Option<GzEncoder<Vec<u8>>>,
}

impl Zipped {
    fn new(pieces: Pieces) -> Self {
        Zipped { pieces, encoder: Some(GzEncoder::new(Vec::new(), Compression::fast())) }
    }
}

impl Iterator for Zipped {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        loop {
            let encoder = self.encoder.as_mut()?;
            match self.pieces.next() {
                Some(piece) => {
                    // Writing into memory does not fail.
                    encoder.write_all(&piece).ok()?;
                    if !encoder.get_ref().is_empty() {
                        return Some(std::mem::take(encoder.get_mut()).into());
                    }
                }
                None => return self.encoder.take()?.finish().ok().map(Bytes::from),
            }
        }
    }
}

/// A response with a JSON value.
pub(crate) fn value(code: u16, accept: &Accept, value: &Value) -> Response<Body> {
    if accept.media == Media::Protobuf {
        return match protobuf::tree(value) {
            Ok(body) => bytes(code, accept, body),
            // The kind has no protobuf encoding.
            Err(_) => self::value(code, &Accept { media: Media::Json, ..*accept }, value),
        };
    }
    bytes(code, accept, text(accept, value))
}

/// A response with a discovery document.
pub(crate) fn discovery(accept: &Accept, document: &Value) -> Response<Body> {
    match accept.media {
        Media::Json => bytes(200, accept, json_text(accept, &Ordered::new(document))),
        Media::Yaml | Media::Protobuf => value(200, accept, document),
    }
}

/// Serializes a JSON value as YAML or JSON.
pub(super) fn text(accept: &Accept, value: &Value) -> Vec<u8> {
    match accept.media {
        Media::Yaml => yaml::document(value),
        _ if value["kind"] == "Status" && value["apiVersion"] == "v1" => {
            json_text(accept, &Ordered::status(value))
        }
        _ => json_text(accept, value),
    }
}

fn json_text(accept: &Accept, value: &impl Serialize) -> Vec<u8> {
    // Serializing a `Value` does not fail.
    if accept.pretty {
        return serde_json::to_vec_pretty(value).unwrap_or_default();
    }
    let mut text = serde_json::to_vec(value).unwrap_or_default();
    text.push(b'\n');
    text
}

/// An error response, with `Retry-After` if the status has a delay.
pub(crate) fn status(accept: &Accept, status: &Status) -> Response<Body> {
    let mut response = value(status.code, accept, &status_value(status));
    let retry = status.details.as_ref().map_or(0, |d| d.retry_after_seconds);
    if retry > 0 {
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from(retry));
    }
    response
}

/// Adds warnings before the existing ones.
pub(crate) fn warn_first(response: &mut Response<Body>, warnings: &[String]) {
    if warnings.is_empty() {
        return;
    }
    let before: Vec<HeaderValue> = response.headers().get_all(WARNING).iter().cloned().collect();
    response.headers_mut().remove(WARNING);
    warn(response, warnings);
    for value in before {
        response.headers_mut().append(WARNING, value);
    }
}

/// The warnings that a response has room for, each once.
fn limited(warnings: &[String]) -> Vec<&str> {
    let mut known = HashSet::new();
    let mut limited: Vec<&str> = warnings.iter().map(String::as_str).collect();
    limited.retain(|text| known.insert(*text));
    limited.truncate(WARNINGS);
    let length = |text: &&str| text.chars().count();
    if limited.iter().map(length).sum::<usize>() > WARNINGS_MAX {
        let mut total = 0;
        limited.retain_mut(|text| {
            let end = text.char_indices().nth(WARNING_CUT).map_or(text.len(), |(end, _)| end);
            *text = &text[..end];
            let fits = total < WARNINGS_MAX;
            total += length(text);
            fits
        });
    }
    limited
}

/// Adds warnings, each as its own header.
pub(crate) fn warn(response: &mut Response<Body>, warnings: &[String]) {
    for text in limited(warnings) {
        let quoted: String = text
            .chars()
            .filter(|c| !c.is_control())
            .flat_map(|c| matches!(c, '"' | '\\').then_some('\\').into_iter().chain([c]))
            .collect();
        if let Ok(header) = HeaderValue::from_bytes(format!("299 - \"{quoted}\"").as_bytes()) {
            response.headers_mut().append(WARNING, header);
        }
    }
}

/// Parameters of tables.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shape<'a> {
    /// Row of the resource.
    pub(crate) row: &'a Resource,
    /// The subresource, or empty.
    pub(crate) subresource: &'a str,
    /// How much of its object a table row contains.
    pub(crate) include: IncludeObject,
}

/// Serializes one object in the negotiated format; `headers` adds the column definitions to a table.
pub(crate) fn object_bytes(
    accept: &Accept,
    shape: Shape<'_>,
    object: &Arc<Object>,
    headers: bool,
) -> Result<Bytes, Status> {
    let tree = match (accept.form, accept.media) {
        (Form::Object, Media::Protobuf) => {
            let kind = protobuf::kind_of(object);
            let message = Message::of(object).map_err(Status::internal)?;
            return Ok(protobuf::object((&kind.0, &kind.1), &message, object.revision()));
        }
        (Form::Partial | Form::PartialList, Media::Protobuf) => {
            let message = Message::partial(object).map_err(Status::internal)?;
            let kind = (accept.meta_version(), "PartialObjectMetadata");
            return Ok(protobuf::object(kind, &message, object.revision()));
        }
        (Form::Object, _) if accept.is_line() => {
            let mut out = BytesMut::with_capacity(object.body().len() + 48);
            object.write_json(&mut out);
            out.put_u8(b'\n');
            return Ok(out.freeze());
        }
        (Form::Partial | Form::PartialList, _) if accept.is_line() => {
            let mut out = BytesMut::new();
            write_partial(accept.meta_version(), object, &mut out);
            out.put_u8(b'\n');
            return Ok(out.freeze());
        }
        (Form::Object, _) => object.value(),
        (Form::Partial | Form::PartialList, _) => partial(accept.meta_version(), object),
        (Form::Table, _) => {
            let metadata = match object.revision() {
                0 => json!({}),
                revision => json!({"resourceVersion": revision.to_string()}),
            };
            let objects = std::slice::from_ref(object);
            let columns = shape.columns(accept, headers);
            table(shape.strategy(), objects, metadata, columns, jiff::Timestamp::now())
        }
    };
    Ok(text(accept, &tree).into())
}

impl Shape<'_> {
    /// The strategy that has the columns of the objects.
    pub(super) fn strategy(&self) -> &dyn Strategy {
        match self.row.subresource(self.subresource) {
            Some(subresource) if subresource.name == "scale" => &Scale,
            _ => &*self.row.strategy,
        }
    }

    /// The columns of a table.
    pub(crate) fn columns(&self, accept: &Accept, headers: bool) -> Columns {
        Columns { include: self.include, headers, api_version: accept.meta_version() }
    }
}

/// A response with one object.
pub(crate) fn object(
    code: u16,
    accept: &Accept,
    shape: Shape<'_>,
    object: &Arc<Object>,
) -> Result<Response<Body>, Status> {
    Ok(bytes(code, accept, object_bytes(accept, shape, object, true)?))
}

/// A response with a list, streamed from the shared object buffers. `budget` has a permit for each byte that all lists together may
/// keep encoded.
pub(crate) async fn list(
    accept: &Accept,
    shape: Shape<'_>,
    listing: Listing,
    budget: &Arc<Semaphore>,
) -> Result<Response<Body>, Status> {
    if accept.media == Media::Protobuf && accept.form != Form::Table {
        let (api_version, kind) = list_kind(accept, shape.row);
        return protobuf_list(accept, accept.form != Form::Object, (&api_version, &kind), listing, budget)
            .await;
    }
    let size = listing.items.iter().map(|o| o.body().len() + 48).sum::<usize>();
    let mut pieces = ListPieces::new(accept, shape, listing);
    let first = pieces.next().unwrap_or_default();
    if pieces.is_complete() && first.len() < PIECE {
        return Ok(bytes(200, accept, first));
    }
    Ok(streamed(200, accept, Box::new(std::iter::once(first).chain(pieces)), size))
}

/// Number of objects that are encoded before yielding to other tasks.
const YIELD_INTERVAL: usize = 256;

/// The length of all objects is sent first, so all are encoded at once. Those beyond the budget are encoded again when they are sent.
async fn protobuf_list(
    accept: &Accept,
    partial: bool,
    (api_version, kind): (&str, &str),
    listing: Listing,
    budget: &Arc<Semaphore>,
) -> Result<Response<Body>, Status> {
    let encode: Encode = if partial { Message::partial } else { Message::of };
    let mut items = Vec::with_capacity(listing.items.len());
    let mut length = 0;
    for (at, object) in listing.items.into_iter().enumerate() {
        let message = encode(&object).map_err(Status::internal)?;
        let own = message.len(object.revision());
        length += protobuf::item_head(own).len() + own;
        // The buffer of a message has the size of the object's JSON.
        let permit = u32::try_from(own.max(object.body().len()))
            .ok()
            .and_then(|bytes| budget.clone().try_acquire_many_owned(bytes).ok());
        items.push((object, permit.map(|permit| Box::new((message, permit)))));
        if at % YIELD_INTERVAL == YIELD_INTERVAL - 1 {
            tokio::task::yield_now().await;
        }
    }
    let token = listing.token.as_ref().map(Token::encode).unwrap_or_default();
    let remaining = listing.remaining.filter(|_| listing.token.is_some());
    let meta = ListMeta {
        revision: listing.revision,
        token: &token,
        remaining: remaining.and_then(|count| i64::try_from(count).ok()),
    };
    let (before, after) = protobuf::list(api_version, kind, &meta, length);
    let size = before.len() + length + after.len();
    let mut pieces =
        MessagePieces { before: Some(before), items: items.into_iter(), encode, after: Some(after) };
    if size < PIECE {
        return Ok(bytes(200, accept, pieces.next().unwrap_or_default()));
    }
    Ok(streamed(200, accept, Box::new(pieces), size))
}

type Encode = fn(&Object) -> Result<Message, protobuf::ProtobufError>;

/// An encoded object, with its part of the budget. In a box, so that the other objects of a list take little space.
type Kept = Box<(Message, OwnedSemaphorePermit)>;

/// A protobuf list in chunks.
struct MessagePieces {
    before: Option<Vec<u8>>,
    items: std::vec::IntoIter<(Arc<Object>, Option<Kept>)>,
    encode: Encode,
    after: Option<&'static [u8]>,
}

impl Iterator for MessagePieces {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        let after = self.after?;
        let mut out = BytesMut::with_capacity(PIECE + (PIECE >> 2));
        out.put_slice(&self.before.take().unwrap_or_default());
        for (object, kept) in self.items.by_ref() {
            let Ok(message) = kept.map_or_else(|| (self.encode)(&object), |kept| Ok(kept.0)) else {
                // Cannot happen, since it was encoded before. The client would notice that the end is missing.
                self.after = None;
                return None;
            };
            let revision = object.revision();
            out.put_slice(&protobuf::item_head(message.len(revision)));
            message.write(revision, &mut out);
            if out.len() >= PIECE {
                break;
            }
        }
        if self.items.as_slice().is_empty() {
            out.put_slice(after);
            self.after = None;
        }
        Some(out.freeze())
    }
}

/// A response with this media type and text.
pub(crate) fn text_response(
    code: StatusCode,
    kind: &str,
    text: impl Into<Bytes>,
) -> Result<Response<Body>, Status> {
    Response::builder()
        .status(code)
        .header(CONTENT_TYPE, kind)
        .body(full(text.into()))
        .map_err(Status::internal)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn budget(bytes: usize) -> Arc<Semaphore> {
        Arc::new(Semaphore::new(bytes))
    }

    #[tokio::test]
    async fn tables_are_the_same_in_chunks() {
        let resources = skep_kinds::table();
        let row = resources.get("", "v1", "configmaps").unwrap();
        let shape = Shape { row, subresource: "", include: IncludeObject::Object };
        let body = |n: usize| json!({"metadata": {"name": format!("n{n}")}, "data": {"d": "x".repeat(3000)}});
        for count in [0, 1, 60] {
            let items: Vec<_> = (0..count)
                .map(|n| Arc::new(Object::from_value(body(n), n as u64 + 1, &[]).unwrap()))
                .collect();
            let mut tables = Vec::new();
            for pretty in [true, false] {
                let accept = Accept { form: Form::Table, pretty, ..Accept::default() };
                let listing = Listing { items: items.clone(), revision: 60, token: None, remaining: None };
                let response = list(&accept, shape, listing, &budget(0)).await.unwrap();
                let text = response.into_body().collect().await.unwrap().to_bytes();
                tables.push(serde_json::from_slice::<Value>(&text).unwrap());
            }
            assert_eq!(tables[0]["rows"].as_array().unwrap().len(), count);
            assert_eq!(tables[0], tables[1]);
        }
    }

    #[tokio::test]
    async fn protobuf_lists_share_a_budget_and_do_not_depend_on_it() {
        let body = |n: usize| {
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": format!("n{n}")},
                "data": {"d": "x".repeat(3000)}})
        };
        let items: Vec<_> =
            (0..60).map(|n| Arc::new(Object::from_value(body(n), n as u64 + 1, &[]).unwrap())).collect();
        let accept = Accept { media: Media::Protobuf, ..Accept::default() };
        // The budget suffices for the first list and a part of the second one.
        let (shared, mut responses, mut bodies) = (budget(300_000), Vec::new(), Vec::new());
        for _ in 0..30 {
            let listing = Listing { items: items.clone(), revision: 60, token: None, remaining: None };
            let names = ("v1", "ConfigMapList");
            responses.push(protobuf_list(&accept, false, names, listing, &shared).await.unwrap());
        }
        assert!(shared.available_permits() < 3200);
        // A client that leaves returns its part too.
        drop(responses.remove(1));
        assert!(shared.available_permits() > 100_000);
        for response in responses {
            bodies.push(response.into_body().collect().await.unwrap().to_bytes());
        }
        assert_eq!(shared.available_permits(), 300_000);
        let list = protobuf::decode(&bodies[0]).unwrap().value;
        assert_eq!(list["items"].as_array().unwrap().len(), 60);
        assert!(bodies.iter().all(|body| *body == bodies[0]));
    }

    #[test]
    fn warnings_are_sent_once_and_fit_into_the_headers_that_clients_accept() {
        let all = |texts: &[String]| limited(texts).join(",");
        assert_eq!(all(&["b", "a", "b"].map(str::to_owned)), "b,a");
        let long = "é".repeat(WARNINGS_MAX);
        assert_eq!(all(std::slice::from_ref(&long)), long);
        let cut = "é".repeat(WARNING_CUT);
        assert_eq!(all(&["a".to_owned(), long]), format!("a,{cut}"));
        let many: Vec<String> = (0..1000).map(|n| format!("unknown field {n}")).collect();
        assert_eq!(limited(&many), many[..WARNINGS]);
        let many_long: Vec<String> = (0..1000).map(|n| format!("{n:0500}")).collect();
        let zeros = "0".repeat(WARNING_CUT);
        assert_eq!(limited(&many_long), [zeros.as_str(); WARNINGS_MAX / WARNING_CUT]);
    }

    #[test]
    fn compressed_chunks_can_be_decompressed() {
        let text = "abc ".repeat(50_000);
        let pieces: Vec<Bytes> = text.as_bytes().chunks(1000).map(Bytes::copy_from_slice).collect();
        let zipped: Vec<u8> = Zipped::new(Box::new(pieces.into_iter())).flat_map(|p| p.to_vec()).collect();
        assert!(zipped.len() < text.len() / 10);
        let mut out = String::new();
        std::io::Read::read_to_string(&mut flate2::read::GzDecoder::new(&zipped[..]), &mut out).unwrap();
        assert_eq!(out, text);
    }

    #[tokio::test]
    async fn indented_lists_are_sent_in_chunks_that_equal_the_whole_document() {
        let resources = skep_kinds::table();
        let row = resources.get("", "v1", "configmaps").unwrap();
        let shape = Shape { row, subresource: "", include: IncludeObject::Object };
        let texts = ["a\nitems: []\n\n", "\n  \"items\": []", " x ", &"long words ".repeat(300), "end\n"];
        let object = |n: usize| {
            let body = json!({"metadata": {"name": format!("n{n}")}, "zdata": {"d": texts[n % texts.len()]}});
            Arc::new(Object::from_value(body, n as u64 + 1, &[]).unwrap())
        };
        for (media, pretty) in [(Media::Yaml, false), (Media::Yaml, true), (Media::Json, true)] {
            for form in [Form::Object, Form::PartialList, Form::Table] {
                for count in [0, 1, 2, 5, 1000] {
                    let chunks = async |accept: Accept| {
                        let items = (0..count).map(object).collect();
                        let listing = Listing { items, revision: 60, token: None, remaining: None };
                        let body = list(&accept, shape, listing, &budget(0))
                            .await
                            .unwrap()
                            .into_body()
                            .into_data_stream();
                        futures::TryStreamExt::try_collect::<Vec<Bytes>>(body).await.unwrap()
                    };
                    let accept = Accept { form, media, pretty, ..Accept::default() };
                    let whole = serde_json::from_slice(&chunks(accept.line()).await.concat()).unwrap();
                    let indented = chunks(accept).await;
                    assert!(indented.iter().all(|chunk| chunk.len() < 2 * PIECE));
                    assert!(indented.concat() == text(&accept, &whole), "{accept:?} with {count} objects");
                }
            }
        }
    }
}
