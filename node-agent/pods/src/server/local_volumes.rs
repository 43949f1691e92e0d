//! The paths below [`skep_object::local_moves::PATH`]. All that reads or changes a volume is a `POST`, which needs the right to create
//! `nodes/proxy`: whoever has that can run commands in every pod of the node.

use super::{Body, Server, json, not_found, text};
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use skep_pods_volumes::local::PIECE;

impl Server {
    /// `rest` is the path below the common one.
    pub(super) async fn local_volumes(&self, request: Request<Incoming>, rest: &[&str]) -> Response<Body> {
        let (volumes, transfers) = (self.pods.context().volumes.clone(), self.transfers.clone());
        let (volume, id, is_piece) = match (request.method(), rest) {
            (&Method::GET, []) => return json(&serde_json::json!(volumes.local().uses())),
            (&Method::POST, [volume, id] | [volume, id, "piece"]) => {
                ((*volume).to_owned(), (*id).to_owned(), rest.len() > 2)
            }
            _ => return not_found(),
        };
        // The last entry of a piece may go beyond its size.
        let body = match Limited::new(request.into_body(), 4 * PIECE).collect().await {
            Ok(body) => body.to_bytes(),
            Err(error) => return text(StatusCode::BAD_REQUEST, &format!("{error}\n")),
        };
        let done = tokio::task::spawn_blocking(move || {
            let transfer = transfers.of(volumes.local(), &volume, &id)?;
            if is_piece {
                return transfer.write(&body).map(|()| Vec::new());
            }
            transfer.carry_out(&serde_json::from_slice(&body)?, || volumes.uses(&volume))
        });
        match done.await.unwrap_or_else(|error| Err(std::io::Error::other(error))) {
            Ok(answer) => {
                let mut response = Response::new(Full::from(answer).boxed_unsync());
                response
                    .headers_mut()
                    .insert(header::CONTENT_TYPE, http::HeaderValue::from_static("application/octet-stream"));
                response
            }
            Err(error) => text(StatusCode::CONFLICT, &format!("{error}\n")),
        }
    }
}
