//! Whether Secrets and ConfigMaps have what the gateway needs. The pods decide by the same functions.

use super::Cluster;
use crate::ingresses::Purpose;
use crate::table::AUTHORITY_KEYS;
use crate::{Key, Kind, Name, Plan, Problem, class, users};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use skep_tls::{Authorities, Pair, Revocations};
use skep_views::{ConfigMap, Secret, TextMap, View};
use std::collections::BTreeMap;

fn decoded(data: &TextMap, key: &str) -> Vec<u8> {
    STANDARD.decode(data.get(key).unwrap_or_default()).unwrap_or_default()
}

fn secret(cluster: &dyn Cluster, name: &Name) -> Option<Secret> {
    cluster.get(&Kind::Secret.collection(), name).map(|object| Secret::decode(&object))
}

fn pair(data: &TextMap) -> Result<Pair, &'static str> {
    Pair::from_pem(&decoded(data, "tls.crt"), &decoded(data, "tls.key"))
}

fn authorities(pem: &[u8]) -> Result<(), &'static str> {
    Authorities::from_pem(pem)
        .ok()
        .and_then(|all| all.of_clients().ok())
        .map(drop)
        .ok_or("needs a PEM certificate in ca.crt")
}

/// Whether a Secret has a certificate, or a ConfigMap a CA. The problem has the given reason.
pub(super) fn check(
    cluster: &dyn Cluster,
    kind: Kind,
    name: &Name,
    reason: &'static str,
) -> Result<(), Problem> {
    let outcome = match cluster.get(&kind.collection(), name) {
        None => Err("does not exist"),
        Some(object) if kind == Kind::Secret => pair(&Secret::decode(&object).data).map(drop),
        Some(object) => {
            authorities(ConfigMap::decode(&object).data.get("ca.crt").unwrap_or_default().as_bytes())
        }
    };
    outcome.map_err(|fault| Problem::new(reason, format!("The {} {name} {fault}", kind.name())))
}

/// What is wrong with a Secret of an Ingress or an IngressClass.
pub(super) fn problem(cluster: &dyn Cluster, name: &Name, purpose: Purpose) -> Option<Problem> {
    let Some(Secret { kind, data, .. }) = secret(cluster, name) else {
        return Some(Problem::new(
            "SecretNotFound",
            format!("The Secret {name} does not exist; create it or correct the name"),
        ));
    };
    let fault = match purpose {
        Purpose::Identity if data.get("tls.crt").is_none() => None,
        Purpose::Certificate | Purpose::Identity => pair(&data).err(),
        Purpose::Authorities if Revocations::from_pem(&decoded(&data, "ca.crl")).is_none() => {
            Some("needs revocation lists in PEM in ca.crl")
        }
        Purpose::Issuers if data.get("ca.crl").is_some() => {
            Some("has ca.crl, which is not applied to servers")
        }
        Purpose::Authorities | Purpose::Issuers => {
            let key = AUTHORITY_KEYS.into_iter().find(|key| data.get(key).is_some());
            authorities(&decoded(&data, key.unwrap_or_default())).err()
        }
        Purpose::Users => {
            let text =
                |value| String::from_utf8_lossy(&STANDARD.decode(value).unwrap_or_default()).into_owned();
            users::fault(&kind, &data.iter().map(|(key, value)| (key.to_owned(), text(value))).collect())
        }
        Purpose::UserMap => None,
    };
    Some(Problem::new("SecretInvalid", format!("The Secret {name} {}; replace it", fault?)))
}

impl Plan {
    /// The problems of the Secrets of an Ingress, and of its hosts for which none has a certificate.
    pub(super) fn secret_problems(&self, key: &Key, cluster: &dyn Cluster) -> Vec<Problem> {
        let ordered = self.ordered_by(key);
        let secrets = self.ingresses.secrets(key).into_iter().filter(|(name, _)| !ordered.contains(name));
        let mut problems: Vec<Problem> =
            secrets.filter_map(|(name, purpose)| problem(cluster, name, purpose)).collect();
        problems.dedup();
        let Some(port) = self.ingresses.secure_port(key) else { return problems };
        let mut pairs: BTreeMap<&Name, Option<Pair>> = BTreeMap::new();
        let is_uncovered = |host: &&str| {
            let own = port.listener(host).into_iter().flat_map(|listener| &listener.certificates);
            // One that is missing or unusable is reported already.
            !own.chain(&port.certificates).any(|name| {
                let pair = pairs.entry(name).or_insert_with(|| pair(&secret(cluster, name)?.data).ok());
                ordered.contains(name)
                    || pair
                        .as_ref()
                        .is_none_or(|pair| host.is_empty() || pair.is_for(&host.replace('*', "any-name")))
            })
        };
        let uncovered: Vec<&str> = self.ingresses.secured(key).filter(is_uncovered).collect();
        problems.extend((!uncovered.is_empty()).then(|| {
            let (setting, hosts) = (class::DEFAULT_CERTIFICATE, uncovered.join(", "));
            let hosts = if hosts.is_empty() { "the rule without a host" } else { &hosts };
            Problem::new(
                "NoCertificate",
                format!("Name a Secret with a certificate for each host, or one in {setting} of the IngressClass. Browsers warn at {hosts}"),
            )
        }));
        problems
    }
}
