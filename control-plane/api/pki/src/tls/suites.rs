//! The cipher suites that a server offers for TLS 1.2.

use rustls::SupportedCipherSuite;
use rustls::crypto::CryptoProvider;
use std::str::FromStr;
use std::sync::Arc;

/// A list of suites by the names that Kubernetes' programs accept. As there, it does not restrict TLS 1.3, and an empty one restricts
/// nothing.
#[derive(Clone, Debug, Default)]
pub struct CipherSuites(Vec<String>);

fn name_of(suite: &SupportedCipherSuite) -> &'static str {
    suite.suite().as_str().unwrap_or_default()
}

fn is_for_tls12(suite: &SupportedCipherSuite) -> bool {
    matches!(suite, SupportedCipherSuite::Tls12(_))
}

/// Whether a suite lacks forward secrecy or authenticated encryption. Common lists have some, which are never offered.
fn is_weak(name: &str) -> bool {
    name.starts_with("TLS_RSA_WITH_")
        || (name.starts_with("TLS_ECDHE_") && (name.contains("_CBC_") || name.contains("_RC4_")))
}

impl FromStr for CipherSuites {
    type Err = String;

    fn from_str(list: &str) -> Result<Self, String> {
        let provider = skep_tls::provider();
        let known: Vec<String> =
            provider.cipher_suites.iter().map(|suite| name_of(suite).replace("TLS13_", "TLS_")).collect();
        let read = |name: &str| {
            // Go also has the names of ChaCha20 without the hash.
            let name = if name.ends_with("_POLY1305") { format!("{name}_SHA256") } else { name.to_owned() };
            if known.contains(&name) || is_weak(&name) {
                Ok(name)
            } else {
                Err(format!("{name} is not a cipher suite: choose from {}", known.join(", ")))
            }
        };
        let names = list.split(',').map(str::trim).filter(|name| !name.is_empty());
        names.map(read).collect::<Result<_, _>>().map(CipherSuites)
    }
}

impl CipherSuites {
    /// The provider with only these suites.
    pub(super) fn provider(&self) -> Arc<CryptoProvider> {
        let mut provider = Arc::unwrap_or_clone(skep_tls::provider());
        if !self.0.is_empty() {
            provider
                .cipher_suites
                .retain(|suite| !is_for_tls12(suite) || self.0.iter().any(|name| name == name_of(suite)));
        }
        Arc::new(provider)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_restricts_only_tls12() {
        let offered = |list: &str| {
            let provider = list.parse::<CipherSuites>().unwrap().provider();
            let (old, new): (Vec<_>, Vec<_>) = provider.cipher_suites.iter().copied().partition(is_for_tls12);
            assert_eq!(new.len(), 3, "{list}");
            old.iter().map(name_of).collect::<Vec<_>>()
        };
        assert_eq!(offered("").len(), 6);
        assert_eq!(
            offered("TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305, TLS_RSA_WITH_AES_128_GCM_SHA256"),
            ["TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256"]
        );
        assert!(offered("TLS_AES_128_GCM_SHA256,TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA").is_empty());
        assert!("AES128".parse::<CipherSuites>().unwrap_err().contains("choose from TLS_AES_"));
    }
}
