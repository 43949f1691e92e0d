//! What the head of a request says.

use super::event::ObjectReference;
use http::HeaderMap;
use http::header::{HeaderName, USER_AGENT};
use skep_registry::request::RequestInfo;
use std::net::IpAddr;

/// Header with the audit ID, in requests and responses.
pub(crate) const AUDIT_ID: HeaderName = HeaderName::from_static("audit-id");
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// Maximum length of a recorded user agent, in bytes.
const MAX_USER_AGENT: usize = 1024;

/// A request as it arrives.
pub(crate) struct Incoming<'a> {
    /// Its attributes.
    pub(crate) info: &'a RequestInfo,
    /// Its query parameters.
    pub(crate) query: &'a str,
    /// Its headers.
    pub(crate) headers: &'a HeaderMap,
    /// Address of the client; none in this process.
    pub(crate) address: Option<IpAddr>,
    /// Whether it is a watch or a connection to a subresource.
    pub(crate) long_running: bool,
}

/// The value of a header; empty if there is none.
pub(super) fn header<'a>(headers: &'a HeaderMap, name: &HeaderName) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

impl Incoming<'_> {
    /// The client's addresses as proxies name them, then that of the connection, which cannot be forged.
    pub(super) fn source_ips(&self) -> Vec<IpAddr> {
        let parse = |text: &str| text.trim().parse::<IpAddr>().ok();
        let mut addresses: Vec<IpAddr> =
            header(self.headers, &FORWARDED_FOR).split(',').filter_map(parse).collect();
        let real = parse(header(self.headers, &REAL_IP)).filter(|address| !addresses.contains(address));
        addresses.extend(real);
        let own = self.address.map(|address| address.to_canonical());
        let own = own.filter(|address| addresses.last() != Some(address));
        addresses.extend(own);
        addresses
    }

    pub(super) fn user_agent(&self) -> String {
        let agent = header(self.headers, &USER_AGENT);
        match agent.get(..MAX_USER_AGENT) {
            Some(start) if start != agent => format!("{start}...TRUNCATED"),
            _ => agent.to_owned(),
        }
    }

    pub(super) fn object(&self) -> Option<ObjectReference> {
        let info = self.info;
        info.is_resource.then(|| ObjectReference {
            resource: info.resource.clone(),
            namespace: info.namespace.clone(),
            name: info.name.clone(),
            api_group: info.group.clone(),
            api_version: info.version.clone(),
            subresource: info.subresource.clone(),
            ..ObjectReference::default()
        })
    }

    pub(super) fn uri(&self) -> String {
        match self.query {
            "" => self.info.path.clone(),
            query => format!("{}?{query}", self.info.path),
        }
    }
}
