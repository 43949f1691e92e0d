//! The pages `/statusz` and `/flagz`: text for people, or JSON for clients that ask for the page's kind.

use crate::gate::{AuthorizedRequest, Handler, Handlers};
use crate::http::document::accepted;
use crate::http::response::text_response;
use http::{HeaderMap, Response, StatusCode};
use jiff::Timestamp;
use serde_json::{Value, json};
use skep_macros::dyn_async;
use skep_object::{Status, version};
use skep_registry::hooks::Body;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The component, by upstream's name.
const NAME: &str = "apiserver";
const GROUP: &str = "config.k8s.io";
/// The paths that `/statusz` points to.
const PATHS: [&str; 7] = ["/flagz", "/healthz", "/livez", "/metrics", "/readyz", "/statusz", "/version"];

/// Registers both pages. `flags` are those with which the server has started, by name.
pub fn register(handlers: &mut Handlers, flags: BTreeMap<String, String>) {
    handlers.path("/statusz", Arc::new(Page::Status(Timestamp::now())));
    handlers.path("/flagz", Arc::new(Page::Flags(flags)));
}

enum Page {
    /// With the time of the server's start.
    Status(Timestamp),
    Flags(BTreeMap<String, String>),
}

impl Page {
    /// The kind of the page, its fields, and its lines of text.
    fn content(&self) -> (&'static str, Value, Vec<String>) {
        match self {
            Page::Status(began) => {
                let seconds = Timestamp::now().duration_since(*began).as_secs().max(0);
                let (start, emulated) = (skep_object::time::rfc3339(*began), format!("1.{}", version::MINOR));
                let binary = version::SERVER.trim_start_matches('v');
                let lines = vec![
                    format!("Started: {start}"),
                    format!("Up: {} hr {:02} min {:02} sec", seconds / 3600, seconds / 60 % 60, seconds % 60),
                    format!("Binary version: {binary}"),
                    format!("Emulation version: {emulated}"),
                    format!("Paths: {}", PATHS.join(" ")),
                ];
                let fields = json!({
                    "startTime": start, "uptimeSeconds": seconds, "goVersion": "", "binaryVersion": binary,
                    "emulationVersion": emulated, "paths": PATHS,
                });
                ("Statusz", fields, lines)
            }
            Page::Flags(flags) => {
                let lines = flags.iter().map(|(name, value)| format!("{name}={value}"));
                ("Flagz", json!({"flags": flags}), lines.collect())
            }
        }
    }
}

/// The version in which a client asks for a kind as JSON.
fn wanted_version(headers: &HeaderMap, kind: &str) -> Option<&'static str> {
    accepted(headers).into_iter().flat_map(|header| header.split(',')).find_map(|range| {
        let parts: Vec<&str> = range.split(';').map(str::trim).collect();
        let has =
            |name: &str, value: &str| parts.iter().any(|part| part.split_once('=') == Some((name, value)));
        let is_kind = parts.first() == Some(&"application/json") && has("g", GROUP) && has("as", kind);
        ["v1beta1", "v1alpha1"].into_iter().find(|&version| is_kind && has("v", version))
    })
}

#[dyn_async]
impl Handler for Page {
    async fn handle(&self, authorized: AuthorizedRequest) -> Result<Response<Body>, Status> {
        let (kind, mut fields, lines) = self.content();
        let Some(wanted) = wanted_version(authorized.request.headers(), kind) else {
            let text = format!("{NAME} {}\n\n{}\n", kind.to_lowercase(), lines.join("\n"));
            return text_response(StatusCode::OK, "text/plain; charset=utf-8", text);
        };
        fields["apiVersion"] = format!("{GROUP}/{wanted}").into();
        fields["kind"] = kind.into();
        fields["metadata"] = json!({"name": NAME});
        let media_type = format!("application/json;g={GROUP};v={wanted};as={kind}");
        text_response(StatusCode::OK, &media_type, fields.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::Limits;
    use crate::tests::test_server_with;
    use http::Request;
    use http_body_util::BodyExt;
    use skep_registry::hooks::full;

    #[tokio::test]
    async fn pages_are_text_unless_their_kind_is_asked_for() {
        let mut handlers = Handlers::default();
        register(&mut handlers, BTreeMap::from([("secure-port".to_owned(), "6443".to_owned())]));
        let server = test_server_with(Limits::default(), handlers).await;
        assert_eq!(server.get("/flagz").await.body, "apiserver flagz\n\nsecure-port=6443\n");
        assert!(server.get("/statusz").await.body.as_str().unwrap().contains("\nUp: 0 hr "));
        for (path, kind, pointer, expected) in
            [("/flagz", "Flagz", "/flags/secure-port", "6443"), ("/statusz", "Statusz", "/paths/0", "/flagz")]
        {
            let accept = format!("application/json;v=v1beta1;g=config.k8s.io;as={kind},text/plain");
            let response =
                server.raw(Request::get(path).header("accept", accept).body(full("")).unwrap()).await;
            let page: Value =
                serde_json::from_slice(&response.into_body().collect().await.unwrap().to_bytes()).unwrap();
            assert_eq!(page["kind"], kind);
            assert_eq!(page.pointer(pointer).unwrap(), expected);
        }
    }
}
