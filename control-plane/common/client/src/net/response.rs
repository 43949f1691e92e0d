//! Reads responses up to a maximum size, and the objects and errors in them.

use crate::{Answer, Request};
use bytes::Bytes;
use http::Response;
use http_body_util::{BodyExt, Collected, LengthLimitError, Limited};
use hyper::body::Incoming;
use serde_json::Value;
use skep_object::{Object, Reason, Status};
use std::sync::Arc;

/// Maximum size of a response, in bytes: enough for a page of large objects.
pub const MAX_RESPONSE: usize = 256 << 20;
/// Maximum size of an error response, in bytes.
const MAX_ERROR: usize = 1 << 20;

/// The error in a response: the `Status` in its body, or else its code and text.
pub(super) fn error_status(code: u16, body: &[u8]) -> Status {
    match serde_json::from_slice::<Value>(body) {
        Ok(value) if value.get("kind").and_then(Value::as_str) == Some("Status") => {
            Status::from_value(&value, code)
        }
        _ => Status { code, ..Status::new(Reason::Unknown, String::from_utf8_lossy(body).into_owned()) },
    }
}

/// Reads the body of a response, which may have `max` bytes.
///
/// # Errors
/// 503 if the connection fails, 500 if the body is larger.
pub async fn collect(response: Response<Incoming>, max: usize) -> Result<Bytes, Status> {
    let body = Limited::new(response.into_body(), max).collect().await;
    body.map(Collected::to_bytes).map_err(|why| {
        if why.is::<LengthLimitError>() {
            Status::new(Reason::InternalError, format!("the response is larger than {max} bytes"))
        } else {
            Status::unavailable(format!("response interrupted: {why}"))
        }
    })
}

/// The error that a response reports.
pub async fn read_error(response: Response<Incoming>) -> Status {
    let code = response.status().as_u16();
    let body = collect(response, MAX_ERROR).await;
    error_status(code, &body.unwrap_or_else(|why| why.message.into()))
}

/// The answer in the body of a successful response to a request that is neither a list nor a watch.
///
/// # Errors
/// 500 if the body should be an object and is not.
pub fn parse_answer(request: &Request<'_>, body: Value) -> Result<Answer, Status> {
    match request {
        Request::DeleteCollection(..) => Ok(Answer::Deleted),
        Request::Delete(..) if body.get("kind").and_then(Value::as_str) == Some("Status") => {
            Ok(Answer::Deleted)
        }
        _ => Ok(Answer::Object(Arc::new(Object::from_wire(body).map_err(Status::internal)?))),
    }
}
