//! Why the gateway answers a request itself, with an error.

use http::StatusCode;
use skep_routes::path::Malformed;

/// A status with its cause, which is the body of the response and a field of the access log. The cause names nothing of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The status of the response.
    pub status: StatusCode,
    /// One line of ASCII text.
    pub cause: &'static str,
}

impl Refusal {
    pub(crate) const fn new(status: StatusCode, cause: &'static str) -> Self {
        Refusal { status, cause }
    }

    pub(crate) const fn bad_request(cause: &'static str) -> Self {
        Refusal::new(StatusCode::BAD_REQUEST, cause)
    }

    pub(crate) const fn bad_gateway(cause: &'static str) -> Self {
        Refusal::new(StatusCode::BAD_GATEWAY, cause)
    }
}

impl From<Malformed> for Refusal {
    fn from(Malformed(cause): Malformed) -> Self {
        Refusal::bad_request(cause)
    }
}

impl std::fmt::Display for Refusal {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str(self.cause)
    }
}

impl std::error::Error for Refusal {}
