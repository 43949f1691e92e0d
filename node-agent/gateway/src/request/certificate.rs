//! The check of a client's certificate for each request, since hosts with different CAs share connections.

use super::MISDIRECTED;
use super::filters::Call;
use crate::client::Certificate;
use crate::headers;
use crate::refusal::Refusal;
use http::header::LOCATION;
use http::{HeaderName, StatusCode};
use skep_routes::table::{ClientCertificate, Demand};

const MISSING: Refusal = Refusal::bad_request("the host needs a client certificate");
const INVALID: Refusal = Refusal::bad_request("the client certificate is not valid for the host");

/// What the backend is told, under the names of ingress-nginx.
const TOLD: [&str; 4] =
    ["ssl-client-verify", "ssl-client-subject-dn", "ssl-client-issuer-dn", "ssl-client-cert"];

pub(super) fn check(call: &mut Call<'_>, check: &ClientCertificate) -> Result<(), Refusal> {
    let missing = Refusal::new(
        StatusCode::SERVICE_UNAVAILABLE,
        "the Secret with the CAs of the host's clients is missing",
    );
    let authority = call.client.worker.shared.secrets.client_authority(&check.secret).ok_or(missing)?;
    let shown = match &call.client.certificate {
        Certificate::Asked(shown) => shown.as_ref(),
        // The handshake was for another host.
        Certificate::NotAsked if call.client.server_name.get().is_some_and(|name| !name.is_empty()) => {
            return Err(MISDIRECTED);
        }
        Certificate::NotAsked => None,
    };
    let is_valid = shown.is_some_and(|shown| shown.is_valid(&authority, check.depth));
    let refusal = match (check.demand, shown) {
        (Demand::Valid, None) => Some(MISSING),
        (Demand::Valid | Demand::ValidOrNone, Some(_)) if !is_valid => Some(INVALID),
        _ => None,
    };
    match (refusal, &check.error_page) {
        (Some(refusal), Some(page)) => {
            call.changes.append(LOCATION, page.clone());
            return Err(Refusal::new(StatusCode::FOUND, refusal.cause));
        }
        (Some(refusal), None) => return Err(refusal),
        (None, _) => {}
    }
    // Anybody can make a certificate with any subject.
    if check.subject.as_ref().is_some_and(|wanted| {
        !is_valid || !shown.is_some_and(|shown| wanted.0.is_match(shown.subject.as_bytes()))
    }) {
        return Err(Refusal::new(
            StatusCode::FORBIDDEN,
            "the route does not admit the subject of the client certificate",
        ));
    }
    headers::remove(call.headers, |name| TOLD.iter().any(|told| headers::is_alias(told, name)));
    let values = match shown {
        None => ["NONE", "", "", ""],
        Some(shown) => {
            let verdict = if is_valid { "SUCCESS" } else { "FAILED:certificate not trusted" };
            [verdict, &shown.subject, &shown.issuer, if check.is_passed { &shown.escaped } else { "" }]
        }
    };
    let told = TOLD.into_iter().zip(values).filter(|(_, value)| !value.is_empty());
    call.headers
        .extend(told.filter_map(|(name, value)| Some((HeaderName::from_static(name), value.parse().ok()?))));
    Ok(())
}
