//! The token of the metrics port, which pods and neighbours reach, and which tells who talks to whom.

use crate::plain_http::{self, Answer};
use crate::role::RoleFlags;
use hyper::header::AUTHORIZATION;
use hyper::{Request, StatusCode};
use skep_reports::metrics_token;

/// Compares in a time that does not tell how much of a guess is right.
fn is_same(one: &[u8], other: &[u8]) -> bool {
    one.len() == other.len()
        && one.iter().zip(other).fold(0, |found, (a, b)| std::hint::black_box(found | (a ^ b))) == 0
}

/// The response to a request that lacks the token.
pub(super) fn refusal<B>(flags: &RoleFlags, request: &Request<B>) -> Option<Answer> {
    let file = flags.metrics_token_file.as_ref().filter(|_| request.uri().path() != "/readyz")?;
    // Each time, because the kubelet replaces the file when the Secret changes.
    let token = std::fs::read(file).unwrap_or_default();
    let token = token.trim_ascii();
    if token.is_empty() {
        let why = "the agent's --metrics-token-file is empty or cannot be read: put a token there\n";
        return Some(plain_http::text(StatusCode::INTERNAL_SERVER_ERROR, why));
    }
    let header = |name: &str| request.headers().get(name).map(|value| value.as_bytes());
    let bearer = || header(AUTHORIZATION.as_str())?.strip_prefix(b"Bearer ");
    if header(metrics_token::HEADER).or_else(bearer).is_some_and(|sent| is_same(sent, token)) {
        return None;
    }
    let daemonset = flags.daemonset.as_ref().map(|it| (it.namespace.as_str(), it.name.as_str()));
    // Not 401, by which a client of the API server's proxy would take its own credentials for expired.
    Some(plain_http::text(StatusCode::FORBIDDEN, &metrics_token::refusal(daemonset)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::Flags;
    use clap::Parser as _;

    #[test]
    fn only_readiness_is_told_without_the_token() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("token");
        let mut flags = Flags::parse_from(["a", "--role=services", "--node-name=n", "--data-dir=d"]).role;
        let status = |flags: &RoleFlags, path: &str, (name, value): (&str, &str)| {
            let request = Request::get(path).header(name, value).body(()).unwrap();
            refusal(flags, &request).map_or(200, |answer| answer.status().as_u16())
        };
        let (own, none) = (metrics_token::HEADER, ("accept", "*/*"));
        assert_eq!(status(&flags, "/metrics", none), 200, "without the flag");
        flags.metrics_token_file = Some(file.clone());
        assert_eq!(status(&flags, "/metrics", (own, "")), 500, "without the file");
        std::fs::write(&file, "secret\n").unwrap();
        assert_eq!(status(&flags, "/readyz", none), 200);
        for path in [
            "/metrics",
            "/skep/status",
            "/skep/edges",
            "/skep/flows",
            "/skep/flows?since=600",
            "/skep/trace?a=/readyz",
            "/readyz/",
        ] {
            for wrong in [none, (own, ""), (own, "secre"), (own, "secreT"), ("authorization", "secret")] {
                assert_eq!(status(&flags, path, wrong), 403, "{path} {wrong:?}");
            }
            for right in [(own, "secret"), ("authorization", "Bearer secret")] {
                assert_eq!(status(&flags, path, right), 200, "{path} {right:?}");
            }
        }
    }
}
