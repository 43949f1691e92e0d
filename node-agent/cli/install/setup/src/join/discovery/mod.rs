//! Token-based discovery of the cluster's CA, as in kubeadm: a joining machine reads `cluster-info` over an unverified connection, checks
//! the token's signature and the hash of the CA in it, and reads it again over a connection that this CA verifies.

use super::clock::Difference;
use crate::bootstrap_token::Token;
use anyhow::{Context, Result, anyhow, bail};
use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use jiff::{SignedDuration, Timestamp};
use rustls::{CertificateError, ClientConfig, RootCertStore};
use rustls_pki_types::{CertificateDer, pem::PemObject};
use serde::Deserialize;
use serde_json::Value;
use skep_http_client::{Client, Error, Limits};
use skep_local_node::servers::reach;
use skep_streams::pin::{self, Pin};
use std::sync::Arc;
use std::time::{Duration, Instant};

const INFO: &str = "/api/v1/namespaces/kube-public/configmaps/cluster-info";
const LIMIT: Duration = Duration::from_secs(10);
/// Maximum size of a response in bytes: that of the largest object.
const LARGEST: usize = 3 << 20;
/// Larger differences between the clocks are reported.
const SKEW: SignedDuration = SignedDuration::from_mins(5);
/// Number of comparisons of clocks, and the time between two of them. They are spread over a second.
const COMPARISONS: (u32, Duration) = (5, Duration::from_millis(230));
/// The remedy for most problems with a token.
pub(super) const NEW_TOKEN: &str = "create a new one on a server: `skep token create --print-join-command`";

/// The result of discovery.
#[derive(Debug)]
pub(super) struct Discovered {
    /// URL of the server that the cluster advertises.
    pub(super) server: String,
    /// The cluster's CA certificates, PEM.
    pub(super) ca: Vec<u8>,
}

/// Fails unless the server of a cluster answers at an address.
pub fn expect_server(address: &str) -> Result<()> {
    reach(address)?;
    fetch_unverified(&format!("https://{address}")).map(drop)
}

/// Whether the certificate of the server at an address is for that address. The answer does not prove who the server is.
pub fn has_certificate_for(address: &str) -> Result<bool> {
    let base = format!("https://{address}");
    let (_, ca) = kubeconfig(&fetch_unverified(&base)?.kubeconfig().unwrap_or_default())?;
    Ok(fetch(&base, verified(&ca)?).is_ok())
}

/// Whether the server at an address knows a token.
pub fn accepts(address: &str, token: &Token) -> bool {
    matches!(
        fetch_unverified(&format!("https://{address}")).and_then(|answer| signed(&answer, token)),
        Ok(Some(_))
    )
}

/// Discovers the cluster. Waits up to `timeout` for the token's signature, because a new token signs `cluster-info` after a moment.
pub(super) fn discover(address: &str, token: &Token, pins: &[Pin], timeout: Duration) -> Result<Discovered> {
    let base = format!("https://{address}");
    let end = Instant::now() + timeout;
    let (info, skew) = loop {
        let answer = fetch_unverified(&base)?;
        match signed(&answer, token)? {
            Some(info) => break (info, answer.clock.certain()),
            None if Instant::now() < end => std::thread::sleep(Duration::from_millis(100)),
            None => bail!(
                "token {} is unknown to the cluster of {address}: it has expired, was deleted, or belongs to another cluster; {NEW_TOKEN}",
                token.id
            ),
        }
    };
    let (server, ca) = kubeconfig(&info)?;
    check_pins(&ca, pins)?;
    let again = fetch(&base, verified(&ca)?).map_err(|error| explain(error, address, &server, skew))?;
    if again.kubeconfig().as_deref() != Some(&*info) {
        bail!(
            "{address} answers differently over a verified connection: the cluster was just created again, or someone intercepts the connection; try again"
        );
    }
    Ok(Discovered { server, ca })
}

/// How far this machine's clock is ahead of the server's at least; negative if it is behind.
pub(super) fn clock_difference(server: &str, ca: &[u8]) -> Result<SignedDuration> {
    let (tls, (times, interval)) = (verified(ca)?, COMPARISONS);
    let mut difference = fetch(server, tls.clone())?.clock;
    for _ in 1..times {
        std::thread::sleep(interval);
        difference = difference.and(fetch(server, tls.clone())?.clock);
    }
    Ok(difference.certain())
}

/// The same from one short request without credentials. The server is not verified, because a wrong clock makes certificates invalid.
pub fn unverified_clock_difference(server: &str) -> Result<SignedDuration> {
    let (_, _, clock) = get(server, "/version", (*skep_tls::unverified()?).clone(), Duration::from_secs(2))?;
    Ok(clock.certain())
}

struct Answer {
    map: Value,
    /// The difference between this machine's clock and the server's.
    clock: Difference,
}

impl Answer {
    fn kubeconfig(&self) -> Option<String> {
        self.map["data"]["kubeconfig"].as_str().map(str::to_owned)
    }
}

/// The text that the token signed; none if it has not signed it.
fn signed(answer: &Answer, token: &Token) -> Result<Option<String>> {
    let text = answer.kubeconfig();
    let text = text.context(
        "the server's cluster-info has no kubeconfig: check that the address is that of a Skep server",
    )?;
    let Some(signature) = answer.map["data"][format!("jws-kubeconfig-{}", token.id)].as_str() else {
        return Ok(None);
    };
    if !token.signed(&text, signature) {
        bail!(
            "the secret of token {} (the part after the dot) is wrong: copy the command again, or {NEW_TOKEN}",
            token.id
        );
    }
    Ok(Some(text))
}

/// Only a container may join without a hash. Then the token alone proves the cluster, so whoever knows the token can pose as its server.
fn check_pins(ca: &[u8], pins: &[Pin]) -> Result<()> {
    let found = pin::of_pem(ca)?;
    if !pins.is_empty() && !found.iter().any(|pin| pins.contains(pin)) {
        let found: Vec<String> = found.iter().map(ToString::to_string).collect();
        bail!(
            "the server's CA has the hash {}, which is not that of --discovery-token-ca-cert-hash: the command is for another cluster, \
             or someone intercepts the connection; print it again on a server: `skep token create --print-join-command`",
            found.join(" and ")
        );
    }
    Ok(())
}

/// Server and CA of a kubeconfig without a user.
fn kubeconfig(text: &str) -> Result<(String, Vec<u8>)> {
    #[derive(Deserialize)]
    struct File {
        clusters: Vec<Named>,
    }
    #[derive(Deserialize)]
    struct Named {
        cluster: Body,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "kebab-case")]
    struct Body {
        server: String,
        certificate_authority_data: String,
    }
    let file: File = serde_saphyr::from_str(text).context("the server's cluster-info is invalid")?;
    let body =
        file.clusters.into_iter().next().context("the server's cluster-info names no cluster")?.cluster;
    let ca = STANDARD.decode(body.certificate_authority_data.trim());
    Ok((body.server, ca.context("the CA in the server's cluster-info is invalid")?))
}

fn fetch_unverified(base: &str) -> Result<Answer> {
    fetch(base, (*skep_tls::unverified()?).clone())
}

/// The status and body of a response, and what its date says about the clocks.
fn get(base: &str, path: &str, tls: ClientConfig, limit: Duration) -> Result<(u16, Bytes, Difference)> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let client = Client::new(Some(tls), None, |builder| builder.https_only(true))?;
    let request = http::Request::get(format!("{base}{path}")).body(Bytes::new());
    let request = request.with_context(|| format!("{base} is not a valid address"))?;
    let before = Timestamp::now();
    let answer = runtime.block_on(client.send(request, Limits::new(limit, LARGEST)));
    let after = Timestamp::now();
    let (head, body) = answer.with_context(|| format!("cannot ask {base}"))?.into_parts();
    let date = head.headers.get(http::header::DATE).and_then(|date| date.to_str().ok());
    let date = date.and_then(|date| jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(date).ok());
    let clock = date.map_or(Difference::UNKNOWN, |date| Difference::new(before, date, after));
    Ok((head.status.as_u16(), body, clock))
}

fn fetch(base: &str, tls: ClientConfig) -> Result<Answer> {
    let (status, body, clock) = get(base, INFO, tls, LIMIT)?;
    match status {
        200 => {}
        401 | 403 => bail!(
            "{base} does not show its cluster-info to machines without credentials: it is starting, or is no Skep server of at least this version"
        ),
        404 => bail!(
            "{base} has no cluster-info yet: try again in a moment, or check that it is the server of a cluster"
        ),
        code => bail!(
            "{base} answers {code} instead of its cluster-info: check its log with `journalctl -u skep-server`"
        ),
    }
    let map =
        serde_json::from_slice(&body).with_context(|| format!("{base} is not the server of a cluster"))?;
    Ok(Answer { map, clock })
}

/// Explains why the server's certificate could not be verified.
fn explain(error: anyhow::Error, address: &str, server: &str, skew: SignedDuration) -> anyhow::Error {
    let reason =
        if let Some(Error::Tls(reason)) = error.downcast_ref() { Some(reason.clone()) } else { None };
    let ours = server.trim_start_matches("https://");
    match reason {
        _ if skew.abs() > SKEW => {
            let (direction, by) =
                (if skew.is_positive() { "ahead of" } else { "behind" }, skew.abs().as_mins());
            anyhow!(
                "the clock of this machine is {by} minutes {direction} the server's, which makes certificates invalid: set it with `timedatectl set-ntp true`"
            )
        }
        Some(rustls::Error::InvalidCertificate(
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
        )) => anyhow!(
            "the server's certificate is not for {address}: join by {ours}, or add the name to tls-san on the server and restart skep-server"
        ),
        Some(rustls::Error::InvalidCertificate(
            CertificateError::Expired
            | CertificateError::ExpiredContext { .. }
            | CertificateError::NotValidYet
            | CertificateError::NotValidYetContext { .. },
        )) => anyhow!(
            "the server's certificate is not valid now: check the clocks of both machines, then restart skep-server there"
        ),
        _ => error.context(format!("{address} cannot be verified")),
    }
}

fn verified(ca: &[u8]) -> Result<ClientConfig> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(ca) {
        roots.add(certificate?)?;
    }
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    Ok(builder.with_root_certificates(roots).with_no_client_auth())
}

#[cfg(test)]
mod tests;
