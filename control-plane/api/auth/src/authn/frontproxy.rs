//! Front proxies: clients with a certificate of a CA of their own, which name the user of a request in its headers.

use http::{HeaderMap, HeaderName};
use rustls::server::danger::ClientCertVerifier;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, UnixTime};
use skep_pki::tls;
use skep_registry::request::{UserInfo, decode};
use std::sync::Arc;

/// Which front proxies are trusted, and their headers, as kube-apiserver's `--requestheader-*` flags have them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FrontProxySettings {
    /// CA certificates of the proxies in PEM.
    pub ca_pem: String,
    /// Common names of the proxies' certificates; empty for all.
    pub allowed_names: Vec<String>,
    /// Headers with the user name; the first that is there counts.
    pub username_headers: Vec<String>,
    /// Headers with the uid; the first that is there counts.
    pub uid_headers: Vec<String>,
    /// Headers with groups.
    pub group_headers: Vec<String>,
    /// Prefixes of headers with extra fields.
    pub extra_prefixes: Vec<String>,
}

impl FrontProxySettings {
    /// Checks that ordinary clients, which have certificates of `client_ca`, cannot pass as proxies.
    pub(super) fn check_clients(&self, client_ca: &str) -> Result<(), String> {
        let certificates = |pem: &str| -> Vec<CertificateDer<'static>> {
            CertificateDer::pem_slice_iter(pem.as_bytes()).flatten().collect()
        };
        let clients = certificates(client_ca);
        let is_shared = certificates(&self.ca_pem).iter().any(|own| clients.contains(own));
        if is_shared && self.allowed_names.is_empty() {
            return Err("--requestheader-client-ca-file contains the CA of ordinary clients; \
                        --requestheader-allowed-names must be specified to ensure regular client certificates cannot set \
                        authenticating proxy headers for arbitrary users"
                .to_owned());
        }
        Ok(())
    }
}

/// Trusts front proxies.
pub(super) struct FrontProxy {
    clients: Arc<dyn ClientCertVerifier>,
    allowed_names: Vec<String>,
    username_headers: Vec<HeaderName>,
    uid_headers: Vec<HeaderName>,
    group_headers: Vec<HeaderName>,
    extra_prefixes: Vec<String>,
}

impl FrontProxy {
    /// Checks the settings. An error names the flag.
    pub(super) fn new(settings: &FrontProxySettings) -> Result<Self, String> {
        let clients = tls::client_verifier(&settings.ca_pem).map_err(|why| {
            format!("--requestheader-client-ca-file: no usable CA certificate: {why}; give PEM certificates")
        })?;
        let present = |flag: &str, values: &[String]| {
            let blank = values.iter().any(|value| value.trim().is_empty());
            if blank { Err(format!("empty value in {flag:?}")) } else { Ok(()) }
        };
        present("requestheader-allowed-names", &settings.allowed_names)?;
        present("requestheader-extra-headers-prefix", &settings.extra_prefixes)?;
        let headers = |flag: &str, names: &[String]| -> Result<Vec<HeaderName>, String> {
            present(flag, names)?;
            let name = |name: &String| {
                let parsed = HeaderName::from_bytes(name.trim().as_bytes());
                parsed.map_err(|_| format!("--{flag}: {name:?} is not the name of a header"))
            };
            names.iter().map(name).collect()
        };
        let username_headers = headers("requestheader-username-headers", &settings.username_headers)?;
        if username_headers.is_empty() {
            return Err("--requestheader-client-ca-file has no effect without --requestheader-username-headers: add it, \
                        usually with the value X-Remote-User"
                .to_owned());
        }
        let uid_headers = headers("requestheader-uid-headers", &settings.uid_headers)?;
        if !uid_headers.is_empty() && !uid_headers.iter().any(|name| name == "x-remote-uid") {
            return Err("--requestheader-uid-headers is set without specifying the standard X-Remote-Uid header - API \
                        aggregation will not work"
                .to_owned());
        }
        Ok(FrontProxy {
            clients,
            allowed_names: settings.allowed_names.clone(),
            username_headers,
            uid_headers,
            group_headers: headers("requestheader-group-headers", &settings.group_headers)?,
            extra_prefixes: settings.extra_prefixes.iter().map(|it| it.trim().to_lowercase()).collect(),
        })
    }

    /// Whether a certificate chain (leaf first) is that of a trusted proxy.
    pub(super) fn trusts(&self, certificates: &[CertificateDer<'_>]) -> bool {
        let Some((own, issuers)) = certificates.split_first() else { return false };
        if self.clients.verify_client_cert(own, issuers, UnixTime::now()).is_err() {
            return false;
        }
        let name = skep_pki::certificate_user(own).map(|user| user.name).unwrap_or_default();
        let allowed = self.allowed_names.is_empty() || self.allowed_names.contains(&name);
        if !allowed {
            tracing::debug!(
                proxy = name,
                "certificate of a front proxy rejected: its name is not in the allowed list"
            );
        }
        allowed
    }

    /// The user that a trusted proxy names; none if it names none.
    pub(super) fn user(&self, headers: &HeaderMap) -> Option<UserInfo> {
        let text = |value: &http::HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
        let first = |names: &[HeaderName]| {
            let mut values = names.iter().filter_map(|name| headers.get(name)).map(text);
            values.find(|value| !value.is_empty())
        };
        let name = first(&self.username_headers)?;
        let groups = self.group_headers.iter().flat_map(|name| headers.get_all(name)).map(text);
        let mut user = UserInfo {
            name,
            uid: first(&self.uid_headers).unwrap_or_default(),
            groups: groups.filter(|group| !group.is_empty()).collect(),
            ..UserInfo::default()
        };
        for prefix in &self.extra_prefixes {
            for (name, value) in headers {
                if let Some(key) = name.as_str().strip_prefix(prefix.as_str()) {
                    user.extra.entry(decode(key)).or_default().push(text(value));
                }
            }
        }
        Some(user)
    }

    /// Removes the headers that name users.
    pub(super) fn remove_identity(&self, headers: &mut HeaderMap) {
        let is_extra = |name: &HeaderName| {
            self.extra_prefixes.iter().any(|prefix| name.as_str().starts_with(prefix.as_str()))
        };
        let known = [&self.username_headers, &self.uid_headers, &self.group_headers];
        let is_own = |name: &HeaderName| known.iter().any(|names| names.contains(name)) || is_extra(name);
        let sent: Vec<HeaderName> = headers.keys().filter(|name| is_own(name)).cloned().collect();
        for name in sent {
            headers.remove(name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use jiff::Timestamp;
    use skep_pki::Pki;

    fn settings(ca: &Pki) -> FrontProxySettings {
        let list = |text: &str| vec![text.to_owned()];
        FrontProxySettings {
            ca_pem: ca.ca_pem().to_owned(),
            allowed_names: list("front-proxy"),
            username_headers: vec!["X-Remote-User".to_owned(), "X-User".to_owned()],
            uid_headers: list("X-Remote-Uid"),
            group_headers: list("X-Remote-Group"),
            extra_prefixes: list("X-Remote-Extra-"),
        }
    }

    fn pki() -> (tempfile::TempDir, Pki) {
        let dir = tempfile::tempdir().unwrap();
        let pki = Pki::open_or_create(dir.path(), Timestamp::now()).unwrap();
        (dir, pki)
    }

    #[test]
    fn only_allowed_names_of_the_own_ca_are_trusted() {
        let ((_own, ca), (_other, other)) = (pki(), pki());
        let certificate = |ca: &Pki, name: &str| {
            let pem = ca.client(name, &[], Timestamp::now()).unwrap().cert_pem;
            CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()
        };
        let named = FrontProxy::new(&settings(&ca)).unwrap();
        assert!(named.trusts(&[certificate(&ca, "front-proxy")]));
        assert!(!named.trusts(&[certificate(&ca, "ann")]));
        assert!(!named.trusts(&[certificate(&other, "front-proxy")]));
        assert!(!named.trusts(&[]));
        let any =
            FrontProxy::new(&FrontProxySettings { allowed_names: Vec::new(), ..settings(&ca) }).unwrap();
        assert!(any.trusts(&[certificate(&ca, "ann")]));
    }

    #[test]
    fn ca_of_ordinary_clients_needs_names_of_proxies() {
        let ((_own, ca), (_other, other)) = (pki(), pki());
        let named = settings(&ca);
        let any = FrontProxySettings { allowed_names: Vec::new(), ..named.clone() };
        assert_eq!(named.check_clients(ca.ca_pem()), Ok(()));
        assert_eq!(any.check_clients(other.ca_pem()), Ok(()));
        assert!(any.check_clients(ca.ca_pem()).unwrap_err().contains("--requestheader-allowed-names"));
    }

    #[test]
    fn headers_name_the_user() {
        let (_dir, ca) = pki();
        let proxy = FrontProxy::new(&settings(&ca)).unwrap();
        let mut headers = HeaderMap::new();
        headers.insert("x-remote-group", "a".parse().unwrap());
        headers.append("x-remote-group", "b".parse().unwrap());
        headers.append("x-remote-extra-acme.io%2froles", "x".parse().unwrap());
        assert_eq!(proxy.user(&headers), None, "groups without a name");
        headers.insert("x-user", "second".parse().unwrap());
        assert_eq!(proxy.user(&headers).unwrap().name, "second");
        headers.insert("x-remote-user", "ann".parse().unwrap());
        headers.insert("x-remote-uid", "u1".parse().unwrap());
        let user = proxy.user(&headers).unwrap();
        assert_eq!((user.name.as_str(), user.uid.as_str()), ("ann", "u1"));
        assert_eq!(user.groups, ["a", "b"]);
        assert_eq!(user.extra["acme.io/roles"], ["x"]);
        headers.insert("accept", "text/html".parse().unwrap());
        proxy.remove_identity(&mut headers);
        assert_eq!(headers.keys().collect::<Vec<_>>(), ["accept"]);
    }

    #[test]
    fn invalid_settings_name_the_flag() {
        let (_dir, ca) = pki();
        let good = settings(&ca);
        for (bad, flag) in [
            (FrontProxySettings { ca_pem: String::new(), ..good.clone() }, "requestheader-client-ca-file"),
            (
                FrontProxySettings { username_headers: Vec::new(), ..good.clone() },
                "requestheader-username-headers",
            ),
            (
                FrontProxySettings { group_headers: vec!["a b".into()], ..good.clone() },
                "requestheader-group-headers",
            ),
            (
                FrontProxySettings { uid_headers: vec!["X-Uid".into()], ..good.clone() },
                "requestheader-uid-headers",
            ),
            (
                FrontProxySettings { extra_prefixes: vec![" ".into()], ..good.clone() },
                "requestheader-extra-headers-prefix",
            ),
        ] {
            let why = FrontProxy::new(&bad).err().unwrap();
            assert!(why.contains(flag), "{why}");
        }
    }
}
