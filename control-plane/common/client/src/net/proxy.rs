//! TCP connections, which may go through a proxy.

use super::exchange::root_cause;
use base64::{Engine, engine::general_purpose::STANDARD};
use futures::TryFutureExt;
use futures::future::BoxFuture;
use http::{HeaderValue, Uri};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::{SocksV5, Tunnel};
use std::error::Error;
use std::task::{Context, Poll};
use tower::{BoxError, Service};

/// A proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proxy {
    /// `http://host:port`, also for SOCKS.
    address: Uri,
    is_socks: bool,
    /// User name and password.
    login: Option<(String, String)>,
}

impl Proxy {
    /// Reads a `proxy-url`.
    ///
    /// # Errors
    /// If it is no URL of HTTP or SOCKS 5.
    pub fn parse(url: &str) -> Result<Self, String> {
        let invalid = || "proxy-url must be a URL that begins with http:// or socks5://".to_owned();
        let uri = url.parse::<Uri>().map_err(|_| invalid())?;
        let (is_socks, port) = match uri.scheme_str() {
            Some("http") => (false, 80),
            Some("socks5") => (true, 1080),
            _ => return Err(invalid()),
        };
        let authority = uri.authority().ok_or_else(invalid)?;
        let has_port = !authority.as_str().trim_end_matches(':').ends_with(authority.host());
        if has_port && authority.port_u16().is_none() {
            return Err("the port of proxy-url must be a number up to 65535".to_owned());
        }
        let address = format!("http://{}:{}", authority.host(), authority.port_u16().unwrap_or(port));
        let login = authority.as_str().rsplit_once('@').map(|(login, _)| {
            let (user, password) = login.split_once(':').unwrap_or((login, ""));
            (unquote(user), unquote(password))
        });
        Ok(Proxy { address: address.parse().map_err(|_| invalid())?, is_socks, login })
    }
}

/// Decodes characters such as `%40`.
fn unquote(text: &str) -> String {
    let mut parts = text.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        match part
            .split_at_checked(2)
            .and_then(|(code, rest)| Some((u8::from_str_radix(code, 16).ok()?, rest)))
        {
            Some((byte, rest)) => {
                bytes.push(byte);
                bytes.extend_from_slice(rest.as_bytes());
            }
            None => bytes.extend_from_slice(format!("%{part}").as_bytes()),
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// A TCP connection.
type Stream = <HttpConnector as Service<Uri>>::Response;

/// Makes TCP connections.
#[derive(Clone)]
pub(super) enum Dialer {
    /// To the server itself.
    Direct(HttpConnector),
    /// By the method CONNECT of HTTP.
    Tunnel(Tunnel<HttpConnector>),
    /// By SOCKS 5; the proxy resolves the server's name.
    Socks(SocksV5<HttpConnector>),
}

impl Dialer {
    /// Makes them with `tcp`, through a proxy if there is one.
    pub(super) fn new(tcp: HttpConnector, proxy: Option<&Proxy>) -> Self {
        let Some(Proxy { address, is_socks, login }) = proxy else { return Dialer::Direct(tcp) };
        if *is_socks {
            let socks = SocksV5::new(address.clone(), tcp);
            return Dialer::Socks(match login.clone() {
                Some((user, password)) => socks.with_auth(user, password),
                None => socks,
            });
        }
        let tunnel = Tunnel::new(address.clone(), tcp);
        let basic = login.as_ref().map(|(user, password)| STANDARD.encode(format!("{user}:{password}")));
        let header = basic.and_then(|basic| HeaderValue::try_from(format!("Basic {basic}")).ok());
        Dialer::Tunnel(match header {
            Some(header) => tunnel.with_auth(header),
            None => tunnel,
        })
    }
}

impl Service<Uri> for Dialer {
    type Response = Stream;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Stream, BoxError>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        match self {
            Dialer::Direct(tcp) => tcp.poll_ready(context).map_err(BoxError::from),
            Dialer::Tunnel(tcp) => tcp.poll_ready(context).map_err(BoxError::from),
            Dialer::Socks(tcp) => tcp.poll_ready(context).map_err(BoxError::from),
        }
    }

    fn call(&mut self, server: Uri) -> Self::Future {
        match self {
            Dialer::Direct(tcp) => Box::pin(tcp.call(server).err_into::<BoxError>()),
            Dialer::Tunnel(tcp) => Box::pin(tcp.call(server).map_err(of_proxy)),
            Dialer::Socks(tcp) => Box::pin(tcp.call(server).map_err(of_proxy)),
        }
    }
}

/// An error that would otherwise seem to be the server's.
fn of_proxy<E: Error>(error: E) -> BoxError {
    BoxError::from(format!("the proxy (see proxy-url and HTTPS_PROXY): {}", root_cause(&error)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_port_is_not_replaced_by_the_default() {
        let urls = ["http://a", "http://u:p@[::1]", "http://a:8", "http://a:99999", "http://a:x"];
        assert_eq!(urls.map(|url| Proxy::parse(url).is_ok()), [true, true, true, false, false]);
    }
}
