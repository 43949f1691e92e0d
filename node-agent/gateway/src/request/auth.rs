//! Basic authentication, and authentication by another server.

use super::filters::Call;
use super::forward::{choose_endpoint, unless_replaced};
use crate::exclusion::RECENT;
use crate::refusal::Refusal;
use crate::upload::Upload;
use crate::upstream::{Outgoing, Peer, Reach};
use crate::{headers, target};
use base64::Engine as _;
use http::StatusCode;
use http::header::{AUTHORIZATION, LOCATION, SET_COOKIE, UPGRADE, WWW_AUTHENTICATE};
use http::response::Parts;
use http::uri::PathAndQuery;
use skep_routes::Name;
use skep_routes::table::{BackendTls, BasicAuth, ExternalAuth, Part, Upstream};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

/// Time limit of a server's answer.
const TIMEOUT: Duration = Duration::from_secs(60);

const UNAUTHORIZED: Refusal = Refusal::new(StatusCode::UNAUTHORIZED, "the route needs authentication");
const FAILED: Refusal =
    Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, "the authentication server gave no verdict");
const PRIVATE: Refusal = Refusal::new(
    StatusCode::INTERNAL_SERVER_ERROR,
    "the authentication server has a private address: list it in gateway.skep.dev/auth-servers of the IngressClass",
);

pub(super) async fn basic(call: &mut Call<'_>, policy: &BasicAuth) -> Result<(), Refusal> {
    let missing =
        Refusal::new(StatusCode::SERVICE_UNAVAILABLE, "the Secret with the route's users is missing");
    let users = call.client.worker.shared.secrets.users(policy).ok_or(missing)?;
    let header = call.headers.remove(AUTHORIZATION);
    let credentials = header.as_ref().and_then(|value| {
        let (scheme, encoded) = value.to_str().ok()?.split_once(' ')?;
        let decoded = base64::engine::general_purpose::STANDARD.decode(encoded.trim());
        decoded.ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))
    });
    let credentials = credentials.unwrap_or_default();
    if let Some(colon) = credentials.iter().position(|byte| *byte == b':')
        && users.verify(&credentials[..colon], &credentials[colon + 1..]).await?
    {
        call.headers.extend(header.filter(|_| policy.is_passed).map(|value| (AUTHORIZATION, value)));
        return Ok(());
    }
    call.changes.append(WWW_AUTHENTICATE, policy.challenge.clone());
    Err(UNAUTHORIZED)
}

pub(super) async fn external(call: &mut Call<'_>, policy: &ExternalAuth) -> Result<(), Refusal> {
    let copied = &policy.response_headers;
    headers::remove(call.headers, |name| {
        copied.iter().any(|copied| headers::is_alias(copied.as_str(), name))
    });
    let verdict = tokio::time::timeout(TIMEOUT, ask(call, policy)).await.unwrap_or(Err(FAILED))?;
    call.changes.pass_on(&SET_COOKIE, &verdict.headers);
    let refusal = Refusal::new(verdict.status, "the authentication server refuses the request");
    match (verdict.status, &policy.sign_in) {
        (status, _) if status.is_success() => {}
        (status, _) if policy.passes_refusals && !status.is_informational() => {
            call.changes.pass_on(&LOCATION, &verdict.headers);
            call.changes.pass_on(&WWW_AUTHENTICATE, &verdict.headers);
            return Err(refusal);
        }
        (StatusCode::UNAUTHORIZED, Some(parts)) => {
            call.changes.verdict = Some(Box::new(verdict.headers));
            let location = call.expand_line(parts)?;
            call.changes.append(LOCATION, location);
            return Err(Refusal::new(StatusCode::FOUND, "redirect to sign in"));
        }
        (StatusCode::UNAUTHORIZED, None) => {
            call.changes.pass_on(&WWW_AUTHENTICATE, &verdict.headers);
            return Err(UNAUTHORIZED);
        }
        (StatusCode::FORBIDDEN, _) => return Err(refusal),
        _ => return Err(FAILED),
    }
    for (name, value) in
        verdict.headers.iter().filter(|(name, _)| copied.contains(name) && !headers::is_framing(name))
    {
        call.headers.append(name, value.clone());
    }
    call.changes.verdict = Some(Box::new(verdict.headers));
    Ok(())
}

/// The head of the server's response.
async fn ask(call: &mut Call<'_>, policy: &ExternalAuth) -> Result<Parts, Refusal> {
    let (worker, server) = (&call.client.worker, &policy.server);
    let mut headers = call.headers.clone();
    headers.remove(UPGRADE);
    let whole = [Part::Scheme, Part::Text("://".to_owned()), Part::Authority, Part::Target];
    let (original, method) = (call.expand_line(&whole[3..])?, call.expand_line(&[Part::Method])?);
    headers.insert("x-original-url", call.expand_line(&whole)?);
    headers.insert("x-original-method", method.clone());
    headers.insert("x-forwarded-method", method);
    headers.insert("x-original-uri", original.clone());
    headers.insert("x-auth-request-redirect", original);
    for header in &policy.headers {
        headers::replace(&mut headers, &header.name, call.expand_line(&header.value)?);
    }
    let target =
        PathAndQuery::try_from(target::escaped(&call.expand(&policy.target)?)).map_err(|_| FAILED)?;
    let (authority, host) = match (policy.is_at_own_host, server.authority()) {
        (false, Some(authority)) => (authority.as_str(), authority.host().trim_matches(['[', ']'])),
        _ => (call.host, call.host),
    };
    let request = Outgoing {
        method: &policy.method,
        authority: &authority.parse().map_err(|_| FAILED)?,
        path: target.path(),
        query: target.query(),
        sent_target: None,
        headers: &headers,
        has_length: policy.method != http::Method::GET,
        ..call.original()
    };

    let is_tls = server.scheme_str() == Some("https");
    let tls = is_tls.then(|| BackendTls { server_name: host.to_owned(), ..policy.tls.clone() });
    let tls = tls
        .map(|tls| worker.shared.secrets.connector(&Arc::new(tls), false, None).ok_or(FAILED))
        .transpose()?;
    let upstream = policy.service.clone().unwrap_or_else(|| Upstream {
        external: Some((host.into(), server.port_u16().unwrap_or(if is_tls { 443 } else { 80 }))),
        ..Upstream::of(Name::default(), "")
    });
    let mut tried = Vec::new();
    while tried.len() < 3 {
        let lease = choose_endpoint(worker, &upstream, &tried, RECENT).await.ok_or(FAILED)?;
        if policy.service.is_none()
            && !policy.may_be_private
            && !ExternalAuth::is_public(lease.0.address.ip())
        {
            return Err(PRIVATE);
        }
        let peer = Peer { is_retry: !tried.is_empty(), ..Peer::new(&lease.0, tls.as_ref()) };
        let send = pin!(worker.pools.send(&peer, &request, Upload::default()));
        match unless_replaced(worker, &upstream, &peer, || tried.len() < 2, send).await {
            Some(Ok(response)) => {
                let (head, body) = response.into_parts();
                body.discard();
                return Ok(head);
            }
            Some(Err(failure)) if failure.reach == Reach::Answered => break,
            _ => tried.push(lease.0.address),
        }
    }
    Err(FAILED)
}
