//! Basic authentication, and authentication by another server.

use super::filters::Call;
use crate::endpoints::Endpoint;
use crate::headers;
use crate::refusal::Refusal;
use crate::upload::Upload;
use crate::upstream::{CONNECT_TIMEOUT, Outgoing, Peer, Reach};
use crate::worker::Worker;
use base64::Engine as _;
use http::header::{AUTHORIZATION, LOCATION, SET_COOKIE, UPGRADE, WWW_AUTHENTICATE};
use http::response::Parts;
use http::{HeaderValue, StatusCode};
use skep_routes::table::{BackendTls, BasicAuth, ExternalAuth, Trust, UrlPart};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Time limit of a server's answer.
const TIMEOUT: Duration = Duration::from_secs(60);
/// How long the addresses of a server are used.
const ADDRESS_LIFETIME: Duration = Duration::from_secs(10);

const UNAUTHORIZED: Refusal = Refusal::new(StatusCode::UNAUTHORIZED, "the route needs authentication");
const FAILED: Refusal =
    Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, "the authentication server gave no verdict");

/// The backend does not get the password.
pub(super) async fn basic(call: &mut Call<'_>, policy: &BasicAuth) -> Result<(), Refusal> {
    let missing =
        Refusal::new(StatusCode::SERVICE_UNAVAILABLE, "the Secret with the route's users is missing");
    let users = call.client.worker.shared.secrets.users(policy).ok_or(missing)?;
    let credentials = call.headers.remove(AUTHORIZATION).and_then(|value| {
        let (scheme, encoded) = value.to_str().ok()?.split_once(' ')?;
        let decoded = base64::engine::general_purpose::STANDARD.decode(encoded.trim());
        decoded.ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))
    });
    let credentials = credentials.unwrap_or_default();
    if let Some(colon) = credentials.iter().position(|byte| *byte == b':')
        && users.verify(&credentials[..colon], &credentials[colon + 1..]).await?
    {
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
    let verdict = tokio::time::timeout(TIMEOUT, ask(call, policy)).await.ok().flatten().ok_or(FAILED)?;
    let mut pass_on = |name| {
        verdict
            .headers
            .get_all(&name)
            .iter()
            .for_each(|value| call.changes.append(http::HeaderName::clone(&name), value.clone()))
    };
    pass_on(SET_COOKIE);
    match (verdict.status, &policy.sign_in) {
        (status, _) if status.is_success() => {}
        (StatusCode::UNAUTHORIZED, Some(parts)) => {
            let location = url(call, parts).ok_or(FAILED)?;
            call.changes.append(LOCATION, location);
            return Err(Refusal::new(StatusCode::FOUND, "redirect to sign in"));
        }
        (StatusCode::UNAUTHORIZED, None) => {
            pass_on(WWW_AUTHENTICATE);
            return Err(UNAUTHORIZED);
        }
        (StatusCode::FORBIDDEN, _) => {
            return Err(Refusal::new(verdict.status, "the authentication server refuses the request"));
        }
        _ => return Err(FAILED),
    }
    for (name, value) in
        verdict.headers.iter().filter(|(name, _)| copied.contains(name) && !headers::is_framing(name))
    {
        call.headers.append(name, value.clone());
    }
    Ok(())
}

fn url(call: &Call<'_>, parts: &[UrlPart]) -> Option<HeaderValue> {
    let (mut url, target) = (String::new(), call.original().target());
    for part in parts {
        match part {
            UrlPart::Text(text) => url.push_str(text),
            UrlPart::Scheme => url.push_str(call.client.scheme()),
            UrlPart::Method => url.push_str(call.method.as_str()),
            UrlPart::Host => url.push_str(call.authority.to_str().ok()?),
            UrlPart::Target => url.push_str(&target),
            UrlPart::EscapedTarget => url.extend(form_urlencoded::byte_serialize(target.as_bytes())),
        }
    }
    url.try_into().ok()
}

/// The head of the server's response. As in ingress-nginx, its certificate is not checked.
async fn ask(call: &Call<'_>, policy: &ExternalAuth) -> Option<Parts> {
    let (worker, server) = (&call.client.worker, &policy.url);
    let mut headers = call.headers.clone();
    headers.remove(UPGRADE);
    let whole = [UrlPart::Scheme, UrlPart::Text("://".to_owned()), UrlPart::Host, UrlPart::Target];
    let target = url(call, &whole[3..])?;
    headers.insert("x-original-url", url(call, &whole)?);
    headers.insert("x-original-method", call.method.as_str().parse().ok()?);
    headers.insert("x-forwarded-method", call.method.as_str().parse().ok()?);
    headers.insert("x-original-uri", target.clone());
    headers.insert("x-auth-request-redirect", target);
    let (authority, host) = match policy.is_at_own_host {
        true => (call.host, call.host),
        false => (server.authority()?.as_str(), server.host()?.trim_matches(['[', ']'])),
    };
    let authority = &authority.parse().ok()?;
    let request = Outgoing {
        method: &policy.method,
        authority,
        path: server.path(),
        query: server.query(),
        sent_target: None,
        headers: &headers,
        has_length: policy.method != http::Method::GET,
        ..call.original()
    };

    let is_tls = server.scheme_str() == Some("https");
    let tls = is_tls.then(|| BackendTls {
        server_name: host.to_owned(),
        alternative_names: Vec::new(),
        trust: Trust::Anybody,
    });
    let tls = match tls {
        Some(tls) => Some(worker.shared.secrets.connector(&Arc::new(tls), false, None)?),
        None => None,
    };
    let endpoints = resolve(worker, host, server.port_u16().unwrap_or(if is_tls { 443 } else { 80 })).await;
    for (attempt, endpoint) in endpoints.iter().cycle().take(3).enumerate() {
        let peer = Peer {
            endpoint,
            is_http2: false,
            tls: tls.as_ref(),
            connect_timeout: CONNECT_TIMEOUT,
            is_retry: attempt > 0,
        };
        match worker.pools.send(&peer, &request, Upload::default()).await {
            Ok(response) => {
                let (head, body) = response.into_parts();
                body.discard();
                return Some(head);
            }
            Err(failure) if failure.reach == Reach::Answered => break,
            Err(_) => {}
        }
    }
    None
}

/// The author of a route reaches neither the gateway's own loopback ports nor the metadata service of a cloud.
fn is_local(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => address.is_loopback() || address.is_link_local() || address.octets()[0] == 0,
        IpAddr::V6(address) => {
            address.is_loopback() || address.is_unicast_link_local() || address.is_unspecified()
        }
    }
}

async fn resolve(worker: &Worker, host: &str, port: u16) -> Vec<Arc<Endpoint>> {
    let key = (host.to_owned(), port);
    if let Some((endpoints, _)) = worker.resolved.borrow().get(&key) {
        return endpoints.clone();
    }
    let found = tokio::net::lookup_host((host, port)).await;
    let found =
        found.inspect_err(|error| tracing::debug!(host, %error, "cannot resolve an authentication server"));
    let allowed = found
        .into_iter()
        .flatten()
        .filter(|address| worker.shared.options.allows_local_servers || !is_local(address.ip()));
    let endpoints: Vec<_> = allowed.map(Endpoint::new).collect();
    // A failure is kept until the next sweep.
    let lifetime = if endpoints.is_empty() { Duration::ZERO } else { ADDRESS_LIFETIME };
    worker.resolved.borrow_mut().insert(key, (endpoints.clone(), Instant::now() + lifetime));
    endpoints
}

#[cfg(test)]
mod tests {
    #[test]
    fn loopback_and_link_local_addresses_are_local() {
        let is_local = |address: &str| super::is_local(address.parse().unwrap());
        assert_eq!(
            ["127.0.0.2", "0.0.0.0", "169.254.0.9", "::1", "::", "::ffff:127.0.0.1", "fe80::1"].map(is_local),
            [true; 7]
        );
        assert_eq!(["10.96.0.9", "fd00::1"].map(is_local), [false; 2]);
    }
}
