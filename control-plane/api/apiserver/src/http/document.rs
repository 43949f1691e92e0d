//! Large generated documents, kept compressed and served with validators.

use bytes::Bytes;
use flate2::Compression;
use flate2::write::{GzDecoder, GzEncoder};
use http::header::{
    ACCEPT, ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_TYPE, ETAG, IF_NONE_MATCH, LAST_MODIFIED, VARY,
};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use skep_api::openapi;
use skep_object::Status;
use skep_registry::hooks::{Body, full};
use std::io::Write;

/// Shorter documents are not compressed.
const COMPRESS_FROM: usize = 1400;

/// A generated document.
#[derive(Debug)]
pub(crate) struct Document {
    bytes: Bytes,
    zipped: bool,
    tag: HeaderValue,
    modified: HeaderValue,
}

impl Document {
    /// A document with its hash as ETag.
    pub(crate) fn new(text: Bytes) -> Option<Document> {
        let digest = ring::digest::digest(&ring::digest::SHA256, &text);
        let tag: String = digest.as_ref().iter().map(|b| format!("{b:02X}")).collect();
        let tag = HeaderValue::from_str(&format!("\"{tag}\"")).ok()?;
        let modified = jiff::Timestamp::now().strftime("%a, %d %b %Y %H:%M:%S GMT").to_string();
        let modified = HeaderValue::from_str(&modified).ok()?;
        let zipped = text.len() >= COMPRESS_FROM;
        let bytes = if zipped {
            let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
            encoder.write_all(&text).ok()?;
            encoder.finish().ok()?.into()
        } else {
            text
        };
        Some(Document { bytes, zipped, tag, modified })
    }

    /// The response for a media type; 304 if the client already has the document.
    pub(crate) fn respond(&self, kind: &str, headers: &HeaderMap) -> Result<Response<Body>, Status> {
        let mut response = Response::new(full(Bytes::new()));
        let out = response.headers_mut();
        out.insert(CONTENT_TYPE, HeaderValue::from_str(kind).map_err(Status::internal)?);
        out.insert(ETAG, self.tag.clone());
        out.insert(LAST_MODIFIED, self.modified.clone());
        out.insert(VARY, HeaderValue::from_static("Accept, Accept-Encoding"));
        let client_tags = headers.get_all(IF_NONE_MATCH).iter().filter_map(|v| v.to_str().ok());
        if client_tags.flat_map(|v| v.split(',')).any(|tag| tag.trim().trim_start_matches("W/") == self.tag) {
            *response.status_mut() = StatusCode::NOT_MODIFIED;
            return Ok(response);
        }
        let codings = headers.get(ACCEPT_ENCODING).and_then(|v| v.to_str().ok()).unwrap_or_default();
        let accepts_gzip = codings.split(',').any(|c| c.trim() == "gzip" || c.trim().starts_with("gzip;"));
        let body = match (self.zipped, accepts_gzip) {
            (true, true) => {
                out.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
                self.bytes.clone()
            }
            (true, false) => {
                let mut decoder = GzDecoder::new(Vec::new());
                decoder.write_all(&self.bytes).map_err(Status::internal)?;
                decoder.finish().map_err(Status::internal)?.into()
            }
            (false, _) => self.bytes.clone(),
        };
        *response.body_mut() = full(body);
        Ok(response)
    }
}

/// The `Accept` headers.
pub(crate) fn accepted(headers: &HeaderMap) -> Vec<&str> {
    headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok()).collect()
}

/// Negotiates the media type of an OpenAPI document, and whether it is protobuf, which has the two names `protobuf`; none if the
/// client accepts neither.
pub(crate) fn form<'a>(accept: &[&str], protobuf: &[&'a str; 2]) -> Option<(&'a str, bool)> {
    let json = (openapi::MEDIA_TYPE, false);
    if accept.is_empty() {
        return Some(json);
    }
    let ranges = accept.iter().flat_map(|text| text.split(','));
    let names = ranges.map(|range| range.split(';').next().unwrap_or_default().trim());
    let mut any = None;
    for name in names {
        match name {
            openapi::MEDIA_TYPE => return Some(json),
            name if protobuf.contains(&name) => return Some((protobuf[0], true)),
            "*/*" | "application/*" => any = Some(json),
            _ => {}
        }
    }
    any
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt;
    use skep_api::openapi::gnostic;

    async fn body(response: Response<Body>) -> Bytes {
        response.into_body().collect().await.unwrap().to_bytes()
    }

    #[tokio::test]
    async fn documents_honour_etag_and_accepted_encoding() {
        for length in [20, 20_000] {
            let text = Bytes::from("x".repeat(length));
            let document = Document::new(text.clone()).unwrap();
            let plain = document.respond("text/plain", &HeaderMap::new()).unwrap();
            assert_eq!(plain.status(), 200);
            assert!(!plain.headers().contains_key("cache-control"), "the request chain makes it private");
            let mut headers = HeaderMap::new();
            headers.insert(IF_NONE_MATCH, plain.headers()[ETAG].clone());
            assert_eq!(document.respond("text/plain", &headers).unwrap().status(), 304);
            assert_eq!(body(plain).await, text);
            let other = Document::new("other".into()).unwrap();
            assert_eq!(other.respond("text/plain", &headers).unwrap().status(), 200);
            let mut headers = HeaderMap::new();
            headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("br, gzip"));
            let zipped = document.respond("text/plain", &headers).unwrap();
            assert_eq!(zipped.headers().contains_key(CONTENT_ENCODING), length > COMPRESS_FROM);
            if length > COMPRESS_FROM {
                let mut decoder = GzDecoder::new(Vec::new());
                decoder.write_all(&body(zipped).await).unwrap();
                assert_eq!(decoder.finish().unwrap(), text);
            }
        }
    }

    #[test]
    fn openapi_media_type_is_negotiated() {
        for (accept, want) in [
            (&[][..], Some(false)),
            (&["application/json"], Some(false)),
            (&["application/com.github.proto-openapi.spec.v2@v1.0+protobuf"], Some(true)),
            (&["application/com.github.proto-openapi.spec.v2.v1.0+protobuf, application/json"], Some(true)),
            (&["*/*", "application/com.github.proto-openapi.spec.v2.v1.0+protobuf"], Some(true)),
            (&["text/html, */*"], Some(false)),
            (&["text/html"], None),
        ] {
            assert_eq!(form(accept, &gnostic::MEDIA_TYPES).map(|form| form.1), want, "{accept:?}");
            let v3_accept: Vec<String> =
                accept.iter().map(|text| text.replace("spec.v2", "spec.v3")).collect();
            let v3_accept: Vec<&str> = v3_accept.iter().map(String::as_str).collect();
            assert_eq!(form(&v3_accept, &gnostic::v3::MEDIA_TYPES).map(|form| form.1), want, "{accept:?}");
        }
    }
}
